//! Tests point-in-time reads and restores against a ledger of recorded snapshots.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_catalog::{access, backup::reports, history, objects::lookup, state};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome, Rejection, Replace,
        command::GovernanceCommand,
        history::RestorePoint,
        query::{ListScope, Page},
    },
    ids::{Collection, ObjectKey, ObjectScope, VersionNumber, WallMillis},
    policy::Policy,
    wire::v1,
};
use proptest::prelude::*;

use crate::catalog_support::{Replica, START, commit_record, encryption, key, write_id_at};

const KEYS: [&str; 8] = [
    "main/1.2/1.3/1.4",
    "main/1.2/1.3/1.41",
    "main/1.2/1.5/1.6",
    "main/1.2/@/report",
    "main/1.21/1.3/1.7",
    "main/1.3/1.3/1.8",
    "main/@files/a",
    "main/@more/a/b",
];
const DAY_MILLIS: u64 = 86_400_000;

/// The current version number and the size in bytes of each object.
type Snapshot = BTreeMap<ObjectKey, (u32, u64)>;

fn replica_with_policy(tenant: v1::TenantPolicy) -> Replica {
    let mut replica = Replica::with_cluster();
    let tenants = vec![v1::TenantPolicy {
        name: "main".into(),
        max_deletions_per_hour: Some(0),
        ..tenant
    }];
    let policy = v1::Policy {
        tenants,
        ..Policy::development().message().clone()
    };
    assert_eq!(
        replica.apply_one(
            START,
            GovernanceCommand::SetPolicy(policy.try_into().unwrap()).into()
        ),
        Outcome::Done
    );
    replica
}

fn delete(name: &str, version: Option<u32>) -> Command {
    Command::Delete {
        key: key(name),
        version: version.map(VersionNumber),
    }
}

fn revert(name: &str, time: u64) -> Command {
    GovernanceCommand::Revert(key(name), RestorePoint::Time(WallMillis(time))).into()
}

fn snapshot(replica: &Replica, as_of: Option<u64>) -> Snapshot {
    let current_version = |name: &&str| {
        let found =
            history::lookup(&replica.state, &key(name), None, as_of.map(WallMillis)).unwrap()?;
        Some((key(name), (found.version.0, found.commit.size_bytes)))
    };
    KEYS.iter().filter_map(current_version).collect()
}

/// Lists all pages, two rows at a time.
fn list_all_pages(replica: &Replica, scope: &ListScope, time: u64) -> Page {
    let tenant = key(KEYS[0]).tenant;
    let mut combined = Page::default();
    loop {
        let page = history::list(
            &replica.state,
            &tenant,
            scope,
            &combined.next_page_token,
            2,
            Some(WallMillis(time)),
        )
        .unwrap();
        combined.collections.extend(page.collections);
        combined.versions.extend(page.versions);
        combined.next_page_token = page.next_page_token;
        if combined.next_page_token.is_empty() {
            return combined;
        }
    }
}

#[test]
fn totals_of_a_changed_bucket_are_counted_over_several_pages() {
    // A page of two rows examines 16 objects, so these sizes end before, at and after a boundary.
    for object_count in [31, 32, 33] {
        let mut replica = replica_with_policy(v1::TenantPolicy::default());
        let names = (0..object_count)
            .map(|number| format!("main/@files/{number}"))
            .chain(["main/@more/a".to_owned()]);
        for (number, name) in (1..).zip(names) {
            let commit = commit_record(&name, "content", write_id_at(START, number));
            replica.expect_commit(START, commit);
        }
        let totals = |replica: &Replica| -> Vec<(u64, u64)> {
            let rows = list_all_pages(replica, &ListScope::Buckets, START).collections;
            rows.iter()
                .map(|row| (row.objects, row.size_bytes))
                .collect()
        };
        let original_totals = totals(&replica);
        assert_eq!(original_totals[0].0, object_count);

        replica.apply_one(START + 1_000, delete("main/@files/7", None));
        let tenant = key(KEYS[0]).tenant;
        let as_of = Some(WallMillis(START));
        let first_page = history::list(&replica.state, &tenant, &ListScope::Buckets, &[], 2, as_of);
        assert_eq!(first_page.unwrap().collections, []);
        assert_eq!(totals(&replica), original_totals);
    }
}

fn differences(replica: &Replica, time: u64) -> Vec<history::ObjectChange> {
    history::differences(
        &replica.state,
        &ObjectScope::for_tenant(&key(KEYS[0]).tenant),
        &[],
        WallMillis(time),
    )
    .unwrap()
    .changes
}

/// Returns every version that can currently be read by its number.
fn readable_versions(replica: &Replica) -> BTreeSet<(&'static str, u32)> {
    let versions_of = |name: &'static str| {
        let current = lookup(&replica.state, &key(name), None).unwrap();
        let highest = current.map_or(0, |current| {
            current.highest_version.unwrap_or(current.version).0
        });
        let exists = move |number: &u32| {
            lookup(&replica.state, &key(name), Some(VersionNumber(*number)))
                .unwrap()
                .is_some()
        };
        assert!(
            !(highest + 1..highest + 20).any(|number| exists(&number)),
            "{name} has a version above {highest}"
        );
        (1..=highest)
            .filter(exists)
            .map(move |number| (name, number))
    };
    KEYS.into_iter().flat_map(versions_of).collect()
}

