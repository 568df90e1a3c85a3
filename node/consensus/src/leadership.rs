//! Selects the best leader. The decision is a pure function of the leader's view of the voters.
//!
//! # Invariants
//!
//! Leadership moves only to a caught-up voter that is strictly better than the current leader. The
//! criteria are, in order:
//!
//! 1. The node is up and not draining, and its site is not behind an impaired link.
//! 2. It reaches a strict superset of the members that the leader reaches.
//! 3. It reaches the same members, and its clock agrees with the majority.
//! 4. It is equal in all of the above, and is a storage node in the preferred site.
//! 5. It is equal in all of the above, and is a storage node while the leader is a witness. A
//!    witness has no keyring, and rejects the commands that weaken the protection of data.
//!
//! Two nodes that see the same layout and connectivity therefore never pass leadership back and
//! forth. A transfer waits until its reason has persisted for a while, and waits longer after a
//! failed transfer.
//!
//! # Why connectivity matters
//!
//! The leader decides which nodes are down. If two sites lose contact and the leader is in one of
//! them, the nodes in the other site are marked down, and the clients in that site cannot write. If
//! the leader is in a third site that can reach both sites, no node is marked down.

use std::{collections::BTreeSet, time::Duration};

use pacsvault_model::{
    ids::{NodeId, SiteName},
    layout::{Node, NodeState},
};
use pacsvault_ports::{env::MonoTime, retry::RetryPolicy};

/// The longest backoff after failed transfers, as a multiple of the settle time (how long the
/// choice of a successor must be stable before a transfer).
const BACKOFF_FACTOR_MAX: u32 = 32;

/// A voter, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeaderCandidate {
    pub(crate) node: NodeId,
    pub(crate) site: SiteName,
    /// Whether the node meets criterion 1.
    pub(crate) eligible: bool,
    /// Whether the node was removed from the layout and must step down without delay.
    pub(crate) removed: bool,
    /// Whether the node has been in contact and caught up for some time.
    pub(crate) healthy: bool,
    /// Whether the node's clock agrees with the majority.
    pub(crate) clock_in_sync: bool,
    /// Whether the node stores shards on disks.
    pub(crate) is_storage_node: bool,
    /// The members that the node can reach, including itself. `None` if it was not probed or did
    /// not respond.
    pub(crate) reachable: Option<BTreeSet<NodeId>>,
}

impl LeaderCandidate {
    pub(crate) fn new(node: &Node, healthy: bool, reachable: Option<BTreeSet<NodeId>>) -> Self {
        Self {
            node: node.id,
            site: node.site.clone(),
            eligible: node.state == NodeState::Up && !node.draining,
            removed: node.state == NodeState::Removed,
            healthy,
            clock_in_sync: true,
            is_storage_node: node.roles.storage,
            reachable,
        }
    }

    /// Ranks nodes that reach the same members, by criteria 3 to 5. A greater value is better.
    fn suitability(&self, preferred_site: Option<&SiteName>) -> (bool, bool, bool) {
        let is_preferred =
            self.is_storage_node && preferred_site.is_some_and(|site| *site == self.site);
        (self.clock_in_sync, is_preferred, self.is_storage_node)
    }

    /// Returns whether this node is able to take over from `leader`.
    fn can_take_over(&self, leader: &Self) -> bool {
        // An ineligible node never takes over, even from an ineligible leader.
        self.node != leader.node && self.healthy && !self.removed && self.eligible
    }

    fn is_better_than(&self, leader: &Self, preferred_site: Option<&SiteName>) -> bool {
        if self.eligible != leader.eligible {
            return self.eligible;
        }
        let (Some(own_reach), Some(leader_reach)) = (&self.reachable, &leader.reachable) else {
            return false;
        };
        let rank = |candidate: &Self, reach: &BTreeSet<NodeId>| {
            (reach.len(), candidate.suitability(preferred_site))
        };
        own_reach.is_superset(leader_reach) && rank(self, own_reach) > rank(leader, leader_reach)
    }
}

/// Returns whether another voter would be a better leader because of its clock, site or role,
/// provided that it reaches as many members. If so, the caller probes connectivity to find out.
pub(crate) fn better_leader_exists(
    leader: &LeaderCandidate,
    others: &[LeaderCandidate],
    preferred_site: Option<&SiteName>,
) -> bool {
    let rank = |candidate: &LeaderCandidate| candidate.suitability(preferred_site);
    leader.eligible
        && others
            .iter()
            .any(|candidate| candidate.can_take_over(leader) && rank(candidate) > rank(leader))
}

