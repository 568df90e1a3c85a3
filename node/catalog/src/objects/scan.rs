//! Scans of objects in key order, which merge object rows with the entries of member chunks.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{Error, View},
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
        // Object rows must be read before chunks (see `super::chunks`).
        let rows = view.scan(&from, &to, scan_rows)?;
        let mut end = match rows.get(scan_rows - 1) {
            // A bucket can have millions of packs, which one seek skips.
            Some((last, _)) if keys::is_pack_name(&last[1..]) => {
                keys::packs(&last[1..]).1.min(to.clone())
            }
            Some((last, _)) => keys::after(last.clone()),
            None => to.clone(),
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
    let (_, table_end) = keys::all_member_chunks();
    let Some((row, value)) = view
        .scan(&keys::member_chunk(&from[1..]), &table_end, 1)?
        .pop()
    else {
        return Ok(BTreeMap::new());
    };
    let study = keys::collection_prefix(&row[1..]);
    if keys::object(study) >= *end {
        return Ok(BTreeMap::new());
    }
    let chunk_end = keys::after(keys::object(&row[1..]));
    if chunk_end < *end {
        *end = chunk_end;
    }
    Ok(chunks::decode(&value)?
        .into_iter()
        .map(|entry| (keys::object(&entry.name(study)), StoredObject::Entry(entry)))
        .filter(|(key, _)| from <= key.as_slice() && key.as_slice() < end.as_slice())
        .collect())
}
