//! Released writes: loose writes whose content has moved into a pack or was sent again after its
//! loss, packs without live members, and pending packs that were discarded.
//!
//! # Invariants
//!
//! - A released write stays recorded as deleted until its write window has closed. The record
//!   answers retries of the commit and authorizes garbage collection.
//! - After that, no row refers to the write. It cannot be committed again, and any remaining shards
//!   are collected as orphans.

use pacsvault_model::{
    catalog::{Error, View},
    ids::{LogIndex, ObjectKey, ObjectScope, WallMillis, WriteId},
    limits::WRITE_WINDOW_MILLIS,
    pack::{MEMBERS_MAX, is_pack_key},
    wire::{decode_framed, encode_framed, parse, parse_fixed, required, v1},
};

use crate::{
    keys,
    objects::{self, members::PACK_VERSION},
    overlay::Overlay,
    queue::Queue,
    tables::{Table, scan_messages, scope_prefix},
    txn::Txn,
};

/// One command stops removing expired writes at this number. It is more than an activation can
/// release, so expiry keeps up with packing.
const EXPIRED_WRITES_MAX: usize = 2 * MEMBERS_MAX;
/// The most queue rows that one command removes.
const EXPIRED_ROWS_MAX: usize = 64;

/// Records writes as released. `records` are either loose writes of one study or a single pack. The
/// caller must remove their stripes from the indexes.
pub(crate) fn record(txn: &mut Txn<'_, '_>, records: Vec<v1::StoredVersion>) -> Result<(), Error> {
    let Some(first) = records.first() else {
        return Ok(());
    };
    let first = required("commit", first.commit.as_ref())?;
    let key: ObjectKey = parse("key", first.key.clone())?;
    let queue_row = Table::Released.key(&[&txn.context.index.0.to_be_bytes(), &first.write_id]);
    let study = ObjectScope::containing(&key);
    let mut write_ids = Vec::new();
    let mut latest = txn.context.time;
    for mut record in records {
        let commit = required("commit", record.commit.as_ref())?;
        let write_id = WriteId(parse_fixed("write_id", &commit.write_id)?);
        record.deleted = Some(txn.context.deletion());
        txn.overlay.put(
            keys::write(write_id),
            encode_framed(&v1::WriteRecord::default()),
        );
        txn.overlay
            .put(keys::replaced(write_id), encode_framed(&record));
        objects::index_replaced(txn.overlay, &study, write_id);
        write_ids.extend_from_slice(&write_id.0);
        latest = latest.max(write_id.time());
    }
    let pack_name = is_pack_key(&key).then(|| keys::object_name(&key));
    let released = v1::ReleasedWritesRecord {
        study: scope_prefix(&study).into(),
        write_ids: write_ids.into(),
        expires_millis: latest.0.saturating_add(WRITE_WINDOW_MILLIS + 1),
        pack: pack_name.unwrap_or_default().into(),
    };
    Queue::of(Table::Released).put(txn.overlay, queue_row, encode_framed(&released))
}

fn write_ids(released: &v1::ReleasedWritesRecord) -> impl Iterator<Item = WriteId> {
    let (ids, _) = released.write_ids.as_chunks::<16>();
    ids.iter().copied().map(WriteId)
}

/// Returns the writes that the entries after `after` have released, in log order. The result covers
/// at most `limit` entries, and each of them completely.
pub fn released_after(
    view: &dyn View,
    mut after: LogIndex,
    limit: usize,
) -> Result<Vec<(LogIndex, Vec<WriteId>)>, Error> {
    let queue = Queue::of(Table::Released);
    let mut entries = Vec::new();
    while entries.len() < limit {
        let next_entry = queue.key(after.0.saturating_add(1), &[]);
        let Some((row, _)) = queue.scan(view, Some(next_entry), u64::MAX, 1)?.pop() else {
            break;
        };
        after = LogIndex(queue.split(&row)?.0);
        let records: Vec<v1::ReleasedWritesRecord> =
            scan_messages(view, queue.key(after.0, &[]), usize::MAX)?;
        entries.push((after, records.iter().flat_map(write_ids).collect()));
    }
    Ok(entries)
}

/// Returns the time at which the rows of the oldest released writes can be removed.
pub fn next_expiry(view: &dyn View) -> Result<Option<WallMillis>, Error> {
    let Some((_, value)) = Queue::of(Table::Released).front(view, u64::MAX, 1)?.pop() else {
        return Ok(None);
    };
    let oldest: v1::ReleasedWritesRecord = decode_framed("released writes", &value)?;
    Ok(Some(WallMillis(oldest.expires_millis)))
}

/// Removes the rows of a bounded number of released writes whose write window has closed.
pub(crate) fn remove_expired(overlay: &mut Overlay<'_>, now: WallMillis) -> Result<(), Error> {
    if next_expiry(overlay)?.is_none_or(|expiry| expiry > now) {
        return Ok(());
    }
    let mut removed = 0;
    let queue = Queue::of(Table::Released);
    for (row, value) in queue.front(overlay, u64::MAX, EXPIRED_ROWS_MAX)? {
        let released: v1::ReleasedWritesRecord = decode_framed("released writes", &value)?;
        if released.expires_millis > now.0 || removed >= EXPIRED_WRITES_MAX {
            break;
        }
        for write_id in write_ids(&released) {
            overlay.delete(keys::write(write_id));
            overlay.delete(keys::replaced(write_id));
            overlay.delete(Table::Replaced.key(&[&released.study, &write_id.0]));
            removed += 1;
        }
        if !released.pack.is_empty() {
            overlay.delete(keys::version(&released.pack, PACK_VERSION));
        }
        queue.delete(overlay, row)?;
    }
    Ok(())
}