/// Returns the voter that should replace `leader`, or `None` if no voter is better.
pub(crate) fn best_successor(
    leader: &LeaderCandidate,
    others: &[LeaderCandidate],
    preferred_site: Option<&SiteName>,
) -> Option<NodeId> {
    let is_better = |candidate: &&LeaderCandidate| {
        candidate.can_take_over(leader) && candidate.is_better_than(leader, preferred_site)
    };
    // Among equal candidates, prefer the leader's site, so that clients in that site are affected
    // least.
    let rank = |candidate: &&LeaderCandidate| {
        let reached = candidate.reachable.as_ref().map(BTreeSet::len);
        (
            reached,
            candidate.suitability(preferred_site),
            candidate.site == leader.site,
            std::cmp::Reverse(candidate.node),
        )
    };
    others
        .iter()
        .filter(is_better)
        .max_by_key(rank)
        .map(|candidate| candidate.node)
}

/// Delays a leadership transfer until its target has been stable, and backs off after failures.
#[derive(Debug, Default)]
pub(crate) struct TransferTimer {
    pending: Option<(NodeId, MonoTime)>,
    failures: u32,
    not_before: MonoTime,
}

impl TransferTimer {
    /// Records the current choice of `successor`. Returns it once it has been unchanged for
    /// `settle` and any backoff has expired.
    pub(crate) fn poll(
        &mut self,
        successor: Option<NodeId>,
        now: MonoTime,
        settle: Duration,
    ) -> Option<NodeId> {
        let Some(to) = successor else {
            *self = Self::default();
            return None;
        };
        let since = match self.pending {
            Some((pending, since)) if pending == to => since,
            _ => self.pending.insert((to, now)).1,
        };
        let elapsed = now.0.saturating_sub(since.0);
        (elapsed >= settle && now >= self.not_before).then_some(to)
    }

