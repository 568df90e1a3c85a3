//! Deletion in two steps: a version moves to the [trash](crate::trash) and is purged later.
//!
//! # Invariants
//!
//! - Deleting a version that is already deleted changes nothing.
//! - Unless it is disposable (such as a part of a multipart upload), a version is deleted or purged
//!   only after `authorize`, and not while a [suspension](rate_limit) applies to it.
//! - A full trash rejects deletions and purges nothing early. Otherwise, a flood of deletions could
//!   push out the data that the trash should protect.

pub(crate) mod expunge;
pub mod rate_limit;
pub(crate) mod trash_limit;

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{Error, Outcome, Rejection, expunge::ExpungeReason},
    ids::{ObjectKey, ObjectScope, VersionNumber},
    wire::{encode_framed, required, v1},
};
use rate_limit::check_not_suspended;

use crate::{
    approval,
    audit::AuditEvent,
    audit_batches,
    context::CommandError,
    evaluation_queue, keys, nearline, object_lock,
    objects::{is_protected, noncurrent_versions, precedence, read_object},
    purged_studies, retention, review,
    state::{recovery_blocker, state},
    trash::TrashEntry,
    txn::Txn,
    versions::Versions,
};

/// The check for legal holds, retention and approval, which every request to destroy data in `scope`
/// must pass.
///
/// An expunge overrides the retention dates, and for lost data also the holds. In exchange, it needs
/// two-person approval regardless of the tenant's settings.
pub(crate) fn authorize(
    txn: &Txn<'_, '_>,
    scope: &ObjectScope,
    expunge: Option<ExpungeReason>,
) -> Result<(), CommandError> {
    let Some(reason) = expunge else {
        retention::check_deletable(txn, scope)?;
        return Ok(approval::check_approved(txn, scope.tenant.as_str())?);
    };
    if reason != ExpungeReason::Lost
        && let Some(hold) = retention::hold_blocker(txn.overlay, scope)?
    {
        return Err(hold.into());
    }
    if let Some(reason) = recovery_blocker(txn.overlay)? {
        return Err(Rejection::Retained(reason).into());
    }
    if let Some(rejection) = nearline::deletion_blocker(txn.overlay, scope)? {
        return Err(rejection.into());
    }
    review::check_deletable(txn, scope)?;
    Ok(approval::require(txn, "expunging data")?)
}

/// Deletes one version of `key`, or all versions if `version` is `None`.
///
/// The outcome contains the versions that this command deleted, and the log index from which
/// readers no longer find them. The list is empty if they had already been deleted.
pub(crate) fn delete(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    key: &ObjectKey,
    version: Option<VersionNumber>,
) -> Result<Outcome, CommandError> {
    let mut selection = Selection::of(txn, versions, key, version)?;
    let to_delete = std::mem::take(&mut selection.selected);
    let deleted = to_delete
        .iter()
        .map(|record| VersionNumber(record.version))
        .collect();
    if !to_delete.is_empty() {
        admit_deletion(txn, key, &to_delete)?;
        move_to_trash(txn, versions, key, to_delete)?;
        selection.keep_remaining(txn, versions, key)?;
    }
    Ok(Outcome::Deleted {
        versions: deleted,
        index: txn.context.index,
    })
}

/// The visible versions of an object, divided into those that a command removes and the others. A
/// version is visible if it is neither purged nor in the trash.
struct Selection {
    object: v1::ObjectRecord,
    /// The noncurrent versions in ascending order, followed by the current one.
    selected: Vec<v1::StoredVersion>,
    remaining: Vec<v1::StoredVersion>,
}

impl Selection {
    /// Selects one version of `key`, or all versions if `version` is `None`.
    fn of(
        txn: &Txn<'_, '_>,
        versions: &Versions,
        key: &ObjectKey,
        version: Option<VersionNumber>,
    ) -> Result<Self, CommandError> {
        if key.is_instance() {
            versions
                .open_packs
                .check_none_in(&ObjectScope::containing(key))?;
        }
        let name = keys::object_name(key);
        let Some(object) = read_object(txn.overlay, &name)? else {
            return Err(Rejection::NotFound(key.to_string()).into());
        };
        let is_selected = |number: u32| version.is_none_or(|version| version.0 == number);
        if !(1..=object.highest_version).any(is_selected) {
            let version = version.unwrap_or_default();
            return Err(Rejection::NotFound(format!("version {version} of {key}")).into());
        }
        let mut visible = noncurrent_versions(txn.overlay, &name)?;
        visible.extend(object.current.clone());
        let (selected, remaining) = visible
            .into_iter()
            .partition(|record| is_selected(record.version));
        Ok(Self {
            object,
            selected,
            remaining,
        })
    }

    /// Makes one of the remaining versions current, after the selected ones have been removed.
    fn keep_remaining(
        self,
        txn: &mut Txn<'_, '_>,
        versions: &mut Versions,
        key: &ObjectKey,
    ) -> Result<(), Error> {
        let current = choose_current(&self.object, self.remaining);
        if let Some(record) = &current {
            txn.overlay.delete(keys::version(
                &keys::object_name(key),
                VersionNumber(record.version),
            ));
        }
        versions.set_current(txn, key, &self.object, current)
    }
}

/// Chooses the current version among those that remain. The current version stays current if it
/// remains. Otherwise, versions with a lower number than the deleted current version are preferred.
/// A higher-numbered version, which a restore must have superseded, is chosen only if no
/// lower-numbered one remains.
fn choose_current(
    object: &v1::ObjectRecord,
    remaining: Vec<v1::StoredVersion>,
) -> Option<v1::StoredVersion> {
    let previous = object.current.as_ref()?.version;
    let highest = remaining.iter().map(|record| record.version).max();
    let next = remaining.into_iter().max_by_key(|record| {
        (
            record.version == previous,
            record.version < previous,
            precedence(record),
        )
    })?;
    Some(v1::StoredVersion {
        highest_version: next
            .highest_version
            .max(highest)
            .filter(|highest| *highest > next.version),
        ..next
    })
}

