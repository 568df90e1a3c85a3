//! Backups in the restic repository format. The files can be restored with `restic` alone, without
//! pacsvault.
//!
//! A backup consists of a root repository, which contains the catalog, and of parts, which are
//! repositories of bounded size that contain the studies and buckets. See [`manifest`].
//!
//! # Invariants
//!
//! - A snapshot is marked complete only if it contains every version that the cluster listed, with
//!   the digest that the catalog records. Derived and temporary data is not backed up.
//! - Only [`Repository::forget`] removes files from a repository. No file in a repository is ever
//!   overwritten.
//! - Only the indexes of the root and of one part are in memory at a time.
//! - Nothing is cached on the local disk, and a backup never writes plaintext content to disk.
//!
//! All repository access is blocking. Call it from a thread that is allowed to block.
//!
//! # Modules
//!
//! - Storage: `location`, `store` and `remote` access the files of a repository, and `backend`
//!   adapts them to `rustic_core`. [`environment`] reads the location and password from restic's
//!   environment variables. `restic` opens the root or a part. `parallel` overlaps reads, and
//!   `read_plan` combines them.
//! - Format: [`repository`] opens a repository, [`entry`] describes its snapshots, and [`snapshot`]
//!   reads one. [`manifest`], [`table`], [`contents`] and [`metadata`] define its files.
//! - Backup: [`run`], `draft`, `walk` and `source` create a snapshot, with the help of `changes` and
//!   `checkpoint`. [`pruning`] decides which snapshots can be removed.
//! - Restore: [`restore`] and [`verify`] read files and verify their digests, [`restore_test`]
//!   restores sample studies, and [`recover`] copies a snapshot into a cluster. `key_paths` names the
//!   restored objects of a bucket.
//! - Monitoring: [`job`] reports results to the cluster.

mod backend;
mod changes;
mod checkpoint;
pub mod contents;
mod draft;
pub mod entry;
pub mod environment;
mod error;
pub mod job;
mod key_paths;
mod location;
pub mod manifest;
pub mod metadata;
mod parallel;
mod progress;
pub mod pruning;
mod read_plan;
pub mod recover;
mod remote;
pub mod repository;
mod restic;
pub mod restore;
pub mod restore_test;
pub mod run;
pub mod snapshot;
mod source;
mod store;
pub mod table;
pub mod verify;
mod walk;

pub use error::Error;
pub use location::Location;
pub use progress::{JobProgress, Problem, redacted_name};
pub use repository::Repository;
pub use snapshot::Snapshot;
