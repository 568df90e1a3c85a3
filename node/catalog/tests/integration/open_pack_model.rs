//! Explores every order of events in the life of one open pack, with the real rule for recovery.
//!
//! The writer may stop or continue at any time, and its requests may arrive late. The leader can
//! change, and can base its decision on responses of any age. Each [`Mistake`] is one that another
//! system has made, and the model must find it.

use std::collections::BTreeSet;

use pacsvault_model::catalog::open_pack::{MemberDecision, ShardStatus, decide_member};

/// The epoch of a volume after any restart. The pack was opened in epoch 0.
const RESTARTED_EPOCH: u64 = 1 << 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mistake {
    /// A volume reports a missing shard without changing its epoch (BookKeeper 2614).
    NoFence,
    /// A volume forgets the change of its epoch when it restarts (BookKeeper 4462).
    FenceForgotten,
    /// A volume that has lost a shard claims that it never arrived (BookKeeper 2612).
    LossReportedAsAbsence,
    /// Recovery waits for every volume (BookKeeper 1067).
    WaitForAll,
    /// A reader reports a miss while the pack is open (Pravega 1907).
    ReadWithoutSeal,
    /// The writer acknowledges a member without its last shard.
    AcknowledgeIncomplete,
    /// The writer closes the pack before its last batch is committed.
    CloseEarly,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Shard {
    /// `Missing`, `Durable` or `Corrupt`.
    stored: ShardStatus,
    /// Whether the writer has learned that the shard is durable in epoch 0.
    is_confirmed: bool,
    /// The last response of the volume to a leader.
    response: ShardStatus,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Member<const VOLUMES: usize> {
    shards: [Shard; VOLUMES],
    is_acknowledged: bool,
    is_committed: bool,
}

/// The erasure code has one parity shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct State<const MEMBERS: usize, const VOLUMES: usize> {
    members: [Member<VOLUMES>; MEMBERS],
    epochs: [u64; VOLUMES],
    /// Whether the writer has stopped acknowledging.
    is_writer_done: bool,
    is_closed: bool,
}

impl<const MEMBERS: usize, const VOLUMES: usize> State<MEMBERS, VOLUMES> {
    fn successors(self, mistake: Option<Mistake>) -> Vec<Self> {
        let mut next = Vec::new();
        let mut step = |change: &dyn Fn(&mut Self)| {
            let mut state = self;
            change(&mut state);
            next.push(state);
        };
        for volume in 0..VOLUMES {
            step(&|state| state.restart(volume, mistake));
            step(&|state| state.query(volume, mistake));
            // A new leader has not queried the volume yet.
            step(&|state| {
                for member in &mut state.members {
                    member.shards[volume].response = ShardStatus::Unreachable;
                }
            });
        }
        for (number, member) in self.members.into_iter().enumerate() {
            for volume in 0..VOLUMES {
                // A shard arrives, possibly again, and the response is delivered or lost.
                for is_delivered in [false, true] {
                    step(&|state| {
                        let shard = &mut state.members[number].shards[volume];
                        shard.stored = ShardStatus::Durable;
                        shard.is_confirmed |= is_delivered && self.epochs[volume] == 0;
                    });
                }
            }
            // The first disk can corrupt a shard, or lose it in a restart.
            if member.shards[0].stored == ShardStatus::Durable {
                step(&|state| state.members[number].shards[0].stored = ShardStatus::Corrupt);
                step(&|state| {
                    state.members[number].shards[0].stored = ShardStatus::Missing;
                    state.restart(0, mistake);
                });
            }
            let needed = VOLUMES - usize::from(mistake == Some(Mistake::AcknowledgeIncomplete));
            if !self.is_writer_done
                && member.shards[..needed]
                    .iter()
                    .all(|shard| shard.is_confirmed)
            {
                step(&|state| state.members[number].is_acknowledged = true);
            }
            if member.is_acknowledged && !self.is_closed {
                step(&|state| state.members[number].is_committed = true);
            }
        }
        if !self.has_invisible_member() || mistake == Some(Mistake::CloseEarly) {
            step(&|state| {
                state.is_writer_done = true;
                state.is_closed = true;
            });
        }
        step(&|state| state.recover(mistake));
        next
    }

    fn restart(&mut self, volume: usize, mistake: Option<Mistake>) {
        let is_forgotten = mistake == Some(Mistake::FenceForgotten);
        self.epochs[volume] = if is_forgotten { 0 } else { RESTARTED_EPOCH };
    }

    fn query(&mut self, volume: usize, mistake: Option<Mistake>) {
        for member in &mut self.members {
            let shard = &mut member.shards[volume];
            shard.response = shard.stored;
            if shard.stored == ShardStatus::Missing {
                self.epochs[volume] |= u64::from(mistake != Some(Mistake::NoFence));
                if mistake != Some(Mistake::LossReportedAsAbsence) {
                    shard.response = ShardStatus::missing(0, self.epochs[volume]);
                }
            }
        }
    }

    fn recover(&mut self, mistake: Option<Mistake>) {
        let decisions = self.members.map(|member| member.decide(mistake));
        if !self.is_closed && decisions.iter().all(Option::is_some) {
            for (member, decision) in self.members.iter_mut().zip(decisions) {
                member.is_committed |= matches!(decision, Some(MemberDecision::Keep { .. }));
            }
            self.is_closed = true;
        }
    }

    fn has_invisible_member(&self) -> bool {
        let mut members = self.members.iter();
        members.any(|member| member.is_acknowledged && !member.is_committed)
    }

    /// Returns whether a reader can miss an acknowledged member, or whether the leader cannot decide
    /// although the erasure code tolerates the number of failed volumes.
    fn violates_invariant(&self, mistake: Option<Mistake>) -> bool {
        let may_report_miss = self.is_closed || mistake == Some(Mistake::ReadWithoutSeal);
        let is_stuck = |member: &Member<VOLUMES>| {
            let has_failed = |shard: &&Shard| {
                matches!(
                    shard.response,
                    ShardStatus::Unreachable | ShardStatus::Corrupt
                )
            };
            let has_restarted = self.epochs.iter().any(|epoch| *epoch >= RESTARTED_EPOCH);
            let failed_count = member.shards.iter().filter(has_failed).count();
            failed_count + usize::from(has_restarted) <= 1 && member.decide(mistake).is_none()
        };
        (may_report_miss && self.has_invisible_member()) || self.members.iter().any(is_stuck)
    }

    /// Explores all reachable states, and returns one that violates an invariant.
    fn find_violation(mistake: Option<Mistake>) -> Option<Self> {
        let shard = Shard {
            stored: ShardStatus::Missing,
            is_confirmed: false,
            response: ShardStatus::Unreachable,
        };
        let member = Member {
            shards: [shard; VOLUMES],
            is_acknowledged: false,
            is_committed: false,
        };
        let mut frontier = vec![Self {
            members: [member; MEMBERS],
            epochs: [0; VOLUMES],
            is_writer_done: false,
            is_closed: false,
        }];
        let mut seen = BTreeSet::new();
        while let Some(state) = frontier.pop() {
            if state.violates_invariant(mistake) {
                return Some(state);
            }
            let successors = state.successors(mistake).into_iter();
            frontier.extend(successors.filter(|next| seen.insert(*next)));
        }
        println!("{} states", seen.len());
        None
    }
}

impl<const VOLUMES: usize> Member<VOLUMES> {
    fn decide(&self, mistake: Option<Mistake>) -> Option<MemberDecision> {
        let responses = self.shards.map(|shard| shard.response);
        if mistake == Some(Mistake::WaitForAll) && responses.contains(&ShardStatus::Unreachable) {
            return None;
        }
        decide_member(&responses, VOLUMES - 1, false)
    }
}

#[test]
fn no_order_of_events_loses_an_acknowledged_member() {
    assert_eq!(State::<1, 3>::find_violation(None), None);
    assert_eq!(State::<2, 2>::find_violation(None), None);
}

#[test]
fn model_finds_each_known_mistake() {
    for mistake in [
        Mistake::NoFence,
        Mistake::FenceForgotten,
        Mistake::LossReportedAsAbsence,
        Mistake::WaitForAll,
        Mistake::ReadWithoutSeal,
        Mistake::AcknowledgeIncomplete,
        Mistake::CloseEarly,
    ] {
        let violation = State::<1, 3>::find_violation(Some(mistake));
        assert!(violation.is_some(), "{mistake:?}");
    }
}

#[test]
fn recovery_does_not_wait_for_volumes_that_cannot_help() {
    use ShardStatus::{Corrupt, Durable, Fenced, MissingAfterRestart, NodeLost, Unreachable};
    let keep = MemberDecision::Keep {
        persisted: 0b001,
        unreachable: 0b110,
    };
    for (shards, is_overdue, expected) in [
        (
            [Durable, MissingAfterRestart, NodeLost],
            false,
            Some(MemberDecision::Drop),
        ),
        ([Durable, Fenced, NodeLost], false, Some(keep)),
        ([Durable, Unreachable, Unreachable], false, None),
        ([Durable, Unreachable, Unreachable], true, Some(keep)),
        ([Corrupt, Fenced, Fenced], false, Some(MemberDecision::Lost)),
        ([NodeLost, Fenced, Fenced], true, None),
    ] {
        assert_eq!(
            decide_member(&shards, 2, is_overdue),
            expected,
            "{shards:?}"
        );
    }
}
