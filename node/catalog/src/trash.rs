//! The trash, which keeps deleted versions until they are purged. [`crate::deletion`] decides what enters and leaves
//! it.
//!
//! **Invariants.** A version in the trash is live for repair, scrubbing and garbage collection, and absent for readers
//! of the current state. Only purging releases its shards.

use pacsvault_model::{
    catalog::{Error, View},
    ids::{Extent, ObjectKey, Tenant, VersionNumber, WallMillis},
    layout::{Layout, VolumeState},
    policy::Policy,
    wire::{frame, parse, required, v1},
};

use crate::{
    keys,
    overlay::Overlay,
    tables::{Table, extent, read, values},
};

/// Unless the policy says otherwise, a trash may take one of so many parts of all room.
const ROOM_SHARE: u64 = 4;

/// One version in the trash.
pub(crate) struct Trashed {
    pub key: ObjectKey,
    pub version: VersionNumber,
    pub until_millis: u64,
    pub index: u64,
    pub deleted_millis: u64,
    pub size_bytes: u64,
}

impl Trashed {
    pub fn within(view: &dyn View, prefix: Vec<u8>, limit: usize) -> Result<Vec<Self>, Error> {
        let one = |v1::TrashRecord { what, until_millis, index, deleted_millis, size_bytes }| {
            let what = required("what", what)?;
            let (version, key) = (VersionNumber(what.version()), parse("key", what.key)?);
            Ok(Self { key, version, until_millis, index, deleted_millis, size_bytes })
        };
        values(view, prefix, limit)?.into_iter().map(one).collect()
    }

    /// Those of the object with this name.
    pub fn of_object(view: &dyn View, name: &[u8]) -> Result<Vec<Self>, Error> {
        Self::within(view, Table::Trash.key(&[name]), usize::MAX)
    }

    fn rows(&self) -> [Vec<u8>; 2] {
        let (name, version) = (keys::object_name(&self.key), self.version.0.to_be_bytes());
        [
            Table::Trash.key(&[&name, &version]),
            Table::Ripening.key(&[&self.until_millis.to_be_bytes(), &name, &version]),
        ]
    }

    fn count(&self, overlay: &mut Overlay<'_>, change: fn(u64, u64) -> u64) -> Result<(), Error> {
        if self.size_bytes > 0 {
            let size_bytes = change(bytes_in(overlay, &self.key.tenant)?, self.size_bytes);
            overlay.put(Table::TrashSum.of(&Extent::all(&self.key.tenant)), frame(&v1::TrashSumRecord { size_bytes }));
        }
        Ok(())
    }

    pub fn put(&self, overlay: &mut Overlay<'_>) -> Result<(), Error> {
        let what = Some(v1::Delete { key: Some((&self.key).into()), version: Some(self.version.0) });
        let Self { until_millis, index, deleted_millis, size_bytes, .. } = *self;
        let record = frame(&v1::TrashRecord { what, until_millis, index, deleted_millis, size_bytes });
        self.rows().into_iter().for_each(|row| overlay.put(row, record.clone()));
        self.count(overlay, u64::saturating_add)
    }

    /// Takes it out of the trash, and answers its record.
    pub fn take(&self, overlay: &mut Overlay<'_>) -> Result<v1::StoredVersion, Error> {
        self.rows().into_iter().for_each(|row| overlay.delete(row));
        self.count(overlay, u64::saturating_sub)?;
        let record = read(overlay, &keys::version(&keys::object_name(&self.key), self.version))?;
        record.ok_or_else(|| Error::Inconsistent(format!("{} is in the trash but has no version record", self.key)))
    }
}

/// When a version was deleted that is in the trash.
pub(crate) fn deleted_at(view: &dyn View, name: &[u8], version: u32) -> Result<Option<WallMillis>, Error> {
    let record: Option<v1::TrashRecord> = read(view, &Table::Trash.key(&[name, &version.to_be_bytes()]))?;
    Ok(record.map(|record| WallMillis(record.deleted_millis)))
}

pub(crate) fn is_trashed(view: &dyn View, name: &[u8], version: u32) -> Result<bool, Error> {
    Ok(deleted_at(view, name, version)?.is_some())
}

fn bytes_in(view: &dyn View, tenant: &Tenant) -> Result<u64, Error> {
    let sum: Option<v1::TrashSumRecord> = read(view, &Table::TrashSum.of(&Extent::all(tenant)))?;
    Ok(sum.map_or(0, |sum| sum.size_bytes))
}

/// What the trash of one tenant takes, and may take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Space {
    /// Whose.
    pub tenant: Tenant,
    /// Content bytes in it.
    pub bytes: u64,
    /// From so many on nothing is deleted; 0: no limit.
    pub bytes_max: u64,
    /// How long what is deleted stays in it.
    pub window_s: u64,
}

/// [`Space`] of one tenant.
pub fn space_of(view: &dyn View, layout: &Layout, policy: &Policy, tenant: Tenant) -> Result<Space, Error> {
    let settings = policy.settings(tenant.as_str());
    let volumes = layout.volumes.values().filter(|volume| volume.state != VolumeState::Fenced);
    let share = || volumes.map(|volume| volume.capacity_bytes / ROOM_SHARE).fold(0, u64::saturating_add);
    let (bytes_max, window_s) = (settings.max_trash_bytes.unwrap_or_else(share), settings.trash_ms / 1_000);
    Ok(Space { bytes: bytes_in(view, &tenant)?, tenant, bytes_max, window_s })
}

/// What a study or bucket has in the trash.
pub fn trashed(view: &dyn View, extent: &Extent) -> Result<Vec<v1::TrashRecord>, Error> {
    values(view, Table::Trash.of(extent), usize::MAX)
}

/// The next study or bucket of a tenant that has something in the trash.
pub fn next_trashed(view: &dyn View, tenant: &Tenant, after: Option<&Extent>) -> Result<Option<Extent>, Error> {
    let (start, to) = keys::within(Table::Trash.of(&Extent::all(tenant)));
    let from = after.map(|extent| keys::within(Table::Trash.of(extent)).1).unwrap_or_default().max(start);
    view.scan(&from, &to, 1)?.first().map(|(key, _)| extent(&key[2..])).transpose()
}

/// When the next version of all is purged.
pub fn next_purge(view: &dyn View) -> Result<Option<WallMillis>, Error> {
    Ok(Trashed::within(view, Table::Ripening.key(&[]), 1)?.first().map(|one| WallMillis(one.until_millis)))
}
