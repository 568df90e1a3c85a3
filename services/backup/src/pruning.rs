//! Decides which snapshots can be pruned. The decision is a pure function of the snapshot list and
//! the current time.
//!
//! The rules defend against an attacker who can append to a repository but not delete from it. Such
//! an attacker can add junk snapshots with dates that conventional rules ("keep the last ten",
//! "keep the latest of each day") prefer, and then wait for the operator to prune the real ones.
//!
//! # Invariants
//!
//! - A snapshot that is added later never displaces a good snapshot that represents a week, month
//!   or year. Each period keeps the snapshot that was stored *first*, and a snapshot is eligible
//!   only if its storage time is within one hour of its claimed finish time.
//! - The durations in `PruningRules` are measured back from the current time. A snapshot that was
//!   stored within [`PruningRules::all`] is *recent*. It is kept, however many snapshots follow it.
//! - The last [`LAST_KEPT`] good snapshots of each cluster are kept regardless of their age.
//! - If a cluster has no recent complete snapshot, none of its snapshots is pruned. This protects
//!   them if backups have stopped or the clock is wrong.
//! - This module trusts the size that each snapshot claims. The caller must therefore get the list
//!   from [`crate::Repository::verified_snapshots`], which verifies the sizes.
//! - Misdated, foreign and unreadable snapshots are kept until an operator removes them explicitly.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::ids::{DisplayDuration, WallMillis};
use rustic_core::jiff::{Timestamp, tz::TimeZone};

use crate::entry::{SnapshotEntry, SnapshotInfo};

/// The number of most recent good snapshots of a cluster that are kept regardless of their age.
pub const LAST_KEPT: usize = 3;
/// The tolerated difference between the clocks of the backup client and the storage backend.
pub(crate) const CLOCK_SKEW_MAX_MILLIS: u64 = 3_600_000;

/// The periods for which snapshots are kept.
#[derive(Debug, Clone, Copy)]
pub struct PruningRules {
    /// How long every snapshot is kept.
    pub all: DisplayDuration,
    /// How long the first snapshot of each week is kept.
    pub weekly: DisplayDuration,
    /// How long the first snapshot of each month is kept.
    pub monthly: DisplayDuration,
    /// How long the first snapshot of each year is kept.
    pub yearly: DisplayDuration,
}

/// The classification of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SnapshotState {
    /// The snapshot is complete and correctly dated.
    Good,
    /// The snapshot is complete and correctly dated, but has less than half of the objects or bytes
    /// of an earlier good one of its cluster. Shrunk snapshots are pruned as a separate group, so
    /// they never displace a good one.
    Shrunk,
    /// The snapshot lacks some data. It is pruned when it is no longer recent and a recent complete
    /// snapshot exists.
    Incomplete,
    /// The snapshot is dated in the future, or was not stored at the time that it claims. It is
    /// never pruned automatically.
    Misdated,
    /// Another program created the snapshot, or its format version is unsupported. It is never
    /// pruned automatically.
    Foreign,
    /// The snapshot cannot be read, or does not contain what it claims. It is never pruned
    /// automatically.
    Unreadable,
}

/// The pruning decision for one snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PruningDecision {
    pub state: SnapshotState,
    /// The reason to keep the snapshot, or `None` if it can be removed.
    pub keep_reason: Option<&'static str>,
}

