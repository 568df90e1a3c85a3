//! The checks of the Raft group and the catalog replicas.

use std::time::Duration;

use crate::{ClusterEvidence, findings::Findings};

/// The time without progress after which a Raft log with pending entries is stalled.
const LOG_STALL_THRESHOLD: Duration = Duration::from_secs(20);

pub(crate) fn quorum(evidence: &ClusterEvidence, findings: &mut Findings) {
    if let Some(problem) = quorum_problem(evidence) {
        findings.critical(problem);
    } else if evidence
        .leader()
        .is_none_or(|leader| leader.process.catalog.is_none())
    {
        findings.unknown("there is no recent evidence from the leader");
    }
}

/// Returns the reason that the cluster cannot commit, if the evidence shows one.
pub(crate) fn quorum_problem(evidence: &ClusterEvidence) -> Option<String> {
    let Some(leader) = evidence.leader() else {
        // A leader without a majority still sends heartbeats, so its own response overrides those of
        // its followers.
        let mut named_leaders = evidence.responders().filter_map(|node| node.status.leader);
        if named_leaders.any(|leader| evidence.response_of(leader).is_none()) {
            return None;
        }
        let newest = evidence
            .responders()
            .max_by_key(|node| node.status.applied)?;
        let voters = &newest.status.voters;
        let responding = voters
            .iter()
            .filter_map(|voter| evidence.response_of(*voter));
        return Some(format!(
            "there is no leader, and node {} can reach {} of {} voters",
            evidence.evaluated_by,
            responding.count(),
            voters.len()
        ));
    };
    let name = &leader.status.name;
    if leader.log_stalled_for >= LOG_STALL_THRESHOLD {
        return Some(format!(
            "the leader, {name}, has not committed its pending log entries for {} s",
            leader.log_stalled_for.as_secs()
        ));
    }
    let code = &leader.process.catalog.as_ref()?.error_code;
    (!code.is_empty()).then(|| format!("the leader, {name}, cannot confirm catalog reads [{code}]"))
}

pub(crate) fn catalog_replicas(evidence: &ClusterEvidence, findings: &mut Findings) {
    findings.require_nodes(evidence);
    if quorum_problem(evidence).is_some() {
        findings.unknown("the replicas cannot be checked without a working leader");
        return;
    }
    for node in evidence.responders() {
        let name = &node.status.name;
        match &node.process.catalog {
            None => findings.unknown(format!("node {name} has not read the catalog recently")),
            Some(probe) if probe.error_code.is_empty() => {}
            Some(probe) => {
                findings.warning(format!(
                    "node {name} cannot confirm with the leader that its replica is current [{}]",
                    probe.error_code
                ));
            }
        }
    }
}
