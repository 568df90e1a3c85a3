//! Tests a cluster of real processes under faults. Client sessions write and read while a scenario
//! injects faults, and the recorded history is then checked.
//!
//! # Invariants
//!
//! - The scenario, its seed, its duration, the topology and the driver's capabilities determine the
//!   planned faults. Their timing varies between runs, and so do targets that depend on the
//!   cluster's state, such as the current leader.
//! - Every operation of every session is recorded before it is checked. A run passes only if all of
//!   its checks pass.
//! - If the driver lacks a required capability, the scenario is rejected before any fault is
//!   injected.
//!
//! # Layout
//!
//! | Modules | Responsibility |
//! |---|---|
//! | [`topology`], [`limits`], [`record`] | The cluster's sites, the recovery time limits, and the results of a run |
//! | [`net`], [`driver`] | The emulated network, and the control of local or Kubernetes nodes |
//! | [`scenario`] | The faults to inject |
//! | [`observer`], [`interrupt`] | Polling the cluster, and handling signals |
//! | [`runner`] | Executing the steps of a scenario |
//! | [`measure`], [`verdict`], [`report`] | Measurements, final checks and output files |
//! | [`experiment`], [`attach`] | A complete run, on a temporary or an existing cluster |
//! | [`inject`], [`latency_bench`], [`testbed`] | The `inject`, `bench-latency` and `testbed` commands |
//!
//! The test cluster, the sessions and the history come from `pacsvault-testkit`.

pub mod attach;
pub mod driver;
pub mod experiment;
pub mod inject;
pub mod interrupt;
pub mod latency_bench;
pub mod limits;
pub mod measure;
pub mod net;
pub mod observer;
pub mod record;
pub mod report;
pub mod runner;
pub mod scenario;
pub mod testbed;
pub mod topology;
pub mod verdict;
