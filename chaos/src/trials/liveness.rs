//! Checks that the cluster makes progress while a tolerable outage persists.
//!
//! When fault injection ends, one outage ([`PersistentFailure`]) remains, within the limits that
//! `super::outage` enforces. If no outage of the scenario's kind is tolerable, the other kinds
//! are tried in order. If none is, the trial is skipped and a coverage tag records that.
//!
//! # Checked properties
//!
//! Within bounded time, the surviving nodes must:
//!
//! - agree on a leader and a catalog digest;
//! - accept a write at each available site, as long as they can meet the minimum durability;
//! - if a link is cut, move leadership to a node that reaches all others, if there is one, and then
//!   accept writes on both sides of the cut;
//! - return every version whose receipt covers the damaged and unavailable nodes, and every version
//!   that has enough intact shards in the locations that the catalog lists;
//! - repair each stripe that one more node failure would destroy, if enough nodes remain.
//!
//! The outage ends after the trial.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pacsvault_consensus::{Replica, Status};
use pacsvault_model::{
    ids::{NodeId, ShardIndex, Term, VolumeId},
    layout::{
        DurabilityTarget, NodeState, VolumeState,
        survival::{PlacedShard, failures_to_loss},
    },
};

use super::{
    outage::{ClusterMembership, PersistentOutage, choose_outage, wait_for_membership},
    requests::{ReadExpectation, RequiredDurability, accepts_write, read_version},
};
use crate::{
    checks::{
        capacity::{can_tolerate_node_loss, member_node},
        disks::persisted_shards,
        durability::{VersionHealth, record_by_write_id, version_health_on},
        replicas::compare_rows,
        workload::Workload,
    },
    clients::Client,
    cluster::{Cluster, supervisor::FreezeMode},
    faults::Nemesis,
    net::Partition,
    rng::SimRng,
    scenario::{PERSISTENT_FAILURES, PersistentFailure},
};

/// Simulated time within which the surviving nodes must agree. It equals the limit for a cluster
/// without an outage.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Simulated time within which every stripe must be able to survive another node failure. Repair
/// starts up to 8 s after a node fails, and a failed repair task backs off for up to 15 s.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(60);
/// Simulated time for which leadership must stay stable after it has moved to a fully connected
/// node.
const STABILITY_PERIOD: Duration = Duration::from_secs(20);
/// Number of terms that may pass during [`STABILITY_PERIOD`], because drains and voter changes can
/// move leadership.
const TERM_CHANGES_MAX: u64 = 2;
/// The coverage tags that a sufficiently large batch of seeds must record.
pub const REQUIRED_TAGS: &[&str] = &[
    "liveness: site down",
    "liveness: site isolated",
    "liveness: nodes down",
    "liveness: nodes stopped",
    "liveness: link between nodes cut",
    "liveness: links between two sites cut",
    "liveness: surviving replicas converged",
    "liveness: write accepted",
    "liveness: leader reaches all survivors",
    "liveness: version guaranteed by its receipt read",
    "liveness: version with enough surviving shards read",
    "liveness: all stripes tolerate another node failure",
    "site outage: write accepted",
];

/// Runs the trial, which takes place between fault injection and healing.
pub(super) async fn run_trial(
    workload: &Arc<Workload>,
    nemesis: &Arc<Nemesis>,
    kind: PersistentFailure,
) {
    let cluster = &workload.cluster;
    cluster.sim.phase("liveness check");
    let mut rng = cluster.sim.random(SimRng::fork);
    cluster.end_faults();
    let Some(membership) = wait_for_membership(cluster).await else {
        return cluster.sim.hit("liveness: skipped, voters unknown");
    };
    let others = PERSISTENT_FAILURES
        .into_iter()
        .filter(|other| *other != kind);
    let mut kinds = std::iter::once(kind).chain(others);
    let tolerable =
        kinds.find_map(|kind| Some((kind, choose_outage(cluster, &membership, kind, &mut rng)?)));
    let Some((kind, mut outage)) = tolerable else {
        return cluster.sim.hit("liveness: skipped, no tolerable outage");
    };
    outage.hosts = cluster
        .machines()
        .iter()
        .map(|machine| machine.host)
        .collect();
    cluster
        .sim
        .event("outage", &[], || format!("{kind:?}: {outage:?}"));
    cluster.sim.hit(kind.coverage_tag());
    apply_outage(cluster, nemesis, kind, &outage);
    if lost_quorum_to_membership_change(cluster, &membership, &outage).await {
        return cluster
            .sim
            .hit("liveness: quorum lost to a pending membership change");
    }
    if check_progress(workload, nemesis, &outage, &mut rng).await {
        cluster.sim.hit("liveness: survivors made progress");
    }
}

