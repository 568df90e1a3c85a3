//! Writes version records and keeps the indexes, totals and derived tables consistent with them.
//!
//! # Invariants
//!
//! - An object record, the totals of its study or bucket, and all indexes change in the same batch.
//!   These totals cover only current versions, whereas stripe totals cover all live stripes.
//! - The placement index (key prefix 0x23) lists each live stripe under its current placement. The
//!   index of missing shards (0x24) lists exactly the live stripes that have missing shards, each
//!   with the bit mask of its persisted shards. A stripe is live until its version is purged or
//!   re-encoded.
//! - A purged version stays recorded with the index of the entry that purged it, until its whole study
//!   has been [purged](crate::purged_studies). Its number is never reused.
//! - A pack is active exactly as long as it has a live member.

pub(crate) mod open_pack_table;
pub(crate) mod placements;

use open_pack_table::OpenPackTable;
use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, Error, Replace, View},
    documents::{CORRECTION, is_disposable},
    encryption::Encryption,
    ids::{
        LogIndex, ObjectKey, ObjectScope, PlacementId, StripeIndex, VersionNumber, WallMillis,
        WriteId,
    },
    pack::PackMember,
    wire::{
        InvalidField, PlacementEncoding, copy_bytes, encode_framed, failure_set_messages,
        parse_fixed, relocation_message, required, stored_version_message, v1,
    },
};
use placements::PlacementIds;

use crate::{
    context::CommandContext,
    derived::DerivedTables,
    feed, history, keys, object_changes, object_lock,
    objects::{live::LiveRecord, members, resolve, shared::intern_attributes},
    overlay::Overlay,
    pack_usage,
    queue::Queue,
    rejections, released, tenant_usage, tiering,
    txn::Txn,
};

/// The writer of version records, and the in-memory state that changes together with them.
#[derive(Default)]
pub(crate) struct Versions {
    placements: PlacementIds,
    pub derived: DerivedTables,
    pub open_packs: OpenPackTable,
}

impl Versions {
    pub(crate) fn load(view: &dyn View, meta: &v1::Meta) -> Result<Self, Error> {
        Ok(Self {
            placements: PlacementIds::starting_at(PlacementId(meta.next_placement)),
            derived: DerivedTables::load(view, LogIndex(meta.applied))?,
            open_packs: OpenPackTable::load(view)?,
        })
    }

    /// Returns the ID that the next new placement will get.
    pub(crate) fn next_placement(&self) -> PlacementId {
        self.placements.next()
    }

    /// Stores `committed` as the current version of `object`, and moves the previous current
    /// version to its own row.
    pub(crate) fn store_version(
        &mut self,
        txn: &mut Txn<'_, '_>,
        name: &[u8],
        object: v1::ObjectRecord,
        committed: &CommittedVersion,
    ) -> Result<(), Error> {
        let commit = &committed.commit;
        let record = self.index_write(txn.overlay, name, committed)?;
        object_lock::schedule_expiry(txn.overlay, &committed.settings)?;
        tenant_usage::on_versions_added(txn.overlay, &commit.key.tenant, commit.size_bytes)?;
        crate::copy_queue::on_write(txn, &commit.key)?;
        self.supersede(txn, &commit.key, name, &object, record)
    }

    /// Stores `committed` under its own number. It becomes current only if the object has no current version.
    pub(crate) fn insert_version(
        &mut self,
        txn: &mut Txn<'_, '_>,
        name: &[u8],
        committed: &CommittedVersion,
    ) -> Result<(), Error> {
        let commit = &committed.commit;
        let record = self.index_write(txn.overlay, name, committed)?;
        object_lock::schedule_expiry(txn.overlay, &committed.settings)?;
        tenant_usage::on_versions_added(txn.overlay, &commit.key.tenant, commit.size_bytes)?;
        let before = crate::objects::read_object(txn.overlay, name)?.unwrap_or_default();
        if before.current.is_some() {
            txn.overlay.put(
                keys::version(name, committed.version),
                encode_framed(&record),
            );
        }
        let after = v1::ObjectRecord {
            highest_version: before
                .highest_version
                .max(record.highest_version.unwrap_or(record.version)),
            current: before.current.clone().or(Some(record)),
        };
        self.store_object(txn, &commit.key, &before, &after)
    }

