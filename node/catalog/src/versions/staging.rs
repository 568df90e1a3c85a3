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
    wire::{frame, open, required, v1},
};

use crate::{
    keys,
    overlay::Overlay,
    tables::{load_rows, name},
};

/// Most seals staged at once: one entry settles them all. At 100 ms it is 5,000 writes a second; further ones take two round trips.
const STAGED_MAX: usize = COMMANDS_PER_ENTRY_MAX;

/// The staged commits by key. They are kept in memory because reads consult them, and a scan of their rows would have to
/// skip every row that was ever deleted.
#[derive(Default)]
pub(crate) struct Staging {
    staged: Staged,
}

impl Staging {
    pub(crate) fn load(view: &dyn View) -> Result<Self, Error> {
        let mut staged = BTreeMap::new();
        load_rows(view, keys::all_staged(), |bytes| {
            let v1::StagedRecord { record, epochs } = open("staged record", bytes)?;
            let record = CommittedVersion::try_from(required("record", record)?)?;
            staged.insert(record.commit.key.clone(), Arc::new(StagedCommit { record, epochs }));
            Ok(())
        })?;
        Ok(Self { staged: Arc::new(staged) })
    }

    pub(crate) fn all(&self) -> &Staged {
        &self.staged
    }

    pub(crate) fn contains(&self, key: &ObjectKey) -> bool {
        self.staged.contains_key(key)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.staged.len() >= STAGED_MAX
    }

    /// Stages `record`. The caller has checked that its key has no staged commit.
    pub(crate) fn stage(&mut self, overlay: &mut Overlay<'_>, record: &CommittedVersion, epochs: &[u64]) {
        let row = v1::StagedRecord { record: Some(record.into()), epochs: epochs.to_vec() };
        overlay.put(keys::staged(record.commit.write_id), frame(&row));
        let staged = StagedCommit { record: record.clone(), epochs: epochs.to_vec() };
        Arc::make_mut(&mut self.staged).insert(record.commit.key.clone(), Arc::new(staged));
    }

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
