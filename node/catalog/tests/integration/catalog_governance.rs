//! Tests legal holds, retention dates, the trash, two-person approval and the audit log in the
//! catalog state machine.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::{
    access, approval, audit,
    deletion::rate_limit,
    objects::{self, by_write_id, lookup},
    repair::groups,
    retention, state,
};
use pacsvault_model::{
    audit::{Tree, leaf_hash},
    catalog::{
        Command, CommitRecord, Outcome, Rejection, Relocate, Replace,
        audit::AccessEvent,
        command::GovernanceCommand,
        staged::{CommitDecision, Settle},
    },
    ids::{LogIndex, ObjectScope, ShardIndex, StripeIndex, VersionNumber, WallMillis},
    origin::Origin,
    policy::Policy,
    wire::{Proposal, copy_bytes, v1},
};

use crate::catalog_support::{
    ALL, Replica, START, commit_record, encryption, key, origin, spare, stage, volume, write_id_at,
};

const KEY: &str = "main/1.2/1.3/1.4";
const DAY_MILLIS: u64 = 86_400_000;

fn study() -> ObjectScope {
    ObjectScope::containing(&key(KEY))
}

fn policy(version: u64, tenant: v1::TenantPolicy) -> v1::Policy {
    v1::Policy {
        version,
        tenants: vec![v1::TenantPolicy {
            name: "main".into(),
            ..tenant
        }],
        ..Policy::initial().message().clone()
    }
}

fn set_policy(policy: v1::Policy) -> GovernanceCommand {
    GovernanceCommand::SetPolicy(policy.try_into().unwrap())
}

/// Returns a cluster with this tenant policy and two versions of [`KEY`].
fn replica_with_policy(tenant: v1::TenantPolicy) -> Replica {
    let mut replica = Replica::with_cluster();
    expect_success(&mut replica, set_policy(policy(0, tenant)));
    replica.expect_commit(START, commit_record(KEY, "first", write_id_at(START, 1)));
    replica.expect_commit(START, commit_record(KEY, "second", write_id_at(START, 2)));
    replica
}

fn expect_success(replica: &mut Replica, command: impl Into<Command>) {
    let outcome = replica.apply_one(START, command.into());
    assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
}

fn propose_as(replica: &mut Replica, person: &str, command: impl Into<Command>) -> Outcome {
    replica
        .propose(
            START,
            Proposal::new(
                Origin {
                    on_behalf_of: person.into(),
                    ..origin()
                },
                [command.into()],
            ),
        )
        .remove(0)
}

fn delete(version: u32) -> Command {
    Command::Delete {
        key: key(KEY),
        version: Some(VersionNumber(version)),
    }
}

/// Proposes a retention tick `days` after the start. The leader reports that `elapsed_days` have
/// passed since its previous tick.
fn tick(replica: &mut Replica, days: u64, elapsed_days: u64) {
    let retention_clock = WallMillis(state::state(&replica.state).unwrap().clock_millis);
    replica.apply_one(
        START + days * DAY_MILLIS,
        GovernanceCommand::Tick(retention_clock, elapsed_days * DAY_MILLIS).into(),
    );
}

fn retain(
    replica: &mut Replica,
    scope: ObjectScope,
    dated_millis: u64,
    days: u64,
    if_latest: bool,
) {
    let dates = vec![v1::RetentionDate {
        rule: "rule".into(),
        until_millis: START + days * DAY_MILLIS,
        if_latest,
    }];
    let retention = v1::Retention {
        patients: vec![copy_bytes(&[1; 16])],
        dated_millis,
        dates,
        former: Vec::new(),
    };
    expect_success(
        replica,
        GovernanceCommand::Retain {
            scope,
            evaluated_at: LogIndex(replica.index),
            policy_version: 1,
            retention,
        },
    );
}

fn is_purged(replica: &Replica, number: u64) -> bool {
    by_write_id(&replica.state, write_id_at(START, number))
        .unwrap()
        .unwrap()
        .deleted
        .is_some()
}

fn current_version(replica: &Replica) -> Option<u32> {
    lookup(&replica.state, &key(KEY), None)
        .unwrap()
        .map(|found| found.version.0)
}

