//! The checks of nodes and their volumes.

use pacsvault_model::layout::{NodeState, Volume, VolumeState};

use crate::{ClusterEvidence, findings::Findings};

pub(crate) fn nodes(evidence: &ClusterEvidence, findings: &mut Findings) {
    for node in evidence.members() {
        let subject = format!("node {} in site {}", node.name, node.site);
        match evidence.nodes.get(&node.id) {
            None => findings.unknown(format!("there is no evidence from {subject}")),
            Some(Err(error)) => findings.warning(format!(
                "{subject} does not respond to node {} [{}]: {error}",
                evidence.evaluated_by, error.code
            )),
            Some(Ok(_)) if node.state == NodeState::Up => {}
            Some(Ok(_)) => findings.warning(format!(
                "{subject} responds, but is out of service because the leader has not received its \
                 heartbeats regularly"
            )),
        }
    }
}

pub(crate) fn volumes(evidence: &ClusterEvidence, findings: &mut Findings) {
    findings.require_nodes(evidence);
    // A fenced volume has a warning while its disk is attached, and needs no action afterward.
    let volumes = evidence.layout.volumes.values();
    for volume in volumes.filter(|volume| volume.state != VolumeState::Fenced) {
        if let Some(problem) = volume_problem(evidence, volume) {
            findings.warning(problem);
        }
    }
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
