//! The `Peer` port over gRPC and mutual TLS, and the node's gRPC port; the only crate that names tonic and hyper.
//!
//! **Invariants.**
//! - What arrives is checked field by field before it is used (`pacsvault_model::wire`).
//! - The caller's certificate determines its identity, and its role must be allowed by the RPC's declaration ([`dispatch`]).
//! - Every call is counted, and leaves its id in what is logged of it ([`call`]).
//! - Faults keep class, code and message across the wire ([`fault`]).
//! - Everything that a peer could make grow is bounded ([`limits`]).
//!
//! Unary calls (shards, consensus, catalog, administration) are gRPC on the wire but are framed by this crate itself
//! ([`frames`]), so that shards are not copied on their way; the streaming `Archive`, health and
//! reflection run on tonic.

mod actor;
pub mod archive;
pub mod call;
pub mod client;
mod cork;
pub mod dispatch;
pub mod fault;
pub mod frames;
pub mod limits;
pub mod link;
mod may_stop;
pub mod server;
pub mod signer;
pub mod thin;

pub use client::TonicPeer;
pub use link::check_source;
pub use may_stop::may_stop;
pub use server::{Counters, Counts, Server, ServerTls};
pub use signer::CertificateSigner;
pub use thin::{ThinArchive, ThinDownload, ThinStored};
