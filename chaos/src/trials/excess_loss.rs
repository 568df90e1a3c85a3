//! Destroys more data than any durability target covers, and checks that the cluster fails cleanly.
//!
//! # Checked properties
//!
//! Which stripes are lost is determined from the disks, not from the code under test.
//!
//! - A read of lost content fails with an error code. It never returns wrong bytes or "not found".
//! - Content that still has enough shards remains readable.
//! - Unrecoverable stripes are quarantined, so that operators can see them.
//! - New writes are accepted and can be read back.
//! - No request hangs.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_catalog::repair;
use pacsvault_coordinator::{Coordinator, GetQuery};
use pacsvault_ports::peer::{Class, Freshness, Request};

use super::{quorum_loss, requests::with_hang_timeout};
use crate::{
    checks::{
        durability::{VersionHealth, version_health},
        workload::Workload,
    },
    clients::Client,
    cluster::{StopMode, damage::DamageLedger},
    faults::{Nemesis, corrupt::corrupt_segments},
    rng::SimRng,
    scenario::{ExcessFailure, key_name},
};

/// Number of polls, 250 ms apart, to wait for a restarted machine.
const STARTUP_POLLS_MAX: usize = 40;
/// Simulated time within which the operator must have replaced the volumes.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Simulated time within which all lost stripes must be quarantined.
const QUARANTINE_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which the operator requests a scrub while waiting for the quarantine.
const SCRUB_INTERVAL: Duration = Duration::from_secs(15);

/// Runs the trial, or the one in `quorum_loss` if `kind` is `QuorumLoss`. The cluster must be fully
/// redundant beforehand.
pub(super) async fn run_trial(
    workload: &Arc<Workload>,
    nemesis: &Arc<Nemesis>,
    kind: ExcessFailure,
) {
    let cluster = &workload.cluster;
    let mut rng = cluster.sim.random(SimRng::fork);
    if kind == ExcessFailure::QuorumLoss {
        return quorum_loss::run_trial(workload, nemesis, &mut rng).await;
    }
    destroy_volumes(workload, nemesis, kind, &mut rng);
    let deadline = cluster.sim.now() + REPLACEMENT_TIMEOUT;
    while nemesis.operator.pending_jobs() > 0 {
        if cluster.sim.now() > deadline {
            return workload.report_violation("excess failures: volumes could not be replaced");
        }
        workload.cluster.sim.wait(Duration::from_millis(500)).await;
    }
    cluster.sim.hit(match kind {
        ExcessFailure::BitRot => "excess failures: volumes of entire sites corrupted",
        ExcessFailure::ReplaceSites => "excess failures: volumes of entire sites replaced",
        ExcessFailure::OneMachineTooMany | ExcessFailure::QuorumLoss => {
            "excess failures: one machine too many replaced"
        }
    });
    let reader = Client::new(workload, rng.index(workload.cluster.scenario.sites)).coordinator();
    read_all(workload, &reader, false).await;
    check_new_writes(workload, &mut rng).await;
    if wait_for_quarantine(workload).await {
        read_all(workload, &reader, true).await;
        check_new_writes(workload, &mut rng).await;
    }
}

/// Chooses more storage machines than any durability target tolerates losing.
///
/// Depending on `kind`, it chooses at least two entire sites, or adds single machines until the
/// targets are just exceeded. If a target tolerates the loss of two sites, machines of a third site
/// are included.
fn choose_lost_machines(workload: &Workload, kind: ExcessFailure, rng: &mut SimRng) -> Vec<usize> {
    let cluster = &workload.cluster;
    let sites = cluster.scenario.sites;
    let first_site = rng.index(sites);
    let storage_sites = (0..sites)
        .map(|site| (site + first_site) % sites)
        .filter(|site| !cluster.scenario.is_witness(*site));
    let machines: Vec<Vec<usize>> = storage_sites
        .map(|site| cluster.machines_in_site(site))
        .collect();
    let machine_sites: Vec<usize> = cluster
        .machines()
        .iter()
        .map(|machine| machine.site)
        .collect();
    // Data stays readable if the target of its own profile covers the loss, so the loss must exceed
    // the target of every profile.
    let ledgers = cluster.scenario.profiles().map(|profile| {
        DamageLedger::new(
            machine_sites.clone(),
            vec![profile.durability_target.clone()],
        )
    });
    exceed_targets(&machines, kind, &ledgers.collect::<Vec<_>>())
}

