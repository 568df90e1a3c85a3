//! The protobuf messages of the API, the Raft log and the catalog, generated from
//! `pacsvault/v1/*.proto`.
//!
//! Import messages from `pacsvault_model::wire::v1`. The `wire` module states when to use them
//! directly and when to convert them to domain types. The `services` feature also generates the
//! gRPC clients and servers.
//!
//! # Invariants
//!
//! - All Rust code in this library, apart from this file and [`units`], is generated.
//! - The schema changes only in compatible ways. Fields can be added, but are never renumbered.
//! - Each message is declared once.

pub mod units;

/// The messages of `pacsvault.v1`.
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

/// The clients and servers of `pacsvault.admin.v1`.
#[cfg(feature = "services")]
pub mod admin {
    pub mod v1 {
        #![allow(
            clippy::all,
            clippy::allow_attributes_without_reason,
            reason = "generated"
        )]
        include!(concat!(env!("OUT_DIR"), "/pacsvault.admin.v1.rs"));
    }
}

/// The clients and servers of `pacsvault.internal.v1`.
#[cfg(feature = "services")]
pub mod internal {
    pub mod v1 {
        #![allow(
            clippy::all,
            clippy::allow_attributes_without_reason,
            reason = "generated"
        )]
        include!(concat!(env!("OUT_DIR"), "/pacsvault.internal.v1.rs"));
    }
}

/// The encoded file descriptor set, including comments, which is served through gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