/// Returns whether a membership change in progress left the surviving nodes without a quorum before
/// the outage was detected. The cluster then cannot recover until the outage ends.
async fn lost_quorum_to_membership_change(
    cluster: &Cluster,
    membership: &ClusterMembership,
    outage: &PersistentOutage,
) -> bool {
    let healing = &cluster.scenario.healing;
    cluster
        .sim
        .wait(healing.suspect_after + 2 * healing.heartbeat_interval)
        .await;
    // The replica with the highest term and the longest log has the latest configuration, whether
    // or not it has applied it.
    let surviving_replicas = (0..cluster.machine_count())
        .filter(|machine| !outage.unreachable.contains(machine))
        .filter_map(|machine| cluster.replica(machine));
    let statuses = surviving_replicas.map(|replica| replica.status());
    let Some(status) = statuses.max_by_key(|status| (status.term, status.last_log)) else {
        return false;
    };
    // In joint consensus, the status lists the voters of both configurations. A majority of the old
    // configuration is also required.
    let voters: BTreeSet<NodeId> = status.voters.into_iter().collect();
    let voter_sets = if status.joint {
        vec![&membership.voters, &voters]
    } else {
        vec![&voters]
    };
    !outage.preserves_quorums(cluster, membership, &voter_sets)
}

/// Starts the outage and ends all other faults.
fn apply_outage(
    cluster: &Cluster,
    nemesis: &Nemesis,
    kind: PersistentFailure,
    outage: &PersistentOutage,
) {
    match kind {
        PersistentFailure::SitePoweredOff | PersistentFailure::NodesPoweredOff => nemesis
            .supervisor
            .freeze(&outage.unreachable, FreezeMode::PoweredOff),
        PersistentFailure::NodesPaused => nemesis
            .supervisor
            .freeze(&outage.unreachable, FreezeMode::Paused),
        PersistentFailure::SiteIsolated
        | PersistentFailure::LinkCut
        | PersistentFailure::SitesCut => {}
    }
    nemesis.heal_unfrozen_machines();
    let host = |machine: usize| cluster.machines()[machine].host;
    cluster.net.set_partition(Partition {
        site: outage
            .site
            .filter(|_| kind == PersistentFailure::SiteIsolated),
        links: outage
            .cut_links
            .iter()
            .map(|&(from, to)| (host(from), host(to)))
            .collect(),
    });
}

/// Runs all checks of the trial. Returns `false` if the surviving nodes fail to agree.
async fn check_progress(
    workload: &Arc<Workload>,
    nemesis: &Nemesis,
    outage: &PersistentOutage,
    rng: &mut SimRng,
) -> bool {
    let sim = &workload.cluster.sim;
    if !wait_for_agreement(workload, nemesis, outage).await {
        return false;
    }
    sim.hit("liveness: surviving replicas converged");
    let sites: Vec<usize> = (0..workload.cluster.scenario.sites)
        .filter(|site| outage.site != Some(*site))
        .collect();
    for &site in &sites {
        check_writes(workload, outage, site, rng).await;
    }
    let stable_term = wait_for_connected_leader(workload, nemesis, outage).await;
    if stable_term.is_some() {
        for &site in &sites {
            check_writes(workload, outage, site, rng).await;
        }
    }
    check_reads(
        workload,
        &with_leaderless_machines(&workload.cluster, outage),
        *rng.pick(&sites),
    )
    .await;
    wait_for_redundancy_margin(workload, outage).await;
    if let Some(term) = stable_term {
        sim.wait(STABILITY_PERIOD).await;
        let current_term = wait_for_connected_leader(workload, nemesis, outage).await;
        if current_term.is_some_and(|current_term| current_term.0 > term.0 + TERM_CHANGES_MAX) {
            workload.report_violation(format!(
                "leadership is unstable: term {term}, then {current_term:?}; outage {outage:?}"
            ));
        }
    }
    wait_for_agreement(workload, nemesis, outage).await
}