/// Selects sites or single machines from `machines`, which is grouped by site, until no ledger
/// covers their loss. Each ledger represents one durability target.
fn exceed_targets(
    machines: &[Vec<usize>],
    kind: ExcessFailure,
    ledgers: &[DamageLedger],
) -> Vec<usize> {
    let steps: Vec<Vec<usize>> = match kind {
        ExcessFailure::BitRot | ExcessFailure::ReplaceSites => machines.to_vec(),
        ExcessFailure::OneMachineTooMany | ExcessFailure::QuorumLoss => machines
            .iter()
            .flatten()
            .map(|machine| vec![*machine])
            .collect(),
    };
    let min_steps = if kind == ExcessFailure::OneMachineTooMany {
        1
    } else {
        2
    };
    let mut lost_machines = Vec::new();
    for (step_count, step) in steps.into_iter().enumerate() {
        if step_count >= min_steps
            && !ledgers
                .iter()
                .any(|ledger| ledger.is_covered(lost_machines.iter().copied()))
        {
            break;
        }
        lost_machines.extend(step);
    }
    lost_machines
}

fn destroy_volumes(
    workload: &Workload,
    nemesis: &Arc<Nemesis>,
    kind: ExcessFailure,
    rng: &mut SimRng,
) {
    let cluster = &workload.cluster;
    let lost_machines = choose_lost_machines(workload, kind, rng);
    for &machine in &lost_machines {
        let volumes: Vec<_> = {
            let machines = cluster.machines();
            machines[machine]
                .volumes
                .iter()
                .map(|volume| (volume.id, volume.disk.clone()))
                .collect()
        };
        for (id, disk) in volumes {
            cluster.corruption().distrust(id);
            if kind == ExcessFailure::BitRot {
                corrupt_segments(&disk, 0, |_, _| {});
            } else {
                nemesis
                    .operator
                    .spawn_job(|operator| operator.replace_volume(machine, id));
            }
        }
    }
    // A running node still has valid volume metadata in memory. Sometimes restart the nodes so that
    // they must read the corrupt copy.
    if kind == ExcessFailure::BitRot && rng.chance(500) {
        cluster
            .sim
            .hit("excess failures: restarted on corrupted volumes");
        for machine in lost_machines {
            nemesis.supervisor.take_down(machine, StopMode::Power);
            nemesis.supervisor.bring_up(machine);
        }
    }
}

/// Like [`version_health`], but waits for a replica to start if all machines were restarted.
async fn wait_for_version_health(workload: &Workload) -> Option<Vec<VersionHealth>> {
    for _ in 0..STARTUP_POLLS_MAX {
        if let Some(versions) = version_health(workload) {
            return Some(versions);
        }
        workload.cluster.sim.wait(Duration::from_millis(250)).await;
    }
    version_health(workload)
}

/// Reads every required version, that is, every acknowledged version that no delete can have
/// removed. Set `settled` once all lost stripes are quarantined. Each version with enough shards
/// must then be readable.
async fn read_all(workload: &Arc<Workload>, reader: &Coordinator, settled: bool) {
    let Some(versions) = wait_for_version_health(workload).await else {
        return workload.report_violation("excess failures: no replica is running");
    };
    for health in versions {
        let key = health.key;
        let sim = &workload.cluster.sim;
        let Some(result) =
            with_hang_timeout(workload, read_and_verify(workload, reader, &health)).await
        else {
            return workload
                .report_violation(format!("excess failures: a read of key {key} hangs"));
        };
        let version = health.record.version;
        match result {
            Ok(()) if health.lost_stripes.is_empty() => {
                sim.hit("excess failures: surviving content read")
            }
            Ok(()) => {}
            Err(error) => {
                let class = error.class;
                let code = &error.code;
                if matches!(class, Class::NotFound | Class::Bug | Class::Reject) {
                    workload.report_violation(format!(
                        "excess failures: version {version} of key {key} failed with {class:?} \
                         {code}: {error}"
                    ));
                } else if settled && health.readable {
                    workload.report_violation(format!(
                        "excess failures: version {version} of key {key} has enough shards but \
                         cannot be read: {code}"
                    ));
                } else if !health.lost_stripes.is_empty() {
                    sim.hit("excess failures: read of lost content returned an error code");
                }
            }
        }
    }
}

/// Reads one version and checks its bytes against the model.
async fn read_and_verify(
    workload: &Workload,
    reader: &Coordinator,
    health: &VersionHealth,
) -> Result<(), pacsvault_ports::peer::RequestError> {
    let mut query = GetQuery::whole(key_name(health.key));
    query.version = Some(health.record.version);
    query.freshness = Freshness::Linearizable;
    let download = reader.get(query).await?;
    let record = download.committed().clone();
    let bytes = download.bytes().await?;
    if bytes.len() as u64 != record.commit.size_bytes {
        workload.report_violation(format!(
            "excess failures: version {} of key {} has the wrong length",
            record.version, health.key
        ));
    }
    workload.with_model(|model| model.observe_bytes(health.key, &record, 0..u64::MAX, &bytes));
    Ok(())
}

