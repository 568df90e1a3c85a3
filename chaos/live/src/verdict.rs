//! What must hold of the run and of the cluster when the fire is out; what clients were told is judged by [`pacsvault_testkit::promises`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use pacsvault_model::ids::NodeId;

use crate::{
    observer::{ClusterObserver, Look},
    record::{Check, FaultRecord, HIDDEN, STOP},
    scenario::plan::Fault,
};

/// How long replicas may take to have applied the same.
const EQUAL_WITHIN: Duration = Duration::from_secs(45);

/// A check from what was found.
pub fn check(name: &str, found: Result<String, String>) -> Check {
    let passed = found.is_ok();
    let detail = match found {
        Ok(detail) | Err(detail) => detail,
    };
    Check { name: name.to_owned(), passed, detail }
}

/// Waits until all replicas have applied the same, and compares what they made of it.
pub async fn equal(observer: &Arc<ClusterObserver>, nodes: usize) -> Result<String, String> {
    let began = Instant::now();
    loop {
        let look = observer.last();
        let applied: BTreeSet<_> = look.applied.values().map(|(index, _)| *index).collect();
        let digests: BTreeSet<_> = look.applied.values().map(|(_, digest)| digest.clone()).collect();
        if look.applied.len() == nodes && applied.len() == 1 {
            let index = applied.first().map(ToString::to_string).unwrap_or_default();
            return match digests.len() {
                1 => Ok(format!("{nodes} replicas match at log index {index}")),
                _ => Err(format!("replicas differ at log index {index}: {:?}", look.applied)),
            };
        }
        if began.elapsed() > EQUAL_WITHIN {
            return Err(format!(
                "replicas did not converge: {} of {nodes} responded, at log indexes {applied:?}",
                look.applied.len()
            ));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Faults were done, also such as the scenario is named for: what broke nothing has shown nothing.
///
/// # Errors
/// None were.
pub fn done(faults: &[FaultRecord], own: &[&str]) -> Result<String, String> {
    let shown = faults.iter().filter(|fault| fault.effect != HIDDEN);
    let is_own = |kind: &str| own.contains(&kind) || (kind == STOP && own.contains(&Fault::Kill.kind()));
    let named = shown.filter(|fault| is_own(&fault.kind)).count();
    match faults.len() {
        0 => Err("no fault was injected".to_owned()),
        all if named == 0 => Err(format!("{all} faults, but none of type {}", own.join(" or "))),
        all => Ok(format!("{all} faults, {named} of type {}", own.join(" or "))),
    }
}

/// In no term two leaders were believed, by whomever.
///
/// # Errors
/// Terms with several, or nobody ever believed in one.
pub fn one_leader(looks: &[Look]) -> Result<String, String> {
    let mut terms: BTreeMap<u64, BTreeSet<NodeId>> = BTreeMap::new();
    for (term, leader) in looks.iter().flat_map(|look| &look.believed) {
        terms.entry(*term).or_default().insert(*leader);
    }
    let several = terms.iter().filter(|(_, leaders)| leaders.len() > 1);
    let several: Vec<String> = several.map(|(term, leaders)| format!("term {term}: {leaders:?}")).collect();
    match terms.len() {
        0 => Err("no node reported a leader".to_owned()),
        _ if !several.is_empty() => Err(several.join("; ")),
        count => Ok(format!("{count} terms observed in {} status polls", looks.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_without_a_fault_of_its_scenario_has_not_passed() {
        let fault = |kind: &str| FaultRecord { kind: kind.to_owned(), ..FaultRecord::default() };
        assert!(done(&[], &["kill"]).is_err());
        assert!(done(&[fault("slow disk"), fault("clock step")], &["kill", "pause"]).is_err());
        assert_eq!(done(&[fault("slow disk"), fault("kill")], &["kill"]).as_deref(), Ok("2 faults, 1 of type kill"));
        let hidden = FaultRecord { effect: HIDDEN.to_owned(), ..fault("kill") };
        assert!(done(&[hidden], &["kill"]).is_err(), "all were down already");
        assert!(done(&[fault(STOP)], &["kill"]).is_ok() && done(&[fault(STOP)], &["pause"]).is_err());
    }

    #[test]
    fn two_leaders_of_one_term_are_found_over_all_looks() {
        let look = |believed: &[(u64, u64)]| Look {
            believed: believed.iter().map(|(term, node)| (*term, NodeId(*node))).collect(),
            ..Look::default()
        };
        assert!(one_leader(&[look(&[]), look(&[])]).is_err(), "nobody told anything");
        assert!(one_leader(&[look(&[(1, 1), (2, 2)]), look(&[(2, 2), (3, 1)])]).is_ok());
        let why = one_leader(&[look(&[(2, 2)]), look(&[(3, 1)]), look(&[(2, 1)])]).expect_err("two in term 2");
        assert!(why.contains("term 2"), "{why}");
    }
}
