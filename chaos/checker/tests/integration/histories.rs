//! Handwritten histories. Each invalid history must produce a specific violation, and each valid
//! history must pass.

use crate::common::{HistoryBuilder, already_stored, deleted, found, stored};
use pacsvault_checker::{
    Call,
    CallResult::{Missing, Rejected, Unknown},
    Verdict, ViolationKind, check, check_with_limit,
};

fn build_and_check(build: impl FnOnce(&mut HistoryBuilder)) -> Verdict {
    let mut builder = HistoryBuilder::default();
    build(&mut builder);
    check(&builder.0)
}

/// Asserts that the history has a violation of `kind`, and that the first such violation lists all
/// of the given operation numbers.
#[track_caller]
fn assert_violation(
    kind: ViolationKind,
    operations: &[u64],
    build: impl FnOnce(&mut HistoryBuilder),
) {
    let verdict = build_and_check(build);
    let messages: Vec<String> = verdict.violations.iter().map(ToString::to_string).collect();
    let matching = verdict
        .violations
        .iter()
        .find(|violation| violation.kind == kind);
    let matching = matching.unwrap_or_else(|| {
        panic!(
            "no {kind} in {messages:#?}, undecided {:?}",
            verdict.undecided
        )
    });
    let listed: Vec<u64> = matching
        .operations
        .iter()
        .map(|operation| operation.number)
        .collect();
    for number in operations {
        assert!(
            listed.contains(number),
            "#{number} is not listed in {matching}"
        );
    }
}

#[track_caller]
fn assert_valid(build: impl FnOnce(&mut HistoryBuilder)) {
    let verdict = build_and_check(build);
    let messages: Vec<String> = verdict.violations.iter().map(ToString::to_string).collect();
    assert!(verdict.passed(), "{messages:#?} {:?}", verdict.undecided);
}

#[test]
fn stale_read_is_reported() {
    assert_violation(ViolationKind::StaleRead, &[2, 3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", stored(2, "b"))
            .get(2, (4, 5), found(1, "a"));
    });
    // Another session has already observed the newer version, although its put is still in
    // progress.
    assert_violation(ViolationKind::StaleRead, &[4], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 99), "b", stored(2, "b"));
        history
            .get(2, (4, 5), found(2, "b"))
            .get(3, (6, 7), found(1, "a"));
    });
    // The read is also stale if the put of the newer version has an unknown outcome.
    assert_violation(ViolationKind::StaleRead, &[4], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", Unknown);
        history
            .get(2, (4, 5), found(2, "b"))
            .get(3, (6, 7), found(1, "a"));
    });
}

#[test]
fn lost_write_is_reported() {
    assert_violation(ViolationKind::LostWrite, &[1, 2], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .get(2, (2, 3), Missing);
    });
    assert_violation(ViolationKind::LostWrite, &[1, 2], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .get_version((2, 3), 1, Missing);
    });
    // A rejected delete has no effect.
    assert_violation(ViolationKind::LostWrite, &[1, 3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(1, (2, 3), None, Rejected)
            .get(2, (4, 5), Missing);
    });
}

#[test]
fn delete_that_hides_later_write_is_reported() {
    assert_violation(ViolationKind::LostWrite, &[3, 4], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(1, (2, 3), None, deleted(&[1]));
        history
            .put(1, (4, 5), "b", stored(2, "b"))
            .get(2, (6, 7), Missing);
    });
    // The caller abandoned the delete before the second put started, so its lookup cannot have
    // included version 2.
    assert_violation(ViolationKind::LostWrite, &[3, 4], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(1, (2, 3), None, Unknown);
        history
            .put(1, (4, 5), "b", stored(2, "b"))
            .get(2, (6, 7), Missing);
    });
}

