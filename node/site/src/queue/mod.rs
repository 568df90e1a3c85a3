//! The store-and-forward queue of one node.
//!
//! While a site cannot reach a quorum, its gateways can encrypt incoming instances and queue them
//! on two local nodes. After reconnection, the gateways store each instance normally and then have
//! its entry deleted. This module only stores the entries, and needs no keys. `pacsvault-governance`
//! authorizes the requests and compares entries with the catalog, and the `queue` module of
//! `pacsvault-coordinator` is the client.
//!
//! # Invariants
//!
//! - An entry is acknowledged only after all of its files and their names have been synced.
//! - The queue never deletes an entry on its own, not even a corrupt one. When it is full, it
//!   rejects new entries. It only reclaims uploads that were never completed.
//! - Every byte that is returned has been verified against a checksum.
//! - After a failure of the storage medium, nothing is written until the node restarts.

mod files;
mod index;
mod store;
#[cfg(test)]
mod tests;

pub use index::{Entry, QueueUsage};
pub use store::{QueueLimits, QueueStore};
