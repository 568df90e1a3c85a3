//! The identity of a node, as given by its configuration and its certificate.

use pacsvault_model::{
    catalog::command::COMMANDS_VERSION,
    ids::{ClusterId, Incarnation, NodeName, SiteName},
    layout::Roles,
};
use pacsvault_ports::peer::Target;

/// Highest version of commands and formats that this build understands.
pub const FORMAT_VERSION: u32 = COMMANDS_VERSION;
/// Who this node is, as configured and as its certificate says.
#[derive(Debug, Clone)]
pub struct MemberIdentity {
    /// From the certificate.
    pub cluster: ClusterId,
    /// From the certificate.
    pub name: NodeName,
    /// Failure domain.
    pub site: SiteName,
    /// `host:port` that peers and clients dial.
    pub address: String,
    /// What it does.
    pub roles: Roles,
    /// This life of its data directory.
    pub incarnation: Incarnation,
    /// Where to ask to be let in.
    pub join: Vec<Target>,
    /// Version of the binary, for people.
    pub binary_version: String,
    /// Highest version of commands and formats that it says it understands: [`FORMAT_VERSION`], unless it plays an older one.
    pub format_version: u32,
}
