//! The simulator's correctness checks: results returned to clients, data on the disks, and
//! agreement between replicas.
//!
//! The checks inspect replicas, disks and logs, but never modify the cluster.

pub mod capacity;
pub mod disks;
pub mod durability;
pub(crate) mod health;
pub mod model;
pub mod orphans;
pub mod packs;
pub mod receipts;
pub mod replicas;
pub mod workload;
