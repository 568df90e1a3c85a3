//! Failure detection, and the work that restores every stripe to its durability target and empties
//! drained volumes.
//!
//! Every node has one [`Healer`], which assembles these components:
//!
//! - `heartbeat` sends heartbeats to the leader, where the [`failure_detector`] evaluates them.
//! - `scheduler` runs on the leader. It surveys the catalog ([`pass`]), lets [`pacsvault_planner`]
//!   choose the most urgent work, and assigns tasks ([`task_queue`]).
//! - [`worker`] executes tasks at the rate that the [`governor`] allows.
//! - `pack_recovery` commits the members of open packs that are sealed or abandoned.
//! - [`lease`] decides whether a node may be stopped.
//! - [`capacity`] reports the usable space and records its history.
//! - [`health`] and [`forecast`] serve health reports, what-if analyses and drain plans.
//!
//! Separately, [`maintenance`] scrubs, reconciles and compacts the node's own volumes, and reports
//! damage for repair.
//!
//! The catalog, not this crate, validates and applies a relocation, which is the command that
//! records new shard locations. Requests are authorized before they reach this crate. All code runs
//! on the node's [`pacsvault_ports::env::Env`], so it also runs in the simulator.
//!
//! # Invariants
//!
//! - No work list is stored. A new leader, or the same leader after a crash, derives the list from
//!   the catalog.
//! - Only the Raft log changes the recorded state of a shard. A worker proposes new locations after
//!   they are durable, and the catalog checks that the stripe is still in the state that the worker
//!   saw.
//! - A failing stripe, a slow worker or a full volume does not delay other work.

pub mod capacity;
mod catalog_reader;
pub mod failure_detector;
pub mod forecast;
mod forward;
pub mod governor;
mod healer;
pub mod health;
mod heartbeat;
mod leadership;
pub mod lease;
pub mod maintenance;
mod pack_recovery;
pub mod pass;
mod remaining_quorum;
mod scheduler;
pub mod task_queue;
mod telemetry;
mod window;
pub mod worker;

pub use healer::{Healer, HealerParts};
pub use heartbeat::VolumeStatusSource;
