//! An ordered key-value store with atomic batches and explicit durability.
//!
//! # Invariants
//!
//! - A batch is applied atomically.
//! - Batches become durable in the order in which they were written. If a batch is durable, so are
//!   all earlier batches.
//! - A write with [`Durability::Synced`] returns only after its batch and all earlier batches are
//!   durable.
//! - After a modification returns a [`KvError`], the store must not be used again, and the process
//!   stops.

use std::{path::Path, sync::Arc};

pub use pacsvault_model::batch::{Batch, Change};
use pacsvault_model::catalog::view::{self, View, ViewError};

/// Determines when a write returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// The write returns after it and all earlier writes are durable.
    Synced,
    /// The write returns without a sync. A crash can lose it, in which case all later writes are
    /// lost too.
    Buffered,
}

/// A failure of the store. After a failed modification, the process must stop, and recovers by
/// reopening the store.
#[derive(Debug, Clone, thiserror::Error)]
#[error("metadata store failed while {step}: {message}")]
pub struct KvError {
    /// The operation that failed.
    pub step: &'static str,
    /// The error message of the storage engine.
    pub message: String,
    /// Whether stored data failed verification. Reopening the store does not repair such data.
    pub is_corruption: bool,
}

/// The reason why installing a checkpoint failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum InstallError {
    /// The received data is inconsistent, or another installation has started. The store is intact,
    /// so the caller can restart the installation.
    #[error("cannot install the metadata checkpoint: {0}")]
    Invalid(String),
    #[error(transparent)]
    Store(#[from] KvError),
}

/// The reason why [`Kv::rewrite`] failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RewriteError {
    /// The store cannot be rewritten now. It is intact, so the caller can try again later.
    #[error("cannot rewrite the metadata store: {0}")]
    Deferred(String),
    #[error(transparent)]
    Store(#[from] KvError),
}

/// Returns whether all files that [`Kv::rewrite`] replaced have been durably removed. A read in
/// progress or a [`Checkpoint`] keeps such files. The call blocks.
pub type RemovalCheck = Arc<dyn Fn() -> bool + Send + Sync>;

/// One file of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointFile {
    /// The file name within the checkpoint.
    pub name: String,
    pub len_bytes: u64,
    /// The BLAKE3 digest of the file's content.
    pub digest: [u8; 32],
}

/// A consistent, read-only copy of the store that can be read in chunks. Dropping the last
/// reference frees it.
pub trait Checkpoint: Send + Sync {
    /// Returns all files, sorted by name.
    fn files(&self) -> &[CheckpointFile];
    /// Reads `len` bytes of the file `name`, starting at `offset`. Returns fewer bytes only at the
    /// end of the file. This method blocks.
    fn read(&self, name: &str, offset: u64, len: usize) -> Result<Vec<u8>, KvError>;
}

/// Builds a checkpoint of the state that [`Kv::freeze`] captured. The call blocks while it reads
/// that entire state. The store can be modified concurrently.
pub type CheckpointBuilder = Box<dyn FnOnce() -> Result<Arc<dyn Checkpoint>, KvError>>;

/// Receives a checkpoint and installs it. Received data survives a restart, so an interrupted
/// transfer can be resumed.
pub trait CheckpointInstaller: Send {
    /// Returns the number of bytes of the file `name` that have been received.
    fn received(&self, name: &str) -> Result<u64, InstallError>;
    /// Appends to the file `name` at `offset`, which must equal [`CheckpointInstaller::received`].
    /// This method blocks.
    fn write(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), InstallError>;
    /// Verifies the length and digest of every file, and then replaces the entire content of the
    /// store. The replacement is atomic and durable: after a crash, the store has either the old or
    /// the new content. This method blocks.
    ///
    /// # Errors
    /// If a digest does not match, the file is discarded and the error names it.
    fn finish(self: Box<Self>, files: &[CheckpointFile]) -> Result<(), InstallError>;
}

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);
/// The result page of a scan: rows in order.
pub type Rows = Vec<Row>;

