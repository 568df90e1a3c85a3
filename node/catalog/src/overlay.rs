//! Pending changes over a [`View`], with a journal: a running hash of the changes, from which the
//! state digest is computed.
//!
//! # Invariants
//!
//! - An overlay serves every read as if its changes had been written.
//! - Its journal covers the changes made since the current entry began, in order, so the digest of
//!   an entry does not depend on how many entries share the overlay. Changes made with
//!   `put_outside_digest` or `delete_outside_digest` are not journaled.
//! - The underlying view does not change while an overlay exists.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    batch::Batch,
    catalog::{
        View, ViewError,
        view::{Row, Rows},
    },
};
use parking_lot::Mutex;

/// The capacity of the read cache in rows, and the size of the largest cached value. Together they
/// bound it to 1 MiB.
const CACHED_READS_MAX: usize = 256;
const CACHED_VALUE_BYTES_MAX: usize = 4 << 10;

/// Pending changes over a view. Several log entries may share an overlay, which becomes one atomic
/// batch.
pub struct Overlay<'a> {
    base: &'a dyn View,
    /// The changed rows. `None` marks a deleted row.
    pending: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// Recent results from the base view. Consecutive commits to one study read the same rows.
    read_cache: Mutex<BTreeMap<Vec<u8>, Option<Vec<u8>>>>,
    journal: blake3::Hasher,
    /// The rows whose changes were journaled since the current entry began.
    journaled_rows: Vec<Vec<u8>>,
    /// The positions at which rows were deleted from each queue, until `queue::trim` takes them.
    pub(crate) dequeued: BTreeMap<(Vec<u8>, bool), BTreeSet<u64>>,
}

impl<'a> Overlay<'a> {
    /// Creates an overlay without changes.
    pub fn new(base: &'a dyn View) -> Self {
        Self {
            base,
            pending: BTreeMap::new(),
            read_cache: Mutex::default(),
            journal: blake3::Hasher::new(),
            journaled_rows: Vec::new(),
            dequeued: BTreeMap::new(),
        }
    }

    /// Returns the number of changed keys. The caller uses it to bound the size of a batch.
    pub fn len(&self) -> usize {
        self.pending.len()
    }

    /// Returns whether the overlay has no changes.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Converts the changes to a batch, in key order.
    pub fn into_batch(self) -> Batch {
        let mut batch = Batch::default();
        for (key, value) in self.pending {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        batch
    }

    /// Starts the journal of an entry. `journal` has already hashed the data that precedes the
    /// entry's changes.
    pub(crate) fn begin_entry(&mut self, journal: blake3::Hasher) {
        self.journal = journal;
        self.journaled_rows.clear();
    }

    /// Returns the keys of the rows that the current entry has changed within the digest.
    pub(crate) fn journaled_rows(&self) -> &[Vec<u8>] {
        &self.journaled_rows
    }

    /// Returns the digest of the data passed to [`Overlay::begin_entry`] and of every change since.
    pub(crate) fn entry_digest(&self) -> blake3::Hash {
        self.journal.finalize()
    }

    pub(crate) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.append_to_journal(1, &key, &value);
        self.journaled_rows.push(key.clone());
        self.put_outside_digest(key, value);
    }

    pub(crate) fn delete(&mut self, key: Vec<u8>) {
        self.append_to_journal(2, &key, &[]);
        self.journaled_rows.push(key.clone());
        self.pending.insert(key, None);
    }

    /// Deletes a row without journaling the change. It is used for derived tables.
    pub(crate) fn delete_outside_digest(&mut self, key: Vec<u8>) {
        self.pending.insert(key, None);
    }

    /// Writes a row without journaling the change. It is used for derived tables, for the totals
    /// of tenants and for records that contain the digest.
    pub(crate) fn put_outside_digest(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.pending.insert(key, Some(value));
    }

    /// Journals a change that is kept in a record outside the digest.
    pub(crate) fn journal_value(&mut self, name: &str, value: &str) {
        self.append_to_journal(3, name.as_bytes(), value.as_bytes());
    }

    fn append_to_journal(&mut self, kind: u8, key: &[u8], value: &[u8]) {
        let mut header = [kind; 17];
        header[1..9].copy_from_slice(&(key.len() as u64).to_be_bytes());
        header[9..].copy_from_slice(&(value.len() as u64).to_be_bytes());
        self.journal.update(&header).update(key).update(value);
    }
}