/// Returns the machines that must be running: those that are not in the outage, under maintenance,
/// or waiting for a replacement node.
fn surviving_machines(
    workload: &Workload,
    nemesis: &Nemesis,
    outage: &PersistentOutage,
) -> Vec<usize> {
    let cluster = &workload.cluster;
    let is_expected_up = |machine: &usize| {
        !outage.unreachable.contains(machine)
            && !nemesis.supervisor.is_kept_down(*machine)
            && !cluster.machines()[*machine].wiped
    };
    (0..cluster.machine_count())
        .filter(is_expected_up)
        .collect()
}

async fn wait_for_agreement(
    workload: &Workload,
    nemesis: &Nemesis,
    outage: &PersistentOutage,
) -> bool {
    let sim = &workload.cluster.sim;
    let deadline = sim.now() + AGREEMENT_TIMEOUT;
    loop {
        match check_agreement(workload, nemesis, outage) {
            Ok(()) => {
                if let Err(reason) = compare_rows(&workload.cluster) {
                    workload.report_violation(reason);
                }
                return true;
            }
            Err(reason) if sim.now() > deadline => {
                workload.report_violation(format!(
                    "the surviving nodes do not agree: {reason}; outage {outage:?}"
                ));
                return false;
            }
            Err(_) => sim.wait(Duration::from_millis(250)).await,
        }
    }
}

/// Checks that there is a leader, and that every survivor connected to it has the same applied
/// index, digest and leader.
fn check_agreement(
    workload: &Workload,
    nemesis: &Nemesis,
    outage: &PersistentOutage,
) -> Result<(), String> {
    let mut statuses = Vec::new();
    for machine in surviving_machines(workload, nemesis, outage) {
        let replica = workload
            .cluster
            .replica(machine)
            .ok_or_else(|| format!("machine {machine} has no replica"))?;
        statuses.push((machine, replica.status()));
    }
    let leaders = statuses
        .iter()
        .filter(|(_, status)| status.leader == Some(status.node) && !status.joint);
    let (leader_machine, leader) = leaders
        .max_by_key(|(_, status)| status.term)
        .ok_or("there is no leader")?;
    for (machine, status) in statuses
        .iter()
        .filter(|(machine, _)| !outage.is_cut(*machine, *leader_machine))
    {
        if let Some(fatal) = &status.fatal {
            return Err(format!("machine {machine} stopped: {fatal}"));
        }
        let state_of =
            |status: &Status| (status.applied, status.digest, status.leader, status.joint);
        if state_of(status) != state_of(leader) {
            return Err(format!(
                "machine {machine} is at {} with leader {:?}, which differs from the leader's \
                 state",
                status.applied, status.leader
            ));
        }
    }
    Ok(())
}

