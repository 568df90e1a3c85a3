//! Staged seals: the rules of `apply`, and a model of the whole protocol in every order of its steps.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;

use crate::catalog_support::{ALL, Replica, START, instance, key, origin, seal, volume};
use pacsvault_catalog::objects::lookup;
use pacsvault_model::catalog::command::{Command, CommittedVersion, Outcome, Rejection};
use pacsvault_model::catalog::staged::{Holding, Settle, Verdict, verdict};
use pacsvault_model::ids::{NodeId, ShardIndex, StripeIndex};
use pacsvault_model::layout::NodeState;
use pacsvault_model::origin::{Origin, Principal};
use pacsvault_model::wire::Proposal;

const KEY: &str = "main/1.2/1.3/1.4";
const WHOLE: Verdict = Verdict::Confirm { persisted: ALL, unheard: 0 };

fn stage() -> Command {
    crate::catalog_support::stage(KEY, instance(START, 1))
}

fn settle(verdict: Verdict) -> Command {
    Command::Settle(Settle { key: key(KEY), instance: instance(START, 1), verdict })
}

fn found(replica: &Replica) -> Option<CommittedVersion> {
    lookup(&replica.state, &key(KEY), None).unwrap()
}

/// A replica that was restarted with one seal staged, and the record that its writer was told.
fn staged() -> (Replica, CommittedVersion) {
    let mut replica = Replica::with_cluster();
    let told = replica.one(START, stage());
    replica.reload();
    assert_eq!(replica.one(START, stage()), told, "repeating is safe");
    let Outcome::Sealed { sealed, .. } = told else { panic!("{told:?}") };
    (replica, *sealed)
}

#[test]
fn a_staged_seal_holds_its_key_and_becomes_the_record_of_its_receipt_whatever_was_lost_meanwhile() {
    let (mut replica, told) = staged();
    assert_eq!(found(&replica), None);
    let other = Command::Commit(Box::new(seal(KEY, "abcd", instance(START, 2))));
    for command in [other, Command::Delete { key: key(KEY), version: None }] {
        assert_eq!(replica.refused(START, command), Rejection::Unsettled);
    }
    let removal = replica.refused(START, Command::SetNodeState { node: NodeId(6), state: NodeState::Removed });
    assert!(removal.to_string().contains("still holds 1 shards"), "{removal}");
    let stranger = Origin { principal: Principal::Gateway("other".to_owned()), ..origin() };
    let outcomes = replica.propose(START, Proposal::new(stranger, [settle(Verdict::Abort)]));
    assert!(matches!(outcomes[..], [Outcome::Rejected(Rejection::NotAllowed(_))]));
    replica.apply(START, (1..4).map(|id| Command::SetNodeState { node: NodeId(id), state: NodeState::Down }).collect());
    assert_eq!(replica.one(2 * START, settle(WHOLE)), Outcome::Done);
    assert!(matches!(replica.refused(START, settle(Verdict::Abort)), Rejection::Changed(_)), "the first one counts");
    assert_eq!(found(&replica), Some(told));
}

#[test]
fn a_stage_that_comes_late_does_not_bring_back_what_was_deleted() {
    let (mut replica, told) = staged();
    assert_eq!(replica.sealed(START, told.commit).0.version, told.version, "a seal takes the place of its stage");
    assert!(matches!(replica.one(START, Command::Delete { key: key(KEY), version: None }), Outcome::Deleted { .. }));
    assert!(matches!(replica.refused(START, stage()), Rejection::NotAllowed(_)));
}

#[test]
fn an_aborted_seal_leaves_its_version_to_the_next() {
    let (mut replica, told) = staged();
    assert_eq!(replica.one(START, settle(Verdict::Abort)), Outcome::Done);
    replica.reload();
    assert_eq!(replica.sealed(START, seal(KEY, "other", instance(START, 2))).0.version, told.version);
}

#[test]
fn shards_whose_holders_were_not_heard_do_not_count_and_are_not_forgotten() {
    let (mut replica, _) = staged();
    replica.one(START, settle(Verdict::Confirm { persisted: 0b1111, unheard: 0b10_0000 }));
    let record = found(&replica).unwrap();
    assert_eq!((record.degraded, record.commit.stripes[0].persisted), (true, 0b1111));
    assert_eq!(record.moved[&StripeIndex(0)].former, [(ShardIndex(5), volume(5))].into());
}

