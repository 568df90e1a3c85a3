//! Tracks each member's match index, which here means the last committed entry that the member is
//! known to have stored. Match indexes reveal rollbacks, which a replica cannot detect on its own.
//!
//! Every Raft request carries the sender's match index for the receiver, and the sender's last log
//! index. A process's first message to a peer requests the peer's match index for the sender
//! ([`crate::network::Network::check_rollback`]).
//!
//! # Invariants
//!
//! - A recorded entry was acknowledged by the replica *and* committed. Raft never truncates such
//!   entries, so a replica that has lost nothing is never rejected.
//! - The leader establishes the match indexes and shares them with its followers, so that the next
//!   leader and every candidate also have them. Each replica persists them within two seconds
//!   ([`MatchIndexes::take_unsaved`]), so they survive a restart.
//! - A match index never decreases, because a replica ID permanently identifies one log
//!   ([`crate::identity`]).

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::ids::NodeId;
use pacsvault_ports::env::MonoTime;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    messages::{MatchIndexRow, MatchIndexesRow},
    types::{LogId, log_id, node_of},
};

#[derive(Debug, Clone, Copy, Default)]
struct ReplicaProgress {
    /// The last entry that is known to be both committed and durable on the replica.
    matched: Option<LogId>,
    /// The term of the leader that received the latest acknowledgment, and the last entry that the
    /// acknowledgment covered.
    acknowledged: Option<(u64, LogId)>,
    /// When a snapshot transfer to the replica last made progress.
    snapshot_progress_at: Option<MonoTime>,
}

impl ReplicaProgress {
    fn advance(&mut self, up_to: LogId) {
        if self
            .matched
            .is_none_or(|previous| previous.index < up_to.index)
        {
            self.matched = Some(up_to);
        }
    }
}

/// The match indexes and rollback reports of all replicas.
#[derive(Default)]
pub(crate) struct MatchIndexes {
    replicas: Mutex<BTreeMap<u64, ReplicaProgress>>,
    /// The next replica ID of each node that reported a rollback. The entry is removed once a
    /// replica of that node participates again, for example because its current disk was restored.
    rolled_back: Mutex<BTreeMap<NodeId, u64>>,
    saved: Mutex<MatchIndexesRow>,
}

impl MatchIndexes {
    /// Restores the match indexes that an earlier run of this process persisted.
    pub(crate) fn from_row(saved: MatchIndexesRow) -> Self {
        let indexes = Self::default();
        indexes.merge(&saved.replicas);
        *indexes.saved.lock() = saved;
        indexes
    }

