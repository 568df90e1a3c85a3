//! The Rust client for pacsvault, a storage cluster for medical images.
//!
//! [`Client`] calls the public gRPC API of the storage nodes. It needs a certificate, but no encryption
//! keys. It discovers the nodes, fails over between them, and verifies the receipt of every write.
//!
//! ```no_run
#![doc = include_str!("../examples/round_trip.rs")]
//! ```

mod client;
mod error;
mod nodes;
mod trust;

pub use client::{Client, Retrieval};
pub use error::Error;
pub use nodes::Config;
pub use pacsvault_api as api;
pub use trust::verify_receipt;
