//! Which followers a write or a read waits for. The others get their entries a little later, many at a time.
//!
//! A commit needs a majority, so the fastest followers decide how long it takes. Each further one costs a message, a sync and an apply
//! for each entry, and gains nothing. Source: the "thrifty" mode of Moraru, Andersen and Kaminsky, SOSP 2013, §6.
//!
//! **Invariants.** Nothing here decides what is sent, only when. A wrong judgement costs [`crate::replicate::LAG`] and no more.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pacsvault_ports::env::MonoTime;

/// Where a reader has waited for an entry, others are expected for so long.
const READERS_FOR: Duration = Duration::from_millis(500);
/// The newest answer counts for one in so many parts of how long answers take.
const SMOOTHING: u32 = 8;

/// Who waits for a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// Readers at that node: it needs entries and commits at once.
    Readers,
    /// Writers: it is one of the fastest majority, and needs entries at once.
    Writers,
    /// Nobody.
    Nobody,
}

#[derive(Default)]
struct Follower {
    /// How long it takes to answer entries; `None` before the first answer, and after a failure.
    takes: Option<Duration>,
    /// When the oldest entries were sent that it has not answered.
    owes_since: Option<MonoTime>,
    readers_until: MonoTime,
}

impl Follower {
    /// One that has fallen silent gets slower with every moment.
    fn slowness(&self, now: MonoTime) -> Duration {
        let owes_for = self.owes_since.map_or(Duration::ZERO, |since| now.0.saturating_sub(since.0));
        self.takes.unwrap_or(Duration::MAX).max(owes_for)
    }
}

/// What a leader knows of its followers' pace, by replica id.
#[derive(Default)]
pub(crate) struct Followers {
    /// With the leader; empty unless this node leads.
    voters: BTreeSet<u64>,
    all: BTreeMap<u64, Follower>,
}

impl Followers {
    /// The voters that this node leads.
    pub(crate) fn voters(&self) -> &BTreeSet<u64> {
        &self.voters
    }

    /// This node leads these voters. With other voters, everybody is measured anew.
    pub(crate) fn lead(&mut self, voters: BTreeSet<u64>) {
        if voters != self.voters {
            *self = Self { voters, all: BTreeMap::new() };
        }
    }

    /// The oldest entries that `id` has not answered were sent then.
    pub(crate) fn owes(&mut self, id: u64, since: Option<MonoTime>) {
        self.all.entry(id).or_default().owes_since = since;
    }

    /// `id` has made entries durable in this time.
    pub(crate) fn answered(&mut self, id: u64, took: Duration) {
        let takes = &mut self.all.entry(id).or_default().takes;
        *takes = Some(takes.map_or(took, |before| (before * (SMOOTHING - 1) + took) / SMOOTHING));
    }

    /// `id` has not taken entries.
    pub(crate) fn failed(&mut self, id: u64) {
        self.all.remove(&id);
    }

    /// A reader at `id` has waited for an entry.
    pub(crate) fn has_readers(&mut self, id: u64, now: MonoTime) {
        self.all.entry(id).or_default().readers_until = MonoTime(now.0 + READERS_FOR);
    }

    /// Who waits for `id`.
    pub(crate) fn waiter(&self, id: u64, now: MonoTime) -> Waiter {
        let Some(follower) = self.all.get(&id) else { return Waiter::Writers };
        if now < follower.readers_until {
            return Waiter::Readers;
        }
        let own = (follower.slowness(now), id);
        let voters = self.all.iter().filter(|(other, _)| self.voters.contains(other));
        let faster = voters.filter(|(other, follower)| (follower.slowness(now), **other) < own).count();
        // The leader is the rest of the majority.
        let is_needed = self.voters.contains(&id) && faster < self.voters.len() / 2;
        if is_needed || self.voters.is_empty() { Waiter::Writers } else { Waiter::Nobody }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> MonoTime {
        MonoTime(Duration::from_millis(millis))
    }

    /// Leader 1, voters 2 to 5 that are ever slower, and the fastest of all as a learner.
    fn measured() -> Followers {
        let mut followers = Followers::default();
        followers.lead((1..=5).collect());
        for (id, millis) in [(2, 2), (3, 3), (4, 4), (5, 5), (6, 1)] {
            followers.answered(id, Duration::from_millis(millis));
        }
        followers
    }

    fn awaited(followers: &Followers, now: MonoTime) -> Vec<u64> {
        (2..=6).filter(|id| followers.waiter(*id, now) != Waiter::Nobody).collect()
    }

    #[test]
    fn the_next_voter_takes_the_place_of_one_that_falls_silent_or_fails() {
        let mut followers = measured();
        followers.owes(2, Some(at(100)));
        assert_eq!(awaited(&followers, at(101)), [2, 3]);
        assert_eq!(awaited(&followers, at(110)), [3, 4]);
        followers.failed(3);
        followers.owes(3, Some(at(110)));
        assert_eq!(awaited(&followers, at(110)), [4, 5]);
    }

    #[test]
    fn readers_count_for_a_while() {
        let mut followers = measured();
        followers.has_readers(6, at(0));
        assert_eq!(followers.waiter(6, at(1)), Waiter::Readers);
        assert_eq!(followers.waiter(6, MonoTime(READERS_FOR)), Waiter::Nobody);
    }
}
