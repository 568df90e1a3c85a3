//! The repair planner: decides which nodes are available, which shards to rebuild or move, and what
//! a failure or a drain would cause.
//!
//! The planner performs no I/O and reads no clock. It computes everything from a layout, from
//! totals in the catalog, and from the values that nodes report.
//!
//! # Invariants
//!
//! The planner has no durability rules of its own. It uses [`pacsvault_model::layout::survival`] to
//! determine which failures a placement tolerates.

pub mod capacity;
mod decision;
mod destinations;
pub mod drain;
pub mod growth;
pub mod input;
pub mod liveness;
pub mod may_stop;
pub mod rebalance;
mod redundancy;
mod shard_state;
pub mod survey;
mod text;
pub mod usable_space;
pub mod what_if;
pub mod write_outage;
