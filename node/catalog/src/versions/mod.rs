//! Writes version records and keeps the indexes, totals and derived tables consistent with them.
//!
//! **Invariants.**
//! - An object record, the totals of its study or bucket, and all indexes change in the same batch.
//! - Row 0x23 lists a live stripe under its current placement. Row 0x24 holds exactly the persisted bits of live
//!   stripes with missing shards. Totals cover only live records.
//! - A deleted version stays recorded with the index of the entry that deleted it, and its number is never reused.

pub(crate) mod placements;
pub(crate) mod staging;

use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, Error, Replace, View},
    ids::{LogIndex, ObjectKey, PlacementId, StripeIndex, VersionNumber, WriteId},
    wire::{Invalid, Placed, failures_messages, fixed, frame, moved_message, open, raw, required, stored_message, v1},
};
use placements::PlacementIds;
use staging::Staging;

use crate::{
    context::At,
    derived::Tables,
    history, keys, object_lock,
    objects::{live::Record, shared::set_apart},
    overlay::Overlay,
    tiering,
    txn::Txn,
};

/// The writer of version records, with the in-memory state that follows them.
#[derive(Default)]
pub(crate) struct Versions {
    placements: PlacementIds,
    pub derived: Tables,
    pub staging: Staging,
}

impl Versions {
    pub(crate) fn load(view: &dyn View, stored: &v1::Meta) -> Result<Self, Error> {
        Ok(Self {
            placements: PlacementIds::starting_at(PlacementId(stored.next_placement)),
            derived: Tables::load(view, LogIndex(stored.applied))?,
            staging: Staging::load(view)?,
        })
    }

    /// Returns the ID that the next new placement will get.
    pub(crate) fn next_placement(&self) -> PlacementId {
        self.placements.next()
    }

    pub(crate) fn store_version(
        &mut self,
        txn: &mut Txn<'_, '_>,
        name: &[u8],
        object: v1::ObjectRecord,
        sealed: &CommittedVersion,
    ) -> Result<(), Error> {
        let seal = &sealed.commit;
        let placements = self.store_stripes(txn.overlay, seal, sealed.version, name)?;
        object_lock::note_expiry(txn.overlay, &sealed.settings);
        if let Some(live) = &object.live {
            txn.overlay.put(keys::version(name, VersionNumber(live.version)), frame(live));
        }
        let mut live = stored_message(sealed, &Placed::ById(&placements));
        set_apart(txn.overlay, &seal.key, &mut live)?;
        self.derived.changed(None, Some(&live))?;
        // A staged seal counts from its own time: it may have been acknowledged then. Nothing has changed its key since.
        history::note_change(txn, name, sealed.time, &object, Some(&live))?;
        let row = v1::ObjectRecord { newest: sealed.version.0, live: Some(live) };
        self.store_object(txn, &seal.key, &object, &row)
    }

    /// Versions of `key` were deleted or restored: `current` is the one that counts now, which may be the same.
    pub(crate) fn set_current(
        &mut self,
        txn: &mut Txn<'_, '_>,
        key: &ObjectKey,
        before: &v1::ObjectRecord,
        current: Option<v1::StoredVersion>,
    ) -> Result<(), Error> {
        history::note_change(txn, &keys::object_name(key), txn.at.time, before, current.as_ref())?;
        self.store_object(txn, key, before, &v1::ObjectRecord { newest: before.newest, live: current })
    }

    /// Writes the row of an object, and counts it in the sums of its study or bucket and in derived tables.
    fn store_object(
        &mut self,
        txn: &mut Txn<'_, '_>,
        key: &ObjectKey,
        before: &v1::ObjectRecord,
        after: &v1::ObjectRecord,
    ) -> Result<(), Error> {
        txn.overlay.put(keys::object(&keys::object_name(key)), frame(after));
        let before = before.live.as_ref();
        let after = after.live.as_ref();
        self.derived.newest(before, after)?;
        tiering::note_changed(txn.overlay, &pacsvault_model::ids::Extent::of(key), txn.at.time)?;
        let size = |record: Option<&v1::StoredVersion>| record?.commit.as_ref().map(|seal| seal.size_bytes);
        change_collection(txn.overlay, txn.at, key, size(before), size(after))
    }

    /// Indexes of a record about to be stored; answers the placement of each stripe.
    fn store_stripes(
        &mut self,
        overlay: &mut Overlay<'_>,
        seal: &CommitRecord,
        version: VersionNumber,
        name: &[u8],
    ) -> Result<Vec<PlacementId>, Error> {
        let mut placements: Vec<PlacementId> = Vec::with_capacity(seal.stripes.len());
        for (stripe, index) in seal.stripes.iter().zip(0_u32..) {
            let id = self.placements.intern(overlay, &stripe.placement)?;
            placements.push(id);
            overlay.put(keys::placement_stripe(id, seal.write_id, StripeIndex(index)), Vec::new());
            if stripe.persisted.count_ones() as usize != seal.code.total() {
                let missing = v1::MissingRecord { persisted: stripe.persisted };
                overlay.put(keys::missing(seal.write_id, StripeIndex(index)), frame(&missing));
            }
        }
        let instance = v1::AttemptRecord { version: version.0, object: raw(name) };
        overlay.put(keys::instance(seal.write_id), frame(&instance));
        Ok(placements)
    }

    /// Marks a version as deleted, and lets repair forget it. The only authority to delete the shards of a version.
    pub(crate) fn bury(
        &mut self,
        txn: &mut Txn<'_, '_>,
        name: &[u8],
        mut record: v1::StoredVersion,
    ) -> Result<(), Error> {
        let seal: &v1::Commit = required("commit of a version record", record.commit.as_ref())?;
        let instance = fixed("write_id", &seal.write_id).map(WriteId)?;
        self.release(txn.overlay, &record)?;
        record.deleted = Some(txn.at.deletion());
        txn.overlay.put(keys::version(name, VersionNumber(record.version)), frame(&record));
        txn.overlay.put(keys::tombstone(txn.at.index, instance), Vec::new());
        Ok(())
    }

