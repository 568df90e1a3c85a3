//! Caches parts of the block tables of large members. An extent never changes, so entries
//! are never invalidated.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use pacsvault_model::ids::WriteId;

/// The number of cached parts. The oldest is evicted first.
const ENTRIES_MAX: usize = 128;
/// The size of the largest cached part, which is two frames. A read that needs more of a table is
/// so long that one more round trip does not matter.
const ENTRY_BYTES_MAX: usize = 128 << 10;

/// Identifies a range of an extent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableKey {
    pub pack_id: WriteId,
    /// The content ID of the member. Writers choose pack IDs, so a pack ID alone would let one
    /// tenant supply the table of another.
    pub content_id: [u8; 32],
    pub start: u64,
    pub end: u64,
}

/// The most recently fetched parts of block tables.
#[derive(Default)]
pub struct TableCache {
    entries: BTreeMap<TableKey, Bytes>,
    insertion_order: VecDeque<TableKey>,
}

impl TableCache {
    pub fn get(&self, key: &TableKey) -> Option<Bytes> {
        self.entries.get(key).cloned()
    }

    pub fn insert(&mut self, key: TableKey, bytes: Bytes) {
        if bytes.len() > ENTRY_BYTES_MAX || self.entries.insert(key, bytes).is_some() {
            return;
        }
        self.insertion_order.push_back(key);
        if self.insertion_order.len() > ENTRIES_MAX
            && let Some(oldest) = self.insertion_order.pop_front()
        {
            self.entries.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::WallMillis;

    use super::*;

    #[test]
    fn cache_is_bounded() {
        let key = |number: usize| TableKey {
            pack_id: WriteId::new(WallMillis(1), 1),
            content_id: [0; 32],
            start: 0,
            end: number as u64,
        };
        let mut cache = TableCache::default();
        for number in 0..=ENTRIES_MAX {
            cache.insert(key(number), Bytes::new());
            cache.insert(key(number), Bytes::new());
        }
        cache.insert(key(0), vec![0; ENTRY_BYTES_MAX + 1].into());
        assert_eq!(cache.get(&key(0)), None);
        assert_eq!(cache.entries.len(), ENTRIES_MAX);
    }
}
