//! The schema: messages of the API, of the log and of the catalog's store, generated from `pacsvault/v1/*.proto`.
//!
//! **Invariants.** Nothing is written by hand here besides this file. The schema evolves compatibly only: fields are
//! added, never renumbered. Each message is declared once.
//!
//! Import messages from `pacsvault_model::wire::v1`. The `wire` module states when to use them directly and when to
//! convert them to domain types.
//!
//! With the feature `services` there are also the clients and servers of gRPC.

/// Messages, clients and servers of `pacsvault.v1`.
pub mod v1 {
    #![allow(
        missing_docs,
        clippy::all,
        clippy::pedantic,
        clippy::allow_attributes_without_reason,
        reason = "generated; the .proto files carry the comments"
    )]
    include!(concat!(env!("OUT_DIR"), "/pacsvault.v1.rs"));
}

/// The compiled schema with comments, as gRPC reflection serves it.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
