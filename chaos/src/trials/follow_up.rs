//! Applies one more disruption to a fully redundant cluster, such as a wipe, a drain or a
//! re-encoding, and checks that the cluster recovers.

use std::sync::Arc;

use super::{
    garbage_collection,
    healing::wait_for_healing,
    reencoding,
    requests::{read_all, verify_all},
};
use crate::{
    checks::{replicas::wait_converged, workload::Workload},
    clients::Client,
    faults::{
        Nemesis,
        operator::{AfterDrain, Operator},
    },
    rng::SimRng,
    scenario::FollowUp,
};

/// Runs the scenario's follow-up action and verifies all data afterward.
pub(super) async fn run_trial(workload: &Arc<Workload>, nemesis: &Arc<Nemesis>, rng: &mut SimRng) {
    let cluster = &workload.cluster;
    let operator = &nemesis.operator;
    let machine = rng.index(cluster.machine_count());
    match cluster.scenario.follow_up {
        FollowUp::Nothing => return,
        FollowUp::GarbageCollection if wait_for_healing(workload, nemesis).await => {
            return garbage_collection::run_trial(workload, rng).await;
        }
        FollowUp::GarbageCollection => return,
        FollowUp::Reencode => {
            operator.spawn_job(Operator::reencode_all);
        }
        FollowUp::Wipe => {
            cluster.try_reserve_machine_loss(machine);
            operator.spawn_job(|operator| operator.wipe(machine));
        }
        FollowUp::WipeSite => {
            let site = cluster.machines()[machine].site;
            for machine in cluster.machines_in_site(site) {
                operator.spawn_job(|operator| operator.wipe(machine));
            }
        }
        FollowUp::DrainAndRemove => {
            operator.spawn_job(|operator| operator.drain(machine, AfterDrain::Remove));
        }
        FollowUp::BitRot if !nemesis.corrupt_machine_volumes(machine) => return,
        FollowUp::BitRot => {}
    }
    cluster.sim.hit(match cluster.scenario.follow_up {
        FollowUp::Wipe => "follow-up: a machine wiped",
        FollowUp::WipeSite => "follow-up: a site wiped",
        FollowUp::Reencode => "follow-up: all studies re-encoded",
        FollowUp::BitRot => "follow-up: disks of a machine corrupted",
        _ => "follow-up: a node drained and removed",
    });
    if wait_for_healing(workload, nemesis).await
        && reencoding::wait_for_reencoding(workload, nemesis).await
        && wait_converged(workload).await
    {
        let reader = Client::new(workload, rng.index(cluster.scenario.sites)).coordinator();
        read_all(workload, &reader, "after the follow-up").await;
        verify_all(workload, &reader).await;
        if cluster.scenario.follow_up == FollowUp::Reencode {
            // The shards of the previous encodings must also be garbage collected.
            garbage_collection::run_trial(workload, rng).await;
        }
    }
}
