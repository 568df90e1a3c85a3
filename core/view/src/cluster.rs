//! Builds a view of the cluster by querying the status of all nodes concurrently.
//!
//! # Invariants
//!
//! - A node that does not respond in time is reported as unreachable, together with the error. No
//!   status is inferred for it.
//! - The Raft roles and the leader are taken from the response with the highest term.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pacsvault_model::{
    health::report::Health,
    ids::{ClusterId, NodeId, NodeName, SiteName},
    layout::{Layout, Node, NodeState},
    wire::v1,
};
use pacsvault_ports::peer::{NodeStatus, RequestError, Target, Warning};

use crate::text::node_state;

/// The timeout of a status request. It allows for an intercontinental round trip and a brief disk
/// stall.
pub const NODE_STATUS_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The role of a node in the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaftRole {
    Leader,
    /// A voter that is not known to be the leader, or a leader that did not respond.
    Voter,
    /// A node that replicates the log but does not vote.
    Learner,
    /// The node is not a member, or no responding node knows its role.
    None,
}

impl RaftRole {
    /// Returns the name of the role in text and JSON output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Voter => "voter",
            Self::Learner => "learner",
            Self::None => "none",
        }
    }
}

/// The information that is available about one node.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// The node name, or `None` for an endpoint that did not respond and is not in the layout.
    pub name: Option<NodeName>,
    pub site: Option<SiteName>,
    /// The node ID, if the node is a member.
    pub id: Option<NodeId>,
    /// The node's `host:port` address.
    pub address: String,
    /// The state of the node according to the layout.
    pub state: Option<NodeState>,
    pub role: RaftRole,
    /// The status that the node reported, or the error if the request failed.
    pub status: Result<Box<NodeStatus>, RequestError>,
    /// The address of the node that forwarded the request, if this node was not directly reachable.
    pub forwarded_by: Option<String>,
}

/// The layout of a cluster and the status of each of its nodes.
#[derive(Debug, Clone)]
pub struct ClusterView {
    pub cluster: ClusterId,
    /// The layout, or the error if no node provided it.
    pub layout: Result<Arc<Layout>, RequestError>,
    /// The leader, if the responses identify one and it responded itself.
    pub leader: Option<NodeName>,
    /// All nodes that have not been removed or, if the layout is unavailable, the seed endpoints.
    pub nodes: Vec<NodeView>,
    /// Warnings about the client itself, such as an expiring certificate.
    pub client_warnings: Vec<Warning>,
}

/// The data for one status screen: the status of every node and the cluster-wide reports.
#[derive(Debug, Clone)]
pub struct StatusSnapshot {
    pub view: ClusterView,
    /// The results of the health checks.
    pub health_report: v1::HealthReport,
    /// The leader's report on redundancy and repair.
    pub health: Result<Health, RequestError>,
    /// The status of backups, restore tests, offline media and the trash, if it is available.
    pub protection: Option<v1::GetProtectionStatusResponse>,
    /// The status of automatic packing, if it is available.
    pub packing: Option<v1::PackingStatus>,
}

impl ClusterView {
    /// Queries the status of every node in `layout` concurrently, or of `seeds` if the layout is
    /// unavailable.
    ///
    /// `query_status` sends `GetStatus` to one node. It returns the status and, if the request had
    /// to be forwarded, the address of the forwarding node.
    pub async fn collect<F>(
        cluster: ClusterId,
        layout: Result<Arc<Layout>, RequestError>,
        seeds: Vec<Target>,
        query_status: impl Fn(Target) -> F,
    ) -> Self
    where
        F: Future<Output = Result<(Box<NodeStatus>, Option<String>), RequestError>>,
    {
        let targets: Vec<QueryTarget> = match &layout {
            Ok(layout) => {
                let members = layout
                    .nodes
                    .values()
                    .filter(|node| node.state != NodeState::Removed);
                let target = |node: &Node| Target {
                    address: node.address.clone(),
                    name: Some(node.name.clone()),
                };
                members
                    .map(|node| QueryTarget {
                        target: target(node),
                        node: Some(node.id),
                    })
                    .collect()
            }
            Err(_) => seeds
                .into_iter()
                .map(|target| QueryTarget { target, node: None })
                .collect(),
        };
        let responses = join_all(targets.into_iter().map(|query_target| {
            let request = query_status(query_target.target.clone());
            async move {
                let (response, forwarded_by) = match request.await {
                    Ok((status, forwarded_by)) => (Ok(status), forwarded_by),
                    Err(error) => (Err(error), None),
                };
                (query_target, response, forwarded_by)
            }
        }));
        Self::assemble(cluster, layout, responses.await)
    }

