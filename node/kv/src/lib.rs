//! The RocksDB implementation of the key-value port. No other crate depends on RocksDB directly.
//!
//! A node opens two stores, which differ in their [`Journal`] setting. The Raft log store makes
//! writes durable through RocksDB's write-ahead log (WAL). The catalog state store has no WAL,
//! because the node replays the Raft log to recover the changes since the last flush.
//!
//! # Invariants
//!
//! - Batches become durable in the order in which they were written, so a crash preserves a prefix
//!   of them. There is one column family, and therefore one sequence of memtables. With a WAL,
//!   records are appended in order, a synced write syncs the entire WAL, and `PointInTime` recovery
//!   stops at the first corrupt record. Without a WAL, only complete memtables become durable, and
//!   RocksDB adds them to the manifest oldest first.
//! - The store's data is in exactly one *generation*, a RocksDB directory that the `CURRENT` file
//!   names. `CURRENT` is replaced by an atomic rename, so an interrupted checkpoint installation
//!   leaves either the old or the new data, never a mixture.
//! - The `LOCK` file prevents a directory from being opened twice concurrently.
//! - After a failed write, sync or flush, the store is poisoned: it returns that error until it is
//!   reopened.
//!
//! # Directory layout
//!
//! ```text
//! LOCK                      locked while the store is open
//! CURRENT                   "gen-00000001\n", or "creating gen-00000001\n" during initialization
//! PROBE                     written periodically to detect a stalled disk
//! gen-<number>/             a RocksDB database
//! checkpoints/<number>/     hard links; removed when dropped, or at the next open
//! incoming/<digest of ID>/  the files of a partially received checkpoint
//! ```

mod checkpoint;
mod directory;
mod error;
mod generation;
mod install;
mod named;
mod options;
mod rewrite;
mod shared;
mod store;
mod throttle;
mod verify;

pub use named::RocksDirectory;
pub use options::{Journal, Options};
pub use store::RocksKv;
