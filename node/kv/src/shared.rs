//! The state that a store shares with its checkpoints and installations: the locked directory and
//! the active generation.
//!
//! # Invariants
//!
//! - The active generation is never replaced during a write or a flush.
//! - The first failure of a write, a flush, a checkpoint or a pointer switch poisons the store.
//!   Every later read, write, flush, checkpoint and generation switch returns that error.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
};

use pacsvault_ports::{crash, kv::KvError};
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::{
    directory::{Directory, Pointer},
    error::step_failed,
    generation::{Generation, OpenMode},
    options::{Journal, Options},
};

pub(crate) struct SharedState {
    // Declared before the directory, so that RocksDB is closed before the lock is released.
    active: RwLock<Arc<Generation>>,
    options: Options,
    next_checkpoint_number: AtomicU64,
    /// Serializes generation switches.
    switch_lock: Mutex<()>,
    /// The error that poisoned the store.
    failure: OnceLock<KvError>,
    directory: Directory,
}

impl SharedState {
    pub(crate) fn new(directory: Directory, generation: Generation, options: Options) -> Self {
        Self {
            active: RwLock::new(Arc::new(generation)),
            options,
            next_checkpoint_number: AtomicU64::new(0),
            switch_lock: Mutex::new(()),
            failure: OnceLock::new(),
            directory,
        }
    }

    pub(crate) fn journal(&self) -> Journal {
        self.options.journal
    }

    /// Returns a path that no other checkpoint of this process uses.
    pub(crate) fn next_checkpoint_path(&self) -> PathBuf {
        let number = self.next_checkpoint_number.fetch_add(1, Ordering::Relaxed);
        self.directory.checkpoint_path(number)
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.directory
    }

    /// Returns the active generation. The caller can continue to read it after it has been
    /// replaced.
    pub(crate) fn active_generation(&self) -> Arc<Generation> {
        Arc::clone(&self.active.read())
    }

    /// Runs a write or a flush, and prevents the generation from being replaced in the meantime.
    ///
    /// A failure poisons the store, because only recovery can then determine which writes are
    /// durable.
    pub(crate) fn mutate<T>(
        &self,
        operation: impl FnOnce(&Generation) -> Result<T, KvError>,
    ) -> Result<T, KvError> {
        if let Some(error) = self.failure.get() {
            return Err(error.clone());
        }
        let active = self.active.read();
        operation(&active).inspect_err(|error| self.poison(error))
    }

    /// Poisons the store. Only the first error is kept.
    pub(crate) fn poison(&self, error: &KvError) {
        let _ = self.failure.set(error.clone());
    }

    /// Returns the active generation, or the error that poisoned the store.
    pub(crate) fn generation_for_read(&self) -> Result<Arc<Generation>, KvError> {
        match self.failure.get() {
            Some(error) => Err(error.clone()),
            None => Ok(self.active_generation()),
        }
    }

    /// Makes the verified files in `incoming` the active generation, and retires the previous one.
    pub(crate) fn switch_generation(&self, incoming: &Path) -> Result<(), KvError> {
        let _switch_guard: MutexGuard<'_, ()> = self.switch_lock.lock();
        if let Some(error) = self.failure.get() {
            return Err(error.clone());
        }
        let number = self.active_generation().number() + 1;
        let path = self
            .directory
            .move_to_generation(incoming, number)
            .map_err(step_failed("installing a checkpoint"))?;
        // Open the database before switching the pointer, so that the old data stays active if
        // RocksDB rejects the files.
        let next = Generation::open(path, number, &self.options, OpenMode::Existing)?;
        let mut active = self.active.write();
        // CRASH(kv.11): the pointer alone determines whether recovery finds the old or the new
        // data. No write is in progress, because writers hold the read lock. If writing the pointer
        // fails, its value on disk is unknown, so the store is poisoned to prevent writes to either
        // generation.
        crash::point("kv.11");
        self.directory
            .write_pointer(Pointer::Active(number))
            .inspect_err(|error| self.poison(error))?;
        active.retire();
        *active = Arc::new(next);
        Ok(())
    }
}