    fn assemble(
        cluster: ClusterId,
        layout: Result<Arc<Layout>, RequestError>,
        responses: Vec<(QueryTarget, StatusResult, Option<String>)>,
    ) -> Self {
        let newest_status = responses
            .iter()
            .filter_map(|(_, response, _)| response.as_ref().ok());
        let newest_status = newest_status
            .max_by_key(|status| (status.term, status.leader.is_some(), status.applied))
            .cloned();
        // Other nodes may still consider an unresponsive node to be the leader. It is shown as a
        // voter because its leadership cannot be confirmed.
        let role_of = |id: Option<NodeId>, has_responded: bool| match (&newest_status, id) {
            (Some(status), Some(id)) if status.leader == Some(id) && has_responded => {
                RaftRole::Leader
            }
            (Some(status), Some(id)) if status.voters.contains(&id) => RaftRole::Voter,
            (Some(status), Some(id)) if status.learners.contains(&id) => RaftRole::Learner,
            _ => RaftRole::None,
        };
        let known_layout = layout.as_ref().ok();
        let to_node_view = |(query_target, response, forwarded_by): (
            QueryTarget,
            StatusResult,
            Option<String>,
        )| {
            let member = query_target
                .node
                .and_then(|id| known_layout?.nodes.get(&id));
            let reported = response.as_ref().ok();
            let id = query_target.node.or_else(|| reported?.node);
            NodeView {
                name: member
                    .map(|node| node.name.clone())
                    .or_else(|| Some(reported?.name.clone())),
                site: member
                    .map(|node| node.site.clone())
                    .or_else(|| Some(reported?.site.clone())),
                id,
                address: query_target.target.address,
                state: member.map(|node| node.state),
                role: role_of(id, response.is_ok()),
                status: response,
                forwarded_by,
            }
        };
        let nodes: Vec<NodeView> = responses.into_iter().map(to_node_view).collect();
        let leader = nodes
            .iter()
            .find(|node| node.role == RaftRole::Leader)
            .and_then(|node| node.name.clone());
        Self {
            cluster,
            layout,
            leader,
            nodes,
            client_warnings: Vec::new(),
        }
    }

    /// Returns all warnings, each with the name of the node or client that reported it.
    pub fn warnings(&self) -> impl Iterator<Item = (&str, &Warning)> {
        let nodes = self.nodes.iter().flat_map(|node| {
            let reported = node.status.iter().flat_map(|status| &status.warnings);
            reported.map(move |warning| (node.name(), warning))
        });
        self.client_warnings
            .iter()
            .map(|warning| ("this client", warning))
            .chain(nodes)
    }
}

impl NodeView {
    /// Returns the node name, or its address if the name is unknown.
    pub fn name(&self) -> &str {
        self.name
            .as_ref()
            .map_or(self.address.as_str(), |name| name.as_str())
    }

    /// Returns `"up"` or `"unreachable"`, and an explanation if the node's condition is unusual.
    pub fn state(&self) -> (&'static str, Option<String>) {
        match (&self.status, self.state) {
            (Err(error), _) => ("unreachable", Some(error.message.clone())),
            (Ok(_), Some(state @ (NodeState::Down | NodeState::Suspect | NodeState::Lost))) => (
                "up",
                Some(format!(
                    "the node responds, but the cluster has it marked as {}",
                    node_state(state)
                )),
            ),
            (Ok(status), _) if status.node.is_none() => (
                "up",
                Some("the node has not joined a cluster yet".to_owned()),
            ),
            (Ok(_), _) if self.forwarded_by.is_some() => {
                let forwarded_by = self.forwarded_by.as_deref().unwrap_or_default();
                (
                    "up",
                    Some(format!(
                        "{} is not directly reachable; queried through {forwarded_by}",
                        self.address
                    )),
                )
            }
            (Ok(_), _) => ("up", None),
        }
    }
}

type StatusResult = Result<Box<NodeStatus>, RequestError>;

struct QueryTarget {
    target: Target,
    node: Option<NodeId>,
}
