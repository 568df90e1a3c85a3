//! The messages, the client and the server of `pacsvault.dicom.v1`, the public gRPC API of pacsvault.
//!
//! The crate `pacsvault-sdk` adds TLS, failover and the verification of receipts.

#![allow(
    clippy::all,
    clippy::allow_attributes_without_reason,
    reason = "generated"
)]

include!(concat!(env!("OUT_DIR"), "/pacsvault.dicom.v1.rs"));

/// The encoded file descriptor set, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
