//! Shared support for tests that run real processes: test clusters, client workloads, operation
//! histories and their checks.
//!
//! # Invariants
//!
//! - Every [`TestCluster`] holds one of a few lock files, which limits the number of concurrent
//!   clusters on a machine. Clusters spend most of their time waiting, so several can run
//!   concurrently even on a machine with two cores.
//! - Every write that a [`history::Recorder`] lists as acknowledged has a receipt.
//! - Dropping a cluster kills its processes by PID and removes its directory, including after a
//!   panic. The directory is kept if `PACSVAULT_KEEP` is set.
//!
//! # Modules
//!
//! - [`cluster`]: a test cluster and its clients.
//! - [`operator`]: administrative requests to nodes.
//! - [`health`]: waits for the results of health checks.
//! - [`session`]: a client that records each of its operations.
//! - [`load`]: concurrent sessions that run a random workload.
//! - [`history`]: the record of all requests and responses.
//! - [`checks`]: checks of the recorded history against the running cluster.
//! - [`inventory`]: verification of the shards on the volumes of a stopped cluster.
//! - [`scenario`]: a cluster under load, combined with these checks.
//! - [`disk`]: disk fault injection.
//! - [`assertions`]: assertions about startup failures and message text.
//! - [`runbook`]: execution of the commands in the documentation.
//!
//! Processes are managed by `pacsvault-harness`, which has few dependencies so that `cargo xtask`
//! can use it too.

pub mod assertions;
pub mod checks;
pub mod cluster;
pub mod disk;
mod gateway_scripts;
pub mod health;
pub mod history;
pub mod inventory;
pub mod load;
pub mod operator;
mod prerequisites;
pub mod runbook;
pub mod scenario;
pub mod session;
mod settings;

pub use cluster::TestCluster;
pub use gateway_scripts::{run_gateway_script, run_testbed_script};
pub use load::{Load, LoadConfig};
pub use operator::Operator;
pub use prerequisites::{libfaketime, python};
pub use scenario::Scenario;
pub use settings::{MANUAL_PACKING_CONFIG, WAIT_TIMEOUT, is_full_run, test_seed};
