//! Checks that garbage collection frees all orphans: stale copies, deleted versions, previous
//! encodings and abandoned writes.
//!
//! The trial repeatedly advances the clocks, and after each jump allows time for at least two
//! garbage collection passes. An orphan must be gone two jumps after it was first observed to be
//! collectable. Younger orphans are allowed at any time, because a repair that was scheduled during
//! a site outage may write an unreferenced copy much later.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pacsvault_model::{
    ids::{VolumeId, WallMillis},
    limits::WRITE_WINDOW_MILLIS,
    shard::ShardId,
};

use super::{
    packing::wait_for_packing,
    requests::{RequiredDurability, accepts_write},
};
use crate::{
    checks::{
        durability::check_full_redundancy,
        orphans::{Orphan, OrphanReason},
        workload::Workload,
    },
    rng::SimRng,
    scenario::Scenario,
};

/// Number of clock jumps after which an observed orphan must be gone. Garbage collection finds the
/// orphan after the first of these jumps. The second ends the period in which the catalog could
/// reference the orphan again, so garbage collection then frees it.
const ORPHAN_AGE_MAX: i64 = 2;
/// Number of clock jumps, each followed by a check. This is enough for every orphan that is
/// observed by one of the first two checks to reach [`ORPHAN_AGE_MAX`].
const CLOCK_JUMPS: i64 = ORPHAN_AGE_MAX + 2;
/// Maximum number of checks for full redundancy, 500 ms apart. A stripe is normally repaired within
/// a few checks.
const REDUNDANCY_POLLS_MAX: usize = 20;
const HOUR_MILLIS: i64 = 3_600_000;

/// For each orphan, the jump after which it was first observed, and why it is an orphan.
///
/// A change of the reason resets the age. For example, a stale copy is retained for as long as its
/// stripe needs it for full redundancy, so it may become collectable only after a later relocation.
#[derive(Debug, Default)]
struct OrphanAges(BTreeMap<(ShardId, VolumeId), (i64, OrphanReason)>);

