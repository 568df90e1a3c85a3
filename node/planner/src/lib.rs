//! The repair planner: decides which nodes are available, which shards to rebuild or move, and what a failure or a
//! drain would cause.
//!
//! The planner performs no I/O and reads no clock. It computes everything from a layout, from totals in the catalog,
//! and from the values that nodes report.
//!
//! **Invariants.** The planner makes no durability decisions of its own. It delegates all of them to
//! [`pacsvault_model::layout::survival`].

pub mod capacity;
mod decision;
mod destinations;
pub mod drain;
pub mod liveness;
pub mod may_stop;
pub mod pace;
pub mod rebalance;
mod redundancy;
mod shard_state;
pub mod situation;
pub mod survey;
mod text;
pub mod what_if;