fn re_encode() -> Command {
    let replaces = write_id_at(START, 1);
    let commit = CommitRecord {
        encryption: encryption(&key(KEY), replaces),
        ..commit_record(KEY, "first", write_id_at(START, 3))
    };
    Command::Replace(Box::new(Replace {
        commit,
        version: VersionNumber(1),
        replaces,
    }))
}

/// Returns the command that approves the first pending request.
fn approve_first_request(replica: &Replica) -> GovernanceCommand {
    GovernanceCommand::Approve(pacsvault_model::catalog::approval::digest(
        &approval::requests(&replica.state).unwrap()[0],
    ))
}

#[test]
fn holds_and_retention_block_deletion_despite_clock_jumps() {
    let protections: [fn(&mut Replica); 5] = [
        |replica| {
            expect_success(
                replica,
                GovernanceCommand::Hold(study(), "case".into(), copy_bytes(&[])),
            )
        },
        |replica| {
            expect_success(
                replica,
                GovernanceCommand::Hold("main".parse().unwrap(), "case".into(), copy_bytes(&[])),
            )
        },
        |replica| retain(replica, study(), 1, 100, false),
        |replica| retain(replica, study(), 1, 100, true),
        // A retention rule that has not been evaluated yet.
        |replica| {
            let rules = vec![v1::RetentionRule {
                name: "all".into(),
                years: Some(1),
                ..Default::default()
            }];
            expect_success(
                replica,
                set_policy(policy(
                    1,
                    v1::TenantPolicy {
                        retention_rules: rules,
                        ..Default::default()
                    },
                )),
            );
        },
    ];
    for protect in protections {
        let mut replica = replica_with_policy(v1::TenantPolicy::default());
        expect_success(&mut replica, delete(1));
        protect(&mut replica);
        tick(&mut replica, 36_500, 10);
        replica.reload();
        propose_as(
            &mut replica,
            "user/alice",
            GovernanceCommand::Request(vec![delete(2)]),
        );
        let delete_all = Command::Delete {
            key: key(KEY),
            version: None,
        };
        for command in [
            delete(2),
            delete_all,
            GovernanceCommand::Purge(study()).into(),
            GovernanceCommand::Erase(study()).into(),
            approve_first_request(&replica).into(),
        ] {
            for principal in ["gateway/main", "operator/admin", "node/node-0"] {
                let origin = Origin {
                    principal: principal.parse().unwrap(),
                    on_behalf_of: "user/bob".into(),
                    ..origin()
                };
                let outcome = replica
                    .propose(START, Proposal::new(origin, [command.clone()]))
                    .remove(0);
                assert!(
                    matches!(
                        outcome,
                        Outcome::Rejected(Rejection::LegalHold(_) | Rejection::Retained(_))
                    ),
                    "{command:?}: {outcome:?}"
                );
            }
        }
        assert_eq!(
            (
                current_version(&replica),
                is_purged(&replica, 1),
                is_purged(&replica, 2)
            ),
            (Some(2), false, false)
        );
    }
}

#[test]
fn retention_ends_only_by_time_or_a_newer_study() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    for (number, days, if_latest) in [(3, 100, false), (4, 1, false), (5, 200, true)] {
        replica.expect_commit(
            START,
            commit_record(KEY, &number.to_string(), write_id_at(START, number)),
        );
        retain(&mut replica, study(), 5, days, if_latest);
    }
    for (name, number) in [("main/2/1/1", 6), ("main/3/1/1", 7)] {
        replica.expect_commit(
            START,
            commit_record(name, "other", write_id_at(START, number)),
        );
    }
    let rejection_message =
        |replica: &mut Replica| replica.expect_rejection(START, delete(1)).to_string();
    retain(&mut replica, "main/2".parse().unwrap(), 4, 300, true);
    assert!(
        rejection_message(&mut replica).contains("newer"),
        "an older study must not end the retention"
    );
    retain(&mut replica, "main/3".parse().unwrap(), 6, 300, true);
    tick(&mut replica, 99, 99);
    assert!(!rejection_message(&mut replica).contains("newer"));
    tick(&mut replica, 100, 1);
    expect_success(&mut replica, delete(1));
}

