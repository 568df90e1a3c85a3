//! Commits packs that replace no earlier write: imported packs, and packs that catalog recovery has
//! found on the volumes.
//!
//! # Invariants
//!
//! - An import stores all of its members or none, and is idempotent by write ID.
//! - An import is accepted only if [`crate::commit`] would accept each member as a single write.
//! - An import never replaces content. It is rejected if one of its keys has ever had a version, or
//!   if one of its SOP Instance UIDs is used in another series. The writer then uses single writes,
//!   to which the rules of [`crate::replacement`] apply.
//! - Only a disaster recovery can choose the times and the origin of the members.
//! - The checks for a new study read a fixed number of rows, whatever the number of members.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{CommitRecord, Outcome, Rejection},
    ids::{ObjectKey, ObjectScope, VersionNumber},
    origin::Origin,
    pack::{PackManifest, PackMember},
};

use super::{
    install::{add_pack, existing_keys},
    switch_over::move_members,
    validation::check_pack,
};
use crate::{
    audit_batches,
    context::CommandError,
    copy_queue,
    durability::DurabilityChecker,
    feed,
    instance_uids::{self, Claim},
    keys, nearline,
    objects::{by_write_id, object_count, read_object},
    pack_usage,
    pending_packs::pending_pack,
    rejections, storage_quota,
    txn::Txn,
    validation::{already_committed, check_write_window, current_encoding},
    versions::Versions,
    write_quota,
};

/// Commits the members of `manifest` as new instances, and returns the record of the pack.
pub(crate) fn import(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut DurabilityChecker,
    commit: &CommitRecord,
    manifest: &PackManifest,
    original_writer: Option<&Origin>,
) -> Result<Outcome, CommandError> {
    check_form(commit, manifest)?;
    if let Some(earlier) = by_write_id(txn.overlay, commit.write_id)? {
        let earlier = current_encoding(txn.overlay, earlier)?;
        return Ok(already_committed(txn.layout, commit, earlier)?);
    }
    check_write_window(commit.write_id.time(), txn.context.time)?;
    if pending_pack(txn.overlay, commit.write_id)?.is_some() {
        return Err(malformed("a pending pack has the same ID").into());
    }
    let mut pack = check_pack(txn, durability, commit, manifest, commit.strict)?;
    if let Some(writer) = original_writer {
        check_backdating(txn, &commit.key, manifest)?;
        pack.origin = writer.clone();
    }
    let study = ObjectScope::containing(&commit.key);
    let members = &manifest.members;
    let hidden_keys = hidden_keys(txn, &study, members)?;
    for key in &hidden_keys {
        rejections::check_storable(txn, key)?;
    }
    versions.open_packs.check_none_in(&study)?;
    check_new(txn, &study, members)?;
    storage_quota::check_import(txn, &versions.open_packs, commit, members)?;
    let admission = write_quota::admit_pack(txn, commit, members)?;

    admission.count(txn);
    let time = original_writer.is_none().then_some(txn.context.time);
    add_pack(txn, versions, &pack, manifest, members, time)?;
    for key in hidden_keys {
        rejections::on_stored(txn, key)?;
    }
    copy_queue::on_write(txn, &commit.key)?;
    record_in_feed(txn, &study, members)?;
    audit_batches::record_pack(txn, &study, members);
    Ok(Outcome::Committed {
        version: Box::new(pack),
        created: true,
    })
}

/// Adds the members of `manifest` as the newest versions of their keys, with the times that it
/// states. Only catalog recovery and the replay of a pinned pack use this,
/// so the write window and the rules for writers do not apply. In a replay, a member with a source
/// takes the place of that write instead.
pub(crate) fn recover(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut DurabilityChecker,
    commit: &CommitRecord,
    manifest: &PackManifest,
) -> Result<Outcome, CommandError> {
    if let Some(earlier) = by_write_id(txn.overlay, commit.write_id)? {
        return Ok(already_committed(txn.layout, commit, earlier)?);
    }
    let pack = check_pack(txn, durability, commit, manifest, false)?;
    let study = ObjectScope::containing(&commit.key);
    versions.open_packs.check_none_in(&study)?;
    let (moved, members): (Vec<_>, Vec<_>) = manifest
        .members
        .iter()
        .cloned()
        .partition(|member| txn.context.is_replay && member.source.is_some());
    for position in existing_keys(txn.overlay, &members)? {
        let member = &members[position];
        let object = read_object(txn.overlay, &keys::object_name(&member.key))?;
        if object.is_some_and(|object| object.highest_version >= member.version.0) {
            return Err(malformed("the version number of a member is already used").into());
        }
    }
    add_pack(txn, versions, &pack, manifest, &members, None)?;
    if !moved.is_empty() {
        move_members(txn, versions, &pack, &moved)?;
    }
    // The content of an omitted member must not outlive the version that was restored in its place.
    if !has_stored_size(commit, manifest) {
        // Counting a dead member queues the pack for rewriting.
        let mut usage = pack_usage::usage(txn.overlay, &pack)?;
        usage.members += 1;
        pack_usage::set(txn, &pack, usage)?;
    }
    audit_batches::record_pack(txn, &study, &manifest.members);
    Ok(Outcome::Committed {
        version: Box::new(pack),
        created: true,
    })
}

