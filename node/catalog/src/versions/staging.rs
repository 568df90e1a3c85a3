//! The commits that are currently staged. [`pacsvault_model::catalog::staged`] describes the protocol and its
//! invariants.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_model::{
    catalog::{
        CommitRecord, CommittedVersion, Error, Rejection, View,
        staged::{Staged, StagedCommit},
    },
    ids::{Extent, ObjectKey},
    limits::COMMANDS_PER_ENTRY_MAX,
    wire::{open, required, v1},
};

use crate::{
    keys,
    machine::Machine,
    overlay::Overlay,
    tables::{load_rows, name},
};

/// Most seals staged at once: one entry settles them all. At 100 ms it is 5,000 writes a second; further ones take two round trips.
pub(crate) const STAGED_MAX: usize = COMMANDS_PER_ENTRY_MAX;

/// They are kept in memory: reads look at them, and a scan would pass all that were ever deleted.
pub(crate) fn load(view: &dyn View) -> Result<Staged, Error> {
    let mut staged = BTreeMap::new();
    load_rows(view, keys::all_staged(), |bytes| {
        let v1::StagedRecord { record, epochs } = open("staged record", bytes)?;
        let record = CommittedVersion::try_from(required("record", record)?)?;
        staged.insert(record.commit.key.clone(), Arc::new(StagedCommit { record, epochs }));
        Ok(())
    })?;
    Ok(Arc::new(staged))
}

impl Machine {
    /// What the attempt of `seal` has staged. Refuses while another attempt holds its key, or it holds another key.
    pub(crate) fn own_stage(&self, seal: &CommitRecord) -> Result<Option<&CommittedVersion>, Rejection> {
        match self.staged.get(&seal.key) {
            Some(other) if other.record.commit.write_id != seal.write_id => Err(Rejection::Unsettled),
            None if self.staged.values().any(|other| other.record.commit.write_id == seal.write_id) => {
                Err(Rejection::Malformed(format!("write ID {} is already staged under a different key", seal.write_id)))
            }
            own => Ok(own.map(|own| &own.record)),
        }
    }

    /// Forgets what is staged for `key`.
    pub(crate) fn unstage(&mut self, overlay: &mut Overlay<'_>, key: &ObjectKey) {
        if let Some(staged) = self.staged.get(key) {
            overlay.delete(keys::staged(staged.record.commit.write_id));
            Arc::make_mut(&mut self.staged).remove(key);
        }
    }

    pub(crate) fn check_settled(&self, extent: &Extent) -> Result<(), Rejection> {
        let start = name(extent);
        let is_staged = self.staged.keys().any(|key| keys::object_name(key).starts_with(&start));
        if is_staged { Err(Rejection::Unsettled) } else { Ok(()) }
    }
}
