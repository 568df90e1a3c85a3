//! Serves every request that reaches a node. The same code runs over gRPC in production and over a
//! simulated network in `chaos`.
//!
//! [`Node`] assembles these components, and [`Dispatcher`] routes requests to them:
//!
//! - `membership` initializes or joins a cluster, after which `launcher` starts the replica and
//!   repair.
//! - `shards` writes, reads and verifies shards.
//! - `queries` serves catalog queries, searches and proposals.
//! - `volumes` tracks the state of the local volumes and fences those that fail.
//! - [`gc`] deletes shards that are no longer needed.
//! - `released` keeps those shards until the recovery window has passed.
//! - `sweep` removes the bytes of erased studies from the disks.
//! - `status` reports the node's status and warnings.
//! - `health` runs the node's probes and evaluates the health checks.
//!
//! # Invariants
//!
//! - Until a node has joined a cluster, requests that need the catalog, repair or maintenance fail
//!   with `NotMember`.
//! - A volume that has failed, in this run of the process or an earlier one, accepts no writes and
//!   is fenced in the catalog.
//! - Only [`gc`] and `sweep` delete shard data, and only on the authority of a log entry or a
//!   linearizable read.
//!
//! Requests are authorized before they reach this crate. The catalog defines the effect of each
//! command, and the volume store defines when data is durable.

mod dispatcher;
mod gateways;
pub mod gc;
mod health;
mod identity;
mod join;
mod joined_sources;
mod launcher;
pub mod loopback;
mod membership;
mod node;
mod queries;
mod recent_joins;
mod redundancy;
mod released;
mod rewrite;
mod shards;
mod site_cache;
mod slots;
pub mod stale;
mod status;
mod sweep;
mod volumes;
mod warnings;

pub use dispatcher::Dispatcher;
pub use health::HealthMonitor;
pub use identity::MemberIdentity;
pub use joined_sources::restore_joined_sources;
pub use launcher::ReplicaStarter;
pub use loopback::LoopbackPeer;
pub use membership::{Membership, MembershipOrigin, Registry};
pub use node::Node;
pub use pacsvault_site::cache::{CacheConfig, remove_files as remove_cache_files};
pub use status::WarningSource;
pub use volumes::{LocalVolume, LocalVolumes};
