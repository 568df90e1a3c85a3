//! Tracks which studies need re-encoding, in which order they are processed, and why they are
//! delayed.
//!
//! The backlog learns how many versions of a study remain by *counting* them in the catalog. A
//! *turn* is one iteration over the versions of a study.
//!
//! # Invariants
//!
//! - The backlog performs no I/O and takes the time as an argument.
//! - Studies take turns in round-robin order.
//! - A study that fails is retried with exponential backoff and does not delay other studies.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use pacsvault_model::{ids::ProfileName, layout::profile::Code};
use pacsvault_ports::retry::{Backoff, RetryPolicy};

use super::{listing::StudyKey, rewriter::REASONS_MAX};

/// The interval between the starts of two full counts, each of which covers all studies that have
/// an assigned profile. Counts must be repeated because clients keep writing new versions with the
/// profile of their choice, which may differ from the assigned one.
///
/// A count always finishes before the next one starts, so that every study is counted equally
/// often. The pause after a count is at least as long as the count itself, so slow counts lengthen
/// the interval.
pub(crate) const RECOUNT_INTERVAL: Duration = Duration::from_secs(180);
/// The number of studies that one round of re-encoding counts. Counting a study with 1,000
/// instances takes about 10 ms.
pub(crate) const COUNT_BATCH_STUDIES: usize = 32;

const RETRY: RetryPolicy = RetryPolicy::new(Duration::from_secs(5), Duration::from_secs(320));

/// The progress of the periodic count of all studies.
#[derive(Debug, Clone, PartialEq, Eq)]
enum FullCount {
    /// The next count starts at this time.
    Due(Duration),
    /// A count is in progress. The fields are the last study that it counted and its start time.
    Running(Option<StudyKey>, Duration),
}

/// The leader's record of outstanding re-encoding work.
#[derive(Debug)]
pub struct Backlog {
    recount_interval: Duration,
    assignments: BTreeMap<StudyKey, ProfileName>,
    codes: BTreeMap<ProfileName, Code>,
    full_count: FullCount,
    /// Studies to count before the full count continues, because their assignment changed or their
    /// turn ended.
    uncounted: BTreeSet<StudyKey>,
    /// Profiles whose durability target cannot currently be met, each with the reason.
    blocked_profiles: BTreeMap<ProfileName, String>,
    /// The number of versions that remain to be re-encoded in each study.
    remaining: BTreeMap<StudyKey, u64>,
    backoffs: Backoff<StudyKey>,
    /// The study that had the most recent turn.
    last_study: Option<StudyKey>,
}

impl Default for Backlog {
    fn default() -> Self {
        Self::new(RECOUNT_INTERVAL)
    }
}

impl Backlog {
    /// Creates an empty backlog that counts all studies every `recount_interval`.
    pub fn new(recount_interval: Duration) -> Self {
        Self {
            recount_interval,
            assignments: BTreeMap::new(),
            codes: BTreeMap::new(),
            full_count: FullCount::Due(Duration::ZERO),
            uncounted: BTreeSet::new(),
            blocked_profiles: BTreeMap::new(),
            remaining: BTreeMap::new(),
            backoffs: Backoff::default(),
            last_study: None,
        }
    }

    /// Replaces the profile assignments and the erasure codes of the profiles.
    ///
    /// Schedules a count of each study whose assignment changed. Starts a full count if one is due
    /// or if the codes changed.
    pub fn update_assignments(
        &mut self,
        now: Duration,
        assignments: BTreeMap<StudyKey, ProfileName>,
        codes: BTreeMap<ProfileName, Code>,
    ) {
        if codes != self.codes {
            self.backoffs.clear();
            self.full_count = FullCount::Due(now);
        } else if let FullCount::Running(_, started_at) = self.full_count
            && self.full_count_remainder().next().is_none()
        {
            self.full_count = FullCount::Due(
                (started_at + self.recount_interval).max(now + now.saturating_sub(started_at)),
            );
        }
        let changed = assignments
            .iter()
            .filter(|(study, name)| self.assignments.get(study) != Some(name));
        let changed: Vec<StudyKey> = changed.map(|(study, _)| study.clone()).collect();
        for study in &changed {
            self.backoffs.remove(study);
        }
        self.remaining
            .retain(|study, _| assignments.contains_key(study));
        self.uncounted
            .retain(|study| assignments.contains_key(study));
        self.backoffs
            .retain(|study| assignments.contains_key(study));
        match self.full_count {
            FullCount::Due(due_at) if due_at <= now => {
                self.full_count = FullCount::Running(None, now)
            }
            FullCount::Due(_) | FullCount::Running(..) => self.uncounted.extend(changed),
        }
        self.assignments = assignments;
        self.codes = codes;
    }

