//! Moves existing versions into a pack in two steps: one node prepares the pack, and another node
//! activates it after verifying its content.
//!
//! # Invariants
//!
//! - A version keeps its key, number, time, writer, content ID, size, media type, settings and shared
//!   attributes. It keeps its profile, or gets that profile's pack profile or the preferred profile
//!   of its study. The catalog has no keys, so the verifier checks the content and the details.
//! - A write is released only in the entry that activates its pack. In the layout of that entry, the
//!   pack meets the durability target of its profile, and the [`RedundancyRule`] permits every move.
//! - When a pack is prepared, each member either has its source or has been purged. A source that is
//!   gone never returns, so a member that the verifier could not compare is never activated.
//! - Nothing is deleted, so legal holds and retention dates do not prevent packing.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, Error, Outcome, Rejection, View},
    encryption::generation,
    ids::{Digest, NodeName, ObjectKey, ObjectScope, WallMillis, WriteId},
    layout::{Layout, NodeState},
    origin::Principal,
    pack::{PackManifest, PackMember, is_pack},
    wire::{encode_framed, required, v1},
};

use super::{
    install::{base_group, chunk_entry},
    redundancy::RedundancyRule,
    validation::check_pack,
};
use crate::{
    audit::AuditEvent,
    audit_batches,
    context::{CommandError, not_allowed},
    durability::DurabilityChecker,
    durability_floor, instance_uids, keys,
    objects::{
        Resolver, by_write_id,
        chunks::{self, ChunkEntry},
        members::{key_of_pack, pack_id},
        packed_uids, read_object, read_version, resolve, shared,
    },
    pending_packs::{self, PENDING_PACKS_MAX, pending_pack},
    released,
    tables::scope_prefix,
    tiering,
    txn::Txn,
    validation::check_write_window,
    versions::Versions,
};

/// A member and the stored record of the version that it replaces.
struct Move<'m> {
    member: &'m PackMember,
    source: v1::StoredVersion,
}

/// Returns the version from which a member of a pending pack was copied. Returns `None` if it has
/// since been purged or moved to another write, in which case the activation skips the member.
pub fn source_of(view: &dyn View, member: &PackMember) -> Result<Option<CommittedVersion>, Error> {
    let version = resolve(view, read_source(view, member)?)?;
    Ok(is_source(&version, member).then_some(version))
}

/// Returns the record of a member's version. It existed when the pack was prepared, and the pack is
/// discarded when the record is removed.
fn read_source(view: &dyn View, member: &PackMember) -> Result<v1::StoredVersion, Error> {
    read_version(view, &keys::object_name(&member.key), member.version)?
        .ok_or_else(|| Error::Inconsistent(format!("{} is missing", describe(member))))
}

fn is_source(version: &CommittedVersion, member: &PackMember) -> bool {
    version.deleted.is_none() && member.source == Some(version.commit.write_id)
}

fn describe(member: &PackMember) -> String {
    format!("version {} of {}", member.version, member.key)
}

pub(super) fn prepare(
    txn: &mut Txn<'_, '_>,
    durability: &mut DurabilityChecker,
    commit: &CommitRecord,
    manifest: &PackManifest,
) -> Result<Outcome, CommandError> {
    let packer = check_sender(txn)?;
    let write_id = commit.write_id;
    if let Some((pending, pending_manifest)) = pending_pack(txn.overlay, write_id)? {
        if pending.commit == *commit && pending_manifest == *manifest {
            return Ok(Outcome::Done);
        }
        let reason = format!("pack {write_id} is already pending with different content");
        return Err(Rejection::Malformed(reason).into());
    }
    let earlier = by_write_id(txn.overlay, write_id)?;
    if earlier.is_some_and(|earlier| is_pack(&earlier.commit) && earlier.commit.key == commit.key) {
        return Ok(Outcome::Done);
    }
    check_write_window(write_id.time(), txn.context.time)?;
    let pack = check_pack(txn, durability, commit, manifest, true)?;
    let encoded_manifest = manifest.encode();
    let manifest_bytes = commit.stripes.last().map(|stripe| stripe.stripe_bytes);
    if commit.encryption.write_id != write_id
        || manifest_bytes != Some(encoded_manifest.len() as u64)
    {
        let reason = format!("pack {write_id} has the wrong pack ID or manifest size");
        return Err(Rejection::Malformed(reason).into());
    }
    if check_copies(txn.overlay, txn.layout, &pack, manifest)? == 0 {
        // A rejection would leave the purged content on the volumes for the whole write window.
        pending_packs::release(txn, (&pack).into())?;
        return Ok(Outcome::Done);
    }
    if pending_packs::pending(txn.overlay)?.len() >= PENDING_PACKS_MAX {
        return Err(not_allowed(format!(
            "cannot prepare pack {write_id}: {PENDING_PACKS_MAX} packs already wait for verification"
        ))
        .into());
    }
    pending_packs::insert(txn.overlay, &packer, &pack, encoded_manifest)?;
    Ok(Outcome::Done)
}

