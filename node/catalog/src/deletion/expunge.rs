//! Removes study data that was stored in error, although a retention rule protects it, and the
//! records of [lost](crate::loss) data.
//!
//! The version is purged immediately. In the trash, its retention date would keep it for years.

use pacsvault_model::{
    catalog::expunge::{Expunge, ExpungeReason},
    ids::ObjectScope,
};

use super::{Selection, authorize, purge_version, rate_limit::check_not_suspended};
use crate::{
    audit_batches,
    context::{CommandError, not_allowed},
    evaluation_queue, keys, loss, objects, retention,
    trash::{self, TrashEntry},
    txn::Txn,
    versions::Versions,
};

/// Purges one version, which may be visible or in the trash. Repeating the command has no effect.
pub(crate) fn expunge(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    expunge: &Expunge,
) -> Result<(), CommandError> {
    let Expunge {
        key,
        version,
        reason,
    } = expunge;
    let study = ObjectScope::containing(key);
    let name = keys::object_name(key);
    if *reason == ExpungeReason::Lost {
        let record = objects::read_version(txn.overlay, &name, *version)?;
        let Some(record) = record.filter(|record| record.deleted.is_none()) else {
            return Ok(());
        };
        let stored = objects::resolve(txn.overlay, record)?;
        if !loss::is_lost(txn.overlay, txn.layout, &stored.commit)? {
            // A version that was repaired after the request must not block the rest of it.
            if txn.context.requested_by.is_some() {
                return Ok(());
            }
            return Err(not_allowed(format!(
                "cannot declare version {version} of {key} lost: enough of its shards may still exist"
            )).into());
        }
        loss::check_removable(txn.overlay, &stored)??;
    } else if study.study().is_none() {
        return Err(not_allowed(format!(
            "cannot expunge {key}: only study data can be expunged, because retention rules do not \
             apply to buckets"
        ))
        .into());
    }
    check_not_suspended(txn.overlay, &study)?;
    authorize(txn, &study, Some(*reason))?;
    let mut selection = Selection::of(txn, versions, key, Some(*version))?;
    let trashed = TrashEntry::for_object(txn.overlay, &name)?
        .into_iter()
        .find(|entry| entry.version == *version);
    if let Some(record) = selection.selected.pop() {
        purge_version(txn, versions, key, record)?;
        selection.keep_remaining(txn, versions, key)?;
    } else if let Some(entry) = trashed {
        let record = entry.take(txn.overlay)?;
        purge_version(txn, versions, key, record)?;
    } else {
        return Ok(());
    }
    audit_batches::close_study(txn, &study)?;
    txn.record_versions(
        "expunge",
        &[(key.clone(), *version)],
        &format!(" ({reason})"),
    );
    evaluation_queue::on_version_removed(txn.overlay, txn.context, &study)?;
    // The dates of an empty study protect nothing, and would prevent its erasure.
    if study.study().is_some()
        && objects::object_count(txn.overlay, &study)? == 0
        && trash::list_trash(txn.overlay, &study)?.is_empty()
    {
        retention::clear_dates(txn, &study)?;
    }
    Ok(())
}
