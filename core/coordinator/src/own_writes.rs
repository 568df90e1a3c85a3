//! Tracks this coordinator's recent writes, to provide read-your-writes consistency.
//!
//! # Invariants
//!
//! - [`OwnWrites::required_index`] is at least the log index of every recorded write to that key,
//!   and at most the highest recorded index.
//! - At most [`KEYS_MAX`] keys are tracked. The highest index of any evicted key applies to all
//!   keys.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::ids::{LogIndex, ObjectKey};

/// The number of keys tracked. Each is stored twice and takes about 300 bytes. A replica that is
/// this many writes behind is effectively offline.
const KEYS_MAX: usize = 4_096;

/// The log indexes of this coordinator's commits and deletions.
#[derive(Default)]
pub struct OwnWrites {
    newest: LogIndex,
    by_key: BTreeMap<ObjectKey, LogIndex>,
    by_index: BTreeSet<(LogIndex, ObjectKey)>,
    highest_evicted: LogIndex,
}

impl OwnWrites {
    /// Records that a write to `key` is visible from log index `index`.
    pub fn record(&mut self, key: &ObjectKey, index: LogIndex) {
        self.newest = self.newest.max(index);
        if index <= self.required_index(key) {
            return;
        }
        if let Some(earlier) = self.by_key.insert(key.clone(), index) {
            self.by_index.remove(&(earlier, key.clone()));
        }
        self.by_index.insert((index, key.clone()));
        if self.by_key.len() > KEYS_MAX
            && let Some((oldest, key)) = self.by_index.pop_first()
        {
            self.by_key.remove(&key);
            self.highest_evicted = self.highest_evicted.max(oldest);
        }
    }

    /// Returns the log index at which all recorded writes are visible.
    pub fn newest(&self) -> LogIndex {
        self.newest
    }

    /// Returns a log index at which all recorded writes to `key` are visible.
    pub fn required_index(&self, key: &ObjectKey) -> LogIndex {
        self.by_key
            .get(key)
            .copied()
            .unwrap_or_default()
            .max(self.highest_evicted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> ObjectKey {
        format!("main/1.2.3/1.2.4/1.2.5.{number}")
            .parse()
            .expect("a key")
    }

    #[test]
    fn key_requires_index_of_its_latest_write() {
        let mut writes = OwnWrites::default();
        writes.record(&key(1), LogIndex(7));
        writes.record(&key(2), LogIndex(9));
        writes.record(&key(1), LogIndex(5));
        assert_eq!(
            (
                writes.required_index(&key(1)),
                writes.required_index(&key(2))
            ),
            (LogIndex(7), LogIndex(9))
        );
        assert_eq!(
            (writes.required_index(&key(3)), writes.newest()),
            (LogIndex(0), LogIndex(9))
        );
    }

    #[test]
    fn highest_evicted_index_applies_to_all_keys() {
        let mut writes = OwnWrites::default();
        let index = |number: usize| LogIndex(u64::try_from(number).expect("small") + 1);
        for number in 0..KEYS_MAX + 10 {
            writes.record(&key(number), index(number));
            writes.record(&key(5), index(number));
        }
        assert_eq!(writes.by_key.len(), KEYS_MAX);
        assert_eq!(writes.by_index.len(), KEYS_MAX);
        let last = KEYS_MAX + 9;
        assert_eq!(
            (
                writes.required_index(&key(5)),
                writes.required_index(&key(last))
            ),
            (index(last), index(last))
        );
        // Keys 0 to 10 were evicted, except for key 5.
        for number in [0, 4, 10, last + 1] {
            assert_eq!(
                writes.required_index(&key(number)),
                index(10),
                "key {number}"
            );
        }
        assert_eq!(writes.required_index(&key(11)), index(11));
    }
}