    /// Returns the number of consecutive failed transfers.
    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Records a failed transfer and starts an exponential backoff.
    pub(crate) fn record_failure(&mut self, now: MonoTime, settle: Duration) {
        let initial = settle.max(Duration::from_secs(1));
        let policy = RetryPolicy::new(initial, initial * BACKOFF_FACTOR_MAX);
        self.failures += 1;
        self.not_before = MonoTime(now.0 + policy.delay(self.failures));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SETTLE: Duration = Duration::from_secs(10);

    fn voter(node: u64, site: &str) -> LeaderCandidate {
        let site = site.parse().expect("a name");
        LeaderCandidate {
            node: NodeId(node),
            site,
            eligible: true,
            removed: false,
            healthy: true,
            clock_in_sync: true,
            is_storage_node: true,
            reachable: None,
        }
    }

    fn with_reach(base: LeaderCandidate, nodes: &[u64]) -> LeaderCandidate {
        LeaderCandidate {
            reachable: Some(nodes.iter().map(|node| NodeId(*node)).collect()),
            ..base
        }
    }

    fn site(name: &str) -> SiteName {
        name.parse().expect("a name")
    }

    #[test]
    fn draining_leader_prefers_successor_in_own_site() {
        let leader = LeaderCandidate {
            eligible: false,
            ..voter(1, "a")
        };
        let others = [
            voter(2, "b"),
            voter(3, "a"),
            LeaderCandidate {
                healthy: false,
                ..voter(4, "a")
            },
        ];
        assert_eq!(best_successor(&leader, &others, None), Some(NodeId(3)));
        assert_eq!(
            best_successor(&leader, &others, Some(&site("b"))),
            Some(NodeId(2))
        );
        assert_eq!(best_successor(&voter(1, "a"), &others, None), None);
    }

    #[test]
    fn leadership_moves_to_best_connected_voter() {
        let leader = with_reach(voter(1, "a"), &[1, 3, 4]);
        let fully_connected = with_reach(voter(3, "c"), &[1, 2, 3, 4]);
        let cut_off_from_leader = with_reach(voter(2, "b"), &[2, 3, 4]);
        let others = [
            cut_off_from_leader.clone(),
            fully_connected.clone(),
            voter(4, "c"),
        ];
        assert_eq!(best_successor(&leader, &others, None), Some(NodeId(3)));
        // The preferred site does not justify worse connectivity, and unknown connectivity does not
        // justify a transfer.
        assert_eq!(
            best_successor(
                &fully_connected,
                &[leader.clone(), cut_off_from_leader.clone()],
                Some(&site("a"))
            ),
            None
        );
        assert!(
            better_leader_exists(
                &fully_connected,
                std::slice::from_ref(&leader),
                Some(&site("a"))
            ) && !better_leader_exists(&leader, &others, Some(&site("a")))
        );
        assert_eq!(
            best_successor(&voter(1, "a"), &[voter(3, "c")], Some(&site("c"))),
            None
        );
        // Neither node reaches a superset of the other's members, so leadership does not move.
        assert_eq!(best_successor(&leader, &[cut_off_from_leader], None), None);
    }

    #[test]
    fn skewed_leader_yields_to_equally_connected_voter() {
        let skewed = |base: LeaderCandidate| LeaderCandidate {
            clock_in_sync: false,
            ..base
        };
        let leader = skewed(with_reach(voter(1, "a"), &[1, 2, 3]));
        let other = with_reach(voter(2, "b"), &[1, 2, 3]);
        assert!(better_leader_exists(
            &leader,
            std::slice::from_ref(&other),
            Some(&site("a"))
        ));
        assert_eq!(
            best_successor(&leader, std::slice::from_ref(&other), Some(&site("a"))),
            Some(NodeId(2))
        );
        assert_eq!(best_successor(&leader, &[skewed(other)], None), None);
        assert_eq!(
            best_successor(&leader, &[with_reach(voter(2, "b"), &[2, 3])], None),
            None,
            "connectivity takes precedence"
        );
    }

    #[test]
    fn witness_yields_to_equally_connected_storage_node() {
        let witness = LeaderCandidate {
            is_storage_node: false,
            ..with_reach(voter(1, "cloud"), &[1, 2, 3])
        };
        let connected = [with_reach(voter(2, "a"), &[1, 2, 3])];
        assert!(better_leader_exists(
            &witness,
            &connected,
            Some(&witness.site)
        ));
        assert_eq!(best_successor(&witness, &connected, None), Some(NodeId(2)));
        let partitioned = [with_reach(voter(2, "a"), &[1, 2])];
        assert_eq!(best_successor(&witness, &partitioned, None), None);
    }

    #[test]
    fn unhealthy_or_ineligible_voter_is_not_chosen() {
        let leader = LeaderCandidate {
            eligible: false,
            ..voter(1, "a")
        };
        let unsuitable = [
            LeaderCandidate {
                healthy: false,
                ..voter(2, "b")
            },
            LeaderCandidate {
                eligible: false,
                ..voter(3, "b")
            },
        ];
        assert_eq!(best_successor(&leader, &unsuitable, Some(&site("b"))), None);
    }

    #[test]
    fn transfer_is_delayed_by_settle_time_and_backoff() {
        let at = |seconds| MonoTime(Duration::from_secs(seconds));
        let mut timer = TransferTimer::default();
        let to = Some(NodeId(2));
        assert_eq!(timer.poll(to, at(0), SETTLE), None);
        assert_eq!(timer.poll(to, at(9), SETTLE), None);
        // A different target, or none, restarts the timer.
        assert_eq!(timer.poll(Some(NodeId(3)), at(10), SETTLE), None);
        assert_eq!(timer.poll(Some(NodeId(3)), at(20), SETTLE), Some(NodeId(3)));
        assert_eq!(timer.poll(None, at(21), SETTLE), None);
        assert_eq!(timer.poll(to, at(22), SETTLE), None);
        assert_eq!(timer.poll(to, at(32), SETTLE), to);
        timer.record_failure(at(32), SETTLE);
        assert_eq!(timer.poll(to, at(41), SETTLE), None);
        assert_eq!(timer.poll(to, at(42), SETTLE), to);
        timer.record_failure(at(42), SETTLE);
        assert_eq!(timer.poll(to, at(61), SETTLE), None);
        assert_eq!(timer.poll(to, at(62), SETTLE), to);
    }

    fn candidates() -> impl Strategy<Value = Vec<LeaderCandidate>> {
        let candidate = (
            0_u8..3,
            any::<bool>(),
            0_u8..8,
            any::<(bool, bool, bool)>(),
            proptest::option::of(0_u8..16),
        )
            .prop_map(|(site_index, is_up, removal_roll, flags, reachable_mask)| {
                let (healthy, clock_in_sync, is_storage_node) = flags;
                let removed = removal_roll == 0;
                let reachable = reachable_mask.map(|mask| {
                    (0..4)
                        .filter(|bit| mask & (1 << bit) != 0)
                        .map(NodeId)
                        .collect()
                });
                LeaderCandidate {
                    eligible: is_up && !removed,
                    removed,
                    healthy,
                    clock_in_sync,
                    is_storage_node,
                    reachable,
                    ..voter(0, ["a", "b", "c"][usize::from(site_index)])
                }
            });
        proptest::collection::vec(candidate, 1..7).prop_map(|mut voters| {
            for (id, candidate) in (1..).zip(&mut voters) {
                candidate.node = NodeId(id);
            }
            voters
        })
    }

    proptest! {
        #[test]
        fn leadership_never_moves_twice_for_one_layout(voters in candidates(), first in 0_usize..7, preferred in 0_usize..4) {
            let leader = &voters[first % voters.len()];
            let preferred = ["a", "b", "c"].get(preferred).map(|name| site(name));
            let Some(to) = best_successor(leader, &voters, preferred.as_ref()) else { return Ok(()) };
            let next = voters.iter().find(|candidate| candidate.node == to).expect("the successor is a candidate");
            prop_assert!(next.eligible && next.healthy && !next.removed && next.node != leader.node);
            prop_assert_eq!(best_successor(next, &voters, preferred.as_ref()), None);
        }
    }
}
