//! The change feed of a bucket, with which a backup finds the changed objects without listing the
//! others.
//!
//! # Invariants
//!
//! - Every object that was ever changed has one row, at the position of its last change. The parts
//!   of multipart uploads have none. A row only moves forward, so a reader that follows its cursor
//!   misses no change.
//! - A position begins with the catalog time, because log indexes start again when the catalog is
//!   rebuilt. A cursor from before the rebuild requires a full listing.
//! - A cursor whose change was lost in an unsafe recovery of the quorum also requires a full
//!   listing. The recovered cluster continues in a new term, so such a cursor is outside the span
//!   of positions that is recorded for each term.

use pacsvault_model::{
    catalog::{Error, View, buckets::RESERVED_PREFIX},
    ids::{ObjectKey, ObjectScope},
    limits::LIST_ROWS_MAX,
    wire::{copy_bytes, v1},
};

use crate::{
    keys,
    objects::is_protected,
    state::state,
    tables::{Table, scan_prefix, scope_prefix},
    txn::Txn,
};

/// The length of the time and the log index that precede the name in a row key.
const POSITION_BYTES: usize = 16;

/// Records that the versions of `key` have changed. `before` and `after` are its current versions.
pub(crate) fn record(
    txn: &mut Txn<'_, '_>,
    key: &ObjectKey,
    before: Option<&v1::StoredVersion>,
    after: Option<&v1::StoredVersion>,
) -> Result<(), Error> {
    let Some(name) = key.object_name().map(|name| name.as_str()) else {
        return Ok(());
    };
    if name.starts_with(RESERVED_PREFIX) && !before.into_iter().chain(after).any(is_protected) {
        return Ok(());
    }
    let bucket = scope_prefix(&ObjectScope::containing(key));
    let feed_row = |position: &[u8]| Table::ObjectChange.key(&[&bucket, position, name.as_bytes()]);
    let last_change_row = Table::LastObjectChange.key(&[&keys::object_name(key)]);
    if let Some(previous) = txn.overlay.get(&last_change_row)? {
        txn.overlay.delete(feed_row(&previous));
    }
    let position = [
        txn.context.time.0.to_be_bytes(),
        txn.context.index.0.to_be_bytes(),
    ]
    .concat();
    txn.overlay.put(feed_row(&position), Vec::new());
    let span_row = Table::ObjectChangeSpan.key(&[&bucket, &txn.context.term.0.to_be_bytes()]);
    let mut span = txn
        .overlay
        .get(&span_row)?
        .unwrap_or_else(|| position.clone());
    span.truncate(POSITION_BYTES);
    span.extend_from_slice(&position);
    txn.overlay.put(span_row, span);
    txn.overlay.put(last_change_row, position);
    Ok(())
}

/// Returns one page of the objects in `bucket` that have changed after `cursor`.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn list(
    view: &dyn View,
    bucket: &ObjectScope,
    cursor: &[u8],
) -> Result<v1::ListChangedObjectsResponse, Error> {
    let (start, end) = keys::prefix_range(Table::ObjectChange.scope_key(bucket));
    let cursor_millis = cursor
        .first_chunk()
        .map_or(0, |time| u64::from_be_bytes(*time));
    if cursor_millis <= state(view)?.history_millis || !is_in_history(view, bucket, cursor)? {
        let latest = view
            .last(&start, &end)?
            .map(|(row, _)| row[start.len()..].to_vec())
            .unwrap_or_default();
        return Ok(v1::ListChangedObjectsResponse {
            cursor: latest.into(),
            needs_full_listing: true,
            ..Default::default()
        });
    }
    let from = keys::after([start.as_slice(), cursor].concat());
    let rows = view.scan(&from, &end, LIST_ROWS_MAX)?;
    let names = rows
        .iter()
        .filter_map(|(row, _)| row.get(start.len() + POSITION_BYTES..))
        .map(|name| String::from_utf8_lossy(name).into_owned());
    Ok(v1::ListChangedObjectsResponse {
        names: names.collect(),
        cursor: copy_bytes(rows.last().map_or(cursor, |(row, _)| &row[start.len()..])),
        truncated: rows.len() == LIST_ROWS_MAX,
        needs_full_listing: false,
    })
}

/// Returns whether this catalog has applied the change at which `cursor` points.
fn is_in_history(view: &dyn View, bucket: &ObjectScope, cursor: &[u8]) -> Result<bool, Error> {
    let Some(position) = cursor.get(..POSITION_BYTES) else {
        return Ok(false);
    };
    let spans = scan_prefix(view, Table::ObjectChangeSpan.scope_key(bucket), usize::MAX)?;
    Ok(spans
        .iter()
        .filter_map(|(_, span)| span.split_at_checked(POSITION_BYTES))
        .any(|(first, last)| first <= position && position <= last))
}
