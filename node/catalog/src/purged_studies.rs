//! Replaces the records of a study whose versions have all been purged with one record.
//!
//! That record is a deleted object, which has the highest version number in the study and the time of
//! its last deletion. The attributes that the instances shared remain, so that an erasure still finds
//! the study by its patient.
//!
//! # Invariants
//!
//! A write is forgotten only after its write window. It cannot be committed again, and any remaining
//! shards are collected as orphans.

use pacsvault_model::{
    catalog::{Error, View, trash::VERSIONS_PER_COMMAND_MAX},
    ids::{LogIndex, ObjectScope, WallMillis, WriteId},
    limits::WRITE_WINDOW_MILLIS,
    wire::{encode_framed, parse_fixed, required, v1},
};

use crate::{
    keys, objects, pending_packs,
    queue::Queue,
    tables::{Table, delete_prefix, scan_prefix, scope_prefix},
    txn::Txn,
    versions::open_pack_table::OpenPackTable,
};

/// How long the records remain. Without them, a node collects shards only while all members are up.
const DELAY_MILLIS: u64 = 7 * 86_400_000;

/// Records that versions of `scope` have been purged, which may have been its last ones.
pub(crate) fn schedule(txn: &mut Txn<'_, '_>, scope: &ObjectScope) -> Result<(), Error> {
    if scope.study().is_some() {
        let due_millis = txn.context.time.0.saturating_add(DELAY_MILLIS);
        let queue = Queue::of(Table::CompactionQueue);
        queue.put(txn.overlay, queue.scope_key(due_millis, scope), Vec::new())?;
    }
    Ok(())
}

/// Returns the catalog time at which the next study is examined.
pub fn next_due(view: &dyn View) -> Result<Option<WallMillis>, Error> {
    Ok(Queue::of(Table::CompactionQueue)
        .head(view)?
        .map(WallMillis))
}

/// Compacts a bounded number of the studies that are due.
pub(crate) fn tick(txn: &mut Txn<'_, '_>, open_packs: &OpenPackTable) -> Result<(), Error> {
    let mut examined = 0;
    let queue = Queue::of(Table::CompactionQueue);
    let now = txn.context.time;
    for (study, due_millis) in queue.scopes(txn.overlay, None, now.0, VERSIONS_PER_COMMAND_MAX)? {
        if examined >= VERSIONS_PER_COMMAND_MAX {
            break;
        }
        queue.delete(txn.overlay, queue.scope_key(due_millis, &study))?;
        examined += 1;
        if objects::object_count(txn.overlay, &study)? == 0
            && open_packs.check_none_in(&study).is_ok()
        {
            examined += compact(txn, &study)?;
        }
    }
    Ok(())
}

/// Returns the number of records that were examined.
fn compact(txn: &mut Txn<'_, '_>, study: &ObjectScope) -> Result<usize, Error> {
    let overlay = &mut *txn.overlay;
    let records = objects::all_records(overlay, study)?;
    let mut write_rows = Vec::new();
    for (_, record) in &records {
        let write_id = WriteId(parse_fixed(
            "write_id",
            &required("commit", record.commit.as_ref())?.write_id,
        )?);
        let is_closed = write_id.time().0.saturating_add(WRITE_WINDOW_MILLIS) < txn.context.time.0;
        // The purge of such a record schedules the study again.
        let Some(deletion) = record.deleted.as_ref().filter(|_| is_closed) else {
            return Ok(records.len());
        };
        write_rows.extend([
            keys::write(write_id),
            keys::replaced(write_id),
            keys::tombstone(LogIndex(deletion.index), write_id),
        ]);
    }
    let prefix = scope_prefix(study);
    let name = required("study", keys::purged_name(&prefix))?;
    let earlier = objects::read_object(overlay, &name)?.unwrap_or_default();
    let highest_version = records
        .iter()
        .map(|(_, record)| record.version)
        .fold(earlier.highest_version, u32::max);
    let timeline = scan_prefix(overlay, Table::Timeline.scope_key(study), usize::MAX)?;
    let deleted_at = timeline
        .iter()
        .filter_map(|(row, _)| row.last_chunk::<8>())
        .max();

    write_rows.into_iter().for_each(|row| overlay.delete(row));
    for rows in [
        keys::object(&prefix),
        keys::versions(&prefix).0,
        keys::member_chunk(&prefix),
    ] {
        delete_prefix(overlay, rows)?;
    }
    for table in [
        Table::Timeline,
        Table::Replaced,
        Table::InstanceUid,
        Table::Delivery,
    ] {
        delete_prefix(overlay, table.scope_key(study))?;
    }
    overlay.put(
        keys::object(&name),
        encode_framed(&v1::ObjectRecord {
            highest_version,
            current: None,
        }),
    );
    if let Some(time) = deleted_at {
        overlay.put(
            Table::Timeline.key(&[&name, time]),
            highest_version.to_be_bytes().to_vec(),
        );
    }
    // A pending pack refers to the records of its members.
    pending_packs::discard_study(txn, study)?;
    Ok(records.len())
}