#[test]
fn reappearing_deleted_version_is_reported() {
    assert_violation(ViolationKind::ResurrectedDelete, &[2, 3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(1, (2, 3), None, deleted(&[1]))
            .get(2, (4, 5), found(1, "a"));
    });
    // The outcome of the delete is unknown, but a read has already observed its effect.
    assert_violation(ViolationKind::ResurrectedDelete, &[4], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(1, (2, 3), None, Unknown);
        history
            .get(2, (4, 5), Missing)
            .get(2, (6, 7), found(1, "a"));
    });
    assert_violation(ViolationKind::ResurrectedDelete, &[2, 3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(1, (2, 3), Some(1), deleted(&[1]))
            .get_version((4, 5), 1, found(1, "a"));
    });
    // A non-linearizable read may be stale, but must reflect the deletes of its own session.
    assert_violation(ViolationKind::ResurrectedDelete, &[2, 3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(1, (2, 3), None, deleted(&[1]))
            .get_relaxed(1, (4, 5), found(1, "a"));
    });
    // A put must not return a deleted version either.
    assert_violation(ViolationKind::ResurrectedDelete, &[2, 3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(1, (2, 3), None, deleted(&[1]));
        history.put_with_id(2, (4, 5), "again", "a", already_stored(1, "a"));
    });
}

#[test]
fn visible_rejected_write_is_reported() {
    assert_violation(ViolationKind::RejectedWriteVisible, &[1, 2], |history| {
        history
            .put(1, (0, 1), "a", Rejected)
            .get(2, (2, 3), found(1, "a"));
    });
    assert_violation(ViolationKind::RejectedWriteVisible, &[1, 2], |history| {
        history.put(1, (0, 1), "a", Rejected).put_with_id(
            2,
            (2, 3),
            "again",
            "a",
            already_stored(1, "a"),
        );
    });
}

#[test]
fn write_with_two_versions_is_reported() {
    assert_violation(ViolationKind::DuplicateWrite, &[1, 3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", stored(2, "b"))
            .get(2, (4, 5), found(3, "a"));
    });
    assert_violation(ViolationKind::DuplicateWrite, &[1, 3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", stored(2, "b"));
        history.put_with_id(2, (4, 5), "again", "a", already_stored(3, "a"));
    });
    assert_violation(ViolationKind::DuplicateWrite, &[2, 3], |history| {
        history
            .put(1, (0, 1), "a", Unknown)
            .get(1, (2, 3), found(1, "a"))
            .get(2, (4, 5), found(2, "a"));
    });
}

#[test]
fn reused_version_is_reported() {
    assert_violation(ViolationKind::VersionReused, &[1, 2], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", stored(1, "b"));
    });
    assert_violation(ViolationKind::VersionReused, &[1, 3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (0, 1), "b", Unknown)
            .get_relaxed(1, (2, 3), found(1, "b"));
    });
    assert_violation(ViolationKind::VersionReused, &[1, 2], |history| {
        history.put(1, (0, 1), "a", stored(1, "a")).put_with_id(
            1,
            (2, 3),
            "again",
            "a",
            stored(1, "again"),
        );
    });
}

#[test]
fn receipt_with_wrong_record_is_reported() {
    assert_violation(ViolationKind::WrongRecord, &[1, 2], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", already_stored(1, "a"));
    });
    assert_violation(ViolationKind::WrongRecord, &[2], |history| {
        history.put(1, (0, 1), "a", stored(1, "a")).put_with_id(
            1,
            (2, 3),
            "again",
            "a",
            stored(1, "a"),
        );
    });
    assert_violation(ViolationKind::WrongRecord, &[1, 2], |history| {
        history.put(1, (0, 1), "a", stored(1, "a")).put_with_id(
            1,
            (2, 3),
            "again",
            "a",
            already_stored(1, "a"),
        );
        history.0.operations[0].key = "another".to_owned();
    });
    // Different content was written in between, so the put had to create a new version.
    assert_violation(ViolationKind::StaleRead, &[2, 3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", stored(2, "b"));
        history.put_with_id(2, (4, 5), "again", "a", already_stored(1, "a"));
    });
}

#[test]
fn content_that_was_never_written_is_reported() {
    assert_violation(ViolationKind::UnexpectedContent, &[2], |history| {
        history
            .put(1, (0, 1), "a", Unknown)
            .get_relaxed(2, (2, 3), found(1, "x"));
    });
}

#[test]
fn read_that_precedes_its_write_is_reported() {
    assert_violation(ViolationKind::ReadBeforeWrite, &[1, 2], |history| {
        history
            .get(2, (0, 1), found(1, "a"))
            .put(1, (2, 3), "a", stored(1, "a"));
    });
    assert_violation(ViolationKind::ReadBeforeWrite, &[1, 2], |history| {
        history
            .get_relaxed(2, (0, 1), found(1, "a"))
            .put(1, (2, 3), "a", Unknown);
    });
}

