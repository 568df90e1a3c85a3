//! The change feeds with which a backup finds what has changed without listing the rest. Each bucket
//! has a feed of its objects, and each tenant has one that `crate::backup::changes` defines.
//!
//! # Invariants
//!
//! - Every name that was ever changed has one row, at the position of its last change. The parts
//!   of multipart uploads have none. A row only moves forward, so a reader that follows its cursor
//!   misses no change.
//! - The names of a feed are numbered in the order of their first change, and keep their numbers.
//! - A position begins with the catalog time, because log indexes start again when the catalog is
//!   rebuilt. A cursor from before the rebuild requires a full listing.
//! - A cursor whose change was lost in an unsafe recovery of the quorum also requires a full
//!   listing. The recovered cluster continues in a new term, so such a cursor is outside the span
//!   of positions that is recorded for each term.

use pacsvault_model::{
    catalog::{Error, View, buckets::RESERVED_PREFIX},
    ids::{LogIndex, ObjectKey, ObjectScope, Term, WallMillis},
    limits::LIST_ROWS_MAX,
    wire::{copy_bytes, parse_fixed, v1},
};

use crate::{
    keys,
    objects::is_protected,
    overlay::Overlay,
    state::state,
    tables::{Table, scan_prefix, scope_prefix},
    txn::Txn,
};

/// The length of the time and the log index that precede the name in a row key.
const POSITION_BYTES: usize = 16;

/// The log entry that makes a change.
#[derive(Clone, Copy)]
pub(crate) struct Position {
    pub time: WallMillis,
    pub index: LogIndex,
    pub term: Term,
}

/// One row of a feed.
pub(crate) struct Change {
    pub name: Vec<u8>,
    pub number: u64,
    /// The cursor that follows the row: the start of the catalog's history, the position and the name.
    pub cursor: Vec<u8>,
}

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
    let at = Position {
        time: txn.context.time,
        index: txn.context.index,
        term: txn.context.term,
    };
    append(txn.overlay, &bucket, name.as_bytes(), at)
}

/// Moves `name` to the end of `feed`.
pub(crate) fn append(
    overlay: &mut Overlay<'_>,
    feed: &[u8],
    name: &[u8],
    at: Position,
) -> Result<(), Error> {
    let feed_row = |position: &[u8]| Table::ObjectChange.key(&[feed, position, name]);
    let last_change_row = Table::LastObjectChange.key(&[feed, name]);
    let number = if let Some(mut previous) = overlay.get(&last_change_row)? {
        let number = previous.split_off(POSITION_BYTES.min(previous.len()));
        overlay.delete(feed_row(&previous));
        number
    } else {
        let count_row = Table::LastObjectChange.key(&[feed]);
        let count = overlay.get(&count_row)?.unwrap_or_else(|| vec![0; 8]);
        let next = u64::from_be_bytes(parse_fixed("count", &count)?) + 1;
        overlay.put(count_row, next.to_be_bytes().to_vec());
        count
    };
    let position = [at.time.0.to_be_bytes(), at.index.0.to_be_bytes()].concat();
    overlay.put(feed_row(&position), number.clone());
    let span_row = Table::ObjectChangeSpan.key(&[feed, &at.term.0.to_be_bytes()]);
    let mut span = overlay.get(&span_row)?.unwrap_or_else(|| position.clone());
    span.truncate(POSITION_BYTES);
    span.extend_from_slice(&position);
    overlay.put(span_row, span);
    overlay.put(last_change_row, [position, number].concat());
    Ok(())
}

/// Returns one page of the objects in `bucket` that have changed after `cursor`, which is empty at the
/// start of the feed. Without a cursor, returns only the one that follows the latest change.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn list(
    view: &dyn View,
    bucket: &ObjectScope,
    cursor: Option<&[u8]>,
) -> Result<v1::ListChangedObjectsResponse, Error> {
    let feed = scope_prefix(bucket);
    if let Some(cursor) = cursor
        && let Some(changes) = read(view, &feed, cursor)?
    {
        let names = changes
            .iter()
            .map(|change| String::from_utf8_lossy(&change.name).into_owned());
        return Ok(v1::ListChangedObjectsResponse {
            names: names.collect(),
            numbers: changes.iter().map(|change| change.number).collect(),
            cursor: copy_bytes(changes.last().map_or(cursor, |change| &change.cursor)),
            truncated: changes.len() == LIST_ROWS_MAX,
            needs_full_listing: false,
        });
    }
    let (start, end) = keys::prefix_range(Table::ObjectChange.key(&[&feed]));
    let history = state(view)?.history_millis.to_be_bytes();
    let latest = view
        .last(&start, &end)?
        .map(|(row, _)| [&history, &row[start.len()..]].concat());
    Ok(v1::ListChangedObjectsResponse {
        cursor: latest.unwrap_or_default().into(),
        needs_full_listing: true,
        ..Default::default()
    })
}

/// Returns up to [`LIST_ROWS_MAX`] changes after `cursor`, or from the start if it is empty. Returns
/// `None` if the cursor belongs to another history.
pub(crate) fn read(
    view: &dyn View,
    feed: &[u8],
    cursor: &[u8],
) -> Result<Option<Vec<Change>>, Error> {
    let history = state(view)?.history_millis.to_be_bytes();
    let last_row = cursor.strip_prefix(&history).unwrap_or_default();
    if !cursor.is_empty() && !is_in_history(view, feed, last_row)? {
        return Ok(None);
    }
    let (start, end) = keys::prefix_range(Table::ObjectChange.key(&[feed]));
    let from = keys::after([start.as_slice(), last_row].concat());
    let rows = view.scan(&from, &end, LIST_ROWS_MAX)?;
    let changes = rows.iter().map(|(row, number)| {
        Ok(Change {
            name: row[start.len()..]
                .iter()
                .skip(POSITION_BYTES)
                .copied()
                .collect(),
            number: u64::from_be_bytes(parse_fixed("number", number)?),
            cursor: [&history, &row[start.len()..]].concat(),
        })
    });
    changes.collect::<Result<_, _>>().map(Some)
}

/// Returns whether this catalog has applied the change at which `cursor` points.
fn is_in_history(view: &dyn View, feed: &[u8], cursor: &[u8]) -> Result<bool, Error> {
    let Some(position) = cursor.get(..POSITION_BYTES) else {
        return Ok(false);
    };
    let spans = scan_prefix(view, Table::ObjectChangeSpan.key(&[feed]), usize::MAX)?;
    Ok(spans
        .iter()
        .filter_map(|(_, span)| span.split_at_checked(POSITION_BYTES))
        .any(|(first, last)| first <= position && position <= last))
}
