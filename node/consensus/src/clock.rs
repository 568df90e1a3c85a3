//! Cluster time: the timestamp of a log entry is a time that a majority of the voters' clocks has
//! reached.
//!
//! Every response to a Raft message includes the responder's wall clock. A new leader therefore
//! learns the clocks of a majority from its own election, and each heartbeat refreshes them.
//!
//! # Invariants
//!
//! - Cluster time advances only to a time that a majority of the voters' clocks has reached,
//!   according to samples no older than [`SAMPLE_MAX_AGE`]. One incorrect clock, including the
//!   leader's, therefore cannot move it. A sole voter has only its own clock.
//! - While too few clocks are known, entries repeat the current cluster time.
//! - Cluster time follows a jump of up to [`JUMP_MAX`], such as a power failure causes. The retention
//!   clock does not jump, so this never shortens retention. A longer jump needs a confirmation, because
//!   it could not be undone. Until then, cluster time advances with the leader's monotonic clock.
//! - If cluster time is well ahead of the clocks, it advances at half the speed of the leader's
//!   monotonic clock. It so returns to real time, while leases, quotas and grants still expire.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pacsvault_model::ids::WallMillis;
use pacsvault_ports::env::MonoTime;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    replica::{CLOCK_SKEW_MAX_MILLIS, ClockOffset},
    types::node_of,
};

/// How long a clock sample remains valid: 50 heartbeats.
pub(crate) const SAMPLE_MAX_AGE: Duration = Duration::from_secs(10);
/// How far cluster time may be ahead of the voters' clocks before it is reported to operators.
const AHEAD_WARNING_MILLIS: u64 = 3_600_000;
/// The largest step of the clocks that cluster time follows without a confirmation.
const JUMP_MAX: Duration = Duration::from_secs(30 * 86_400);

#[derive(Debug, Clone, Copy)]
struct ClockSample {
    wall: WallMillis,
    received_at: MonoTime,
}

/// The latest wall clock sample of each of the other members.
#[derive(Default)]
pub(crate) struct Clocks {
    samples: Mutex<BTreeMap<u64, ClockSample>>,
    /// The latest catalog time, and when it was first seen.
    catalog: Mutex<Option<ClockSample>>,
}

impl Clocks {
    fn samples(&self) -> MutexGuard<'_, BTreeMap<u64, ClockSample>> {
        self.samples.lock()
    }

    /// Records the wall clock that replica `id` reported in a response.
    pub(crate) fn record(&self, id: u64, wall: WallMillis, received_at: MonoTime) {
        self.samples().insert(id, ClockSample { wall, received_at });
    }

    /// Returns for how long catalog time has had the value `catalog`, as far as this process knows.
    pub(crate) fn age_of(&self, catalog: WallMillis, now: MonoTime) -> Duration {
        let mut latest = self.catalog.lock();
        latest.take_if(|sample| sample.wall != catalog);
        let sample = latest.get_or_insert(ClockSample {
            wall: catalog,
            received_at: now,
        });
        now.0.saturating_sub(sample.received_at.0)
    }

    /// Returns the samples that have not expired, including `own`, which is this replica's ID and
    /// clock.
    fn valid_samples(&self, own: (u64, WallMillis), now: MonoTime) -> BTreeMap<u64, ClockSample> {
        let mut samples = self.samples();
        samples.retain(|_, sample| now.0.saturating_sub(sample.received_at.0) <= SAMPLE_MAX_AGE);
        let mut valid = samples.clone();
        valid.insert(
            own.0,
            ClockSample {
                wall: own.1,
                received_at: now,
            },
        );
        valid
    }

    /// Returns the time that a majority of the voters' clocks has reached, or `None` if too few
    /// clocks are known.
    pub(crate) fn majority_time(
        &self,
        voters: &[BTreeSet<u64>],
        own: (u64, WallMillis),
        now: MonoTime,
    ) -> Option<WallMillis> {
        let valid = self.valid_samples(own, now);
        let set_times = voters.iter().map(|set| voter_set_time(set, &valid));
        // In a joint configuration, a majority of each voter set must have reached the time.
        set_times.collect::<Option<Vec<_>>>()?.into_iter().min()
    }

    /// Returns the offset of each known clock from the median.
    pub(crate) fn offsets(&self, own: (u64, WallMillis), now: MonoTime) -> Vec<ClockOffset> {
        let valid = self.valid_samples(own, now);
        let current_time = |sample: &ClockSample| {
            let age = u64::try_from(now.0.saturating_sub(sample.received_at.0).as_millis())
                .unwrap_or(u64::MAX);
            sample.wall.0.saturating_add(age)
        };
        let mut times: Vec<u64> = valid.values().map(current_time).collect();
        times.sort_unstable();
        // For an even count, use the lower median.
        let Some(median) = times.get(times.len().saturating_sub(1) / 2).copied() else {
            return Vec::new();
        };
        let near_median = times
            .iter()
            .filter(|time| time.abs_diff(median) <= CLOCK_SKEW_MAX_MILLIS)
            .count();
        let majority_agrees = near_median * 2 > times.len();
        let offset = |(id, sample): (&u64, &ClockSample)| ClockOffset {
            node: node_of(*id),
            ahead_ms: i64::try_from(i128::from(current_time(sample)) - i128::from(median))
                .unwrap_or(i64::MAX),
            majority_agrees,
        };
        valid.iter().map(offset).collect()
    }
}

