//! Scenarios by name: what is done to the cluster, and what must hold.
//!
//! To add one: an entry in `builtin.rs` with its words and a function that draws one step after the other. The runner does the
//! rest: faults are noted, lifted and measured, and the verdict is the same for all.
//!
//! **Invariants.** A scenario is a pure function of seed, minutes, topology and what the driver can do. Before a fault that takes
//! or damages data, everything stored is back at its contract: what two such faults together destroy is nobody's promise.

mod builtin;
mod definition;
mod draw;
pub mod plan;

pub use definition::{ALWAYS, Scenario};
pub use plan::{Plan, Step};

/// All scenarios.
pub fn all() -> &'static [Scenario] {
    builtin::ALL
}

/// One by name.
///
/// # Errors
/// There is none; the names that exist are told.
pub fn find(name: &str) -> anyhow::Result<&'static Scenario> {
    let names: Vec<&str> = all().iter().map(|scenario| scenario.name).collect();
    let found = all().iter().find(|scenario| scenario.name == name);
    found.ok_or_else(|| anyhow::anyhow!("unknown scenario {name}; the scenarios are {}", names.join(", ")))
}