impl SnapshotState {
    /// Returns the name that is displayed to users.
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

/// Returns the indexes of `entries` in the order in which the snapshots were stored.
fn storage_order(entries: &[SnapshotEntry]) -> Vec<usize> {
    let mut order = Vec::from_iter(0..entries.len());
    order.sort_by_key(|&index| (entries[index].stored_at, entries[index].time));
    order
}

/// Returns whether `entry` is a checkpoint that a later snapshot of its cluster has made obsolete.
pub fn is_obsolete_checkpoint(entry: &SnapshotEntry, entries: &[SnapshotEntry]) -> bool {
    entry.info.as_ref().is_some_and(|info| {
        let mut later = entries
            .iter()
            .filter(|other| other.time > entry.time)
            .filter_map(|other| other.info.as_ref());
        info.checkpoint && !info.complete && later.any(|other| other.cluster == info.cluster)
    })
}

/// Returns the state of each snapshot in `entries`.
pub fn classify(entries: &[SnapshotEntry], now: WallMillis) -> Vec<SnapshotState> {
    let mut states = vec![SnapshotState::Unreadable; entries.len()];
    let mut largest: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for index in storage_order(entries) {
        let entry = &entries[index];
        let is_misdated = |info: &SnapshotInfo| {
            entry.time.max(entry.stored_at).0 > now.0.saturating_add(CLOCK_SKEW_MAX_MILLIS)
                || entry.time.0 > info.finished_millis
                || entry.stored_at.0.abs_diff(info.finished_millis) > CLOCK_SKEW_MAX_MILLIS
        };
        states[index] = match &entry.info {
            None if entry.tree.is_none() => SnapshotState::Unreadable,
            None => SnapshotState::Foreign,
            Some(info) if is_misdated(info) => SnapshotState::Misdated,
            Some(info) if !info.complete => SnapshotState::Incomplete,
            Some(info) => {
                let (objects, size_bytes) = largest.entry(info.cluster.as_str()).or_default();
                if info.objects < objects.div_ceil(2) || info.size_bytes < size_bytes.div_ceil(2) {
                    SnapshotState::Shrunk
                } else {
                    *objects = info.objects.max(*objects);
                    *size_bytes = info.size_bytes.max(*size_bytes);
                    SnapshotState::Good
                }
            }
        };
    }
    states
}

/// Returns the pruning decision for each snapshot in `entries`.
pub fn plan(
    entries: &[SnapshotEntry],
    rules: &PruningRules,
    now: WallMillis,
) -> Vec<PruningDecision> {
    let states = classify(entries, now);
    let mut keep_reasons = vec![Some("can only be removed with --snapshot"); entries.len()];
    let mut groups: BTreeMap<(&str, SnapshotState), Vec<usize>> = BTreeMap::new();
    // The time at which the latest complete snapshot of each cluster was stored.
    let mut latest_complete: BTreeMap<&str, WallMillis> = BTreeMap::new();
    for index in storage_order(entries) {
        let Some(info) = entries[index]
            .info
            .as_ref()
            .filter(|_| states[index] != SnapshotState::Misdated)
        else {
            continue;
        };
        groups
            .entry((info.cluster.as_str(), states[index]))
            .or_default()
            .push(index);
        if info.complete {
            latest_complete.insert(info.cluster.as_str(), entries[index].stored_at);
        }
    }
    let is_within =
        |time: WallMillis, window: DisplayDuration| now.0.saturating_sub(time.0) <= window.0;
    for ((cluster, state), group) in groups {
        let has_recent_complete = latest_complete
            .get(cluster)
            .is_some_and(|&stored_at| is_within(stored_at, rules.all));
        let mut covered_periods = BTreeSet::new();
        for (position, &index) in group.iter().enumerate() {
            let stored_at = entries[index].stored_at;
            let first_in_periods = periods(stored_at, rules)
                .into_iter()
                .filter(|&(reason, period, _)| covered_periods.insert((reason, period)));
            let represented_period = first_in_periods
                .filter(|&(_, _, window)| is_within(stored_at, window))
                .last();
            keep_reasons[index] = match represented_period {
                _ if is_within(stored_at, rules.all) => Some("recent"),
                _ if !has_recent_complete => Some("no recent complete snapshot exists"),
                _ if state == SnapshotState::Incomplete => None,
                Some((reason, _, _)) => Some(reason),
                None => (group.len() - position <= LAST_KEPT).then_some("one of the last three"),
            };
        }
    }
    states
        .into_iter()
        .zip(keep_reasons)
        .map(|(state, keep_reason)| PruningDecision { state, keep_reason })
        .collect()
}

/// Returns the week, month and year that contain `time` in UTC, each with its name and the window
/// for which it is kept.
fn periods(
    time: WallMillis,
    rules: &PruningRules,
) -> [(&'static str, (i16, i8), DisplayDuration); 3] {
    let time = i64::try_from(time.0)
        .ok()
        .and_then(|millis| Timestamp::from_millisecond(millis).ok());
    let date = time
        .unwrap_or(Timestamp::MAX)
        .to_zoned(TimeZone::UTC)
        .date();
    let week = date.iso_week_date();
    [
        ("weekly", (week.year(), week.week()), rules.weekly),
        ("monthly", (date.year(), date.month()), rules.monthly),
        ("yearly", (date.year(), 0), rules.yearly),
    ]
}
