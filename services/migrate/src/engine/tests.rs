#![allow(clippy::unwrap_used, reason = "tests")]

use std::{collections::BTreeMap, future::poll_fn, num::NonZeroUsize, task::Poll};

use pacsvault_dicom::tags;
use proptest::{collection, option, prelude::*, sample::select};

use super::{
    Engine,
    model::{Behavior, Faults, Model, ModelStudy, pacer},
};
use crate::{
    archives::Instance,
    outcome::{GapKind, ProblemKind, Reason, Status, StudyOutcome},
    progress::Phase,
    remote,
    report::Summary,
    scope::Scope,
    state::State,
};

struct Fixture {
    model: Model,
    state: State,
    scope: Scope,
    jobs: usize,
}

impl Fixture {
    fn new(mut studies: Vec<ModelStudy>, faults: Faults) -> Self {
        for (index, study) in studies.iter_mut().enumerate() {
            study.uid = format!("1.{index}");
        }
        Self {
            model: Model {
                studies,
                faults,
                ..Model::default()
            },
            state: State::in_memory().unwrap(),
            scope: Scope::All,
            jobs: 1,
        }
    }

    /// Runs the engine, and drops it with all its memory as soon as `should_stop` returns `true`.
    fn run_until(&self, should_stop: impl Fn() -> bool) {
        let pacer = pacer();
        let engine = Engine {
            state: &self.state,
            pacer: &pacer,
            scope: &self.scope,
            jobs: NonZeroUsize::new(self.jobs).unwrap(),
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap();
        let mut run = Box::pin(engine.run(&self.model));
        runtime.block_on(poll_fn(|context| {
            assert!(
                self.model.search_count.get() < 50_000,
                "the search does not end"
            );
            if should_stop() {
                return Poll::Ready(());
            }
            run.as_mut().poll(context).map(Result::unwrap)
        }));
    }

    fn finish(&self) -> (Summary, BTreeMap<String, StudyOutcome>) {
        self.run_until(|| false);
        self.state.set_phase(Phase::Finished).unwrap();
        let mut outcomes = BTreeMap::new();
        let insert = |outcome: StudyOutcome| {
            outcomes.insert(outcome.study_uid.clone(), outcome);
            Ok(())
        };
        self.state.for_each_outcome(insert).unwrap();
        let total = self.model.studies.len() as u64;
        (
            Summary::collect(&self.state, Some(total)).unwrap(),
            outcomes,
        )
    }
}

fn study(date: &'static str, time: &'static str, patient_id: &'static str) -> ModelStudy {
    ModelStudy {
        uid: String::new(),
        date,
        time,
        patient_id,
        has_outdated_name: false,
        series: vec![vec![Behavior::Normal; 3]],
    }
}

fn five_studies(limit: Option<usize>) -> Fixture {
    let studies = vec![
        study("20240101", "080000", "P1"),
        study("20240101", "170000", "P2"),
        study("20240101", "115959.5", "P3"),
        study("20250101", "080000", "P4"),
        study("", "", "P5"),
    ];
    Fixture::new(
        studies,
        Faults {
            limit,
            ..Faults::default()
        },
    )
}

fn any_behavior() -> impl Strategy<Value = Behavior> {
    use Behavior::{Aborts, Corrupt, Discarded, Dropped, DroppedOnce, Normal};
    prop_oneof![
        8 => Just(Normal),
        1 => select(vec![DroppedOnce, Dropped, Aborts, Corrupt, Discarded]),
    ]
}

prop_compose! {
    fn any_study()(
        date in select(vec!["", "", "19991231", "20240228", "20240229", "20240229"]),
        time in select(vec!["", "000000", "115959.5", "120000", "235959"]),
        patient_id in select(vec!["", "1", "12", "13", "P7"]),
        has_outdated_name in proptest::bool::weighted(0.2),
        series in collection::vec(collection::vec(any_behavior(), 1..5), 1..4),
    ) -> ModelStudy {
        ModelStudy { has_outdated_name, series, ..study(date, time, patient_id) }
    }
}

prop_compose! {
    fn any_faults()(
        limit in option::weighted(0.8, 2..6_usize),
        reports_truncation in proptest::bool::weighted(0.2),
        rejects_large_searches in proptest::bool::weighted(0.2),
        omits_counts in any::<bool>(),
        ignored_key in option::weighted(0.2, select(vec![tags::STUDY_DATE, tags::STUDY_TIME])),
        failing_key in option::weighted(0.2, select(vec![tags::STUDY_DATE, tags::STUDY_TIME])),
        unreadable_key in option::weighted(0.2, Just(tags::SOP_CLASS_UID)),
        outages in collection::btree_set(0..200_u32, 0..4),
    ) -> Faults {
        Faults {
            limit,
            reports_truncation,
            rejects_large_searches,
            omits_counts,
            ignored_key,
            failing_key,
            unreadable_key,
            outages,
        }
    }
}

/// Compares the outcome of a study with the true contents of both archives.
fn check_study(model: &Model, study: &ModelStudy, outcome: &StudyOutcome) {
    let stored = model
        .stored
        .borrow()
        .get(&study.uid)
        .cloned()
        .unwrap_or_default();
    let instances = study.instances();
    let can_abort = study.series.concat().contains(&Behavior::Aborts);
    for instance in &instances {
        let is_listed = model
            .faults
            .limit
            .is_none_or(|limit| limit >= instance.required_limit);
        let (is_sent, expected_reason) = match instance.behavior {
            Behavior::Normal => (!can_abort, None),
            Behavior::DroppedOnce => (false, None),
            Behavior::Dropped | Behavior::Aborts => (false, Some(Reason::NotDelivered)),
            Behavior::Corrupt => (!can_abort, Some(Reason::Invalid)),
            Behavior::Discarded => (!can_abort, Some(Reason::NotStored)),
        };
        let entry = outcome
            .missing
            .iter()
            .find(|missing| missing.instance_uid == instance.uid);
        let reason = entry.map(|missing| missing.cause.reason);
        if is_listed || is_sent || entry.is_some() {
            assert_eq!(reason, expected_reason, "{}: {outcome:?}", instance.uid);
            assert_eq!(stored.contains_key(&instance.uid), reason.is_none());
        }
    }

    if model.faults.omits_counts {
        assert!(!outcome.is_count_confirmed);
    }
    let is_verifiable = !model.faults.omits_counts || model.faults.limit.is_none();
    let is_loss_visible = is_verifiable
        || can_abort
        || model.faults.reports_truncation
        || !outcome.missing.is_empty();
    if stored.len() < instances.len() {
        assert!(
            !is_loss_visible || outcome.status == Status::Incomplete,
            "{outcome:?}"
        );
    } else if is_verifiable && study.has_outdated_name {
        assert_eq!(outcome.status, Status::Different, "{outcome:?}");
        assert_eq!(outcome.different_attributes, ["PatientName"]);
    } else if is_verifiable {
        assert_eq!(outcome.status, Status::Complete, "{outcome:?}");
    }
}

proptest! {
    #[test]
    fn interrupted_migration_copies_or_reports_everything(
        mut studies in collection::vec(any_study(), 0..12),
        // No query can separate the copies of this study.
        (repeated, repeat_count) in (any_study(), select(vec![0, 0, 3, 7])),
        has_dates in any::<bool>(),
        faults in any_faults(),
        jobs in 1..4_usize,
        interruptions in collection::vec((1..60_u32, 1..600_u32), 0..4),
    ) {
        studies.extend(vec![repeated; repeat_count]);
        let scope = if has_dates { Scope::Dates("20240101-".parse().unwrap()) } else { Scope::All };
        let fixture = Fixture { scope, jobs, ..Fixture::new(studies, faults) };
        let model = &fixture.model;
        for (steps, searches) in interruptions {
            let last_step = model.step_count.get() + steps;
            let last_search = model.search_count.get() + searches;
            fixture.run_until(|| {
                model.step_count.get() >= last_step || model.search_count.get() >= last_search
            });
        }
        let (summary, outcomes) = fixture.finish();
        let without_total = Summary::collect(&fixture.state, None).unwrap();

        prop_assert_eq!(summary.studies.total, outcomes.len() as u64);
        for study in &model.studies {
            if let Some(outcome) = outcomes.get(&study.uid) {
                check_study(model, study, outcome);
                prop_assert!(outcome.status == Status::Complete || !summary.is_complete);
                if outcome.status == Status::Incomplete {
                    prop_assert_ne!(summary.missing_instances, Some(0));
                }
            } else if !has_dates || study.date.starts_with("2024") {
                for report in [&summary, &without_total] {
                    prop_assert!(!report.knows_all_studies(), "study {} was missed", study.uid);
                    prop_assert!(!report.is_complete);
                    prop_assert_ne!(report.missing_instances, Some(0));
                }
            }
        }
    }
}

#[test]
fn reliable_source_is_retrieved_once_newest_first() {
    let fixture = five_studies(None);
    let (summary, _) = fixture.finish();
    assert_eq!(summary.verdict(), "Every study in the scope is complete.");
    fixture.finish();
    assert_eq!(
        fixture.model.copies.take(),
        ["1.3", "1.1", "1.2", "1.0", "1.4"]
    );
}

#[test]
fn silent_limit_hides_no_instance() {
    let (summary, _) = five_studies(Some(2)).finish();
    assert!(summary.is_complete, "{summary:?}");
    assert_eq!(summary.source_instances, 15);
}

#[test]
fn day_below_the_limit_needs_no_total() {
    let mut fixture = five_studies(Some(4));
    fixture.scope = Scope::Dates("20240101".parse().unwrap());
    fixture.finish();
    assert!(Summary::collect(&fixture.state, None).unwrap().is_complete);
}

#[test]
fn instance_that_arrives_during_a_run_is_copied() {
    let mut fixture = five_studies(None);
    fixture.run_until(|| fixture.model.copies.borrow().len() == 3);
    fixture.model.studies[3].series[0].push(Behavior::Normal);
    let (summary, outcomes) = fixture.finish();
    assert!(summary.is_complete);
    assert_eq!(outcomes["1.3"].source_instances, 4);
}

#[test]
fn removed_instance_is_not_copied_again() {
    let fixture = five_studies(None);
    fixture.finish();
    fixture
        .model
        .stored
        .borrow_mut()
        .get_mut("1.0")
        .unwrap()
        .pop_last();
    let (_, outcomes) = fixture.finish();
    assert_eq!(outcomes["1.0"].problems[0].kind, ProblemKind::Removed);
    fixture.finish();
    assert_eq!(fixture.model.stored.borrow()["1.0"].len(), 2);
}

#[test]
fn missing_instance_that_source_deletes_stays_in_the_report() {
    let mut fixture = five_studies(None);
    fixture.model.studies[0].series[0].push(Behavior::Dropped);
    fixture.finish();
    fixture.model.studies[0].series[0].pop();
    let (summary, outcomes) = fixture.finish();
    assert!(outcomes["1.0"].vanished_instances.contains("1.0.0.3"));
    assert_eq!(summary.caveats().len(), 1);
}

#[test]
fn instance_deleted_from_source_makes_study_different() {
    let mut fixture = five_studies(None);
    fixture.finish();
    fixture.model.studies[0].series[0].pop();
    let (_, outcomes) = fixture.finish();
    assert_eq!(outcomes["1.0"].status, Status::Different);
    assert_eq!(outcomes["1.0"].extra_instances, ["1.0.0.2"]);
}

#[test]
fn study_deleted_from_source_is_different_until_the_destination_deletes_it() {
    let mut fixture = five_studies(None);
    fixture.finish();
    fixture.model.studies.remove(0);
    let (_, outcomes) = fixture.finish();
    assert_eq!(outcomes["1.0"].status, Status::Different);
    assert_eq!(outcomes["1.0"].extra_instances.len(), 3);

    fixture.model.stored.borrow_mut().remove("1.0");
    assert!(fixture.finish().0.is_complete);
}

#[test]
fn study_under_two_patients_is_different() {
    let mut fixture = five_studies(None);
    fixture.model.studies[1].uid = "1.0".to_owned();
    let (_, outcomes) = fixture.finish();
    assert_eq!(outcomes["1.0"].different_attributes, ["PatientID"]);
}

#[test]
fn failed_day_without_times_is_a_gap() {
    let faults = Faults {
        limit: Some(2),
        rejects_large_searches: true,
        ..Faults::default()
    };
    let mut studies = vec![study("20240101", "", "P1"); 3];
    studies.push(study("20250101", "080000", "X"));
    let (summary, _) = Fixture::new(studies, faults).finish();
    let mut gaps = summary.search_gaps.iter();
    assert!(
        gaps.any(|gap| gap.kind == GapKind::QueryFailed),
        "{summary:?}"
    );
}

/// Returns a source with one study that lists at most four instances and states no count.
fn silently_limited_study(instances: Vec<Behavior>) -> Fixture {
    let faults = Faults {
        limit: Some(4),
        omits_counts: true,
        ..Faults::default()
    };
    let study = ModelStudy {
        series: vec![instances],
        ..study("20240101", "080000", "P1")
    };
    Fixture::new(vec![study], faults)
}

#[test]
fn visibly_partial_retrieval_is_repeated() {
    let mut instances = vec![Behavior::DroppedOnce; 6];
    instances[0] = Behavior::Normal;
    let fixture = silently_limited_study(instances);
    fixture.finish();
    assert_eq!(fixture.model.stored.borrow()["1.0"].len(), 6);
}

#[test]
fn study_that_grows_beyond_the_limit_is_retrieved_again() {
    let mut fixture = silently_limited_study(vec![Behavior::Normal; 3]);
    fixture.finish();
    fixture.model.studies[0].series[0].resize(9, Behavior::Normal);
    fixture.finish();
    assert_eq!(fixture.model.stored.borrow()["1.0"].len(), 9);
}

#[test]
fn listed_study_that_source_lacks_is_incomplete() {
    let list = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&list, "1.4\r\n\n9.9\n").unwrap();
    let mut fixture = five_studies(None);
    fixture.scope = Scope::List(list.path().to_owned());
    let (summary, outcomes) = fixture.finish();
    assert_eq!(summary.studies.complete, 1);
    assert_eq!(outcomes["9.9"].problems[0].kind, ProblemKind::NotFound);
}

#[test]
fn other_dates_are_skipped_even_if_source_ignores_the_range() {
    let mut fixture = five_studies(None);
    fixture.model.faults.ignored_key = Some(tags::STUDY_DATE);
    fixture.scope = Scope::Dates("20250101-".parse().unwrap());
    let (_, outcomes) = fixture.finish();
    assert_eq!(Vec::from_iter(outcomes.into_keys()), ["1.3", "1.4"]);
}

#[tokio::test]
async fn truncated_destination_is_queried_by_uid() {
    let instance = Instance {
        series_uid: "1.0.0".to_owned(),
        sop_class: String::new(),
    };
    let expected = ["1.0.0.2", "1.0.0.9"].map(|uid| (uid.to_owned(), instance.clone()));
    let archive = five_studies(Some(2)).model;
    let listing = remote::list_expected(&archive, "1.0", &expected.into())
        .await
        .unwrap();
    assert!(listing.contains("1.0.0.2"));
    assert!(!listing.contains("1.0.0.9"));
}
