//! The checks that every new pack must pass, whether it was packed, imported or recovered.

use pacsvault_model::{
    catalog::{
        CommitRecord, CommittedVersion, Rejection, View,
        structure::{check_encoding, check_shared_attributes},
    },
    documents::is_packable,
    encryption::generation,
    limits::{STRIPE_BYTES_MAX, STRIPES_MAX},
    pack::PackManifest,
};

use crate::{
    context::CommandError,
    durability::DurabilityChecker,
    erasure, key_rotation, keys,
    objects::members::{PACK_VERSION, read_pack},
    txn::Txn,
    validation::{check_fences, new_version},
};

/// Checks everything about a new pack except its write window and the state of its members' keys,
/// and returns its record. If `strict` is set, the pack must meet its durability target.
pub(super) fn check_pack(
    txn: &Txn<'_, '_>,
    durability: &mut DurabilityChecker,
    commit: &CommitRecord,
    manifest: &PackManifest,
    strict: bool,
) -> Result<CommittedVersion, CommandError> {
    let layout = txn.layout;
    let (encoding_profile, latest_profile) = durability.profiles_for(layout, commit)?;
    manifest.validate(commit).map_err(Rejection::Malformed)?;
    check_encoding(commit, encoding_profile, layout).map_err(Rejection::Malformed)?;
    if !commit.encryption.study.is_empty() || !commit.encryption.series.is_empty() {
        return Err(Rejection::Malformed("a pack cannot have attributes".to_owned()).into());
    }
    check_members(txn.overlay, manifest)?;
    check_unused(txn.overlay, commit)?;
    key_rotation::check_not_retired(txn.overlay, commit)?;
    erasure::check_not_canceled(txn, commit)?;
    let tolerated = if txn.context.is_replay {
        durability.assess(layout, commit, latest_profile).tolerated
    } else {
        check_fences(commit, layout)?;
        durability.check(layout, commit, latest_profile, strict)?
    };
    Ok(new_version(
        txn.context,
        commit,
        PACK_VERSION,
        latest_profile,
        tolerated,
    ))
}

fn check_members(view: &dyn View, manifest: &PackManifest) -> Result<(), CommandError> {
    // A pack must not add more to the totals of its study than the largest object can.
    let content_bytes: u64 = manifest
        .members
        .iter()
        .map(|member| member.size_bytes)
        .sum();
    if content_bytes > STRIPE_BYTES_MAX * u64::from(STRIPES_MAX) {
        return Err(
            Rejection::Malformed("the members of the pack are too large".to_owned()).into(),
        );
    }
    let oldest_generation = key_rotation::oldest_generation(view)?;
    for member in &manifest.members {
        if !is_packable(&member.key, &member.media_type) {
            let reason = format!("the media type of {} cannot be packed", member.key);
            return Err(Rejection::Malformed(reason).into());
        }
        let shared = [&member.study[..], &member.series[..]];
        check_shared_attributes(&member.key, "", shared).map_err(Rejection::Malformed)?;
        for encrypted in shared {
            if !encrypted.is_empty() && generation(encrypted) < oldest_generation {
                return Err(Rejection::KeyRetired(generation(encrypted)).into());
            }
        }
    }
    Ok(())
}

/// Rejects a pack whose write ID or pack ID belongs to another write.
fn check_unused(view: &dyn View, commit: &CommitRecord) -> Result<(), CommandError> {
    let write_id = commit.write_id;
    let is_used = view.get(&keys::write(write_id))?.is_some()
        || view.get(&keys::deduplicated(write_id))?.is_some()
        || read_pack(view, &keys::object_name(&commit.key))?.is_some();
    if is_used {
        let reason = format!("the ID of pack {write_id} has already been used");
        return Err(Rejection::Malformed(reason).into());
    }
    Ok(())
}
