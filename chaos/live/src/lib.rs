//! Tests a cluster of real processes under faults. Client sessions write and read while a scenario injects faults, and the
//! recorded history is then checked.
//!
//! **Invariants.**
//! - The scenario, its seed, its duration and the topology determine the faults. Only their timing varies.
//! - Every operation of every session is recorded before it is checked. A run passes only if all of its checks pass.
//! - A driver that lacks a required ability rejects the scenario before any fault is injected.
//!
//! | Modules | Responsibility |
//! |---|---|
//! | [`topology`], [`limits`], [`record`] | The cluster's sites, the recovery time limits, and the results of a run |
//! | [`net`], [`driver`] | The emulated network, and the control of local or Kubernetes nodes |
//! | [`scenario`] | The faults to inject |
//! | [`observer`], [`interrupt`] | Polling the cluster, and handling signals |
//! | [`runner`] | Executing the steps of a scenario |
//! | [`measure`], [`verdict`], [`report`] | Measurements, final checks and output files |
//! | [`stage`], [`attach`] | A complete run, on a temporary or an existing cluster |
//! | [`gameday`], [`distance`] | The `inject` and `bench-latency` commands |
//!
//! The test cluster, the sessions and the history come from `pacsvault-testkit`.

pub mod attach;
pub mod distance;
pub mod driver;
pub mod gameday;
pub mod interrupt;
pub mod limits;
pub mod measure;
pub mod net;
pub mod observer;
pub mod record;
pub mod report;
pub mod runner;
pub mod scenario;
pub mod stage;
pub mod topology;
pub mod verdict;