pub(super) fn activate(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut DurabilityChecker,
    write_id: WriteId,
) -> Result<Outcome, CommandError> {
    let verifier = check_sender(txn)?;
    let Some((pending, manifest)) = pending_pack(txn.overlay, write_id)? else {
        return match by_write_id(txn.overlay, write_id)? {
            Some(pack) if is_pack(&pack.commit) && pack.deleted.is_none() => Ok(Outcome::Done),
            _ => Err(Rejection::NotFound(format!("pending pack {write_id}")).into()),
        };
    };
    if pending.origin.principal == txn.context.origin.principal {
        return Err(not_allowed(format!(
            "node {verifier} cannot activate pack {write_id}, which it has written; another node \
             must verify it"
        ))
        .into());
    }
    // After the write window, the shards of a pending pack are collected as orphans.
    check_write_window(write_id.time(), txn.context.time)?;
    let pack = CommittedVersion {
        origin: pending.origin,
        ..check_pack(txn, durability, &pending.commit, &manifest, true)?
    };
    let moves = plan_moves(txn.overlay, txn.layout, &pack, &manifest)?;
    if moves.is_empty() {
        return Err(Rejection::Changed(format!("every member of pack {write_id}")).into());
    }

    let scope = ObjectScope::containing(&pack.commit.key);
    let usage = v1::PackUsage {
        members: manifest.members.len() as u64,
        live_members: moves.len() as u64,
        live_bytes: moves.iter().map(|planned| planned.member.size_bytes).sum(),
    };
    pending_packs::remove(txn.overlay, write_id)?;
    versions.store_pack(txn, &pack, &manifest.members, usage)?;
    apply_moves(txn, versions, &pack, moves)?;
    tiering::on_versions_changed(txn.overlay, &scope, txn.context.time)?;
    audit_batches::close_study(txn, &scope)?;
    let manifest_digest = Digest::of(&manifest.encode());
    let detail = format!(
        "{write_id} written by {} manifest {manifest_digest}",
        pack.origin.principal
    );
    txn.record(AuditEvent {
        count: Some(usage.live_members),
        ..AuditEvent::new("pack", Some(scope), detail)
    });
    released::remove_expired(txn.overlay, txn.context.time)?;
    Ok(Outcome::Done)
}

/// Checks that the sender may take part in packing, and returns its name.
fn check_sender(txn: &Txn<'_, '_>) -> Result<NodeName, CommandError> {
    let sender = &txn.context.origin.principal;
    let mut nodes = txn.layout.nodes.values();
    if let Principal::Node(name) = sender
        && nodes.any(|node| node.name == *name && node.state != NodeState::Removed)
    {
        return Ok(name.clone());
    }
    Err(not_allowed(format!(
        "{sender} cannot prepare or activate packs: it is not a node of this cluster"
    ))
    .into())
}

/// Checks that each member describes the version that it claims to copy, unless that was purged.
/// Returns the number of members that were not purged.
fn check_copies(
    view: &dyn View,
    layout: &Layout,
    pack: &CommittedVersion,
    manifest: &PackManifest,
) -> Result<usize, CommandError> {
    let mut resolver = Resolver::new(view);
    let rule = RedundancyRule::new(layout, &pack.commit.profile, &pack.durability);
    let mut live_count = 0;
    for member in &manifest.members {
        let record = read_version(view, &keys::object_name(&member.key), member.version)?;
        let record = record.ok_or_else(|| Rejection::NotFound(describe(member)))?;
        if record.deleted.is_some() {
            continue;
        }
        let source = resolver.resolve(record)?;
        let original = &source.commit;
        let is_copy = is_source(&source, member)
            && member.time == source.time
            && member.size_bytes == original.size_bytes
            && member.content_id == original.content_id
            && member.media_type == original.media_type
            && member.study == original.encryption.study
            && member.series == original.encryption.series;
        if !is_copy {
            return Err(Rejection::Changed(describe(member)).into());
        }
        check_durability(view, layout, &rule, pack, &source)?;
        live_count += 1;
    }
    Ok(live_count)
}

/// Rejects a pack that would protect `source` less than is required of its current write.
fn check_durability(
    view: &dyn View,
    layout: &Layout,
    rule: &RedundancyRule,
    pack: &CommittedVersion,
    source: &CommittedVersion,
) -> Result<(), CommandError> {
    let original = &source.commit;
    if ![&original.profile, layout.pack_profile(&original.profile)].contains(&&pack.commit.profile)
        && tiering::preferred_pack_profile(view, layout, source)? != Some(&pack.commit.profile)
    {
        return Err(not_allowed(format!(
            "cannot pack {} with profile {}: it is stored with profile {}",
            original.key, pack.commit.profile, original.profile
        ))
        .into());
    }
    if let Some(lost) = rule.lost_scenario(source) {
        return Err(not_allowed(format!(
            "cannot pack {}: it would no longer survive the loss of {lost}",
            original.key
        ))
        .into());
    }
    durability_floor::check_encoding(view, source, &pack.durability)
}

