//! The trash, which keeps deleted versions until they are purged. [`crate::deletion`] decides when
//! versions enter and leave it.
//!
//! # Invariants
//!
//! A version in the trash is live for repair, scrubbing and garbage collection, and absent for
//! readers of the current state. Its shards are released only when it is purged, or when
//! re-encoding replaces them.

use std::iter;

use pacsvault_model::{
    catalog::{Error, View, trash::VERSIONS_PER_COMMAND_MAX, view::Rows},
    ids::{ObjectKey, ObjectScope, Tenant, VersionNumber, WallMillis},
    layout::Layout,
    policy::Policy,
    wire::{decode_framed, encode_framed, parse, required, v1},
};

use crate::{
    cluster::disk_volumes,
    keys,
    overlay::Overlay,
    queue::Queue,
    tables::{Table, parse_scope, read_message, scan_messages, scan_prefix},
};

/// By default, the trash of a tenant may use the cluster's raw disk capacity divided by this
/// number.
const DEFAULT_CAPACITY_DIVISOR: u64 = 4;

/// One version in the trash.
pub(crate) struct TrashEntry {
    pub key: ObjectKey,
    pub version: VersionNumber,
    /// The time from which the version may be purged, by the retention clock.
    pub until_millis: u64,
    /// The index of the entry that deleted the version.
    pub index: u64,
    pub deleted_millis: u64,
    pub size_bytes: u64,
    /// The sender whose share of the trash the version uses.
    pub sender: Option<String>,
    pub deleted_by: String,
}

impl TrashEntry {
    pub fn scan(view: &dyn View, prefix: Vec<u8>, limit: usize) -> Result<Vec<Self>, Error> {
        Self::parse_rows(&scan_prefix(view, prefix, limit)?)
    }

    /// Returns a batch of the entries whose time in the trash has ended, oldest first.
    pub fn due(view: &dyn View, clock_millis: u64) -> Result<Vec<Self>, Error> {
        Self::parse_rows(&Queue::of(Table::PurgeQueue).front(
            view,
            clock_millis,
            VERSIONS_PER_COMMAND_MAX,
        )?)
    }

    fn parse_rows(rows: &Rows) -> Result<Vec<Self>, Error> {
        let parse_record = |v1::TrashRecord {
                                version: target,
                                until_millis,
                                index,
                                deleted_millis,
                                size_bytes,
                                sender,
                                deleted_by,
                            }| {
            let target = required("what", target)?;
            let version = VersionNumber(target.version());
            let key = parse("key", target.key)?;
            Ok(Self {
                key,
                version,
                until_millis,
                index,
                deleted_millis,
                size_bytes,
                sender: Some(sender).filter(|sender| !sender.is_empty()),
                deleted_by,
            })
        };
        rows.iter()
            .map(|(_, value)| parse_record(decode_framed("trash record", value)?))
            .collect()
    }

    /// Returns the entries that one command handles: all those of a study, or a batch from a bucket.
    pub fn batch(view: &dyn View, scope: &ObjectScope) -> Result<Vec<Self>, Error> {
        let limit = if scope.study().is_some() {
            usize::MAX
        } else {
            VERSIONS_PER_COMMAND_MAX
        };
        Self::scan(view, Table::Trash.scope_key(scope), limit)
    }

    pub fn target(&self) -> (ObjectKey, VersionNumber) {
        (self.key.clone(), self.version)
    }

    /// Returns the entries of the object with this name.
    pub fn for_object(view: &dyn View, name: &[u8]) -> Result<Vec<Self>, Error> {
        Self::scan(view, Table::Trash.key(&[name]), usize::MAX)
    }

    /// Returns the keys of this entry in the trash table and in the purge queue.
    fn row_keys(&self) -> [Vec<u8>; 2] {
        let name = keys::object_name(&self.key);
        let version = self.version.0.to_be_bytes();
        [
            Table::Trash.key(&[&name, &version]),
            Table::PurgeQueue.key(&[&self.until_millis.to_be_bytes(), &name, &version]),
        ]
    }

    fn update_total(
        &self,
        overlay: &mut Overlay<'_>,
        change: fn(u64, u64) -> u64,
    ) -> Result<(), Error> {
        if self.size_bytes == 0 {
            return Ok(());
        }
        let tenant = &self.key.tenant;
        for sender in iter::once(None).chain(self.sender.as_deref().map(Some)) {
            let size_bytes = change(total_bytes(overlay, tenant, sender)?, self.size_bytes);
            overlay.put(
                total_key(tenant, sender),
                encode_framed(&v1::TrashTotalRecord { size_bytes }),
            );
        }
        Ok(())
    }

