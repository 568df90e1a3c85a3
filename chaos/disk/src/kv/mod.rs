//! An in-memory implementation of [`Kv`] that loses unsynced writes in a simulated crash.
//!
//! [`SimKvMedia`] represents the disk. The test harness owns it, so it outlives the simulated
//! nodes. [`SimKvMedia::open`] returns a store for a node and invalidates the previous store, so
//! that only one is usable at a time, as with a lock file. [`SimKvMedia::crash`] discards a random
//! part of the unsynced writes. This module is also the reference model against which the real store
//! is tested.
//!
//! # Invariants
//!
//! - The batches that survive a crash are a prefix of those written, and include every batch that
//!   was synced or flushed.
//! - The same calls and seeds produce the same content. The store uses no clock, global randomness
//!   or hash maps.
//! - A store that has failed, or that belongs to an earlier incarnation, returns an error from
//!   every call.

mod reads;
mod rows;

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_ports::kv::{
    Batch, Change, Checkpoint, CheckpointBuilder, CheckpointFile, CheckpointInstaller, Durability,
    InstallError, Kv, KvDirectory, KvError, RemovalCheck, RewriteError, Row, Rows,
};
use parking_lot::{Mutex, MutexGuard};

use crate::kv::reads::ReadCounter;
pub use crate::kv::{reads::ReadCounts, rows::Content};

/// The error message of an injected failure.
pub const INJECTED: &str = "injected failure";
const INSTALL_STEP: &str = "installing a checkpoint";

/// Whether an injected failure occurs before or after the operation takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureTiming {
    /// The operation has no effect.
    Before,
    /// The operation takes effect, but reports a failure.
    After,
}

/// The disk of one simulated store. Clones share the same state.
#[derive(Clone, Default)]
pub struct SimKvMedia {
    state: Arc<Mutex<State>>,
}

/// An event related to an injected failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvFaultEvent {
    /// An operation failed.
    Failed,
    /// The caller started a mutating operation on a store that had already failed, instead of
    /// reopening it.
    UsedAfterFailure,
}

/// Receives each [`KvFaultEvent`]. The hook must not call the store.
pub type KvFaultHook = Arc<dyn Fn(KvFaultEvent) + Send + Sync>;

#[derive(Default)]
struct State {
    /// The content that survives any crash.
    durable: Content,
    /// The content that the process sees: `durable` with `pending` applied.
    visible: Content,
    /// Batches that a crash may lose, oldest first.
    pending: Vec<Batch>,
    incoming_checkpoint: Option<IncomingCheckpoint>,
    /// Incremented by every open and crash. Stores of earlier incarnations are invalid.
    incarnation: u64,
    /// The number of mutating operations across all incarnations.
    operation_count: u64,
    /// The number of the operation that is scheduled to fail, and how it fails.
    fault: Option<(u64, FailureTiming)>,
    /// The error with which the current incarnation failed. All later calls return it.
    failure: Option<KvError>,
    on_fault: Option<KvFaultHook>,
    /// The key whose lookup reports corruption.
    corrupt_key: Option<Vec<u8>>,
    reads: Option<ReadCounter>,
}

impl SimKvMedia {
    /// Creates an empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Opens the store as a newly started process would, and invalidates the previous store.
    /// Unsynced writes remain visible unless a crash discarded them.
    pub fn open(&self) -> Arc<SimKv> {
        let mut state = self.lock();
        state.incarnation += 1;
        state.failure = None;
        Arc::new(SimKv {
            media: self.clone(),
            incarnation: state.incarnation,
        })
    }

    /// Simulates a power failure. A prefix of the unsynced batches survives, as does a prefix of
    /// each checkpoint file that is being received. `seed` determines their lengths.
    pub fn crash(&self, seed: u64) {
        let mut random_state = seed;
        let mut state = self.lock();
        let kept = draw(&mut random_state, state.pending.len());
        for batch in std::mem::take(&mut state.pending).into_iter().take(kept) {
            apply(&mut state.durable, batch);
        }
        state.visible = state.durable.clone();
        if let Some(incoming) = &mut state.incoming_checkpoint {
            for file in incoming.files.values_mut() {
                let kept = draw(&mut random_state, file.len());
                file.truncate(kept);
            }
        }
        state.incarnation += 1;
        state.failure = None;
    }

