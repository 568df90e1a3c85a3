//! Tests how the catalog records reports about backups, restore tests and offline media.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::backup::reports::{self, REPORTS_PER_HOUR_MAX};
use pacsvault_model::{
    catalog::{
        Command, Outcome, Rejection,
        command::GovernanceCommand,
        reports::{JobKind, JobState, Report},
    },
    ids::WallMillis,
    origin::Origin,
    wire::{Proposal, v1},
};

use crate::catalog_support::{Replica, START, commit_record, origin, write_id_at};

const DAY_MILLIS: u64 = 86_400_000;
const BACKUP_JOB: &str = "backup/main";

fn success_report(name: &str, due_millis: u64) -> v1::JobReport {
    v1::JobReport {
        kind: "backup".into(),
        name: name.into(),
        ok: true,
        due_millis,
        ..v1::JobReport::default()
    }
}

fn submit_report(
    replica: &mut Replica,
    principal: &str,
    day: u64,
    report: v1::JobReport,
) -> Outcome {
    let origin = Origin {
        principal: principal.parse().unwrap(),
        ..origin()
    };
    let proposal = Proposal::new(
        origin,
        [GovernanceCommand::Report(report.try_into().unwrap()).into()],
    );
    replica
        .propose(START + day * DAY_MILLIS, proposal)
        .remove(0)
}

/// Returns the day of the last successful backup, the day on which the next one is due, and the
/// job's state on `day`.
fn backup_status(replica: &Replica, day: u64) -> (u64, u64, JobState) {
    let record = reports::records(&replica.state, &[JobKind::Backup])
        .unwrap()
        .remove(0);
    let state = JobState::from_record(&record, WallMillis(START + day * DAY_MILLIS));
    (
        (record.good_millis - START) / DAY_MILLIS,
        (record.due_millis - START) / DAY_MILLIS,
        state,
    )
}

#[test]
fn oldest_unsaved_change_is_kept_until_a_backup_succeeds() {
    let mut replica = Replica::with_cluster();
    let unsaved_day = |replica: &Replica| {
        let records = reports::records(&replica.state, &[JobKind::Backup]).unwrap();
        let since_start = records[0].unsaved_since_millis.checked_sub(START);
        since_start.map(|millis| millis / DAY_MILLIS)
    };
    let back_up = |replica: &mut Replica, day, ok, days_taken| {
        let report = v1::JobReport {
            ok,
            took_ms: days_taken * DAY_MILLIS,
            ..success_report("main", 0)
        };
        submit_report(replica, BACKUP_JOB, day, report);
    };
    let store = |replica: &mut Replica, day: u64| {
        let time = START + day * DAY_MILLIS;
        let commit = commit_record("main/1.2/1.3/1.4", &day.to_string(), write_id_at(time, day));
        replica.apply_one(time, Command::Commit(Box::new(commit)));
    };
    back_up(&mut replica, 1, true, 0);
    assert_eq!(unsaved_day(&replica), None);
    store(&mut replica, 2);
    store(&mut replica, 3);
    back_up(&mut replica, 4, false, 0);
    assert_eq!(unsaved_day(&replica), Some(2));
    store(&mut replica, 6);
    back_up(&mut replica, 7, true, 2);
    assert_eq!(unsaved_day(&replica), Some(5), "a change during the backup");
    back_up(&mut replica, 9, true, 1);
    assert_eq!(unsaved_day(&replica), None);
    let hold = GovernanceCommand::Hold(
        "main/1.2".parse().unwrap(),
        "case".into(),
        [].as_slice().into(),
    );
    replica.apply_one(START + 10 * DAY_MILLIS, hold.into());
    assert_eq!(unsaved_day(&replica), Some(10));
}

