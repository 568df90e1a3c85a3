//! The commits that are currently staged. [`pacsvault_model::catalog::staged`] describes the
//! protocol and its invariants.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_model::{
    catalog::{
        CommitRecord, CommittedVersion, Error, Rejection, View,
        staged::{StagedCommit, StagedCommits},
    },
    ids::{ObjectKey, ObjectScope},
    limits::COMMANDS_PER_ENTRY_MAX,
    wire::{decode_framed, encode_framed, required, v1},
};

use crate::{
    keys,
    overlay::Overlay,
    tables::{load_rows, scope_prefix},
};

/// The most commits that can be staged concurrently, chosen so that one log entry can resolve them
/// all. If each commit stays staged for 100 ms, this limit allows 5,000 writes per second. Writes
/// beyond the limit are not staged, and take two round trips: one to write the shards and one to
/// commit.
const STAGED_MAX: usize = COMMANDS_PER_ENTRY_MAX;

/// The staged commits by key. They are kept in memory because reads consult them, and a scan of
/// their rows would have to skip every row that was ever deleted.
#[derive(Default)]
pub(crate) struct Staging {
    staged: StagedCommits,
}

impl Staging {
    pub(crate) fn load(view: &dyn View) -> Result<Self, Error> {
        let mut staged = BTreeMap::new();
        load_rows(view, keys::all_staged(), |bytes| {
            let v1::StagedRecord { record, epochs } = decode_framed("staged record", bytes)?;
            let record = CommittedVersion::try_from(required("record", record)?)?;
            staged.insert(
                record.commit.key.clone(),
                Arc::new(StagedCommit { record, epochs }),
            );
            Ok(())
        })?;
        Ok(Self {
            staged: Arc::new(staged),
        })
    }

    pub(crate) fn all(&self) -> &StagedCommits {
        &self.staged
    }

    pub(crate) fn contains(&self, key: &ObjectKey) -> bool {
        self.staged.contains_key(key)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.staged.len() >= STAGED_MAX
    }

    /// Stages `record`. The caller has checked that its key has no staged commit.
    pub(crate) fn stage(
        &mut self,
        overlay: &mut Overlay<'_>,
        record: &CommittedVersion,
        epochs: &[u64],
    ) {
        let row = v1::StagedRecord {
            record: Some(record.into()),
            epochs: epochs.to_vec(),
        };
        overlay.put(keys::staged(record.commit.write_id), encode_framed(&row));
        let staged = StagedCommit {
            record: record.clone(),
            epochs: epochs.to_vec(),
        };
        Arc::make_mut(&mut self.staged).insert(record.commit.key.clone(), Arc::new(staged));
    }

    /// Returns the staged record of this write, if any. Rejects the write if another write has
    /// staged the same key, or if this write ID is staged under a different key.
    pub(crate) fn find_staged(
        &self,
        commit: &CommitRecord,
    ) -> Result<Option<&CommittedVersion>, Rejection> {
        match self.staged.get(&commit.key) {
            Some(other) if other.record.commit.write_id != commit.write_id => {
                Err(Rejection::CommitPending)
            }
            None if self
                .staged
                .values()
                .any(|other| other.record.commit.write_id == commit.write_id) =>
            {
                Err(Rejection::Malformed(format!(
                    "write ID {} is already staged under a different key",
                    commit.write_id
                )))
            }
            entry => Ok(entry.map(|entry| &entry.record)),
        }
    }

    /// Removes the staged commit of `key`, if any.
    pub(crate) fn unstage(&mut self, overlay: &mut Overlay<'_>, key: &ObjectKey) {
        if let Some(staged) = self.staged.get(key) {
            overlay.delete(keys::staged(staged.record.commit.write_id));
            Arc::make_mut(&mut self.staged).remove(key);
        }
    }

    /// Rejects the command if any key within `scope` has a staged commit.
    pub(crate) fn check_none_staged(&self, scope: &ObjectScope) -> Result<(), Rejection> {
        let prefix = scope_prefix(scope);
        let is_staged = self
            .staged
            .keys()
            .any(|key| keys::object_name(key).starts_with(&prefix));
        if is_staged {
            Err(Rejection::CommitPending)
        } else {
            Ok(())
        }
    }
}
