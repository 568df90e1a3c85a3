//! The network transport: an implementation of the `Peer` trait over gRPC with mutual TLS, and the
//! gRPC server of a node.
//!
//! Unary calls (shards, consensus, catalog and administration) are standard gRPC on the wire, but
//! this crate frames them itself ([`frames`]) to avoid copying shards. The streaming `Archive`
//! service, health checks and reflection use tonic.
//!
//! # Invariants
//!
//! - Every received message is validated field by field before it is used
//!   (`pacsvault_model::wire`).
//! - The caller's certificate determines its identity, and the declaration of the RPC must allow
//!   its role ([`dispatch`]).
//! - Every call is counted in the metrics, and its log messages carry its request ID ([`call`]).
//! - An error keeps its class, code and message across the network ([`status`]).
//! - Every resource that a peer can consume is bounded ([`limits`]).

mod actor;
pub mod archive;
mod batching;
pub mod call;
mod caller;
pub mod client;
mod cork;
pub mod dispatch;
pub mod enrollment;
pub mod frames;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod lane_budget;
pub mod limits;
pub mod link;
pub mod members;
mod metadata;
mod ok_to_stop;
mod pacing;
mod progress;
pub mod renewal;
mod request_body;
pub mod server;
pub mod signer;
pub mod status;
pub mod thin;

pub use client::{TonicPeer, prefetch_addresses};
pub use link::check_source;
pub use ok_to_stop::wait_until_safe_to_stop;
pub use server::{Counters, Counts, Server, ServerTls};
pub use signer::CertificateSigner;
pub use thin::{ThinArchive, ThinDownload, ThinPutOutput};
