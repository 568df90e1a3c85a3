//! The checks of nodes and their volumes.

use pacsvault_model::{
    layout::{Node, NodeState, Volume, VolumeState},
    wire::v1::HealthStatus,
};

use crate::{ClusterEvidence, findings::Findings};

pub(crate) fn nodes(evidence: &ClusterEvidence, findings: &mut Findings) {
    for node in evidence.members() {
        if let Some((status, text)) = node_problem(evidence, node) {
            findings.add_unless_expected(evidence.is_in_maintenance(node), status, text);
        }
    }
}

fn node_problem(evidence: &ClusterEvidence, node: &Node) -> Option<(HealthStatus, String)> {
    let subject = format!("node {} in site {}", node.name, node.site);
    let Some(response) = evidence.nodes.get(&node.id) else {
        return Some((
            HealthStatus::Unknown,
            format!("there is no evidence from {subject}"),
        ));
    };
    let text = match response {
        Err(error) => format!(
            "{subject} does not respond to node {} [{}]: {error}",
            evidence.evaluated_by, error.code
        ),
        Ok(_) if node.state == NodeState::Up => return None,
        Ok(_) => format!(
            "{subject} responds, but is out of service because the leader has not received its \
             heartbeats regularly"
        ),
    };
    Some((HealthStatus::Warning, text))
}

/// Returns whether maintenance explains a lack of redundancy: a node is in maintenance, and no other
/// node and no volume has failed. This includes the repair that follows the return of the node.
pub(crate) fn expects_lower_redundancy(evidence: &ClusterEvidence) -> bool {
    let (planned, others): (Vec<&Node>, Vec<&Node>) = evidence
        .members()
        .partition(|node| evidence.is_in_maintenance(node));
    !planned.is_empty()
        && others
            .iter()
            .all(|node| node_problem(evidence, node).is_none())
        && volume_problems(evidence).next().is_none()
}

pub(crate) fn volumes(evidence: &ClusterEvidence, findings: &mut Findings) {
    findings.require_nodes(evidence);
    volume_problems(evidence).for_each(|problem| findings.warning(problem));
}

fn volume_problems(evidence: &ClusterEvidence) -> impl Iterator<Item = String> {
    // A fenced volume has a warning while its disk is attached, and needs no action afterward.
    let volumes = evidence.layout.volumes.values();
    volumes
        .filter(|volume| volume.state != VolumeState::Fenced)
        .filter_map(|volume| volume_problem(evidence, volume))
}

/// Describes why `volume` is out of service although its node responds.
pub(super) fn volume_problem(evidence: &ClusterEvidence, volume: &Volume) -> Option<String> {
    let is_serving = |state| matches!(state, VolumeState::Up | VolumeState::ReadOnly);
    let node = &evidence.response_of(volume.node)?.status;
    let reported = node
        .volumes
        .iter()
        .find(|status| status.volume == volume.id);
    let reason = match reported {
        None => "the node has not opened it",
        Some(status) if !is_serving(status.state) => status.reason.as_str(),
        Some(_) if !is_serving(volume.state) => "the leader has marked it as down",
        Some(_) => return None,
    };
    Some(format!(
        "volume {} on node {} is out of service: {reason}",
        volume.id, node.name
    ))
}
