//! The consensus facade over openraft: one replicated log, one catalog replica per node. The only crate that names
//! openraft; everybody else holds an `Arc<dyn` [`Replica`]`>`.
//!
//! **Invariants.**
//! - Vote, log entries and the committed position live in one ordered store; nothing is acknowledged to openraft
//!   before it and everything written earlier is durable ([`log_store`]).
//! - The applied position and the membership are written in one batch with the effects they account for ([`state`]).
//! - The log is purged only below what the state store holds durably.
//! - A message names the cluster, the node id and the incarnation it is for; a node that is not that one refuses it,
//!   so a wiped node can never answer under an old id ([`network`]).
//! - A command that some member could not read never enters the log ([`gate`]).
//! - Entries carry the time that a majority of the voters' clocks has reached ([`clock`]).
//! - A replica that lost what it had acknowledged never takes part again; its node does, as another one ([`identity`]).
//! - A restarted leader never resumes its term (openraft's leader restore is off).
//!
//! **Fresh reads** ask the leader for an index that a quorum confirms (ReadIndex), for one round trip. Leases would
//! spare it, but need clocks whose rates are bounded, and voters that remember after a restart what they granted.
//!
//! What it leaves to others: which commands mean what (`model::catalog`), who may call (`transport`, `service`).

mod autopilot;
mod clock;
mod facade;
mod followers;
mod gate;
mod greeting;
mod holds;
mod identity;
mod leadership;
mod local_replica;
pub mod log_store;
mod machine;
mod messages;
mod network;
pub mod options;
mod propose;
mod raft_network;
pub mod replica;
mod replicate;
pub mod rescue;
mod rows;
mod server;
mod snapshot;
pub mod state;
pub mod suite;
mod terms;
mod ticks;
pub mod types;
pub mod voters;

pub use facade::{Consensus, start};
pub use openraft_rt_tokio::TokioRuntime;
pub use options::{Error, Options};
pub use replica::{ClockOffset, Follows, Replica, Seen, Status};
pub use types::{Member, Types};
