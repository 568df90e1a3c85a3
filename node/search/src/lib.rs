//! Finds studies, series and instances by their DICOM attributes: a database that follows the catalog, on nodes that have keys.
//!
//! ```text
//! catalog ── which studies changed behind entry N? ──▶ follow ── their rows, opened with keys ──▶ database ◀── query ◀── Request::Find
//! ```
//!
//! **Invariants.** The database is never asked for an entry that it does not have yet: a search waits for it, or is refused. All that is in
//! it can be made again from the catalog, so it is thrown away whenever it is in doubt. Its file is encrypted with a key that follows
//! from the newest generation of the cluster's keys, and is made anew with the next one.
//!
//! `rows` makes rows of what instances say, `columns` says what is where, `database` is the file, `query` searches, `past` turns a copy back.

mod columns;
pub mod database;
pub mod follow;
mod page;
mod past;
pub mod query;
pub mod rows;
mod service;
#[cfg(test)]
mod tests;

pub use service::{Answers, SearchDatabase};