/// Waits until the leader can reach every survivor, and returns its term.
///
/// Returns `None` if no link is cut or if the wait times out. A timeout is a violation if a fully
/// connected node was eligible to lead.
async fn wait_for_connected_leader(
    workload: &Workload,
    nemesis: &Nemesis,
    outage: &PersistentOutage,
) -> Option<Term> {
    let sim = &workload.cluster.sim;
    if outage.cut_links.is_empty() {
        return None;
    }
    let survivors = surviving_machines(workload, nemesis, outage);
    let reaches_all = |machine: &usize| {
        survivors
            .iter()
            .all(|other| !outage.is_still_cut(&workload.cluster, *machine, *other))
    };
    let started_at = sim.now();
    // The time since which a fully connected node has been eligible to lead.
    let mut candidate_since = None;
    loop {
        let statuses: Vec<(usize, Status)> = survivors
            .iter()
            .filter_map(|&machine| Some((machine, workload.cluster.replica(machine)?.status())))
            .collect();
        let is_leader =
            |(_, status): &&(usize, Status)| status.leader == Some(status.node) && !status.joint;
        let leader = statuses
            .iter()
            .filter(is_leader)
            .max_by_key(|(_, status)| status.term);
        if let Some((_, status)) = leader.filter(|(machine, _)| reaches_all(machine)) {
            sim.hit("liveness: leader reaches all survivors");
            return Some(status.term);
        }
        let layout = newest_surviving_replica(&workload.cluster, outage)
            .and_then(|replica| replica.layout());
        // Leadership is transferred only to a node that the layout lists as up.
        let eligible = |machine: &usize| {
            let (_, status) = leader?;
            let node = member_node(&workload.cluster, layout.as_ref()?, *machine)?;
            let is_voter = status.voters.contains(&node.id);
            (is_voter && node.state == NodeState::Up && !node.draining).then_some(())
        };
        if survivors
            .iter()
            .filter(|machine| reaches_all(machine))
            .any(|machine| eligible(machine).is_some())
        {
            candidate_since.get_or_insert(sim.now());
        } else {
            candidate_since = None;
        }
        if candidate_since
            .is_some_and(|candidate_since| sim.now() - candidate_since > AGREEMENT_TIMEOUT)
        {
            let leader_machine = leader.map(|(machine, _)| *machine);
            workload.report_violation(format!(
                "machine {leader_machine:?} is the leader, although another node reaches all \
                 survivors; outage {outage:?}"
            ));
            return None;
        }
        if candidate_since.is_none() && sim.now() - started_at > AGREEMENT_TIMEOUT {
            sim.hit("liveness: no leader candidate reaches all survivors");
            return None;
        }
        sim.wait(Duration::from_millis(250)).await;
    }
}

/// Returns the most up-to-date replica outside the outage.
fn newest_surviving_replica(
    cluster: &Cluster,
    outage: &PersistentOutage,
) -> Option<Arc<dyn Replica>> {
    cluster.newest_replica_among(|machine| !outage.unreachable.contains(&machine))
}

fn survivors_meet_minimum_durability(cluster: &Cluster, outage: &PersistentOutage) -> bool {
    let layout = newest_surviving_replica(cluster, outage).and_then(|replica| replica.layout());
    layout.is_some_and(|layout| outage.preserves_minimum_durability(cluster, &layout))
}

async fn check_writes(
    workload: &Arc<Workload>,
    outage: &PersistentOutage,
    site: usize,
    rng: &mut SimRng,
) {
    let sim = &workload.cluster.sim;
    if !survivors_meet_minimum_durability(&workload.cluster, outage) {
        return sim.hit("liveness: write skipped, minimum durability unachievable");
    }
    let mut accepted = accepts_write(workload, site, 0, RequiredDurability::Minimum, rng).await;
    if !accepted {
        accepted = accepts_write(workload, site, 0, RequiredDurability::Minimum, rng).await;
    }
    if accepted {
        return sim.hit("liveness: write accepted");
    }
    // The operator may have drained a node or volume in the meantime.
    if survivors_meet_minimum_durability(&workload.cluster, outage) {
        workload.report_violation(format!(
            "the surviving nodes accept no write at site {site}; outage {outage:?}"
        ));
    }
}