    /// Stores `repaired` in place of the current version of `object`, whose shards are lost.
    pub(crate) fn store_repaired(
        &mut self,
        txn: &mut Txn<'_, '_>,
        name: &[u8],
        object: &v1::ObjectRecord,
        repaired: &CommittedVersion,
    ) -> Result<(), Error> {
        let lost = required("current version", object.current.clone())?;
        let row = v1::ObjectRecord {
            highest_version: object.highest_version,
            current: Some(self.index_write(txn.overlay, name, repaired)?),
        };
        self.store_object(txn, &repaired.commit.key, object, &row)?;
        if members::pack_id(&lost).is_some() {
            self.remove_members(
                txn,
                &members::key_of_pack(&lost)?,
                &[repaired.commit.size_bytes],
            )
        } else {
            self.release(txn, vec![lost])
        }
    }

    /// Adds a loose write to the indexes and the derived tables, and returns its stored form.
    fn index_write(
        &mut self,
        overlay: &mut Overlay<'_>,
        name: &[u8],
        committed: &CommittedVersion,
    ) -> Result<v1::StoredVersion, Error> {
        let placements = self.index_stripes(overlay, &committed.commit, committed.version, name)?;
        let mut record = stored_version_message(committed, &PlacementEncoding::ById(&placements));
        intern_attributes(overlay, &committed.commit.key, &mut record)?;
        self.derived.on_record_changed(None, Some(&record))?;
        Ok(record)
    }

    /// Makes `record`, which is a new version in its stored form, the current version of `object`.
    pub(crate) fn supersede(
        &mut self,
        txn: &mut Txn<'_, '_>,
        key: &ObjectKey,
        name: &[u8],
        object: &v1::ObjectRecord,
        record: v1::StoredVersion,
    ) -> Result<(), Error> {
        if let Some(previous) = &object.current {
            txn.overlay.put(
                keys::version(name, VersionNumber(previous.version)),
                encode_framed(previous),
            );
        }
        history::record_change(
            txn,
            name,
            WallMillis(record.time_millis),
            object,
            Some(&record),
        )?;
        let row = v1::ObjectRecord {
            highest_version: record.version,
            current: Some(record),
        };
        self.store_object(txn, key, object, &row)
    }

    /// Stores the record of a new pack. It does not count as an object of its study or bucket.
    pub(crate) fn store_pack(
        &mut self,
        txn: &mut Txn<'_, '_>,
        pack: &CommittedVersion,
        members: &[PackMember],
        usage: v1::PackUsage,
    ) -> Result<(), Error> {
        let name = keys::object_name(&pack.commit.key);
        let placements = self.index_stripes(txn.overlay, &pack.commit, pack.version, &name)?;
        let record = stored_version_message(pack, &PlacementEncoding::ById(&placements));
        self.derived.on_record_changed(None, Some(&record))?;
        let row = v1::ObjectRecord {
            highest_version: pack.version.0,
            current: Some(record),
        };
        txn.overlay.put(keys::object(&name), encode_framed(&row));
        pack_usage::index_members(txn, pack, members);
        pack_usage::set(txn, pack, usage)
    }

    /// Records that members with the given sizes have left a pack, and releases the pack if they
    /// were its last ones.
    pub(crate) fn remove_members(
        &mut self,
        txn: &mut Txn<'_, '_>,
        pack_key: &ObjectKey,
        sizes: &[u64],
    ) -> Result<(), Error> {
        let mut record = members::require_pack(txn.overlay, pack_key)?;
        let pack = resolve(txn.overlay, record.clone())?;
        let mut usage = pack_usage::usage(txn.overlay, &pack)?;
        let subtract = |total: u64, removed: u64| {
            total.checked_sub(removed).ok_or_else(|| {
                Error::Inconsistent(format!("the member counts of {pack_key} are too low"))
            })
        };
        usage.live_members = subtract(usage.live_members, sizes.len() as u64)?;
        usage.live_bytes = subtract(usage.live_bytes, sizes.iter().sum())?;
        pack_usage::set(txn, &pack, usage)?;
        if usage.live_members > 0 {
            return Ok(());
        }
        let name = keys::object_name(pack_key);
        record.deleted = Some(txn.context.deletion());
        txn.overlay.delete(keys::object(&name));
        txn.overlay
            .put(keys::version(&name, pack.version), encode_framed(&record));
        self.release(txn, vec![record])
    }

