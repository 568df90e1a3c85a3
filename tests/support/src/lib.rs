//! What all tests on real processes share: one way to start a cluster, sessions that write and read, the history of what they were
//! told, and its judges.
//!
//! **Invariants.**
//! - Few clusters at a time on a machine: every [`Bed`] waits for its turn at a lock file. A cluster mostly waits for time to
//!   pass, so several can share two cores.
//! - What a [`history::Recorder`] holds as promised was acknowledged by a receipt.
//! - Nothing is left behind: processes are stopped by pid and directories removed when the bed goes, also after a panic.
//!
//! Modules: [`bed`] (a cluster and its clients), [`operator`] (what nodes are asked), [`session`] (one client and its record), [`load`] (many of them), [`history`] (what
//! they were told), [`promises`] (whether it holds), [`proof`] (what the volumes themselves say), [`scene`] (a cluster under load, from
//! its disaster to the proof), [`disk`] (what befalls disks), [`refusal`] (nodes that must not start), [`runbook`] (what people type).
//! Processes are started by
//! `pacsvault-harness`, which depends on nothing heavy, for `cargo xtask`.

use std::time::Duration;

pub mod bed;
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

pub use bed::Bed;
pub use doors::judged_at_doors;
pub use load::{Load, Shape};
pub use operator::Operator;
pub use prerequisites::{libfaketime, python};
pub use scene::Scene;

/// How long tests wait for what happens by itself within seconds: a machine that is busy with other things takes longer. How long it
/// took is printed; how long it may take is measured by `pacsvault-chaos` and by benchmarks, on machines that do nothing else.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// True when the long runs are asked for (`PACSVAULT_FULL=1`).
pub fn full() -> bool {
    std::env::var("PACSVAULT_FULL").is_ok_and(|value| !value.is_empty() && value != "0")
}

/// Seed of this run: `PACSVAULT_TEST_SEED`, or a new one. Printed, so that a failure can be repeated.
///
/// # Panics
/// When the variable is not a number: a run under another seed than asked for would mislead.
pub fn seed() -> u64 {
    let seed = match std::env::var("PACSVAULT_TEST_SEED") {
        Ok(text) => text.parse().expect("PACSVAULT_TEST_SEED must be a number from 0 to 2^64 - 1"),
        Err(_) => rand::random(),
    };
    eprintln!("load of PACSVAULT_TEST_SEED={seed}");
    seed
}
