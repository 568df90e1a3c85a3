//! Checks that the nodes and the simulated operator restore full redundancy within a time limit.

use std::{sync::Arc, time::Duration};

use pacsvault_model::{catalog::command::GovernanceCommand, ids::ObjectScope};

use crate::{
    checks::{
        durability::{check_full_redundancy, lost_unacknowledged_versions},
        orphans::OrphanReason,
        workload::Workload,
    },
    clients::Client,
    cluster::Cluster,
    faults::{Nemesis, operator::Operator},
};

/// Simulated time within which full redundancy must be restored, including the operator's work.
const HEALING_TIMEOUT: Duration = Duration::from_secs(90);
/// Interval between interventions of the operator.
const INTERVENTION_INTERVAL: Duration = Duration::from_secs(10);
/// Number of scrub periods that nodes get to find damage unaided. One is not enough, because a pass
/// may already have gone past the damage.
const UNAIDED_SCRUB_PERIODS: u32 = 2;

/// Returns how long the nodes must work unaided before the operator intervenes.
fn unaided_period(cluster: &Cluster) -> Duration {
    let scenario = &cluster.scenario;
    if scenario.operator_scrubs {
        Duration::ZERO
    } else {
        scenario.healing.scrub_interval * UNAIDED_SCRUB_PERIODS
    }
}

/// Deletes and purges the unacknowledged versions that can never be repaired.
async fn remove_lost_versions(workload: &Arc<Workload>) {
    for lost in lost_unacknowledged_versions(workload) {
        Client::new(workload, 0)
            .delete_version(lost.key, Some(lost.record.version.0))
            .await;
        let purge = GovernanceCommand::Purge(ObjectScope::containing(&lost.record.commit.key));
        workload.cluster.propose_to_leader(purge.into()).await;
    }
}

/// Waits until the cluster is fully redundant. Reports a violation and returns `false` on timeout.
///
/// The operator ends its own fences, and replaces corrupt disks. Only if data was corrupted, it also
/// requests scrubs, or waits for the unaided period and then retries quarantined stripes, which
/// would otherwise not be retried for an hour.
pub(crate) async fn wait_for_healing(workload: &Arc<Workload>, nemesis: &Arc<Nemesis>) -> bool {
    let sim = &workload.cluster.sim;
    let operator = &nemesis.operator;
    let started_at = sim.now();
    let unaided_time = unaided_period(&workload.cluster);
    let mut next_intervention = started_at + unaided_time;
    loop {
        operator.handle_fenced_volume();
        if sim.now() >= next_intervention {
            next_intervention = sim.now() + INTERVENTION_INTERVAL;
            remove_lost_versions(workload).await;
            let has_corruption = workload.cluster.corruption().has_corruption();
            if has_corruption && workload.cluster.scenario.operator_scrubs {
                operator.spawn_job(Operator::scrub);
            } else if has_corruption {
                operator.spawn_job(Operator::retry_quarantined);
            }
        }
        if operator.pending_jobs() == 0 {
            operator.cancel_late_drain();
        }
        let state = if operator.pending_jobs() == 0 {
            check_full_redundancy(workload)
        } else {
            Err(format!(
                "{} operator jobs are pending",
                operator.pending_jobs()
            ))
        };
        let reason = match state {
            Ok(orphans) => {
                sim.hit("full redundancy verified");
                if !unaided_time.is_zero() && sim.now() > started_at {
                    sim.hit(if next_intervention == started_at + unaided_time {
                        "cluster healed without an operator"
                    } else {
                        "operator retried quarantined stripes"
                    });
                }
                for orphan in &orphans {
                    sim.hit(match orphan.reason {
                        OrphanReason::PlacedElsewhere(_) => "stale copy remained after healing",
                        OrphanReason::Deleted(_) => "deleted shard remained after healing",
                        OrphanReason::Uncommitted => "uncommitted shard remained after healing",
                    });
                }
                workload.cluster.record_incomplete_writes();
                workload.cluster.damage().clear();
                workload.record_healing_time(sim.now().saturating_sub(started_at));
                return true;
            }
            Err(reason) => reason,
        };
        sim.event("degraded", &[], || reason.clone());
        if sim.now().saturating_sub(started_at) > unaided_time + HEALING_TIMEOUT {
            let repair_status = operator.health().await.map(|health| {
                format!(
                    "held back {:?}, waiting {:?}, done {}",
                    health.blocked_reasons, health.pending, health.done_stripes
                )
            });
            let layout = workload.cluster.layout();
            sim.event("layout", &[], || format!("{layout:#?}"));
            workload.report_violation(format!(
                "the cluster did not heal: {reason}; {repair_status:?}"
            ));
            return false;
        }
        sim.wait(Duration::from_millis(500)).await;
    }
}
