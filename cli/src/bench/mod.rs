//! Measures a cluster from the point of view of a client.
//!
//! [`load`] measures throughput and latency. [`probe`] measures how long an outage interrupts reads
//! and writes.

pub mod load;
pub mod probe;
