//! Tests data that is encrypted with tenant keys: shared attributes are stored once, and key
//! rotation rewraps every item.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::catalog_support::{Replica, START, commit_record, key, write_id_at};
use bytes::Bytes;
use pacsvault_catalog::{
    key_rotation::{SharedScan, find_shared_attributes, key_usage, list_outdated},
    objects::lookup,
};
use pacsvault_model::catalog::command::{Command, Outcome, Rejection, Rewrap};
use pacsvault_model::catalog::query::{OutdatedItem, OutdatedPage};
use pacsvault_model::encryption::generation;

const KEYS: [&str; 4] = [
    "main/1.2/1.3/1.4",
    "main/1.2/1.3/1.5",
    "main/1.2/@/report",
    "main/@backups/a",
];

/// Returns a command that rewraps `outdated` with key generation 2.
fn rewrap_command(outdated: &OutdatedItem) -> Command {
    let mut after = outdated.encrypted.to_vec();
    after[3] = 2;
    Command::Rewrap(Rewrap {
        item: outdated.item.clone(),
        before: outdated.encrypted.clone(),
        after: after.into(),
    })
}

fn list_all_outdated(replica: &Replica) -> OutdatedPage {
    let page = list_outdated(&replica.state, 2, &[]).unwrap();
    assert!(
        page.next_page_token.is_empty(),
        "all results fit on one page"
    );
    page
}

fn replica_with_objects() -> Replica {
    let mut replica = Replica::with_cluster();
    for (name, number) in KEYS.iter().zip(1..) {
        replica.expect_commit(
            START,
            commit_record(name, "abc", write_id_at(START, number)),
        );
    }
    replica
}

#[test]
fn rewrap_changes_only_the_encryption() {
    let mut replica = replica_with_objects();
    replica.expect_commit(
        START,
        commit_record(KEYS[0], "newer", write_id_at(START, 9)),
    );
    replica.apply_one(
        START,
        Command::Delete {
            key: key(KEYS[1]),
            version: None,
        },
    );
    let before = lookup(&replica.state, &key(KEYS[0]), None)
        .unwrap()
        .unwrap();
    let page = list_all_outdated(&replica);
    // There are four data keys (two versions of the first object, and two other objects), one set
    // of study attributes and one set of series attributes.
    assert_eq!(page.items.len(), 6);
    assert_eq!(key_usage(&replica.state).unwrap(), [(1, 4)].into());
    for outdated in &page.items {
        assert_eq!(
            replica.apply_one(START, rewrap_command(outdated)),
            Outcome::Done
        );
        assert!(
            matches!(
                replica.expect_rejection(START, rewrap_command(outdated)),
                Rejection::Changed(_)
            ),
            "the item was already rewrapped"
        );
    }
    assert_eq!(list_all_outdated(&replica), OutdatedPage::default());
    assert_eq!(key_usage(&replica.state).unwrap(), [(2, 4)].into());
    let mut after = lookup(&replica.state, &key(KEYS[0]), None)
        .unwrap()
        .unwrap();
    assert_eq!(
        (
            after.commit.encryption.key[3],
            after.commit.encryption.study[3]
        ),
        (2, 2)
    );
    after.commit.encryption = before.commit.encryption.clone();
    assert_eq!(after, before);
}

/// The key usage counts only data keys, so it does not show that a generation is still needed.
#[test]
fn scan_finds_shared_attributes_that_outlast_their_data_keys() {
    let mut replica = Replica::with_cluster();
    for (name, number) in ["main/1.2/1.3/1.4", "main/2.2/2.3/2.4"]
        .into_iter()
        .zip(1..)
    {
        replica.expect_commit(
            START,
            commit_record(name, "abc", write_id_at(START, number)),
        );
    }
    let mut items = list_all_outdated(&replica).items;
    let last_shared = items.iter().rposition(|item| item.content.is_none());
    let remaining = items.remove(last_shared.unwrap());
    for outdated in &items {
        replica.apply_one(START, rewrap_command(outdated));
    }
    assert_eq!(key_usage(&replica.state).unwrap(), [(2, 2)].into());

    let is_old = |item: &OutdatedItem| generation(&item.encrypted) < 2;
    let first_page = find_shared_attributes(&replica.state, None, 1, is_old).unwrap();
    let SharedScan::PausedAfter(study) = first_page else {
        panic!("the scan did not pause after the first study: {first_page:?}");
    };
    let second_page = |replica: &Replica| {
        find_shared_attributes(&replica.state, Some(&study), 1, is_old).unwrap()
    };
    assert_eq!(second_page(&replica), SharedScan::Found);
    replica.apply_one(START, rewrap_command(&remaining));
    assert_eq!(second_page(&replica), SharedScan::NotFound);
}