    /// Makes the mutating operation with this number fail (see [`SimKvMedia::operation_count`]).
    /// The store is then unusable until it is reopened.
    pub fn fail_at(&self, operation: u64, timing: FailureTiming) {
        self.lock().fault = Some((operation, timing));
    }

    /// Makes every lookup of `key` report corruption. The rest of the store remains usable.
    pub fn corrupt(&self, key: &[u8]) {
        self.lock().corrupt_key = Some(key.to_vec());
    }

    /// Returns the number of mutating operations started so far: writes, flushes, checkpoints and
    /// installation steps.
    pub fn operation_count(&self) -> u64 {
        self.lock().operation_count
    }

    /// Returns the reads since the previous call. The first call starts the counting.
    pub fn take_read_counts(&self) -> ReadCounts {
        std::mem::take(&mut self.lock().reads.get_or_insert_default().counts)
    }

    /// Sets the hook that is notified of injected failures.
    pub fn on_failure(&self, on_fault: KvFaultHook) {
        self.lock().on_fault = Some(on_fault);
    }

    /// Returns the content that is visible to a process.
    pub fn content(&self) -> Content {
        self.lock().visible.clone()
    }

    /// Returns the content that survives a crash in the worst case.
    pub fn durable(&self) -> Content {
        self.lock().durable.clone()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    /// Runs a mutating operation, and injects the scheduled failure if it is due.
    fn mutate<T, E: From<KvError>>(
        &mut self,
        step: &'static str,
        operation: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        let number = self.operation_count;
        self.operation_count += 1;
        match self.fault {
            Some((failing_number, timing)) if failing_number == number => {
                if timing == FailureTiming::After {
                    // The operation takes effect, but its result is discarded.
                    let _ = operation(self);
                }
                let error = kv_error(step, INJECTED);
                self.failure = Some(error.clone());
                if let Some(on_fault) = &self.on_fault {
                    on_fault(KvFaultEvent::Failed);
                }
                Err(error.into())
            }
            _ => operation(self),
        }
    }

    fn record_read(&mut self, from: &[u8], to: &[u8], rows: usize) {
        if let Some(reads) = &mut self.reads {
            reads.record_read(from, to, rows);
        }
    }

    fn write(&mut self, batch: Batch) {
        if let Some(reads) = &mut self.reads {
            reads.record_write(&batch);
        }
        apply(&mut self.visible, batch.clone());
        self.pending.push(batch);
    }

    fn sync(&mut self) {
        for batch in std::mem::take(&mut self.pending) {
            apply(&mut self.durable, batch);
        }
        debug_assert!(
            self.durable == self.visible,
            "durable and visible content must be equal after a sync"
        );
    }
}

/// A store on a [`SimKvMedia`], valid for one incarnation of its process.
pub struct SimKv {
    media: SimKvMedia,
    incarnation: u64,
}

impl SimKv {
    /// Locks the state, or returns an error if this store has failed or was invalidated.
    fn lock_if_usable(&self, step: &'static str) -> Result<MutexGuard<'_, State>, KvError> {
        let state = self.media.lock();
        if state.incarnation != self.incarnation {
            return Err(kv_error(
                step,
                "this store was closed by a crash or a later open",
            ));
        }
        match &state.failure {
            Some(error) => Err(error.clone()),
            None => Ok(state),
        }
    }

    /// Like [`SimKv::lock_if_usable`], but also reports an attempt to mutate a failed store to the
    /// fault hook.
    fn lock_for_mutation(&self, step: &'static str) -> Result<MutexGuard<'_, State>, KvError> {
        let result = self.lock_if_usable(step);
        if result.is_err() {
            let state = self.media.lock();
            let on_fault = state
                .on_fault
                .clone()
                .filter(|_| state.incarnation == self.incarnation);
            drop(state);
            if let Some(on_fault) = on_fault {
                on_fault(KvFaultEvent::UsedAfterFailure);
            }
        }
        result
    }
}

impl Kv for SimKv {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        let mut state = self.lock_if_usable("reading")?;
        state.record_read(key, key, 1);
        if state.corrupt_key.as_deref() == Some(key) {
            return Err(KvError {
                is_corruption: true,
                ..kv_error("reading", INJECTED)
            });
        }
        Ok(state.visible.get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, KvError> {
        let mut state = self.lock_if_usable("scanning")?;
        if from >= to {
            return Ok(Vec::new());
        }
        let range = state.visible.range::<[u8], _>(bounds(from, to));
        let rows: Rows = range
            .take(limit)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        let end = if rows.len() < limit {
            to
        } else {
            rows.last().map_or(from, |(key, _)| key)
        };
        state.record_read(from, end, rows.len());
        Ok(rows)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, KvError> {
        let mut state = self.lock_if_usable("scanning")?;
        if from >= to {
            return Ok(None);
        }
        let last = state.visible.range::<[u8], _>(bounds(from, to)).next_back();
        let last = last.map(|(key, value)| (key.clone(), value.clone()));
        state.record_read(last.as_ref().map_or(from, |(key, _)| key), to, 1);
        Ok(last)
    }

    fn write(&self, batch: Batch, durability: Durability) -> Result<(), KvError> {
        self.lock_for_mutation("writing")?
            .mutate("writing", |state| {
                state.write(batch);
                if durability == Durability::Synced {
                    state.sync();
                }
                Ok(())
            })
    }

    fn flush(&self) -> Result<(), KvError> {
        self.lock_for_mutation("flushing")?
            .mutate("flushing", |state| {
                state.sync();
                Ok(())
            })
    }

    /// The simulated store keeps no old values, so only the flush remains.
    fn rewrite(&self) -> Result<RemovalCheck, RewriteError> {
        self.flush()?;
        Ok(Arc::new(|| true))
    }

    fn freeze(&self) -> Result<CheckpointBuilder, KvError> {
        self.lock_for_mutation("making a checkpoint")?
            .mutate("making a checkpoint", |state| {
                // Like the real store, make the content durable while taking a checkpoint.
                state.sync();
                let bytes = rows::encode(&state.visible);
                let digest = *blake3::hash(&bytes).as_bytes();
                let file = CheckpointFile {
                    name: rows::FILE_NAME.to_owned(),
                    len_bytes: bytes.len() as u64,
                    digest,
                };
                let checkpoint: Arc<dyn Checkpoint> = Arc::new(SimCheckpoint {
                    files: vec![file],
                    bytes,
                });
                Ok(Box::new(|| Ok(checkpoint)) as CheckpointBuilder)
            })
    }

    fn begin_install(&self, id: &str) -> Result<Box<dyn CheckpointInstaller>, KvError> {
        self.lock_for_mutation("beginning an install")?.mutate(
            "beginning an install",
            |state| {
                if state
                    .incoming_checkpoint
                    .as_ref()
                    .is_none_or(|incoming| incoming.id != id)
                {
                    state.incoming_checkpoint = Some(IncomingCheckpoint {
                        id: id.to_owned(),
                        files: BTreeMap::new(),
                    });
                }
                Ok(())
            },
        )?;
        Ok(Box::new(SimCheckpointInstaller::new(
            self.media.clone(),
            self.incarnation,
            id,
        )))
    }
}

/// The disk of a simulated [`KvDirectory`]. Clones share the same stores.
#[derive(Clone, Default)]
pub struct SimKvDirectory {
    state: Arc<Mutex<DirectoryState>>,
}

#[derive(Default)]
struct DirectoryState {
    stores: BTreeMap<String, SimKvMedia>,
    crash_count: u64,
}

impl SimKvDirectory {
    /// Returns a handle that is valid until the next crash.
    pub fn mount(&self) -> Arc<dyn KvDirectory> {
        Arc::new(MountedDirectory {
            media: self.clone(),
            crash_count: self.lock().crash_count,
        })
    }

    /// Calls [`SimKvMedia::crash`] on every store.
    pub fn crash(&self, seed: u64) {
        let mut state = self.lock();
        state.crash_count += 1;
        state.stores.values().for_each(|store| store.crash(seed));
    }

    fn lock(&self) -> MutexGuard<'_, DirectoryState> {
        self.state.lock()
    }
}

struct MountedDirectory {
    media: SimKvDirectory,
    crash_count: u64,
}

impl MountedDirectory {
    fn lock(&self) -> Result<MutexGuard<'_, DirectoryState>, KvError> {
        let state = self.media.lock();
        if state.crash_count != self.crash_count {
            return Err(kv_error(
                "accessing a directory",
                "it was closed by a crash",
            ));
        }
        Ok(state)
    }
}

impl KvDirectory for MountedDirectory {
    fn list(&self) -> Result<Vec<String>, KvError> {
        Ok(self.lock()?.stores.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> Result<Arc<dyn Kv>, KvError> {
        Ok(self
            .lock()?
            .stores
            .entry(name.to_owned())
            .or_default()
            .open())
    }

    fn copy(&self, source: &dyn Kv, name: &str) -> Result<(), KvError> {
        let bytes = source.checkpoint()?.read(rows::FILE_NAME, 0, usize::MAX)?;
        let mut batch = Batch::default();
        for (key, value) in rows::decode(&bytes)? {
            batch.put(key, value);
        }
        self.open(name)?.write(batch, Durability::Synced)
    }

    fn open_copy(&self, name: &str) -> Result<Arc<dyn Kv>, KvError> {
        match self.lock()?.stores.get(name) {
            Some(media) => Ok(media.open()),
            None => Err(kv_error("opening a copy", "it does not exist")),
        }
    }

    fn remove(&self, name: &str) -> Result<(), KvError> {
        self.lock()?.stores.remove(name);
        Ok(())
    }

    /// Simulated stores occupy no disk space.
    fn size_bytes(&self) -> u64 {
        0
    }
}

/// A checkpoint, which consists of one file that contains all rows.
struct SimCheckpoint {
    files: Vec<CheckpointFile>,
    bytes: Vec<u8>,
}

impl Checkpoint for SimCheckpoint {
    fn files(&self) -> &[CheckpointFile] {
        &self.files
    }

    fn read(&self, name: &str, offset: u64, len: usize) -> Result<Vec<u8>, KvError> {
        if name != rows::FILE_NAME {
            return Err(kv_error(
                "reading a checkpoint",
                &format!("it has no file {name:?}"),
            ));
        }
        let from = usize::try_from(offset)
            .unwrap_or(usize::MAX)
            .min(self.bytes.len());
        let to = from.saturating_add(len).min(self.bytes.len());
        Ok(self.bytes[from..to].to_vec())
    }
}

/// The checkpoint files received so far. A crash can truncate them, but they never affect the
/// content of the store until the installation finishes.
struct IncomingCheckpoint {
    id: String,
    files: BTreeMap<String, Vec<u8>>,
}

/// Receives a checkpoint into a simulated store.
struct SimCheckpointInstaller {
    store: SimKv,
    id: String,
}

impl SimCheckpointInstaller {
    fn new(media: SimKvMedia, incarnation: u64, id: &str) -> Self {
        Self {
            store: SimKv { media, incarnation },
            id: id.to_owned(),
        }
    }
}

fn superseded() -> InstallError {
    InstallError::Invalid("a newer checkpoint installation has started".to_owned())
}

impl CheckpointInstaller for SimCheckpointInstaller {
    fn received(&self, name: &str) -> Result<u64, InstallError> {
        let state = self.store.lock_if_usable(INSTALL_STEP)?;
        let incoming = state
            .incoming_checkpoint
            .as_ref()
            .filter(|incoming| incoming.id == self.id)
            .ok_or_else(superseded)?;
        Ok(incoming
            .files
            .get(name)
            .map_or(0, |bytes| bytes.len() as u64))
    }

    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), InstallError> {
        self.store
            .lock_for_mutation(INSTALL_STEP)?
            .mutate(INSTALL_STEP, |state| {
                let incoming = state
                    .incoming_checkpoint
                    .as_mut()
                    .filter(|incoming| incoming.id == self.id);
                let file = incoming
                    .ok_or_else(superseded)?
                    .files
                    .entry(name.to_owned())
                    .or_default();
                if file.len() as u64 != offset {
                    return Err(InstallError::Invalid(format!(
                        "{name:?} has {} bytes, not {offset}",
                        file.len()
                    )));
                }
                file.extend_from_slice(bytes);
                Ok(())
            })
    }

    fn finish(self: Box<Self>, files: &[CheckpointFile]) -> Result<(), InstallError> {
        self.store
            .lock_for_mutation(INSTALL_STEP)?
            .mutate(INSTALL_STEP, |state| {
                let incoming = state
                    .incoming_checkpoint
                    .as_mut()
                    .filter(|incoming| incoming.id == self.id)
                    .ok_or_else(superseded)?;
                for file in files {
                    let bytes = incoming
                        .files
                        .get(&file.name)
                        .map(Vec::as_slice)
                        .unwrap_or_default();
                    if bytes.len() as u64 != file.len_bytes
                        || blake3::hash(bytes).as_bytes() != &file.digest
                    {
                        incoming.files.remove(&file.name);
                        let name = &file.name;
                        return Err(InstallError::Invalid(format!(
                            "{name:?} is not the file that was announced"
                        )));
                    }
                }
                if files.len() != 1 || files[0].name != rows::FILE_NAME {
                    return Err(InstallError::Invalid(
                        "not a checkpoint of a simulated store".to_owned(),
                    ));
                }
                // The checkpoint of an empty store is an empty file, which is never sent.
                let content = rows::decode(
                    incoming
                        .files
                        .get(rows::FILE_NAME)
                        .map(Vec::as_slice)
                        .unwrap_or_default(),
                )?;
                // The replacement is atomic: a crash leaves either the old content or the new.
                state.durable.clone_from(&content);
                state.visible = content;
                state.pending.clear();
                state.incoming_checkpoint = None;
                Ok(())
            })
    }
}

fn apply(content: &mut Content, batch: Batch) {
    for change in batch.changes {
        match change {
            Change::Put(key, value) => {
                content.insert(key, value);
            }
            Change::Delete(key) => {
                content.remove(&key);
            }
            Change::DeleteRange(from, to) => {
                if from < to {
                    let keys_in_range: Vec<_> = content
                        .range(from..to)
                        .map(|(key, _)| key.clone())
                        .collect();
                    for key in keys_in_range {
                        content.remove(&key);
                    }
                }
            }
        }
    }
}

fn bounds<'a>(
    from: &'a [u8],
    to: &'a [u8],
) -> (std::ops::Bound<&'a [u8]>, std::ops::Bound<&'a [u8]>) {
    (
        std::ops::Bound::Included(from),
        std::ops::Bound::Excluded(to),
    )
}

fn kv_error(step: &'static str, message: &str) -> KvError {
    KvError {
        step,
        message: message.to_owned(),
        is_corruption: false,
    }
}

/// Draws a number in `0..=max` with SplitMix64, whose output is well mixed even for small
/// consecutive seeds.
fn draw(state: &mut u64, max: usize) -> usize {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    let z = u128::from(z ^ (z >> 31));
    // Scale by multiplication so that the high bits determine the result, which is at most `max`.
    usize::try_from((z * (max as u128 + 1)) >> 64).unwrap_or(max)
}
