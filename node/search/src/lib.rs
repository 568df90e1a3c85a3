//! Finds studies, series and instances by their DICOM attributes. Each node that has encryption
//! keys maintains a local search database, which it derives from the catalog.
//!
//! ```text
//! catalog ── studies changed since entry N ──▶ indexer ── decrypted rows ──▶ database ◀── query
//! ◀── Find request ```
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
//! - `query` translates a search to SQL, and `page` assembles the results.

pub mod database;
mod directory;
pub mod indexer;
mod page;
pub mod query;
pub mod rows;
mod schema;
mod service;
mod stall;
#[cfg(test)]
mod tests;

pub use service::{SearchDatabase, SearchService};
pub use stall::SearchMonitor;
