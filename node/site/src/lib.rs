//! The parts of a node that keep its site working when the other sites cannot be reached.
//!
//! [`cache`] keeps recent studies readable, and [`isolation`] determines when the node may serve
//! reads without a quorum.

pub mod cache;
pub mod isolation;
