//! The identity of a node, as given by its configuration and its certificate.

use pacsvault_model::{
    ids::{ClusterId, Incarnation, NodeName, SiteName},
    layout::Roles,
};
use pacsvault_ports::peer::Target;

/// The identity and role of this node.
#[derive(Debug, Clone)]
pub struct MemberIdentity {
    /// The cluster ID in the node's certificate.
    pub cluster: ClusterId,
    /// The node name in the node's certificate.
    pub name: NodeName,
    pub site: SiteName,
    /// The `host:port` address to which peers and clients connect.
    pub address: String,
    pub roles: Roles,
    /// Identifies the data directory. A node that starts with an empty data directory has a new
    /// incarnation.
    pub incarnation: Incarnation,
    /// The seed nodes to which this node sends its join request.
    pub join: Vec<Target>,
    /// The version of the binary, for display only.
    pub binary_version: String,
}
