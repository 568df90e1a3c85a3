//! Tests of snapshot pruning and of the syntax of repository locations. An attacker who can only
//! append to a repository must not be able to make `forget` remove a snapshot that it would
//! otherwise keep.

use std::collections::BTreeSet;

use pacsvault_backup::{
    Location,
    entry::{SnapshotEntry, SnapshotInfo},
    pruning::{LAST_KEPT, PruningRules, SnapshotState, plan},
    repository::select,
};
use pacsvault_model::ids::{DisplayDuration, WallMillis};
use proptest::prelude::*;

const HOUR_MILLIS: u64 = 3_600_000;
const DAY_MILLIS: u64 = 24 * HOUR_MILLIS;
/// Monday, 6 January 2025.
const START_MILLIS: u64 = 20_094 * DAY_MILLIS;
const RULES: PruningRules = PruningRules {
    all: DisplayDuration(7 * DAY_MILLIS),
    weekly: DisplayDuration(35 * DAY_MILLIS),
    monthly: DisplayDuration(180 * DAY_MILLIS),
    yearly: DisplayDuration(3_660 * DAY_MILLIS),
};

/// Returns a good snapshot that was created and stored at `time`.
fn good_snapshot(time: u64) -> SnapshotEntry {
    let info = SnapshotInfo {
        complete: true,
        finished_millis: time,
        objects: 100,
        size_bytes: 1_000,
        ..SnapshotInfo::default()
    };
    let tree = Some(Default::default());
    SnapshotEntry {
        id: time.to_string(),
        time: WallMillis(time),
        stored_at: WallMillis(time),
        info: Some(info),
        tree,
    }
}

fn with_info(mut entry: SnapshotEntry, change: impl FnOnce(&mut SnapshotInfo)) -> SnapshotEntry {
    entry.info.as_mut().map(change);
    entry
}

fn nightly_snapshots(days: u64) -> Vec<SnapshotEntry> {
    (0..days)
        .map(|day| good_snapshot(START_MILLIS + day * DAY_MILLIS))
        .collect()
}

fn kept_ids(entries: &[SnapshotEntry], now: u64) -> BTreeSet<String> {
    let decisions = entries.iter().zip(plan(entries, &RULES, WallMillis(now)));
    decisions
        .filter(|(_, decision)| decision.keep_reason.is_some())
        .map(|(entry, _)| entry.id.clone())
        .collect()
}

#[test]
fn nightly_snapshots_are_thinned_to_weeks_months_and_years() {
    let days = |id: &String| {
        (id.parse::<u64>().expect("the ID is a timestamp") - START_MILLIS) / DAY_MILLIS
    };
    let kept_days = Vec::from_iter(
        kept_ids(
            &nightly_snapshots(400),
            START_MILLIS + 399 * DAY_MILLIS + HOUR_MILLIS,
        )
        .iter()
        .map(days),
    );
    // The first snapshot of 2025, the first of each month from September to February, four Mondays,
    // and the last seven days.
    assert_eq!(
        kept_days,
        [
            0, 238, 268, 299, 329, 360, 371, 378, 385, 391, 392, 393, 394, 395, 396, 397, 398, 399
        ]
    );
}

#[test]
fn nothing_is_pruned_when_backups_have_stopped_or_the_clock_is_wrong() {
    let mut entries = nightly_snapshots(100);
    entries.extend((100..200).map(|day| {
        with_info(good_snapshot(START_MILLIS + day * DAY_MILLIS), |info| {
            info.complete = false
        })
    }));
    for now in [
        0,
        START_MILLIS + 200 * DAY_MILLIS,
        START_MILLIS + 100_000 * DAY_MILLIS,
    ] {
        assert_eq!(kept_ids(&entries, now).len(), entries.len(), "at {now}");
    }
}

#[test]
fn last_snapshots_before_mass_deletion_are_kept_indefinitely() {
    let mut entries = nightly_snapshots(100);
    entries.extend((100..5_000).map(|day| {
        with_info(good_snapshot(START_MILLIS + day * DAY_MILLIS), |info| {
            info.size_bytes = 400
        })
    }));
    let decisions = plan(
        &entries,
        &RULES,
        WallMillis(START_MILLIS + 5_000 * DAY_MILLIS),
    );
    let last_good = &decisions[100 - LAST_KEPT..100];
    assert!(
        last_good
            .iter()
            .all(|decision| decision.state == SnapshotState::Good)
    );
    assert!(
        last_good
            .iter()
            .all(|decision| decision.keep_reason.is_some())
    );
    assert!(
        decisions[100..]
            .iter()
            .all(|decision| decision.state == SnapshotState::Shrunk)
    );
    assert!(
        decisions
            .iter()
            .filter(|decision| decision.keep_reason.is_some())
            .count()
            < 40,
        "shrunk snapshots are also pruned"
    );
}

