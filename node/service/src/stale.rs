//! Prevents garbage collection from deleting a stale shard copy that a relocation is about to
//! reference.
//!
//! A copy is *stale* if the catalog places its shard on another volume. Repair or rebalancing (the
//! *mover*) can still adopt such a copy: the mover writes the shard to this volume, the volume
//! confirms that the existing copy is durable, and the mover commits a `Relocate` command that
//! references it. If the copy were deleted between the confirmation and the commit, the catalog
//! would reference a volume that does not store the shard. The protocol below rules this out for
//! arbitrary process pauses and message delays.
//!
//! # Protocol
//!
//! Let `W` be `RELOCATE_WINDOW_MILLIS`. A mover reads catalog time `T` before it sends the write.
//! Its `Relocate` command carries `not_after ≤ T + W`, and the state machine rejects the command
//! once catalog time exceeds `not_after`.
//!
//! 1. The garbage collector starts to *watch* the copy. It then performs a linearizable read, which
//!    shows that the copy is stale at catalog time `C`.
//! 2. Any request to write that shard to this volume ends the watch. This happens in the same
//!    process, before the write reaches the volume.
//! 3. A second linearizable read shows that the copy is still stale at catalog time `C' > C + W`.
//!    If the copy is also still watched, the collector marks it as *deleting* and queues the
//!    deletion, all under the tracker's lock. Writes of the shard are rejected until the deletion
//!    completes.
//!
//! # Safety argument
//!
//! Consider any relocation that references the copy, and the moment at which the mover's write
//! reached this volume.
//!
//! - **Before step 1.** The mover read `T` before the linearizable read of step 1 began, and
//!   catalog time never decreases, so `T ≤ C` and `not_after ≤ C + W < C'`. If the relocation is
//!   applied before the read of step 3, that read shows that the copy is no longer stale. If it is
//!   applied later, it is rejected.
//! - **Between steps 1 and 3.** The write ends the watch, so the copy is not deleted.
//! - **After step 3.** The write is rejected until the deletion completes. A retry then stores the
//!   shard again.
//!
//! The argument relies only on catalog time and on the order of events within this process. A crash
//! discards all watches, which only delays deletion.
//!
//! Only a relocation can add a reference to a stale copy. A commit cannot: a copy is stale only if
//! its write already has a live record, and a write ID is committed at most once, even if the
//! commit is proposed again. A copy that a write left on a slow volume before choosing another is
//! therefore handled like a copy left by a move. If its data arrives only after a collection pass,
//! a later pass deletes it.
//!
//! # Invariants
//!
//! Each volume keeps at most [`WATCHED_MAX`] watches, in addition to those of the page being
//! checked. Copies that do not fit wait for a later pass.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{ids::WallMillis, limits::RELOCATE_WINDOW_MILLIS, shard::ShardId};
use parking_lot::{Mutex, MutexGuard};

/// The maximum number of stale copies that are watched per volume. Each takes 48 bytes.
pub const WATCHED_MAX: usize = 100_000;

#[derive(Debug, Default)]
struct TrackerState {
    /// The watched copies. The value is the catalog time of the first linearizable read that found
    /// the copy stale, or `None` until that read completes.
    watched: BTreeMap<ShardId, Option<WallMillis>>,
    /// The copies whose deletion is in progress.
    deleting: BTreeSet<ShardId>,
}

/// Tracks the stale copies on one volume. See the [module documentation](self) for the protocol.
#[derive(Debug, Default)]
pub struct StaleCopyTracker(Mutex<TrackerState>);