    /// Releases writes to which no version refers any longer. See [`released::record`].
    pub(crate) fn release(
        &mut self,
        txn: &mut Txn<'_, '_>,
        records: Vec<v1::StoredVersion>,
    ) -> Result<(), Error> {
        for record in &records {
            self.unindex_stripes(txn.overlay, record)?;
        }
        released::record(txn, records)
    }

    /// Marks a member as purged. Its record outlives the pack, so it keeps a copy of the pack's
    /// fields, except for the stripes and the data key.
    fn purge_member(
        &mut self,
        txn: &mut Txn<'_, '_>,
        name: &[u8],
        member: v1::StoredVersion,
    ) -> Result<(), Error> {
        let pack_key = members::key_of_pack(&member)?;
        let mut record = members::join(member, members::require_pack(txn.overlay, &pack_key)?)?;
        let commit = required("commit", record.commit.as_mut())?;
        let size_bytes = commit.size_bytes;
        commit.stripes.clear();
        required("encryption", commit.encryption.as_mut())?.key =
            Encryption::placeholder(WriteId([0; 16])).key;
        record.moved.clear();
        record.deleted = Some(txn.context.deletion());
        txn.overlay.put(
            keys::version(name, VersionNumber(record.version)),
            encode_framed(&record),
        );
        self.remove_members(txn, &pack_key, &[size_bytes])
    }

    /// Sets the current version of `key` after versions were deleted, restored or updated.
    /// `current` may be the version that was already current.
    pub(crate) fn set_current(
        &mut self,
        txn: &mut Txn<'_, '_>,
        key: &ObjectKey,
        before: &v1::ObjectRecord,
        current: Option<v1::StoredVersion>,
    ) -> Result<(), Error> {
        history::record_change(
            txn,
            &keys::object_name(key),
            txn.context.time,
            before,
            current.as_ref(),
        )?;
        let after = v1::ObjectRecord {
            highest_version: before.highest_version,
            current,
        };
        self.store_object(txn, key, before, &after)?;
        record_in_feed(txn, key, before.current.as_ref(), after.current.as_ref())
    }

    /// Writes the row of an object, and updates the totals of its study or bucket, its tier and the
    /// derived tables.
    fn store_object(
        &mut self,
        txn: &mut Txn<'_, '_>,
        key: &ObjectKey,
        before: &v1::ObjectRecord,
        after: &v1::ObjectRecord,
    ) -> Result<(), Error> {
        txn.overlay
            .put(keys::object(&keys::object_name(key)), encode_framed(after));
        let before = before.current.as_ref();
        let after = after.current.as_ref();
        self.derived.on_current_changed(before, after)?;
        object_changes::record(txn, key, before, after)?;
        tiering::on_versions_changed(txn.overlay, &ObjectScope::containing(key), txn.context.time)?;
        let size = |record: Option<&v1::StoredVersion>| {
            record?.commit.as_ref().map(|commit| commit.size_bytes)
        };
        update_collection_totals(
            txn.overlay,
            txn.context,
            key,
            size(before).as_slice(),
            size(after).as_slice(),
            after.map_or(0, |record| record.time_millis),
        )
    }

    /// Writes the stripe and write ID indexes for a new record, and returns the placement ID of
    /// each stripe.
    fn index_stripes(
        &mut self,
        overlay: &mut Overlay<'_>,
        commit: &CommitRecord,
        version: VersionNumber,
        name: &[u8],
    ) -> Result<Vec<PlacementId>, Error> {
        let mut placements: Vec<PlacementId> = Vec::with_capacity(commit.stripes.len());
        for (stripe, index) in commit.stripes.iter().zip(0_u32..) {
            let id = self.placements.intern(overlay, &stripe.placement)?;
            placements.push(id);
            overlay.put(
                keys::placement_stripe(id, commit.write_id, StripeIndex(index)),
                Vec::new(),
            );
            if stripe.persisted.count_ones() as usize != commit.code.total() {
                let missing = v1::MissingRecord {
                    persisted: stripe.persisted,
                };
                missing_index().put(
                    overlay,
                    keys::missing(commit.write_id, StripeIndex(index)),
                    encode_framed(&missing),
                )?;
            }
        }
        let index_record = v1::WriteRecord {
            version: version.0,
            object: copy_bytes(name),
        };
        overlay.put(keys::write(commit.write_id), encode_framed(&index_record));
        Ok(placements)
    }

