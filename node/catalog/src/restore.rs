//! Restores versions from the trash and reverts objects to earlier versions.
//!
//! # Invariants
//!
//! A restore deletes nothing and moves no shard. The version that was current stays stored under
//! its number.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{Error, Rejection, history::RestorePoint},
    ids::{ObjectKey, ObjectScope, VersionNumber, WallMillis},
    wire::{encode_framed, v1},
};

use crate::{
    context::{CommandError, not_allowed},
    history::{self, current_at, deleted_since, out_of_range_rejection},
    keys,
    objects::{self, precedence, read_object, read_version},
    retention,
    trash::TrashEntry,
    txn::Txn,
    versions::Versions,
};

/// Restores a [batch](TrashEntry::batch) from the trash of `scope`.
pub(crate) fn restore(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    scope: &ObjectScope,
) -> Result<(), CommandError> {
    versions.open_packs.check_none_in(scope)?;
    let entries = TrashEntry::batch(txn.overlay, scope)?;
    txn.record_versions(
        "restore",
        &Vec::from_iter(entries.iter().map(TrashEntry::target)),
        "",
    );
    Ok(restore_entries(txn, versions, &entries)?)
}

/// Returns the objects of a study to their state at `time`, except for those that have been purged or
/// did not exist. The correction is only taken out of the trash, because an earlier one could name the
/// wrong patient.
pub(crate) fn revert_study(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    study: &ObjectScope,
    time: WallMillis,
) -> Result<(), CommandError> {
    if study.study().is_none() {
        return Err(not_allowed(format!("{study} is not a study")).into());
    }
    versions.open_packs.check_none_in(study)?;
    out_of_range_rejection(txn.overlay, time)?.map_or(Ok(()), Err)?;
    let mut restored = Vec::new();
    for change in history::differences(txn.overlay, study, &[], time)?.changes {
        if change.correction {
            let mut entries = TrashEntry::for_object(txn.overlay, &keys::object_name(&change.key))?;
            entries.retain(|entry| entry.deleted_millis > time.0);
            restore_entries(txn, versions, &entries)?;
            restored.extend(entries.iter().map(TrashEntry::target));
        } else if !change.purged {
            restored.extend(revert(
                txn,
                versions,
                &change.key,
                RestorePoint::Time(time),
            )?);
        }
    }
    txn.record_versions("restore", &restored, "");
    Ok(())
}

/// A restored version becomes current if the object has no current version, or if
/// `objects::precedence` ranks it above the current one.
fn restore_entries(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    entries: &[TrashEntry],
) -> Result<(), Error> {
    let mut names_with_null = BTreeSet::new();
    for entry in entries {
        let record = entry.take(txn.overlay)?;
        let name = keys::object_name(&entry.key);
        names_with_null.extend(objects::is_null_version(&record).then(|| name.clone()));
        let object = read_object(txn.overlay, &name)?.unwrap_or_default();
        if object
            .current
            .as_ref()
            .is_none_or(|current| precedence(current) < precedence(&record))
        {
            if let Some(current) = &object.current {
                txn.overlay.put(
                    keys::version(&name, VersionNumber(current.version)),
                    encode_framed(current),
                );
            }
            txn.overlay.delete(keys::version(&name, entry.version));
            versions.set_current(txn, &entry.key, &object, Some(record))?;
        } else {
            versions.set_current(txn, &entry.key, &object, object.current.clone())?;
        }
        retention::on_version_added(
            txn.overlay,
            txn.context,
            &ObjectScope::containing(&entry.key),
        )?;
    }
    names_with_null
        .iter()
        .try_for_each(|name| objects::keep_one_null(txn.overlay, name))
}

/// Makes an earlier version of `key` the current one. If the key did not exist at the requested
/// time, nothing changes. Returns the restored versions, which the caller must audit.
pub(crate) fn revert(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    key: &ObjectKey,
    restore_point: RestorePoint,
) -> Result<Vec<(ObjectKey, VersionNumber)>, CommandError> {
    if key.is_instance() {
        versions
            .open_packs
            .check_none_in(&ObjectScope::containing(key))?;
    }
    let name = keys::object_name(key);
    let object =
        read_object(txn.overlay, &name)?.ok_or_else(|| Rejection::NotFound(key.to_string()))?;
    let (target, mut to_restore) = match restore_point {
        RestorePoint::Version(version) => {
            let not_found = || Rejection::NotFound(format!("version {version} of {key}"));
            (
                read_version(txn.overlay, &name, version)?.ok_or_else(not_found)?,
                Vec::new(),
            )
        }
        RestorePoint::Time(time) => {
            out_of_range_rejection(txn.overlay, time)?.map_or(Ok(()), Err)?;
            let Some(target) = current_at(txn.overlay, &name, &object, time)? else {
                return Ok(Vec::new());
            };
            (target, deleted_since(txn.overlay, &name, time)?)
        }
    };
    let version = VersionNumber(target.version);
    if target.deleted.is_some() {
        return Err(Rejection::NotFound(format!(
            "version {version} of {key} (purged from the trash)"
        ))
        .into());
    }
    to_restore.retain(|entry| entry.version != version);
    to_restore.extend(
        TrashEntry::for_object(txn.overlay, &name)?
            .into_iter()
            .filter(|entry| entry.version == version),
    );
    let is_current = object
        .current
        .as_ref()
        .is_some_and(|current| current.version == version.0);
    if is_current && to_restore.is_empty() {
        return Ok(Vec::new());
    }
    let mut restored_null = false;
    for entry in &to_restore {
        restored_null |= objects::is_null_version(&entry.take(txn.overlay)?);
    }
    let mut restored = Vec::from_iter(to_restore.iter().map(TrashEntry::target));
    if !is_current && to_restore.iter().all(|entry| entry.version != version) {
        restored.push((key.clone(), version));
    }
    if let Some(current) = object.current.clone() {
        txn.overlay.put(
            keys::version(&name, VersionNumber(current.version)),
            encode_framed(&v1::StoredVersion {
                highest_version: None,
                ..current
            }),
        );
    }
    txn.overlay.delete(keys::version(&name, version));
    retention::on_version_added(txn.overlay, txn.context, &ObjectScope::containing(key))?;
    let highest_version = Some(object.highest_version).filter(|number| *number > version.0);
    versions.set_current(
        txn,
        key,
        &object,
        Some(v1::StoredVersion {
            highest_version,
            ..target
        }),
    )?;
    if restored_null {
        objects::keep_one_null(txn.overlay, &name)?;
    }
    Ok(restored)
}