/// Returns the latest time that a majority of `voters` has reached, or `None` if too few of their
/// clocks are known.
fn voter_set_time(
    voters: &BTreeSet<u64>,
    valid: &BTreeMap<u64, ClockSample>,
) -> Option<WallMillis> {
    let mut times: Vec<WallMillis> = voters
        .iter()
        .filter_map(|id| valid.get(id))
        .map(|sample| sample.wall)
        .collect();
    times.sort_unstable_by(|left, right| right.cmp(left));
    times.get(voters.len() / 2).copied()
}

/// The leader's evidence of the current time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimeEvidence {
    /// The latest timestamp in the catalog, which is 0 before the first entry.
    pub(crate) catalog: WallMillis,
    /// The time that a majority of the voters' clocks has reached, if enough of them are known.
    pub(crate) majority: Option<WallMillis>,
    /// The monotonic time for which the leader has seen the value in `catalog`.
    pub(crate) elapsed: Duration,
}

impl TimeEvidence {
    /// Returns how far the clocks are ahead of cluster time, if elapsed time does not explain it.
    pub(crate) fn unexplained_jump(self) -> Option<Duration> {
        let jump = self.since_last_entry(self.majority?);
        (self.catalog.0 > 0 && jump > self.elapsed + JUMP_MAX).then_some(jump)
    }

    /// Returns how far cluster time is ahead of the clocks, if operators should know.
    pub(crate) fn time_ahead(self) -> Option<Duration> {
        let ahead_ms = self.catalog.0.saturating_sub(self.majority?.0);
        (ahead_ms > AHEAD_WARNING_MILLIS).then(|| Duration::from_millis(ahead_ms))
    }

    /// Returns the timestamp for a new entry, which is never earlier than the catalog's time.
    pub(crate) fn entry_time(self) -> WallMillis {
        let elapsed_ms = u64::try_from(self.elapsed.as_millis()).unwrap_or(0);
        if self.unexplained_jump().is_some() {
            WallMillis(self.catalog.0 + elapsed_ms)
        } else if self.time_ahead().is_some() {
            WallMillis(self.catalog.0 + elapsed_ms / 2)
        } else {
            self.majority.unwrap_or(self.catalog).max(self.catalog)
        }
    }

