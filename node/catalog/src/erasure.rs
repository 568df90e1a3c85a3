//! Erases a deleted study by destroying its keys and the metadata that identifies its patient.
//!
//! **Invariants.** Erasure does not change any record of the audit log.

use pacsvault_model::{
    catalog::Rejection,
    encryption::Encryption,
    ids::{Extent, WriteId},
    wire::{frame, raw, required, v1},
};

use crate::{
    approval,
    audit::{self, Event},
    context::Stop,
    deletion, keys,
    objects::{self, records},
    retention, shares,
    state::change_state,
    tables::{Table, name, within},
    tiering,
    trash::Trashed,
    txn::Txn,
    versions::Versions,
};

/// Records stay without their keys: they allow the sweep, and keep their versions from being given again.
pub(crate) fn erase(txn: &mut Txn<'_, '_>, versions: &mut Versions, study: &Extent) -> Result<(), Stop> {
    versions.staging.check_settled(study)?;
    deletion::check_purge(txn, study)?;
    approval::check_approved(txn, study.tenant.as_str())?;
    if study.study().is_none() || objects::objects_in(txn.overlay, study)? > 0 {
        return Err(Rejection::NotAllowed(format!(
            "cannot erase {study}: it must be a study whose objects have all been deleted"
        ))
        .into());
    }
    for one in Trashed::within(txn.overlay, Table::Trash.of(study), usize::MAX)? {
        deletion::purge_one(txn, versions, &one)?;
    }
    for (row, mut record) in records(txn.overlay, study)? {
        let seal = required("commit", record.commit.as_mut())?;
        let Encryption { key, details, .. } = Encryption::of_nothing(WriteId([0; 16]));
        seal.encryption = Some(v1::Encryption { key, details, ..v1::Encryption::default() });
        seal.content_id = raw(&[0; 32]);
        txn.overlay.put(row, frame(&record));
    }
    for (row, _) in within(txn.overlay, keys::shared_of(&name(study)), usize::MAX)? {
        txn.overlay.delete(row);
    }
    audit::forget_reasons(txn.overlay, study)?;
    retention::forget(txn.overlay, study)?;
    shares::forget(txn.overlay, study)?;
    tiering::forget(txn.overlay, study)?;
    txn.record(Event::new("erase", Some(study.clone()), ""));
    Ok(change_state(txn.overlay, |state| state.purges += 1)?)
}
