//! Tests the labels of studies in the catalog state machine.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::{
    audit,
    labels::{self, STUDY_LABELS_MAX},
    studies,
};
use pacsvault_model::{
    catalog::{Command, Outcome, Rejection, command::GovernanceCommand},
    ids::WallMillis,
};

use crate::catalog_support::{Replica, START, commit_record, key, write_id_at};

const STUDY: &str = "main/1.1";
const INSTANCE: &str = "main/1.1/1.2/1.3";

fn replica_with_study() -> Replica {
    let mut replica = Replica::with_cluster();
    replica.expect_commit(
        START,
        commit_record(INSTANCE, "pixels", write_id_at(START, 1)),
    );
    replica
}

fn set_label(study: &str, label: &str, is_present: bool) -> Command {
    Command::SetLabel {
        study: study.parse().unwrap(),
        label: label.parse().unwrap(),
        is_present,
    }
}

fn stored_labels(replica: &Replica) -> Vec<String> {
    labels::of_study(&replica.state, &STUDY.parse().unwrap()).unwrap()
}

#[test]
fn repeated_label_change_has_no_effect() {
    let mut replica = replica_with_study();
    replica.apply_one(START, set_label(STUDY, "trial", true));
    for (is_present, expected) in [(true, "teaching trial"), (false, "trial")] {
        let record_count = audit::size(&replica.state).unwrap();
        for _attempt in 0..2 {
            let outcome = replica.apply_one(START, set_label(STUDY, "teaching", is_present));
            assert_eq!(outcome, Outcome::Done);
            assert_eq!(stored_labels(&replica).join(" "), expected);
            assert_eq!(audit::size(&replica.state).unwrap(), record_count + 1);
        }
    }
}

#[test]
fn label_requires_an_existing_study() {
    let mut replica = replica_with_study();
    for scope in ["main", "main/1.10", "other/1.1", "main/@tapes"] {
        for is_present in [true, false] {
            let rejection = replica.expect_rejection(START, set_label(scope, "trial", is_present));
            assert!(matches!(rejection, Rejection::NotFound(_)), "{scope}");
        }
    }
}

#[test]
fn number_of_labels_is_limited() {
    let mut replica = replica_with_study();
    for number in 0..STUDY_LABELS_MAX {
        replica.apply_one(START, set_label(STUDY, &format!("trial-{number}"), true));
    }
    replica.expect_rejection(START, set_label(STUDY, "teaching", true));
    assert_eq!(stored_labels(&replica).len(), STUDY_LABELS_MAX);
}

#[test]
fn labels_of_a_deleted_study_remain_until_its_erasure() {
    let mut replica = replica_with_study();
    replica.apply_one(START, set_label(STUDY, "trial", true));
    let key = key(INSTANCE);
    replica.apply_one(START, Command::Delete { key, version: None });
    assert_eq!(stored_labels(&replica), ["trial"]);
    let erase = GovernanceCommand::erase_deleted(STUDY.parse().unwrap());
    assert_eq!(replica.apply_one(START, erase.into()), Outcome::Done);
    assert!(stored_labels(&replica).is_empty());
}

/// A change of the view would invalidate a pending request to erase the study.
#[test]
fn label_is_not_a_change_of_the_outgoing_view() {
    let mut replica = replica_with_study();
    let outcome = replica.apply_one(START + 1, set_label(STUDY, "trial", true));
    assert_eq!(outcome, Outcome::Done);
    let study = STUDY.parse().unwrap();
    assert!(!studies::is_view_changed_after(&replica.state, &study, WallMillis(START)).unwrap());
}