impl OrphanAges {
    /// Records the orphans found after `jump`, at cluster time `now`. Returns those that should
    /// have been freed by now.
    fn observe(&mut self, jump: i64, now: WallMillis, orphans: &[Orphan]) -> Vec<Orphan> {
        let horizon = now.0.saturating_sub(WRITE_WINDOW_MILLIS);
        // The shards of a write that can still be committed are not collectable.
        let collectable = orphans.iter().filter(|orphan| {
            orphan.reason != OrphanReason::Uncommitted || orphan.shard.write_id.time().0 < horizon
        });
        let first_seen = |orphan: &Orphan| {
            let location = (orphan.shard, orphan.volume);
            let previous = self
                .0
                .get(&location)
                .filter(|(_, reason)| *reason == orphan.reason);
            (location, previous.copied().unwrap_or((jump, orphan.reason)))
        };
        let collectable: Vec<Orphan> = collectable.copied().collect();
        self.0 = collectable.iter().map(first_seen).collect();
        let is_overdue =
            |orphan: &Orphan| jump - self.0[&(orphan.shard, orphan.volume)].0 >= ORPHAN_AGE_MAX;
        collectable.into_iter().filter(is_overdue).collect()
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Advances the clocks until every orphan must have been freed. The cluster must be fully redundant
/// beforehand.
pub(super) async fn run_trial(workload: &Arc<Workload>, rng: &mut SimRng) {
    let cluster = &workload.cluster;
    let pass_interval = cluster.scenario.gc_interval + pass_duration(&cluster.scenario);
    // One more pass deletes the shards that have left the recovery window.
    let collection_time = 4 * pass_interval + cluster.scenario.recovery_window;
    cluster.sim.hit("follow-up: volumes scanned for orphans");
    let mut ages = OrphanAges::default();
    for jump in 0..CLOCK_JUMPS {
        // Each jump adds two hours, because cluster time may already be an hour ahead. The second
        // jump also adds the write window, so that abandoned writes can no longer be committed.
        let write_window_millis = if jump == 0 {
            0
        } else {
            i64::try_from(WRITE_WINDOW_MILLIS).expect("a day")
        };
        let ahead_millis = write_window_millis + 2 * HOUR_MILLIS * (jump + 1);
        cluster.advance_clocks(ahead_millis).await;
        if !accepts_write(
            workload,
            rng.index(cluster.scenario.sites),
            ahead_millis,
            RequiredDurability::DurabilityTarget,
            rng,
        )
        .await
        {
            workload.report_violation("the healed cluster accepts no write after a clock jump");
        }
        // Packing that write makes orphans of it and of the pack that it is merged with.
        wait_for_packing(workload).await;
        cluster.sim.wait(collection_time).await;
        let Some(now) = cluster
            .newest_replica()
            .map(|replica| replica.catalog_time())
        else {
            return workload.report_violation("no replica is running after a clock jump");
        };
        let orphans = match wait_for_full_redundancy(workload).await {
            Ok(orphans) => orphans,
            Err(reason) => {
                return workload.report_violation(format!(
                    "the cluster lost full redundancy after a clock jump: {reason}"
                ));
            }
        };
        let (resurrected, orphans): (Vec<Orphan>, Vec<Orphan>) = orphans
            .into_iter()
            .partition(|orphan| orphan.has_corrupt_tombstone(cluster));
        if !resurrected.is_empty() {
            cluster
                .sim
                .hit("follow-up: deleted shard with a corrupt tombstone");
        }
        let overdue = ages.observe(jump, now, &orphans);
        for orphan in &orphans {
            cluster
                .sim
                .event("leak", &[], || format!("{orphan:?} after jump {jump}"));
        }
        let volume_locations = cluster.volume_locations();
        for Orphan {
            shard,
            volume,
            reason,
        } in &overdue
        {
            let machine = volume_locations.get(volume).map(|location| location.0);
            workload.report_violation(format!(
                "shard {shard} on volume {volume} of machine {machine:?} was never garbage \
                 collected: {reason:?}"
            ));
        }
        if !overdue.is_empty() {
            return;
        }
        if jump > 0 && ages.is_empty() {
            return cluster.sim.hit("follow-up: all orphans garbage collected");
        }
    }
    cluster
        .sim
        .hit("follow-up: all orphans garbage collected except newer ones");
}

/// Estimates the duration of one garbage collection pass over a node's volumes, excluding the pause
/// between passes.
///
/// Each page of shards needs a request to the leader, which first contacts the voters. The estimate
/// assumes one page per volume, which takes two round trips at the highest latency.
fn pass_duration(scenario: &Scenario) -> Duration {
    let max_latency_micros = scenario
        .latency_micros
        .iter()
        .flatten()
        .copied()
        .max()
        .unwrap_or(0);
    Duration::from_micros(4 * max_latency_micros * scenario.volumes_per_node as u64)
}

/// Checks for full redundancy, with retries, because data that was just written or re-encoded may
/// still lack some shards.
async fn wait_for_full_redundancy(workload: &Workload) -> Result<Vec<Orphan>, String> {
    for _ in 1..REDUNDANCY_POLLS_MAX {
        match check_full_redundancy(workload) {
            Ok(orphans) => return Ok(orphans),
            Err(reason) => workload.cluster.sim.event("degraded", &[], || reason),
        }
        workload.cluster.sim.wait(Duration::from_millis(500)).await;
    }
    check_full_redundancy(workload)
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::{LogIndex, ShardIndex, StripeIndex, WriteId};

    use super::*;

    const WRITE_TIME: WallMillis = WallMillis(1_000_000);
    const AFTER_EXPIRY: WallMillis = WallMillis(WRITE_TIME.0 + WRITE_WINDOW_MILLIS + 1);

    fn orphan(number: u128, reason: OrphanReason) -> Orphan {
        let write_id = WriteId::new(WRITE_TIME, number);
        let shard = ShardId {
            write_id,
            stripe: StripeIndex(0),
            shard: ShardIndex(0),
        };
        Orphan {
            shard,
            volume: VolumeId([1; 16]),
            reason,
        }
    }

    #[test]
    fn orphan_is_overdue_two_jumps_after_first_observation() {
        let early = orphan(1, OrphanReason::PlacedElsewhere(LogIndex(5)));
        let late = orphan(2, OrphanReason::Deleted(LogIndex(6)));
        let mut ages = OrphanAges::default();
        assert!(ages.observe(0, WRITE_TIME, &[early]).is_empty());
        assert!(ages.observe(1, WRITE_TIME, &[early, late]).is_empty());
        assert_eq!(ages.observe(2, WRITE_TIME, &[early, late]), [early]);
        assert_eq!(ages.observe(3, WRITE_TIME, &[late]), [late]);
        assert!(ages.observe(4, WRITE_TIME, &[]).is_empty() && ages.is_empty());
    }

    #[test]
    fn reappearing_orphan_restarts_its_age() {
        let copy = orphan(1, OrphanReason::PlacedElsewhere(LogIndex(5)));
        let mut ages = OrphanAges::default();
        assert!(ages.observe(0, WRITE_TIME, &[copy]).is_empty());
        assert!(ages.observe(1, WRITE_TIME, &[]).is_empty());
        assert!(ages.observe(2, WRITE_TIME, &[copy]).is_empty());
        assert!(ages.observe(3, WRITE_TIME, &[copy]).is_empty());
        assert_eq!(ages.observe(4, WRITE_TIME, &[copy]), [copy]);
    }

    #[test]
    fn stale_copy_ages_from_latest_relocation() {
        let retained = orphan(1, OrphanReason::PlacedElsewhere(LogIndex(5)));
        let released = orphan(1, OrphanReason::PlacedElsewhere(LogIndex(9)));
        let mut ages = OrphanAges::default();
        assert!(ages.observe(0, WRITE_TIME, &[retained]).is_empty());
        assert!(ages.observe(1, WRITE_TIME, &[retained]).is_empty());
        assert!(ages.observe(2, WRITE_TIME, &[released]).is_empty());
        assert!(ages.observe(3, WRITE_TIME, &[released]).is_empty());
        assert_eq!(ages.observe(4, WRITE_TIME, &[released]), [released]);
    }

    #[test]
    fn uncommitted_write_ages_from_its_expiry() {
        let uncommitted = orphan(1, OrphanReason::Uncommitted);
        let mut ages = OrphanAges::default();
        for jump in 0..5 {
            assert!(ages.observe(jump, WRITE_TIME, &[uncommitted]).is_empty() && ages.is_empty());
        }
        assert!(ages.observe(5, AFTER_EXPIRY, &[uncommitted]).is_empty());
        assert!(ages.observe(6, AFTER_EXPIRY, &[uncommitted]).is_empty());
        assert_eq!(ages.observe(7, AFTER_EXPIRY, &[uncommitted]), [uncommitted]);
    }
}