impl StaleCopyTracker {
    fn lock(&self) -> MutexGuard<'_, TrackerState> {
        self.0.lock()
    }

    /// Ends the watch on `shard` (step 2). Must be called before a write of the shard reaches the
    /// volume.
    ///
    /// Returns `false` if the shard is being deleted, in which case the caller must reject the
    /// write.
    #[must_use]
    pub fn admit_write(&self, shard: ShardId) -> bool {
        let mut state = self.lock();
        if state.watched.remove(&shard).is_some() {
            pacsvault_model::sometimes!("recovery: stale copy rewritten before garbage collection");
        }
        !state.deleting.contains(&shard)
    }

    /// Returns whether any copy has been found stale but has not been deleted yet.
    pub fn has_pending_copies(&self) -> bool {
        self.lock().watched.values().any(Option::is_some)
    }

    /// Returns whether `shard` has been found stale, and will be deleted unless it is written again.
    pub fn is_condemned(&self, shard: ShardId) -> bool {
        let state = self.lock();
        state.watched.get(&shard).is_some_and(Option::is_some) || state.deleting.contains(&shard)
    }

    /// Ends the watch on a copy that must be kept for now.
    pub fn unwatch(&self, shard: ShardId) {
        self.lock().watched.remove(&shard);
    }

    /// Starts to watch `shards` (step 1). Must be called before the linearizable read that
    /// classifies them.
    pub fn watch(&self, shards: &[ShardId]) {
        let mut state = self.lock();
        for shard in shards {
            state.watched.entry(*shard).or_insert(None);
        }
    }

    /// Records the result of a linearizable read at catalog time `now`. The read checked `shards`,
    /// and `stale` is the subset that it found stale.
    ///
    /// Returns the copies that have been stale and watched for longer than the relocation window,
    /// so that no pending relocation can adopt them.
    pub fn record_check(
        &self,
        shards: &[ShardId],
        stale: &BTreeSet<ShardId>,
        now: WallMillis,
    ) -> Vec<ShardId> {
        let mut state = self.lock();
        let mut deletable = Vec::new();
        for shard in shards {
            if !stale.contains(shard) {
                state.watched.remove(shard);
                continue;
            }
            let Some(stale_since) = state.watched.get_mut(shard) else {
                continue;
            };
            let stale_since = *stale_since.get_or_insert(now);
            if now.0 > stale_since.0.saturating_add(RELOCATE_WINDOW_MILLIS) {
                deletable.push(*shard);
            }
        }
        while state.watched.len() > WATCHED_MAX {
            state.watched.pop_last();
        }
        deletable
    }

    /// Marks each shard in `shards` as being deleted if it is still watched (step 3). Returns the
    /// marked shards and the result of `delete`.
    ///
    /// `delete` is called with these shards while the lock is held, and must queue their deletion.
    /// Pass the returned shards to [`Self::finish_deletion`] when the deletion has ended.
    pub fn begin_deletion<T>(
        &self,
        shards: &[ShardId],
        delete: impl FnOnce(Vec<ShardId>) -> T,
    ) -> (Vec<ShardId>, T) {
        let mut state = self.lock();
        let deleting: Vec<ShardId> = shards
            .iter()
            .copied()
            .filter(|shard| state.watched.remove(shard).is_some())
            .collect();
        state.deleting.extend(&deleting);
        let deletion = delete(deleting.clone());
        (deleting, deletion)
    }

    /// Allows writes of these shards again after their deletion has ended.
    pub fn finish_deletion(&self, deleting: &[ShardId]) {
        let mut state = self.lock();
        for shard in deleting {
            state.deleting.remove(shard);
        }
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::{ShardIndex, StripeIndex, WriteId};

    use super::*;

    const NOW: WallMillis = WallMillis(1_000_000);
    const AFTER_WINDOW: WallMillis = WallMillis(NOW.0 + RELOCATE_WINDOW_MILLIS + 1);

    fn shard(number: u128) -> ShardId {
        ShardId {
            write_id: WriteId::new(NOW, number),
            stripe: StripeIndex(0),
            shard: ShardIndex(0),
        }
    }

    /// Simulates a collection pass that finds all of `shards` stale, and returns those that can be
    /// deleted.
    fn run_pass(tracker: &StaleCopyTracker, shards: &[ShardId], now: WallMillis) -> Vec<ShardId> {
        tracker.watch(shards);
        tracker.record_check(shards, &shards.iter().copied().collect(), now)
    }

    #[test]
    fn copy_is_deletable_only_after_relocation_window() {
        let tracker = StaleCopyTracker::default();
        assert!(run_pass(&tracker, &[shard(1)], NOW).is_empty());
        assert!(
            run_pass(&tracker, &[shard(1)], WallMillis(AFTER_WINDOW.0 - 1)).is_empty(),
            "a relocation can still be applied at the end of the window"
        );
        assert_eq!(run_pass(&tracker, &[shard(1)], AFTER_WINDOW), [shard(1)]);
    }

    #[test]
    fn write_ends_watch_at_every_step() {
        let tracker = StaleCopyTracker::default();
        assert!(run_pass(&tracker, &[shard(1)], NOW).is_empty());
        assert!(tracker.admit_write(shard(1)));
        assert!(
            run_pass(&tracker, &[shard(1)], AFTER_WINDOW).is_empty(),
            "the window restarts"
        );
        // A write arrives between the start of the watch and the result of the read. The mover may
        // have read a later catalog time than that read returns.
        tracker.watch(&[shard(2)]);
        assert!(tracker.admit_write(shard(2)));
        assert!(
            tracker
                .record_check(&[shard(2)], &BTreeSet::from([shard(2)]), NOW)
                .is_empty()
        );
        assert!(run_pass(&tracker, &[shard(2)], AFTER_WINDOW).is_empty());
        // A write arrives after the copy became deletable, but before its deletion begins.
        let later = WallMillis(AFTER_WINDOW.0 + RELOCATE_WINDOW_MILLIS + 1);
        assert_eq!(run_pass(&tracker, &[shard(1)], later), [shard(1)]);
        assert!(tracker.admit_write(shard(1)));
        assert!(
            tracker
                .begin_deletion(&[shard(1)], |deleting| deleting)
                .1
                .is_empty()
        );
    }

    #[test]
    fn write_is_rejected_during_deletion() {
        let tracker = StaleCopyTracker::default();
        run_pass(&tracker, &[shard(1)], NOW);
        run_pass(&tracker, &[shard(1)], AFTER_WINDOW);
        let (deleting, queued) = tracker.begin_deletion(&[shard(1)], |deleting| deleting.len());
        assert_eq!((deleting.as_slice(), queued), ([shard(1)].as_slice(), 1));
        assert!(!tracker.admit_write(shard(1)));
        tracker.finish_deletion(&deleting);
        assert!(tracker.admit_write(shard(1)));
    }

    #[test]
    fn watch_ends_when_copy_is_no_longer_stale() {
        let tracker = StaleCopyTracker::default();
        run_pass(&tracker, &[shard(1)], NOW);
        tracker.watch(&[shard(1)]);
        assert!(
            tracker
                .record_check(&[shard(1)], &BTreeSet::new(), NOW)
                .is_empty()
        );
        assert!(
            run_pass(&tracker, &[shard(1)], AFTER_WINDOW).is_empty(),
            "the copy was not stale for the entire window"
        );
    }

    #[test]
    fn number_of_watches_is_bounded() {
        let tracker = StaleCopyTracker::default();
        let shards: Vec<ShardId> = (0..=WATCHED_MAX as u128).map(shard).collect();
        run_pass(&tracker, &shards, NOW);
        assert!(tracker.lock().watched.len() <= WATCHED_MAX);
    }
}
