//! Tests jobs, and the commands that remove or restore a whole study.

#![allow(clippy::unwrap_used, reason = "tests")]

use bytes::Bytes;
use pacsvault_catalog::{
    audit, deletion::rate_limit, history, jobs, objects, removal, state, trash,
};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome, Rejection,
        command::GovernanceCommand,
        expunge::ExpungeReason,
        removal::{Removal, RemovalMode},
        trash::VERSIONS_PER_COMMAND_MAX,
    },
    documents::CORRECTION,
    ids::{LogIndex, ObjectScope, WallMillis},
    policy::Policy,
    wire::v1::{self, JobState},
};

use crate::catalog_support::{Replica, START, commit_record, key, write_id_at};

const DAY_MILLIS: u64 = 86_400_000;

fn study(number: u64) -> ObjectScope {
    format!("main/1.{number}").parse().unwrap()
}

#[track_caller]
fn accept(replica: &mut Replica, time: u64, command: GovernanceCommand) {
    assert_eq!(replica.apply_one(time, command.into()), Outcome::Done);
}

/// Returns a catalog that has a study of each size, and suspends deletions after two versions.
fn replica_with_studies(sizes: &[u64]) -> Replica {
    let mut replica = Replica::with_cluster();
    let tenants = vec![v1::TenantPolicy {
        name: "main".into(),
        max_deletions_per_hour: Some(2),
        ..Default::default()
    }];
    let policy = v1::Policy {
        tenants,
        ..Policy::development().message().clone()
    };
    accept(
        &mut replica,
        START,
        GovernanceCommand::SetPolicy(policy.try_into().unwrap()),
    );
    for (number, size) in (0..).zip(sizes) {
        for instance in 0..*size {
            store(
                &mut replica,
                START,
                &format!("main/1.{number}/1.3/1.4.{instance}"),
            );
        }
        let dates = vec![v1::RetentionDate {
            rule: "rule".into(),
            until_millis: 0,
            if_latest: false,
        }];
        let retain = GovernanceCommand::Retain {
            scope: study(number),
            evaluated_at: LogIndex(replica.index),
            policy_version: 1,
            retention: v1::Retention {
                dates,
                ..Default::default()
            },
        };
        accept(&mut replica, START, retain);
    }
    replica
}

fn store(replica: &mut Replica, time: u64, name: &str) -> u32 {
    let record = commit_record(name, "pixels", write_id_at(time, replica.index));
    replica.expect_commit(time, record).0.version.0
}

fn plan(replica: &Replica, number: u64, mode: RemovalMode) -> GovernanceCommand {
    let contents = removal::contents(&replica.state, &study(number)).ok();
    GovernanceCommand::Remove(Removal {
        study: study(number),
        mode,
        contents,
    })
}

fn object_count(replica: &Replica, number: u64) -> u64 {
    objects::object_count(&replica.state, &study(number)).unwrap()
}

fn tick(replica: &mut Replica, day: u64) {
    let clock = WallMillis(state::state(&replica.state).unwrap().clock_millis);
    accept(
        replica,
        START + day * DAY_MILLIS,
        GovernanceCommand::Tick(clock, day * DAY_MILLIS),
    );
}

#[test]
fn large_study_changes_as_a_whole_until_one_record_remains() {
    let size = VERSIONS_PER_COMMAND_MAX as u64 + 50;
    let mut replica = replica_with_studies(&[size]);
    let duplicate = commit_record("main/1.0/1.3/1.4.0", "pixels", write_id_at(START, 0));
    replica.expect_commit(START, duplicate.clone());
    let expire = plan(&replica, 0, RemovalMode::Expire);
    let delete = plan(&replica, 0, RemovalMode::Delete);
    accept(&mut replica, START + 1, delete);
    accept(
        &mut replica,
        START + 1,
        GovernanceCommand::ResumeDeletions(study(0).tenant),
    );
    let audit_size = audit::size(&replica.state).unwrap();
    for restore in [
        GovernanceCommand::Restore(study(0)),
        GovernanceCommand::RevertStudy(study(0), WallMillis(START)),
    ] {
        assert_eq!(object_count(&replica, 0), 0);
        accept(&mut replica, START + 2, restore);
        assert_eq!(object_count(&replica, 0), size);
        accept(&mut replica, START + 2, expire.clone());
    }
    tick(&mut replica, 31);
    assert!(!trash::has_versions(&replica.state, &study(0)).unwrap());
    assert_eq!(audit::size(&replica.state).unwrap(), audit_size + 5);

    // The change feed expires in batches.
    (0..100).for_each(|_| tick(&mut replica, 400));
    let is_digest = |row: &[u8]| row[0] == 0x02;
    let row_count = replica.state.keys().filter(|row| !is_digest(row)).count();
    assert!(row_count < 200, "{row_count} rows remain");
    let is_forgotten =
        |time| history::is_forgotten_since(&replica.state, &study(0), WallMillis(time)).unwrap();
    assert!(is_forgotten(START) && !is_forgotten(START + 2));
    replica.expect_rejection(START, Command::Commit(Box::new(duplicate)));
    assert_eq!(
        store(&mut replica, START + 400 * DAY_MILLIS, "main/1.0/1.3/1.4.0"),
        2
    );
    assert_eq!(replica.machine.derived_rebuild_count(), 0);
}

