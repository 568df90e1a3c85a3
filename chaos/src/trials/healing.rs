//! Healing: people and nodes repair everything, in time.

use std::{sync::Arc, time::Duration};

use crate::{
    checks::{durability::whole, orphans::Why, work::Work},
    cluster::Cluster,
    faults::{Nemesis, operator::Operator},
};

/// Virtual time in which everything must be whole again, the work of people included.
const HEAL_WITHIN: Duration = Duration::from_secs(90);
/// How often people help meanwhile.
const HELP_EVERY: Duration = Duration::from_secs(10);
/// So many times what a scrub may take is given to nodes that are to find damage by themselves: a pass may just have begun.
const SCRUBS_ALONE: u32 = 2;

/// How long nodes are left alone with what is broken, before people help.
fn alone(cluster: &Cluster) -> Duration {
    let scenario = &cluster.scenario;
    if scenario.people_scrub { Duration::ZERO } else { scenario.pace.scrub_within * SCRUBS_ALONE }
}

/// People and nodes repair everything, in time. Where people do not scrub they replace disks alone; what was quarantined rests
/// for an hour unless they have it tried again, and so they do in the end.
pub(crate) async fn heals(work: &Arc<Work>, nemesis: &Arc<Nemesis>) -> bool {
    let (sim, operator) = (&work.cluster.sim, &nemesis.operator);
    let (began, alone) = (sim.now(), alone(&work.cluster));
    let mut help_at = began + alone;
    loop {
        operator.replace_fenced();
        if sim.now() >= help_at {
            help_at = sim.now() + HELP_EVERY;
            if work.cluster.scenario.people_scrub {
                operator.begin(Operator::scrub);
            } else {
                operator.begin(Operator::retry_quarantined);
            }
        }
        if operator.jobs() == 0 {
            operator.take_back_drains();
        }
        let state = if operator.jobs() == 0 { whole(work) } else { Err(format!("{} jobs wait", operator.jobs())) };
        let why = match state {
            Ok(orphans) => {
                sim.hit("everything proven whole");
                if !alone.is_zero() && sim.now() > began {
                    sim.hit(if help_at == began + alone {
                        "nodes healed alone"
                    } else {
                        "people had quarantined tried again"
                    });
                }
                for orphan in &orphans {
                    sim.hit(match orphan.why {
                        Why::Elsewhere(_) => "stale copy left when everything was whole",
                        Why::Deleted(_) => "deleted shard left when everything was whole",
                        Why::Unsealed => "unsealed shard left when everything was whole",
                    });
                }
                work.cluster.record_incomplete_writes();
                work.cluster.damage().clear();
                work.healed_within(sim.now().saturating_sub(began));
                return true;
            }
            Err(why) => why,
        };
        sim.event("not whole", &[], || why.clone());
        if sim.now().saturating_sub(began) > alone + HEAL_WITHIN {
            let told = operator.health().await.map(|health| {
                format!("held back {:?}, waiting {:?}, done {}", health.held_back, health.waiting, health.done_stripes)
            });
            let layout = work.cluster.layout();
            sim.event("layout", &[], || format!("{layout:#?}"));
            work.violation(format!("the cluster did not heal: {why}; {told:?}"));
            return false;
        }
        sim.wait(Duration::from_millis(500)).await;
    }
}
