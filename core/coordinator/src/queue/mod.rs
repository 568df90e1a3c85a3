//! The client of the store-and-forward queue, which accepts instances while a site is isolated.
//!
//! The queues of the nodes are independent. This module writes each entry to two of them, merges
//! their listings, and forwards the entries through the normal write path after reconnection.
//!
//! # Invariants
//!
//! - Content and attributes are encrypted before they leave this process.
//! - An upload succeeds only after two nodes of the site have synced it, or the only node of a site
//!   that has one.
//! - An entry is deleted only after its version is visible in the catalog. A reader that lists the
//!   queue first and the catalog second therefore finds every instance at least once.

mod client;
mod forwarder;
mod nodes;
mod reader;
mod upload;

pub use client::{Entry, EntryCopy, Inventory, QueueClient, QueuedInstance};
pub use forwarder::{Delivery, Destination, Stored, forward};
pub use nodes::Reach;
pub use reader::Content;
pub use upload::QueueUpload;
