//! Tables whose rows are soon deleted again, and that are read from the front.
//!
//! An LSM tree keeps a deleted row as a tombstone until it is compacted, and a scan visits every
//! tombstone in its range. A scan from the start of such a table would take longer with every row
//! that was ever consumed. The rows of a [`Queue`] are therefore ordered by a *position*, such as a
//! time or a log index, and one further row lists the *spans* of positions that are in use. Readers
//! scan only those spans.
//!
//! A single head cursor would stop at the first row that cannot be processed. With several spans,
//! such a row stays behind in its own span while the others advance.
//!
//! # Invariants
//!
//! - The spans are sorted and disjoint, and contain every row. They never affect the result of a
//!   scan, so the state digest does not cover them.
//! - After [`trim`], which ends every log entry, each span begins with a row.

use pacsvault_model::{
    catalog::{Error, View, view::Rows},
    ids::ObjectScope,
    wire::required,
};

use crate::{
    keys,
    overlay::Overlay,
    tables::{Table, parse_scope, scope_prefix},
};

/// The most spans of one queue. Reading a span takes one seek.
const SPANS_MAX: usize = 8;

/// A study or bucket in a queue, and its position.
pub type QueuedScope = (ObjectScope, u64);

/// An inclusive range of positions.
#[derive(Clone, Copy)]
struct Span {
    first: u64,
    last: u64,
}

/// The rows whose keys consist of a prefix, a position (u64) and any suffix. A write ID begins with
/// its time, so it can serve as both position and suffix.
pub(crate) struct Queue {
    prefix: Vec<u8>,
    is_derived: bool,
}

impl Queue {
    pub fn new(prefix: Vec<u8>) -> Self {
        Self {
            prefix,
            is_derived: false,
        }
    }

    pub fn of(table: Table) -> Self {
        Self::new(table.key(&[]))
    }

    /// Returns a queue within a derived table. Its spans are stored under `prefix` itself, so that a
    /// rebuild clears them.
    pub fn derived(prefix: Vec<u8>) -> Self {
        Self {
            prefix,
            is_derived: true,
        }
    }

    /// Returns the queues within `table` that have rows, in key order.
    pub fn all_in(view: &dyn View, table: Table) -> Result<Vec<Self>, Error> {
        let (from, to) = keys::prefix_range(Self::of(table).spans_key());
        let table_bytes = Table::QueueSpans.key(&[]).len();
        let rows = view.scan(&from, &to, usize::MAX)?;
        Ok(rows
            .iter()
            .map(|(key, _)| Self::new(key[table_bytes..].to_vec()))
            .collect())
    }

    pub fn key(&self, position: u64, suffix: &[u8]) -> Vec<u8> {
        [&self.prefix, &position.to_be_bytes()[..], suffix].concat()
    }

    pub fn scope_key(&self, position: u64, scope: &ObjectScope) -> Vec<u8> {
        self.key(position, &scope_prefix(scope))
    }

    /// Returns the position and the suffix of a key.
    pub fn split<'a>(&self, key: &'a [u8]) -> Result<(u64, &'a [u8]), Error> {
        let fields = key
            .strip_prefix(&self.prefix[..])
            .and_then(<[u8]>::split_first_chunk);
        let (position, suffix) = required("queue position", fields)?;
        Ok((u64::from_be_bytes(*position), suffix))
    }

    /// Adds or replaces a row, at any position.
    pub fn put(
        &self,
        overlay: &mut Overlay<'_>,
        key: Vec<u8>,
        value: Vec<u8>,
    ) -> Result<(), Error> {
        let (position, _) = self.split(&key)?;
        if self.is_derived {
            overlay.put_outside_digest(key, value);
        } else {
            overlay.put(key, value);
        }
        let mut spans = self.spans(overlay)?;
        let index = spans.partition_point(|span| span.last < position);
        if spans.get(index).is_some_and(|span| span.first <= position) {
            return Ok(());
        }
        spans.insert(
            index,
            Span {
                first: position,
                last: position,
            },
        );
        // Merging the narrowest pair keeps a span whose first row is stuck from growing forever.
        let merged_width = |right: &usize| spans[*right].last - spans[right - 1].first;
        if spans.len() > SPANS_MAX
            && let Some(right) = (1..spans.len()).min_by_key(merged_width)
        {
            spans[right - 1].last = spans.remove(right).last;
        }
        self.store_spans(overlay, &spans);
        Ok(())
    }

    pub fn delete(&self, overlay: &mut Overlay<'_>, key: Vec<u8>) -> Result<(), Error> {
        let (position, _) = self.split(&key)?;
        if self.is_derived {
            overlay.delete_outside_digest(key);
        } else {
            overlay.delete(key);
        }
        let queue = (self.prefix.clone(), self.is_derived);
        overlay.dequeued.entry(queue).or_default().insert(position);
        Ok(())
    }

    /// Returns the position of the first row. A deleted row counts until the next [`trim`].
    pub fn head(&self, view: &dyn View) -> Result<Option<u64>, Error> {
        Ok(self.spans(view)?.first().map(|span| span.first))
    }

    /// Returns a position that follows all rows.
    pub fn end(&self, view: &dyn View) -> Result<u64, Error> {
        Ok(self
            .spans(view)?
            .last()
            .map_or(0, |span| span.last.saturating_add(1)))
    }

    /// Returns the first `limit` rows whose position is at most `through`.
    pub fn front(&self, view: &dyn View, through: u64, limit: usize) -> Result<Rows, Error> {
        self.scan(view, None, through, limit)
    }

    /// Like [`Queue::front`], but continues after the key `after`.
    pub fn scan(
        &self,
        view: &dyn View,
        after: Option<Vec<u8>>,
        through: u64,
        limit: usize,
    ) -> Result<Rows, Error> {
        let mut from = after.map(keys::after).unwrap_or_default();
        let end_of = |span: &Span| keys::prefix_range(self.key(span.last.min(through), &[])).1;
        let mut rows = Rows::new();
        // The view can change between reads. Reading the spans again each time ensures that a row
        // which moves to a later position is not missed.
        while rows.len() < limit
            && let Some(span) = self
                .spans(view)?
                .into_iter()
                .find(|span| from < end_of(span))
            && span.first <= through
        {
            let start = from.max(self.key(span.first, &[]));
            from = end_of(&span);
            rows.extend(view.scan(&start, &from, limit - rows.len())?);
        }
        Ok(rows)
    }

    /// Like [`Queue::scan`], for a queue of [`Queue::scope_key`] rows.
    pub fn scopes(
        &self,
        view: &dyn View,
        after: Option<Vec<u8>>,
        through: u64,
        limit: usize,
    ) -> Result<Vec<QueuedScope>, Error> {
        let mut scopes = Vec::new();
        for (key, _) in self.scan(view, after, through, limit)? {
            let (position, scope) = self.split(&key)?;
            scopes.push((parse_scope(scope)?, position));
        }
        Ok(scopes)
    }

    fn spans_key(&self) -> Vec<u8> {
        if self.is_derived {
            self.prefix.clone()
        } else {
            Table::QueueSpans.key(&[&self.prefix])
        }
    }

    fn spans(&self, view: &dyn View) -> Result<Vec<Span>, Error> {
        let value = view.get(&self.spans_key())?.unwrap_or_default();
        let (positions, _) = value.as_chunks::<8>();
        let (pairs, _) = positions.as_chunks::<2>();
        let spans = pairs.iter().map(|[first, last]| Span {
            first: u64::from_be_bytes(*first),
            last: u64::from_be_bytes(*last),
        });
        Ok(spans.collect())
    }

    fn store_spans(&self, overlay: &mut Overlay<'_>, spans: &[Span]) {
        if spans.is_empty() {
            overlay.delete_outside_digest(self.spans_key());
        } else {
            let positions = spans.iter().flat_map(|span| [span.first, span.last]);
            overlay.put_outside_digest(
                self.spans_key(),
                positions.flat_map(u64::to_be_bytes).collect(),
            );
        }
    }
}

