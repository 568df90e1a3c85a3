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
    audit::{self, Event},
    context::{At, Stop},
    keys,
    machine::Machine,
    objects::{self, records},
    overlay::Overlay,
    retention, shares,
    state::{change_state, state},
    tables::{Table, name, within},
    tiering,
    trash::Trashed,
};

impl Machine {
    /// Records stay without their keys: they allow the sweep, and keep their versions from being given again.
    pub(crate) fn erase(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, study: &Extent) -> Result<(), Stop> {
        self.check_settled(study)?;
        self.check_purge(overlay, study)?;
        self.check_approved(at, study.tenant.as_str())?;
        if state(overlay)?.upgrading {
            return Err(Rejection::NotAllowed(
                "data stored by an earlier release is still being indexed; retry later".to_owned(),
            )
            .into());
        }
        if study.study().is_none() || objects::objects_in(overlay, study)? > 0 {
            return Err(Rejection::NotAllowed(format!(
                "cannot erase {study}: it must be a study whose objects have all been deleted"
            ))
            .into());
        }
        for one in Trashed::within(overlay, Table::Trash.of(study), usize::MAX)? {
            self.purge_one(overlay, at, &one)?;
        }
        for (row, mut record) in records(overlay, study)? {
            let seal = required("commit", record.commit.as_mut())?;
            let Encryption { key, details, .. } = Encryption::of_nothing(WriteId([0; 16]));
            seal.encryption = Some(v1::Encryption { key, details, ..v1::Encryption::default() });
            seal.content_id = raw(&[0; 32]);
            overlay.put(row, frame(&record));
        }
        for (row, _) in within(overlay, keys::shared_of(&name(study)), usize::MAX)? {
            overlay.delete(row);
        }
        audit::forget_reasons(overlay, study)?;
        retention::forget(overlay, study)?;
        shares::forget(overlay, study)?;
        tiering::forget(overlay, study)?;
        self.append(overlay, at, Event::new("erase", Some(study.clone()), ""));
        Ok(change_state(overlay, |state| state.purges += 1)?)
    }
}