/// Checks that the versions of `key` in `to_delete` may be deleted, and counts them against the
/// rate limits. A rejection happens before any change.
pub(crate) fn admit_deletion(
    txn: &mut Txn<'_, '_>,
    key: &ObjectKey,
    to_delete: &[v1::StoredVersion],
) -> Result<(), CommandError> {
    to_delete.iter().try_for_each(|record| {
        object_lock::check_unlocked(txn.overlay, txn.context, key, record)
    })?;
    let count = to_delete
        .iter()
        .filter(|record| is_protected(record))
        .count() as u64;
    if count > 0 {
        authorize(txn, &ObjectScope::containing(key), None)?;
        trash_limit::check(txn, key, to_delete)?;
        rate_limit::count_deletions(txn, key, count)?;
        evaluation_queue::on_version_removed(
            txn.overlay,
            txn.context,
            &ObjectScope::containing(key),
        )?;
    }
    Ok(())
}

/// Moves versions to the trash after [`admit_deletion`] has accepted their deletion.
pub(crate) fn move_to_trash(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    key: &ObjectKey,
    to_delete: Vec<v1::StoredVersion>,
) -> Result<(), Error> {
    audit_batches::close_study(txn, &ObjectScope::containing(key))?;
    for record in to_delete {
        object_lock::audit_bypass(txn, key, &record)?;
        txn.record(AuditEvent::for_version(
            "delete",
            key,
            VersionNumber(record.version),
        ));
        trash_version(txn, versions, key, record)?;
    }
    Ok(())
}

/// Moves one version to the trash. It is purged immediately if it is disposable or the tenant has
/// disabled the trash.
pub(crate) fn trash_version(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    key: &ObjectKey,
    record: v1::StoredVersion,
) -> Result<(), Error> {
    let trash_ms = txn.settings(key.tenant.as_str()).trash_retention_ms;
    if trash_ms == 0 || !is_protected(&record) {
        return purge_version(txn, versions, key, record);
    }
    let version = VersionNumber(record.version);
    txn.overlay.put(
        keys::version(&keys::object_name(key), version),
        encode_framed(&record),
    );
    TrashEntry {
        key: key.clone(),
        version,
        until_millis: txn.context.time.0.saturating_add(trash_ms),
        index: txn.context.index.0,
        deleted_millis: txn.context.time.0,
        size_bytes: required("commit", record.commit)?.size_bytes,
        sender: trash_limit::charged_sender(txn, key),
        deleted_by: txn
            .context
            .requested_by
            .map_or_else(|| txn.context.origin.sender(), str::to_owned),
    }
    .put(txn.overlay)
}

pub(crate) fn purge_version(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    key: &ObjectKey,
    record: v1::StoredVersion,
) -> Result<(), Error> {
    purged_studies::schedule(txn, &ObjectScope::containing(key))?;
    versions.tombstone(txn, &keys::object_name(key), record)
}

/// Purges entries of one study or bucket.
fn purge_entries(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    entries: &[TrashEntry],
) -> Result<(), Error> {
    txn.record_versions(
        "purge",
        &Vec::from_iter(entries.iter().map(TrashEntry::target)),
        "",
    );
    for entry in entries {
        let record = entry.take(txn.overlay)?;
        purge_version(txn, versions, &entry.key, record)?;
    }
    Ok(())
}

/// Purges a [batch](TrashEntry::batch) before its time in the trash has ended.
pub(crate) fn purge(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    scope: &ObjectScope,
) -> Result<(), CommandError> {
    if scope.collection.is_none() {
        return Err(Rejection::NotAllowed(
            "the trash can only be emptied for one study or bucket at a time".to_owned(),
        )
        .into());
    }
    check_not_suspended(txn.overlay, scope)?;
    authorize(txn, scope, None)?;
    let entries = TrashEntry::batch(txn.overlay, scope)?;
    purge_entries(txn, versions, &entries)?;
    Ok(())
}

/// Purges a batch of the versions whose time in the trash has ended. The batch never divides those of
/// a study. A version that cannot be purged now stays in the trash for another trash period, and for
/// at least one minute.
pub(crate) fn purge_expired(txn: &mut Txn<'_, '_>, versions: &mut Versions) -> Result<(), Error> {
    let now = state(txn.overlay)?.clock_millis;
    let is_due = |entry: &TrashEntry| entry.until_millis <= now;
    let mut studies = BTreeSet::new();
    for first in TrashEntry::due(txn.overlay, now)? {
        let scope = ObjectScope::containing(&first.key);
        let is_study = scope.study().is_some();
        if is_study && !studies.insert(scope.clone()) {
            continue;
        }
        let permission = rate_limit::check_expiry(txn.overlay, &first)
            .and_then(|()| retention::check_deletable(txn, &scope));
        let mut entries = if is_study {
            TrashEntry::batch(txn.overlay, &scope)?
        } else {
            vec![first]
        };
        entries.retain(is_due);
        match permission {
            Ok(()) => purge_entries(txn, versions, &entries)?,
            Err(CommandError::Fatal(error)) => return Err(error),
            Err(CommandError::Rejected(_)) => {
                let retry_ms = txn
                    .settings(scope.tenant.as_str())
                    .trash_retention_ms
                    .max(60_000);
                for entry in entries {
                    entry.take(txn.overlay)?;
                    TrashEntry {
                        until_millis: now.saturating_add(retry_ms),
                        ..entry
                    }
                    .put(txn.overlay)?;
                }
            }
        }
    }
    Ok(())
}
