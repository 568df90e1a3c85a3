//! Which snapshots may go. Pure: the list and the time come in, verdicts go out.
//!
//! Who can add to a repository but not delete can still attack: they add junk with dates that make the usual rules ("the last ten",
//! "the newest of each day") prefer it, and wait for the operator to remove the real snapshots.
//!
//! **Invariants.**
//! - A snapshot that is added later never makes a good one go that stands for a period: each period keeps the one that was stored
//!   *first*, and a snapshot counts only if it was stored when it says that it was finished.
//! - Windows are measured from the clock. Nothing within [`Rules::all`] goes, however many come after it.
//! - The last [`LAST_KEPT`] good ones stay for ever, and nothing goes while there is no recent one: so it is when backups have
//!   stopped, and when the clock is wrong.
//! - It believes what each snapshot says of its size. [`crate::Repository::proven_snapshots`] has checked that.
//! - What is not understood stays until somebody names it.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{Timestamp, tz::TimeZone};
use pacsvault_model::ids::{Span, WallMillis};

use crate::entry::{About, Entry};

/// Good snapshots of a series that stay whatever their age.
pub const LAST_KEPT: usize = 3;
/// How far the clocks of who writes and of what stores may differ.
pub(crate) const AHEAD_MAX_MILLIS: u64 = 3_600_000;

/// For how long snapshots are kept.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// Every one.
    pub all: Span,
    /// The first of each week.
    pub weekly: Span,
    /// The first of each month.
    pub monthly: Span,
    /// The first of each year.
    pub yearly: Span,
}

/// What a snapshot is worth.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    /// Complete, and rightly dated.
    Good,
    /// The same, but less than half of a good one before it. These are thinned out among themselves, and displace no good one.
    Shrunk,
    /// Something is missing in it. It goes when it is old and a later one is complete.
    Incomplete,
    /// Dated in the future, or not stored when it says. It stays.
    Misdated,
    /// Another program made it. It stays.
    Foreign,
    /// It cannot be read, or does not hold what it says. It stays.
    Unreadable,
}

/// What is to become of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    /// What it is worth.
    pub state: State,
    /// Why it stays. It may go if there is no reason.
    pub kept: Option<&'static str>,
}

impl State {
    /// In one word.
    pub fn name(self) -> &'static str {
        match self {
            Self::Good => "good",
            Self::Shrunk => "shrunk",
            Self::Incomplete => "incomplete",
            Self::Misdated => "misdated",
            Self::Foreign => "foreign",
            Self::Unreadable => "unreadable",
        }
    }
}

/// Snapshots of one cluster and one choice of tenants.
type Series<'a> = (&'a str, Option<&'a str>);

fn series(about: &About) -> Series<'_> {
    (&about.cluster, about.only.as_deref())
}

/// The places of `entries`, in the order in which they were stored.
fn as_stored(entries: &[Entry]) -> Vec<usize> {
    let mut order = Vec::from_iter(0..entries.len());
    order.sort_by_key(|&at| (entries[at].stored, entries[at].time));
    order
}

/// What each of `entries` is worth.
pub fn states(entries: &[Entry], now: WallMillis) -> Vec<State> {
    let mut states = vec![State::Unreadable; entries.len()];
    let mut largest: BTreeMap<Series, (u64, u64)> = BTreeMap::new();
    for at in as_stored(entries) {
        let entry = &entries[at];
        let is_misdated = |about: &About| {
            entry.time.max(entry.stored).0 > now.0.saturating_add(AHEAD_MAX_MILLIS)
                || entry.time.0 > about.finished_millis
                || entry.stored.0.abs_diff(about.finished_millis) > AHEAD_MAX_MILLIS
        };
        states[at] = match &entry.about {
            None if entry.tree.is_none() => State::Unreadable,
            None => State::Foreign,
            Some(about) if is_misdated(about) => State::Misdated,
            Some(about) if !about.complete => State::Incomplete,
            Some(about) => {
                let (objects, size_bytes) = largest.entry(series(about)).or_default();
                if about.objects < objects.div_ceil(2) || about.size_bytes < size_bytes.div_ceil(2) {
                    State::Shrunk
                } else {
                    (*objects, *size_bytes) = (about.objects.max(*objects), about.size_bytes.max(*size_bytes));
                    State::Good
                }
            }
        };
    }
    states
}

/// What is to become of each of `entries`.
pub fn plan(entries: &[Entry], rules: &Rules, now: WallMillis) -> Vec<Verdict> {
    let states = states(entries, now);
    let mut kept = vec![Some("can only be removed with --snapshot"); entries.len()];
    let mut groups: BTreeMap<(Series, State), Vec<usize>> = BTreeMap::new();
    // When the last complete one of each series was stored.
    let mut latest: BTreeMap<Series, WallMillis> = BTreeMap::new();
    for at in as_stored(entries) {
        let Some(about) = entries[at].about.as_ref().filter(|_| states[at] != State::Misdated) else { continue };
        groups.entry((series(about), states[at])).or_default().push(at);
        if about.complete {
            latest.insert(series(about), entries[at].stored);
        }
    }
    let is_within = |time: WallMillis, window: Span| now.0.saturating_sub(time.0) <= window.0;
    for ((series, state), group) in groups {
        let goes_on = latest.get(&series).is_some_and(|&stored| is_within(stored, rules.all));
        let mut taken = BTreeSet::new();
        for (place, &at) in group.iter().enumerate() {
            let stored = entries[at].stored;
            let firsts = periods(stored, rules).into_iter().filter(|&(why, period, _)| taken.insert((why, period)));
            let stands_for = firsts.filter(|&(_, _, window)| is_within(stored, window)).last();
            kept[at] = match stands_for {
                _ if is_within(stored, rules.all) => Some("recent"),
                _ if !goes_on => Some("no recent complete snapshot exists"),
                _ if state == State::Incomplete => None,
                Some((why, _, _)) => Some(why),
                None => (group.len() - place <= LAST_KEPT).then_some("one of the last three"),
            };
        }
    }
    states.into_iter().zip(kept).map(|(state, kept)| Verdict { state, kept }).collect()
}

/// The week, month and year of `time` in UTC, each with its window.
fn periods(time: WallMillis, rules: &Rules) -> [(&'static str, (i16, i8), Span); 3] {
    let time = i64::try_from(time.0).ok().and_then(|millis| Timestamp::from_millisecond(millis).ok());
    let date = time.unwrap_or(Timestamp::MAX).to_zoned(TimeZone::UTC).date();
    let week = date.iso_week_date();
    [
        ("weekly", (week.year(), week.week()), rules.weekly),
        ("monthly", (date.year(), date.month()), rules.monthly),
        ("yearly", (date.year(), 0), rules.yearly),
    ]
}
