//! Packs the instances of idle studies in the background.
//!
//! The leader schedules the work and needs no keys. It assigns each study to a node that has the
//! keyring, which writes a pack and records it in the catalog as pending. The leader then assigns
//! the pending pack to another such node, which verifies it and activates or discards it.
//!
//! | Runs on | Modules |
//! |---|---|
//! | The leader | `scheduler` runs the loop, `survey` finds the work that is due, `schedule` chooses tasks, `roster` tracks the nodes, `backoff` delays retries, and `report` describes the state |
//! | Every node | `worker` runs one task at a time, `plan` chooses the content of a pack, and `write_task` and `verify_task` perform the two steps |
//! | Both | `pacing` converts the client load to a duty cycle |
//!
//! # Invariants
//!
//! - All durable state is in the catalog. After a crash or a change of leader, a pending pack is
//!   verified, and any other interrupted task starts again. The shards of a pack that never became
//!   pending are orphans, which garbage collection removes.
//! - Safety does not depend on the schedule. A verifier takes nothing from its task except the ID of
//!   the pack, and the catalog checks the activation.
//! - Tasks read records from the local replica, so packing does not appear as a read in the audit
//!   log and does not count as use of a study.

mod backoff;
mod context;
mod pacing;
mod packer;
mod plan;
mod report;
mod roster;
mod schedule;
mod scheduler;
mod survey;
mod verify_task;
mod worker;
mod write_task;

pub use context::{ClusterConditions, Host, PackerParts};
pub use packer::Packer;
