//! The check for procedures that were started and have not been completed.

use std::collections::BTreeMap;

use pacsvault_model::layout::VolumeState;
use pacsvault_ports::peer::ErrorCode;

use crate::{ClusterEvidence, findings::Findings};

pub(crate) fn unfinished_operations(evidence: &ClusterEvidence, findings: &mut Findings) {
    drains(evidence, findings);
    upgrade(evidence, findings);
    let Some(data) = findings.require_data(evidence) else {
        return;
    };
    if data.recovery_in_progress {
        findings
            .critical(format!(
                "a disaster recovery has not finished [{}]",
                ErrorCode::RecoveryIncomplete
            ))
            .advise("unless it is still running, run `pacsvault backup recover` again");
    }
    if data.versions_with_old_keys > 0 {
        findings
            .warning(format!(
                "a key rotation has not finished, because object versions still use an older key \
             generation ({} in total)",
                data.versions_with_old_keys
            ))
            .advise("follow it with `pacsvault security key status`");
    }
    if data.rewrites_delayed {
        findings
            .warning("a re-encoding or a tier transition is delayed")
            .advise("find the reason with `pacsvault storage repair status`");
    }
}

fn drains(evidence: &ClusterEvidence, findings: &mut Findings) {
    for node in evidence.members() {
        let name = &node.name;
        if node.draining {
            findings
                .warning(format!("node {name} is being drained"))
                .advise(format!(
                    "run `pacsvault node remove {name}` when it is \
                 empty, or cancel with `pacsvault node undrain {name}`"
                ));
            continue;
        }
        for volume in evidence.layout.volumes.values() {
            if volume.node == node.id && volume.draining && volume.state != VolumeState::Fenced {
                findings
                    .warning(format!(
                        "volume {} on node {name} is being drained",
                        volume.id
                    ))
                    .advise(
                        "fence it when it is empty, or cancel with `pacsvault node volume undrain`",
                    );
            }
        }
    }
}

fn upgrade(evidence: &ClusterEvidence, findings: &mut Findings) {
    let mut nodes_by_version: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in evidence.responders() {
        let version = node.status.binary_version.as_str();
        nodes_by_version
            .entry(version)
            .or_default()
            .push(node.status.name.as_str());
    }
    if nodes_by_version.len() > 1 {
        let groups: Vec<String> = nodes_by_version
            .iter()
            .map(|(version, names)| format!("{version} on {}", names.join(", ")))
            .collect();
        findings
            .warning(format!(
                "an upgrade has not finished, because the nodes run different versions: {}",
                groups.join("; ")
            ))
            .advise("upgrade the remaining nodes, one at a time");
    }
}
