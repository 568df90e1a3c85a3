//! The checks of nodes and their volumes.

use std::collections::BTreeSet;

use pacsvault_model::{
    layout::{Node, NodeState, Volume, VolumeState},
    text::list_text,
    wire::v1::HealthStatus,
};

use crate::{ClusterEvidence, findings::Findings};

const NAMED_NODES_MAX: usize = 3;

/// Returns the sites in which no node responds, apart from those in maintenance.
pub(crate) fn failed_sites(evidence: &ClusterEvidence) -> BTreeSet<&str> {
    let mut sites = BTreeSet::from_iter(evidence.members().map(|node| node.site.as_str()));
    for node in evidence.members() {
        if !matches!(evidence.nodes.get(&node.id), Some(Err(_))) {
            sites.remove(node.site.as_str());
        }
    }
    sites.retain(|site| !evidence.is_site_in_maintenance(site));
    sites
}

/// Returns `site a`, `sites a and b`, or `sites a, b and c`.
pub(crate) fn describe_sites<'a>(sites: impl IntoIterator<Item = &'a str>) -> String {
    match Vec::from_iter(sites).split_last() {
        Some((last, [])) => format!("site {last}"),
        Some((last, others)) => format!("sites {} and {last}", others.join(", ")),
        None => "no site".to_owned(),
    }
}

pub(crate) fn nodes(evidence: &ClusterEvidence, findings: &mut Findings) {
    let sites = failed_sites(evidence);
    if !sites.is_empty() {
        let mut nodes = evidence
            .members()
            .filter(|node| sites.contains(node.site.as_str()));
        // Until a leader agrees, the evaluating node may be the one that is cut off.
        let state = if nodes.all(|node| node.state != NodeState::Up) {
            "down".to_owned()
        } else {
            format!("unreachable from node {}", evidence.evaluated_by)
        };
        let verb = if sites.len() == 1 { "is" } else { "are" };
        // Starting one of these nodes can restore a quorum long before the site returns.
        let others = evidence.members().filter(|node| {
            !sites.contains(node.site.as_str())
                && matches!(evidence.nodes.get(&node.id), Some(Err(_)))
        });
        let others = list_text(
            others.map(|node| format!("node {}", node.name)),
            NAMED_NODES_MAX,
        );
        let sites = describe_sites(sites);
        let restore = format!("restore the power, the network and the nodes of {sites}");
        if others.is_empty() {
            findings
                .warning(format!("{sites} {verb} {state}"))
                .advise(format!(
                    "{restore}. Do not stop another node in the meantime"
                ));
        } else {
            findings
                .warning(format!(
                    "{sites} {verb} {state}, and there is no response from {others}"
                ))
                .advise(format!("start {others}, and {restore}"));
        }
    }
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
    for problem in volume_problems(evidence) {
        findings.warning(problem);
    }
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
