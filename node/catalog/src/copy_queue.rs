//! Adds and removes [nearline] studies and buckets, and decides the order in which they are
//! copied: requested ones, their priors, the others from the newest to the oldest, and unreadable ones.

use pacsvault_model::{
    catalog::Error,
    ids::{ObjectKey, ObjectScope},
    wire::{encode_framed, required, v1},
};

use crate::{
    nearline::{self, REQUESTED_END, is_requested, is_restoring, record},
    objects,
    overlay::Overlay,
    patients,
    queue::Queue,
    retention, state, studies,
    tables::Table,
    txn::Txn,
};

/// The highest bits of a position in the queue are one of these classes.
const REQUESTED: u64 = 0;
const PRIOR: u64 = REQUESTED_END;
const BACKGROUND: u64 = 2 << 60;
const FAILED: u64 = 3 << 60;
const TIME_MAX: u64 = PRIOR - 1;
/// The number of studies of one patient that follow a requested study. A placeholder ID can have any number.
const PRIORS_MAX: usize = 64;

/// Lists a study or bucket, unless it is already listed.
pub(crate) fn add(
    txn: &mut Txn<'_, '_>,
    recovery: &mut v1::RecoveryRecord,
    scope: &ObjectScope,
    record: &v1::NearlineRecord,
) -> Result<(), Error> {
    if scope.collection.is_none() || objects::object_count(txn.overlay, scope)? > 0 {
        return Ok(());
    }
    let record = v1::NearlineRecord {
        objects: record.objects.max(1),
        has_failed: false,
        is_changed: false,
        ..record.clone()
    };
    recovery.nearline += 1;
    recovery.nearline_bytes = recovery.nearline_bytes.saturating_add(record.size_bytes);
    update_totals(txn, scope, &record, u64::saturating_add)?;
    let position = BACKGROUND + TIME_MAX.saturating_sub(record.stored_millis);
    enqueue(txn.overlay, scope, record, position)
}

/// Moves a study or bucket to the front, followed by the other studies of its patients.
pub(crate) fn request(txn: &mut Txn<'_, '_>, scope: &ObjectScope) -> Result<(), Error> {
    let Some(record) = record(txn.overlay, scope)?.filter(|record| !is_requested(record)) else {
        return Ok(());
    };
    let position = REQUESTED + txn.context.time.0.min(TIME_MAX);
    move_to(txn.overlay, scope, record, position)?;
    let tenant = &scope.tenant;
    for patient in patients::all_in(&retention::retention(txn.overlay, scope)?) {
        for alias in patients::group(txn.overlay, tenant, &patient)? {
            for prior in patients::own_studies(txn.overlay, tenant, &alias, PRIORS_MAX)? {
                if let Some(record) = nearline::record(txn.overlay, &prior)?
                    && (BACKGROUND..FAILED).contains(&record.position)
                {
                    let position = record.position - BACKGROUND + PRIOR;
                    move_to(txn.overlay, &prior, record, position)?;
                }
            }
        }
    }
    Ok(())
}

/// Records a write to the study or bucket of `key`. A study that a client has changed is copied next.
pub(crate) fn on_write(txn: &mut Txn<'_, '_>, key: &ObjectKey) -> Result<(), Error> {
    let scope = ObjectScope::containing(key);
    let Some(mut record) = record(txn.overlay, &scope)?.filter(|record| !record.is_changed) else {
        return Ok(());
    };
    if is_restoring(txn, &scope)? {
        return Ok(());
    }
    record.is_changed = true;
    txn.overlay
        .put(Table::Nearline.scope_key(&scope), encode_framed(&record));
    let mut recovery = required("recovery", state::recovery(txn.overlay)?)?;
    if recovery.changed == 0 {
        recovery.changed_since_millis = txn.context.time.0;
    }
    recovery.changed += 1;
    txn.overlay
        .put(Table::Recovery.key(&[]), encode_framed(&recovery));
    if scope.study().is_some() {
        request(txn, &scope)?;
    }
    Ok(())
}

/// Moves a study or bucket that cannot be read to the back.
pub(crate) fn record_failure(txn: &mut Txn<'_, '_>, scope: &ObjectScope) -> Result<(), Error> {
    let Some(mut record) = record(txn.overlay, scope)? else {
        return Ok(());
    };
    record.has_failed = true;
    let position = FAILED + txn.context.time.0.min(TIME_MAX);
    move_to(txn.overlay, scope, record, position)
}

/// Removes the record of a study or bucket whose content has been copied.
pub(crate) fn remove(
    txn: &mut Txn<'_, '_>,
    recovery: &mut v1::RecoveryRecord,
    scope: &ObjectScope,
) -> Result<(), Error> {
    let Some(record) = record(txn.overlay, scope)? else {
        return Ok(());
    };
    recovery.nearline = recovery.nearline.saturating_sub(1);
    recovery.changed = recovery.changed.saturating_sub(record.is_changed.into());
    recovery.nearline_bytes = recovery.nearline_bytes.saturating_sub(record.size_bytes);
    let queue = queue_of(scope);
    queue.delete(txn.overlay, queue.scope_key(record.position, scope))?;
    txn.overlay.delete(Table::Nearline.scope_key(scope));
    update_totals(txn, scope, &record, u64::saturating_sub)
}

/// Adds `record` to the totals of `scope`, or subtracts it, and has the study indexed and assessed again.
fn update_totals(
    txn: &mut Txn<'_, '_>,
    scope: &ObjectScope,
    record: &v1::NearlineRecord,
    combine: fn(u64, u64) -> u64,
) -> Result<(), Error> {
    let old = crate::objects::collection_totals(txn.overlay, scope)?;
    let new = v1::CollectionRecord {
        objects: combine(old.objects, record.objects),
        size_bytes: combine(old.size_bytes, record.size_bytes),
        arrived_millis: record.stored_millis,
        ..Default::default()
    };
    crate::tenant_usage::replace_collection_totals(txn.overlay, txn.context, scope, old, new)?;
    studies::reindex(txn.overlay, txn.context, scope)?;
    retention::on_version_added(txn.overlay, txn.context, scope)
}

fn move_to(
    overlay: &mut Overlay<'_>,
    scope: &ObjectScope,
    record: v1::NearlineRecord,
    position: u64,
) -> Result<(), Error> {
    let queue = queue_of(scope);
    queue.delete(overlay, queue.scope_key(record.position, scope))?;
    enqueue(overlay, scope, record, position)
}

fn enqueue(
    overlay: &mut Overlay<'_>,
    scope: &ObjectScope,
    record: v1::NearlineRecord,
    position: u64,
) -> Result<(), Error> {
    let record = v1::NearlineRecord { position, ..record };
    overlay.put(Table::Nearline.scope_key(scope), encode_framed(&record));
    let queue = queue_of(scope);
    queue.put(overlay, queue.scope_key(position, scope), Vec::new())
}

/// One bucket can be as large as all studies, so they do not wait for each other.
fn queue_of(scope: &ObjectScope) -> Queue {
    Queue::of(match scope.study() {
        Some(_) => Table::NearlineStudyQueue,
        None => Table::NearlineBucketQueue,
    })
}
