//! Tracks which studies need re-encoding, in which order they are processed, and why they are delayed.
//!
//! **Invariants.** The backlog performs no I/O and takes the time as an argument. Studies are processed in
//! round-robin order. A study that fails is retried with exponential backoff and does not delay other studies.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use pacsvault_model::{ids::ProfileName, layout::profile::Code};

use super::{
    listing::Study,
    rewriter::{REASONS_MAX, RETRY_AFTER},
};

/// All studies are counted again this often, or as often as volumes are compared with the catalog if that is more often: what
/// was written since is in the writers' profile. A count that takes long is followed by a pause as long, and ends before another
/// one begins: with many studies the last ones are counted as often as the first.
pub(crate) const RECOUNT_EVERY: Duration = Duration::from_secs(180);
/// Studies counted in one round: some 10 ms each when a study has a thousand instances.
pub(crate) const COUNTED_AT_ONCE: usize = 32;

/// The retry delay of a study doubles at most this many times, to about five minutes.
const DOUBLED_MAX: u32 = 6;
#[derive(Debug, Clone)]
struct Trouble {
    failures: u32,
    not_before: Duration,
    reason: String,
}

/// How far counting all studies has come.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Count {
    /// It begins at this moment.
    Due(Duration),
    /// Up to this study, since then.
    Going(Option<Study>, Duration),
}

/// What the leader knows of re-encoding; pure, time is an argument.
#[derive(Debug)]
pub struct Backlog {
    recount_every: Duration,
    wanted: BTreeMap<Study, ProfileName>,
    codes: BTreeMap<ProfileName, Code>,
    count: Count,
    /// To be counted at once: what is wanted changed, or their turn ended.
    uncounted: BTreeSet<Study>,
    /// Profiles whose contract cannot be kept now, and why.
    held: BTreeMap<ProfileName, String>,
    left: BTreeMap<Study, u64>,
    troubled: BTreeMap<Study, Trouble>,
    last: Option<Study>,
}

impl Default for Backlog {
    fn default() -> Self {
        Self::new(RECOUNT_EVERY)
    }
}

impl Backlog {
    /// Nothing known yet; everything is to be counted again so often.
    pub fn new(recount_every: Duration) -> Self {
        Self {
            recount_every,
            wanted: BTreeMap::new(),
            codes: BTreeMap::new(),
            count: Count::Due(Duration::ZERO),
            uncounted: BTreeSet::new(),
            held: BTreeMap::new(),
            left: BTreeMap::new(),
            troubled: BTreeMap::new(),
            last: None,
        }
    }

    /// The rows and profiles as they are. What changed is to be counted now, everything when the last count ended long ago.
    pub fn rows(&mut self, now: Duration, rows: BTreeMap<Study, ProfileName>, codes: BTreeMap<ProfileName, Code>) {
        if codes != self.codes {
            self.troubled.clear();
            self.count = Count::Due(now);
        } else if let Count::Going(_, since) = self.count
            && self.counting().next().is_none()
        {
            self.count = Count::Due((since + self.recount_every).max(now + now.saturating_sub(since)));
        }
        let changed = rows.iter().filter(|(study, name)| self.wanted.get(study) != Some(name));
        let changed: Vec<Study> = changed.map(|(study, _)| study.clone()).collect();
        for study in &changed {
            self.troubled.remove(study);
        }
        self.left.retain(|study, _| rows.contains_key(study));
        self.uncounted.retain(|study| rows.contains_key(study));
        self.troubled.retain(|study, _| rows.contains_key(study));
        match self.count {
            Count::Due(at) if at <= now => self.count = Count::Going(None, now),
            Count::Due(_) | Count::Going(..) => self.uncounted.extend(changed),
        }
        (self.wanted, self.codes) = (rows, codes);
    }

    /// What the count of everything has yet to come to, without what is counted at once.
    fn counting(&self) -> impl Iterator<Item = &Study> {
        let rest = match &self.count {
            Count::Due(_) => None,
            Count::Going(None, _) => Some(Bound::Unbounded),
            Count::Going(Some(study), _) => Some(Bound::Excluded(study)),
        };
        let rest = rest.map(|after| self.wanted.range::<Study, _>((after, Bound::Unbounded)));
        rest.into_iter().flatten().map(|(study, _)| study).filter(|study| !self.uncounted.contains(*study))
    }