#[test]
fn session_missing_its_own_write_is_reported() {
    assert_violation(ViolationKind::ReadYourWrites, &[2, 3], |history| {
        history
            .put(2, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", stored(2, "b"))
            .get_relaxed(1, (4, 5), found(1, "a"));
    });
    assert_violation(ViolationKind::ReadYourWrites, &[1, 2], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .get_relaxed(1, (2, 3), Missing);
    });
    // A delete of all versions that ended before the second put started cannot remove version 2.
    assert_violation(ViolationKind::ReadYourWrites, &[3, 4], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(2, (2, 3), None, Unknown);
        history
            .put(1, (4, 5), "b", stored(2, "b"))
            .get_relaxed(1, (6, 7), found(1, "a"));
    });
}

#[test]
fn out_of_order_versions_are_reported() {
    assert_violation(ViolationKind::VersionOrder, &[1], |history| {
        history
            .put(1, (0, 1), "a", stored(2, "a"))
            .put(1, (2, 3), "b", stored(1, "b"));
    });
    assert_violation(ViolationKind::VersionOrder, &[2], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", stored(3, "b"));
    });
    // The only put that could have created version 2 started after version 3 was returned.
    assert_violation(ViolationKind::VersionOrder, &[2], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", stored(3, "b"))
            .put(1, (4, 5), "c", Unknown);
    });
    // One put with an unknown outcome cannot account for two versions.
    assert_violation(ViolationKind::VersionOrder, &[3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", Unknown)
            .put(1, (4, 5), "c", stored(4, "c"));
    });
}

#[test]
fn inconsistent_delete_result_is_reported() {
    // The delete omitted a version that existed before it started.
    assert_violation(ViolationKind::InconsistentDelete, &[3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", stored(2, "b"));
        history.delete(2, (4, 5), None, deleted(&[1]));
    });
    assert_violation(ViolationKind::InconsistentDelete, &[2, 3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(1, (2, 3), None, deleted(&[1]));
        history.delete(2, (4, 5), Some(1), deleted(&[1]));
    });
    assert_violation(ViolationKind::InconsistentDelete, &[2], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(1, (2, 3), Some(1), Missing);
    });
    // The delete succeeded with an empty list, so an earlier attempt must have deleted the
    // existing version.
    assert_violation(ViolationKind::ResurrectedDelete, &[3], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(1, (2, 3), None, deleted(&[]))
            .get(2, (4, 5), found(1, "a"));
    });
}

#[test]
fn malformed_history_is_reported() {
    assert_violation(ViolationKind::Malformed, &[], |history| {
        history.put(1, (0, 1), "a", Missing);
    });
    assert_violation(ViolationKind::Malformed, &[], |history| {
        history.put(1, (5, 1), "a", stored(1, "a"));
    });
    assert_violation(ViolationKind::Malformed, &[], |history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (0, 1), "a", Unknown);
    });
}

#[test]
fn concurrent_operations_may_have_any_order() {
    assert_valid(|history| {
        // Two puts overlap with readers that observe each intermediate state.
        history
            .put(1, (0, 10), "a", stored(2, "a"))
            .put(2, (0, 10), "b", stored(1, "b"));
        history
            .get(3, (1, 9), Missing)
            .get(4, (2, 9), found(1, "b"))
            .get(5, (3, 9), found(2, "a"));
    });
    assert_valid(|history| {
        // A delete-all performed its lookup before the second put and took effect after it.
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(2, (2, 20), None, deleted(&[1]));
        history
            .put(1, (3, 4), "b", stored(2, "b"))
            .get(3, (5, 6), found(2, "b"))
            .get_version((7, 8), 1, found(1, "a"));
        history
            .get_version((9, 15), 1, Missing)
            .get(3, (21, 22), found(2, "b"));
    });
    assert_valid(|history| {
        // Deleting the newest version makes the previous one visible again.
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", stored(2, "b"));
        history
            .delete(1, (4, 9), Some(2), deleted(&[2]))
            .get(3, (5, 6), found(2, "b"))
            .get(3, (7, 8), found(1, "a"));
        history.put_with_id(2, (10, 11), "again", "a", already_stored(1, "a"));
    });
    assert_valid(|history| {
        // A delete-all performed its lookup before the first version existed, and returned
        // afterward.
        history
            .delete(2, (6, 10), None, deleted(&[]))
            .put(1, (5, 8), "a", stored(1, "a"));
        history.delete(1, (11, 14), Some(1), deleted(&[1]));
    });
    assert_valid(|history| {
        // The lookup of the delete-all ran after version 1 was deleted and before version 2 was
        // created.
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(1, (2, 3), Some(1), deleted(&[1]));
        history
            .delete(2, (4, 10), None, deleted(&[]))
            .put(1, (5, 6), "b", stored(2, "b"))
            .get(3, (11, 12), found(2, "b"));
    });
}

