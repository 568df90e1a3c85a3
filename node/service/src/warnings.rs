//! Derives operator warnings about replication and clocks from the status of the local replica.
//!
//! This module has no state: each warning follows from the replica's current status. A warning
//! comes from the node that observes the condition. The leader reports on the other members, and
//! each node reports on itself.

use std::time::Duration;

use pacsvault_consensus::{ClockOffset, MemberStatus, ReplicationState, Status, StorageStatus};
use pacsvault_model::{
    ids::{DisplayDuration, NodeId, NodeName},
    layout::Layout,
};
use pacsvault_ports::peer::{ErrorCode, Warning};

/// The time without a leader, in seconds, after which an operator must act. An election takes about
/// two seconds.
pub(crate) const LEADERLESS_THRESHOLD_S: u64 = 10;
/// The recommended action for a replica that was rolled back while there is no leader.
const MAJORITY_ROLLBACK_ACTION: &str = "start the other voters. If all voters are running, a majority was rolled back: stop those \
     nodes, restore the newest data_dir that you have for each (the one from before the \
     rollback), and start them again. Do not delete anything";

/// Returns all warnings that follow from `status`.
pub(crate) fn replica_warnings(status: &Status, layout: Option<&Layout>) -> Vec<Warning> {
    let name_of = |node: NodeId| {
        let record = layout.and_then(|layout| layout.nodes.get(&node));
        record.map_or_else(|| format!("node {node}"), |node| node.name.to_string())
    };
    let local_name = name_of(status.node);
    let mut warnings: Vec<Warning> = status
        .members
        .iter()
        .filter_map(|member| member_warning(member, &name_of(member.node)))
        .collect();
    warnings.extend(clock_warnings(&status.clocks, &name_of));
    warnings.extend(status.time_ahead.map(time_ahead_warning));
    warnings.extend(status.clock_jump.map(clock_jump_warning));
    let leaderless_for = status
        .leaderless_for
        .filter(|duration| duration.as_secs() >= LEADERLESS_THRESHOLD_S);
    if let Some(index) = status.missing_up_to {
        let text = format!(
            "{local_name} is missing Raft log entries that it acknowledged, up to index {index}"
        );
        let mut warning = rollback_warning(text);
        if leaderless_for.is_some() {
            // There is no leader that could add this node again.
            warning.action = MAJORITY_ROLLBACK_ACTION.to_owned();
        }
        warnings.push(warning);
    }
    if let Some(stalled_for) = status.stalled {
        let text = format!(
            "{local_name} has not applied any committed log entries for {} s",
            stalled_for.as_secs()
        );
        warnings.push(stalled_warning(text));
    }
    if let Some(duration) = leaderless_for {
        warnings.push(Warning::new(
            ErrorCode::NoLeader,
            format!(
                "{local_name} has had no leader for {} s and cannot accept writes",
                duration.as_secs()
            ),
            "start enough voters to form a majority, and check the network between them; if most \
             voters have new addresses, update `join` in the configuration of one voter and \
             restart it",
        ));
    }
    warnings
}

/// Returns the warnings about the stores of the replica on the node `name`.
pub(crate) fn storage_warnings(storage: &StorageStatus, name: &NodeName) -> Vec<Warning> {
    let mut warnings = Vec::new();
    if let Some(stalled_for) = storage.stalled_for {
        let message = format!(
            "I/O in the data_dir of {name} has been stalled for {} s, so the node does not vote or \
             serve the catalog",
            stalled_for.as_secs()
        );
        let action = "check whether the file system is frozen or the disk is failing, and do not \
                      stop another voter; the node returns automatically when the disk responds";
        warnings.push(Warning::new(ErrorCode::DiskStalled, message, action));
    }
    if let Some(corruption) = &storage.corruption {
        let message = match &storage.replacement_obstacle {
            Some(obstacle) => format!(
                "the catalog replica of {name} is corrupt and cannot be replaced yet, because \
                 {obstacle} ({corruption})"
            ),
            None => format!("the catalog replica of {name} is corrupt ({corruption})"),
        };
        let action = "start all other voters so that the node can replace its replica \
                      automatically, and check the disk of its data_dir; do not delete any files";
        warnings.push(Warning::new(ErrorCode::CatalogCorrupt, message, action));
    } else if storage.is_replacement {
        let message = format!(
            "{name} has set its previous catalog replica aside, and has not finished receiving and \
             verifying a new one"
        );
        let action = "wait, and check the disk of its data_dir; if the cluster has no leader, start \
                      the other voters; do not delete any files";
        warnings.push(Warning::new(ErrorCode::CatalogCorrupt, message, action));
    }
    warnings
}

/// Returns the warning for a cluster time that is ahead of the nodes' clocks. This happens if a
/// majority of the clocks, or the clock of the node that initialized the cluster, were ahead and
/// have since been corrected.
fn time_ahead_warning(ahead: Duration) -> Warning {
    let ahead = DisplayDuration(u64::try_from(ahead.as_millis()).unwrap_or(u64::MAX));
    let text =
        format!("cluster time is {ahead} ahead of the nodes' clocks and cannot be moved back");
    let action = "check the nodes' clocks; if they are right, wait, because cluster time runs at \
                  half speed until it agrees with them";
    Warning::new(ErrorCode::ClockSkew, text, action)
}

