//! The named scenarios, each of which defines the faults to inject and the expected behavior.
//!
//! To add a scenario, add an entry to `builtin.rs` with its descriptions and a function that
//! generates the next step. The runner records, reverts and measures the faults, and the final
//! checks are the same for all scenarios.
//!
//! # Invariants
//!
//! - A scenario's plan is a pure function of the seed, the duration, the topology and the driver's
//!   capabilities.
//! - Full redundancy is restored between any two faults that erase or corrupt data, because the
//!   durability target does not cover their combined damage.

mod builtin;
mod definition;
mod generator;
pub mod plan;

pub use definition::{COMMON_CHECKS, Scenario};
pub use plan::{Plan, Step};

/// Returns all scenarios.
pub fn all() -> &'static [Scenario] {
    builtin::ALL
}

/// Returns the scenario with the given name.
///
/// # Errors
/// Fails if there is no such scenario. The error lists the valid names.
pub fn find(name: &str) -> anyhow::Result<&'static Scenario> {
    let names: Vec<&str> = all().iter().map(|scenario| scenario.name).collect();
    let found = all().iter().find(|scenario| scenario.name == name);
    found.ok_or_else(|| {
        anyhow::anyhow!(
            "unknown scenario {name}; the scenarios are {}",
            names.join(", ")
        )
    })
}
