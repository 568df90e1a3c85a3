//! Checks that the catalog replicas agree on their applied index, digest and rows.
//!
//! Rows are compared in addition to digests, because a digest covers only the changes that were
//! applied. It does not reveal rows that were lost later, for example through an incomplete
//! snapshot.
//!
//! Replicas are compared at a single instant, and only if they have the same applied index. The
//! only inputs from the code under test are each replica's status and rows.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pacsvault_model::ids::{Digest, LogIndex, NodeId};

use super::workload::Workload;
use crate::cluster::Cluster;

/// Simulated time within which a healed cluster must converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// The half-open range of first key bytes that catalog rows use.
const CATALOG_KEY_RANGE: (u8, u8) = (0x01, 0x40);

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Compares the rows of the first running replica with the rows of every other running replica at
/// the same applied index.
///
/// # Errors
///
/// Describes the first row that differs, or the error that prevented a scan.
pub fn compare_rows(cluster: &Cluster) -> Result<(), String> {
    let mut first: Option<(usize, u64, Rows)> = None;
    for machine in 0..cluster.machine_count() {
        let Some(replica) = cluster.replica(machine) else {
            continue;
        };
        let applied = replica.status().applied.0;
        let rows = replica
            .view()
            .scan(&[CATALOG_KEY_RANGE.0], &[CATALOG_KEY_RANGE.1], usize::MAX)
            .map_err(|error| error.to_string())?;
        let rows: Rows = rows.into_iter().collect();
        match &first {
            None => first = Some((machine, applied, rows)),
            Some((first_machine, first_applied, first_rows)) if *first_applied == applied => {
                if let Some(row) = first_difference(first_rows, &rows) {
                    return Err(format!(
                        "machines {first_machine} and {machine} differ at index {applied} in row \
                         {row}"
                    ));
                }
            }
            Some(_) => {}
        }
    }
    cluster.sim.hit("rows of all replicas compared");
    Ok(())
}

fn first_difference(left: &Rows, right: &Rows) -> Option<String> {
    let row = left
        .iter()
        .find(|(key, value)| right.get(*key) != Some(*value))
        .map(|(key, _)| key);
    let row = row.or_else(|| right.keys().find(|key| !left.contains_key(*key)))?;
    let presence = |rows: &Rows| rows.get(row).map_or("absent", |_| "present");
    Some(format!(
        "{row:02x?}: {} and {}",
        presence(left),
        presence(right)
    ))
}

/// Continuously checks that replicas have the same digest at the same applied index. Also records
/// changes of the leader and the voters.
pub async fn monitor_digests(workload: Arc<Workload>) {
    let mut digests: BTreeMap<LogIndex, Digest> = BTreeMap::new();
    let mut previous_leader = None;
    let mut previous_voters = Vec::new();
    loop {
        workload.cluster.sim.wait(Duration::from_millis(150)).await;
        for machine in 0..workload.cluster.machine_count() {
            let Some(status) = workload
                .cluster
                .replica(machine)
                .map(|replica| replica.status())
            else {
                continue;
            };
            if status.leader == Some(status.node) {
                if previous_leader != status.leader {
                    let name = workload.cluster.target(machine).name;
                    let name = name.map_or_else(String::new, |name| name.as_str().to_owned());
                    workload
                        .cluster
                        .sim
                        .event("leader", &[status.node.0, status.term.0], || {
                            format!(
                                "{name} leads in term {} with voters {:?}",
                                status.term, status.voters
                            )
                        });
                }
                if previous_leader.is_some() && previous_leader != status.leader {
                    workload.cluster.sim.hit("leader changed");
                }
                if previous_leader.is_some() && previous_voters != status.voters {
                    workload.cluster.sim.hit("voters changed");
                }
                previous_leader = status.leader;
                previous_voters.clone_from(&status.voters);
            }
            let expected = *digests.entry(status.applied).or_insert(status.digest);
            if expected != status.digest {
                workload.report_violation(format!(
                    "machine {machine} diverged: two digests at index {}",
                    status.applied
                ));
                return;
            }
        }
    }
}

/// Checks that every replica is running with the same applied index, digest and leader, that no
/// membership change is in progress, and that a majority of the voters survives the loss of any one
/// site.
fn check_converged(cluster: &Cluster) -> Result<(), String> {
    let mut first = None;
    for machine in 0..cluster.machine_count() {
        let status = cluster
            .replica(machine)
            .ok_or_else(|| format!("machine {machine} has no replica"))?
            .status();
        if let Some(fatal) = status.fatal {
            return Err(format!("machine {machine} stopped: {fatal}"));
        }
        let state = (status.applied, status.digest, status.leader, status.joint);
        if status.leader.is_none() || status.joint {
            return Err(format!(
                "machine {machine} sees leader {:?}, joint {}",
                status.leader, status.joint
            ));
        }
        if status.leader == Some(status.node) {
            check_voter_spread(cluster, &status.voters)?;
        }
        if *first.get_or_insert(state) != state {
            return Err(format!(
                "machine {machine} is at {} with leader {:?}, which differs from another replica",
                status.applied, status.leader
            ));
        }
    }
    Ok(())
}

/// Checks that a majority of `voters` survives the loss of any one site. A voter without a running
/// replica counts toward the total but not toward the majority.
fn check_voter_spread(cluster: &Cluster, voters: &[NodeId]) -> Result<(), String> {
    let voters_in_site = |site: usize| {
        let replicas = cluster
            .machines_in_site(site)
            .into_iter()
            .filter_map(|machine| cluster.replica(machine));
        replicas
            .filter(|replica| voters.contains(&replica.status().node))
            .count()
    };
    let sites = cluster.scenario.sites;
    let running_voters: usize = (0..sites).map(voters_in_site).sum();
    for site in 0..sites {
        if (running_voters - voters_in_site(site)) * 2 <= voters.len() {
            return Err(format!(
                "without site {site} the voters {voters:?}, {running_voters} of which are \
                 running, have no majority"
            ));
        }
    }
    Ok(())
}

/// Waits for the replicas to converge and then compares their rows. Reports a violation and returns
/// `false` on timeout.
pub(crate) async fn wait_converged(workload: &Workload) -> bool {
    let sim = &workload.cluster.sim;
    let deadline = sim.now() + CONVERGENCE_TIMEOUT;
    loop {
        match check_converged(&workload.cluster) {
            Ok(()) => {
                if let Err(reason) = compare_rows(&workload.cluster) {
                    workload.report_violation(reason);
                }
                return true;
            }
            Err(reason) if sim.now() > deadline => {
                workload.report_violation(format!("the healed cluster did not converge: {reason}"));
                return false;
            }
            Err(_) => sim.wait(Duration::from_millis(250)).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differing_or_missing_rows_are_reported() {
        let rows = |list: &[(u8, u8)]| {
            list.iter()
                .map(|(key, value)| (vec![*key], vec![*value]))
                .collect::<Rows>()
        };
        assert_eq!(first_difference(&rows(&[(1, 1)]), &rows(&[(1, 1)])), None);
        assert!(first_difference(&rows(&[(1, 1)]), &rows(&[(1, 2)])).is_some());
        assert!(
            first_difference(&rows(&[(1, 1)]), &rows(&[(1, 1), (2, 1)]))
                .is_some_and(|text| text.contains("absent and"))
        );
        assert!(
            first_difference(&rows(&[(1, 1), (2, 1)]), &rows(&[(1, 1)]))
                .is_some_and(|text| text.contains("and absent"))
        );
    }
}
