//! The checker. It performs no I/O, and knows nothing about how the cluster stores data.

pub mod availability;
pub mod health;
pub mod linearizability;
pub mod study;