/// Returns the state of the required versions (the acknowledged versions that no delete can have
/// removed) on the surviving machines.
///
/// Readers use only the locations that the catalog lists, so this function first waits while repair
/// recovers shards from their former locations. It waits only for versions whose receipt covers the
/// outage.
async fn surviving_version_health(
    workload: &Workload,
    outage: &PersistentOutage,
) -> Option<Vec<VersionHealth>> {
    let sim = &workload.cluster.sim;
    let deadline = sim.now() + REPAIR_TIMEOUT;
    loop {
        let versions =
            version_health_on(workload, |machine| !outage.unreachable.contains(&machine))?;
        let awaits_repair = |health: &VersionHealth| {
            !health.readable
                && health.recoverable
                && is_covered_by_receipt(&workload.cluster, outage, health)
        };
        if !versions.iter().any(awaits_repair) {
            return Some(versions);
        }
        if sim.now() > deadline || !survivors_meet_minimum_durability(&workload.cluster, outage) {
            return Some(versions);
        }
        sim.hit("liveness: guaranteed version awaits repair from former copies");
        sim.wait(Duration::from_millis(500)).await;
    }
}

/// Returns a copy of `outage` in which the machines that are cut off from the leader are also
/// unreachable. Such a node cannot learn that a client's access was revoked, so it soon denies all
/// shard reads.
fn with_leaderless_machines(cluster: &Cluster, outage: &PersistentOutage) -> PersistentOutage {
    let statuses = (0..cluster.machine_count())
        .filter_map(|machine| Some((machine, cluster.replica(machine)?.status())));
    let leaders = statuses.filter(|(_, status)| status.leader == Some(status.node));
    let mut extended = outage.clone();
    if let Some((leader_machine, _)) = leaders.max_by_key(|(_, status)| status.term) {
        extended.unreachable.extend(
            (0..cluster.machine_count())
                .filter(|machine| outage.is_still_cut(cluster, *machine, leader_machine)),
        );
    }
    extended
}

/// Reads every version that must be available during the outage.
async fn check_reads(workload: &Arc<Workload>, outage: &PersistentOutage, site: usize) {
    let cluster = &workload.cluster;
    let Some(versions) = surviving_version_health(workload, outage).await else {
        return workload.report_violation("no surviving node has a running replica".to_owned());
    };
    let reader = Client::new(workload, site).coordinator();
    for health in &versions {
        let is_guaranteed = is_covered_by_receipt(cluster, outage, health);
        let key = health.key;
        let version = health.record.version;
        if is_guaranteed
            && health.recoverable
            && !health.readable
            && !survivors_meet_minimum_durability(cluster, outage)
        {
            cluster
                .sim
                .hit("liveness: too few survivors to repair from former copies");
            continue;
        }
        let has_enough_shards = if is_guaranteed {
            health.recoverable
        } else {
            health.readable
        };
        match (is_guaranteed, has_enough_shards) {
            (true, true) => cluster
                .sim
                .hit("liveness: version guaranteed by its receipt read"),
            (false, true) => cluster
                .sim
                .hit("liveness: version with enough surviving shards read"),
            (true, false) => {
                let claims = &health.record.durability;
                workload.report_violation(format!(
                    "version {version} of key {key} claims to survive {claims:?}, but lacks \
                     shards on the surviving nodes; outage {outage:?}"
                ));
                continue;
            }
            (false, false) => {
                cluster
                    .sim
                    .hit("liveness: content unavailable during the outage");
                continue;
            }
        }
        read_version(
            workload,
            &reader,
            key,
            version,
            ReadExpectation::Present("during a tolerable outage"),
        )
        .await;
    }
}

/// Returns whether the durability in the version's record covers all machines that are damaged,
/// were down for a long time, or are in the outage. Returns `true` if the outage makes no machine
/// unreachable, because the fault injector keeps the damage within the durability guarantees.
fn is_covered_by_receipt(
    cluster: &Cluster,
    outage: &PersistentOutage,
    health: &VersionHealth,
) -> bool {
    let claims = DurabilityTarget::new(health.record.durability.clone());
    outage.unreachable.is_empty()
        || claims.is_some_and(|claims| cluster.damage().covered_by(&claims, &outage.unreachable))
}

