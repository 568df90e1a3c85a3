//! Records the instances of a series in batches, so that the audit log grows with the number of
//! series and not with the number of instances.
//!
//! The first instance that a sender adds to a series has an ordinary `store` record and opens a
//! batch. The following instances are collected in temporary rows. When the batch closes, one
//! further `store` record states their number and a digest of their UIDs.
//!
//! # Invariants
//!
//! - Every write is in a record or in an open batch from the log entry that commits it.
//! - The writes of a batch have the same series, caller, addresses and certificates as a record
//!   that is already in the log. Batching therefore never hides who has written to a series.
//! - Only the first version of an instance joins a batch. A replacement has its own record.
//! - The batches of a study are closed before a deletion or an erasure is recorded for it. A
//!   `store` record that follows an erasure therefore always describes new data.

use pacsvault_model::{
    catalog::{CommittedVersion, Error, View},
    ids::{Date, Digest, ObjectScope, Uid, VersionNumber, WallMillis},
    origin::Origin,
    pack::PackMember,
    wire::{encode_framed, parse, parse_text, required, v1},
};

use crate::{
    audit::AuditEvent,
    context::CommandContext,
    queue::Queue,
    tables::{Table, read_message, scan_prefix, scope_prefix},
    txn::Txn,
};

/// How long a batch accepts instances.
const BATCH_MILLIS: u64 = 5 * 60_000;
/// The most instances in one batch, which bounds the work of closing it.
const BATCH_INSTANCES_MAX: u64 = 2_048;
/// How many expired batches are closed for each one that is opened. It is more than one so that
/// they cannot accumulate.
const CLOSED_PER_OPENING_MAX: usize = 2;
/// How many expired batches one tick of the retention clock closes.
const CLOSED_PER_TICK_MAX: usize = 256;
/// A command closes no further batch once it has recorded this many instances.
const CLOSED_INSTANCES_MAX: u64 = 8 * BATCH_INSTANCES_MAX;
/// The length of the digest that identifies the series and the sender of a batch.
const ID_BYTES: usize = 16;

/// Records that the origin of `txn` has stored `committed`.
pub(crate) fn record_store(
    txn: &mut Txn<'_, '_>,
    committed: &CommittedVersion,
) -> Result<(), Error> {
    let key = &committed.commit.key;
    if let (Some(series), Some(instance)) = (key.series(), key.instance())
        && committed.version == VersionNumber(1)
    {
        let study = ObjectScope::containing(key);
        let row = batch_key(&study, series, txn.context.origin);
        if let Some(mut batch) = read_message::<v1::AuditBatchRecord>(txn.overlay, &row)? {
            if txn.context.time.0 < batch.until_millis && batch.count < BATCH_INSTANCES_MAX {
                batch.count += 1;
                batch.last_millis = txn.context.time.0;
                txn.overlay
                    .put(instance_key(&row, instance.as_str()), Vec::new());
                txn.overlay.put(row, encode_framed(&batch));
                return Ok(());
            }
            close(txn, row.clone())?;
        }
        close_oldest(txn, CLOSED_PER_OPENING_MAX)?;
        open(txn, row, &study, series)?;
    }
    txn.record(AuditEvent::for_version("store", key, committed.version));
    Ok(())
}

/// Records that the origin of `txn` has stored `members`, which are in key order, in one write. Each
/// series has one record, like that of a closed batch.
pub(crate) fn record_pack(txn: &mut Txn<'_, '_>, study: &ObjectScope, members: &[PackMember]) {
    for members in members.chunk_by(|left, right| left.key.series() == right.key.series()) {
        let mut uids = blake3::Hasher::new();
        for instance in members.iter().filter_map(|member| member.key.instance()) {
            uids.update(instance.as_str().as_bytes()).update(b"\n");
        }
        let series = members[0].key.series().map_or("", Uid::as_str);
        let detail = batch_detail(series, txn.context.time, &uids);
        txn.record(AuditEvent {
            count: Some(members.len() as u64),
            ..AuditEvent::new("store", Some(study.clone()), detail)
        });
    }
}

/// Closes a bounded number of the batches that no longer accept instances.
pub(crate) fn close_expired(txn: &mut Txn<'_, '_>) -> Result<(), Error> {
    close_oldest(txn, CLOSED_PER_TICK_MAX)
}

