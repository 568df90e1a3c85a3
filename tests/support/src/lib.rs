//! What all tests on real processes share: one way to start a cluster, sessions that write and read, the history of what they were
//! told, and its judges.
//!
//! **Invariants.**
//! - Few clusters at a time on a machine: every [`TestCluster`] waits for its turn at a lock file. A cluster mostly waits for time to
//!   pass, so several can share two cores.
//! - What a [`history::Recorder`] holds as promised was acknowledged by a receipt.
//! - Nothing is left behind: processes are stopped by pid and directories removed when the cluster is dropped, also after a panic.
//!
//! Modules: [`cluster`] (a cluster and its clients), [`operator`] (what nodes are asked), [`session`] (one client and its record), [`load`] (many of them), [`history`] (what
//! they were told), [`promises`] (whether it holds), [`proof`] (what the volumes themselves say), [`scene`] (a cluster under load, from
//! its disaster to the proof), [`disk`] (what befalls disks), [`refusal`] (nodes that must not start), [`runbook`] (what people type).
//! Processes are started by
//! `pacsvault-harness`, which depends on nothing heavy, for `cargo xtask`.

pub mod cluster;
pub mod disk;
mod doors;
pub mod history;
pub mod load;
pub mod operator;
mod prerequisites;
pub mod promises;
pub mod proof;
pub mod refusal;
pub mod runbook;
pub mod scene;
pub mod session;
mod settings;

pub use cluster::TestCluster;
pub use doors::judged_at_doors;
pub use load::{Load, Shape};
pub use operator::Operator;
pub use prerequisites::{libfaketime, python};
pub use scene::Scene;
pub use settings::{PATIENCE, full, seed};