    /// Takes the stripes of a record that dies out of indexes and derived tables.
    fn release(&mut self, overlay: &mut Overlay<'_>, record: &v1::StoredVersion) -> Result<(), Error> {
        let seal = required("commit", record.commit.as_ref())?;
        let instance = fixed("write_id", &seal.write_id).map(WriteId)?;
        let total = required("code", seal.code.as_ref()).map(|code| code.data + code.parity)?;
        for (stripe, index) in seal.stripes.iter().zip((0_u32..).map(StripeIndex)) {
            if stripe.persisted.count_ones() != total {
                overlay.delete(keys::missing(instance, index));
            }
            overlay.delete(keys::placement_stripe(PlacementId(stripe.placement), instance, index));
        }
        self.derived.changed(Some(record), None)?;
        let (from, to) = keys::quarantined_of(instance);
        for (key, _) in overlay.scan(&from, &to, seal.stripes.len())? {
            overlay.delete(key);
        }
        Ok(())
    }

    pub(crate) fn store_replacement(
        &mut self,
        txn: &mut Txn<'_, '_>,
        replace: &Replace,
        sealed: &CommittedVersion,
    ) -> Result<(), Error> {
        let gone = || Error::Inconsistent(format!("the record of write {} is missing", replace.replaces));
        let mut record = Record::live(txn.overlay, replace.replaces)?.ok_or_else(gone)?;
        self.release(txn.overlay, &record.message)?;
        let placements = self.store_stripes(txn.overlay, &sealed.commit, sealed.version, &record.name)?;
        let mut new = stored_message(sealed, &Placed::ById(&placements));
        set_apart(txn.overlay, &sealed.commit.key, &mut new)?;
        self.derived.changed(None, Some(&new))?;
        if record.is_newest() {
            self.derived.newest(Some(&record.message), Some(&new))?;
        }
        let mut old = std::mem::replace(&mut record.message, new);
        old.deleted = Some(txn.at.deletion());
        txn.overlay.put(keys::replaced(replace.replaces), frame(&old));
        txn.overlay.put(keys::tombstone(txn.at.index, replace.replaces), Vec::new());
        record.store(txn.overlay);
        Ok(())
    }

    pub(crate) fn store_relocated(
        &mut self,
        overlay: &mut Overlay<'_>,
        mut record: Record,
        sealed: &CommittedVersion,
        stripe: StripeIndex,
    ) -> Result<(), Error> {
        let seal = &sealed.commit;
        let gone = || Error::Inconsistent(format!("stripe {stripe} of write {} is missing", seal.write_id));
        let index = usize::try_from(stripe.0).map_err(|error| Invalid::new("stripe", error))?;
        let after = seal.stripes.get(index).ok_or_else(gone)?;
        let new = self.placements.intern(overlay, &after.placement)?;
        let before = record.message.clone();
        let stored = record.stripe(stripe).ok_or_else(gone)?;
        let old = PlacementId(stored.placement);
        (stored.placement, stored.persisted) = (new.0, after.persisted);
        if old != new {
            overlay.delete(keys::placement_stripe(old, seal.write_id, stripe));
            overlay.put(keys::placement_stripe(new, seal.write_id, stripe), Vec::new());
            self.derived.changed(Some(&before), Some(&record.message))?;
        }
        note_missing(overlay, (seal.write_id, stripe), after.persisted, seal.code.total())?;
        record.message.durability = failures_messages(&sealed.durability);
        record.message.degraded = sealed.degraded;
        record.message.moved = sealed.moved.iter().map(moved_message).collect();
        record.store(overlay);
        Ok(())
    }
}

/// Replaces an object of `before` bytes by one of `after` bytes in the sums of its study or bucket; `None` is no object.
fn change_collection(
    overlay: &mut Overlay<'_>,
    at: At<'_>,
    key: &ObjectKey,
    before: Option<u64>,
    after: Option<u64>,
) -> Result<(), Error> {
    let collection = key.collection();
    let row = keys::collection(&key.tenant, &collection);
    let sums: v1::CollectionRecord = match overlay.get(&row)? {
        Some(bytes) => open("collection record", &bytes)?,
        None => v1::CollectionRecord::default(),
    };
    let moved = |sum: u64, minus: u64, plus: u64| {
        sum.checked_sub(minus).and_then(|rest| rest.checked_add(plus)).ok_or_else(|| {
            Error::Inconsistent(format!("the totals of {collection} are out of range: {sum} - {minus} + {plus}"))
        })
    };
    let objects = moved(sums.objects, before.is_some().into(), after.is_some().into())?;
    let size_bytes = moved(sums.size_bytes, before.unwrap_or(0), after.unwrap_or(0))?;
    if objects == 0 {
        overlay.delete(row);
    } else {
        let sums = v1::CollectionRecord { objects, size_bytes, changed_index: at.index.0, changed_millis: at.time.0 };
        overlay.put(row, frame(&sums));
    }
    Ok(())
}

/// Keeps the index of stripes with missing shards true.
pub(crate) fn note_missing(
    overlay: &mut Overlay<'_>,
    (instance, stripe): (WriteId, StripeIndex),
    persisted: u32,
    total: usize,
) -> Result<(), Error> {
    let key = keys::missing(instance, stripe);
    if persisted.count_ones() as usize != total {
        overlay.put(key, frame(&v1::MissingRecord { persisted }));
    } else if overlay.get(&key)?.is_some() {
        overlay.delete(key);
    }
    Ok(())
}
