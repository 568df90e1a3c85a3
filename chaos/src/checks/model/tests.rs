//! Tests that each rule of the model detects a history that violates it, and accepts valid
//! histories.

use pacsvault_model::{encryption::PackState, pack::PackExtent};

use super::*;
use crate::testing::{object_key, record, write_id};

const ALL_BYTES: Range<u64> = 0..u64::MAX;

fn acked_put(model: &mut Model, number: u8, version: u32) -> usize {
    let content = Bytes::from(vec![number; 4]);
    let put = model.begin_put(1, 0, &object_key(), content.clone(), write_id(number));
    model.put_acked(put, &record(number, version, &content), true);
    put
}

#[test]
fn valid_history_has_no_violations() {
    let mut model = Model::default();
    acked_put(&mut model, 1, 1);
    acked_put(&mut model, 2, 2);
    model.observe_bytes(0, &record(2, 2, &[2; 4]), 1..3, &[2, 2]);
    model.observe_bytes(0, &record(2, 2, &[2; 4]), 3..9, &[2]);
    model.observe_invalid_range(0, 5);
    assert_eq!(model.required_versions().len(), 2);
    let delete = model.begin_delete(1, 0, &object_key(), None);
    assert!(model.may_be_deleted_now(0, &record(1, 1, &[1; 4])));
    model.delete_acked(delete, Some(vec![1, 2]));
    assert!(model.required_versions().is_empty());
    assert_eq!(model.violations, Vec::<String>::new());
    assert!(pacsvault_checker::check(model.history()).passed());
}

#[test]
fn client_results_are_recorded_in_history() {
    let mut model = Model::default();
    acked_put(&mut model, 1, 1);
    acked_put(&mut model, 2, 2);
    let started_at = model.tick();
    let request = ReadRequest {
        session: 2,
        key: object_key(),
        version: None,
        linearizable: true,
        started_at,
    };
    model.record_read(request, Some(&record(1, 1, &[1; 4])));
    let abandoned = model.begin_put(3, 0, &object_key(), Bytes::from_static(b"x"), write_id(9));
    model.client_crashed(3);
    let unknown = model.begin_put(4, 0, &object_key(), Bytes::from_static(b"y"), write_id(8));
    model.put_unknown(unknown);
    assert!(
        model
            .history()
            .operations
            .iter()
            .all(|operation| operation.ended.is_some())
    );
    assert_eq!((abandoned, model.history().operations.len()), (2, 5));
    let verdict = pacsvault_checker::check(model.history());
    assert_eq!(
        verdict
            .violations
            .iter()
            .map(|violation| violation.kind)
            .collect::<Vec<_>>(),
        [pacsvault_checker::ViolationKind::StaleRead]
    );
}

#[test]
fn earlier_delete_does_not_excuse_lost_write() {
    let mut model = Model::default();
    acked_put(&mut model, 1, 1);
    let delete = model.begin_delete(1, 0, &object_key(), None);
    model.delete_acked(delete, Some(vec![1]));
    acked_put(&mut model, 2, 2);
    assert_eq!(model.required_versions().len(), 1);
}

#[test]
fn abandoned_delete_excuses_only_versions_in_its_scope() {
    let name = object_key();
    type AbandonAction = fn(&mut Model, usize);
    let abandon_actions: [AbandonAction; 2] = [
        |model, delete| model.delete_unknown(delete),
        |model, _| model.client_crashed(7),
    ];
    for abandon in abandon_actions {
        for version in [None, Some(2)] {
            let mut model = Model::default();
            acked_put(&mut model, 1, 1);
            let delete = model.begin_delete(7, 0, &name, version);
            abandon(&mut model, delete);
            acked_put(&mut model, 2, 2);
            let required: Vec<u32> = model
                .required_versions()
                .iter()
                .map(|required_version| required_version.acked_record.version.0)
                .collect();
            // A delete of a specific version can take effect late, after that version has been
            // written.
            let expected = if version.is_none() { vec![2] } else { vec![1] };
            assert_eq!(required, expected, "{version:?}");
        }
    }
}

