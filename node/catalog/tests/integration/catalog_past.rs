//! The past of the catalog equals a ledger, and reverting brings it back.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_catalog::{access, backup::reports, history, objects::lookup, state};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome, Rejection, Replace,
        command::Govern,
        history::Point,
        query::{Page, Scope},
        staged::{Settle, Verdict},
    },
    ids::{Collection, Extent, ObjectKey, VersionNumber, WallMillis},
    policy::Policy,
    wire::v1,
};
use proptest::prelude::*;

use crate::catalog_support::{Replica, START, encryption, instance, key, seal, stage};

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
const DAY: u64 = 86_400_000;

/// The current version of each key, with its bytes.
type Snapshot = BTreeMap<ObjectKey, (u32, u64)>;

fn governed(tenant: v1::TenantPolicy) -> Replica {
    let mut replica = Replica::with_cluster();
    let tenants = vec![v1::TenantPolicy { name: "main".into(), max_deletions_per_hour: Some(0), ..tenant }];
    let policy = v1::Policy { tenants, ..Policy::first().message().clone() };
    assert_eq!(replica.one(START, Govern::SetPolicy(policy.try_into().unwrap()).into()), Outcome::Done);
    replica
}

fn delete(name: &str, version: Option<u32>) -> Command {
    Command::Delete { key: key(name), version: version.map(VersionNumber) }
}

fn revert(name: &str, time: u64) -> Command {
    Govern::Revert(key(name), Point::Time(WallMillis(time))).into()
}

fn shown(replica: &Replica, as_of: Option<u64>) -> Snapshot {
    let one = |name: &&str| {
        let found = history::lookup(&replica.state, &key(name), None, as_of.map(WallMillis)).unwrap()?;
        Some((key(name), (found.version.0, found.commit.size_bytes)))
    };
    KEYS.iter().filter_map(one).collect()
}

/// All pages of a listing, two rows at a time.
fn listed(replica: &Replica, scope: &Scope, time: u64) -> Page {
    let (tenant, mut all) = (key(KEYS[0]).tenant, Page::default());
    loop {
        let page =
            history::list(&replica.state, &tenant, scope, (&all.next_page_token, 2), Some(WallMillis(time))).unwrap();
        all.collections.extend(page.collections);
        all.instances.extend(page.instances);
        all.next_page_token = page.next_page_token;
        if all.next_page_token.is_empty() {
            return all;
        }
    }
}

fn differences(replica: &Replica, time: u64) -> Vec<v1::ObjectChange> {
    history::differences(&replica.state, &Extent::all(&key(KEYS[0]).tenant), &[], WallMillis(time)).unwrap().changes
}

/// Every version that a reader of the present finds by its number.
fn versions(replica: &Replica) -> BTreeSet<(&'static str, u32)> {
    let of = |name: &'static str| {
        let current = lookup(&replica.state, &key(name), None).unwrap();
        let highest = current.map_or(0, |current| current.highest.unwrap_or(current.version).0);
        let is_there =
            move |number: &u32| lookup(&replica.state, &key(name), Some(VersionNumber(*number))).unwrap().is_some();
        assert!(!(highest + 1..highest + 20).any(|number| is_there(&number)), "{name} has a version above {highest}");
        (1..=highest).filter(is_there).map(move |number| (name, number))
    };
    KEYS.into_iter().flat_map(of).collect()
}