/// Checks that a client in each site can still write an object and read it back.
async fn check_new_writes(workload: &Arc<Workload>, rng: &mut SimRng) {
    for site in 0..workload.cluster.scenario.sites {
        let mut client = Client::new(workload, site);
        let mut stored = None;
        for _ in 0..15 {
            let key = rng.index(workload.cluster.scenario.keys);
            let content = Bytes::from(rng.bytes(900));
            stored = client
                .put(key, content, false)
                .await
                .map(|stored| (key, stored.committed));
            if stored.is_some() {
                break;
            }
            workload
                .cluster
                .sim
                .wait(Duration::from_millis(1_000))
                .await;
        }
        let Some((key, record)) = stored else {
            return workload.report_violation(format!(
                "excess failures: site {site} no longer accepts writes"
            ));
        };
        let health = VersionHealth {
            key,
            record,
            readable: true,
            recoverable: true,
            lost_stripes: Vec::new(),
        };
        let mut last_error = String::new();
        let mut is_verified = false;
        for _ in 0..4 {
            match read_and_verify(workload, &client.coordinator(), &health).await {
                Ok(()) => is_verified = true,
                Err(error) => last_error = format!("{} {error}", error.code),
            }
            if is_verified {
                break;
            }
        }
        if !is_verified {
            return workload.report_violation(format!(
                "excess failures: a new write cannot be read: {last_error}"
            ));
        }
        workload
            .cluster
            .sim
            .hit("excess failures: new write stored and read back");
    }
}

/// Waits until every lost stripe is quarantined. Reports a violation and returns `false` on
/// timeout.
async fn wait_for_quarantine(workload: &Arc<Workload>) -> bool {
    let sim = &workload.cluster.sim;
    let deadline = sim.now() + QUARANTINE_TIMEOUT;
    let mut next_scrub = Duration::ZERO;
    loop {
        if sim.now() >= next_scrub {
            next_scrub = sim.now() + SCRUB_INTERVAL;
            // Request the scrub directly, because `Operator::scrub` would also retry the
            // quarantined stripes.
            for machine in 0..workload.cluster.machine_count() {
                let target = workload.cluster.target(machine);
                drop(
                    workload
                        .cluster
                        .operator()
                        .call(&target, Request::StartScrub(None), Duration::from_secs(5))
                        .await,
                );
            }
        }
        match find_unquarantined_loss(workload) {
            None => {
                sim.hit("excess failures: all lost stripes quarantined");
                return true;
            }
            Some(reason) if sim.now() > deadline => {
                workload.report_violation(format!("excess failures: {reason}"));
                return false;
            }
            Some(reason) => sim.event("not quarantined", &[], || reason),
        }
        workload
            .cluster
            .sim
            .wait(Duration::from_millis(1_000))
            .await;
    }
}

/// Describes a lost stripe that is not quarantined, if there is one.
fn find_unquarantined_loss(workload: &Workload) -> Option<String> {
    let replica = workload.cluster.newest_replica()?;
    for health in version_health(workload)? {
        for stripe in health.lost_stripes {
            let write_id = health.record.commit.write_id;
            let quarantine = repair::quarantined_stripe(replica.view().as_ref(), write_id, stripe)
                .ok()
                .flatten();
            if quarantine.is_none() {
                let number = stripe.0;
                return Some(format!(
                    "stripe {write_id}/{number} of key {} is lost but not quarantined",
                    health.key
                ));
            }
            workload
                .cluster
                .sim
                .hit("excess failures: stripe quarantined");
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use pacsvault_model::layout::{DurabilityTarget, Failures};

    use super::*;

    #[test]
    fn victims_exceed_every_durability_target() {
        let machines: Vec<Vec<usize>> = vec![vec![0, 1], vec![2, 3], vec![4, 5]];
        let ledger = |sites, nodes| {
            DamageLedger::new(
                vec![0, 0, 1, 1, 2, 2],
                vec![DurabilityTarget::single(Failures { sites, nodes })],
            )
        };
        let count =
            |kind, sites, nodes| exceed_targets(&machines, kind, &[ledger(sites, nodes)]).len();
        assert_eq!(count(ExcessFailure::OneMachineTooMany, 1, 0), 3);
        assert_eq!(count(ExcessFailure::OneMachineTooMany, 1, 1), 4);
        assert_eq!(
            count(ExcessFailure::OneMachineTooMany, 2, 0),
            5,
            "a machine of the third site is included"
        );
        assert_eq!(count(ExcessFailure::ReplaceSites, 1, 0), 4);
        assert_eq!(
            count(ExcessFailure::BitRot, 2, 0),
            6,
            "two sites are covered"
        );
        let alternatives = DurabilityTarget::new(vec![
            Failures { sites: 1, nodes: 0 },
            Failures { sites: 0, nodes: 2 },
        ]);
        let either = DamageLedger::new(
            vec![0, 0, 1, 1, 2, 2],
            vec![alternatives.expect("two clauses form a valid target")],
        );
        assert_eq!(
            exceed_targets(&machines, ExcessFailure::OneMachineTooMany, &[either]),
            [0, 1, 2]
        );
        assert_eq!(
            exceed_targets(
                &machines,
                ExcessFailure::OneMachineTooMany,
                &[ledger(1, 0), ledger(1, 1)]
            ),
            [0, 1, 2, 3]
        );
    }
}
