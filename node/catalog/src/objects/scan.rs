//! Scans of objects in key order, which merge object rows with the entries of member chunks.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{Error, View, view::Row},
    wire::{decode_framed, v1},
};

use super::chunks::{self, ChunkEntry};
use crate::keys;

/// The number of object rows that are read per scan.
pub(crate) const SCAN_ROWS: usize = 128;

enum StoredObject {
    Row(Vec<u8>),
    Entry(ChunkEntry),
}

/// Calls `visit` with the name and record of each object in a range of object keys until it returns
/// `false`. Returns the key at which that happened, or `None` if the range was exhausted.
pub(crate) fn visit_objects(
    view: &dyn View,
    range: keys::Range,
    visit: impl FnMut(&[u8], v1::ObjectRecord) -> Result<bool, Error>,
) -> Result<Option<Vec<u8>>, Error> {
    scan(view, range, SCAN_ROWS, visit)
}

/// Like [`visit_objects`], but reads `scan_rows` object rows at a time.
pub(crate) fn scan(
    view: &dyn View,
    range: keys::Range,
    scan_rows: usize,
    mut visit: impl FnMut(&[u8], v1::ObjectRecord) -> Result<bool, Error>,
) -> Result<Option<Vec<u8>>, Error> {
    let (mut from, to) = range;
    while from < to {
        // Packing leaves a tombstone for each object row. Without this bound, the scan for one chunk
        // would visit those of all later chunks.
        let bound = next_chunk(view, &from)?
            .map_or_else(|| to.clone(), |(row, _)| chunk_end(&row).min(to.clone()));
        // Object rows must be read before the entries of chunks (see `super::chunks`).
        let rows = view.scan(&from, &bound, scan_rows)?;
        let mut end = match rows.get(scan_rows - 1) {
            // A bucket can have millions of packs, which one seek skips.
            Some((last, _)) if keys::is_pack_name(&last[1..]) => {
                keys::packs(&last[1..]).1.min(to.clone())
            }
            Some((last, _)) => keys::after(last.clone()),
            None => bound,
        };
        let mut objects = read_next_chunk(view, &from, &mut end)?;
        for (key, value) in rows {
            if key < end && !keys::is_pack_name(&key[1..]) {
                objects.insert(key, StoredObject::Row(value));
            }
        }
        for (key, stored) in objects {
            let name = &key[1..];
            let object = match stored {
                StoredObject::Row(value) => decode_framed("object record", &value)?,
                StoredObject::Entry(entry) => entry.to_object(keys::collection_prefix(name)),
            };
            if !visit(name, object)? {
                return Ok(Some(key));
            }
        }
        from = end;
    }
    Ok(None)
}

/// Returns the entries in `from..end` of the first chunk that can have any, by object key. If that
/// chunk ends earlier, `end` is lowered to its end.
fn read_next_chunk(
    view: &dyn View,
    from: &[u8],
    end: &mut Vec<u8>,
) -> Result<BTreeMap<Vec<u8>, StoredObject>, Error> {
    let Some((row, value)) = next_chunk(view, from)? else {
        return Ok(BTreeMap::new());
    };
    let study = keys::collection_prefix(&row[1..]);
    if keys::object(study) >= *end {
        return Ok(BTreeMap::new());
    }
    *end = chunk_end(&row).min(end.clone());
    Ok(chunks::decode(&value)?
        .into_iter()
        .map(|entry| (keys::object(&entry.name(study)), StoredObject::Entry(entry)))
        .filter(|(key, _)| from <= key.as_slice() && key.as_slice() < end.as_slice())
        .collect())
}

/// Returns the first chunk that can have an entry at or after the object key `from`.
fn next_chunk(view: &dyn View, from: &[u8]) -> Result<Option<Row>, Error> {
    let (_, table_end) = keys::all_member_chunks();
    Ok(view
        .scan(&keys::member_chunk(&from[1..]), &table_end, 1)?
        .pop())
}

/// Returns the object key that follows the last entry of the chunk in `row`.
fn chunk_end(row: &[u8]) -> Vec<u8> {
    keys::after(keys::object(&row[1..]))
}
