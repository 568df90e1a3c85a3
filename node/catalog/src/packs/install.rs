//! Stores a pack whose members are new versions. For a new study, this needs no read per member.

use std::sync::Arc;

use pacsvault_model::{
    catalog::{CommittedVersion, Error, View},
    ids::{ObjectKey, ObjectScope, Uid, WallMillis},
    pack::{PackManifest, PackMember},
    wire::{copy_bytes, v1},
};

use crate::{
    derived::table::SeriesTotals,
    keys,
    objects::{
        chunks::{self, ChunkEntry},
        packed_uids, read_object, shared,
    },
    overlay::Overlay,
    retention,
    tables::{scan_prefix, scope_prefix},
    tenant_usage, tiering,
    txn::Txn,
    versions::{Versions, update_collection_totals},
};

/// Returns, in ascending order, the positions of the members whose keys have ever had a version.
pub(super) fn existing_keys(view: &dyn View, members: &[PackMember]) -> Result<Vec<usize>, Error> {
    let mut positions = Vec::new();
    let Some(first) = members.first() else {
        return Ok(positions);
    };
    // A study with chunks also has the object row of a pack or of a deleted instance.
    let study = scope_prefix(&ObjectScope::containing(&first.key));
    if scan_prefix(view, keys::object(&study), 1)?.is_empty() {
        return Ok(positions);
    }
    for (position, member) in members.iter().enumerate() {
        if read_object(view, &keys::object_name(&member.key))?.is_some() {
            positions.push(position);
        }
    }
    Ok(positions)
}

/// Stores `pack` and makes each of `members` the current version of its key. The version number of a
/// member must exceed all that its key has had. `time` overrides the times of the members. The caller
/// must move the other members of `manifest` into the pack.
pub(super) fn add_pack(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    pack: &CommittedVersion,
    manifest: &PackManifest,
    members: &[PackMember],
    time: Option<WallMillis>,
) -> Result<(), Error> {
    let scope = ObjectScope::containing(&pack.commit.key);
    let study = scope_prefix(&scope);
    let existing = existing_keys(txn.overlay, members)?;
    let total_bytes = |members: &[PackMember]| members.iter().map(|member| member.size_bytes).sum();
    let usage = v1::PackUsage {
        members: manifest.members.len() as u64,
        live_members: manifest.members.len() as u64,
        live_bytes: total_bytes(&manifest.members),
    };
    tenant_usage::on_versions_added(txn.overlay, &scope.tenant, total_bytes(members))?;
    versions.store_pack(txn, pack, &manifest.members, usage)?;
    if members.is_empty() {
        return Ok(());
    }

    let entries = new_entries(txn.overlay, pack, members, time)?;
    if scope.bucket().is_some() {
        let mut pairs = members.iter().zip(entries);
        return pairs.try_for_each(|(member, entry)| add_row(txn, versions, &member.key, &entry));
    }
    let mut first_versions = Vec::with_capacity(members.len());
    let mut later_versions = Vec::new();
    for (position, entry) in entries.into_iter().enumerate() {
        let key = &members[position].key;
        let repeats_key = position > 0 && members[position - 1].key == *key;
        if repeats_key || existing.binary_search(&position).is_ok() {
            later_versions.push((key, entry));
        } else {
            first_versions.push(entry);
        }
    }
    for group in first_versions.chunk_by(|left, right| Arc::ptr_eq(&left.group, &right.group)) {
        let added = SeriesTotals {
            instances: group.len() as u64,
            size_bytes: group.iter().map(|entry| entry.size_bytes).sum(),
        };
        versions
            .derived
            .on_members_added(&group[0].to_record(&study), added)?;
    }
    let sizes: Vec<u64> = first_versions
        .iter()
        .map(|entry| entry.size_bytes)
        .collect();
    update_collection_totals(
        txn.overlay,
        txn.context,
        &pack.commit.key,
        &[],
        &sizes,
        txn.context.time.0,
    )?;
    chunks::insert(txn.overlay, &study, first_versions)?;
    for (key, entry) in later_versions {
        add_row(txn, versions, key, &entry)?;
    }

    let member_keys: Vec<_> = members.iter().map(|member| &member.key).collect();
    packed_uids::insert(txn.overlay, &study, &member_keys)?;
    retention::on_version_added(txn.overlay, txn.context, &scope)?;
    tiering::on_versions_changed(txn.overlay, &scope, txn.context.time)?;
    tiering::on_write(txn, &scope)
}

/// Makes a member the current version of `key`, with an object row instead of a chunk entry.
fn add_row(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    key: &ObjectKey,
    entry: &ChunkEntry,
) -> Result<(), Error> {
    let name = keys::object_name(key);
    let object = read_object(txn.overlay, &name)?.unwrap_or_default();
    versions.supersede(txn, key, &name, &object, entry.to_record_of(key.into()))
}

/// Returns the entries of new members, and stores their shared attributes.
fn new_entries(
    overlay: &mut Overlay<'_>,
    pack: &CommittedVersion,
    members: &[PackMember],
    time: Option<WallMillis>,
) -> Result<Vec<ChunkEntry>, Error> {
    let is_same_group = |left: &PackMember, right: &PackMember| {
        left.key.series() == right.key.series()
            && left.version == right.version
            && left.media_type == right.media_type
            && left.study == right.study
            && left.series == right.series
    };
    let mut entries = Vec::with_capacity(members.len());
    for similar in members.chunk_by(is_same_group) {
        let first = &similar[0];
        let group = Arc::new(v1::MemberChunkGroup {
            study_attributes: shared::intern(overlay, &first.key, &first.study)?,
            series_attributes: shared::intern(overlay, &first.key, &first.series)?,
            principal: pack.origin.principal.to_string(),
            on_behalf_of: pack.origin.on_behalf_of.clone(),
            ..base_group(pack, first)
        });
        for member in similar {
            entries.push(chunk_entry(
                Arc::clone(&group),
                member,
                time.unwrap_or(member.time),
            ));
        }
    }
    Ok(entries)
}

/// Returns the group of a member without its shared attributes and its origin.
pub(super) fn base_group(pack: &CommittedVersion, member: &PackMember) -> v1::MemberChunkGroup {
    v1::MemberChunkGroup {
        series: member.key.series().map_or("", Uid::as_str).to_owned(),
        pack_id: copy_bytes(&pack.commit.encryption.write_id.0),
        version: member.version.0,
        media_type: member.media_type.clone(),
        ..v1::MemberChunkGroup::default()
    }
}

pub(super) fn chunk_entry(
    group: Arc<v1::MemberChunkGroup>,
    member: &PackMember,
    time: WallMillis,
) -> ChunkEntry {
    ChunkEntry {
        group,
        instance: member.key.instance().map_or("", Uid::as_str).to_owned(),
        time_millis: time.0,
        size_bytes: member.size_bytes,
        content_id: member.content_id,
        extent: member.extent,
        details: member.details.clone(),
    }
}