/// Applies the operation that `kind` selects to the object `name`. Rejections are allowed, because
/// they are part of a realistic history.
fn apply_operation(replica: &mut Replica, time: u64, kind: u8, name: &str, random: u32) {
    let id = write_id_at(time, replica.index);
    let current = lookup(&replica.state, &key(name), None).unwrap();
    let commands = match (kind, current) {
        (0..=4, _) => vec![Command::Commit(Box::new(commit_record(
            name,
            &"x".repeat(1 + random as usize % 5),
            id,
        )))],
        (5, _) => vec![delete(name, None)],
        (6, current) => vec![delete(
            name,
            Some(current.map_or(1, |version| {
                version.version.0.saturating_sub(random % 3).max(1)
            })),
        )],
        (7, _) => vec![GovernanceCommand::Restore(ObjectScope::containing(&key(name))).into()],
        (8, _) => vec![revert(name, time - u64::from(random) % (time - START + 1))],
        (_, Some(old)) => {
            let commit = CommitRecord {
                write_id: id,
                encryption: encryption(&key(name), old.commit.encryption.write_id),
                ..old.commit.clone()
            };
            let replace = Replace {
                version: old.version,
                replaces: old.commit.write_id,
                commit,
            };
            let outcome = replica.apply_one(time, Command::Replace(Box::new(replace)));
            return assert!(
                matches!(outcome, Outcome::Committed { created: true, .. }),
                "{outcome:?}"
            );
        }
        (_, None) => return,
    };
    replica.apply(time, commands);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn point_in_time_reads_and_restores_match_ledger(
        steps in prop::collection::vec((0..1_500_u64, 0..10_u8, 0..KEYS.len(), any::<u32>()), 1_500),
        instants in prop::collection::vec(any::<prop::sample::Index>(), 200),
    ) {
        let mut replica = replica_with_policy(v1::TenantPolicy::default());
        let mut now = START;
        let mut ledger = BTreeMap::from([(0, Snapshot::new())]);
        let mut middle = (0, BTreeSet::new());
        for (number, (pause, kind, key_index, random)) in steps.into_iter().enumerate() {
            // A third of the steps have the same timestamp as the previous step.
            now += if number == 750 { 1 } else { pause.saturating_sub(500) };
            apply_operation(&mut replica, now, kind, KEYS[key_index], random);
            ledger.insert(now, snapshot(&replica, None));
            if number == 749 {
                middle = (now, readable_versions(&replica));
            }
        }
        replica.reload();
        let times = Vec::from_iter(ledger.keys().copied());
        for (instant, shift) in instants.iter().zip([0, 1, 2].into_iter().cycle()) {
            let time = (instant.get(&times) + shift).saturating_sub(1);
            let expected = ledger.range(..=time).next_back().unwrap().1;
            prop_assert_eq!(&snapshot(&replica, Some(time)), expected);
            let objects = list_all_pages(&replica, &ListScope::Everything, time).versions;
            prop_assert_eq!(&Snapshot::from_iter(objects.into_iter().map(|version| (version.commit.key, (version.version.0, version.commit.size_bytes)))), expected);
            let mut totals: BTreeMap<Collection, (u64, u64)> = BTreeMap::new();
            for (key, (_, bytes)) in expected {
                let sum = totals.entry(key.collection()).or_default();
                *sum = (sum.0 + 1, sum.1 + bytes);
            }
            let rows = [ListScope::Studies, ListScope::Buckets].map(|scope| list_all_pages(&replica, &scope, time).collections).concat();
            prop_assert_eq!(Vec::from_iter(rows.into_iter().map(|row| (row.collection, (row.objects, row.size_bytes)))), Vec::from_iter(totals));
        }

        let (time, stored) = middle;
        let before = readable_versions(&replica);
        for difference in differences(&replica, time) {
            prop_assert_eq!(replica.apply_one(now + 1, revert(&difference.key.to_string(), time)), Outcome::Done);
        }
        let after = snapshot(&replica, None);
        prop_assert!(ledger[&time].iter().all(|(key, previous)| after.get(key) == Some(previous)));
        prop_assert!(readable_versions(&replica).is_superset(&(&stored | &before)), "the restore lost an earlier or later version");
        prop_assert!(differences(&replica, time).iter().all(|difference| difference.previous_version.is_none()));
        prop_assert_eq!((&snapshot(&replica, Some(now)), replica.machine.derived_rebuild_count()), (&ledger[&now], 0));
    }
}

#[test]
fn legal_hold_does_not_block_restore() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    let name = KEYS[0];
    for (number, content) in [(1, "right"), (2, "junk")] {
        replica.expect_commit(
            START + number,
            commit_record(name, content, write_id_at(START, number)),
        );
    }
    let study = ObjectScope::containing(&key(name));
    let hold = GovernanceCommand::Hold(study, "case".into(), [].as_slice().into());
    assert_eq!(replica.apply_one(START + 3, hold.into()), Outcome::Done);
    assert_eq!(
        replica.apply_one(START + 4, revert(name, START + 1)),
        Outcome::Done
    );
    assert_eq!(snapshot(&replica, None)[&key(name)].0, 1);
}

