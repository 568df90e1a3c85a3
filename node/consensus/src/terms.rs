//! Records the term of every log entry, including entries that have been purged.
//!
//! # Invariants
//!
//! - Terms never decrease along a log, so it is enough to record the first entry of each term.
//! - That record is written in the same batch as the entry.
//! - The terms of entries before the first record are unknown. Those entries arrived in a snapshot,
//!   or are more than [`STARTS_MAX`] terms old.

use crate::{messages::TermsRow, rows::LogIdRow, types::LogId};

/// The maximum number of terms that are recorded. They take about 12 KB, which is written once per
/// term.
const STARTS_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub(crate) struct TermIndex {
    /// The first entry of each term, in order.
    starts: Vec<LogId>,
}

impl TermIndex {
    pub(crate) fn from_row(row: TermsRow) -> Self {
        Self {
            starts: row.starts.into_iter().map(LogId::from).collect(),
        }
    }

    pub(crate) fn to_row(&self) -> TermsRow {
        TermsRow {
            starts: self.starts.iter().map(LogIdRow::from).collect(),
        }
    }

    /// Returns whether the entry at the index of `id` has the term of `id`. Returns `true` if the
    /// term is unknown.
    pub(crate) fn matches(&self, id: LogId) -> bool {
        let start = self
            .starts
            .iter()
            .rev()
            .find(|start| start.index <= id.index);
        start.is_none_or(|start| start.leader_id == id.leader_id)
    }

    /// Returns the index of the first entry whose term is later than the term of `id`.
    pub(crate) fn first_index_after_term_of(&self, id: LogId) -> Option<u64> {
        self.starts
            .iter()
            .find(|start| start.leader_id > id.leader_id)
            .map(|start| start.index)
    }

    /// Records that `id` was appended. Returns `true` if it is the first entry of its term.
    pub(crate) fn append(&mut self, id: LogId) -> bool {
        if self
            .starts
            .last()
            .is_some_and(|start| start.leader_id == id.leader_id)
        {
            return false;
        }
        if self.starts.len() >= STARTS_MAX {
            self.starts.remove(0);
        }
        self.starts.push(id);
        true
    }

    /// Records that the entries at index `from` and later were truncated. Returns `true` if this
    /// removed a term.
    pub(crate) fn truncate(&mut self, from: u64) -> bool {
        let before = self.starts.len();
        self.starts.retain(|start| start.index < from);
        self.starts.len() < before
    }

    /// Records that a snapshot ending at `last` replaced the log.
    pub(crate) fn reset_to(&mut self, last: LogId) {
        self.starts = vec![last];
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    #[test]
    fn entry_belongs_to_latest_term_starting_at_or_before_it() {
        let mut terms = TermIndex::default();
        assert!(terms.matches(log_id(7, 3)), "an unknown term matches");
        let starts_term = [(1, 1), (1, 2), (4, 3), (4, 4), (6, 5)]
            .map(|(term, index)| terms.append(log_id(term, index)));
        assert_eq!(starts_term, [true, false, true, false, true]);
        let mut terms = TermIndex::from_row(terms.to_row());
        for (term, index) in [(1, 2), (4, 3), (4, 4), (6, 5), (6, 9)] {
            assert!(terms.matches(log_id(term, index)));
            assert!(
                !terms.matches(log_id(term + 1, index)) && !terms.matches(log_id(term - 1, index))
            );
        }
        assert!(!terms.truncate(6) && terms.truncate(4));
        assert!(
            !terms.append(log_id(4, 4)) && terms.append(log_id(9, 5)),
            "the tail was replaced"
        );
        assert!(terms.matches(log_id(4, 4)) && !terms.matches(log_id(6, 5)));
        terms.reset_to(log_id(9, 80));
        assert!(
            terms.matches(log_id(2, 79))
                && terms.matches(log_id(9, 80))
                && !terms.matches(log_id(8, 80))
        );
    }

    #[test]
    fn oldest_terms_are_dropped() {
        let mut terms = TermIndex::default();
        let max_terms = u64::try_from(STARTS_MAX).expect("small");
        for number in 1..=max_terms + 1 {
            assert!(terms.append(log_id(number, number)));
        }
        assert_eq!(terms.to_row().starts.len(), STARTS_MAX);
        assert!(terms.matches(log_id(9, 1)) && !terms.matches(log_id(9, 2)));
    }
}
