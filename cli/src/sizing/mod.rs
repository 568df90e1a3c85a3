//! Estimates the disks, memory, bandwidth and cloud cost of a planned cluster.
//!
//! [`Estimate::new`] calculates one result for each year of a [`Scenario`]. The formulas, and the
//! measurements on which they are based, are explained in `docs/evaluation/sizing.md`. The module
//! performs no I/O.
//!
//! # Invariants
//!
//! - The module contains no provider prices. A cost is calculated only from [`Prices`].
//! - Every number in an [`Estimate`] is finite and not negative, and every size fits in a `u64`.

mod archive;
pub mod chart;
mod cloud;
mod estimate;
mod measured;
mod scenario;
#[cfg(test)]
mod tests;
pub mod text;
mod units;

pub use self::{
    cloud::{CloudUsage, MonthlyCost, Transfer},
    estimate::{Estimate, Year},
    scenario::{
        Cloud, Code, ColdBuckets, ColdTier, InvalidScenario, Prices, Scenario, Topology, Workload,
    },
};
