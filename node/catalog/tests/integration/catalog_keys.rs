//! What is encrypted with keys of tenants: kept once where instances share it, and encrypted anew after a rotation.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::catalog_support::{Replica, START, instance, key, seal};
use bytes::Bytes;
use pacsvault_catalog::{key_rotation::outdated, objects::lookup};
use pacsvault_model::catalog::command::{Command, Outcome, Rejection, Rewrap};
use pacsvault_model::catalog::query::{Outdated, OutdatedPage};

const KEYS: [&str; 4] = ["main/1.2/1.3/1.4", "main/1.2/1.3/1.5", "main/1.2/@/report", "main/@backups/a"];

/// The same as generation 2 would encrypt it.
fn renewed(old: &Outdated) -> Command {
    let mut after = old.encrypted.to_vec();
    after[3] = 2;
    Command::Rewrap(Rewrap { what: old.what.clone(), before: old.encrypted.clone(), after: after.into() })
}

fn all(replica: &Replica) -> OutdatedPage {
    let page = outdated(&replica.state, 2, &[]).unwrap();
    assert!(page.next.is_empty(), "few rows");
    page
}

fn stored() -> Replica {
    let mut replica = Replica::with_cluster();
    for (name, number) in KEYS.iter().zip(1..) {
        replica.sealed(START, seal(name, "abc", instance(START, number)));
    }
    replica
}

#[test]
fn everything_gets_a_newer_encryption_and_nothing_else_changes() {
    let mut replica = stored();
    replica.sealed(START, seal(KEYS[0], "newer", instance(START, 9)));
    replica.one(START, Command::Delete { key: key(KEYS[1]), version: None });
    let before = lookup(&replica.state, &key(KEYS[0]), None).unwrap().unwrap();
    let page = all(&replica);
    // Two versions of the first, two others; what the study and its series share is there once each.
    assert_eq!((page.found.len(), page.in_use.into_iter().collect::<Vec<_>>()), (6, vec![(1, 4)]));
    for old in &page.found {
        assert_eq!(replica.one(START, renewed(old)), Outcome::Done);
        assert!(matches!(replica.refused(START, renewed(old)), Rejection::Changed(_)), "it is another by now");
    }
    assert_eq!(all(&replica), OutdatedPage { in_use: [(2, 4)].into(), ..OutdatedPage::default() });
    let mut after = lookup(&replica.state, &key(KEYS[0]), None).unwrap().unwrap();
    assert_eq!((after.commit.encryption.key[3], after.commit.encryption.study[3]), (2, 2));
    after.commit.encryption = before.commit.encryption.clone();
    assert_eq!(after, before);
}

#[test]
fn only_a_newer_encryption_of_what_is_there_is_taken() {
    let mut replica = stored();
    let old = all(&replica).found.remove(0);
    let Command::Rewrap(good) = renewed(&old) else { panic!("a rewrap") };
    let older = Rewrap { before: good.after.clone(), after: good.before.clone(), ..good.clone() };
    let longer = Rewrap { after: [&good.after[..], &[0]].concat().into(), ..good.clone() };
    let none = Rewrap { after: Bytes::new(), ..good.clone() };
    for bad in [older, longer, none] {
        assert!(matches!(replica.refused(START, Command::Rewrap(bad)), Rejection::Malformed(_)));
    }
    assert_eq!(replica.one(START, Command::Rewrap(good)), Outcome::Done);
}

#[test]
fn what_instances_share_is_kept_once() {
    let bytes = |count: u64| {
        let mut replica = Replica::with_cluster();
        for number in 1..=count {
            replica.sealed(START, seal(&format!("main/1.2/1.3/1.{number}"), "abc", instance(START, number)));
        }
        replica.state.values().map(|value| i64::try_from(value.len()).unwrap()).sum::<i64>()
    };
    let shared = 2 * 64;
    assert!(bytes(3) - bytes(2) < bytes(2) - bytes(1) + 8, "no more for each");
    assert!(bytes(2) - bytes(1) < bytes(1) - bytes(0) - shared, "the first brings what all share");
}