/// Waits until every stripe of the readable versions can survive one more node failure.
async fn wait_for_redundancy_margin(workload: &Workload, outage: &PersistentOutage) {
    let cluster = &workload.cluster;
    let sim = &cluster.sim;
    // A cut link does not necessarily take a node down, and the leader may still reach the shards
    // on both sides.
    if outage.unreachable.is_empty() {
        return;
    }
    let Some(versions) =
        version_health_on(workload, |machine| !outage.unreachable.contains(&machine))
    else {
        return;
    };
    let readable: Vec<VersionHealth> = versions
        .into_iter()
        .filter(|health| health.readable)
        .collect();
    let deadline = sim.now() + REPAIR_TIMEOUT;
    loop {
        match find_stripe_at_risk(cluster, outage, &readable) {
            Err(reason) => return sim.hit(reason),
            Ok(None) => return sim.hit("liveness: all stripes tolerate another node failure"),
            Ok(Some(_)) if !survivors_meet_minimum_durability(cluster, outage) => {
                return sim.hit("liveness: too few survivors for repair");
            }
            Ok(Some(reason)) if sim.now() > deadline => return workload.report_violation(reason),
            Ok(Some(_)) => sim.wait(Duration::from_millis(500)).await,
        }
    }
}

/// Describes a stripe that one more node failure could destroy, based on the catalog and ignoring
/// the machines in the outage.
///
/// If the check does not apply, the error is the coverage tag that gives the reason.
fn find_stripe_at_risk(
    cluster: &Cluster,
    outage: &PersistentOutage,
    readable: &[VersionHealth],
) -> Result<Option<String>, &'static str> {
    let replica = newest_surviving_replica(cluster, outage)
        .ok_or("liveness: risk check skipped, no replica running")?;
    let layout = replica
        .layout()
        .ok_or("liveness: risk check skipped, no replica running")?;
    let volume_locations = cluster.volume_locations();
    let mut too_few_nodes = false;
    for health in readable {
        let current = record_by_write_id(replica.as_ref(), health.record.commit.write_id)
            .filter(|record| record.deleted.is_none());
        let Some(current) = current else { continue };
        for (stripe, index) in current.commit.stripes.iter().zip(0_u32..) {
            let is_reachable = |volume: &VolumeId| {
                volume_locations
                    .get(volume)
                    .is_some_and(|(machine, _)| !outage.unreachable.contains(machine))
            };
            let shards = persisted_shards(stripe).filter(|(_, volume)| is_reachable(volume));
            // Shards on a fenced volume may still be readable, but repair cannot rely on them.
            let is_fenced = |volume: &VolumeId| {
                layout
                    .volumes
                    .get(volume)
                    .is_none_or(|entry| entry.state == VolumeState::Fenced)
            };
            let shards: Vec<PlacedShard> = shards
                .filter(|(_, volume)| !is_fenced(volume))
                .map(|(shard, volume)| PlacedShard {
                    shard: ShardIndex(shard),
                    volume,
                })
                .collect();
            if shards.len() < current.commit.code.data()
                && !is_covered_by_receipt(cluster, outage, health)
            {
                cluster
                    .sim
                    .hit("liveness: stripe skipped, damage exceeds its guarantee");
                continue;
            }
            if failures_to_loss(&shards, current.commit.code.data(), &layout).nodes < 2 {
                if !can_tolerate_node_loss(cluster, &layout, &current.commit, &outage.unreachable) {
                    too_few_nodes = true;
                    continue;
                }
                let write_id = current.commit.write_id;
                return Ok(Some(format!(
                    "stripe {write_id}/{index} remains one node failure from data loss; outage \
                     {outage:?}"
                )));
            }
        }
    }
    if too_few_nodes {
        Err("liveness: too few nodes for this code to tolerate another failure")
    } else {
        Ok(None)
    }
}