#[test]
fn version_superseded_by_restore_stays_hidden() {
    let mut replica = replica_with_policy(v1::TenantPolicy::default());
    let name = KEYS[0];
    let current = |replica: &Replica| snapshot(replica, None)[&key(name)].0;
    replica.expect_commit(
        START + 1,
        commit_record(name, "right", write_id_at(START, 1)),
    );
    replica.expect_commit(
        START + 2,
        commit_record(name, "junk", write_id_at(START, 2)),
    );
    assert_eq!(
        replica.apply_one(START + 4, revert(name, START + 1)),
        Outcome::Done
    );
    replica.expect_commit(
        START + 6,
        commit_record(name, "later", write_id_at(START, 3)),
    );
    replica.apply_one(START + 7, delete(name, Some(3)));
    assert_eq!(current(&replica), 1);
    replica.apply_one(START + 8, delete(name, Some(2)));
    replica.apply_one(
        START + 9,
        GovernanceCommand::Restore(ObjectScope::containing(&key(name))).into(),
    );
    assert_eq!(
        current(&replica),
        3,
        "undeleting restores the previously current version"
    );
    replica.expect_commit(
        START + 10,
        commit_record(name, "more junk", write_id_at(START, 4)),
    );
    replica.apply_one(START + 11, revert(name, START + 9));
    replica.apply_one(START + 12, delete(name, Some(3)));
    assert_eq!(current(&replica), 1);

    // Undeleting does not reinstate a restore that was itself reverted.
    let other = KEYS[5];
    replica.expect_commit(
        START + 20,
        commit_record(other, "old", write_id_at(START, 5)),
    );
    replica.expect_commit(
        START + 21,
        commit_record(other, "new", write_id_at(START, 6)),
    );
    replica.apply_one(START + 22, revert(other, START + 20));
    replica.apply_one(START + 23, revert(other, START + 21));
    replica.apply(
        START + 24,
        vec![
            delete(other, None),
            GovernanceCommand::Restore(ObjectScope::containing(&key(other))).into(),
        ],
    );
    assert_eq!(snapshot(&replica, None)[&key(other)].0, 2);
}

#[test]
fn trash_is_limited_by_size_and_age() {
    let mut replica = replica_with_policy(v1::TenantPolicy {
        max_trash_bytes: Some(8),
        ..Default::default()
    });
    let trash_bytes = |replica: &Replica| {
        let policy = access::policy(&replica.state).unwrap();
        reports::trash_usage(&replica.state, &replica.machine.layout().unwrap(), &policy).unwrap()
            [0]
        .bytes
    };
    let tick = |replica: &mut Replica, days: u64| {
        let retention_clock = WallMillis(state::state(&replica.state).unwrap().clock_millis);
        replica.apply_one(
            START + days * DAY_MILLIS,
            GovernanceCommand::Tick(retention_clock, days * DAY_MILLIS).into(),
        );
    };
    (0..3).for_each(|key_index| {
        drop(replica.expect_commit(
            START,
            commit_record(
                KEYS[key_index],
                "four",
                write_id_at(START, key_index as u64),
            ),
        ))
    });
    replica.apply(
        START + 1,
        vec![delete(KEYS[0], None), delete(KEYS[1], None)],
    );
    assert!(matches!(
        replica.expect_rejection(START + 2, delete(KEYS[2], None)),
        Rejection::TrashFull(_)
    ));
    tick(&mut replica, 29);
    assert_eq!(
        (trash_bytes(&replica), snapshot(&replica, Some(START)).len()),
        (8, 3)
    );
    assert_eq!(
        replica.apply_one(START, revert(KEYS[1], START)),
        Outcome::Done
    );
    tick(&mut replica, 31);
    assert_eq!(
        (trash_bytes(&replica), snapshot(&replica, Some(START)).len()),
        (0, 2)
    );
    assert!(matches!(&differences(&replica, START)[..], [only] if only.purged));
    assert!(matches!(
        replica.expect_rejection(START, revert(KEYS[0], START)),
        Rejection::NotFound(_)
    ));
}

#[test]
fn history_of_a_recovered_catalog_starts_with_its_first_policy() {
    let mut replica = Replica::with_cluster();
    replica.expect_commit(
        START,
        commit_record(KEYS[0], "first", write_id_at(START, 1)),
    );
    assert_eq!(
        replica.apply_one(
            START + 10,
            GovernanceCommand::SetPolicy(Policy::development()).into()
        ),
        Outcome::Done
    );
    replica.expect_commit(
        START + 20,
        commit_record(KEYS[0], "second", write_id_at(START, 2)),
    );
    assert!(matches!(
        replica.expect_rejection(START + 30, revert(KEYS[0], START + 9)),
        Rejection::NotAllowed(_)
    ));
    assert_eq!(snapshot(&replica, Some(START + 10))[&key(KEYS[0])], (1, 5));
}
