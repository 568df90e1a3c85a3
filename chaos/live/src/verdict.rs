//! The final checks on the injected faults and on the cluster's Raft state.
//! [`pacsvault_testkit::checks`] checks the responses that clients received.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use pacsvault_model::ids::NodeId;

use crate::{
    observer::{ClusterObserver, Observation},
    record::{Check, FaultRecord, MASKED, STOP_KIND},
    scenario::plan::Fault,
};

/// The time that the replicas have to reach the same applied log index.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(45);

/// Converts a result to a [`Check`]. Both `Ok` and `Err` contain the detail text.
pub fn to_check(name: &str, result: Result<String, String>) -> Check {
    let passed = result.is_ok();
    let detail = match result {
        Ok(detail) | Err(detail) => detail,
    };
    Check {
        name: name.to_owned(),
        passed,
        detail,
    }
}

/// Waits until all `node_count` replicas have applied the same log index, and compares their
/// catalog digests.
///
/// # Errors
/// Fails if the digests differ or the replicas do not converge in time.
pub async fn check_replicas_match(
    observer: &Arc<ClusterObserver>,
    node_count: usize,
) -> Result<String, String> {
    let started_at = Instant::now();
    loop {
        let observation = observer.latest();
        let applied: BTreeSet<_> = observation
            .applied
            .values()
            .map(|(index, _)| *index)
            .collect();
        let digests: BTreeSet<_> = observation
            .applied
            .values()
            .map(|(_, digest)| digest.clone())
            .collect();
        if observation.applied.len() == node_count && applied.len() == 1 {
            let index = applied.first().map(ToString::to_string).unwrap_or_default();
            return match digests.len() {
                1 => Ok(format!("{node_count} replicas match at log index {index}")),
                _ => Err(format!(
                    "replicas differ at log index {index}: {:?}",
                    observation.applied
                )),
            };
        }
        if started_at.elapsed() > CONVERGENCE_TIMEOUT {
            return Err(format!(
                "replicas did not converge: {} of {node_count} responded, at log indexes \
                 {applied:?}",
                observation.applied.len()
            ));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Checks that at least one fault had one of the scenario's main kinds. Faults whose effect is
/// recorded as `MASKED` do not count. A run without such a fault has not tested the scenario.
///
/// # Errors
/// Fails if there was no such fault.
pub fn check_faults_injected(
    faults: &[FaultRecord],
    main_kinds: &[&str],
) -> Result<String, String> {
    let unmasked = faults.iter().filter(|fault| fault.effect != MASKED);
    let is_main_kind = |kind: &str| {
        main_kinds.contains(&kind)
            || (kind == STOP_KIND && main_kinds.contains(&Fault::Kill.kind()))
    };
    let main_count = unmasked.filter(|fault| is_main_kind(&fault.kind)).count();
    match faults.len() {
        0 => Err("no fault was injected".to_owned()),
        total if main_count == 0 => Err(format!(
            "{total} faults, but none of type {}",
            main_kinds.join(" or ")
        )),
        total => Ok(format!(
            "{total} faults, {main_count} of type {}",
            main_kinds.join(" or ")
        )),
    }
}

/// Checks Raft's Election Safety property: across all nodes and observations, at most one leader
/// was reported for each term.
///
/// # Errors
/// Fails if a term had several leaders, or if no node ever reported a leader.
pub fn check_one_leader_per_term(observations: &[Observation]) -> Result<String, String> {
    let mut leaders_by_term: BTreeMap<u64, BTreeSet<NodeId>> = BTreeMap::new();
    for (term, leader) in observations
        .iter()
        .flat_map(|observation| &observation.reported_leaders)
    {
        leaders_by_term.entry(*term).or_default().insert(*leader);
    }
    let conflicts = leaders_by_term
        .iter()
        .filter(|(_, leaders)| leaders.len() > 1);
    let conflicts: Vec<String> = conflicts
        .map(|(term, leaders)| format!("term {term}: {leaders:?}"))
        .collect();
    match leaders_by_term.len() {
        0 => Err("no node reported a leader".to_owned()),
        _ if !conflicts.is_empty() => Err(conflicts.join("; ")),
        count => Ok(format!(
            "{count} terms observed in {} status polls",
            observations.len()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_without_main_fault_fails() {
        let fault = |kind: &str| FaultRecord {
            kind: kind.to_owned(),
            ..FaultRecord::default()
        };
        assert!(check_faults_injected(&[], &["kill"]).is_err());
        assert!(
            check_faults_injected(
                &[fault("slow disk"), fault("clock step")],
                &["kill", "pause"]
            )
            .is_err()
        );
        assert_eq!(
            check_faults_injected(&[fault("slow disk"), fault("kill")], &["kill"]).as_deref(),
            Ok("2 faults, 1 of type kill")
        );
        let masked = FaultRecord {
            effect: MASKED.to_owned(),
            ..fault("kill")
        };
        assert!(
            check_faults_injected(&[masked], &["kill"]).is_err(),
            "a masked fault does not count"
        );
        assert!(
            check_faults_injected(&[fault(STOP_KIND)], &["kill"]).is_ok()
                && check_faults_injected(&[fault(STOP_KIND)], &["pause"]).is_err()
        );
    }

    #[test]
    fn two_leaders_in_one_term_are_detected_across_observations() {
        let observation = |reported: &[(u64, u64)]| Observation {
            reported_leaders: reported
                .iter()
                .map(|(term, node)| (*term, NodeId(*node)))
                .collect(),
            ..Observation::default()
        };
        assert!(
            check_one_leader_per_term(&[observation(&[]), observation(&[])]).is_err(),
            "no leader was reported"
        );
        assert!(
            check_one_leader_per_term(&[
                observation(&[(1, 1), (2, 2)]),
                observation(&[(2, 2), (3, 1)])
            ])
            .is_ok()
        );
        let reason = check_one_leader_per_term(&[
            observation(&[(2, 2)]),
            observation(&[(3, 1)]),
            observation(&[(2, 1)]),
        ])
        .expect_err("term 2 has two leaders");
        assert!(reason.contains("term 2"), "{reason}");
    }
}
