//! The time that entries carry: what a majority of the voters' clocks has reached.
//!
//! Every answer to a consensus message tells the clock of who gives it. So a new leader knows the clocks of a majority from its
//! own election, and hears them anew with every heartbeat.
//!
//! **Invariants.**
//! - An entry never carries a time that the clocks of a majority of the voters had not reached, each as told within [`FRESH`].
//!   So one wrong clock, the leader's own included, does not move catalog time. A voter alone has only its own.
//! - While too few clocks are known, or have reached the catalog's time, entries carry that, and it stands still. So it does with one
//!   of three voters away and another one in 1970: standing still can be mended by setting a clock, a leap ahead cannot.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pacsvault_model::ids::WallMillis;
use pacsvault_ports::env::MonoTime;

use crate::{
    replica::{ASTRAY_MILLIS, ClockOffset},
    types::node_of,
};

/// How long a clock is believed to go on as it was told: 50 heartbeats.
pub(crate) const FRESH: Duration = Duration::from_secs(10);
/// By how much the catalog's time may be ahead of the clocks before an operator must know: writers with right clocks are refused
/// when it is a day.
pub(crate) const AHEAD_MILLIS: u64 = 3_600_000;

#[derive(Debug, Clone, Copy)]
struct Shown {
    wall: WallMillis,
    at: MonoTime,
}

/// What the clocks of other members showed.
#[derive(Default)]
pub(crate) struct Clocks {
    shown: Mutex<BTreeMap<u64, Shown>>,
}

impl Clocks {
    fn shown(&self) -> MutexGuard<'_, BTreeMap<u64, Shown>> {
        self.shown.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Node `id` told its clock in an answer that arrived `at` this moment.
    pub(crate) fn told(&self, id: u64, wall: WallMillis, at: MonoTime) {
        self.shown().insert(id, Shown { wall, at });
    }

    /// The clocks that are known, as they were told; `own` is this node's.
    fn known(&self, own: (u64, WallMillis), now: MonoTime) -> BTreeMap<u64, Shown> {
        let mut shown = self.shown();
        shown.retain(|_, one| now.0.saturating_sub(one.at.0) <= FRESH);
        let mut known = shown.clone();
        known.insert(own.0, Shown { wall: own.1, at: now });
        known
    }

    /// The time that a majority of the voters' clocks has reached; `None` while too few are known.
    pub(crate) fn reached(
        &self,
        voters: &[BTreeSet<u64>],
        own: (u64, WallMillis),
        now: MonoTime,
    ) -> Option<WallMillis> {
        let known = self.known(own, now);
        let sets = voters.iter().map(|set| reached(set, &known));
        // Between two sets of voters, both must have reached it.
        sets.collect::<Option<Vec<_>>>()?.into_iter().min()
    }

    /// By how much each known clock is ahead of the others.
    pub(crate) fn offsets(&self, own: (u64, WallMillis), now: MonoTime) -> Vec<ClockOffset> {
        let known = self.known(own, now);
        let present = |one: &Shown| {
            let age = u64::try_from(now.0.saturating_sub(one.at.0).as_millis()).unwrap_or(u64::MAX);
            one.wall.0.saturating_add(age)
        };
        let mut all: Vec<u64> = known.values().map(present).collect();
        all.sort_unstable();
        // Of an even number the lower one in the middle.
        let Some(middle) = all.get(all.len().saturating_sub(1) / 2).copied() else { return Vec::new() };
        let near = all.iter().filter(|time| time.abs_diff(middle) <= ASTRAY_MILLIS).count();
        let agreed = near * 2 > all.len();
        let offset = |(id, one): (&u64, &Shown)| ClockOffset {
            node: node_of(*id),
            ahead_ms: i64::try_from(i128::from(present(one)) - i128::from(middle)).unwrap_or(i64::MAX),
            agreed,
        };
        known.iter().map(offset).collect()
    }
}

/// The largest time that a majority of `voters` has reached; `None` when too few of their clocks are known.
fn reached(voters: &BTreeSet<u64>, known: &BTreeMap<u64, Shown>) -> Option<WallMillis> {
    let mut times: Vec<WallMillis> = voters.iter().filter_map(|id| known.get(id)).map(|one| one.wall).collect();
    times.sort_unstable_by(|one, other| other.cmp(one));
    times.get(voters.len() / 2).copied()
}

