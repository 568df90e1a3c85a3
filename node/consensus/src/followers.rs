//! Tracks which followers a write or a read is waiting for. The other followers receive their
//! entries slightly later, in larger batches.
//!
//! A commit needs only a majority, so the fastest followers determine its latency. Sending each
//! entry immediately to any further follower costs a message, a sync and an apply without speeding
//! up the commit. This is the "thrifty" mode of Moraru, Andersen and Kaminsky, SOSP 2013, §6.
//!
//! Learners are never part of a majority, and a large cluster consists mostly of them. Their batches
//! grow with their number, and they receive few of the heartbeats that confirm reads.
//!
//! # Invariants
//!
//! This module changes the timing of appends, but never which entries a follower receives. A wrong
//! estimate delays a follower by at most [`Followers::batch_delay`].

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pacsvault_ports::env::MonoTime;

/// How long entries and commit updates may be delayed for a follower when no request is waiting for
/// them.
pub(crate) const BATCH_DELAY: Duration = Duration::from_millis(25);
/// The delay for a learner is one [`BATCH_DELAY`] for each group of this many learners.
const LEARNERS_PER_DELAY: usize = 3;
const LEARNER_DELAYS_MAX: usize = 8;
/// After a reader has waited for an entry on a follower, the leader assumes for this long that more
/// readers will wait there.
pub(crate) const READER_WINDOW: Duration = Duration::from_millis(500);
/// The newest sample has a weight of `1 / SMOOTHING` in the moving average of a follower's latency.
const SMOOTHING: u32 = 8;

/// The kind of request that is waiting for a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// Readers on the follower's node are waiting. It needs entries and commit updates immediately.
    Readers,
    /// The follower is in the fastest majority, so writers are waiting. It needs entries
    /// immediately.
    Writers,
    /// No request is waiting, so entries can be batched.
    Idle,
}

#[derive(Default)]
struct Follower {
    /// The average append latency. `None` before the first response and after a failure.
    latency: Option<Duration>,
    /// When the oldest unacknowledged entries were sent.
    unacked_since: Option<MonoTime>,
    readers_until: MonoTime,
}

impl Follower {
    /// Returns the average latency or the age of the oldest unacknowledged append, whichever is
    /// greater. An unresponsive follower therefore drops out of the fastest majority.
    fn effective_latency(&self, now: MonoTime) -> Duration {
        let unacked_for = self
            .unacked_since
            .map_or(Duration::ZERO, |since| now.0.saturating_sub(since.0));
        self.latency.unwrap_or(Duration::MAX).max(unacked_for)
    }
}

/// The leader's latency estimates for its followers, by replica ID.
#[derive(Default)]
pub(crate) struct Followers {
    /// The voters, including the leader. Empty unless this node is the leader.
    voters: BTreeSet<u64>,
    by_id: BTreeMap<u64, Follower>,
}

impl Followers {
    pub(crate) fn voters(&self) -> &BTreeSet<u64> {
        &self.voters
    }

    /// Sets the voters that this node leads. A change discards all measurements.
    pub(crate) fn set_voters(&mut self, voters: BTreeSet<u64>) {
        if voters != self.voters {
            *self = Self {
                voters,
                ..Self::default()
            };
        }
    }

    pub(crate) fn is_learner(&self, id: u64) -> bool {
        !self.voters.is_empty() && !self.voters.contains(&id)
    }

    /// Returns the time between two appends to `id` while no request is waiting for it.
    pub(crate) fn batch_delay(&self, id: u64) -> Duration {
        if !self.is_learner(id) {
            return BATCH_DELAY;
        }
        let learners = self.by_id.keys().filter(|id| self.is_learner(**id));
        let delays = (learners.count() / LEARNERS_PER_DELAY).clamp(1, LEARNER_DELAYS_MAX);
        BATCH_DELAY * u32::try_from(delays).unwrap_or(1)
    }

    /// Records when the oldest entries that `id` has not acknowledged were sent.
    pub(crate) fn set_unacked_since(&mut self, id: u64, since: Option<MonoTime>) {
        self.by_id.entry(id).or_default().unacked_since = since;
    }

    /// Records how long `id` took to make an append durable.
    pub(crate) fn record_latency(&mut self, id: u64, sample: Duration) {
        let latency = &mut self.by_id.entry(id).or_default().latency;
        *latency = Some(latency.map_or(sample, |average| {
            (average * (SMOOTHING - 1) + sample) / SMOOTHING
        }));
    }

    /// Records that an append to `id` failed.
    pub(crate) fn record_failure(&mut self, id: u64) {
        self.by_id.remove(&id);
    }

    /// Records that a reader on `id` had to wait for an entry.
    pub(crate) fn record_reader(&mut self, id: u64, now: MonoTime) {
        self.by_id.entry(id).or_default().readers_until = MonoTime(now.0 + READER_WINDOW);
    }

    /// Returns the kind of request that is waiting for `id`.
    pub(crate) fn waiter(&self, id: u64, now: MonoTime) -> Waiter {
        let Some(follower) = self.by_id.get(&id) else {
            return Waiter::Writers;
        };
        if now < follower.readers_until {
            return Waiter::Readers;
        }
        let follower_rank = (follower.effective_latency(now), id);
        let voters = self
            .by_id
            .iter()
            .filter(|(other, _)| self.voters.contains(other));
        let faster_count = voters
            .filter(|(other, follower)| (follower.effective_latency(now), **other) < follower_rank)
            .count();
        // The leader itself completes the majority.
        let is_needed = self.voters.contains(&id) && faster_count < self.voters.len() / 2;
        if is_needed || self.voters.is_empty() {
            Waiter::Writers
        } else {
            Waiter::Idle
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> MonoTime {
        MonoTime(Duration::from_millis(millis))
    }

    /// Returns leader 1 with voters 2 to 5 in order of increasing latency, and learner 6, which is
    /// the fastest.
    fn measured_followers() -> Followers {
        let mut followers = Followers::default();
        followers.set_voters((1..=5).collect());
        for (id, millis) in [(2, 2), (3, 3), (4, 4), (5, 5), (6, 1)] {
            followers.record_latency(id, Duration::from_millis(millis));
        }
        followers
    }

    fn awaited_followers(followers: &Followers, now: MonoTime) -> Vec<u64> {
        (2..=6)
            .filter(|id| followers.waiter(*id, now) != Waiter::Idle)
            .collect()
    }

    #[test]
    fn next_fastest_voter_replaces_unresponsive_voter() {
        let mut followers = measured_followers();
        followers.set_unacked_since(2, Some(at(100)));
        assert_eq!(awaited_followers(&followers, at(101)), [2, 3]);
        assert_eq!(awaited_followers(&followers, at(110)), [3, 4]);
        followers.record_failure(3);
        followers.set_unacked_since(3, Some(at(110)));
        assert_eq!(awaited_followers(&followers, at(110)), [4, 5]);
    }

    #[test]
    fn reader_priority_expires() {
        let mut followers = measured_followers();
        followers.record_reader(6, at(0));
        assert_eq!(followers.waiter(6, at(1)), Waiter::Readers);
        assert_eq!(followers.waiter(6, MonoTime(READER_WINDOW)), Waiter::Idle);
    }
}
