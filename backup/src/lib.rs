//! Backups as restic repositories: `restic` alone gives the files back when this program is gone.
//!
//! **Invariants.**
//! - A snapshot is called complete only if every version that the vault listed is in it, with the digest that the vault has.
//! - Only [`Repository::forget`] removes anything from a repository. Nothing ever replaces a file in one.
//! - Nothing is cached on this machine, and a backup writes no content in clear anywhere.
//!
//! What touches a repository blocks. Call it on a thread that may wait.
//!
//! Modules: `location`, `store` and `remote` (where the files of a repository lie), `backend` (the same as the archiver sees it),
//! [`repository`] (opening one, and its snapshots), [`snapshot`] (reading one), [`contents`] (its tables of contents),
//! [`facts`] (what the catalog knew), [`run`], `walk` and `source` (making a snapshot), [`restore`] and [`verify`] (files out, with their
//! digests checked), [`retention`] (which snapshots may go), [`recover`] (a snapshot back into a cluster),
//! [`restore_test`] (restoring sample studies), [`job`] (reporting results to the cluster), [`entry`] (the snapshot list),
//! [`environment`] (the location and password from the environment variables of restic).

mod backend;
pub mod contents;
pub mod entry;
pub mod environment;
mod error;
pub mod facts;
pub mod job;
mod location;
pub mod recover;
mod remote;
pub mod repository;
pub mod restore;
pub mod restore_test;
pub mod retention;
pub mod run;
pub mod snapshot;
mod source;
mod store;
pub mod verify;
mod walk;
mod watch;

pub use error::Error;
pub use location::Location;
pub use repository::Repository;
pub use snapshot::Snapshot;
pub use watch::{Problem, Watch, redacted_name};