impl View for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        let mut cache = self.read_cache.lock();
        if let Some(cached) = self.pending.get(key).or_else(|| cache.get(key)) {
            return Ok(cached.clone());
        }
        let value = self.base.get(key)?;
        if cache.len() == CACHED_READS_MAX {
            cache.clear();
        }
        if value
            .as_ref()
            .is_none_or(|value| value.len() <= CACHED_VALUE_BYTES_MAX)
        {
            cache.insert(key.to_vec(), value.clone());
        }
        Ok(value)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, ViewError> {
        if from >= to {
            return Ok(Rows::new());
        }
        // The result ends at the last pending row that fits. Without this bound, each page of a long scan
        // would visit all later tombstones and pending changes.
        let range = (
            std::ops::Bound::Included(from),
            std::ops::Bound::Excluded(to),
        );
        let pending = self.pending.range::<[u8], _>(range);
        let excess = pending.filter(|(_, value)| value.is_some()).nth(limit);
        let to = excess.map_or(to, |(key, _)| &key[..]);
        let bounds = (
            std::ops::Bound::Included(from),
            std::ops::Bound::Excluded(to),
        );
        // Every pending delete in the range can hide at most one row of the base.
        let pending_deletes = self
            .pending
            .range::<[u8], _>(bounds)
            .filter(|(_, value)| value.is_none())
            .count();
        let base_limit = limit.saturating_add(pending_deletes);
        let mut base_rows = self.base.scan(from, to, base_limit)?.into_iter().peekable();
        let mut pending_rows = self.pending.range::<[u8], _>(bounds).peekable();
        let mut rows = Rows::new();
        while rows.len() < limit {
            match (base_rows.peek(), pending_rows.peek()) {
                (Some((base_key, _)), Some((pending_key, _))) if base_key < *pending_key => {
                    rows.extend(base_rows.next())
                }
                (_, Some((pending_key, _))) => {
                    base_rows.next_if(|(base_key, _)| base_key == *pending_key);
                    let Some((key, value)) = pending_rows.next() else {
                        break;
                    };
                    rows.extend(value.as_ref().map(|value| (key.clone(), value.clone())));
                }
                (Some(_), None) => rows.extend(base_rows.next()),
                (None, None) => break,
            }
        }
        Ok(rows)
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, ViewError> {
        if from >= to {
            return Ok(None);
        }
        let bounds = (
            std::ops::Bound::Included(from),
            std::ops::Bound::Excluded(to),
        );
        let pending_row = self
            .pending
            .range::<[u8], _>(bounds)
            .rev()
            .find(|(_, value)| value.is_some());
        let mut end = to.to_vec();
        // Each iteration skips one key that has a pending change, so the number of pending changes
        // bounds the loop.
        let base_row = loop {
            match self.base.last(from, &end)? {
                Some((key, _)) if self.pending.contains_key(&key) => end = key,
                found => break found,
            }
        };
        let pending_row = pending_row
            .and_then(|(key, value)| value.as_ref().map(|value| (key.clone(), value.clone())));
        Ok(match (pending_row, base_row) {
            (Some(from_pending), Some(from_base)) => Some(if from_pending.0 > from_base.0 {
                from_pending
            } else {
                from_base
            }),
            (from_pending, from_base) => from_pending.or(from_base),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    type State = BTreeMap<Vec<u8>, Vec<u8>>;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        proptest::collection::vec(0..3_u8, 0..3)
    }

    proptest! {
        #[test]
        fn overlay_reads_as_if_its_changes_were_written(
            base in proptest::collection::btree_map(key(), key(), 0..8),
            changes in proptest::collection::vec((key(), proptest::option::of(key())), 0..8),
            from in key(), to in key(), limit in 0..6_usize,
        ) {
            let mut written: State = base.clone();
            let mut overlay = Overlay::new(&base);
            for (key, value) in changes {
                prop_assert_eq!(overlay.get(&key), View::get(&written, &key));
                match value {
                    Some(value) => {
                        written.insert(key.clone(), value.clone());
                        overlay.put(key, value);
                    }
                    None => {
                        written.remove(&key);
                        overlay.delete(key);
                    }
                }
            }
            prop_assert_eq!(overlay.get(&from), View::get(&written, &from));
            prop_assert_eq!(overlay.scan(&from, &to, limit), written.scan(&from, &to, limit));
            prop_assert_eq!(overlay.last(&from, &to), View::last(&written, &from, &to));
            let mut stored = base.clone();
            for change in overlay.into_batch().changes {
                match change {
                    pacsvault_model::batch::Change::Put(key, value) => drop(stored.insert(key, value)),
                    pacsvault_model::batch::Change::Delete(key) => drop(stored.remove(&key)),
                    pacsvault_model::batch::Change::DeleteRange(..) => unreachable!("overlays never delete ranges"),
                }
            }
            prop_assert_eq!(stored, written);
        }
    }
}