/// Does one thing of many to a key. What is refused is part of a history, too.
fn act(replica: &mut Replica, time: u64, (kind, name, dice): (u8, &str, u32)) {
    let (id, current) = (instance(time, replica.index), lookup(&replica.state, &key(name), None).unwrap());
    let commands = match (kind, current) {
        (0..=3, _) => vec![Command::Commit(Box::new(seal(name, &"x".repeat(1 + dice as usize % 5), id)))],
        (4, _) => {
            let verdict = Verdict::Confirm { persisted: crate::catalog_support::ALL, unheard: 0 };
            vec![stage(name, id), Command::Settle(Settle { key: key(name), instance: id, verdict })]
        }
        (5, _) => vec![delete(name, None)],
        (6, current) => vec![delete(name, Some(current.map_or(1, |it| it.version.0.saturating_sub(dice % 3).max(1))))],
        (7, _) => vec![Govern::Restore(Extent::of(&key(name))).into()],
        (8, _) => vec![revert(name, time - u64::from(dice) % (time - START + 1))],
        (_, Some(old)) => {
            let seal = CommitRecord {
                write_id: id,
                encryption: encryption(&key(name), old.commit.encryption.attempt),
                ..old.commit.clone()
            };
            let replace = Replace { version: old.version, replaces: old.commit.write_id, seal };
            let outcome = replica.one(time, Command::Replace(Box::new(replace)));
            return assert!(matches!(outcome, Outcome::Sealed { first: true, .. }), "{outcome:?}");
        }
        (_, None) => return,
    };
    replica.apply(time, commands);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn two_hundred_instants_of_a_long_history_equal_its_ledger_and_one_comes_back(
        steps in prop::collection::vec((0..1_500_u64, 0..10_u8, 0..KEYS.len(), any::<u32>()), 1_500),
        instants in prop::collection::vec(any::<prop::sample::Index>(), 200),
    ) {
        let (mut replica, mut now) = (governed(v1::TenantPolicy::default()), START);
        let mut ledger = BTreeMap::from([(0, Snapshot::new())]);
        let mut middle = (0, BTreeSet::new());
        for (number, (pause, kind, at, dice)) in steps.into_iter().enumerate() {
            // A third share the millisecond of the one before.
            now += if number == 750 { 1 } else { pause.saturating_sub(500) };
            act(&mut replica, now, (kind, KEYS[at], dice));
            ledger.insert(now, shown(&replica, None));
            if number == 749 {
                middle = (now, versions(&replica));
            }
        }
        replica.reload();
        let times = Vec::from_iter(ledger.keys().copied());
        for (instant, shift) in instants.iter().zip([0, 1, 2].into_iter().cycle()) {
            let time = (instant.get(&times) + shift).saturating_sub(1);
            let then = ledger.range(..=time).next_back().unwrap().1;
            prop_assert_eq!(&shown(&replica, Some(time)), then);
            let objects = listed(&replica, &Scope::Everything, time).instances;
            prop_assert_eq!(&Snapshot::from_iter(objects.into_iter().map(|it| (it.commit.key, (it.version.0, it.commit.size_bytes)))), then);
            let mut sums: BTreeMap<Collection, (u64, u64)> = BTreeMap::new();
            for (key, (_, bytes)) in then {
                let sum = sums.entry(key.collection()).or_default();
                *sum = (sum.0 + 1, sum.1 + bytes);
            }
            let rows = [Scope::Studies, Scope::Buckets].map(|scope| listed(&replica, &scope, time).collections).concat();
            prop_assert_eq!(Vec::from_iter(rows.into_iter().map(|row| (row.collection, (row.objects, row.size_bytes)))), Vec::from_iter(sums));
        }

        let ((time, stored), before) = (middle, versions(&replica));
        for difference in differences(&replica, time) {
            let key = ObjectKey::try_from(difference.key.unwrap()).unwrap();
            prop_assert_eq!(replica.one(now + 1, revert(&key.to_string(), time)), Outcome::Done);
        }
        let after = shown(&replica, None);
        prop_assert!(ledger[&time].iter().all(|(key, was)| after.get(key) == Some(was)));
        prop_assert!(versions(&replica).is_superset(&(&stored | &before)), "a version of then, or of since, is gone");
        prop_assert!(differences(&replica, time).iter().all(|left| left.previous_version.is_none()));
        prop_assert_eq!((&shown(&replica, Some(now)), replica.machine.derived_remade()), (&ledger[&now], 0));
    }
}