    pub fn put(&self, overlay: &mut Overlay<'_>) -> Result<(), Error> {
        let target = Some(v1::Delete {
            key: Some((&self.key).into()),
            version: Some(self.version.0),
        });
        let Self {
            until_millis,
            index,
            deleted_millis,
            size_bytes,
            ..
        } = *self;
        let record = encode_framed(&v1::TrashRecord {
            version: target,
            until_millis,
            index,
            deleted_millis,
            size_bytes,
            sender: self.sender.clone().unwrap_or_default(),
            deleted_by: self.deleted_by.clone(),
        });
        let [row, queue_row] = self.row_keys();
        overlay.put(row, record.clone());
        Queue::of(Table::PurgeQueue).put(overlay, queue_row, record)?;
        self.update_total(overlay, u64::saturating_add)
    }

    /// Removes the entry from the trash and returns its version record.
    pub fn take(&self, overlay: &mut Overlay<'_>) -> Result<v1::StoredVersion, Error> {
        let [row, queue_row] = self.row_keys();
        overlay.delete(row);
        Queue::of(Table::PurgeQueue).delete(overlay, queue_row)?;
        self.update_total(overlay, u64::saturating_sub)?;
        let record = read_message(
            overlay,
            &keys::version(&keys::object_name(&self.key), self.version),
        )?;
        record.ok_or_else(|| {
            Error::Inconsistent(format!(
                "{} is in the trash but has no version record",
                self.key
            ))
        })
    }
}

/// Returns when a version was deleted, or `None` if it is not in the trash.
pub(crate) fn deleted_at(
    view: &dyn View,
    name: &[u8],
    version: u32,
) -> Result<Option<WallMillis>, Error> {
    let record: Option<v1::TrashRecord> =
        read_message(view, &Table::Trash.key(&[name, &version.to_be_bytes()]))?;
    Ok(record.map(|record| WallMillis(record.deleted_millis)))
}

pub(crate) fn is_trashed(view: &dyn View, name: &[u8], version: u32) -> Result<bool, Error> {
    Ok(deleted_at(view, name, version)?.is_some())
}

fn total_key(tenant: &Tenant, sender: Option<&str>) -> Vec<u8> {
    Table::TrashTotal.tenant_key(tenant, &[sender.unwrap_or_default().as_bytes()])
}

/// Returns the size of a tenant's trash, or of the part that is charged to `sender`.
pub(crate) fn total_bytes(
    view: &dyn View,
    tenant: &Tenant,
    sender: Option<&str>,
) -> Result<u64, Error> {
    let total: Option<v1::TrashTotalRecord> = read_message(view, &total_key(tenant, sender))?;
    Ok(total.map_or(0, |total| total.size_bytes))
}

/// The size and the limits of one tenant's trash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TrashUsage {
    pub tenant: Tenant,
    /// The total content size of the versions in the trash.
    pub bytes: u64,
    /// The size at which further deletions are rejected, or 0 for no limit.
    pub bytes_max: u64,
    /// How long a deleted version stays in the trash, in seconds.
    pub retention_s: u64,
}

/// Returns the size and the limits of the trash of `tenant`.
pub fn tenant_usage(
    view: &dyn View,
    layout: &Layout,
    policy: &Policy,
    tenant: Tenant,
) -> Result<TrashUsage, Error> {
    let settings = policy.settings(tenant.as_str());
    let default_limit = || {
        disk_volumes(layout)
            .map(|volume| volume.capacity_bytes / DEFAULT_CAPACITY_DIVISOR)
            .fold(0, u64::saturating_add)
    };
    let bytes_max = settings.max_trash_bytes.unwrap_or_else(default_limit);
    let retention_s = settings.trash_retention_ms / 1_000;
    Ok(TrashUsage {
        bytes: total_bytes(view, &tenant, None)?,
        tenant,
        bytes_max,
        retention_s,
    })
}

/// Returns the versions that a study or bucket has in the trash.
pub fn list_trash(view: &dyn View, scope: &ObjectScope) -> Result<Vec<v1::TrashRecord>, Error> {
    scan_messages(view, Table::Trash.scope_key(scope), usize::MAX)
}

/// Returns whether a study or bucket has any version in the trash.
pub fn has_versions(view: &dyn View, scope: &ObjectScope) -> Result<bool, Error> {
    Ok(!TrashEntry::scan(view, Table::Trash.scope_key(scope), 1)?.is_empty())
}

/// Returns the first study or bucket of a tenant after `after` that has versions in the trash.
pub fn next_scope(
    view: &dyn View,
    tenant: &Tenant,
    after: Option<&ObjectScope>,
) -> Result<Option<ObjectScope>, Error> {
    let (start, to) = keys::prefix_range(Table::Trash.scope_key(&ObjectScope::for_tenant(tenant)));
    let from = after
        .map(|scope| keys::prefix_range(Table::Trash.scope_key(scope)).1)
        .unwrap_or_default()
        .max(start);
    view.scan(&from, &to, 1)?
        .first()
        .map(|(key, _)| parse_scope(&key[2..]))
        .transpose()
}

/// Returns the earliest time at which any version is due to be purged.
pub fn next_purge(view: &dyn View) -> Result<Option<WallMillis>, Error> {
    Ok(Queue::of(Table::PurgeQueue).head(view)?.map(WallMillis))
}
