//! Read access to the ordered key-value state of the catalog.

use std::collections::BTreeMap;

pub use crate::error::ViewError;

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);

/// Rows in ascending key order.
pub type Rows = Vec<Row>;

/// Read access to an ordered key-value store.
pub trait View: Send + Sync {
    /// Returns the value of `key`, if it exists.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError>;
    /// Returns at most `limit` rows with `from <= key < to`, in ascending order.
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, ViewError>;
    /// Returns the last row with `from <= key < to`.
    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, ViewError>;
}

/// An in-memory store for tests, benchmarks and small data sets.
impl View for BTreeMap<Vec<u8>, Vec<u8>> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        Ok(BTreeMap::get(self, key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, ViewError> {
        if from >= to {
            return Ok(Rows::new());
        }
        let rows = self.range::<[u8], _>((
            std::ops::Bound::Included(from),
            std::ops::Bound::Excluded(to),
        ));
        Ok(rows
            .take(limit)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect())
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, ViewError> {
        if from >= to {
            return Ok(None);
        }
        let mut rows = self.range::<[u8], _>((
            std::ops::Bound::Included(from),
            std::ops::Bound::Excluded(to),
        ));
        Ok(rows
            .next_back()
            .map(|(key, value)| (key.clone(), value.clone())))
    }
}
