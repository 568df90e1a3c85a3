//! A cluster as people see it: all nodes asked at once, and everything told as JSON in one way, by the command line and by the
//! console of each node.
//!
//! **Invariants.** Nothing is guessed about who does not answer. What JSON says of a stored object is its key and where it lies, never
//! an attribute of a patient: whoever may show those adds them.

pub mod buckets;
pub mod cluster;
pub mod json;
pub mod text;
pub mod way_back;

pub use cluster::{ANSWER_WITHIN, ClusterView, Look, NodeView, RaftRole};
