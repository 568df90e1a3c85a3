//! Tests of the re-encoding backlog. The integration tests cover the reads and writes of
//! re-encoding.

use super::*;
use crate::rewrite::rewriter::POLL_INTERVAL;

const START: Duration = Duration::from_secs(1_000);

fn study(number: u32) -> StudyKey {
    (
        "main".parse().expect("the name is valid"),
        format!("1.2.{number}").parse().expect("the UID is valid"),
    )
}

fn profile_name(text: &str) -> ProfileName {
    text.parse().expect("the name is valid")
}

fn assignments(profiles: &[(u32, &str)]) -> BTreeMap<StudyKey, ProfileName> {
    profiles
        .iter()
        .map(|(number, profile)| (study(*number), profile_name(profile)))
        .collect()
}

fn codes(hot: (u8, u8)) -> BTreeMap<ProfileName, Code> {
    let code = |(data, parity)| Code::new(data, parity).expect("the erasure code is valid");
    [
        (profile_name("hot"), code(hot)),
        (profile_name("cold"), code((4, 2))),
    ]
    .into()
}

/// Returns a backlog of three studies with two remaining versions each.
fn sample_backlog() -> Backlog {
    let mut backlog = Backlog::default();
    backlog.update_assignments(
        START,
        assignments(&[(1, "hot"), (2, "hot"), (3, "cold")]),
        codes((2, 4)),
    );
    for (study, _) in backlog.studies_to_count(9) {
        backlog.record_count(&study, 2);
    }
    backlog
}

fn next_study(backlog: &mut Backlog, now: Duration) -> Option<StudyKey> {
    backlog.next_study(now).map(|(study, _)| study)
}

#[test]
fn studies_are_processed_round_robin() {
    let mut backlog = sample_backlog();
    assert_eq!(backlog.remaining_versions(), 6);
    let turns: Vec<_> = (0..4)
        .filter_map(|_| next_study(&mut backlog, START))
        .collect();
    assert_eq!(turns, [study(1), study(2), study(3), study(1)]);
    backlog.record_version_done(&study(1));
    assert_eq!(backlog.remaining_versions(), 5);
    backlog.end_turn(&study(1), START, None);
    assert_eq!(
        backlog.studies_to_count(9),
        [(study(1), profile_name("hot"))]
    );
    assert_eq!(next_study(&mut backlog, START), Some(study(2)));
    backlog.record_count(&study(1), 0);
    backlog.record_count(&study(2), 0);
    backlog.record_count(&study(3), 0);
    assert_eq!(
        (
            next_study(&mut backlog, START),
            backlog.remaining_versions()
        ),
        (None, 0)
    );
}

#[test]
fn unchanged_studies_are_recounted_only_by_full_count() {
    let mut backlog = sample_backlog();
    backlog.update_assignments(
        START,
        assignments(&[(1, "hot"), (2, "cold"), (4, "hot")]),
        codes((2, 4)),
    );
    assert_eq!(
        backlog.studies_to_count(9),
        [
            (study(2), profile_name("cold")),
            (study(4), profile_name("hot"))
        ]
    );
    assert_eq!(
        backlog.remaining_versions(),
        4,
        "the third study no longer has an assignment"
    );
    backlog.record_count(&study(2), 0);
    backlog.record_count(&study(4), 1);
    let unchanged = assignments(&[(1, "hot"), (2, "cold"), (4, "hot")]);
    backlog.update_assignments(
        START + RECOUNT_INTERVAL - Duration::from_secs(1),
        unchanged.clone(),
        codes((2, 4)),
    );
    assert!(backlog.studies_to_count(9).is_empty());
    backlog.update_assignments(START + RECOUNT_INTERVAL, unchanged.clone(), codes((2, 4)));
    assert_eq!(backlog.studies_to_count(2).len(), 2);
    assert_eq!(backlog.studies_to_count(9).len(), 3);
    for number in [1, 2, 4] {
        backlog.record_count(&study(number), 0);
    }
    backlog.update_assignments(START + RECOUNT_INTERVAL, unchanged, codes((3, 3)));
    assert_eq!(
        backlog.studies_to_count(9).len(),
        3,
        "a changed erasure code starts a full count"
    );
}

