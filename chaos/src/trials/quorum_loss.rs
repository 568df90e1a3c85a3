//! Destroys the Raft logs of so many voters that no quorum remains, and checks that the cluster
//! stops safely.
//!
//! # Checked properties
//!
//! Until an operator recovers the cluster:
//!
//! - No log entry is committed and no write is acknowledged.
//! - No linearizable read returns data or "not found".
//! - Wiped nodes wait to be added to the cluster, and do not initialize a new one.
//! - Every request fails with an error code instead of hanging.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_coordinator::GetQuery;
use pacsvault_model::ids::LogIndex;
use pacsvault_ports::peer::{Class, Freshness};

use super::requests::with_hang_timeout;
use crate::{
    checks::workload::Workload, clients::Client, cluster::Cluster, faults::Nemesis, rng::SimRng,
    scenario::key_name,
};

/// Simulated time after which no leader remains. It covers a lease, an election timeout and the
/// calls in flight.
const LEADER_EXPIRY: Duration = Duration::from_secs(5);
/// Number of writes and reads that are attempted from each site.
const ATTEMPTS_PER_SITE: usize = 3;

/// Wipes half of the voters (rounded up) simultaneously and checks the behavior of all nodes. The
/// cluster must be fully redundant beforehand.
pub(super) async fn run_trial(workload: &Arc<Workload>, nemesis: &Arc<Nemesis>, rng: &mut SimRng) {
    let cluster = &workload.cluster;
    let Some(wiped_machines) = choose_half_of_voters(cluster, rng) else {
        return cluster
            .sim
            .hit("excess failures: quorum loss skipped, voters unknown");
    };
    for &machine in &wiped_machines {
        if nemesis.supervisor.begin_maintenance(machine) {
            cluster.wipe(machine);
        }
    }
    // Some machines return with their old name and address. A message for the old node must not be
    // accepted by the new one.
    for &machine in &wiped_machines {
        cluster.reprovision(machine, rng.chance(500));
        nemesis.supervisor.bring_up(machine);
    }
    cluster
        .sim
        .hit("excess failures: logs of half of the voters destroyed");
    workload.cluster.sim.wait(LEADER_EXPIRY).await;
    let before = highest_applied_index(cluster, &wiped_machines);
    for _ in 0..ATTEMPTS_PER_SITE {
        for site in 0..cluster.scenario.sites {
            check_write_fails(workload, site, rng).await;
            check_read_fails(workload, site, rng).await;
        }
        workload
            .cluster
            .sim
            .wait(Duration::from_millis(rng.range(1_000, 10_000)))
            .await;
    }
    let after = highest_applied_index(cluster, &wiped_machines);
    if after > before {
        workload.report_violation(format!(
            "excess failures: entries {before} to {after} were committed without a majority"
        ));
    }
    for machine in wiped_machines {
        if let Some(status) = cluster.replica(machine).map(|replica| replica.status()) {
            workload.report_violation(format!(
                "excess failures: wiped machine {machine} is a member: {status:?}"
            ));
        }
    }
}

/// Chooses the machines of just enough voters that the others do not form a majority.
fn choose_half_of_voters(cluster: &Cluster, rng: &mut SimRng) -> Option<BTreeSet<usize>> {
    let statuses = (0..cluster.machine_count())
        .filter_map(|machine| Some((machine, cluster.replica(machine)?.status())));
    let statuses: Vec<_> = statuses.collect();
    let is_leader =
        |status: &pacsvault_consensus::Status| status.leader == Some(status.node) && !status.joint;
    let (_, leader) = statuses.iter().find(|(_, status)| is_leader(status))?;
    let voters = &leader.voters;
    let mut machines: Vec<usize> = statuses
        .iter()
        .filter(|(_, status)| voters.contains(&status.node))
        .map(|(machine, _)| *machine)
        .collect();
    let wipe_count = voters.len().div_ceil(2);
    let mut wiped_machines = BTreeSet::new();
    while wiped_machines.len() < wipe_count && !machines.is_empty() {
        wiped_machines.insert(machines.swap_remove(rng.index(machines.len())));
    }
    (wiped_machines.len() == wipe_count).then_some(wiped_machines)
}

/// Returns the highest applied index among the machines that were not wiped.
fn highest_applied_index(cluster: &Cluster, wiped_machines: &BTreeSet<usize>) -> LogIndex {
    let others = (0..cluster.machine_count())
        .filter(|machine| !wiped_machines.contains(machine))
        .filter_map(|machine| cluster.replica(machine));
    others
        .map(|replica| replica.status().applied)
        .max()
        .unwrap_or(LogIndex(0))
}

async fn check_write_fails(workload: &Arc<Workload>, site: usize, rng: &mut SimRng) {
    let key = rng.index(workload.cluster.scenario.keys);
    let content = Bytes::from(rng.bytes(900));
    let mut client = Client::new(workload, site);
    match with_hang_timeout(workload, client.put(key, content, false)).await {
        Some(Some(stored)) => workload.report_violation(format!(
            "excess failures: a write was acknowledged as version {} without a majority of the \
             voters",
            stored.committed.version
        )),
        Some(None) => workload
            .cluster
            .sim
            .hit("excess failures: write rejected without a quorum"),
        None => workload.report_violation("excess failures: a write without a quorum hangs"),
    }
}

async fn check_read_fails(workload: &Arc<Workload>, site: usize, rng: &mut SimRng) {
    let mut query = GetQuery::whole(key_name(rng.index(workload.cluster.scenario.keys)));
    query.freshness = Freshness::Linearizable;
    let coordinator = Client::new(workload, site).coordinator();
    match with_hang_timeout(workload, coordinator.get(query)).await {
        None => workload.report_violation("excess failures: a read without a quorum hangs"),
        Some(Ok(_)) => {
            workload.report_violation(
                "excess failures: a linearizable read succeeded without a majority of the voters",
            );
        }
        Some(Err(error)) if matches!(error.class, Class::NotFound | Class::Bug | Class::Reject) => {
            let class = error.class;
            let code = &error.code;
            workload.report_violation(format!(
                "excess failures: a read without a quorum failed with {class:?} {code}: {error}"
            ));
        }
        Some(Err(_)) => workload
            .cluster
            .sim
            .hit("excess failures: linearizable read rejected without a quorum"),
    }
}
