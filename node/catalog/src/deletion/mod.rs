//! Deletion in two steps: a version moves to the [trash](crate::trash) and is purged later.
//!
//! **Invariants.**
//! - Deleting a version that is already deleted changes nothing.
//! - A version is not purged while [retention](crate::retention::kept) protects it or deletions are suspended in its
//!   tenant.
//! - A full trash rejects deletions and purges nothing early. Otherwise, a flood of deletions could push out the data
//!   that the trash should protect.

pub mod rate_limit;

use pacsvault_model::{
    catalog::{Error, Outcome, Rejection, trash::VERSIONS_AT_ONCE},
    ids::{Extent, ObjectKey, Tenant, VersionNumber},
    wire::{frame, required, v1},
};
use rate_limit::running;

use crate::{
    approval,
    audit::Event,
    context::Stop,
    keys, object_lock,
    objects::{counts, older_live, precedence, read_object},
    retention,
    state::{change_state, state},
    tables::Table,
    trash::{Trashed, space_of},
    txn::Txn,
    versions::Versions,
};

/// Answers the versions that this command deleted, none when all were deleted before, and from which index on a reader
/// no longer finds them.
pub(crate) fn delete(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    key: &ObjectKey,
    version: Option<VersionNumber>,
) -> Result<Outcome, Stop> {
    if versions.staging.contains(key) {
        return Err(Rejection::Unsettled.into());
    }
    let name = keys::object_name(key);
    let Some(object) = read_object(txn.overlay, &name)? else {
        return Err(Rejection::NotFound(key.to_string()).into());
    };
    let wanted = |number: u32| version.is_none_or(|version| version.0 == number);
    if !(1..=object.newest).any(wanted) {
        let version = version.unwrap_or_default();
        return Err(Rejection::NotFound(format!("version {version} of {key}")).into());
    }
    // Live versions: those beside the object record in ascending order, then the current one.
    let mut live = older_live(txn.overlay, &name)?;
    live.extend(object.live.clone());
    let (doomed, kept): (Vec<_>, Vec<_>) = live.into_iter().partition(|record| wanted(record.version));
    if doomed.is_empty() {
        return Ok(Outcome::Deleted { versions: Vec::new(), index: txn.at.index });
    }
    let deleted = doomed.iter().map(|record| VersionNumber(record.version)).collect();
    allow_discarding(txn, key, &Extent::all(&key.tenant), &doomed)?;
    discard(txn, versions, key, doomed)?;
    let current = successor(&object, kept);
    if let Some(record) = &current {
        txn.overlay.delete(keys::version(&name, VersionNumber(record.version)));
    }
    versions.set_current(txn, key, &object, current)?;
    Ok(Outcome::Deleted { versions: deleted, index: txn.at.index })
}

/// Which of the versions that are left is current. One that a restore has put aside returns only when no earlier one is left.
fn successor(object: &v1::ObjectRecord, kept: Vec<v1::StoredVersion>) -> Option<v1::StoredVersion> {
    let (was, top) = (object.live.as_ref()?.version, kept.iter().map(|record| record.version).max());
    let next =
        kept.into_iter().max_by_key(|record| (record.version == was, record.version < was, precedence(record)))?;
    Some(v1::StoredVersion { highest_version: next.highest_version.max(top).filter(|top| *top > next.version), ..next })
}

/// Refuses to delete these live versions of `key`, or counts them as deleted in a tenant or bucket. Refuses before it changes anything.
pub(crate) fn allow_discarding(
    txn: &mut Txn<'_, '_>,
    key: &ObjectKey,
    counted_in: &Extent,
    doomed: &[v1::StoredVersion],
) -> Result<(), Stop> {
    doomed.iter().try_for_each(|record| object_lock::check_unlocked(txn.overlay, txn.at, key, record))?;
    let count = doomed.iter().filter(|record| counts(record)).count() as u64;
    if count > 0 {
        retention::check_free(txn, &Extent::of(key))?;
        check_trash_space(txn, &key.tenant)?;
        approval::check_approved(txn, key.tenant.as_str())?;
        rate_limit::count_deletions(txn, counted_in, count)?;
        retention::note_shrunk(txn.overlay, txn.at, &Extent::of(key))?;
    }
    Ok(())
}

