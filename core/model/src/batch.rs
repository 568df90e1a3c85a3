//! Write batches for an ordered key-value store. The catalog's `apply` produces a batch, and the
//! store writes it atomically.

/// A change to one key or to a range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Sets a key to a value.
    Put(Vec<u8>, Vec<u8>),
    /// Removes a key if it exists.
    Delete(Vec<u8>),
    /// Removes all keys in the half-open range from the first key to the second.
    DeleteRange(Vec<u8>, Vec<u8>),
}

/// A sequence of changes that are applied atomically.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Batch {
    /// The changes in order. A later change overrides an earlier change to the same key.
    pub changes: Vec<Change>,
}

impl Batch {
    pub fn put(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.changes.push(Change::Put(key.into(), value.into()));
    }

    pub fn delete(&mut self, key: impl Into<Vec<u8>>) {
        self.changes.push(Change::Delete(key.into()));
    }
}
