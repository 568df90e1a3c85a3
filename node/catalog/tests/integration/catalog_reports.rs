//! Reports of backups, drills and media, in `apply`.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::backup::reports::{self, REPORTS_PER_HOUR_MAX};
use pacsvault_model::{
    catalog::{
        Outcome, Rejection,
        command::Govern,
        reports::{Kind, Report, State},
    },
    ids::WallMillis,
    origin::Origin,
    wire::{Proposal, v1},
};

use crate::catalog_support::{Replica, START, origin};

const DAY: u64 = 86_400_000;
const JOB: &str = "backup/main";

fn good(name: &str, due_millis: u64) -> v1::JobReport {
    v1::JobReport { kind: "backup".into(), name: name.into(), ok: true, due_millis, ..v1::JobReport::default() }
}

fn tell(replica: &mut Replica, by: &str, day: u64, report: v1::JobReport) -> Outcome {
    let origin = Origin { principal: by.parse().unwrap(), ..origin() };
    let proposal = Proposal::new(origin, [Govern::Report(report.try_into().unwrap()).into()]);
    replica.propose(START + day * DAY, proposal).remove(0)
}

/// The day of the last good backup, that on which the next is due, and how it stands on `day`.
fn standing(replica: &Replica, day: u64) -> (u64, u64, State) {
    let record = reports::records(&replica.state, &[Kind::Backup]).unwrap().remove(0);
    let state = State::of(&record, WallMillis(START + day * DAY));
    ((record.good_millis - START) / DAY, (record.due_millis - START) / DAY, state)
}

#[test]
fn only_a_good_report_moves_the_dates_and_a_job_cannot_put_them_far() {
    let mut replica = Replica::with_cluster();
    tell(&mut replica, JOB, 1, good("main", START + 3 * DAY));
    assert_eq!([standing(&replica, 3), standing(&replica, 4)], [(1, 3, State::Good), (1, 3, State::Overdue)]);
    tell(&mut replica, JOB, 5, v1::JobReport { ok: false, ..good("main", START + 9 * DAY) });
    assert_eq!(standing(&replica, 5), (1, 3, State::Failed));
    tell(&mut replica, JOB, 6, good("main", 0));
    assert_eq!(standing(&replica, 6), (6, 8, State::Good), "never is: after as long as before");
    tell(&mut replica, JOB, 7, good("main", u64::MAX));
    assert_eq!(standing(&replica, 7), (7, 42, State::Good));

    // Backups alone do not put off the first drill.
    let drill = |day| {
        let runs = reports::runs(&replica.state).unwrap();
        State::of(
            runs.iter().find(|it| it.last.as_ref().unwrap().kind == "restore-test").unwrap(),
            WallMillis(START + day * DAY),
        )
    };
    assert_eq!([drill(36), drill(37)], [State::Awaited, State::Overdue]);

    let retired = v1::JobReport { retired: true, ..good("main", 0) };
    assert!(matches!(tell(&mut replica, JOB, 8, retired.clone()), Outcome::Rejected(Rejection::NotAllowed(_))));
    assert_eq!(tell(&mut replica, "operator/alice", 8, retired), Outcome::Done);
    assert_eq!(reports::runs(&replica.state).unwrap(), []);
}

#[test]
fn a_job_undoes_nothing_that_an_operator_has_found() {
    let (mut replica, alice) = (Replica::with_cluster(), "operator/alice");
    tell(&mut replica, JOB, 1, good("main", START + 3 * DAY));
    tell(&mut replica, alice, 2, v1::JobReport { ok: false, ..good("main", 0) });
    for ok in [false, true] {
        assert_eq!(tell(&mut replica, JOB, 3, v1::JobReport { ok, ..good("main", 0) }), Outcome::Done);
    }
    assert_eq!(standing(&replica, 3), (1, 3, State::Failed));
    tell(&mut replica, alice, 4, good("main", 0));
    assert_eq!(standing(&replica, 7), (4, 6, State::Overdue), "a run by hand does not end the schedule");

    let medium = |detail: &str| v1::JobReport { kind: "medium".into(), detail: detail.into(), ..good("disc", 0) };
    tell(&mut replica, alice, 8, medium("sha256:aa"));
    assert_eq!(tell(&mut replica, JOB, 8, medium("sha256:aa a file is missing")), Outcome::Done);
    assert!(matches!(tell(&mut replica, JOB, 8, medium("sha256:bb")), Outcome::Rejected(Rejection::NotAllowed(_))));
}

#[test]
fn a_job_cannot_fill_the_catalog() {
    let mut replica = Replica::with_cluster();
    let mut taken = |day, names: &dyn Fn(u64) -> String| {
        let tries = 0..=REPORTS_PER_HOUR_MAX;
        tries.filter(|at| tell(&mut replica, JOB, day, good(&names(*at), 0)) == Outcome::Done).count()
    };
    assert_eq!(taken(1, &|at| format!("n{at}")), Kind::Backup.names_max() / 4 * 3);
    assert_eq!(taken(2, &|_| "n0".to_owned()) as u64, REPORTS_PER_HOUR_MAX);
    assert_eq!(tell(&mut replica, "operator/alice", 2, good("new", 0)), Outcome::Done);
    for detail in ["a".repeat(301), "two\nlines".to_owned()] {
        assert!(Report::try_from(v1::JobReport { detail, ..good("main", 0) }).is_err());
    }
}