/// An ordered key-value store. All methods block, so call them from a blocking context unless a
/// read is known to be cached.
pub trait Kv: Send + Sync {
    /// Returns the value of `key`, if it exists.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError>;
    /// Returns up to `limit` rows with `from <= key < to`, in ascending order.
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, KvError>;
    /// Returns the last row with `from <= key < to`.
    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, KvError>;
    /// Applies a batch atomically.
    fn write(&self, batch: Batch, durability: Durability) -> Result<(), KvError>;
    /// Makes all earlier writes durable, including buffered writes.
    fn flush(&self) -> Result<(), KvError>;
    /// Makes all earlier writes durable, and rewrites the store's files without the values that
    /// were overwritten or deleted before the call. The content of the store does not change, and
    /// it can be modified concurrently. The duration of this call depends on the size of the store.
    fn rewrite(&self) -> Result<RemovalCheck, RewriteError>;
    /// Captures the current state for a checkpoint. The duration of this call does not depend on
    /// the size of the store.
    fn freeze(&self) -> Result<CheckpointBuilder, KvError>;
    /// Captures the current state with [`Kv::freeze`] and builds its checkpoint immediately.
    fn checkpoint(&self) -> Result<Arc<dyn Checkpoint>, KvError> {
        self.freeze()?()
    }
    /// Creates the directory `target` with durable hard links to the files of the current state. Only
    /// [`KvDirectory::copy`] calls this.
    fn link_files(&self, _target: &Path) -> Result<(), KvError> {
        Err(KvError {
            step: "linking its files",
            message: "the store has no files".to_owned(),
            is_corruption: false,
        })
    }
    /// Starts or resumes receiving the checkpoint `id`. Data that was received for a different ID
    /// is discarded.
    fn begin_install(&self, id: &str) -> Result<Box<dyn CheckpointInstaller>, KvError>;
    /// Writes and syncs a few bytes on the store's disk, without changing the content of the store.
    /// The store remains usable after an error. A store without files has nothing to write.
    fn probe_disk(&self) -> Result<(), KvError> {
        Ok(())
    }
    /// Verifies the checksums of about `bytes_max` bytes of rows, starting at the key `from`.
    /// Returns the key at which to continue, or `None` at the end of the store. A store without
    /// files has no checksums.
    fn verify(&self, _from: &[u8], _bytes_max: usize) -> Result<Option<Vec<u8>>, KvError> {
        Ok(None)
    }
}

/// A set of named stores. A store can be open only once at a time. All methods block.
pub trait KvDirectory: Send + Sync {
    fn list(&self) -> Result<Vec<String>, KvError>;
    /// Opens or creates a store whose writes are cheap to sync.
    fn open(&self, name: &str) -> Result<Arc<dyn Kv>, KvError>;
    /// Durably creates the store `name` with the content of `source`. They share their unchanged files.
    fn copy(&self, source: &dyn Kv, name: &str) -> Result<(), KvError>;
    /// Opens a store that [`KvDirectory::copy`] has created.
    fn open_copy(&self, name: &str) -> Result<Arc<dyn Kv>, KvError>;
    /// Removes a closed store, atomically and durably.
    fn remove(&self, name: &str) -> Result<(), KvError>;
    /// Estimates the disk space that removing all stores would free.
    fn size_bytes(&self) -> u64;
}

/// Adapts a [`Kv`] to the catalog's read-only [`View`]. Clones share the same store.
#[derive(Clone)]
pub struct KvView(pub Arc<dyn Kv>);

impl View for KvView {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(self.0.get(key)?)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<view::Rows, ViewError> {
        Ok(self.0.scan(from, to, limit)?)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<view::Row>, ViewError> {
        Ok(self.0.last(from, to)?)
    }
}

impl From<KvError> for ViewError {
    fn from(KvError { step, message, .. }: KvError) -> Self {
        Self { step, message }
    }
}