#[test]
fn older_snapshot_is_never_selected_silently() {
    let [old, new] = [0, DAY_MILLIS].map(|age| good_snapshot(START_MILLIS + age));
    let incomplete = |entry: &SnapshotEntry| with_info(entry.clone(), |info| info.complete = false);
    let shrunk = with_info(new.clone(), |info| info.objects = 1);
    let unreadable = SnapshotEntry {
        info: None,
        tree: None,
        ..new.clone()
    };
    for (entries, id, expected, problem) in [
        ([incomplete(&old), new.clone()], None, &new, None),
        (
            [old.clone(), incomplete(&new)],
            None,
            &old,
            Some("is incomplete"),
        ),
        (
            [old.clone(), unreadable],
            Some("latest"),
            &old,
            Some("is unreadable"),
        ),
        ([old.clone(), incomplete(&new)], Some(&*old.id), &old, None),
        ([old.clone(), shrunk], None, &new, Some("state shrunk")),
    ] {
        let (entry, warning) = select(&entries, id).expect("a complete snapshot exists");
        assert_eq!(entry.id, expected.id);
        assert_eq!(warning.is_some(), problem.is_some(), "{warning:?}");
        assert!(
            warning
                .unwrap_or_default()
                .contains(problem.unwrap_or_default())
        );
    }
}

proptest! {
    /// The attacker controls every field of their snapshots except the time at which the store
    /// received them.
    #[test]
    fn junk_snapshots_do_not_displace_real_ones(junk in prop::collection::vec((0..900 * DAY_MILLIS, 0..8_u8, 1..20 * HOUR_MILLIS), 1..200)) {
        let mut entries = nightly_snapshots(400);
        let attack_millis = START_MILLIS + 399 * DAY_MILLIS;
        let now = attack_millis + 21 * HOUR_MILLIS;
        let real = entries.clone();
        for (number, (claimed, kind, delay_millis)) in junk.into_iter().enumerate() {
            let misdated = good_snapshot(START_MILLIS + claimed);
            let correctly_dated = good_snapshot(attack_millis + delay_millis);
            let entry = match kind {
                0 => misdated,
                1 => with_info(misdated, |info| info.finished_millis = attack_millis + delay_millis),
                2 => SnapshotEntry { info: None, ..misdated },
                3 => with_info(correctly_dated, |info| info.complete = false),
                4 => with_info(correctly_dated, |info| info.size_bytes = 1),
                5 => with_info(correctly_dated, |info| info.size_bytes = u64::MAX),
                6 => with_info(correctly_dated, |info| info.cluster = "another".to_owned()),
                _ => correctly_dated,
            };
            entries.push(SnapshotEntry { id: format!("junk {number}"), stored_at: WallMillis(attack_millis + delay_millis), ..entry });
        }
        prop_assert!(kept_ids(&real, now).is_subset(&kept_ids(&entries, now)));
    }
}

#[test]
fn locations_use_restic_syntax() {
    let round_trip = |text: &str| {
        text.parse::<Location>()
            .map(|location| location.to_string())
    };
    for text in [
        "/srv/a:b",
        "s3:http://host:9000/bucket/a/b",
        "sftp:me@host:/srv/a",
        "sftp://me@host:2222//srv/a",
    ] {
        assert_eq!(round_trip(text).as_deref(), Ok(text));
    }
    assert_eq!(
        round_trip("s3:s3.amazonaws.com/bucket").as_deref(),
        Ok("s3:https://s3.amazonaws.com/bucket/")
    );
}

#[test]
fn invalid_locations_are_rejected_without_revealing_secrets() {
    for text in [
        "",
        "rest:https://host/",
        "s3:host",
        "s3:https://me:secret@host/b",
        "sftp:-oProxyCommand=x:/a",
        "sftp:host",
    ] {
        assert!(
            text.parse::<Location>()
                .is_err_and(|error| !error.contains("secret")),
            "{text}"
        );
    }
}

#[test]
fn latest_snapshot_is_not_chosen_silently_among_concurrent_clusters() {
    // Each number is the hour at which the catalog of one daily snapshot was recovered.
    for (recovered_at, is_ambiguous) in [
        ([0, 0, 30, 30], false),
        ([0, 20, 30, 60], false),
        ([0, 0, 0, 30], true),
        ([0, 0, 30, 0], true),
    ] {
        let with_catalog = |(entry, hour): (SnapshotEntry, u64)| {
            with_info(entry, |info| {
                info.incarnation.since_millis = hour.min(1) * (START_MILLIS + hour * HOUR_MILLIS);
            })
        };
        let entries = Vec::from_iter(
            nightly_snapshots(4)
                .into_iter()
                .zip(recovered_at)
                .map(with_catalog),
        );
        let (_, warning) = select(&entries, None).expect("a snapshot is complete");
        assert_eq!(warning.is_some(), is_ambiguous, "{recovered_at:?}");
    }
}
