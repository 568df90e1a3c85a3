//! Tests of the checker and the verdict, on histories that are written by hand.

use crate::{
    check::{
        linearizability,
        study::{Reading, check_reading},
    },
    exam::Exam,
    history::History,
    instance::{Instance, Observation, image_uid},
    record::{
        Entry, Finding, FindingKind, HealthSample, HealthStatus, Mark, Operation, Outcome, Patient,
        Record, Study, Verification,
    },
    report::{Report, Verdict},
};
use Step::*;

const SITE: &str = "a";
const MAX_PAUSE_MS: u64 = 20_000;

/// An event in a history. A response belongs to the most recent request that has none.
#[derive(Debug, Clone, Copy)]
enum Step {
    Store,
    Reject,
    /// Sets the name of a patient ID.
    Update(&'static str, &'static str),
    /// Merges the study's patient `P` into `Q`.
    Merge,
    /// Replaces the first value with the second. The value 0 is the absent key.
    Put(u8, u8),
    Get,
    Retrieve,
    Commit,
    Ack,
    Fail,
    Refuse,
    Value(u8),
    BeginRead,
    Seconds(u64),
    NewRun,
    MarkDown(&'static str),
    MarkDegraded,
    MarkWarning,
    MarkEnd,
    HealthOk,
    Found(FindingKind),
    Verify,
}

fn patient(id: &str, name: &str) -> Patient {
    Patient {
        id: id.to_owned(),
        name: name.to_owned(),
        ..Patient::default()
    }
}

fn study(id: &str, name: &str) -> Study {
    Study {
        uid: "2.25.1".to_owned(),
        site: SITE.to_owned(),
        exam: Exam::Ct,
        patient: patient(id, name),
        date: "20260101".to_owned(),
        instance_count: 1,
        image_bytes: 128,
        compressed: false,
    }
}

fn value(number: u8) -> Option<String> {
    (number > 0).then(|| number.to_string())
}

/// Builds the history of the study of patient `P`, whose name is `Old`.
fn history(steps: &[Step]) -> History {
    let study = study("P", "Old");
    let mut history = History::default();
    let mut at_ms = 0;
    let mut pending = Vec::<(String, u64)>::new();
    for (index, step) in steps.iter().enumerate() {
        let site = || SITE.to_owned();
        let key = "key".to_owned();
        let request = |operation| Record::Request {
            id: index.to_string(),
            site: site(),
            operation,
        };
        let mut response = |outcome| {
            let (id, sent_ms) = pending.pop().expect("a request is pending");
            Record::Response {
                id,
                site: site(),
                kind: String::new(),
                duration_ms: at_ms - sent_ms,
                outcome,
            }
        };
        let mark = Mark::default();
        let record = match *step {
            Store => request(Operation::Store(
                Instance::image(&study, 1).to_record(&study),
            )),
            Reject => request(Operation::Reject {
                study: study.uid.clone(),
                instance: image_uid(&study, 1),
            }),
            Update(id, name) => request(Operation::Update {
                patient: patient(id, name),
            }),
            Merge => request(Operation::Merge {
                source: "P".to_owned(),
                patient: patient("Q", "Old"),
            }),
            Put(old, new) => request(Operation::S3Put {
                key,
                expected: value(old),
                value: new.to_string(),
            }),
            Get => request(Operation::S3Get { key }),
            Retrieve => request(Operation::Retrieve {
                study: study.uid.clone(),
            }),
            Commit => request(Operation::Commit {
                study: study.uid.clone(),
            }),
            BeginRead => Record::Study(study.clone()),
            Ack => response(Outcome::Ok),
            Fail => response(Outcome::Failed(String::new())),
            Refuse => response(Outcome::Refused),
            Value(number) => response(Outcome::Value(value(number))),
            Seconds(seconds) => {
                at_ms += seconds * 1000;
                continue;
            }
            NewRun => Record::Run {
                seed: 0,
                rate: 1.0,
                scale: 1.0,
                omitted: Vec::new(),
            },
            MarkDown(site) => Record::Mark(Mark {
                down: vec![site.to_owned()],
                ..mark
            }),
            MarkDegraded => Record::Mark(Mark {
                degraded: true,
                ..mark
            }),
            MarkWarning => Record::Mark(Mark {
                expect_warning: true,
                ..mark
            }),
            MarkEnd => Record::MarkEnd { text: mark.text },
            HealthOk => Record::Health(HealthSample {
                site: site(),
                duration_ms: 0,
                status: HealthStatus::Ok,
                checks: Vec::new(),
            }),
            Found(kind) => Record::Finding(Finding {
                site: site(),
                kind,
                subject: key,
                detail: String::new(),
            }),
            Verify => Record::Verification(Verification {
                instances: history.acknowledged_instances,
                ..Verification::default()
            }),
        };
        if let Record::Request { id, .. } = &record {
            pending.push((id.clone(), at_ms));
        }
        let line =
            serde_json::to_string(&Entry { at_ms, record }).expect("a record is serializable");
        history.apply(serde_json::from_str(&line).expect("a record can be read back"));
    }
    history
}

#[test]
fn reading_must_reflect_acknowledged_requests() {
    use FindingKind::*;
    let file = |study| Some(Instance::image(&study, 1).to_file());
    let image = |id, name| file(study(id, name));
    let original = study("P", "Old");
    let other_date = file(Study {
        date: "20260102".to_owned(),
        ..original.clone()
    });
    let mut flipped = Instance::image(&original, 1).to_file().to_vec();
    *flipped.last_mut().expect("the file has pixels") ^= 1;
    let stale = |kind| Some((kind, true));
    let wrong = |kind| Some((kind, false));
    #[rustfmt::skip]
    let cases: [(&[Step], _, _); _] = [
        (&[Ack], image("P", "Old"), None),
        (&[Ack], None, stale(Lost)),
        (&[], None, None),
        (&[Fail], None, None),
        (&[Fail], image("P", "Old"), None),
        (&[BeginRead, Ack], None, None),
        (&[Ack], Some(flipped.into()), wrong(WrongContent)),
        (&[Ack], other_date, wrong(WrongContent)),
        (&[Fail], Some("not DICOM".into()), wrong(WrongContent)),
        (&[Ack], image("Q", "Old"), wrong(WrongPatient)),
        (&[Ack, Update("P", "New"), Ack], image("P", "New"), None),
        (&[Ack, Update("P", "New"), Ack], image("P", "Old"), stale(WrongPatient)),
        (&[Ack, Update("Q", "New"), Ack], image("P", "New"), wrong(WrongPatient)),
        (&[Ack, BeginRead, Update("P", "New"), Ack], image("P", "Old"), None),
        (&[Ack, Merge, Fail], image("P", "Old"), None),
        (&[Ack, Merge, Fail], image("Q", "Old"), None),
        (&[Ack, Merge, Ack], image("P", "Old"), stale(WrongPatient)),
        (&[Ack, Merge, Ack, Update("Q", "New"), Ack], image("Q", "New"), None),
        (&[Ack, Reject, Ack], None, None),
        (&[Ack, Reject, Ack], image("P", "Old"), stale(RejectedVisible)),
        (&[Ack, Reject, Fail], None, None),
        (&[Ack, Reject, Fail], image("P", "Old"), None),
    ];
    for (steps, file, expected) in cases {
        let steps = [&[Store], steps].concat();
        let began = steps.iter().position(|step| matches!(step, BeginRead));
        let reading = Reading {
            began: began.unwrap_or(steps.len()),
            instances: file.iter().map(Observation::of_file).collect(),
            error: None,
        };
        let found = check_reading(&history(&steps), &original, &reading);
        let found = Vec::from_iter(found.iter().map(|found| (found.kind, found.is_stale)));
        assert_eq!(found, expected.as_slice(), "{steps:?}");
    }
}

#[test]
fn s3_history_must_be_linearizable() {
    #[rustfmt::skip]
    let cases: [(&str, bool, &[Step]); _] = [
        ("chain", true, &[Put(0, 1), Ack, Get, Value(1), Put(1, 2), Ack, Get, Value(2)]),
        ("concurrent reads", true, &[Put(0, 1), Get, Get, Value(1), Value(0), Ack]),
        ("lost race", true, &[Put(0, 1), Put(0, 2), Refuse, Ack]),
        ("late effect", true, &[Put(0, 1), Fail, Get, Value(0), Get, Value(1)]),
        ("no effect", true, &[Put(0, 1), Fail, Put(0, 2), Ack, Get, Value(2)]),
        ("unknown winner", true, &[Put(0, 1), Fail, Put(0, 2), Refuse]),
        ("lost write", false, &[Put(0, 1), Ack, Get, Value(0)]),
        ("two winners", false, &[Put(0, 1), Put(0, 2), Ack, Ack]),
        ("reads go back", false, &[Put(0, 1), Get, Value(1), Get, Value(0)]),
        ("invented value", false, &[Get, Value(7)]),
        ("future value", false, &[Get, Value(1), Put(0, 1), Ack]),
        ("refused value", false, &[Put(0, 1), Ack, Put(0, 2), Refuse, Get, Value(2)]),
        ("false refusal", false, &[Put(0, 1), Refuse]),
        ("early refusal", false, &[Put(0, 1), Refuse, Put(0, 2), Ack]),
        ("undone refusal", false, &[Put(0, 1), Fail, Put(0, 2), Refuse, Get, Value(0)]),
    ];
    for (name, is_linearizable, steps) in cases {
        let anomalies = linearizability::check(&history(steps));
        assert_eq!(anomalies.is_empty(), is_linearizable, "{name}");
    }
}

#[test]
fn verdict_follows_the_documented_rules() {
    use FindingKind::{Lost, StaleRead};
    use Verdict::{AvailabilityFailure as Unavailable, DataFailure, Passed};
    #[rustfmt::skip]
    let cases: [(Verdict, &[Step]); _] = [
        (Passed, &[Seconds(60), Store, Seconds(20), Ack]),
        (Unavailable, &[Store, Seconds(21), Ack]),
        (Unavailable, &[Store, Fail]),
        (Passed, &[Get, Fail]),
        (Unavailable, &[MarkDown("b"), Retrieve, Fail, MarkEnd]),
        (Unavailable, &[MarkDown("b"), Commit, Fail, MarkEnd]),
        (Unavailable, &[Commit, Refuse]),
        (Passed, &[MarkDown("b"), MarkEnd, Seconds(1), Commit, Refuse]),
        (Passed, &[Store, Seconds(1), MarkDown("a"), Seconds(30), Fail, MarkEnd]),
        (Unavailable, &[MarkDown("b"), Store, Fail]),
        (Unavailable, &[MarkDegraded, Store, Fail, MarkEnd, Seconds(21), Store, Ack]),
        (Passed, &[MarkDegraded, Store, Fail, MarkEnd, Seconds(21), NewRun, Store, Ack]),
        (Passed, &[MarkWarning, Seconds(44), HealthOk, MarkEnd, Seconds(9), HealthOk]),
        (Unavailable, &[MarkWarning, Seconds(46), HealthOk]),
        (Unavailable, &[MarkDown("a"), Store, Fail, Seconds(46), HealthOk, Store, Fail]),
        (DataFailure, &[MarkDegraded, Found(Lost)]),
        (DataFailure, &[Found(StaleRead)]),
        (Passed, &[MarkDown("a"), Found(StaleRead), MarkEnd]),
        (Unavailable, &[Found(StaleRead), Store, Fail]),
        (DataFailure, &[Store, Fail, Get, Value(7)]),
    ];
    for (verdict, steps) in cases {
        let history = history(&[&[Store, Ack], steps, &[Verify]].concat());
        assert_eq!(
            Report::new(&history, MAX_PAUSE_MS).verdict,
            verdict,
            "{steps:?}"
        );
    }
}

#[test]
fn incomplete_test_does_not_pass() {
    let cases: [&[Step]; _] = [
        &[],
        &[Store, Ack],
        &[Verify, Store, Ack],
        &[Store, Fail, Verify],
        &[Store, Ack, Verify, Store, Ack],
        &[Store, Ack, MarkDegraded, Verify],
    ];
    for steps in cases {
        let report = Report::new(&history(steps), MAX_PAUSE_MS);
        assert_eq!(report.verdict, Verdict::NoEvidence, "{steps:?}");
    }
}