    /// Marks a version as purged, removes it from the repair indexes and writes its tombstone. Only
    /// a tombstone or a release authorizes garbage collection of the shards of a committed write.
    pub(crate) fn tombstone(
        &mut self,
        txn: &mut Txn<'_, '_>,
        name: &[u8],
        mut record: v1::StoredVersion,
    ) -> Result<(), Error> {
        tenant_usage::on_version_purged(txn.overlay, name, &record)?;
        if members::pack_id(&record).is_some() {
            return self.purge_member(txn, name, record);
        }
        let commit: &v1::Commit = required("commit of a version record", record.commit.as_ref())?;
        let write_id = parse_fixed("write_id", &commit.write_id).map(WriteId)?;
        self.unindex_stripes(txn.overlay, &record)?;
        record.deleted = Some(txn.context.deletion());
        txn.overlay.put(
            keys::version(name, VersionNumber(record.version)),
            encode_framed(&record),
        );
        txn.overlay
            .put(keys::tombstone(txn.context.index, write_id), Vec::new());
        Ok(())
    }

    /// Removes the stripes of a purged or replaced record from the indexes and the derived tables.
    fn unindex_stripes(
        &mut self,
        overlay: &mut Overlay<'_>,
        record: &v1::StoredVersion,
    ) -> Result<(), Error> {
        let commit = required("commit", record.commit.as_ref())?;
        let write_id = parse_fixed("write_id", &commit.write_id).map(WriteId)?;
        let shard_count =
            required("code", commit.code.as_ref()).map(|code| code.data + code.parity)?;
        for (stripe, index) in commit.stripes.iter().zip((0_u32..).map(StripeIndex)) {
            if stripe.persisted.count_ones() != shard_count {
                missing_index().delete(overlay, keys::missing(write_id, index))?;
            }
            overlay.delete(keys::placement_stripe(
                PlacementId(stripe.placement),
                write_id,
                index,
            ));
        }
        self.derived.on_record_changed(Some(record), None)?;
        let (from, to) = keys::quarantined_stripes(write_id);
        for (key, _) in overlay.scan(&from, &to, commit.stripes.len())? {
            overlay.delete(key);
        }
        Ok(())
    }

    /// Replaces the encoding of a live version, and writes a tombstone for the old write.
    pub(crate) fn store_replacement(
        &mut self,
        txn: &mut Txn<'_, '_>,
        replace: &Replace,
        committed: &CommittedVersion,
    ) -> Result<(), Error> {
        let missing = || {
            Error::Inconsistent(format!(
                "the record of write {} is missing",
                replace.replaces
            ))
        };
        let mut record = LiveRecord::load(txn.overlay, replace.replaces)?.ok_or_else(missing)?;
        self.unindex_stripes(txn.overlay, &record.message)?;
        let new = self.index_write(txn.overlay, &record.name, committed)?;
        if record.is_current() {
            self.derived
                .on_current_changed(Some(&record.message), Some(&new))?;
        }
        let mut old = std::mem::replace(&mut record.message, new);
        old.deleted = Some(txn.context.deletion());
        txn.overlay
            .put(keys::replaced(replace.replaces), encode_framed(&old));
        txn.overlay.put(
            keys::tombstone(txn.context.index, replace.replaces),
            Vec::new(),
        );
        record.store(txn.overlay);
        Ok(())
    }

