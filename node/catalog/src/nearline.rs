//! The studies and buckets that a disaster recovery has listed, but whose content is still in the
//! backup. DICOM calls such content *nearline*.
//!
//! The record of a study has its searchable attributes, so searches, merges and conflicts treat it like
//! any other. A *copy job*, which has the password of the repository, works through a queue while the
//! cluster is open. Requests that need the instances wait for it.
//!
//! # Invariants
//!
//! - The totals of a study or bucket include its record, so it counts as existing.
//! - Nothing in a nearline study is deleted.
//! - The copy job is exempt from the rules for writers, but only in what is still nearline.
//! - Other writers can add objects to a nearline study, which the copy job reconciles with the backup.
//! - In a nearline bucket, other writers get version numbers above those in the backup, and the copy job
//!   inserts its versions below. A bucket can be very large, so its objects are also requested one by one.

use pacsvault_model::{
    catalog::{Error, Rejection, View},
    ids::{ObjectKey, ObjectScope},
    origin::{Origin, RequestId},
    wire::v1::{self, list_nearline_response::Item},
};

use crate::{
    keys, objects,
    overlay::Overlay,
    queue::Queue,
    state,
    tables::{Table, read_message, scan_prefix},
    txn::Txn,
};

/// The position in the queue before which all items have been requested.
pub(crate) const REQUESTED_END: u64 = 1 << 60;
/// The number of requested objects that are listed with each bucket.
const REQUESTED_OBJECTS_MAX: usize = 64;

/// The state of a study, bucket or object that has not been copied.
pub struct Status {
    /// Whether a client has asked for it since the last attempt to copy it.
    pub is_requested: bool,
    /// Whether an attempt has failed.
    pub has_failed: bool,
}

/// Returns the record of a study or bucket, if it is nearline.
pub fn record(view: &dyn View, scope: &ObjectScope) -> Result<Option<v1::NearlineRecord>, Error> {
    read_message(view, &Table::Nearline.scope_key(scope))
}

pub fn is_nearline(view: &dyn View, scope: &ObjectScope) -> Result<bool, Error> {
    Ok(view.get(&Table::Nearline.scope_key(scope))?.is_some())
}

/// Returns the number of nearline studies and buckets.
pub fn count(view: &dyn View) -> Result<u64, Error> {
    Ok(state::recovery(view)?.map_or(0, |recovery| recovery.nearline))
}

/// Returns what a study or bucket is waiting for, if it is nearline.
pub fn status(view: &dyn View, scope: &ObjectScope) -> Result<Option<Status>, Error> {
    Ok(record(view, scope)?.map(|record| Status {
        is_requested: is_requested(&record),
        has_failed: record.has_failed,
    }))
}

pub(crate) fn is_requested(record: &v1::NearlineRecord) -> bool {
    record.position < REQUESTED_END
}

/// Returns whether `origin` is a request of the copy job.
pub fn is_copy_job(view: &dyn View, origin: &Origin) -> Result<bool, Error> {
    Ok(origin.request.as_str() == RequestId::RECOVERY
        && state::recovery(view)?
            .is_some_and(|recovery| recovery.operator == origin.principal.to_string()))
}

/// Returns the first `limit` studies and the first `limit` buckets to copy.
pub fn front(view: &dyn View, limit: usize) -> Result<Vec<Item>, Error> {
    let mut items = Vec::new();
    for table in [Table::NearlineStudyQueue, Table::NearlineBucketQueue] {
        for (scope, _) in Queue::of(table).scopes(view, None, u64::MAX, limit)? {
            // It may have been copied since the queue was read.
            if let Some(record) = record(view, &scope)? {
                items.push(Item {
                    scope: scope.to_string(),
                    part: record.part,
                    size_bytes: record.size_bytes,
                    is_requested: is_requested(&record),
                    is_empty: !objects::has_records(view, &scope)?,
                    has_failed: record.has_failed,
                    object: String::new(),
                });
                if scope.bucket().is_some() {
                    items.extend(requested_objects(view, &scope, record.part)?);
                }
            }
        }
    }
    Ok(items)
}

fn requested_objects(view: &dyn View, bucket: &ObjectScope, part: u32) -> Result<Vec<Item>, Error> {
    let prefix = Table::NearlineObjectQueue.scope_key(bucket);
    let rows = scan_prefix(view, prefix.clone(), REQUESTED_OBJECTS_MAX)?;
    let items = rows.iter().map(|(row, _)| Item {
        scope: bucket.to_string(),
        part,
        is_requested: true,
        object: String::from_utf8_lossy(&row[prefix.len()..row.len() - 1]).into_owned(),
        ..Item::default()
    });
    Ok(items.collect())
}

/// Returns what an object of a bucket is waiting for, unless the cluster has all of its versions.
pub fn object_status(view: &dyn View, key: &ObjectKey) -> Result<Option<Status>, Error> {
    if !is_nearline(view, &ObjectScope::containing(key))? {
        return Ok(None);
    }
    let name = keys::object_name(key);
    let is_requested = view
        .get(&Table::NearlineObjectQueue.key(&[&name]))?
        .is_some();
    let result = view.get(&Table::NearlineObjectResult.key(&[&name]))?;
    Ok((result.as_deref() != Some(&[1])).then_some(Status {
        is_requested,
        has_failed: result.is_some(),
    }))
}

pub(crate) fn request_object(overlay: &mut Overlay<'_>, key: &ObjectKey) -> Result<(), Error> {
    if key.object_name().is_some() && object_status(overlay, key)?.is_some() {
        overlay.put(
            Table::NearlineObjectQueue.key(&[&keys::object_name(key)]),
            Vec::new(),
        );
    }
    Ok(())
}

pub(crate) fn end_object_request(overlay: &mut Overlay<'_>, key: &ObjectKey, is_copied: bool) {
    let name = keys::object_name(key);
    overlay.delete(Table::NearlineObjectQueue.key(&[&name]));
    overlay.put(
        Table::NearlineObjectResult.key(&[&name]),
        vec![is_copied.into()],
    );
}

/// Returns the object to which a write adds a version, with the numbers in the backup reserved.
pub(crate) fn object_for_write(
    view: &dyn View,
    key: &ObjectKey,
) -> Result<v1::ObjectRecord, Error> {
    let mut object = objects::read_object(view, &keys::object_name(key))?.unwrap_or_default();
    if key.object_name().is_some()
        && object_status(view, key)?.is_some()
        && let Some(bucket) = record(view, &ObjectScope::containing(key))?
    {
        object.highest_version = object.highest_version.max(bucket.highest_version);
    }
    Ok(object)
}

/// Returns whether the command stores content of `scope` again for a disaster recovery.
pub(crate) fn is_restoring(txn: &Txn<'_, '_>, scope: &ObjectScope) -> Result<bool, Error> {
    Ok(state::recovery_blocker(txn.overlay)?.is_some()
        || is_copy_job(txn.overlay, txn.context.origin)? && is_nearline(txn.overlay, scope)?)
}

/// Like [`is_restoring`], for the study or bucket of `key`.
pub(crate) fn is_restoring_key(txn: &Txn<'_, '_>, key: &ObjectKey) -> Result<bool, Error> {
    is_restoring(txn, &ObjectScope::containing(key))
}

/// Returns the reason why nothing in `scope` can be deleted, if it is nearline.
pub(crate) fn deletion_blocker(
    view: &dyn View,
    scope: &ObjectScope,
) -> Result<Option<Rejection>, Error> {
    let reason = || format!("{scope} is still being copied from the backup");
    Ok(is_nearline(view, scope)?.then(|| Rejection::Retained(reason())))
}
