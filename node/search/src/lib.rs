//! Finds studies, series and instances by their DICOM attributes. Each node that has encryption
//! keys maintains a local search database, which it derives from the catalog.
//!
//! ```text
//! catalog ── studies changed since entry N ──▶ indexer ── decrypted rows ──▶ database ◀── query
//! ```
//!
//! # Invariants
//!
//! - A search never runs on a database that lacks the log entry that the search requires. It waits
//!   for the entry or fails.
//! - The database can always be rebuilt from the catalog, so it is discarded whenever its validity
//!   is in doubt.
//! - The database file is encrypted with a key derived from the current key generation. Key
//!   rotation causes a rebuild, and so does the sweep that follows an erasure.
//!
//! # Layout
//!
//! - `service` keeps the database up to date and admits searches.
//! - `indexer` reads changed studies from the catalog, and `rows` merges their instances into rows.
//! - `schema` defines the tables, `database` manages the file, and `directory` names and removes
//!   it.
//! - `access_path` chooses the index for a search, `conditions` and `query` translate it to SQL, and
//!   `page` assembles the results.

mod access_path;
mod conditions;
mod database;
mod directory;
mod indexer;
mod page;
mod query;
mod rows;
#[cfg(test)]
mod scale_tests;
mod schema;
mod service;
mod stall;
#[cfg(test)]
mod tests;

pub use directory::remove_databases;
pub use service::{SearchDatabase, SearchService};
pub use stall::SearchMonitor;
