//! The membership state that a node stores in its data directory.

use std::collections::BTreeSet;

use pacsvault_model::ids::{ClusterId, NodeId};
use pacsvault_ports::peer::RequestError;

/// Whether this node began the cluster. A founder that crashed half-way is founded again by its operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Founding {
    /// It was let in by others.
    Joined,
    /// It made the cluster, or was about to.
    Founder,
}

/// What a node must remember to come back as itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// Given by the cluster.
    pub node: NodeId,
    /// Which cluster.
    pub cluster: ClusterId,
    /// How it came in.
    pub founding: Founding,
}

/// Where a node remembers. Implemented by the shell over its data directory.
pub trait Registry: Send + Sync + 'static {
    /// What was saved.
    fn load(&self) -> Result<Option<Membership>, RequestError>;
    /// Saves; durable when it returns.
    fn save(&self, membership: &Membership) -> Result<(), RequestError>;
    /// Addresses that were asked to let this node in, and may have done so without its knowing.
    fn asked(&self) -> Result<BTreeSet<String>, RequestError>;
    /// Replaces [`Registry::asked`]; durable when it returns.
    fn save_asked(&self, asked: &BTreeSet<String>) -> Result<(), RequestError>;
}