#[test]
fn trash_keeps_versions_for_30_days_or_while_deletions_are_suspended() {
    let mut replica = replica_with_policy(v1::TenantPolicy {
        max_deletions_per_hour: Some(3),
        ..Default::default()
    });
    let groups_before = groups(&replica.state).unwrap();
    expect_success(&mut replica, delete(2));
    assert_eq!(
        (
            current_version(&replica),
            lookup(&replica.state, &key(KEY), Some(VersionNumber(2)))
        ),
        (Some(1), Ok(None))
    );
    assert_eq!(groups(&replica.state).unwrap(), groups_before);
    expect_success(&mut replica, GovernanceCommand::Restore(study()));
    assert_eq!(current_version(&replica), Some(2));
    expect_success(
        &mut replica,
        Command::Delete {
            key: key(KEY),
            version: None,
        },
    );
    replica.expect_commit(START, commit_record(KEY, "third", write_id_at(START, 3)));
    // Exceeding the deletion rate limit suspends both deleting and purging.
    assert!(matches!(
        replica.expect_rejection(START, delete(3)),
        Rejection::DeletionsSuspended(_)
    ));
    tick(&mut replica, 31, 31);
    assert!(
        !is_purged(&replica, 1)
            && rate_limit::suspended_tenants(&replica.state).unwrap().len() == 1
    );
    expect_success(
        &mut replica,
        GovernanceCommand::ResumeDeletions(study().tenant),
    );
    tick(&mut replica, 60, 29);
    expect_success(&mut replica, delete(3));
    tick(&mut replica, 89, 29);
    assert_eq!(
        [1, 2, 3].map(|number| is_purged(&replica, number)),
        [true, true, false]
    );
    assert_eq!(replica.machine.derived_rebuild_count(), 0);
}

#[test]
fn two_person_approval_is_single_use_within_a_day() {
    let tenant = v1::TenantPolicy {
        require_approval: true,
        ..Default::default()
    };
    let mut replica = replica_with_policy(tenant.clone());
    let is_unapproved =
        |outcome| matches!(outcome, Outcome::Rejected(Rejection::ApprovalRequired(_)));
    let restricted_commands = [
        set_policy(policy(1, Default::default())),
        GovernanceCommand::Release(study(), "case".into()),
        GovernanceCommand::Purge(study()),
    ];
    assert!(
        restricted_commands
            .into_iter()
            .map(Command::from)
            .chain([delete(1)])
            .all(|command| is_unapproved(propose_as(&mut replica, "user/alice", command)))
    );
    replica.expect_rejection(
        START,
        GovernanceCommand::Request(vec![Command::Delete {
            key: key(KEY),
            version: None,
        }])
        .into(),
    );
    propose_as(
        &mut replica,
        "user/alice",
        GovernanceCommand::Request(vec![delete(2)]),
    );
    let approve = approve_first_request(&replica);
    let rejected = ["user/alice", "", "user/bob", "user/bob"]
        .map(|person| is_unapproved(propose_as(&mut replica, person, approve.clone())));
    assert_eq!(
        (rejected, current_version(&replica)),
        ([true, true, false, true], Some(1))
    );
    propose_as(
        &mut replica,
        "user/alice",
        GovernanceCommand::Request(vec![delete(1)]),
    );
    let approve = approve_first_request(&replica);
    expect_success(
        &mut replica,
        set_policy(v1::Policy {
            blocked: vec!["user/alice".into()],
            ..policy(1, tenant)
        }),
    );
    assert_eq!(
        propose_as(&mut replica, "user/bob", approve.clone()),
        Outcome::Rejected(Rejection::Blocked("user/alice".into()))
    );
    tick(&mut replica, 1, 1);
    assert!(is_unapproved(propose_as(&mut replica, "user/bob", approve)));
}

