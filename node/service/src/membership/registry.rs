//! The membership state that a node stores in its data directory.

use std::collections::BTreeSet;

use pacsvault_model::ids::{ClusterId, NodeId};
use pacsvault_ports::peer::RequestError;

/// How this node became a member. If a node crashes while it initializes a cluster, an operator
/// must repeat the initialization.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipOrigin {
    /// The node joined an existing cluster.
    Joined,
    /// The node initialized the cluster, or started to do so.
    Initialized,
}

/// The state that a node needs in order to rejoin its cluster with the same identity after a
/// restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Membership {
    /// The ID that the cluster assigned to this node.
    pub node: NodeId,
    pub cluster: ClusterId,
    pub origin: MembershipOrigin,
}

/// Durable storage for the membership state. The server process implements it on the data
/// directory.
pub trait Registry: Send + Sync + 'static {
    /// Returns the saved membership, or `None` if the node has never been a member.
    fn load(&self) -> Result<Option<Membership>, RequestError>;
    /// Saves the membership. It is durable when this method returns.
    fn save(&self, membership: &Membership) -> Result<(), RequestError>;
    /// Returns the addresses of the seeds that were sent a join request and may have admitted this
    /// node without its knowledge.
    fn pending_joins(&self) -> Result<BTreeSet<String>, RequestError>;
    /// Replaces the addresses that [`Registry::pending_joins`] returns. They are durable when this
    /// method returns.
    fn save_pending_joins(&self, addresses: &BTreeSet<String>) -> Result<(), RequestError>;
}
