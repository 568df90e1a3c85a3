//! The input of the health checks.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use pacsvault_model::{
    config::MaintenanceWindow,
    ids::NodeId,
    layout::{Layout, Node, NodeState},
    wire::v1,
};
use pacsvault_ports::peer::{NodeStatus, RequestError};

/// The recent observations of all nodes and gateways.
#[derive(Debug, Clone)]
pub struct ClusterEvidence {
    /// The name of the node that collected the evidence.
    pub evaluated_by: String,
    pub layout: Arc<Layout>,
    /// The response of each member.
    pub nodes: BTreeMap<NodeId, Result<NodeEvidence, RequestError>>,
    /// The observations of the gateways that have sent a recent heartbeat.
    pub gateways: Vec<v1::ProcessEvidence>,
    /// The maintenance windows that are open.
    pub maintenance: Vec<MaintenanceWindow>,
}

/// The observations of one node.
#[derive(Debug, Clone)]
pub struct NodeEvidence {
    /// The status of the node. Its warnings are in `process`.
    pub status: NodeStatus,
    pub process: v1::ProcessEvidence,
    /// The gateways that the node knows, unless it cannot read its catalog.
    pub gateways: Option<v1::GatewayEvidence>,
    pub keyring: Option<v1::KeyringState>,
    /// The state of the stored data, if the node is the leader and has a recent survey.
    pub data: Option<v1::DataEvidence>,
    /// How long the node has had Raft log entries to apply without applying any.
    pub log_stalled_for: Duration,
}

/// A node or gateway that has supplied evidence. It is displayed as its type and name.
#[derive(Clone, Copy)]
pub(crate) struct Process<'a> {
    pub is_gateway: bool,
    pub evidence: &'a v1::ProcessEvidence,
}

impl fmt::Display for Process<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.is_gateway { "gateway" } else { "node" };
        write!(formatter, "{kind} {}", self.evidence.name)
    }
}

impl ClusterEvidence {
    /// Returns the leader's survey of the stored data.
    pub fn data(&self) -> Option<&v1::DataEvidence> {
        self.leader()?.data.as_ref()
    }

    /// Returns the evidence of the node that claims to lead the highest term.
    pub(crate) fn leader(&self) -> Option<&NodeEvidence> {
        self.responders()
            .filter(|node| node.status.leader.is_some() && node.status.leader == node.status.node)
            .max_by_key(|node| node.status.term)
    }

    /// Returns the nodes that have not been removed.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Node> {
        let nodes = self.layout.nodes.values();
        nodes.filter(|node| node.state != NodeState::Removed)
    }

    pub(crate) fn member_named(&self, name: &str) -> Option<&Node> {
        self.members().find(|node| node.name.as_str() == name)
    }

    pub(crate) fn response_of(&self, node: NodeId) -> Option<&NodeEvidence> {
        self.nodes.get(&node)?.as_ref().ok()
    }

    pub(crate) fn responders(&self) -> impl Iterator<Item = &NodeEvidence> {
        self.nodes.values().flatten()
    }

    pub(crate) fn is_in_maintenance(&self, node: &Node) -> bool {
        let mut windows = self.maintenance.iter();
        windows.any(|window| window.target.covers_node(node))
    }

    /// Returns whether `site` has nodes, all of which are in maintenance.
    pub(crate) fn is_site_in_maintenance(&self, site: &str) -> bool {
        let nodes = || self.members().filter(|node| node.site.as_str() == site);
        nodes().next().is_some() && nodes().all(|node| self.is_in_maintenance(node))
    }

    /// Returns the nodes that are in service according to the layout, but supplied no evidence.
    pub(crate) fn silent_nodes(&self) -> impl Iterator<Item = &Node> {
        self.members()
            .filter(|node| node.state == NodeState::Up && self.response_of(node.id).is_none())
    }

    pub(crate) fn processes(&self) -> impl Iterator<Item = Process<'_>> {
        let nodes = self.responders().map(|node| Process {
            is_gateway: false,
            evidence: &node.process,
        });
        let gateways = self.gateways.iter().map(|evidence| Process {
            is_gateway: true,
            evidence,
        });
        nodes.chain(gateways)
    }
}