#[test]
fn failing_study_backs_off_without_delaying_others() {
    let mut backlog = sample_backlog();
    let mut now = START;
    for pause in [5, 10, 20, 40, 80, 160, 320, 320] {
        backlog.end_turn(&study(1), now, Some("full".to_owned()));
        backlog.record_count(&study(1), 2);
        let others: BTreeSet<_> = (0..4)
            .filter_map(|_| next_study(&mut backlog, now))
            .collect();
        assert_eq!(others, [study(2), study(3)].into());
        now += Duration::from_secs(pause);
        let studies: BTreeSet<_> = (0..3)
            .filter_map(|_| next_study(&mut backlog, now))
            .collect();
        assert_eq!(studies.len(), 3, "after {pause} s");
    }
    assert_eq!(
        backlog.delay_reasons(),
        ["re-encoding of study main/1.2.1 is delayed: full"]
    );
    backlog.update_assignments(now, assignments(&[(1, "cold"), (2, "hot")]), codes((2, 4)));
    assert!(
        backlog.delay_reasons().is_empty(),
        "a new assignment resets the backoff"
    );
    backlog.end_turn(
        &study(3),
        now,
        Some("the assignment was removed".to_owned()),
    );
    assert!(
        !backlog
            .studies_to_count(9)
            .iter()
            .any(|(uncounted, _)| *uncounted == study(3))
    );
}

#[test]
fn number_of_reported_reasons_is_limited() {
    let mut backlog = Backlog::default();
    let many_assignments: Vec<(u32, &str)> = (1..=20).map(|number| (number, "hot")).collect();
    backlog.update_assignments(START, assignments(&many_assignments), codes((2, 4)));
    (1..=20).for_each(|number| backlog.end_turn(&study(number), START, Some("full".to_owned())));
    let reasons = backlog.delay_reasons();
    assert_eq!(reasons.len(), REASONS_MAX + 1);
    assert_eq!(
        reasons.last().map(String::as_str),
        Some("re-encoding of 12 more studies is delayed")
    );
}

#[test]
fn slow_full_count_finishes_before_next_one_starts() {
    let mut backlog = Backlog::default();
    let many_assignments = assignments(
        &(1_000..9_000)
            .map(|number| (number, "hot"))
            .collect::<Vec<_>>(),
    );
    let mut now = START;
    let mut counts = BTreeMap::new();
    let time_limit = RECOUNT_INTERVAL * 3;
    while now < START + time_limit {
        backlog.update_assignments(now, many_assignments.clone(), codes((2, 4)));
        for (study, _) in backlog.studies_to_count(COUNT_BATCH_STUDIES) {
            backlog.record_count(&study, 0);
            *counts.entry(study).or_insert(0) += 1;
        }
        now += POLL_INTERVAL;
        if counts.len() == many_assignments.len() {
            break;
        }
        // An early study whose turn ends repeatedly must not starve the later studies.
        backlog.end_turn(&study(1_000), now, None);
    }
    assert!(
        now > START + RECOUNT_INTERVAL,
        "the count takes longer than the recount interval"
    );
    assert_eq!(
        counts.len(),
        many_assignments.len(),
        "every study is counted"
    );
    assert!(
        counts.iter().filter(|(_, count)| **count > 1).count() <= 1,
        "no other study is counted twice"
    );
    let elapsed = now - START;
    backlog.update_assignments(now, many_assignments.clone(), codes((2, 4)));
    assert!(backlog.studies_to_count(9).len() <= 1);
    backlog.update_assignments(now + elapsed, many_assignments, codes((2, 4)));
    assert_eq!(backlog.studies_to_count(9).len(), 9);
}

#[test]
fn no_work_starts_for_blocked_profile() {
    let mut backlog = sample_backlog();
    backlog.set_blocked_profiles([(profile_name("hot"), "too few sites".to_owned())].into());
    let turns: BTreeSet<_> = (0..3)
        .filter_map(|_| next_study(&mut backlog, START))
        .collect();
    assert_eq!(turns, [study(3)].into());
    assert_eq!(
        backlog.delay_reasons(),
        ["re-encoding to profile hot is delayed: too few sites"]
    );
    backlog.set_blocked_profiles(BTreeMap::new());
    let turns: BTreeSet<_> = (0..3)
        .filter_map(|_| next_study(&mut backlog, START))
        .collect();
    assert_eq!((turns.len(), backlog.delay_reasons().len()), (3, 0));
}
