//! The instances whose current version is not in a pack yet.
//!
//! The instances of a study are counted by the second in which they arrived. The first and the last
//! arrival therefore stay exact when instances leave the backlog, and a rebuild produces the same
//! rows. A log entry usually changes one of these rows and the row of the totals.
//!
//! # Invariants
//!
//! A row whose count reaches 0 is deleted, so a study that is completely packed has no rows.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::Error,
    ids::LogIndex,
    wire::{encode_framed, v1},
};

use crate::{
    derived::table::DerivedTable,
    keys,
    objects::{is_delete_marker, is_protected},
    overlay::Overlay,
    tables::read_message,
};

/// The net change to one row.
#[derive(Default)]
struct BacklogChange {
    instances: i128,
    size_bytes: i128,
}

/// The buffered changes to the backlog, by row key.
#[derive(Default)]
pub(crate) struct PackBacklogTable {
    changes: BTreeMap<Vec<u8>, BacklogChange>,
}

/// Returns the key of the row that counts `record` while it is current, or `None` if the record
/// cannot be packed or is already in a pack.
pub(crate) fn backlog_key(record: &v1::StoredVersion) -> Option<Vec<u8>> {
    let commit = record.commit.as_ref()?;
    let key = commit.key.as_ref()?;
    let Some(v1::object_key::Name::Instance(name)) = &key.name else {
        return None;
    };
    let is_member = commit.stripes.is_empty() || commit.encryption.as_ref()?.extent.is_some();
    if is_member || !is_protected(record) || is_delete_marker(record) {
        return None;
    }
    let mut row = keys::pack_backlog(&keys::tenant_study(&key.tenant, &name.study));
    row.extend_from_slice(&record.time_millis.div_ceil(1_000).to_be_bytes());
    Some(row)
}

impl PackBacklogTable {
    fn count(&mut self, record: &v1::StoredVersion, sign: i128) {
        let Some((row, commit)) = backlog_key(record).zip(record.commit.as_ref()) else {
            return;
        };
        for row in [row, keys::pack_backlog(&[])] {
            let change = self.changes.entry(row).or_default();
            change.instances += sign;
            change.size_bytes += sign * i128::from(commit.size_bytes);
        }
    }
}

impl DerivedTable for PackBacklogTable {
    fn name(&self) -> &'static str {
        "pack-backlog"
    }

    fn version(&self) -> u32 {
        1
    }

    fn key_range(&self) -> keys::Range {
        keys::prefix_range(keys::pack_backlog(&[]))
    }

    fn on_current_changed(
        &mut self,
        before: Option<&v1::StoredVersion>,
        after: Option<&v1::StoredVersion>,
    ) -> Result<(), Error> {
        if let Some(record) = before {
            self.count(record, -1);
        }
        if let Some(record) = after {
            self.count(record, 1);
        }
        Ok(())
    }

    fn flush(&mut self, overlay: &mut Overlay<'_>, _index: LogIndex) -> Result<bool, Error> {
        for (row, change) in std::mem::take(&mut self.changes) {
            let before: v1::PackBacklogRecord = read_message(overlay, &row)?.unwrap_or_default();
            let instances = u64::try_from(i128::from(before.instances) + change.instances);
            let size_bytes = u64::try_from(i128::from(before.size_bytes) + change.size_bytes);
            let (Ok(instances), Ok(size_bytes)) = (instances, size_bytes) else {
                return Ok(false);
            };
            let after = v1::PackBacklogRecord {
                instances,
                size_bytes,
            };
            if instances == 0 {
                overlay.delete_outside_digest(row);
            } else if after != before {
                overlay.put_outside_digest(row, encode_framed(&after));
            }
        }
        Ok(true)
    }

    fn reset(&mut self) {
        self.changes.clear();
    }
}
