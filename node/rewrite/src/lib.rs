//! Rewrites stored data in the background: it combines loose versions into packs, and re-encodes the
//! studies that have an assigned profile or move to the cold tier.
//!
//! The leader schedules the work and needs no keys. Each rewrite has two tasks: one node writes the
//! new copy, and another node verifies it before it replaces the old one. Packing needs nodes that
//! have the keyring. Any storage node can re-encode.
//!
//! | Runs on | Modules |
//! |---|---|
//! | The leader | `scheduler` runs the loop, `survey` finds the work that is due, `assignments` follows the assigned profiles, `cold_scan` applies the cold tier rules, `schedule` chooses tasks, `roster` tracks the nodes, `backoff` delays retries, and `report` describes the state |
//! | Every node | `worker` runs one task at a time at the rate that `pacing` allows. `plan`, `write_task` and `verify_task` pack, and `reencode` re-encodes |
//!
//! # Invariants
//!
//! - All durable state is in the catalog. After a crash or a change of leader, a pending pack is
//!   verified, and any other interrupted task starts again. The shards of an abandoned copy
//!   are orphans, which garbage collection removes.
//! - Safety does not depend on the schedule. A verifier compares the new copy with the records in its
//!   own replica, and the catalog checks the durability.
//! - A re-encoding and a pack each name the write that they replace, so only the first of the two
//!   takes effect. They cannot undo each other: re-encoding never unpacks a version, and a change of
//!   profile is no reason to pack again.
//! - Tasks read records from the local replica, so packing does not appear as a read in the audit
//!   log and does not count as use of a study.

mod assignments;
mod backoff;
mod cold_scan;
mod context;
mod pacing;
mod plan;
mod reencode;
mod report;
mod rewriter;
mod roster;
mod schedule;
mod scheduler;
mod survey;
mod verify_task;
mod worker;
mod write_task;

pub use context::{Host, RewriterParts};
pub use rewriter::Rewriter;