#[test]
fn unknown_outcome_may_take_effect_late_or_never() {
    assert_valid(|history| {
        history
            .put(1, (0, 1), "a", Unknown)
            .get(2, (2, 3), Missing)
            .get(2, (4, 5), found(1, "a"));
        history
            .delete(3, (6, 7), None, Unknown)
            .get(2, (8, 9), found(1, "a"))
            .get(2, (10, 11), Missing);
    });
    assert_valid(|history| {
        // Version 2 is never observed. The put with an unknown outcome created it, and the delete
        // with an unknown outcome removed it before version 3 was stored.
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(2, (2, 3), "b", Unknown)
            .delete(3, (4, 5), None, Unknown);
        history
            .get(1, (6, 7), Missing)
            .put(1, (8, 9), "c", stored(3, "c"))
            .delete(1, (10, 11), Some(3), deleted(&[3]));
        history.get(1, (12, 13), Missing);
    });
    assert_valid(|history| {
        // A delete of a specific version can take effect after its caller stopped waiting, so it
        // may remove a version that is stored later.
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(2, (2, 3), Some(2), Unknown);
        history
            .put(1, (4, 5), "b", stored(2, "b"))
            .get(1, (6, 7), found(1, "a"))
            .get_relaxed(1, (8, 9), found(1, "a"));
    });
    assert_valid(|history| {
        // An earlier attempt of the delete took effect, so the retry found nothing left to delete.
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .delete(2, (2, 3), None, deleted(&[]))
            .get(1, (4, 5), Missing);
    });
    assert_valid(|history| {
        // Puts `b1`, `b2` and `b3` have the same content. Only the result of `b3` shows that `b1`,
        // and not `b2`, created version 2.
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put_with_id(1, (2, 3), "b1", "b", Unknown);
        history
            .put_with_id(1, (2, 3), "b2", "b", Unknown)
            .get(2, (4, 5), found(2, "b"));
        history.put_with_id(1, (6, 7), "b3", "b", already_stored(2, "b1"));
    });
}

#[test]
fn operation_of_crashed_client_may_take_effect() {
    assert_valid(|history| {
        let call = Call::Put {
            write_id: Some("a".to_owned()),
            content: "a".to_owned(),
            size_bytes: 1,
        };
        history.add(1, 0, None, call, Unknown).add(
            1,
            0,
            None,
            Call::Delete { version: None },
            Unknown,
        );
        history
            .get(2, (2, 3), found(1, "a"))
            .get(2, (4, 5), Missing);
    });
}

