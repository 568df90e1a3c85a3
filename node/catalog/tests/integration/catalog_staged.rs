//! Tests staged commits: the rules of the state machine, and an exhaustive model check of the
//! protocol.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeSet;

use crate::catalog_support::{
    ALL, Replica, START, commit_record, key, origin, volume, write_id_at,
};
use pacsvault_catalog::objects::lookup;
use pacsvault_model::catalog::command::{Command, CommittedVersion, Outcome, Rejection};
use pacsvault_model::catalog::staged::{CommitDecision, Settle, StagedShardStatus, decide_commit};
use pacsvault_model::ids::{NodeId, ShardIndex, StripeIndex};
use pacsvault_model::layout::NodeState;
use pacsvault_model::origin::{Origin, Principal};
use pacsvault_model::wire::Proposal;

const KEY: &str = "main/1.2/1.3/1.4";
const CONFIRM_ALL: CommitDecision = CommitDecision::Confirm {
    persisted: ALL,
    unreachable: 0,
};

fn stage() -> Command {
    crate::catalog_support::stage(KEY, write_id_at(START, 1))
}

fn settle(decision: CommitDecision) -> Command {
    Command::Settle(Settle {
        key: key(KEY),
        write_id: write_id_at(START, 1),
        decision,
    })
}

fn current_version(replica: &Replica) -> Option<CommittedVersion> {
    lookup(&replica.state, &key(KEY), None).unwrap()
}

/// Returns a replica that was restarted with one staged commit, and the version that was reported
/// to the writer.
fn replica_with_staged_commit() -> (Replica, CommittedVersion) {
    let mut replica = Replica::with_cluster();
    let reported = replica.apply_one(START, stage());
    replica.reload();
    assert_eq!(
        replica.apply_one(START, stage()),
        reported,
        "staging is idempotent"
    );
    let Outcome::Committed {
        version: committed, ..
    } = reported
    else {
        panic!("{reported:?}")
    };
    (replica, *committed)
}

#[test]
fn staged_commit_reserves_its_key_until_confirmed() {
    let (mut replica, reported) = replica_with_staged_commit();
    assert_eq!(current_version(&replica), None);
    let other = Command::Commit(Box::new(commit_record(KEY, "abcd", write_id_at(START, 2))));
    for command in [
        other,
        Command::Delete {
            key: key(KEY),
            version: None,
        },
    ] {
        assert_eq!(
            replica.expect_rejection(START, command),
            Rejection::CommitPending
        );
    }
    let removal = replica.expect_rejection(
        START,
        Command::SetNodeState {
            node: NodeId(6),
            state: NodeState::Removed,
        },
    );
    assert!(
        removal.to_string().contains("still holds 1 shards"),
        "{removal}"
    );
    let other_gateway = Origin {
        principal: Principal::Gateway("other".to_owned()),
        ..origin()
    };
    let outcomes = replica.propose(
        START,
        Proposal::new(other_gateway, [settle(CommitDecision::Abort)]),
    );
    assert!(matches!(
        outcomes[..],
        [Outcome::Rejected(Rejection::NotAllowed(_))]
    ));
    // The confirmed version must match its receipt, even though nodes have failed in the meantime.
    replica.apply(
        START,
        (1..4)
            .map(|id| Command::SetNodeState {
                node: NodeId(id),
                state: NodeState::Down,
            })
            .collect(),
    );
    assert_eq!(
        replica.apply_one(2 * START, settle(CONFIRM_ALL)),
        Outcome::Done
    );
    assert!(
        matches!(
            replica.expect_rejection(START, settle(CommitDecision::Abort)),
            Rejection::Changed(_)
        ),
        "the first decision is final"
    );
    assert_eq!(current_version(&replica), Some(reported));
}

#[test]
fn delayed_stage_does_not_restore_deleted_version() {
    let (mut replica, reported) = replica_with_staged_commit();
    assert_eq!(
        replica.expect_commit(START, reported.commit).0.version,
        reported.version,
        "a commit replaces its staged record"
    );
    assert!(matches!(
        replica.apply_one(
            START,
            Command::Delete {
                key: key(KEY),
                version: None
            }
        ),
        Outcome::Deleted { .. }
    ));
    assert!(matches!(
        replica.expect_rejection(START, stage()),
        Rejection::NotAllowed(_)
    ));
}

#[test]
fn aborted_commit_frees_its_version_number() {
    let (mut replica, reported) = replica_with_staged_commit();
    assert_eq!(
        replica.apply_one(START, settle(CommitDecision::Abort)),
        Outcome::Done
    );
    replica.reload();
    assert_eq!(
        replica
            .expect_commit(START, commit_record(KEY, "other", write_id_at(START, 2)))
            .0
            .version,
        reported.version
    );
}

#[test]
fn unconfirmed_shards_are_recorded_only_as_former_locations() {
    let (mut replica, _) = replica_with_staged_commit();
    replica.apply_one(
        START,
        settle(CommitDecision::Confirm {
            persisted: 0b1111,
            unreachable: 0b10_0000,
        }),
    );
    let record = current_version(&replica).unwrap();
    assert_eq!(
        (record.degraded, record.commit.stripes[0].persisted),
        (true, 0b1111)
    );
    assert_eq!(
        record.relocations[&StripeIndex(0)].former,
        [(ShardIndex(5), volume(5))].into()
    );
}

#[test]
fn incomplete_unacknowledged_write_is_aborted() {
    use StagedShardStatus::{Durable, Missing, MissingAfterRestart, VolumeLost};
    for shards in [
        [Durable, Durable, Missing],
        [Durable, MissingAfterRestart, VolumeLost],
    ] {
        assert_eq!(
            decide_commit(&shards, DATA_SHARDS),
            Some(CommitDecision::Abort),
            "{shards:?}"
        );
    }
}

