//! Erases a deleted study by destroying its keys and the metadata that identifies its patient.
//!
//! # Invariants
//!
//! - Erasure does not change any record of the audit log. Erasure can still remove the encrypted
//!   text that belongs to the records about the study, because it is stored outside the records.
//! - A write to a study that started before the study's erasure is never committed afterward. Its
//!   shard labels contain a wrapped key, so nodes must be able to delete the shards without waiting
//!   for the write window to close.
//!
//! The catalog only records the erasure. Each node then *sweeps* its own files, which removes the
//! bytes (see `pacsvault_service`).

use pacsvault_model::{
    catalog::{CommitRecord, Error, Rejection, View, erasure::ErasurePoint},
    documents::is_disposable,
    encryption::Encryption,
    ids::{ObjectKey, ObjectScope, VersionNumber, WriteId},
    wire::{copy_bytes, encode_framed, parse, required, v1},
};

use crate::{
    approval,
    audit::{self, AuditEvent},
    audit_batches,
    context::CommandError,
    deletion, deliveries, feed, keys, labels,
    objects::{self, all_records, chunks, shared},
    pending_packs, provenance, rejections, retention, search_terms, shares,
    state::{state, update_state},
    tables::{Table, read_message, scan_prefix, scope_prefix},
    tiering,
    trash::TrashEntry,
    txn::Txn,
    versions::Versions,
};

/// Purges the study's trash and destroys its keys and identifying metadata. The version records
/// remain, without their keys, because they authorize garbage collection and prevent the reuse of
/// version numbers.
pub(crate) fn erase(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    study: &ObjectScope,
) -> Result<(), CommandError> {
    versions.staging.check_none_staged(study)?;
    deletion::check_purge(txn, study)?;
    approval::check_approved(txn, study.tenant.as_str())?;
    let remaining = match study.study() {
        Some(_) => remaining_disposable(txn.overlay, study)?,
        None => None,
    };
    let Some(remaining) = remaining else {
        return Err(Rejection::NotAllowed(format!(
            "cannot erase {study}: it must be a study whose objects have all been deleted"
        ))
        .into());
    };
    // Temporary data can arrive after the caller has listed the objects to delete.
    for key in remaining {
        deletion::delete(txn, versions, &key, None)?;
    }
    for entry in TrashEntry::scan(txn.overlay, Table::Trash.scope_key(study), usize::MAX)? {
        deletion::purge_entry(txn, versions, &entry)?;
    }
    // Purging the last member has released each active pack.
    pending_packs::discard_study(txn, study)?;
    chunks::erase_study(txn.overlay, &scope_prefix(study))?;
    for (row, mut record) in all_records(txn.overlay, study)? {
        let commit = required("commit", record.commit.as_mut())?;
        let Encryption { key, details, .. } = Encryption::placeholder(WriteId([0; 16]));
        commit.encryption = Some(v1::Encryption {
            key,
            details,
            ..v1::Encryption::default()
        });
        commit.content_id = copy_bytes(&[0; 32]);
        txn.overlay.put(row, encode_framed(&record));
    }
    for (row, _) in scan_prefix(
        txn.overlay,
        keys::shared_prefix(&scope_prefix(study)),
        usize::MAX,
    )? {
        shared::unmark_outdated(txn.overlay, &row)?;
        txn.overlay.delete(row);
    }
    audit::erase_reasons(txn.overlay, study)?;
    search_terms::erase_study(txn.overlay, study)?;
    retention::erase_study(txn, study)?;
    rejections::erase_study(txn.overlay, study)?;
    labels::erase_study(txn.overlay, study)?;
    deliveries::erase_study(txn.overlay, study)?;
    shares::erase_study(txn.overlay, study)?;
    tiering::erase_study(txn.overlay, study)?;
    feed::record_study(txn, study, v1::FeedEventType::Erased)?;
    provenance::erase_study(txn.overlay, study);
    audit_batches::close_study(txn, study)?;
    txn.record(AuditEvent::new("erase", Some(study.clone()), ""));
    let erasure = start_sweep(txn)?;
    txn.overlay
        .put(Table::Erasure.scope_key(study), encode_framed(&erasure));
    Ok(())
}

/// Records that the current command has erased data, which every node must remove from its files.
pub(crate) fn start_sweep(txn: &mut Txn<'_, '_>) -> Result<v1::ErasureRecord, Error> {
    let erasure = v1::ErasureRecord::from(ErasurePoint {
        index: txn.context.index,
        time: txn.context.time,
    });
    update_state(txn.overlay, |state| {
        state.purges += 1;
        state.last_erasure = Some(erasure);
    })?;
    Ok(erasure)
}

/// Returns the keys of the objects that remain in `study`, or `None` unless they are all disposable.
fn remaining_disposable(
    view: &dyn View,
    study: &ObjectScope,
) -> Result<Option<Vec<ObjectKey>>, Error> {
    let mut keys = Vec::new();
    for visible in objects::visible_versions(view, study)? {
        let key = parse("key", visible.key)?;
        let version = objects::lookup(view, &key, visible.version.map(VersionNumber))?;
        if version.is_some_and(|version| !is_disposable(&version.commit.media_type)) {
            return Ok(None);
        }
        keys.push(key);
    }
    Ok(Some(keys))
}

/// Returns the latest erasure of any study, or the default value if there has been none.
pub fn latest(view: &dyn View) -> Result<ErasurePoint, Error> {
    Ok(state(view)?.last_erasure.unwrap_or_default().into())
}

/// Returns the latest erasure of `study`, or `None` if it has never been erased.
pub fn of_study(view: &dyn View, study: &ObjectScope) -> Result<Option<ErasurePoint>, Error> {
    let record: Option<v1::ErasureRecord> = read_message(view, &Table::Erasure.scope_key(study))?;
    Ok(record.map(ErasurePoint::from))
}

/// Returns whether `erasure` prevents a write to the erased study from being committed.
pub fn cancels_write(erasure: ErasurePoint, write_id: WriteId) -> bool {
    write_id.time() <= erasure.time
}

/// Rejects a write that started before its study was erased. Every command that adds a write to the
/// catalog must make this check, because nodes may already have deleted the shards.
pub(crate) fn check_not_canceled(
    view: &dyn View,
    commit: &CommitRecord,
) -> Result<(), CommandError> {
    let study = ObjectScope::containing(&commit.key);
    if of_study(view, &study)?.is_some_and(|erasure| cancels_write(erasure, commit.write_id)) {
        return Err(Rejection::NotAllowed(format!(
            "cannot store {}: the study was erased after this write started; if the study should \
             be stored again, check the clock of the sending gateway or client and send it again",
            commit.key
        ))
        .into());
    }
    Ok(())
}

/// Rejects the migration of an erased study, which the other archive probably still has. A study
/// that has since been stored again can be migrated.
pub(crate) fn check_migratable(view: &dyn View, study: &ObjectScope) -> Result<(), CommandError> {
    if of_study(view, study)?.is_some() && objects::object_count(view, study)? == 0 {
        return Err(Rejection::NotAllowed(format!(
            "cannot migrate {study}: the study has been erased from this cluster; erase it in the \
             source too, or send it with C-STORE if it should be stored again"
        ))
        .into());
    }
    Ok(())
}
