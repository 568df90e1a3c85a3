//! The state of one object in the sequential specification (see the crate documentation): which
//! versions have been created, and which of them are deleted.
//!
//! # Invariants
//!
//! - Version numbers only increase, and a deleted version stays deleted.
//! - Deleted versions are stored as ascending, inclusive ranges that are neither overlapping nor
//!   adjacent. This keeps the state compact and gives equal states the same representation.

use std::sync::Arc;

/// The versions of one object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Versions {
    /// The highest version created so far, or 0 if there is none.
    pub(crate) newest: u32,
    deleted: Arc<Vec<(u32, u32)>>,
}

impl Versions {
    /// Returns the range of deleted versions that contains `version`.
    fn deleted_range(&self, version: u32) -> Option<(u32, u32)> {
        let after = self.deleted.partition_point(|(first, _)| *first <= version);
        let (first, last) = *self.deleted.get(after.checked_sub(1)?)?;
        (version <= last).then_some((first, last))
    }

    /// Returns whether `version` exists and is not deleted.
    pub(crate) fn is_live(&self, version: u32) -> bool {
        (1..=self.newest).contains(&version) && self.deleted_range(version).is_none()
    }

    pub(crate) fn newest_live(&self) -> Option<u32> {
        let last = self
            .deleted_range(self.newest)
            .map_or(self.newest, |(first, _)| first - 1);
        (last > 0).then_some(last)
    }

    /// Returns the first live version in `after + 1..=through`.
    pub(crate) fn next_live(&self, after: u32, through: u32) -> Option<u32> {
        let next = after.saturating_add(1);
        let next = self
            .deleted_range(next)
            .map_or(next, |(_, last)| last.saturating_add(1));
        (next <= through.min(self.newest)).then_some(next)
    }

    /// Counts the live versions in `after + 1..=through`.
    pub(crate) fn count_live(&self, after: u32, through: u32) -> u32 {
        let through = through.min(self.newest);
        let deleted_counts = self.deleted.iter().map(|(first, last)| {
            let first = (*first).max(after.saturating_add(1));
            let last = (*last).min(through);
            if first <= last { last - first + 1 } else { 0 }
        });
        through.saturating_sub(after) - deleted_counts.sum::<u32>()
    }

    /// Deletes the existing versions in `after + 1..=through`.
    pub(crate) fn delete(&mut self, after: u32, through: u32) {
        let mut first = after.saturating_add(1);
        let mut last = through.min(self.newest);
        if first > last {
            return;
        }
        let mut ranges = Vec::with_capacity(self.deleted.len() + 1);
        for (from, to) in self.deleted.iter().copied() {
            if to.saturating_add(1) < first || from > last.saturating_add(1) {
                ranges.push((from, to));
            } else {
                (first, last) = (first.min(from), last.max(to));
            }
        }
        let index = ranges.partition_point(|(from, _)| *from < first);
        ranges.insert(index, (first, last));
        self.deleted = Arc::new(ranges);
    }

    /// Describes the state for a violation message.
    pub(crate) fn describe(&self) -> String {
        let live = match self.newest_live() {
            Some(live) => format!("the latest live version was {live}"),
            None => "no version was live".to_owned(),
        };
        format!("{} versions had been created and {live}", self.newest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_ranges_match_set_model() {
        let mut random_state = 7_u32;
        for _ in 0..400 {
            let mut versions = Versions {
                newest: 12,
                ..Versions::default()
            };
            let mut deleted = std::collections::BTreeSet::new();
            for _ in 0..6 {
                random_state = random_state
                    .wrapping_mul(1_664_525)
                    .wrapping_add(1_013_904_223);
                let after = (random_state >> 8) % 13;
                let through = (random_state >> 16) % 15;
                versions.delete(after, through);
                deleted.extend(after + 1..=through.min(12));
            }
            let live: Vec<u32> = (1..=12)
                .filter(|version| !deleted.contains(version))
                .collect();
            assert_eq!(
                (1..=13)
                    .filter(|version| versions.is_live(*version))
                    .collect::<Vec<_>>(),
                live
            );
            assert_eq!(versions.newest_live(), live.last().copied());
            for (after, through) in [(0, 12), (3, 9), (5, 40), (7, 7), (12, 13)] {
                let within: Vec<u32> = live
                    .iter()
                    .copied()
                    .filter(|version| (after + 1..=through).contains(version))
                    .collect();
                assert_eq!(versions.next_live(after, through), within.first().copied());
                assert_eq!(
                    usize::try_from(versions.count_live(after, through)),
                    Ok(within.len())
                );
            }
        }
    }
}