#[test]
fn visible_rejected_write_is_reported() {
    let mut model = Model::default();
    let put = model.begin_put(1, 0, &object_key(), Bytes::from_static(b"x"), write_id(1));
    model.put_rejected(put);
    model.observe(0, &record(1, 1, b"x"));
    assert_eq!(model.violations.len(), 1);
}

#[test]
fn attempts_must_map_to_versions_one_to_one() {
    let mut model = Model::default();
    acked_put(&mut model, 1, 1);
    model.observe(0, &record(1, 2, &[1; 4]));
    assert_eq!(model.violations.len(), 1);
    acked_put(&mut model, 2, 2);
    assert_eq!(model.violations.len(), 2);
}

#[test]
fn altered_bytes_are_reported() {
    let mut model = Model::default();
    acked_put(&mut model, 1, 1);
    model.observe_bytes(0, &record(1, 1, &[1; 4]), ALL_BYTES, &[1, 1, 9, 1]);
    assert_eq!(model.violations.len(), 1);
}

#[test]
fn short_read_is_reported() {
    let mut model = Model::default();
    acked_put(&mut model, 1, 1);
    model.observe_bytes(0, &record(1, 1, &[1; 4]), 1..3, &[1]);
    assert_eq!(model.violations.len(), 1);
    model.observe_bytes(0, &record(1, 1, &[1; 4]), ALL_BYTES, &[1; 3]);
    assert_eq!(model.violations.len(), 2);
    model.observe_invalid_range(0, 4);
    assert_eq!(
        model.violations.len(),
        3,
        "no version is shorter than the offset"
    );
}

#[test]
fn write_reported_as_deleted_requires_matching_delete() {
    for (version, put_starts_first, is_valid) in [
        (None, true, true),
        (Some(1), true, true),
        (Some(2), true, false),
        (None, false, false),
    ] {
        let mut model = Model::default();
        let delete = |model: &mut Model| {
            let delete = model.begin_delete(2, 0, &object_key(), version);
            model.delete_acked(delete, Some(vec![1]));
        };
        if !put_starts_first {
            delete(&mut model);
        }
        let put = model.begin_put(1, 0, &object_key(), Bytes::from_static(b"x"), write_id(1));
        model.observe(0, &record(1, 1, b"x"));
        if put_starts_first {
            delete(&mut model);
        }
        model.put_deleted(put);
        assert_eq!(
            model.violations.is_empty(),
            is_valid,
            "{version:?} {put_starts_first}"
        );
    }
}

#[test]
fn retry_outcome_must_match_attempt_outcomes() {
    type RecordOutcome = fn(&mut Model, usize);
    let rejected: RecordOutcome = Model::put_rejected;
    let unknown: RecordOutcome = Model::put_unknown;
    let acked: RecordOutcome = |model, put| {
        let number = u8::try_from(put).expect("the index fits in u8") + 1;
        let content = model.attempts()[put].content.clone();
        model.put_acked(put, &record(number, 1, &content), true);
    };
    let rows: [(&[RecordOutcome], RetryOutcome, bool); 8] = [
        (&[rejected, rejected], RetryOutcome::Rejected, true),
        (&[unknown, rejected], RetryOutcome::Rejected, false),
        (&[rejected, unknown], RetryOutcome::Rejected, false),
        (&[unknown, rejected], RetryOutcome::Unknown, true),
        (&[rejected, rejected], RetryOutcome::Unknown, false),
        (&[unknown, acked], RetryOutcome::Acked, true),
        (&[unknown, rejected], RetryOutcome::Acked, false),
        (&[unknown, acked], RetryOutcome::Unknown, false),
    ];
    for (row, (outcomes, retry_outcome, is_valid)) in rows.into_iter().enumerate() {
        let mut model = Model::default();
        let mut puts = Vec::new();
        for (record_outcome, number) in outcomes.iter().zip(1..) {
            let put = model.begin_put(
                1,
                0,
                &object_key(),
                Bytes::from_static(b"x"),
                write_id(number),
            );
            record_outcome(&mut model, put);
            puts.push(put);
        }
        model.check_retry_outcome(&puts, retry_outcome);
        assert_eq!(
            model.violations.is_empty(),
            is_valid,
            "row {row}: {:?}",
            model.violations
        );
    }
}