#[test]
fn removal_is_rejected_after_a_change_or_a_hold() {
    for mode in [
        RemovalMode::Delete,
        RemovalMode::Expire,
        RemovalMode::Erase(None),
        RemovalMode::Expunge(ExpungeReason::TestData),
    ] {
        let mut replica = replica_with_studies(&[2, 2]);
        let [changed, held] = [0, 1].map(|number| plan(&replica, number, mode));
        store(&mut replica, START, "main/1.0/1.3/1.5");
        accept(
            &mut replica,
            START,
            GovernanceCommand::Hold(study(1), "case".into(), Bytes::new()),
        );
        replica.expect_rejection(START, changed.into());
        assert!(matches!(
            replica.expect_rejection(START, held.into()),
            Rejection::LegalHold(_)
        ));
        assert_eq!([0, 1].map(|number| object_count(&replica, number)), [3, 2]);
    }
}

#[test]
fn expiry_limit_counts_studies_without_suspending() {
    let mut replica = replica_with_studies(&[5, 5, 5]);
    let [first, second, third] =
        [0, 1, 2].map(|number| plan(&replica, number, RemovalMode::Expire));
    accept(&mut replica, START, first);
    accept(&mut replica, START, second);
    replica.expect_rejection(START, third.clone().into());
    assert_eq!(rate_limit::suspended_tenants(&replica.state).unwrap(), []);
    accept(&mut replica, START + DAY_MILLIS / 12, third);
}

#[test]
fn restored_study_has_its_latest_correction() {
    let name = format!("main/1.0/@/{}", "ab".repeat(16));
    for restore_offset in [0, 1] {
        let mut replica = replica_with_studies(&[1]);
        for (time, content) in [(START + 1, "wrong patient"), (START + 2, "right patient")] {
            let record = commit_record(&name, content, write_id_at(time, 0));
            replica.expect_commit(
                time,
                CommitRecord {
                    media_type: CORRECTION.into(),
                    ..record
                },
            );
        }
        let delete = plan(&replica, 0, RemovalMode::Delete);
        accept(&mut replica, START + 3, delete);
        accept(
            &mut replica,
            START + 4,
            GovernanceCommand::RevertStudy(study(0), WallMillis(START + restore_offset)),
        );
        let current = objects::lookup(&replica.state, &key(&name), None).unwrap();
        assert_eq!(current.unwrap().version.0, 2);
    }
}

#[test]
fn job_advances_only_at_its_next_step() {
    let mut replica = replica_with_studies(&[1, 1, 1]);
    let steps = Vec::from_iter(
        (0..3).map(|number| Command::from(plan(&replica, number, RemovalMode::Expire))),
    );
    let start = GovernanceCommand::StartJob {
        id: "job".into(),
        kind: v1::JobKind::Expire,
        steps,
    };
    let advance = |position, report| {
        GovernanceCommand::AdvanceJob(v1::AdvanceJob {
            id: "job".into(),
            position,
            report,
        })
    };
    let set_state = |state| GovernanceCommand::SetJobState(study(0).tenant, "job".into(), state);
    let failed = Some(v1::StepReport {
        finished: true,
        error_code: "PV-LEGAL-HOLD".into(),
        ..Default::default()
    });
    for (command, state, counts) in [
        (start.clone(), JobState::Running, [1, 1, 1]),
        (advance(1, None), JobState::Running, [1, 1, 1]),
        (set_state(JobState::Paused), JobState::Paused, [1, 1, 1]),
        (advance(0, None), JobState::Paused, [1, 1, 1]),
        (set_state(JobState::Running), JobState::Running, [1, 1, 1]),
        (advance(0, failed.clone()), JobState::Running, [1, 1, 1]),
        (advance(1, None), JobState::Running, [1, 0, 1]),
        (advance(2, failed), JobState::Failed, [1, 0, 1]),
        (
            GovernanceCommand::Restore(study(1)),
            JobState::Failed,
            [1, 1, 1],
        ),
        (set_state(JobState::Running), JobState::Running, [1, 1, 1]),
        (advance(0, None), JobState::Running, [0, 1, 1]),
        (advance(1, None), JobState::Running, [0, 1, 1]),
        (set_state(JobState::Canceled), JobState::Canceled, [0, 1, 1]),
        (start, JobState::Canceled, [0, 1, 1]),
        (advance(2, None), JobState::Canceled, [0, 1, 1]),
    ] {
        accept(&mut replica, START, command.clone());
        let job = jobs::get(&replica.state, "job").unwrap().unwrap();
        assert_eq!(
            (
                job.state(),
                [0, 1, 2].map(|number| object_count(&replica, number))
            ),
            (state, counts),
            "{command:?}"
        );
    }
}
