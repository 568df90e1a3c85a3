//! Deterministic whole-cluster simulation, which runs the production node and coordinator code on
//! simulated clocks, networks and disks.
//!
//! # Invariants
//!
//! - The seed determines a run bit for bit. Comparing [`exec::Sim::trace_hash`] between two runs
//!   verifies this.
//! - A run uses no real clock, thread, socket or file.
//! - No production crate depends on this crate.
//!
//! # Modules
//!
//! The table lists the lower layers first.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`rng`], [`trace`] | Seeded random numbers and the event trace of a run |
//! | [`exec`] | An executor with a virtual clock |
//! | [`mod@env`], [`runtime`] | Adapters from the executor to the `Env` trait and to openraft |
//! | [`probes`] | Counts the coverage probes that production code reaches |
//! | [`scenario`], [`keys`] | The configuration that a seed selects, and the encryption keys |
//! | [`net`], [`cluster`] | The network, the machines and their nodes, and injected disk damage |
//! | [`faults`] | Fault injection within the durability guarantees, and a simulated operator |
//! | [`checks`] | Checks of client results, disk contents and replica agreement |
//! | [`clients`] | Clients that write, read, list and delete objects |
//! | [`trials`] | Tests that the cluster must pass after the fault phase |
//! | [`run`] | Runs one seed and reports the result |
//! | [`coverage`], [`bugs`] | Checks that runs reach enough cases and detect planted bugs |
//! | [`minimize`], [`progress`] | Reduces a failing run; shows the progress of many runs |

pub mod bugs;
pub mod checks;
pub mod clients;
pub mod cluster;
pub mod coverage;
pub mod env;
pub mod exec;
pub mod faults;
pub mod keys;
pub mod minimize;
pub mod net;
pub mod probes;
pub mod progress;
pub mod rng;
pub mod run;
pub mod runtime;
pub mod scenario;
#[cfg(test)]
mod testing;
pub mod trace;
pub mod trials;