fn clock_jump_warning(jump: Duration) -> Warning {
    let jump = DisplayDuration(u64::try_from(jump.as_millis()).unwrap_or(u64::MAX));
    let text = format!(
        "the nodes' clocks have jumped {jump} ahead, and cluster time has not followed them"
    );
    let action = "correct the clocks or, if they are right, run `pacsvault cluster confirm-time`";
    Warning::new(ErrorCode::ClockSkew, text, action)
}

fn rollback_warning(message: String) -> Warning {
    let action = "wait for the leader to add the node again; if the warning persists, start the \
                  other voters, because a majority must be running without this node";
    Warning::new(ErrorCode::RollbackDetected, message, action)
}

fn stalled_warning(message: String) -> Warning {
    let action = "check the node's log and the disk that holds its data_dir, then restart the \
                  node; do not stop another voter in the meantime";
    Warning::new(ErrorCode::ReplicationStalled, message, action)
}

fn member_warning(member: &MemberStatus, name: &str) -> Option<Warning> {
    match member.replication {
        ReplicationState::Normal => None,
        ReplicationState::Stalled => Some(stalled_warning(format!(
            "{name} is reachable, but its replica has stalled and is falling behind the leader"
        ))),
        ReplicationState::RolledBack => Some(rollback_warning(format!(
            "{name} was rolled back to an older state or has discarded a corrupt replica, and is \
             missing log entries that it acknowledged"
        ))),
    }
}

/// Returns one warning for each skewed clock, or a single warning if too few clocks agree to
/// determine which are wrong.
fn clock_warnings(clocks: &[ClockOffset], name_of: &impl Fn(NodeId) -> String) -> Vec<Warning> {
    let describe = |clock: &ClockOffset| {
        let offset = DisplayDuration(clock.ahead_ms.unsigned_abs());
        let direction = if clock.ahead_ms < 0 {
            "behind"
        } else {
            "ahead"
        };
        (name_of(clock.node), format!("{offset} {direction}"))
    };
    let warning =
        |message: String, action: String| Warning::new(ErrorCode::ClockSkew, message, action);
    if clocks.iter().any(|clock| !clock.majority_agrees) {
        let offsets: Vec<String> = clocks
            .iter()
            .map(describe)
            .map(|(name, offset)| format!("{name} {offset}"))
            .collect();
        let text = format!(
            "cannot determine the correct time because too few clocks agree: {}",
            offsets.join(", ")
        );
        return vec![warning(
            text,
            "correct the wrong clocks and check NTP on those nodes".to_owned(),
        )];
    }
    let skewed = clocks
        .iter()
        .filter(|clock| clock.is_skewed())
        .map(describe);
    let skew_warning = |(name, offset)| {
        warning(
            format!("the clock of {name} is {offset} relative to the other nodes"),
            format!("correct the clock of {name} and check NTP on that node"),
        )
    };
    skewed.map(skew_warning).collect()
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::{Digest, LogIndex, Term};

    use super::*;

    fn status() -> Status {
        Status {
            node: NodeId(1),
            leader: None,
            leaderless_for: None,
            term: Term(1),
            last_log: LogIndex(9),
            last_term: Term(1),
            applied: LogIndex(9),
            digest: Digest([0; 32]),
            voters: vec![NodeId(1)],
            learners: Vec::new(),
            joint: false,
            fatal: None,
            stalled: None,
            missing_up_to: None,
            members: Vec::new(),
            clocks: Vec::new(),
            time_ahead: None,
            clock_jump: None,
            reset_pending: false,
            storage: StorageStatus::default(),
        }
    }

    /// Asserts that `status` produces exactly one warning, and returns it.
    fn only_warning(status: &Status) -> Warning {
        let mut warnings = replica_warnings(status, None);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        warnings.remove(0)
    }

    #[test]
    fn cluster_time_ahead_warning_explains_consequence() {
        assert_eq!(replica_warnings(&status(), None), []);
        let Warning {
            code,
            message,
            action,
        } = only_warning(&Status {
            time_ahead: Some(Duration::from_secs(90 * 86_400)),
            ..status()
        });
        assert_eq!(code, ErrorCode::ClockSkew);
        assert!(
            message.contains("cluster time is 90 days ahead") && action.contains("half speed"),
            "{message}"
        );
    }

    #[test]
    fn rollback_warning_advises_waiting_only_if_there_is_a_leader() {
        let rolled_back = Status {
            missing_up_to: Some(LogIndex(9)),
            ..status()
        };
        assert!(only_warning(&rolled_back).action.starts_with("wait"));
        let warnings = replica_warnings(
            &Status {
                leaderless_for: Some(Duration::from_secs(LEADERLESS_THRESHOLD_S)),
                ..rolled_back
            },
            None,
        );
        let codes: Vec<_> = warnings.iter().map(|warning| warning.code).collect();
        assert_eq!(codes, [ErrorCode::RollbackDetected, ErrorCode::NoLeader]);
        assert!(
            warnings[0].action.contains("the newest data_dir"),
            "{:?}",
            warnings[0]
        );
        assert!(warnings[1].action.contains("`join`"), "{:?}", warnings[1]);
    }
}
