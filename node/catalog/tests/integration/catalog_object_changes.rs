//! Tests the change feed of a bucket.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::{Overlay, object_changes};
use pacsvault_model::{
    catalog::command::GovernanceCommand,
    ids::{LogIndex, Term},
    wire::{
        copy_bytes,
        v1::{bucket_change::Kind, update_version::Kind::Tags},
    },
};

use crate::catalog_support::{
    START,
    buckets::{
        CountingView, bucket, delete, expect_success, put, update_version_command, with_bucket,
    },
    entry,
};

#[test]
fn every_kind_of_change_is_listed_without_reading_other_objects() {
    let mut replica = with_bucket(Kind::Create(true));
    for number in 0..50 {
        expect_success(&mut replica, put(&number.to_string(), number));
    }
    let mut cursor = object_changes::list(&replica.state, &bucket(), None)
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
        let page = object_changes::list(&view, &bucket(), Some(&cursor)).unwrap();
        assert_eq!(page.names, ["a"]);
        assert_eq!(page.numbers, [50]);
        assert!(view.rows_read() <= 3);
        cursor = page.cursor;
    }
    let page = object_changes::list(&replica.state, &bucket(), Some(&cursor)).unwrap();
    assert!(page.names.is_empty() && !page.needs_full_listing);
}

#[test]
fn cursor_of_a_lost_change_requires_a_full_listing() {
    let [mut lost, mut survivor] = [(); 2].map(|()| with_bucket(Kind::Create(false)));
    expect_success(&mut lost, put("a", 1));
    expect_success(&mut survivor, put("a", 1));
    let shared = object_changes::list(&lost.state, &bucket(), None).unwrap();
    assert!(shared.needs_full_listing);
    expect_success(&mut lost, put("b", 2));
    let ahead = object_changes::list(&lost.state, &bucket(), None).unwrap();

    let mut recovered = Overlay::new(&survivor.state);
    let index = LogIndex(survivor.index + 1);
    let write = entry(START + 1, vec![put("c", 3)]);
    survivor
        .machine
        .apply(&mut recovered, index, Term(4), &write)
        .unwrap();
    let page = object_changes::list(&recovered, &bucket(), Some(&ahead.cursor)).unwrap();
    assert!(page.needs_full_listing);
    let page = object_changes::list(&recovered, &bucket(), Some(&shared.cursor)).unwrap();
    assert_eq!(page.names, ["c"]);
}
