//! The parts of a node that keep its site working when the other sites cannot be reached.
//!
//! [`cache`] keeps recent studies readable, [`queue`] keeps incoming instances until they can be
//! stored, and [`isolation`] determines when the node may serve reads without a quorum.

pub mod cache;
pub mod isolation;
pub mod queue;