#[test]
fn what_a_restore_has_put_aside_does_not_return_and_a_hold_is_not_in_its_way() {
    let (mut replica, name) = (governed(v1::TenantPolicy::default()), KEYS[0]);
    let current = |replica: &Replica| shown(replica, None)[&key(name)].0;
    replica.sealed(START + 1, seal(name, "right", instance(START, 1)));
    replica.sealed(START + 2, seal(name, "junk", instance(START, 2)));
    replica.one(START + 3, Govern::Hold(Extent::of(&key(name)), "case".into(), [].as_slice().into()).into());
    assert_eq!(replica.one(START + 4, revert(name, START + 1)), Outcome::Done);
    replica.one(START + 5, Govern::Release(Extent::of(&key(name)), "case".into()).into());
    replica.sealed(START + 6, seal(name, "later", instance(START, 3)));
    replica.one(START + 7, delete(name, Some(3)));
    assert_eq!(current(&replica), 1);
    replica.one(START + 8, delete(name, Some(2)));
    replica.one(START + 9, Govern::Restore(Extent::of(&key(name))).into());
    assert_eq!(current(&replica), 3, "the trash gives back what was current, and not the junk");
    replica.sealed(START + 10, seal(name, "more junk", instance(START, 4)));
    replica.one(START + 11, revert(name, START + 9));
    replica.one(START + 12, delete(name, Some(3)));
    assert_eq!(current(&replica), 1);

    // A restore that was undone does not come back through the trash.
    let other = KEYS[5];
    replica.sealed(START + 20, seal(other, "old", instance(START, 5)));
    replica.sealed(START + 21, seal(other, "new", instance(START, 6)));
    replica.one(START + 22, revert(other, START + 20));
    replica.one(START + 23, revert(other, START + 21));
    replica.apply(START + 24, vec![delete(other, None), Govern::Restore(Extent::of(&key(other))).into()]);
    assert_eq!(shown(&replica, None)[&key(other)].0, 2);
}

#[test]
fn a_full_trash_refuses_and_what_has_left_the_window_is_told_as_purged() {
    let mut replica = governed(v1::TenantPolicy { max_trash_bytes: Some(8), ..Default::default() });
    let bytes = |replica: &Replica| {
        let policy = access::policy(&replica.state).unwrap();
        reports::space(&replica.state, &replica.machine.layout().unwrap(), &policy).unwrap()[0].bytes
    };
    let tick = |replica: &mut Replica, days: u64| {
        let showed = WallMillis(state::state(&replica.state).unwrap().clock_millis);
        replica.one(START + days * DAY, Govern::Tick(showed, days * DAY).into());
    };
    (0..3).for_each(|at| drop(replica.sealed(START, seal(KEYS[at], "four", instance(START, at as u64)))));
    replica.apply(START + 1, vec![delete(KEYS[0], None), delete(KEYS[1], None)]);
    assert!(matches!(replica.refused(START + 2, delete(KEYS[2], None)), Rejection::TrashFull(_)));
    tick(&mut replica, 29);
    assert_eq!((bytes(&replica), shown(&replica, Some(START)).len()), (8, 3));
    assert_eq!(replica.one(START, revert(KEYS[1], START)), Outcome::Done);
    tick(&mut replica, 31);
    assert_eq!((bytes(&replica), shown(&replica, Some(START)).len()), (0, 2));
    assert!(matches!(&differences(&replica, START)[..], [only] if only.purged));
    assert!(matches!(replica.refused(START, revert(KEYS[0], START)), Rejection::NotFound(_)));
}

#[test]
fn history_of_a_recovered_catalog_starts_with_its_first_policy() {
    let mut replica = Replica::with_cluster();
    replica.sealed(START, seal(KEYS[0], "first", instance(START, 1)));
    assert_eq!(replica.one(START + 10, Govern::SetPolicy(Policy::first()).into()), Outcome::Done);
    replica.sealed(START + 20, seal(KEYS[0], "second", instance(START, 2)));
    assert!(matches!(replica.refused(START + 30, revert(KEYS[0], START + 9)), Rejection::NotAllowed(_)));
    assert_eq!(shown(&replica, Some(START + 10))[&key(KEYS[0])], (1, 5));
}