#[test]
fn what_was_not_acknowledged_is_not_left_to_be_reported_as_lost() {
    use Holding::{GivenUp, Missing, MissingAfterRestart, Sound};
    for shards in [[Sound, Sound, Missing], [Sound, MissingAfterRestart, GivenUp]] {
        assert_eq!(verdict(&shards, DATA), Some(Verdict::Abort), "{shards:?}");
    }
}

/// The model has the code 2+1.
const DATA: usize = 2;
const HOLDERS: usize = 3;
/// The epoch of every later life.
const RESTARTED: u64 = 1 << 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Holder {
    has: Holding,
    /// The writer knew 0.
    epoch: u64,
    /// The writer was told that the shard is durable in the epoch that it knew.
    vouched: bool,
    /// What it last said to a leader. Leaders may come and go, and decide on answers of any age.
    said: Holding,
}

/// One staged seal. The writer may stop or go on at any time, so nothing stands for it but what it was told.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct World {
    holders: [Holder; HOLDERS],
    settled: Option<Verdict>,
}

/// What is assumed.
#[derive(Clone, Copy)]
struct Rules {
    has_epochs: bool,
    /// At a restart the first disk may lose what it had synced, without a trace. Then the others do not rot.
    forgets: bool,
}

impl World {
    fn next(self, Rules { has_epochs, forgets }: Rules) -> Vec<Self> {
        let mut next = Vec::new();
        for (at, holder) in self.holders.into_iter().enumerate() {
            let Holder { has, epoch, vouched, .. } = holder;
            let said = if has == Holding::Missing { Holding::missing(0, epoch | 1) } else { has };
            let mut steps = vec![
                // Its shard arrives, perhaps once more; the answer arrives, or is lost.
                Holder { has: Holding::Sound, vouched: vouched || epoch == 0, ..holder },
                Holder { has: Holding::Sound, ..holder },
                // It restarts. It is asked. A new leader has not asked it yet.
                Holder { epoch: RESTARTED, ..holder },
                Holder { said, epoch: epoch | u64::from(has_epochs && has == Holding::Missing), ..holder },
                Holder { said: Holding::Unheard, ..holder },
            ];
            steps.extend((has == Holding::Sound && !forgets).then_some(Holder { has: Holding::Damaged, ..holder }));
            steps.extend((forgets && at == 0).then_some(Holder { has: Holding::Missing, epoch: RESTARTED, ..holder }));
            next.extend(steps.into_iter().map(|step| {
                let mut world = self;
                world.holders[at] = step;
                world
            }));
        }
        let said = self.holders.map(|holder| holder.said);
        next.push(Self { settled: self.settled.or(verdict(&said, DATA)), ..self });
        next
    }

    /// An acknowledged write is aborted; or the leader waits, though no more holders have failed than the code allows.
    fn is_wrong(&self) -> bool {
        let said = self.holders.map(|holder| holder.said);
        let failed = said.iter().filter(|said| !matches!(said, Holding::Sound | Holding::Missing)).count();
        let is_lost = self.holders.iter().all(|holder| holder.vouched) && self.settled == Some(Verdict::Abort);
        is_lost || (failed <= HOLDERS - DATA && verdict(&said, DATA).is_none())
    }
}

/// Searches all states that can be reached.
fn wrong_state(rules: Rules) -> Option<World> {
    let holder = Holder { has: Holding::Missing, epoch: 0, vouched: false, said: Holding::Unheard };
    let (mut open, mut seen) = (vec![World { holders: [holder; HOLDERS], settled: None }], BTreeSet::new());
    while let Some(world) = open.pop() {
        open.extend(world.next(rules).into_iter().filter(|next| seen.insert(*next)));
    }
    println!("{} states", seen.len());
    seen.into_iter().find(World::is_wrong)
}

#[test]
fn in_no_order_of_steps_is_an_acknowledged_write_aborted() {
    assert_eq!(wrong_state(Rules { has_epochs: true, forgets: false }), None);
    assert_eq!(wrong_state(Rules { has_epochs: true, forgets: true }), None);
    assert!(wrong_state(Rules { has_epochs: false, forgets: false }).is_some(), "the model finds what epochs are for");
}
