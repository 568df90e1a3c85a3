//! The final phases of a simulation run. After fault injection ends, the cluster must heal, accept
//! writes, and return all acknowledged data.
//!
//! A trial is one test of the cluster in these phases. If the scenario has a persistent failure,
//! the first trial (`liveness`) runs while that outage persists. Every later trial starts from a
//! cluster that has been verified as fully redundant.

use std::{collections::BTreeSet, sync::Arc};

use self::{
    healing::wait_for_healing,
    requests::{RequiredDurability, accepts_write, read_all, read_every_version, verify_all},
};
use crate::{
    checks::{
        capacity::can_meet_minimum_durability, health::check_recovery, replicas::wait_converged,
        workload::Workload,
    },
    clients::Client,
    cluster::StopMode,
    faults::Nemesis,
    rng::SimRng,
};

mod excess_loss;
mod follow_up;
mod garbage_collection;
mod healing;
pub mod health;
mod instances;
pub mod isolation;
pub mod liveness;
pub mod object_storage;
mod outage;
mod packing;
mod quorum_loss;
mod reencoding;
pub mod requests;
pub mod rewind;
pub mod self_healing;

/// Heals the cluster and runs the trials that the scenario selects.
pub async fn run_final_trials(workload: &Arc<Workload>, nemesis: &Arc<Nemesis>) {
    let sim = &workload.cluster.sim;
    if let Some(kind) = workload.cluster.scenario.persistent_failure {
        liveness::run_trial(workload, nemesis, kind).await;
    }
    sim.phase("healing");
    nemesis.heal();
    if !wait_for_healing(workload, nemesis).await
        || !reencoding::wait_for_reencoding(workload, nemesis).await
        || !wait_converged(workload).await
    {
        return;
    }
    sim.phase("writes and reads after healing");
    let mut rng = sim.random(SimRng::fork);
    for site in 0..workload.cluster.scenario.sites {
        if !accepts_write(
            workload,
            site,
            0,
            RequiredDurability::DurabilityTarget,
            &mut rng,
        )
        .await
        {
            workload.report_violation(format!(
                "the healed cluster accepts no fully redundant write at site {site}"
            ));
        }
    }
    let reader = Client::new(workload, rng.index(workload.cluster.scenario.sites)).coordinator();
    read_all(workload, &reader, "after healing").await;
    read_every_version(workload, &reader).await;
    packing::wait_for_packing(workload).await;
    let packed_at = workload
        .cluster
        .newest_replica()
        .map(|replica| replica.status().applied);
    // The recent writes meet their durability target, but may still lack a shard whose node was
    // slow.
    if !wait_for_healing(workload, nemesis).await {
        return;
    }
    verify_all(workload, &reader).await;
    if let Err(violation) = check_recovery(&workload.cluster).await {
        return workload.report_violation(violation);
    }
    let wrote = check_site_outage(workload, nemesis, &mut rng).await;
    sim.phase("follow-up");
    nemesis.heal();
    if (!wrote || wait_for_healing(workload, nemesis).await) && wait_converged(workload).await {
        if let Some(index) = packed_at {
            packing::wait_for_release(workload, index).await;
        }
        match workload.cluster.scenario.excess_failure {
            Some(kind) => excess_loss::run_trial(workload, nemesis, kind).await,
            None => follow_up::run_trial(workload, nemesis, &mut rng).await,
        }
    }
    packing::check_erasures(workload);
    nemesis.operator.stop_retrying();
}

/// Powers off one site and checks that all data stays readable. If the remaining sites can meet the
/// minimum durability, they must also accept a write.
///
/// Returns whether a write was stored. That write stays degraded until the site returns.
async fn check_site_outage(
    workload: &Arc<Workload>,
    nemesis: &Arc<Nemesis>,
    rng: &mut SimRng,
) -> bool {
    let cluster = &workload.cluster;
    cluster.sim.phase("site outage");
    let sites = cluster.scenario.sites;
    let site = rng.index(sites);
    let failed_machines: BTreeSet<usize> = cluster.machines_in_site(site).into_iter().collect();
    failed_machines
        .iter()
        .for_each(|&machine| nemesis.supervisor.take_down(machine, StopMode::Power));
    cluster.sim.hit("site outage: all versions read");
    let reader = Client::new(workload, (site + 1) % sites).coordinator();
    read_all(workload, &reader, "during a site outage").await;
    if !cluster
        .layout()
        .is_some_and(|layout| can_meet_minimum_durability(cluster, &layout, &failed_machines))
    {
        cluster
            .sim
            .hit("site outage: minimum durability unachievable");
        return false;
    }
    let writer_site = (site + 1 + rng.index(sites - 1)) % sites;
    let wrote = accepts_write(workload, writer_site, 0, RequiredDurability::Minimum, rng).await;
    if wrote {
        cluster.sim.hit("site outage: write accepted");
    } else {
        workload.report_violation(format!(
            "no write is accepted at site {writer_site} while site {site} is down"
        ));
    }
    wrote
}