#[test]
fn reencoded_version_with_same_content_is_accepted() {
    let mut model = Model::default();
    model.allow_reencoding();
    acked_put(&mut model, 1, 1);
    model.observe_bytes(0, &record(90, 1, &[1; 4]), ALL_BYTES, &[1; 4]);
    // A lagging replica may still return the original encoding.
    model.observe_bytes(0, &record(1, 1, &[1; 4]), ALL_BYTES, &[1; 4]);
    // A write with an unknown outcome is first observed in re-encoded form.
    let unknown = model.begin_put(1, 0, &object_key(), Bytes::from_static(b"x"), write_id(2));
    model.put_unknown(unknown);
    model.observe_bytes(0, &record(91, 2, b"x"), ALL_BYTES, b"x");
    // A retry returns the re-encoded record of the earlier write.
    let retry = model.begin_put(1, 0, &object_key(), Bytes::from_static(b"x"), write_id(3));
    model.put_acked(retry, &record(91, 2, b"x"), false);
    assert_eq!(model.violations, Vec::<String>::new());
    let required: Vec<u32> = model
        .required_versions()
        .iter()
        .map(|required_version| required_version.acked_record.version.0)
        .collect();
    assert_eq!(required, [1, 2]);
    let verdict = pacsvault_checker::check(model.history());
    assert!(verdict.passed(), "{:?}", verdict.violations);
}

#[test]
fn invalid_reencoding_is_reported() {
    let mut model = Model::default();
    acked_put(&mut model, 1, 1);
    model.observe(0, &record(90, 1, &[1; 4]));
    assert_eq!(model.violations.len(), 1, "re-encoding was not requested");
    model.allow_reencoding();
    model.observe(0, &record(90, 1, &[7; 4]));
    assert_eq!(model.violations.len(), 2, "the content differs");
    model.observe(0, &record(91, 2, &[1; 4]));
    assert_eq!(
        model.violations.len(),
        3,
        "the only matching attempt created another version"
    );
    model.observe(0, &record(91, 1, &[1; 4]));
    assert_eq!(
        model.violations.len(),
        4,
        "the encoding belongs to two versions"
    );
    let rejected = model.begin_put(1, 0, &object_key(), Bytes::from_static(b"x"), write_id(2));
    model.put_rejected(rejected);
    model.observe(0, &record(92, 3, b"x"));
    assert_eq!(
        model.violations.len(),
        5,
        "the matching attempt was rejected"
    );
}

#[test]
fn earlier_delete_does_not_excuse_lost_reencoded_write() {
    let mut model = Model::default();
    model.allow_reencoding();
    let delete = model.begin_delete(1, 0, &object_key(), None);
    model.delete_acked(delete, None);
    let put = model.begin_put(1, 0, &object_key(), Bytes::from_static(b"x"), write_id(1));
    model.put_acked(put, &record(90, 1, b"x"), false);
    assert!(!model.may_be_deleted_now(0, &record(90, 1, b"x")));
    assert_eq!(model.required_versions().len(), 1);
}

#[test]
fn extent_of_a_pack_belongs_to_one_version() {
    let member = |version: u8, offset: u64| {
        let mut member = record(90, version.into(), &[version; 4]);
        member.commit.encryption.extent = PackExtent { offset, length: 9 };
        member.commit.encryption.pack_state = PackState::Member;
        member
    };
    let mut model = Model::default();
    acked_put(&mut model, 1, 1);
    acked_put(&mut model, 2, 2);
    model.observe(0, &member(1, 0));
    model.observe(0, &member(2, 9));
    assert_eq!(model.violations, Vec::<String>::new());
    model.observe(0, &member(2, 0));
    assert_eq!(model.violations.len(), 1);
}