#[test]
fn only_successful_reports_advance_the_bounded_due_date() {
    let mut replica = Replica::with_cluster();
    submit_report(
        &mut replica,
        BACKUP_JOB,
        1,
        success_report("main", START + 3 * DAY_MILLIS),
    );
    assert_eq!(
        [backup_status(&replica, 3), backup_status(&replica, 4)],
        [(1, 3, JobState::Good), (1, 3, JobState::Overdue)]
    );
    submit_report(
        &mut replica,
        BACKUP_JOB,
        5,
        v1::JobReport {
            ok: false,
            ..success_report("main", START + 9 * DAY_MILLIS)
        },
    );
    assert_eq!(backup_status(&replica, 5), (1, 3, JobState::Failed));
    submit_report(&mut replica, BACKUP_JOB, 6, success_report("main", 0));
    assert_eq!(
        backup_status(&replica, 6),
        (6, 8, JobState::Good),
        "a report without a due date keeps the previous interval"
    );
    submit_report(
        &mut replica,
        BACKUP_JOB,
        7,
        success_report("main", u64::MAX),
    );
    assert_eq!(backup_status(&replica, 7), (7, 42, JobState::Good));

    // Successful backups do not postpone the first restore test.
    let restore_test_state = |day| {
        let records = reports::repository_reports(&replica.state).unwrap();
        JobState::from_record(
            records
                .iter()
                .find(|record| record.last.as_ref().unwrap().kind == "restore-test")
                .unwrap(),
            WallMillis(START + day * DAY_MILLIS),
        )
    };
    assert_eq!(
        [restore_test_state(36), restore_test_state(37)],
        [JobState::Pending, JobState::Overdue]
    );

    let retired = v1::JobReport {
        retired: true,
        ..success_report("main", 0)
    };
    assert!(matches!(
        submit_report(&mut replica, BACKUP_JOB, 8, retired.clone()),
        Outcome::Rejected(Rejection::NotAllowed(_))
    ));
    assert_eq!(
        submit_report(&mut replica, "operator/alice", 8, retired),
        Outcome::Done
    );
    assert_eq!(reports::repository_reports(&replica.state).unwrap(), []);
}

#[test]
fn job_cannot_override_an_operator_report() {
    let mut replica = Replica::with_cluster();
    let alice = "operator/alice";
    submit_report(
        &mut replica,
        BACKUP_JOB,
        1,
        success_report("main", START + 3 * DAY_MILLIS),
    );
    submit_report(
        &mut replica,
        alice,
        2,
        v1::JobReport {
            ok: false,
            ..success_report("main", 0)
        },
    );
    for ok in [false, true] {
        assert_eq!(
            submit_report(
                &mut replica,
                BACKUP_JOB,
                3,
                v1::JobReport {
                    ok,
                    ..success_report("main", 0)
                }
            ),
            Outcome::Done
        );
    }
    assert_eq!(backup_status(&replica, 3), (1, 3, JobState::Failed));
    submit_report(&mut replica, alice, 4, success_report("main", 0));
    assert_eq!(
        backup_status(&replica, 7),
        (4, 6, JobState::Overdue),
        "a manual run does not cancel the schedule"
    );

    let medium = |detail: &str| v1::JobReport {
        kind: "medium".into(),
        detail: detail.into(),
        ..success_report("disc", 0)
    };
    submit_report(&mut replica, alice, 8, medium("sha256:aa"));
    assert_eq!(
        submit_report(
            &mut replica,
            BACKUP_JOB,
            8,
            medium("sha256:aa a file is missing")
        ),
        Outcome::Done
    );
    assert!(matches!(
        submit_report(&mut replica, BACKUP_JOB, 8, medium("sha256:bb")),
        Outcome::Rejected(Rejection::NotAllowed(_))
    ));
}

#[test]
fn job_reports_are_limited_in_number_and_size() {
    let mut replica = Replica::with_cluster();
    let mut count_accepted = |day, make_name: &dyn Fn(u64) -> String| {
        let attempts = 0..=REPORTS_PER_HOUR_MAX;
        attempts
            .filter(|number| {
                submit_report(
                    &mut replica,
                    BACKUP_JOB,
                    day,
                    success_report(&make_name(*number), 0),
                ) == Outcome::Done
            })
            .count()
    };
    assert_eq!(
        count_accepted(1, &|number| format!("n{number}")),
        JobKind::Backup.names_max() / 4 * 3
    );
    assert_eq!(
        count_accepted(2, &|_| "n0".to_owned()) as u64,
        REPORTS_PER_HOUR_MAX
    );
    assert_eq!(
        submit_report(&mut replica, "operator/alice", 2, success_report("new", 0)),
        Outcome::Done
    );
    for detail in ["a".repeat(301), "two\nlines".to_owned()] {
        assert!(
            Report::try_from(v1::JobReport {
                detail,
                ..success_report("main", 0)
            })
            .is_err()
        );
    }
}