    fn replicas(&self) -> MutexGuard<'_, BTreeMap<u64, ReplicaProgress>> {
        self.replicas.lock()
    }

    /// Returns the last committed entry that replica `id` is known to store.
    pub(crate) fn matched(&self, id: u64) -> Option<LogId> {
        self.replicas().get(&id)?.matched
    }

    /// Records that the leader of `term` has committed up to `committed`. This advances the match
    /// index of `id` only over entries that it acknowledged in the same term.
    pub(crate) fn record_commit(&self, id: u64, term: u64, committed: LogId) {
        let mut replicas = self.replicas();
        let progress = replicas.entry(id).or_default();
        if let Some((_, up_to)) = progress
            .acknowledged
            .filter(|(acked_term, _)| *acked_term == term)
        {
            progress.advance(if up_to.index < committed.index {
                up_to
            } else {
                committed
            });
        }
    }

    /// Records that `id` has durably stored the log of the leader of `term` through `up_to`.
    pub(crate) fn record_ack(&self, id: u64, term: u64, up_to: LogId) {
        let mut replicas = self.replicas();
        let progress = replicas.entry(id).or_default();
        if progress
            .acknowledged
            .is_none_or(|(acked_term, previous)| acked_term != term || previous.index < up_to.index)
        {
            progress.acknowledged = Some((term, up_to));
        }
    }

    /// Returns the newest replica ID that is known to have participated for the same node as `id`.
    pub(crate) fn latest_replica_id(&self, id: u64) -> u64 {
        // A node's later replica IDs are greater and share the lower 32 bits. There are few
        // replicas, so a scan is cheap.
        self.replicas()
            .keys()
            .copied()
            .filter(|other| node_of(*other) == node_of(id))
            .fold(id, u64::max)
    }

    fn rolled_back(&self) -> MutexGuard<'_, BTreeMap<NodeId, u64>> {
        self.rolled_back.lock()
    }

    /// Records that a node reported a rollback and will continue as replica `next`.
    pub(crate) fn record_rollback(&self, next: u64) {
        self.rolled_back().insert(node_of(next), next);
    }

    /// Records that replica `id` is participating, which cancels its node's rollback report.
    pub(crate) fn clear_rollback(&self, id: u64) {
        self.rolled_back().remove(&node_of(id));
    }

    /// Returns the replica ID under which the node of `id` should be a member. This is `id` unless
    /// the node was rolled back.
    pub(crate) fn next_replica_id(&self, id: u64) -> u64 {
        self.rolled_back()
            .get(&node_of(id))
            .copied()
            .unwrap_or(id)
            .max(self.latest_replica_id(id))
    }

    pub(crate) fn record_snapshot_progress(&self, id: u64, now: MonoTime) {
        self.replicas().entry(id).or_default().snapshot_progress_at = Some(now);
    }

    /// Returns whether a snapshot transfer to `id` has made progress `within` the given time.
    pub(crate) fn is_receiving_snapshot(&self, id: u64, now: MonoTime, within: Duration) -> bool {
        let last_progress = self
            .replicas()
            .get(&id)
            .and_then(|progress| progress.snapshot_progress_at);
        last_progress.is_some_and(|progress_at| now.0.saturating_sub(progress_at.0) <= within)
    }

    /// Returns the match indexes of the replicas that `include` selects.
    pub(crate) fn export(&self, include: impl Fn(u64) -> bool) -> Vec<MatchIndexRow> {
        self.replicas()
            .iter()
            .filter(|(id, _)| include(**id))
            .map(|(id, progress)| MatchIndexRow::new(*id, progress.matched))
            .collect()
    }

    /// Merges match indexes from a trusted source: the current leader or the local store.
    pub(crate) fn merge(&self, records: &[MatchIndexRow]) {
        let mut replicas = self.replicas();
        for record in records {
            let progress = replicas.entry(record.replica_id).or_default();
            if record.term > 0 {
                progress.advance(log_id(record.term, record.index));
            }
        }
    }

    /// Returns all match indexes if they have changed since the last call. The caller must persist
    /// them.
    pub(crate) fn take_unsaved(&self) -> Option<MatchIndexesRow> {
        let current = MatchIndexesRow {
            replicas: self.export(|_| true),
        };
        let mut saved = self.saved.lock();
        (*saved != current).then(|| {
            saved.clone_from(&current);
            current
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn match_index_covers_only_committed_acknowledged_entries() {
        let indexes = MatchIndexes::default();
        indexes.record_ack(2, 5, log_id(5, 100));
        assert_eq!(
            indexes.matched(2),
            None,
            "not committed: another leader may truncate it"
        );
        indexes.record_commit(2, 5, log_id(4, 98));
        assert_eq!(indexes.matched(2), Some(log_id(4, 98)));
        // The next leader has different entries at 99 and 100, which an acknowledgment from the
        // previous term does not cover.
        indexes.record_commit(2, 6, log_id(6, 120));
        assert_eq!(indexes.matched(2), Some(log_id(4, 98)));
        indexes.record_ack(2, 6, log_id(6, 99));
        indexes.record_commit(2, 6, log_id(6, 120));
        assert_eq!(indexes.matched(2), Some(log_id(6, 99)));
    }

    #[test]
    fn match_index_never_decreases() {
        let indexes = MatchIndexes::default();
        indexes.merge(&[
            MatchIndexRow::new(2, Some(log_id(1, 40))),
            MatchIndexRow::new(3, Some(log_id(1, 50))),
        ]);
        // A rolled-back replica reports lower match indexes for the others.
        indexes.merge(&[
            MatchIndexRow::new(2, Some(log_id(1, 7))),
            MatchIndexRow::new(3, None),
        ]);
        assert_eq!(
            (indexes.matched(2), indexes.matched(3)),
            (Some(log_id(1, 40)), Some(log_id(1, 50)))
        );
    }

    #[test]
    fn replica_ids_follow_rollback_reports_and_survive_restart() {
        let indexes = MatchIndexes::default();
        indexes.merge(&[
            MatchIndexRow::new(2, Some(log_id(1, 40))),
            MatchIndexRow::new(3, Some(log_id(1, 50))),
        ]);
        let new_id = 3 | 1 << 52;
        indexes.record_rollback(new_id);
        assert_eq!(
            (indexes.next_replica_id(3), indexes.latest_replica_id(3)),
            (new_id, 3),
            "the old replica may still recover"
        );
        indexes.clear_rollback(3);
        assert_eq!(indexes.next_replica_id(3), 3);
        indexes.merge(&[MatchIndexRow::new(new_id, None)]);
        assert_eq!(
            (
                indexes.latest_replica_id(3),
                indexes.latest_replica_id(new_id),
                indexes.latest_replica_id(2)
            ),
            (new_id, new_id, 2)
        );
        indexes.record_rollback(3 | 2 << 52);
        assert_eq!(
            (indexes.next_replica_id(3), indexes.next_replica_id(new_id)),
            (3 | 2 << 52, 3 | 2 << 52),
            "rolled back a second time"
        );
        let saved = indexes.take_unsaved().expect("there are unsaved changes");
        assert_eq!(indexes.take_unsaved(), None);
        let restored = MatchIndexes::from_row(saved);
        assert_eq!(
            (
                restored.matched(3),
                restored.latest_replica_id(3),
                restored.take_unsaved()
            ),
            (Some(log_id(1, 50)), new_id, None)
        );
    }
}