/// The first step of deleting what [`allow_discarding`] has allowed.
pub(crate) fn discard(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    key: &ObjectKey,
    doomed: Vec<v1::StoredVersion>,
) -> Result<(), Error> {
    let (name, trash_ms) = (keys::object_name(key), txn.settings(key.tenant.as_str()).trash_ms);
    for record in doomed {
        let version = VersionNumber(record.version);
        object_lock::audit_bypass(txn, key, &record)?;
        txn.record(Event::of_version("delete", key, version));
        if trash_ms > 0 && counts(&record) {
            txn.overlay.put(keys::version(&name, version), frame(&record));
            let until_millis = txn.at.time.0.saturating_add(trash_ms);
            let size_bytes = required("commit", record.commit)?.size_bytes;
            let deleted_millis = txn.at.time.0;
            Trashed { key: key.clone(), version, until_millis, index: txn.at.index.0, deleted_millis, size_bytes }
                .put(txn.overlay)?;
        } else {
            versions.bury(txn, &name, record)?;
        }
    }
    Ok(())
}

/// Refuses while the trash is at its bound.
fn check_trash_space(txn: &Txn<'_, '_>, tenant: &Tenant) -> Result<(), Stop> {
    let space = space_of(txn.overlay, txn.layout, txn.policy, tenant.clone())?;
    let is_full = space.window_s > 0 && (1..=space.bytes).contains(&space.bytes_max);
    if is_full { Err(Rejection::TrashFull(tenant.to_string()).into()) } else { Ok(()) }
}

pub(crate) fn check_purge(txn: &Txn<'_, '_>, extent: &Extent) -> Result<(), Stop> {
    running(txn.overlay, extent)?;
    retention::check_free(txn, extent)
}

pub(crate) fn purge_one(txn: &mut Txn<'_, '_>, versions: &mut Versions, one: &Trashed) -> Result<(), Error> {
    let record = one.take(txn.overlay)?;
    txn.record(Event::of_version("purge", &one.key, one.version));
    versions.bury(txn, &keys::object_name(&one.key), record)
}

pub(crate) fn purge(txn: &mut Txn<'_, '_>, versions: &mut Versions, extent: &Extent) -> Result<(), Stop> {
    if extent.collection.is_none() {
        return Err(Rejection::NotAllowed(
            "the trash can only be emptied for one study or bucket at a time".to_owned(),
        )
        .into());
    }
    check_purge(txn, extent)?;
    approval::check_approved(txn, extent.tenant.as_str())?;
    for one in Trashed::within(txn.overlay, Table::Trash.of(extent), VERSIONS_AT_ONCE)? {
        purge_one(txn, versions, &one)?;
    }
    Ok(change_state(txn.overlay, |state| state.purges += 1)?)
}

/// The second step, for what has waited long enough. What is kept by now waits as long again.
pub(crate) fn purge_expired(txn: &mut Txn<'_, '_>, versions: &mut Versions) -> Result<(), Error> {
    let now = state(txn.overlay)?.clock_millis;
    let first = Trashed::within(txn.overlay, Table::Ripening.key(&[]), VERSIONS_AT_ONCE)?;
    for one in first.into_iter().take_while(|one| one.until_millis <= now) {
        match check_purge(txn, &Extent::of(&one.key)) {
            Ok(()) => purge_one(txn, versions, &one)?,
            Err(Stop::Fail(error)) => return Err(error),
            Err(Stop::Refuse(_)) => {
                let again_ms = txn.settings(one.key.tenant.as_str()).trash_ms.max(60_000);
                one.take(txn.overlay)?;
                Trashed { until_millis: now.saturating_add(again_ms), ..one }.put(txn.overlay)?;
            }
        }
    }
    Ok(())
}