    /// Returns the studies that the full count has not reached yet, excluding those in `uncounted`.
    fn full_count_remainder(&self) -> impl Iterator<Item = &StudyKey> {
        let remainder = match &self.full_count {
            FullCount::Due(_) => None,
            FullCount::Running(None, _) => Some(Bound::Unbounded),
            FullCount::Running(Some(study), _) => Some(Bound::Excluded(study)),
        };
        let remainder = remainder.map(|after| {
            self.assignments
                .range::<StudyKey, _>((after, Bound::Unbounded))
        });
        remainder
            .into_iter()
            .flatten()
            .map(|(study, _)| study)
            .filter(|study| !self.uncounted.contains(*study))
    }

    /// Returns the profiles that are assigned to at least one study.
    pub fn profiles(&self) -> BTreeSet<ProfileName> {
        self.assignments.values().cloned().collect()
    }

    /// Sets the profiles for which no work may start, each with the reason.
    pub fn set_blocked_profiles(&mut self, blocked: BTreeMap<ProfileName, String>) {
        self.blocked_profiles = blocked;
    }

    pub fn is_blocked(&self, profile: &ProfileName) -> bool {
        self.blocked_profiles.contains_key(profile)
    }

    /// Returns up to `limit` studies to count next, each with its assigned profile.
    pub fn studies_to_count(&self, limit: usize) -> Vec<(StudyKey, ProfileName)> {
        let with_profile =
            |study: &StudyKey| Some((study.clone(), self.assignments.get(study)?.clone()));
        self.uncounted
            .iter()
            .chain(self.full_count_remainder())
            .filter_map(with_profile)
            .take(limit)
            .collect()
    }

    /// Records that `study` has `remaining` versions to re-encode.
    pub fn record_count(&mut self, study: &StudyKey, remaining: u64) {
        if !self.uncounted.remove(study)
            && self.full_count_remainder().next() == Some(study)
            && let FullCount::Running(cursor, _) = &mut self.full_count
        {
            *cursor = Some(study.clone());
        }
        if remaining > 0 {
            self.remaining.insert(study.clone(), remaining);
        } else {
            self.remaining.remove(study);
            self.backoffs.remove(study);
        }
    }

    /// Records that one version of `study` was re-encoded.
    pub fn record_version_done(&mut self, study: &StudyKey) {
        if let Some(remaining) = self.remaining.get_mut(study) {
            *remaining = remaining.saturating_sub(1);
        }
    }

    /// Returns the next study in round-robin order that has versions left to re-encode. Skips
    /// studies that are waiting for a count, have a blocked profile or are in backoff.
    pub fn next_study(&mut self, now: Duration) -> Option<(StudyKey, ProfileName)> {
        let is_ready = |(study, _): &(&StudyKey, &u64)| {
            !self.uncounted.contains(*study)
                && !self
                    .assignments
                    .get(*study)
                    .is_some_and(|profile| self.is_blocked(profile))
                && self.backoffs.is_ready(study, now)
        };
        let after = self
            .last_study
            .as_ref()
            .map_or(Bound::Unbounded, Bound::Excluded);
        let next = self
            .remaining
            .range::<StudyKey, _>((after, Bound::Unbounded))
            .find(is_ready);
        let study = next
            .or_else(|| self.remaining.iter().find(is_ready))
            .map(|(study, _)| study.clone())?;
        let profile = self.assignments.get(&study)?.clone();
        self.last_study = Some(study.clone());
        Some((study, profile))
    }

    /// Ends the turn of `study` and schedules a new count of it. If the turn failed, the study
    /// enters backoff.
    pub fn end_turn(&mut self, study: &StudyKey, now: Duration, failure: Option<String>) {
        if self.assignments.contains_key(study) {
            self.uncounted.insert(study.clone());
        }
        match failure {
            Some(reason) => self
                .backoffs
                .record_failure(study.clone(), RETRY, now, reason),
            None => self.backoffs.remove(study),
        }
    }

    /// Returns the current erasure code of `profile`.
    pub fn code(&self, profile: &ProfileName) -> Option<Code> {
        self.codes.get(profile).copied()
    }

    /// Returns the number of versions that are known to need re-encoding.
    pub fn remaining_versions(&self) -> u64 {
        self.remaining.values().sum()
    }

    /// Returns the reasons for which studies are delayed, for the health report.
    pub fn delay_reasons(&self) -> Vec<String> {
        let mut reasons: Vec<String> = self
            .backoffs
            .failing()
            .iter()
            .take(REASONS_MAX)
            .map(|((tenant, study), backoff)| {
                format!(
                    "re-encoding of study {tenant}/{study} is delayed: {}",
                    backoff.reason
                )
            })
            .collect();
        for (profile, reason) in self.blocked_profiles.iter().take(REASONS_MAX) {
            reasons.push(format!(
                "re-encoding to profile {profile} is delayed: {reason}"
            ));
        }
        if let Some(more) = self
            .backoffs
            .failing()
            .len()
            .checked_sub(REASONS_MAX)
            .filter(|more| *more > 0)
        {
            reasons.push(format!("re-encoding of {more} more studies is delayed"));
        }
        reasons
    }
}

#[cfg(test)]
#[path = "backlog_tests.rs"]
mod tests;
