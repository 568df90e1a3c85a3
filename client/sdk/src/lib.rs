//! The Rust client for pacsvault, a storage cluster for medical images.
//!
//! [`Client`] calls the public gRPC API of the storage nodes. It needs a certificate, but no encryption
//! keys. It discovers the nodes, fails over between them, and verifies the receipt of every write.
//!
//! ```no_run
#![doc = include_str!("../examples/round_trip.rs")]
//! ```

mod builder;
mod client;
mod error;
mod find;
mod nodes;
mod retrieve;
mod store;
mod trust;

pub use builder::Builder;
pub use client::Client;
pub use error::Error;
pub use find::{Attributes, Query};
pub use pacsvault_api as api;
pub use retrieve::{Instance, Selection};
pub use store::Store;
pub use trust::verify_receipt;
