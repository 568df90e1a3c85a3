//! The objects whose current version is not in a pack yet.
//!
//! The instances of a study are counted by the second in which they arrived. The first and the last
//! arrival therefore stay exact when instances leave the backlog, and a rebuild produces the same
//! rows. A log entry usually changes one of these rows and the row of the totals.
//!
//! A bucket is too large to be searched for its loose objects, so each of them has its own row.
//!
//! The rows of each study or bucket form a [`Queue`]. A further queue orders the studies and buckets
//! by their first row.
//!
//! # Invariants
//!
//! A row whose count reaches 0 is deleted, so a study that is completely packed has no rows.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::Error,
    documents::is_packable,
    ids::{LogIndex, ObjectKey},
    wire::{encode_framed, v1},
};

use crate::{
    derived::table::DerivedTable,
    keys,
    overlay::Overlay,
    queue::{self, Queue},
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
    if commit.stripes.is_empty() || commit.encryption.as_ref()?.pack_state() != v1::PackState::Loose
    {
        return None;
    }
    let key = ObjectKey::try_from(commit.key.clone()?).ok()?;
    if !is_packable(&key, &commit.media_type) {
        return None;
    }
    let name = keys::object_name(&key);
    let collection = keys::collection_prefix(&name);
    let mut row = keys::pack_backlog_second(collection, record.time_millis);
    if key.is_instance() {
        return Some(row);
    }
    row.extend_from_slice(&name[collection.len()..]);
    // Catalog recovery would take an empty member for a copy of a delete marker.
    (commit.size_bytes > 0).then_some(row)
}

/// Returns the backlog of the study or bucket whose object names begin with `collection`.
pub(crate) fn arrivals(collection: &[u8]) -> Queue {
    Queue::derived(keys::pack_backlog(collection))
}

/// Returns the studies and buckets that have a backlog, by the second of their first arrival.
pub(crate) fn collections() -> Queue {
    Queue::derived(keys::pack_backlog(&[0]))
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
        3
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
        let mut old_heads = BTreeMap::new();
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
            let collection = keys::collection_prefix(&row[1..]).to_vec();
            let is_added_or_removed = (before.instances == 0) != (instances == 0);
            if is_added_or_removed && !collection.is_empty() {
                let queue = arrivals(&collection);
                old_heads.entry(collection).or_insert(queue.head(overlay)?);
                if instances == 0 {
                    queue.delete(overlay, row)?;
                } else {
                    queue.put(overlay, row, encode_framed(&after))?;
                }
            } else if instances == 0 {
                overlay.delete_outside_digest(row);
            } else if after != before {
                overlay.put_outside_digest(row, encode_framed(&after));
            }
        }
        queue::trim(overlay)?;
        let order = collections();
        for (collection, old_head) in old_heads {
            let head = arrivals(&collection).head(overlay)?;
            if head == old_head {
                continue;
            }
            if let Some(second) = old_head {
                order.delete(overlay, order.key(second, &collection))?;
            }
            if let Some(second) = head {
                order.put(overlay, order.key(second, &collection), Vec::new())?;
            }
        }
        queue::trim(overlay)?;
        Ok(true)
    }

    fn reset(&mut self) {
        self.changes.clear();
    }
}
