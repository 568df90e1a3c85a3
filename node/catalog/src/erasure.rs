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
    encryption::Encryption,
    ids::{ObjectScope, WallMillis, WriteId},
    wire::{copy_bytes, encode_framed, required, v1},
};

use crate::{
    audit::{self, AuditEvent},
    context::CommandError,
    feed, keys, labels,
    objects::{self, all_records, shared},
    pending_packs, provenance, retention, search_terms, shares,
    state::{state, update_state},
    tables::{Table, delete_prefix, read_message, scan_prefix, scope_prefix},
    tiering,
    txn::Txn,
};

/// Destroys the keys and the identifying metadata of a study whose versions have all been purged. The
/// version records remain, without their keys, because they authorize garbage collection.
pub(crate) fn erase(txn: &mut Txn<'_, '_>, study: &ObjectScope) -> Result<(), Error> {
    // Purging the last member has released each active pack.
    pending_packs::discard_study(txn, study)?;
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
    // Deleting the chunks earlier would make each page of that scan skip all of them.
    delete_prefix(txn.overlay, keys::member_chunk(&scope_prefix(study)))?;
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
    delete_prefix(txn.overlay, Table::Rejection.scope_key(study))?;
    labels::erase_study(txn.overlay, study)?;
    delete_prefix(txn.overlay, Table::Delivery.scope_key(study))?;
    shares::erase_study(txn.overlay, study)?;
    tiering::erase_study(txn.overlay, study)?;
    feed::record_study(txn, study, v1::FeedEventType::Erased)?;
    provenance::erase_study(txn.overlay, study);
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
        state.last_erasure = Some(erasure);
    })?;
    Ok(erasure)
}

/// Remembers an erasure from the audit log of a backup.
pub(crate) fn import(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    time: WallMillis,
) -> Result<(), Error> {
    txn.overlay.put(
        Table::Erasure.scope_key(study),
        encode_framed(&v1::ErasureRecord {
            index: 0,
            time_millis: time.0,
        }),
    );
    // A backup keeps the parts of the audit log that earlier runs copied, and those parts may contain
    // reasons that were erased later.
    audit::erase_reasons(txn.overlay, study)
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
    txn: &Txn<'_, '_>,
    commit: &CommitRecord,
) -> Result<(), CommandError> {
    let study = ObjectScope::containing(&commit.key);
    // A replayed write is pinned, and originally followed any erasure that was replayed before it.
    if !txn.context.is_replay
        && of_study(txn.overlay, &study)?
            .is_some_and(|erasure| cancels_write(erasure, commit.write_id))
    {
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
