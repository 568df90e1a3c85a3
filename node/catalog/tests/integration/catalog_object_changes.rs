//! Tests the change feed of a bucket (BAK-2).
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::object_changes;
use pacsvault_model::{
    catalog::command::GovernanceCommand,
    wire::{
        copy_bytes,
        v1::{bucket_change::Kind, update_version::Kind::Tags},
    },
};

use crate::catalog_support::buckets::{
    CountingView, bucket, delete, expect_success, put, update_version_command, with_bucket,
};

#[test]
fn every_kind_of_change_is_listed_without_reading_other_objects() {
    let mut replica = with_bucket(Kind::Create(true));
    for number in 0..50 {
        expect_success(&mut replica, put(&number.to_string(), number));
    }
    let mut cursor = object_changes::list(&replica.state, &bucket(), &[])
        .unwrap()
        .cursor;
    for command in [
        put("a", 100),
        put("a", 101),
        update_version_command("a", 1, Tags(copy_bytes(b"tags")), false),
        delete("a", Some(1)),
        GovernanceCommand::Restore(bucket()).into(),
        delete("a", None),
    ] {
        expect_success(&mut replica, command);
        let view = CountingView::new(&replica.state);
        let page = object_changes::list(&view, &bucket(), &cursor).unwrap();
        assert_eq!(page.names, ["a"]);
        assert!(view.rows_read() <= 3);
        cursor = page.cursor;
    }
    let page = object_changes::list(&replica.state, &bucket(), &cursor).unwrap();
    assert!(page.names.is_empty() && !page.needs_full_listing);
}

#[test]
fn cursor_that_the_catalog_does_not_know_requires_a_full_listing() {
    let mut replica = with_bucket(Kind::Create(false));
    expect_success(&mut replica, put("a", 1));
    let rolled_back = replica.state.clone();
    expect_success(&mut replica, put("b", 2));
    let first = object_changes::list(&replica.state, &bucket(), &[]).unwrap();
    assert!(first.needs_full_listing);
    let second = object_changes::list(&rolled_back, &bucket(), &first.cursor).unwrap();
    assert!(second.needs_full_listing);
}
