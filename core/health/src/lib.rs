//! The health checks of a cluster, and the probes that supply their evidence.
//!
//! A component that partly works is often healthy by its own account while its clients fail (Huang
//! et al., "Gray Failure", HotOS 2017). Every node and gateway therefore runs a [`Prober`], which
//! exercises the paths that clients use. A node collects the results as [`ClusterEvidence`], and
//! [`evaluate`] derives the report that the command line, the console and the alerts show.
//!
//! To add a check, declare it in `check.rs` and write its function in `checks/`.
//!
//! # Invariants
//!
//! - A check passes only on recent evidence. Without evidence, its status is unknown.
//! - [`evaluate`] performs no I/O, and the prober performs it only through `Env` and `Peer`.
//! - Reports contain no PHI, and the size of each check's result is bounded.

mod check;
mod checks;
mod evidence;
mod explanation;
mod findings;
pub mod gateway;
mod probe;
mod report;

pub use check::{Check, CheckSpec};
pub use checks::gateways::recent_gateway_evidence;
pub use evidence::{ClusterEvidence, NodeEvidence};
pub use probe::{CatalogSource, ProbeOptions, Prober, respond_to_link_probe};
pub use report::{evaluate, unreachable_report};
