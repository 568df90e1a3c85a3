//! Who can only add to a repository cannot make `forget` remove what it would have kept.

use std::collections::BTreeSet;

use pacsvault_backup::{
    Location,
    entry::{About, Entry},
    retention::{LAST_KEPT, Rules, State, plan},
};
use pacsvault_model::ids::{Span, WallMillis};
use proptest::prelude::*;

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
/// Monday, 6 January 2025.
const FIRST: u64 = 20_094 * DAY;
const RULES: Rules =
    Rules { all: Span(7 * DAY), weekly: Span(35 * DAY), monthly: Span(180 * DAY), yearly: Span(3_660 * DAY) };

/// A good snapshot that was made and stored at `time`.
fn made(time: u64) -> Entry {
    let about = About { complete: true, finished_millis: time, objects: 100, size_bytes: 1_000, ..About::default() };
    let tree = Some(Default::default());
    Entry { id: time.to_string(), time: WallMillis(time), stored: WallMillis(time), about: Some(about), tree }
}

fn with(mut entry: Entry, change: impl FnOnce(&mut About)) -> Entry {
    entry.about.as_mut().map(change);
    entry
}

fn nightly(days: u64) -> Vec<Entry> {
    (0..days).map(|day| made(FIRST + day * DAY)).collect()
}

fn kept(entries: &[Entry], now: u64) -> BTreeSet<String> {
    let verdicts = entries.iter().zip(plan(entries, &RULES, WallMillis(now)));
    verdicts.filter(|(_, verdict)| verdict.kept.is_some()).map(|(entry, _)| entry.id.clone()).collect()
}

#[test]
fn nightly_snapshots_are_thinned_to_weeks_months_and_years() {
    let days = |id: &String| (id.parse::<u64>().expect("a time") - FIRST) / DAY;
    let kept = Vec::from_iter(kept(&nightly(400), FIRST + 399 * DAY + HOUR).iter().map(days));
    // The first of 2025; the first of September to February; four Mondays; the last seven.
    assert_eq!(kept, [0, 238, 268, 299, 329, 360, 371, 378, 385, 391, 392, 393, 394, 395, 396, 397, 398, 399]);
}

#[test]
fn nothing_goes_when_backups_have_stopped_or_the_clock_is_wrong() {
    let mut entries = nightly(100);
    entries.extend((100..200).map(|day| with(made(FIRST + day * DAY), |about| about.complete = false)));
    for now in [0, FIRST + 200 * DAY, FIRST + 100_000 * DAY] {
        assert_eq!(kept(&entries, now).len(), entries.len(), "at {now}");
    }
}

#[test]
fn the_last_snapshots_before_a_vault_was_emptied_stay_for_ever() {
    let mut entries = nightly(100);
    entries.extend((100..5_000).map(|day| with(made(FIRST + day * DAY), |about| about.size_bytes = 400)));
    let verdicts = plan(&entries, &RULES, WallMillis(FIRST + 5_000 * DAY));
    assert!(verdicts[100 - LAST_KEPT..100].iter().all(|it| it.state == State::Good && it.kept.is_some()));
    assert!(verdicts[100..].iter().all(|it| it.state == State::Shrunk));
    assert!(verdicts.iter().filter(|it| it.kept.is_some()).count() < 40, "the small ones are thinned out, too");
}

proptest! {
    /// The attacker chooses everything in their snapshots but when the store has got them.
    #[test]
    fn junk_pushes_out_no_snapshot(junk in prop::collection::vec((0..900 * DAY, 0..8_u8, 1..20 * HOUR), 1..200)) {
        let (mut entries, attack) = (nightly(400), FIRST + 399 * DAY);
        let (now, real) = (attack + 21 * HOUR, entries.clone());
        for (number, (claimed, kind, after)) in junk.into_iter().enumerate() {
            let (dated, honest) = (made(FIRST + claimed), made(attack + after));
            let entry = match kind {
                0 => dated,
                1 => with(dated, |about| about.finished_millis = attack + after),
                2 => Entry { about: None, ..dated },
                3 => with(honest, |about| about.complete = false),
                4 => with(honest, |about| about.size_bytes = 1),
                5 => with(honest, |about| about.size_bytes = u64::MAX),
                6 => with(honest, |about| about.cluster = "another".to_owned()),
                _ => honest,
            };
            entries.push(Entry { id: format!("junk {number}"), stored: WallMillis(attack + after), ..entry });
        }
        prop_assert!(kept(&real, now).is_subset(&kept(&entries, now)));
    }
}

#[test]
fn repositories_are_named_as_restic_names_them() {
    let shown = |text: &str| text.parse::<Location>().map(|location| location.to_string());
    for text in ["/srv/a:b", "s3:http://host:9000/bucket/a/b", "sftp:me@host:/srv/a", "sftp://me@host:2222//srv/a"] {
        assert_eq!(shown(text).as_deref(), Ok(text));
    }
    assert_eq!(shown("s3:s3.amazonaws.com/bucket").as_deref(), Ok("s3:https://s3.amazonaws.com/bucket/"));
    for text in
        ["", "rest:https://host/", "s3:host", "s3:https://me:secret@host/b", "sftp:-oProxyCommand=x:/a", "sftp:host"]
    {
        assert!(shown(text).is_err_and(|error| !error.contains("secret")), "{text}");
    }
}
