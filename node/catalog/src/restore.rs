//! Restores versions from the trash and reverts objects to earlier versions.
//!
//! **Invariants.** A restore deletes nothing and moves no shard. The version that was current stays stored under its
//! number.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{Rejection, history::Point, trash::VERSIONS_AT_ONCE},
    ids::{Extent, ObjectKey, VersionNumber},
    wire::{frame, v1},
};

use crate::{
    audit::Event,
    context::Stop,
    history::{current_at, deleted_since, unknown},
    keys,
    objects::{self, precedence, read_object, read_version},
    retention,
    tables::Table,
    trash::Trashed,
    txn::Txn,
    versions::Versions,
};

pub(crate) fn restore(txn: &mut Txn<'_, '_>, versions: &mut Versions, extent: &Extent) -> Result<(), Stop> {
    versions.staging.check_settled(extent)?;
    let mut with_null = BTreeSet::new();
    for one in Trashed::within(txn.overlay, Table::Trash.of(extent), VERSIONS_AT_ONCE)? {
        let (record, name) = (one.take(txn.overlay)?, keys::object_name(&one.key));
        with_null.extend(objects::is_null(&record).then(|| name.clone()));
        let object = read_object(txn.overlay, &name)?.unwrap_or_default();
        if object.live.as_ref().is_none_or(|live| precedence(live) < precedence(&record)) {
            if let Some(live) = &object.live {
                txn.overlay.put(keys::version(&name, VersionNumber(live.version)), frame(live));
            }
            txn.overlay.delete(keys::version(&name, one.version));
            versions.set_current(txn, &one.key, &object, Some(record))?;
        } else {
            versions.set_current(txn, &one.key, &object, object.live.clone())?;
        }
        retention::note_grown(txn.overlay, txn.at, &Extent::of(&one.key));
        txn.record(Event::of_version("restore", &one.key, one.version));
    }
    Ok(with_null.iter().try_for_each(|name| objects::keep_one_null(txn.overlay, name))?)
}

/// Makes an earlier version of `key` the current one. A key that was absent then is left as it is.
pub(crate) fn revert(txn: &mut Txn<'_, '_>, versions: &mut Versions, key: &ObjectKey, to: Point) -> Result<(), Stop> {
    if versions.staging.contains(key) {
        return Err(Rejection::Unsettled.into());
    }
    let name = keys::object_name(key);
    let object = read_object(txn.overlay, &name)?.ok_or_else(|| Rejection::NotFound(key.to_string()))?;
    let (wanted, mut deleted) = match to {
        Point::Version(version) => {
            let absent = || Rejection::NotFound(format!("version {version} of {key}"));
            (read_version(txn.overlay, &name, version)?.ok_or_else(absent)?, Vec::new())
        }
        Point::Time(time) => {
            unknown(txn.overlay, time)?.map_or(Ok(()), Err)?;
            let Some(wanted) = current_at(txn.overlay, &name, &object, time)? else { return Ok(()) };
            (wanted, deleted_since(txn.overlay, &name, time)?)
        }
    };
    let version = VersionNumber(wanted.version);
    if wanted.deleted.is_some() {
        return Err(Rejection::NotFound(format!("version {version} of {key} (purged from the trash)")).into());
    }
    deleted.retain(|one| one.version != version);
    deleted.extend(Trashed::of_object(txn.overlay, &name)?.into_iter().filter(|one| one.version == version));
    let is_current = object.live.as_ref().is_some_and(|live| live.version == version.0);
    if is_current && deleted.is_empty() {
        return Ok(());
    }
    let mut has_null = false;
    for one in &deleted {
        has_null |= objects::is_null(&one.take(txn.overlay)?);
        txn.record(Event::of_version("restore", key, one.version));
    }
    if !is_current && deleted.iter().all(|one| one.version != version) {
        txn.record(Event::of_version("restore", key, version));
    }
    if let Some(live) = object.live.clone() {
        txn.overlay.put(
            keys::version(&name, VersionNumber(live.version)),
            frame(&v1::StoredVersion { highest_version: None, ..live }),
        );
    }
    txn.overlay.delete(keys::version(&name, version));
    retention::note_grown(txn.overlay, txn.at, &Extent::of(key));
    let highest = Some(object.newest).filter(|newest| *newest > version.0);
    versions.set_current(txn, key, &object, Some(v1::StoredVersion { highest_version: highest, ..wanted }))?;
    if has_null {
        objects::keep_one_null(txn.overlay, &name)?;
    }
    Ok(())
}