#[test]
fn audit_log_of_study_lifecycle_survives_erasure() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    replica.add_spare(1);
    let staged = "main/1.2/1.3/1.5";
    let expected = (0..6).map(volume).collect();
    expect_success(&mut replica, stage(staged, write_id_at(START, 4)));
    let decision = CommitDecision::Confirm {
        persisted: ALL,
        unreachable: 0,
    };
    expect_success(
        &mut replica,
        Command::Settle(Settle {
            key: key(staged),
            write_id: write_id_at(START, 4),
            decision,
        }),
    );
    let write_id = write_id_at(START, 1);
    let moves = vec![(ShardIndex(1), spare(1))];
    let not_after = WallMillis(START);
    expect_success(
        &mut replica,
        Command::Relocate(Relocate {
            write_id,
            stripe: StripeIndex(0),
            expected,
            persisted: ALL,
            moves,
            not_after,
        }),
    );
    expect_success(&mut replica, re_encode());
    retain(&mut replica, study(), 1, 0, false);
    expect_success(
        &mut replica,
        GovernanceCommand::Emergency(study().tenant, [1; 16], copy_bytes(b"a sealed reason")),
    );
    let active_grants = [3_599_999, 3_600_000].map(|offset_ms| {
        access::emergency_grants(&replica.state, WallMillis(START + offset_ms))
            .unwrap()
            .len()
    });
    assert_eq!(active_grants, [1, 0]);
    for minute in 0..1_000 {
        let read = AccessEvent {
            action: "read".into(),
            scopes: vec![study()],
            ..AccessEvent::default()
        };
        replica.apply_one(
            START + minute * 60_000,
            GovernanceCommand::Record(read).into(),
        );
        replica.reload();
    }
    replica.expect_rejection(START, GovernanceCommand::Erase(study()).into());
    [KEY, staged].into_iter().for_each(|name| {
        expect_success(
            &mut replica,
            Command::Delete {
                key: key(name),
                version: None,
            },
        )
    });
    expect_success(&mut replica, GovernanceCommand::Erase(study()));

    let size = audit::size(&replica.state).unwrap();
    let mut actions = Vec::from_iter(
        audit::page(&replica.state, Some(&study()), 0..size)
            .unwrap()
            .0
            .into_iter()
            .map(|entry| entry.0.action),
    );
    let count = |expected_action: &str| {
        actions
            .iter()
            .filter(|action| *action == expected_action)
            .count()
    };
    assert_eq!(
        (count("store"), count("read")),
        (3, 67),
        "repeated reads are recorded once per 15 minutes"
    );
    actions.dedup();
    assert_eq!(
        actions.join(" "),
        "store repair re-encode retain emergency read delete purge erase"
    );
    let versions = objects::all_versions(&replica.state, &study()).unwrap();
    assert!(
        versions.len() == 4
            && versions
                .iter()
                .all(|version| version.deleted.is_some()
                    && version.commit.encryption.study.is_empty())
    );
    assert!(
        !replica
            .state
            .values()
            .any(|value| value == b"a sealed reason")
    );
    let mut tree = Tree::default();
    for (_, line) in audit::page(&replica.state, None, 0..size).unwrap().0 {
        tree.push(1, leaf_hash(line.as_bytes()), |_, _| ());
        assert_eq!(
            audit::tree(&replica.state, tree.size()).unwrap().root(),
            tree.root()
        );
    }
    // Replicas of different builds must write the same bytes for these commands.
    assert_eq!(
        replica.machine.digest().to_string(),
        "9460f6f4ab919cd296f1b55151a6999db02b1f2a687f56c9a3ec427c57a3f2b2"
    );
}

#[test]
fn erasure_destroys_the_keys_of_a_replaced_encoding() {
    let mut replica = Replica::with_cluster();
    replica.expect_commit(START, commit_record(KEY, "first", write_id_at(START, 1)));
    replica.apply(START, vec![re_encode(), delete(1)]);
    assert_eq!(
        retention::pending_evaluations(&replica.state, None, None, 9).unwrap()[0].0,
        study()
    );
    expect_success(&mut replica, GovernanceCommand::Erase(study()));
    assert!(
        by_write_id(&replica.state, write_id_at(START, 1))
            .unwrap()
            .unwrap()
            .commit
            .encryption
            .study
            .is_empty()
    );
}

#[test]
fn image_is_not_deduplicated_to_a_scratch_object() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    let media_type = pacsvault_model::documents::SCRATCH.to_owned();
    replica.expect_commit(
        START,
        CommitRecord {
            media_type,
            ..commit_record(KEY, "same", write_id_at(START, 3))
        },
    );
    assert!(
        replica
            .expect_commit(START, commit_record(KEY, "same", write_id_at(START, 4)))
            .1
    );
}

#[test]
fn approved_purge_spares_versions_deleted_after_the_request() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    propose_as(
        &mut replica,
        "user/alice",
        GovernanceCommand::Request(vec![GovernanceCommand::Purge(study()).into()]),
    );
    expect_success(&mut replica, delete(1));
    let approve = approve_first_request(&replica);
    propose_as(&mut replica, "user/bob", approve);
    assert!(!is_purged(&replica, 1));
}