    fn since_last_entry(self, time: WallMillis) -> Duration {
        Duration::from_millis(time.0.saturating_sub(self.catalog.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR_MS: u64 = 365 * 86_400_000;
    const NOW_MS: u64 = 50 * YEAR_MS;

    fn at(seconds: u64) -> MonoTime {
        MonoTime(Duration::from_secs(seconds))
    }

    /// Returns the timestamp of an entry proposed by node 1, whose clock is `own`, after nodes 2,
    /// 3, … reported `others`.
    fn proposed_time(voter_count: u64, own: u64, others: &[u64], catalog: u64) -> u64 {
        let clocks = Clocks::default();
        for (id, wall) in (2..).zip(others) {
            clocks.record(id, WallMillis(*wall), at(100));
        }
        let evidence = TimeEvidence {
            catalog: WallMillis(catalog),
            majority: clocks.majority_time(
                &[(1..=voter_count).collect()],
                (1, WallMillis(own)),
                at(101),
            ),
            elapsed: Duration::ZERO,
        };
        evidence.entry_time().0
    }

    #[test]
    fn time_follows_only_a_plausible_jump() {
        let day = |days: u64| WallMillis(NOW_MS + days * 86_400_000);
        // The last entry is from day 10.
        for (case, majority, elapsed_days, expected) in [
            ("power failure", 13, 0, 13),
            ("outage without a restart", 70, 60, 70),
            ("implausible jump", 400, 2, 12),
            ("clocks corrected after a jump", 0, 2, 11),
        ] {
            let evidence = TimeEvidence {
                catalog: day(10),
                majority: Some(day(majority)),
                elapsed: Duration::from_secs(elapsed_days * 86_400),
            };
            assert_eq!(evidence.entry_time(), day(expected), "{case}");
        }
    }

    #[test]
    fn single_fast_clock_does_not_advance_time() {
        let now = NOW_MS;
        let ahead = NOW_MS + YEAR_MS;
        assert_eq!(proposed_time(3, ahead, &[now, now + 5], now - 9), now + 5);
        assert_eq!(proposed_time(3, now, &[ahead, now + 5], now - 9), now + 5);
        assert_eq!(
            proposed_time(3, ahead, &[now], now - 9),
            now,
            "the third voter is down"
        );
        assert_eq!(
            proposed_time(5, ahead, &[ahead, now, now + 2, now + 1], now),
            now + 2
        );
        assert_eq!(
            proposed_time(1, now, &[], 0),
            now,
            "a sole voter uses its own clock"
        );
    }

    #[test]
    fn time_follows_majority_despite_slow_clock() {
        let behind = NOW_MS - 10 * YEAR_MS;
        assert_eq!(
            proposed_time(3, behind, &[NOW_MS, NOW_MS + 5], NOW_MS - 9),
            NOW_MS
        );
        assert_eq!(
            proposed_time(3, behind, &[NOW_MS, NOW_MS + YEAR_MS], NOW_MS - 9),
            NOW_MS
        );
        assert_eq!(
            proposed_time(3, NOW_MS + YEAR_MS, &[behind], NOW_MS - 9),
            NOW_MS - 9,
            "time pauses while the third voter is down"
        );
        assert_eq!(proposed_time(3, behind, &[NOW_MS], NOW_MS - 9), NOW_MS - 9);
    }

    #[test]
    fn time_pauses_while_too_few_clocks_are_known() {
        assert_eq!(proposed_time(3, NOW_MS + YEAR_MS, &[], NOW_MS), NOW_MS);
        let clocks = Clocks::default();
        let voters = [BTreeSet::from([1, 2, 3])];
        clocks.record(2, WallMillis(NOW_MS + YEAR_MS), at(0));
        let own = (1, WallMillis(NOW_MS + YEAR_MS));
        assert_eq!(
            clocks.majority_time(&voters, own, at(11)),
            None,
            "the sample has expired"
        );
    }

    #[test]
    fn joint_configuration_requires_both_majorities() {
        let clocks = Clocks::default();
        let own = (1, WallMillis(NOW_MS + YEAR_MS));
        clocks.record(2, WallMillis(NOW_MS + 7), at(11));
        let joint = [BTreeSet::from([1]), BTreeSet::from([1, 2, 3])];
        assert_eq!(
            clocks.majority_time(&joint, own, at(12)),
            Some(WallMillis(NOW_MS + 7))
        );
    }

    #[test]
    fn skewed_clock_is_identified_by_majority() {
        let clocks = Clocks::default();
        clocks.record(2, WallMillis(NOW_MS), at(0));
        clocks.record(3, WallMillis(NOW_MS + 1_000), at(1));
        let offsets: Vec<_> = clocks
            .offsets((1, WallMillis(NOW_MS + YEAR_MS)), at(2))
            .into_iter()
            .map(|offset| (offset.node.0, offset.ahead_ms, offset.majority_agrees))
            .collect();
        assert_eq!(
            offsets,
            vec![
                (1, i64::try_from(YEAR_MS - 2_000).expect("small"), true),
                (2, 0, true),
                (3, 0, true)
            ]
        );
        // When only two clocks are known and they differ, there is no majority.
        let clocks = Clocks::default();
        clocks.record(2, WallMillis(NOW_MS), at(2));
        assert!(
            clocks
                .offsets((1, WallMillis(NOW_MS + YEAR_MS)), at(2))
                .iter()
                .all(|offset| !offset.majority_agrees)
        );
    }
}