/// The time of an entry that is proposed now, when the clocks have `reached` this and the catalog's time is `catalog`.
pub(crate) fn entry_time(reached: Option<WallMillis>, catalog: WallMillis) -> WallMillis {
    reached.map_or(catalog, |reached| reached.max(catalog))
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR: u64 = 365 * 86_400_000;
    const NOW: u64 = 50 * YEAR;

    fn at(seconds: u64) -> MonoTime {
        MonoTime(Duration::from_secs(seconds))
    }

    /// The time of an entry by node 1 whose clock shows `own`, when nodes 2, 3, … told `others`.
    fn time(voters: u64, own: u64, others: &[u64], catalog: u64) -> u64 {
        let clocks = Clocks::default();
        for (id, wall) in (2..).zip(others) {
            clocks.told(id, WallMillis(*wall), at(100));
        }
        entry_time(clocks.reached(&[(1..=voters).collect()], (1, WallMillis(own)), at(101)), WallMillis(catalog)).0
    }

    #[test]
    fn one_clock_that_is_ahead_moves_nothing_whosever_it_is() {
        let (now, ahead) = (NOW, NOW + YEAR);
        assert_eq!(time(3, ahead, &[now, now + 5], now - 9), now + 5);
        assert_eq!(time(3, now, &[ahead, now + 5], now - 9), now + 5);
        assert_eq!(time(3, ahead, &[now], now - 9), now, "with the third away");
        assert_eq!(time(5, ahead, &[ahead, now, now + 2, now + 1], now), now + 2);
        assert_eq!(time(1, now, &[], 0), now, "a voter alone has only its own");
    }

    #[test]
    fn a_clock_that_is_behind_holds_up_nobody_and_lets_none_through_that_is_ahead() {
        let behind = NOW - 10 * YEAR;
        assert_eq!(time(3, behind, &[NOW, NOW + 5], NOW - 9), NOW);
        assert_eq!(time(3, behind, &[NOW, NOW + YEAR], NOW - 9), NOW);
        assert_eq!(time(3, NOW + YEAR, &[behind], NOW - 9), NOW - 9, "with the third away, time stands still");
        assert_eq!(time(3, behind, &[NOW], NOW - 9), NOW - 9);
    }

    #[test]
    fn catalog_time_stands_still_while_too_few_clocks_are_known() {
        assert_eq!(time(3, NOW + YEAR, &[], NOW), NOW);
        let clocks = Clocks::default();
        let voters = [BTreeSet::from([1, 2, 3])];
        clocks.told(2, WallMillis(NOW + YEAR), at(0));
        let own = (1, WallMillis(NOW + YEAR));
        assert_eq!(clocks.reached(&voters, own, at(11)), None, "what was told is too old");
        // Between two sets of voters, both must have reached it.
        clocks.told(2, WallMillis(NOW + 7), at(11));
        let joint = [BTreeSet::from([1]), BTreeSet::from([1, 2, 3])];
        assert_eq!(clocks.reached(&joint, own, at(12)), Some(WallMillis(NOW + 7)));
    }

    #[test]
    fn who_is_astray_is_told_by_the_others() {
        let clocks = Clocks::default();
        clocks.told(2, WallMillis(NOW), at(0));
        clocks.told(3, WallMillis(NOW + 1_000), at(1));
        let told: Vec<_> = clocks
            .offsets((1, WallMillis(NOW + YEAR)), at(2))
            .into_iter()
            .map(|one| (one.node.0, one.ahead_ms, one.agreed))
            .collect();
        assert_eq!(told, vec![(1, i64::try_from(YEAR - 2_000).expect("small"), true), (2, 0, true), (3, 0, true)]);
        // Of two that differ nobody knows which one is right.
        let clocks = Clocks::default();
        clocks.told(2, WallMillis(NOW), at(2));
        assert!(clocks.offsets((1, WallMillis(NOW + YEAR)), at(2)).iter().all(|one| !one.agreed));
    }
}
