//! Collects the status of a cluster and formats it as text and JSON. The CLI and the web application
//! share this crate, so that they present the same information in the same way.
//!
//! # Invariants
//!
//! - No status is inferred for a node that does not respond.
//! - The JSON for a stored object contains its key and location, but no patient attributes. A
//!   caller that is authorized to show those adds them itself.

pub mod buckets;
pub mod capacity;
pub mod cluster;
pub mod health;
pub mod json;
pub mod packing;
pub mod protection;
pub mod text;

pub use cluster::{ClusterView, NODE_STATUS_TIMEOUT, NodeView, RaftRole, StatusSnapshot};
