//! Tests that the deletion limits in buckets affect only the sender that reaches them.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::alarms;
use pacsvault_model::{
    catalog::{Command, Outcome, Rejection, buckets::Put, command::GovernanceCommand},
    codes::ErrorCode,
    origin::Origin,
    policy::Policy,
    wire::{
        Proposal,
        v1::{self, bucket_change::Kind},
    },
};

use crate::catalog_support::{
    Replica, START,
    buckets::{bucket, expect_success, object, with_bucket},
    commit_record, key, origin, write_id_at,
};

/// Returns a replica with one object of ten bytes.
fn replica_with(limits: v1::TenantPolicy) -> Replica {
    let mut replica = with_bucket(Kind::Create(false));
    let policy = v1::Policy {
        version: 1,
        tenants: vec![v1::TenantPolicy {
            name: "main".into(),
            ..limits
        }],
        ..Policy::development().message().clone()
    };
    expect_success(
        &mut replica,
        GovernanceCommand::SetPolicy(policy.try_into().unwrap()).into(),
    );
    assert!(write(&mut replica, "s3/owner"));
    replica
}

fn replica_with_hourly_limit(limit: u32) -> Replica {
    replica_with(v1::TenantPolicy {
        max_deletions_per_hour: Some(limit),
        ..Default::default()
    })
}

/// Writes the object as `sender`. Returns `false` if a deletion limit rejects the write.
fn write(replica: &mut Replica, sender: &str) -> bool {
    let command = Command::Put(Box::new(Put {
        commit: commit_record(
            &object("a"),
            "0123456789",
            write_id_at(START, replica.index),
        ),
        options: v1::PutOptions::default(),
    }));
    let origin = Origin {
        on_behalf_of: sender.into(),
        ..origin()
    };
    match replica
        .propose(START, Proposal::new(origin, [command]))
        .remove(0)
    {
        Outcome::Committed { .. } => true,
        Outcome::Rejected(Rejection::DeletionsSuspended(_) | Rejection::TrashFull(_)) => false,
        other => panic!("unexpected outcome: {other:?}"),
    }
}

fn accepted_overwrites(replica: &mut Replica, sender: &str) -> usize {
    (0..100).take_while(|_| write(replica, sender)).count()
}

#[test]
fn hourly_limit_suspends_only_the_offender() {
    let mut replica = replica_with_hourly_limit(5);
    for _ in 0..3 {
        assert_eq!(accepted_overwrites(&mut replica, "s3/offender"), 5);
        assert!(write(&mut replica, "s3/other"));
        expect_success(
            &mut replica,
            GovernanceCommand::ResumeDeletions(bucket().tenant).into(),
        );
    }
}

#[test]
fn offender_cannot_end_its_alarm_by_resuming() {
    for (offender, remaining) in [("gateway/main", 1), ("s3/offender", 0)] {
        let mut replica = replica_with_hourly_limit(5);
        accepted_overwrites(&mut replica, offender);
        let resume = GovernanceCommand::ResumeDeletions(bucket().tenant);
        expect_success(&mut replica, resume.into());
        let alarms = alarms::list(&replica.state, ErrorCode::DeletionsSuspended).unwrap();
        assert_eq!(alarms.len(), remaining, "{offender}");
    }
}

#[test]
fn suspended_sender_cannot_have_its_deletions_purged() {
    let mut replica = replica_with_hourly_limit(5);
    accepted_overwrites(&mut replica, "s3/offender");
    let rejection = replica.expect_rejection(START, GovernanceCommand::Purge(bucket()).into());
    assert!(matches!(rejection, Rejection::DeletionsSuspended(_)));
}

#[test]
fn many_senders_suspend_buckets_but_not_studies() {
    let mut replica = replica_with_hourly_limit(5);
    let accepted = (0..100).filter(|number| write(&mut replica, &format!("s3/key-{number}")));
    assert_eq!(accepted.count(), 10);
    let instance = "main/1.2/1.3/1.4";
    replica.expect_commit(
        START,
        commit_record(instance, "image", write_id_at(START, 1_000)),
    );
    expect_success(
        &mut replica,
        Command::Delete {
            key: key(instance),
            version: None,
        },
    );
}

#[test]
fn sender_cannot_fill_the_trash_for_others() {
    let mut replica = replica_with(v1::TenantPolicy {
        max_trash_bytes: Some(500),
        ..Default::default()
    });
    assert_eq!(accepted_overwrites(&mut replica, "s3/offender"), 40);
    assert_eq!(accepted_overwrites(&mut replica, "s3/second"), 8);
    assert!(write(&mut replica, "s3/third"));
    expect_success(&mut replica, GovernanceCommand::Purge(bucket()).into());
    assert_eq!(accepted_overwrites(&mut replica, "s3/offender"), 40);
}

#[test]
fn one_large_object_cannot_fill_the_trash() {
    let mut replica = replica_with(v1::TenantPolicy {
        max_trash_bytes: Some(9),
        ..Default::default()
    });
    assert!(!write(&mut replica, "s3/offender"));
}

#[test]
fn trash_of_other_senders_expires_during_a_suspension() {
    let mut replica = replica_with_hourly_limit(5);
    assert!(write(&mut replica, "s3/other"));
    accepted_overwrites(&mut replica, "s3/offender");
    crate::catalog_buckets::tick(&mut replica, 31, 31);
    let remaining = pacsvault_catalog::trash::list_trash(&replica.state, &bucket()).unwrap();
    assert_eq!(remaining.len(), 5);
    assert!(remaining.iter().all(|entry| entry.sender == "s3/offender"));
}