#[test]
fn write_through_node_is_identified_by_its_result() {
    assert_valid(|history| {
        // The write ID that created version 1 is unknown until the retry returns it.
        history
            .put_via_node(1, (0, 1), "a", Unknown)
            .put_via_node(1, (2, 3), "a", already_stored(1, "x"))
            .get(2, (4, 5), found(1, "a"));
        history.put_via_node(1, (6, 7), "b", stored(2, "y")).put(
            2,
            (8, 9),
            "b",
            already_stored(2, "y"),
        );
    });
    assert_valid(|history| {
        // The node retried internally and received the record of its own first attempt.
        history
            .put_via_node(1, (0, 1), "a", already_stored(1, "x"))
            .get(2, (2, 3), found(1, "a"));
    });
    assert_violation(ViolationKind::RejectedWriteVisible, &[1, 2], |history| {
        history
            .put_via_node(1, (0, 1), "a", Rejected)
            .get(2, (2, 3), found(1, "a"));
    });
    assert_violation(ViolationKind::WrongRecord, &[2], |history| {
        history
            .put_via_node(1, (0, 1), "a", stored(1, "x"))
            .put_via_node(2, (2, 3), "b", stored(2, "x"));
    });
    // A write ID that a caller supplied never belongs to another put, regardless of the recorded
    // order.
    assert_violation(ViolationKind::WrongRecord, &[2], |history| {
        history
            .put_with_id(1, (0, 1), "x", "a", Unknown)
            .put_via_node(2, (2, 3), "a", stored(1, "x"));
    });
    assert_violation(ViolationKind::RejectedWriteVisible, &[1, 2], |history| {
        history
            .put_with_id(1, (0, 1), "x", "a", Rejected)
            .put_via_node(2, (2, 3), "a", stored(1, "x"));
    });
    // A write ID identifies one version, even if it is unknown which put used it.
    assert_violation(ViolationKind::DuplicateWrite, &[2, 5], |history| {
        history.put_via_node(1, (0, 1), "a", Unknown).put_via_node(
            1,
            (2, 3),
            "a",
            already_stored(1, "x"),
        );
        history
            .delete(1, (4, 5), Some(1), deleted(&[1]))
            .put_via_node(1, (6, 7), "a", Unknown);
        history.put_via_node(1, (8, 9), "a", already_stored(2, "x"));
    });
    assert_violation(ViolationKind::DuplicateWrite, &[1, 3], |history| {
        history
            .put_via_node(1, (0, 1), "a", stored(1, "x"))
            .put(1, (2, 3), "b", stored(2, "b"));
        history.get(2, (4, 5), found(3, "a"));
    });
}

#[test]
fn non_linearizable_read_may_miss_writes_of_other_sessions() {
    assert_valid(|history| {
        history
            .put(1, (0, 1), "a", stored(1, "a"))
            .put(1, (2, 3), "b", stored(2, "b"));
        history
            .get_relaxed(2, (4, 5), found(2, "b"))
            .get_relaxed(2, (6, 7), found(1, "a"))
            .get_relaxed(1, (6, 7), found(2, "b"));
        history
            .delete(1, (8, 9), None, deleted(&[1, 2]))
            .get_relaxed(2, (10, 11), found(1, "a"));
    });
}

#[test]
fn reencoded_version_may_have_unknown_write_id() {
    assert_valid(|history| {
        history.put(1, (0, 1), "a", stored(1, "a")).put_with_id(
            2,
            (2, 3),
            "again",
            "a",
            already_stored(1, "recoded"),
        );
        history.get(1, (4, 5), found(1, "a"));
    });
    assert_valid(|history| {
        // The version that this put created was re-encoded before the response arrived.
        history
            .put(1, (0, 9), "a", already_stored(1, "recoded"))
            .get(1, (10, 11), found(1, "a"));
    });
}

#[test]
fn large_delete_takes_effect_one_log_entry_at_a_time() {
    assert_valid(|history| {
        for version in 1..=600_u32 {
            let time = u64::from(version) * 2;
            let name = format!("c{version}");
            history.put(1, (time, time + 1), &name, stored(version, &name));
        }
        let all_versions: Vec<u32> = (1..=600).collect();
        history
            .delete(1, (2_000, 2_009), None, deleted(&all_versions))
            .get_version((2_001, 2_002), 1, Missing);
        history
            .get_version((2_003, 2_004), 600, found(600, "c600"))
            .get(1, (2_010, 2_011), Missing);
    });
}

#[test]
fn search_that_reaches_its_limit_is_undecided() {
    let mut builder = HistoryBuilder::default();
    builder
        .put(1, (0, 9), "a", stored(1, "a"))
        .get(2, (0, 9), Missing)
        .get(2, (0, 9), found(1, "a"));
    let verdict = check_with_limit(&builder.0, 1);
    assert!(verdict.violations.is_empty());
    assert_eq!(verdict.undecided.len(), 1);
    assert!(check(&builder.0).passed());
}