#[test]
fn rewrap_requires_newer_generation_of_same_length() {
    let mut replica = replica_with_objects();
    let outdated = list_all_outdated(&replica).items.remove(0);
    let Command::Rewrap(valid) = rewrap_command(&outdated) else {
        panic!("expected a rewrap command")
    };
    let older = Rewrap {
        before: valid.after.clone(),
        after: valid.before.clone(),
        ..valid.clone()
    };
    let longer = Rewrap {
        after: [&valid.after[..], &[0]].concat().into(),
        ..valid.clone()
    };
    let empty = Rewrap {
        after: Bytes::new(),
        ..valid.clone()
    };
    for invalid in [older, longer, empty] {
        assert!(matches!(
            replica.expect_rejection(START, Command::Rewrap(invalid)),
            Rejection::Malformed(_)
        ));
    }
    assert_eq!(
        replica.apply_one(START, Command::Rewrap(valid)),
        Outcome::Done
    );
}

#[test]
fn shared_attributes_are_stored_once() {
    let state_bytes = |count: u64| {
        let mut replica = Replica::with_cluster();
        for number in 1..=count {
            replica.expect_commit(
                START,
                commit_record(
                    &format!("main/1.2/1.3/1.{number}"),
                    "abc",
                    write_id_at(START, number),
                ),
            );
        }
        replica
            .state
            .values()
            .map(|value| i64::try_from(value.len()).unwrap())
            .sum::<i64>()
    };
    let shared_bytes = 2 * 64;
    assert!(
        state_bytes(3) - state_bytes(2) < state_bytes(2) - state_bytes(1) + 8,
        "each further instance adds about the same size"
    );
    assert!(
        state_bytes(2) - state_bytes(1) < state_bytes(1) - state_bytes(0) - shared_bytes,
        "only the first instance stores the shared attributes"
    );
}

/// The catalog needs no keyring to reject a retired generation.
#[test]
fn retired_generation_is_rejected_in_every_field() {
    let mut replica = Replica::with_cluster();
    let earlier = commit_record(KEYS[1], "abc", write_id_at(START, 1));
    replica.expect_commit(START, earlier.clone());
    replica.apply_one(START, Command::SetOldestKeyGeneration(2));
    let with_generations = |numbers: [u32; 3]| {
        let mut commit = commit_record(KEYS[0], "abc", write_id_at(START, 2));
        let encryption = &mut commit.encryption;
        let length = encryption.key.len();
        let fields = [
            &mut encryption.key,
            &mut encryption.study,
            &mut encryption.series,
        ];
        for (field, number) in fields.into_iter().zip(numbers) {
            let mut encrypted = number.to_be_bytes().to_vec();
            encrypted.resize(length, 7);
            *field = encrypted.into();
        }
        commit
    };
    for numbers in [[1, 2, 2], [2, 1, 2], [2, 2, 1]] {
        let command = Command::Commit(Box::new(with_generations(numbers)));
        assert_eq!(
            replica.expect_rejection(START, command),
            Rejection::KeyRetired(1)
        );
    }
    replica.expect_commit(START, with_generations([2, 2, 2]));
    let retry = replica.apply_one(START, Command::Commit(Box::new(earlier)));
    assert!(matches!(retry, Outcome::Committed { .. }), "{retry:?}");
}