/// The model uses a 2+1 erasure code.
const DATA_SHARDS: usize = 2;
const VOLUMES: usize = 3;
/// The epoch of a volume after any restart.
const RESTARTED_EPOCH: u64 = 1 << 50;

/// The state of a volume that is expected to store one shard of the staged commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct VolumeModel {
    status: StagedShardStatus,
    /// The volume's epoch. The commit was staged for epoch 0.
    epoch: u64,
    /// Whether the writer received an acknowledgment that the shard is durable in epoch 0.
    acknowledged: bool,
    /// The volume's last response to a leader's query. The leader can change, and a leader can base
    /// its decision on responses of any age.
    last_response: StagedShardStatus,
}

/// The state of one staged commit. The writer may stop or continue at any time, so it is modeled
/// only by the acknowledgments that it received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ModelState {
    volumes: [VolumeModel; VOLUMES],
    decision: Option<CommitDecision>,
}

/// The assumptions of one model check.
#[derive(Clone, Copy)]
struct Assumptions {
    has_epochs: bool,
    /// Whether the first disk may silently lose synced data at a restart. If it may, the model
    /// excludes shard corruption.
    loses_synced_data: bool,
}

impl ModelState {
    fn successors(
        self,
        Assumptions {
            has_epochs,
            loses_synced_data,
        }: Assumptions,
    ) -> Vec<Self> {
        let mut next = Vec::new();
        for (position, volume_model) in self.volumes.into_iter().enumerate() {
            let VolumeModel {
                status,
                epoch,
                acknowledged,
                ..
            } = volume_model;
            let response = if status == StagedShardStatus::Missing {
                StagedShardStatus::missing(0, epoch | 1)
            } else {
                status
            };
            let mut steps = vec![
                // The shard arrives, possibly again. The acknowledgment is either delivered or
                // lost.
                VolumeModel {
                    status: StagedShardStatus::Durable,
                    acknowledged: acknowledged || epoch == 0,
                    ..volume_model
                },
                VolumeModel {
                    status: StagedShardStatus::Durable,
                    ..volume_model
                },
                // The volume restarts, a leader queries it, or a new leader has not queried it yet.
                VolumeModel {
                    epoch: RESTARTED_EPOCH,
                    ..volume_model
                },
                VolumeModel {
                    last_response: response,
                    epoch: epoch | u64::from(has_epochs && status == StagedShardStatus::Missing),
                    ..volume_model
                },
                VolumeModel {
                    last_response: StagedShardStatus::Unreachable,
                    ..volume_model
                },
            ];
            steps.extend(
                (status == StagedShardStatus::Durable && !loses_synced_data).then_some(
                    VolumeModel {
                        status: StagedShardStatus::Corrupt,
                        ..volume_model
                    },
                ),
            );
            steps.extend((loses_synced_data && position == 0).then_some(VolumeModel {
                status: StagedShardStatus::Missing,
                epoch: RESTARTED_EPOCH,
                ..volume_model
            }));
            next.extend(steps.into_iter().map(|step| {
                let mut state = self;
                state.volumes[position] = step;
                state
            }));
        }
        let responses = self.volumes.map(|volume_model| volume_model.last_response);
        next.push(Self {
            decision: self.decision.or(decide_commit(&responses, DATA_SHARDS)),
            ..self
        });
        next
    }

    /// Returns whether safety or liveness is violated: an acknowledged write was aborted, or the
    /// leader cannot decide although the erasure code tolerates the number of failed volumes.
    fn violates_invariant(&self) -> bool {
        let responses = self.volumes.map(|volume_model| volume_model.last_response);
        let failed = responses
            .iter()
            .filter(|response| {
                !matches!(
                    response,
                    StagedShardStatus::Durable | StagedShardStatus::Missing
                )
            })
            .count();
        let is_lost = self
            .volumes
            .iter()
            .all(|volume_model| volume_model.acknowledged)
            && self.decision == Some(CommitDecision::Abort);
        is_lost
            || (failed <= VOLUMES - DATA_SHARDS && decide_commit(&responses, DATA_SHARDS).is_none())
    }
}

/// Explores all reachable states, and returns one that violates an invariant.
fn find_violation(assumptions: Assumptions) -> Option<ModelState> {
    let volume_model = VolumeModel {
        status: StagedShardStatus::Missing,
        epoch: 0,
        acknowledged: false,
        last_response: StagedShardStatus::Unreachable,
    };
    let mut frontier = vec![ModelState {
        volumes: [volume_model; VOLUMES],
        decision: None,
    }];
    let mut seen = BTreeSet::new();
    while let Some(state) = frontier.pop() {
        frontier.extend(
            state
                .successors(assumptions)
                .into_iter()
                .filter(|next| seen.insert(*next)),
        );
    }
    println!("{} states", seen.len());
    seen.into_iter().find(ModelState::violates_invariant)
}

#[test]
fn no_interleaving_aborts_an_acknowledged_write() {
    assert_eq!(
        find_violation(Assumptions {
            has_epochs: true,
            loses_synced_data: false
        }),
        None
    );
    assert_eq!(
        find_violation(Assumptions {
            has_epochs: true,
            loses_synced_data: true
        }),
        None
    );
    assert!(
        find_violation(Assumptions {
            has_epochs: false,
            loses_synced_data: false
        })
        .is_some(),
        "the model must find a violation without epochs"
    );
}