    /// Profiles that anything is wanted in.
    pub fn profiles(&self) -> BTreeSet<ProfileName> {
        self.wanted.values().cloned().collect()
    }

    /// Profiles in which nothing is begun for now, and why.
    pub fn hold(&mut self, held: BTreeMap<ProfileName, String>) {
        self.held = held;
    }

    /// Whether nothing is begun in this profile for now.
    pub fn holds(&self, profile: &ProfileName) -> bool {
        self.held.contains_key(profile)
    }

    /// Studies to be counted, at most `limit`, with what they are to have.
    pub fn uncounted(&self, limit: usize) -> Vec<(Study, ProfileName)> {
        let wanted = |study: &Study| Some((study.clone(), self.wanted.get(study)?.clone()));
        self.uncounted.iter().chain(self.counting()).filter_map(wanted).take(limit).collect()
    }

    /// So many versions of the study are coded otherwise.
    pub fn counted(&mut self, study: &Study, left: u64) {
        if !self.uncounted.remove(study)
            && self.counting().next() == Some(study)
            && let Count::Going(upto, _) = &mut self.count
        {
            *upto = Some(study.clone());
        }
        if left > 0 {
            self.left.insert(study.clone(), left);
        } else {
            self.left.remove(study);
            self.troubled.remove(study);
        }
    }

    /// One version of the study was done.
    pub fn done(&mut self, study: &Study) {
        if let Some(left) = self.left.get_mut(study) {
            *left = left.saturating_sub(1);
        }
    }

    /// The study whose turn it is: the next one after the last that has anything left and does not rest.
    pub fn next(&mut self, now: Duration) -> Option<(Study, ProfileName)> {
        let ready = |(study, _): &(&Study, &u64)| {
            !self.uncounted.contains(*study)
                && !self.wanted.get(*study).is_some_and(|profile| self.holds(profile))
                && self.troubled.get(*study).is_none_or(|trouble| trouble.not_before <= now)
        };
        let after = self.last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.left.range::<Study, _>((after, Bound::Unbounded)).find(ready);
        let study = next.or_else(|| self.left.iter().find(ready)).map(|(study, _)| study.clone())?;
        let profile = self.wanted.get(&study)?.clone();
        self.last = Some(study.clone());
        Some((study, profile))
    }

    /// The turn of a study ended, at its end or because of a failure.
    pub fn ended(&mut self, study: &Study, now: Duration, failure: Option<String>) {
        if self.wanted.contains_key(study) {
            self.uncounted.insert(study.clone());
        }
        let Some(reason) = failure else {
            self.troubled.remove(study);
            return;
        };
        let failures = self.troubled.get(study).map_or(0, |trouble| trouble.failures).saturating_add(1);
        let not_before = now + RETRY_AFTER * 2_u32.pow((failures - 1).min(DOUBLED_MAX));
        self.troubled.insert(study.clone(), Trouble { failures, not_before, reason });
    }

    /// The code that a profile has now.
    pub fn code(&self, profile: &ProfileName) -> Option<Code> {
        self.codes.get(profile).copied()
    }

    /// Versions known to be left.
    pub fn left(&self) -> u64 {
        self.left.values().sum()
    }

    /// Why studies wait.
    pub fn reasons(&self) -> Vec<String> {
        let mut told: Vec<String> = self
            .troubled
            .iter()
            .take(REASONS_MAX)
            .map(|((tenant, study), trouble)| {
                format!("re-encoding of study {tenant}/{study} is delayed: {}", trouble.reason)
            })
            .collect();
        for (profile, why) in self.held.iter().take(REASONS_MAX) {
            told.push(format!("re-encoding to profile {profile} is delayed: {why}"));
        }
        if let Some(more) = self.troubled.len().checked_sub(REASONS_MAX).filter(|more| *more > 0) {
            told.push(format!("re-encoding of {more} more studies is delayed"));
        }
        told
    }
}

#[cfg(test)]
#[path = "backlog_tests.rs"]
mod tests;