/// Returns the members whose sources are unchanged.
fn plan_moves<'m>(
    view: &dyn View,
    layout: &Layout,
    pack: &CommittedVersion,
    manifest: &'m PackManifest,
) -> Result<Vec<Move<'m>>, CommandError> {
    let mut resolver = Resolver::new(view);
    let rule = RedundancyRule::new(layout, &pack.commit.profile, &pack.durability);
    let mut moves = Vec::with_capacity(manifest.members.len());
    for member in &manifest.members {
        let source = read_source(view, member)?;
        let version = resolver.resolve(source.clone())?;
        if is_source(&version, member) {
            check_durability(view, layout, &rule, pack, &version)?;
            moves.push(Move { member, source });
        }
    }
    Ok(moves)
}

/// Moves versions whose sources are unreadable into `pack`, which is better at any durability.
pub(super) fn move_members(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    pack: &CommittedVersion,
    members: &[PackMember],
) -> Result<(), Error> {
    let mut moves = Vec::new();
    for member in members {
        moves.push(Move {
            member,
            source: read_source(txn.overlay, member)?,
        });
    }
    apply_moves(txn, versions, pack, moves)?;
    tiering::on_versions_changed(
        txn.overlay,
        &ObjectScope::containing(&pack.commit.key),
        txn.context.time,
    )
}

/// Points the versions to `pack`, and releases the writes that are no longer needed.
fn apply_moves(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    pack: &CommittedVersion,
    moves: Vec<Move<'_>>,
) -> Result<(), Error> {
    let study = scope_prefix(&ObjectScope::containing(&pack.commit.key));
    let mut entries = Vec::new();
    let mut loose_keys = Vec::new();
    let mut loose_records = Vec::new();
    let mut sizes_by_pack: BTreeMap<ObjectKey, Vec<u64>> = BTreeMap::new();
    for planned in moves {
        entries.extend(replace_record(txn, versions, pack, &planned)?);
        let Move { member, source } = planned;
        if pack_id(&source).is_some() {
            let sizes = sizes_by_pack.entry(key_of_pack(&source)?).or_default();
            sizes.push(member.size_bytes);
        } else {
            instance_uids::on_packed(txn.overlay, &study, &member.key)?;
            loose_keys.push(&member.key);
            loose_records.push(source);
        }
    }
    if pack.commit.key.study().is_some() {
        chunks::insert(txn.overlay, &study, entries)?;
        packed_uids::insert(txn.overlay, &study, &loose_keys)?;
    }
    versions.release(txn, loose_records)?;
    for (old_pack, sizes) in sizes_by_pack {
        versions.remove_members(txn, &old_pack, &sizes)?;
    }
    Ok(())
}

/// Replaces the record of one version. If a chunk entry can represent its object, this function
/// removes the object row and returns the entry, which the caller must store.
fn replace_record(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    pack: &CommittedVersion,
    planned: &Move<'_>,
) -> Result<Option<ChunkEntry>, Error> {
    let Move { member, source } = planned;
    let commit = required("commit", source.commit.as_ref())?;
    let encryption = required("encryption", commit.encryption.as_ref())?;
    let pack_generation = generation(&pack.commit.encryption.key);
    for id in [&encryption.study, &encryption.series] {
        shared::mark_if_outdated(txn.overlay, &member.key, id, pack_generation)?;
    }
    let origin = required("origin", source.origin.as_ref())?;
    let group = v1::MemberChunkGroup {
        study_attributes: encryption.study.clone(),
        series_attributes: encryption.series.clone(),
        principal: origin.principal.clone(),
        on_behalf_of: origin.on_behalf_of.clone(),
        ..base_group(pack, member)
    };
    let entry = chunk_entry(Arc::new(group), member, WallMillis(source.time_millis));
    let name = keys::object_name(&member.key);
    let mut record = v1::StoredVersion {
        highest_version: source.highest_version,
        settings: source.settings.clone(),
        ..entry.to_record_of((&member.key).into())
    };
    let is_instance = member.key.is_instance();
    if !is_instance {
        // An object in a bucket keeps its row, which has space for the request ID.
        record.origin.clone_from(&source.origin);
    }
    // An earlier move may have removed the object row, but only for the highest version, which is
    // the last one of its key in the manifest.
    let mut object = required("object", read_object(txn.overlay, &name)?)?;
    if object
        .current
        .as_ref()
        .is_none_or(|current| current.version != record.version)
    {
        txn.overlay
            .put(keys::version(&name, member.version), encode_framed(&record));
        return Ok(None);
    }
    versions
        .derived
        .on_current_changed(Some(source), Some(&record))?;
    if is_instance && object.highest_version == record.version && record.highest_version.is_none() {
        txn.overlay.delete(keys::object(&name));
        return Ok(Some(entry));
    }
    object.current = Some(record);
    txn.overlay.put(keys::object(&name), encode_framed(&object));
    Ok(None)
}
