//! The state that a store shares with its checkpoints and installs: the locked directory and the current generation.
//!
//! **Invariants.** The generation is never replaced while a write or a flush is using it. After the first failure of a
//! write, a flush or the switch to another generation, every later operation returns that error.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock,
        atomic::{AtomicU64, Ordering},
    },
};

use pacsvault_ports::{crash, kv::KvError};

use crate::{
    directory::{Directory, Pointer},
    error::failed,
    generation::{Expect, Generation},
    options::{Journal, Options},
};

/// What store and installs share.
pub(crate) struct Shared {
    // Declared before the directory, so that RocksDB is closed before the lock is released.
    present: RwLock<Arc<Generation>>,
    options: Options,
    checkpoints: AtomicU64,
    swap: Mutex<()>,
    failure: OnceLock<KvError>,
    directory: Directory,
}

impl Shared {
    pub(crate) fn new(directory: Directory, generation: Generation, options: Options) -> Self {
        Self {
            present: RwLock::new(Arc::new(generation)),
            options,
            checkpoints: AtomicU64::new(0),
            swap: Mutex::new(()),
            failure: OnceLock::new(),
            directory,
        }
    }

    pub(crate) fn journal(&self) -> Journal {
        self.options.journal
    }

    /// Returns a path that no other checkpoint of this process uses.
    pub(crate) fn next_checkpoint_path(&self) -> PathBuf {
        let number = self.checkpoints.fetch_add(1, Ordering::Relaxed);
        self.directory.checkpoint(number)
    }

    pub(crate) fn directory(&self) -> &Directory {
        &self.directory
    }

    /// The generation that holds the content now. It stays readable for its users when it is replaced.
    pub(crate) fn present(&self) -> Arc<Generation> {
        Arc::clone(&self.present.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Runs a step that changes content or durability, on a generation that is not replaced meanwhile. Its first
    /// failure ends the store for this process: what is durable is then known only after recovery.
    pub(crate) fn change<T>(&self, step: impl FnOnce(&Generation) -> Result<T, KvError>) -> Result<T, KvError> {
        if let Some(error) = self.failure.get() {
            return Err(error.clone());
        }
        let present = self.present.read().unwrap_or_else(PoisonError::into_inner);
        step(&present).inspect_err(|error| self.end(error))
    }

    /// Ends the store for this process; a later failure than the first changes nothing.
    pub(crate) fn end(&self, error: &KvError) {
        let _ = self.failure.set(error.clone());
    }

    /// [`Shared::present`], unless the store has ended.
    pub(crate) fn readable(&self) -> Result<Arc<Generation>, KvError> {
        match self.failure.get() {
            Some(error) => Err(error.clone()),
            None => Ok(self.present()),
        }
    }

    /// Makes the verified files in `incoming` the content.
    pub(crate) fn replace(&self, incoming: &Path) -> Result<(), KvError> {
        let _swap: MutexGuard<'_, ()> = self.swap.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(error) = self.failure.get() {
            return Err(error.clone());
        }
        let number = self.present().number() + 1;
        let path = self.directory.adopt(incoming, number).map_err(failed("installing a checkpoint"))?;
        // Opened before it is pointed at: files that RocksDB refuses leave the old content in place.
        let next = Generation::open(path, number, &self.options, Expect::Existing)?;
        let mut present = self.present.write().unwrap_or_else(PoisonError::into_inner);
        // CRASH(kv.11): the pointer decides between old and new content. No writer is between: they hold the lock shared.
        // When that fails it is unknown whether it moved, so nothing may be written to either side.
        crash::point("kv.11");
        self.directory.point_at(Pointer::At(number)).inspect_err(|error| self.end(error))?;
        present.retire();
        *present = Arc::new(next);
        Ok(())
    }
}