/// Closes all batches of `scope`, if it is a study.
pub(crate) fn close_study(txn: &mut Txn<'_, '_>, scope: &ObjectScope) -> Result<(), Error> {
    if scope.study().is_some() {
        for (row, _) in scan_prefix(txn.overlay, Table::AuditBatch.scope_key(scope), usize::MAX)? {
            close(txn, row)?;
        }
    }
    Ok(())
}

/// Returns the catalog time from which a tick closes the oldest batch, or `None` if none is open.
pub fn next_expiry(view: &dyn View) -> Result<Option<WallMillis>, Error> {
    Ok(Queue::of(Table::AuditBatchExpiry)
        .head(view)?
        .map(WallMillis))
}

fn open(
    txn: &mut Txn<'_, '_>,
    row: Vec<u8>,
    study: &ObjectScope,
    series: &Uid,
) -> Result<(), Error> {
    let batch = v1::AuditBatchRecord {
        origin: Some(txn.context.origin.into()),
        study: study.to_string(),
        series: series.to_string(),
        until_millis: txn.context.time.0.saturating_add(BATCH_MILLIS),
        count: 0,
        last_millis: 0,
    };
    Queue::of(Table::AuditBatchExpiry).put(
        txn.overlay,
        expiry_key(&row, batch.until_millis),
        row.clone(),
    )?;
    txn.overlay.put(row, encode_framed(&batch));
    Ok(())
}

fn close_oldest(txn: &mut Txn<'_, '_>, limit: usize) -> Result<(), Error> {
    let mut instances = 0;
    for (_, row) in
        Queue::of(Table::AuditBatchExpiry).front(txn.overlay, txn.context.time.0, limit)?
    {
        instances += close(txn, row)?;
        if instances >= CLOSED_INSTANCES_MAX {
            break;
        }
    }
    Ok(())
}

/// Removes the rows of a batch, and records its instances in the name of their sender. Returns their
/// number.
fn close(txn: &mut Txn<'_, '_>, row: Vec<u8>) -> Result<u64, Error> {
    let batch: v1::AuditBatchRecord = required("audit batch", read_message(txn.overlay, &row)?)?;
    let prefix = instance_key(&row, "");
    Queue::of(Table::AuditBatchExpiry).delete(txn.overlay, expiry_key(&row, batch.until_millis))?;
    txn.overlay.delete(row);
    if batch.count == 0 {
        return Ok(0);
    }
    let mut uids = blake3::Hasher::new();
    for (instance_row, _) in scan_prefix(txn.overlay, prefix.clone(), usize::MAX)? {
        uids.update(&instance_row[prefix.len()..]).update(b"\n");
        txn.overlay.delete(instance_row);
    }
    let detail = batch_detail(&batch.series, WallMillis(batch.last_millis), &uids);
    let event = AuditEvent {
        count: Some(batch.count),
        ..AuditEvent::new("store", Some(parse_text("study", &batch.study)?), detail)
    };
    let sender: Origin = parse("origin", batch.origin)?;
    let sender_context = CommandContext {
        origin: &sender,
        requested_by: None,
        ..txn.context
    };
    txn.with_context(sender_context).record(event);
    Ok(batch.count)
}

fn batch_detail(series: &str, last_stored: WallMillis, uids: &blake3::Hasher) -> String {
    format!(
        "{series} until {} uids {}",
        Date(last_stored),
        uids.finalize()
    )
}

/// Returns the key of the batch to which `origin` adds the instances of `series`. The key ends with
/// the ID of the batch.
fn batch_key(study: &ObjectScope, series: &Uid, origin: &Origin) -> Vec<u8> {
    let mut identity = vec![
        study.to_string(),
        series.to_string(),
        origin.principal.to_string(),
        origin.source.connection.to_string(),
        origin.on_behalf_of.clone(),
        origin.source.client.to_string(),
    ];
    identity.extend(origin.source.relays.iter().map(ToString::to_string));
    let digest = Digest::of(identity.join("\0").as_bytes());
    Table::AuditBatch.key(&[&scope_prefix(study), &digest.0[..ID_BYTES]])
}

fn batch_id(row: &[u8]) -> &[u8] {
    &row[row.len().saturating_sub(ID_BYTES)..]
}

fn instance_key(row: &[u8], instance: &str) -> Vec<u8> {
    Table::AuditBatchInstance.key(&[batch_id(row), instance.as_bytes()])
}

fn expiry_key(row: &[u8], until_millis: u64) -> Vec<u8> {
    Table::AuditBatchExpiry.key(&[&until_millis.to_be_bytes(), batch_id(row)])
}
