//! Counts the work that reads would cause in a log-structured store that is never compacted.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_ports::kv::{Batch, Change};

/// The number of lookups, rows and skipped tombstones, by the first two bytes of their keys.
pub type ReadCounts = BTreeMap<[u8; 2], u64>;

#[derive(Default)]
pub(crate) struct ReadCounter {
    tombstones: BTreeSet<Vec<u8>>,
    pub counts: ReadCounts,
}

impl ReadCounter {
    pub fn record_write(&mut self, batch: &Batch) {
        for change in &batch.changes {
            match change {
                Change::Put(key, _) => {
                    self.tombstones.remove(key);
                }
                Change::Delete(key) => {
                    self.tombstones.insert(key.clone());
                }
                // An iterator skips a deleted range in one step.
                Change::DeleteRange(from, to) => {
                    self.tombstones.retain(|key| !(from..to).contains(&key))
                }
            }
        }
    }

    /// Records a read that has returned `rows` rows and has passed over the keys in `from..to`.
    pub fn record_read(&mut self, from: &[u8], to: &[u8], rows: usize) {
        let skipped = self.tombstones.range(from.to_vec()..to.to_vec()).count();
        let prefix = [0, 1].map(|index| from.get(index).copied().unwrap_or(0));
        *self.counts.entry(prefix).or_default() += (rows.max(1) + skipped) as u64;
    }
}