    /// Stores the new placement of one stripe and the resulting durability, and updates the
    /// indexes.
    pub(crate) fn store_relocated(
        &mut self,
        overlay: &mut Overlay<'_>,
        mut record: LiveRecord,
        committed: &CommittedVersion,
        stripe: StripeIndex,
    ) -> Result<(), Error> {
        let commit = &committed.commit;
        let missing = || {
            Error::Inconsistent(format!(
                "stripe {stripe} of write {} is missing",
                commit.write_id
            ))
        };
        let index =
            usize::try_from(stripe.0).map_err(|error| InvalidField::new("stripe", error))?;
        let after = commit.stripes.get(index).ok_or_else(missing)?;
        let new_placement = self.placements.intern(overlay, &after.placement)?;
        let before = record.message.clone();
        let stored = record.stripe_mut(stripe).ok_or_else(missing)?;
        let old_placement = PlacementId(stored.placement);
        stored.placement = new_placement.0;
        stored.persisted = after.persisted;
        if old_placement != new_placement {
            overlay.delete(keys::placement_stripe(
                old_placement,
                commit.write_id,
                stripe,
            ));
            overlay.put(
                keys::placement_stripe(new_placement, commit.write_id, stripe),
                Vec::new(),
            );
            self.derived
                .on_record_changed(Some(&before), Some(&record.message))?;
        }
        update_missing_index(
            overlay,
            commit.write_id,
            stripe,
            after.persisted,
            commit.code.total(),
        )?;
        record.message.durability = failure_set_messages(&committed.durability);
        record.message.degraded = committed.degraded;
        record.message.moved = committed
            .relocations
            .iter()
            .map(|(stripe, relocation)| relocation_message(*stripe, relocation))
            .collect();
        record.store(overlay);
        Ok(())
    }
}

/// Reports to the change feed that a deletion or a restore has changed the current version of `key`.
fn record_in_feed(
    txn: &mut Txn<'_, '_>,
    key: &ObjectKey,
    before: Option<&v1::StoredVersion>,
    after: Option<&v1::StoredVersion>,
) -> Result<(), Error> {
    let media_types: Vec<&str> = before
        .into_iter()
        .chain(after)
        .filter_map(|record| record.commit.as_ref())
        .map(|commit| commit.media_type.as_str())
        .collect();
    let is_unchanged = before.map(|record| record.version) == after.map(|record| record.version);
    if is_unchanged || media_types.iter().copied().all(is_disposable) {
        return Ok(());
    }
    let study = ObjectScope::containing(key);
    if media_types.contains(&CORRECTION) {
        return feed::record_study(txn, &study, v1::FeedEventType::Corrected);
    }
    let Some(instance) = key.instance() else {
        return Ok(());
    };
    let kind = match after {
        None => v1::FeedEventType::Deleted,
        Some(_) if rejections::reason(txn.overlay, key)?.is_some() => return Ok(()),
        Some(_) => v1::FeedEventType::Restored,
    };
    feed::record_instance(txn, &study, key.series(), instance, kind)
}

/// Updates the totals of the study or bucket of `key` when current versions with the sizes `before`
/// are replaced by versions with the sizes `after`, which were stored at `stored_millis`.
pub(crate) fn update_collection_totals(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    key: &ObjectKey,
    before: &[u64],
    after: &[u64],
    stored_millis: u64,
) -> Result<(), Error> {
    let collection = key.collection();
    let scope = ObjectScope::containing(key);
    let totals = crate::objects::collection_totals(overlay, &scope)?;
    let adjust = |sum: u64, minus: u64, plus: u64| {
        sum.checked_sub(minus)
            .and_then(|rest| rest.checked_add(plus))
            .ok_or_else(|| {
                Error::Inconsistent(format!(
                    "the totals of {collection} are out of range: {sum} - {minus} + {plus}"
                ))
            })
    };
    let objects = adjust(totals.objects, before.len() as u64, after.len() as u64)?;
    let size_bytes = adjust(totals.size_bytes, before.iter().sum(), after.iter().sum())?;
    tenant_usage::on_current_changed(overlay, &key.tenant, before, after)?;
    let new = v1::CollectionRecord {
        objects,
        size_bytes,
        arrived_millis: stored_millis,
        ..Default::default()
    };
    tenant_usage::replace_collection_totals(overlay, context, &scope, totals, new)
}

pub(crate) fn missing_index() -> Queue {
    Queue::new(keys::all_missing().0)
}

/// Updates the index of stripes with missing shards to match `persisted`.
pub(crate) fn update_missing_index(
    overlay: &mut Overlay<'_>,
    write_id: WriteId,
    stripe: StripeIndex,
    persisted: u32,
    shard_count: usize,
) -> Result<(), Error> {
    let key = keys::missing(write_id, stripe);
    if persisted.count_ones() as usize != shard_count {
        missing_index().put(
            overlay,
            key,
            encode_framed(&v1::MissingRecord { persisted }),
        )?;
    } else if overlay.get(&key)?.is_some() {
        missing_index().delete(overlay, key)?;
    }
    Ok(())
}
