//! Erases a deleted study by destroying its keys and the metadata that identifies its patient.
//!
//! # Invariants
//!
//! Erasure does not change any record of the audit log. Erasure can still remove the encrypted
//! reasons that users gave for their actions on the study, because they are stored outside the
//! audit records.

use pacsvault_model::{
    catalog::Rejection,
    encryption::Encryption,
    ids::{ObjectScope, WriteId},
    wire::{copy_bytes, encode_framed, required, v1},
};

use crate::{
    approval,
    audit::{self, AuditEvent},
    context::CommandError,
    deletion, keys,
    objects::{self, all_records},
    retention, shares,
    state::update_state,
    tables::{Table, scan_prefix, scope_prefix},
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
    if study.study().is_none() || objects::object_count(txn.overlay, study)? > 0 {
        return Err(Rejection::NotAllowed(format!(
            "cannot erase {study}: it must be a study whose objects have all been deleted"
        ))
        .into());
    }
    for entry in TrashEntry::scan(txn.overlay, Table::Trash.scope_key(study), usize::MAX)? {
        deletion::purge_entry(txn, versions, &entry)?;
    }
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
        txn.overlay.delete(row);
    }
    audit::erase_reasons(txn.overlay, study)?;
    retention::erase_study(txn.overlay, study)?;
    shares::erase_study(txn.overlay, study)?;
    tiering::erase_study(txn.overlay, study)?;
    txn.record(AuditEvent::new("erase", Some(study.clone()), ""));
    Ok(update_state(txn.overlay, |state| state.purges += 1)?)
}