/// Checks that the command describes a newly written pack of first versions.
fn check_form(commit: &CommitRecord, manifest: &PackManifest) -> Result<(), Rejection> {
    manifest.validate(commit).map_err(Rejection::Malformed)?;
    // An import would bypass the versioning state and the default retention of a bucket.
    if commit.key.study().is_none() {
        return Err(malformed("only instances can be imported"));
    }
    if commit.encryption.write_id != commit.write_id {
        return Err(malformed("its ID differs from its write ID"));
    }
    if !has_stored_size(commit, manifest) {
        return Err(malformed(
            "its last stripe does not have the size of its manifest",
        ));
    }
    let is_new =
        |member: &PackMember| member.version == VersionNumber(1) && member.source.is_none();
    if !manifest.members.iter().all(is_new) {
        return Err(malformed("a member is a copy of another version"));
    }
    Ok(())
}

fn check_backdating(
    txn: &Txn<'_, '_>,
    key: &ObjectKey,
    manifest: &PackManifest,
) -> Result<(), CommandError> {
    if !nearline::is_restoring_key(txn, key)? {
        return Err(malformed("no disaster recovery is in progress").into());
    }
    if manifest
        .members
        .iter()
        .any(|member| member.time > txn.context.time)
    {
        return Err(malformed("the time of a member is in the future").into());
    }
    Ok(())
}

/// Returns whether `manifest` has the size of the manifest that is stored in the pack.
fn has_stored_size(commit: &CommitRecord, manifest: &PackManifest) -> bool {
    commit
        .stripes
        .last()
        .is_some_and(|stripe| stripe.stripe_bytes == manifest.encode().len() as u64)
}

/// Returns the keys of the members that a rejection hides.
fn hidden_keys<'m>(
    txn: &Txn<'_, '_>,
    study: &ObjectScope,
    members: &'m [PackMember],
) -> Result<Vec<&'m ObjectKey>, CommandError> {
    let hidden = rejections::hidden_instances(txn.overlay, study, None)?;
    let keys = members.iter().map(|member| &member.key);
    Ok(keys
        .filter(|key| key.instance().is_some_and(|uid| hidden.contains(uid)))
        .collect())
}

/// Reports the members that no rejection hides to the change feed.
fn record_in_feed(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    members: &[PackMember],
) -> Result<(), CommandError> {
    let hidden = BTreeSet::from_iter(hidden_keys(txn, study, members)?);
    let visible: Vec<&ObjectKey> = members
        .iter()
        .map(|member| &member.key)
        .filter(|key| !hidden.contains(key))
        .collect();
    for series in visible.chunk_by(|left, right| left.series() == right.series()) {
        feed::record_stored(txn, series)?;
    }
    Ok(())
}

/// Rejects the import unless the key and the SOP Instance UID of every member are unused.
fn check_new(
    txn: &Txn<'_, '_>,
    study: &ObjectScope,
    members: &[PackMember],
) -> Result<(), CommandError> {
    let not_new = |key: &ObjectKey, reason: &str| {
        CommandError::from(Rejection::NotAllowed(format!(
            "cannot import {key} in a pack: {reason}; store it with a write of its own"
        )))
    };
    if let Some(position) = existing_keys(txn.overlay, members)?.first() {
        return Err(not_new(
            &members[*position].key,
            "it has been stored before",
        ));
    }
    // Only a current instance can claim a UID.
    let has_instances = object_count(txn.overlay, study)? > 0;
    let mut uids = BTreeSet::new();
    for PackMember { key, .. } in members {
        let is_reused = !uids.insert(key.instance())
            || (has_instances
                && matches!(instance_uids::claim(txn.overlay, key)?, Claim::Conflict(_)));
        if is_reused {
            return Err(not_new(key, "another series uses its SOP Instance UID"));
        }
    }
    Ok(())
}

fn malformed(reason: &str) -> Rejection {
    Rejection::Malformed(format!("cannot commit the pack: {reason}"))
}
