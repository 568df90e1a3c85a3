//! Raft consensus, built on openraft: one replicated log and one catalog replica per node.
//!
//! Other crates use an `Arc<dyn` [`Replica`]`>` and do not depend on openraft's types.
//!
//! # Invariants
//!
//! - The vote, the log entries and the committed position share one ordered store. A write is
//!   acknowledged to openraft only after it and all earlier writes are durable ([`log_store`]).
//! - The applied position and the membership are written in the same batch as the effects of the
//!   entries that they cover ([`state`]).
//! - The log is purged only up to an entry whose effects are durable in the state store.
//! - Every message names the cluster, node ID and incarnation of its recipient. Any other node
//!   rejects it, so a wiped node can never respond under its old ID (`network`).
//! - A command enters the log only if every member can decode it (`gate`).
//! - An entry's timestamp is a time that a majority of the voters' clocks has reached (`clock`).
//! - A replica that has lost acknowledged entries never participates again. Its node rejoins as a
//!   new replica (`identity`).
//! - A replica whose disk is stalled withdraws from Raft until the disk recovers (`storage`).
//! - A corrupt replica is replaced by a new replica of the same node (`replacement`).
//! - No leader can remove the recent states of the catalog from a node ([`history`]).
//! - A restarted leader never resumes its term (openraft's leader restore is disabled).
//!
//! # Linearizable reads
//!
//! A linearizable read obtains an index from the leader, which confirms it with a quorum
//! (ReadIndex). This costs one round trip. Lease reads would avoid the round trip, but they require
//! bounded clock drift and voters that remember their leases across a restart.
//!
//! This crate does not interpret commands (see `model::catalog`) or authorize callers (see
//! `transport` and `service`).

mod autopilot;
mod clock;
mod error;
mod facade;
mod followers;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod gate;
mod handshake;
pub mod history;
mod identity;
mod isolation;
mod leadership;
mod local_replica;
mod log_retention;
pub mod log_store;
mod machine;
mod match_index;
mod messages;
mod network;
pub mod options;
mod persistence;
mod propose;
mod quarantine;
mod raft_network;
mod replacement;
pub mod replica;
mod replicate;
pub mod rescue;
pub mod rewind;
mod rows;
mod runtime;
mod scrub;
mod server;
mod snapshot;
pub mod state;
mod storage;
pub mod suite;
mod sweep;
mod terms;
pub mod types;
pub mod voters;

pub use error::Error;
pub use facade::{Consensus, start, start_with_log_env};
pub use options::Options;
pub use quarantine::Quarantine;
pub use replica::{ClockOffset, MemberStatus, Replica, ReplicationState, Status, StorageStatus};
pub use runtime::TokioRuntime;
pub use types::{Member, Types};