/// Advances or removes the spans whose first row has been deleted. Doing so after each deletion would
/// take quadratic time, because many rows can share a position.
pub(crate) fn trim(overlay: &mut Overlay<'_>) -> Result<(), Error> {
    for ((prefix, is_derived), positions) in std::mem::take(&mut overlay.dequeued) {
        let queue = Queue { prefix, is_derived };
        let mut spans = Vec::new();
        for mut span in queue.spans(overlay)? {
            if positions.contains(&span.first) {
                let (_, to) = keys::prefix_range(queue.key(span.last, &[]));
                let Some((key, _)) = overlay.scan(&queue.key(span.first, &[]), &to, 1)?.pop()
                else {
                    continue;
                };
                span.first = queue.split(&key)?.0;
            }
            spans.push(span);
        }
        queue.store_spans(overlay, &spans);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    type State = BTreeMap<Vec<u8>, Vec<u8>>;

    proptest! {
        #[test]
        fn queue_reads_like_an_ordered_set(
            changes in proptest::collection::vec((0..24_u64, 0..2_u8, any::<[bool; 2]>()), 0..120),
            after in proptest::option::of((0..24_u64, 0..2_u8)), through in 0..30_u64, limit in 0..30_usize,
        ) {
            let state = State::new();
            let overlay = &mut Overlay::new(&state);
            let queue = Queue::of(Table::PurgeQueue);
            let key = |row: (u64, u8)| queue.key(row.0, &[row.1]);
            let mut model = BTreeSet::new();
            for (position, suffix, [is_put, ends_entry]) in changes {
                let row = (position, suffix);
                if is_put {
                    model.insert(row);
                    queue.put(overlay, key(row), Vec::new())?;
                } else {
                    model.remove(&row);
                    queue.delete(overlay, key(row))?;
                }
                if ends_entry {
                    trim(overlay)?;
                    prop_assert_eq!(queue.head(overlay)?, model.first().map(|row| row.0));
                }
            }
            let selected = model.iter().filter(|row| Some(**row) > after && row.0 <= through);
            let expected: Rows = selected.take(limit).map(|row| (key(*row), Vec::new())).collect();
            prop_assert_eq!(queue.scan(overlay, after.map(key), through, limit)?, expected);
        }
    }

    #[test]
    fn stuck_rows_do_not_keep_later_tombstones_in_the_spans() -> Result<(), Error> {
        const BACKLOG: u64 = 50;
        for stuck_count in [0, 1, 30] {
            let state = State::new();
            let overlay = &mut Overlay::new(&state);
            let queue = Queue::of(Table::PurgeQueue);
            let is_consumed =
                |position: &u64| !position.is_multiple_of(10) || position / 10 >= stuck_count;
            for position in 0..1_000 {
                queue.put(overlay, queue.key(position, &[]), Vec::new())?;
                if let Some(oldest) = position.checked_sub(BACKLOG).filter(is_consumed) {
                    queue.delete(overlay, queue.key(oldest, &[]))?;
                }
                trim(overlay)?;
            }
            let width: u64 = queue
                .spans(overlay)?
                .iter()
                .map(|span| span.last - span.first + 1)
                .sum();
            assert!(
                width <= BACKLOG + 20 * stuck_count,
                "{width} positions for {stuck_count} stuck rows"
            );
        }
        Ok(())
    }
}
