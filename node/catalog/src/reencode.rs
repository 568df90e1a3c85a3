//! Replaces a live version with another encoding of the same content.
//!
//! # Invariants
//!
//! - The version keeps its number, content and data key. Only its erasure code and placement
//!   change. A pack is re-encoded as a whole, and its members cannot be re-encoded separately.
//! - The new encoding must meet the durability target of its profile. Protected data must also stay
//!   above the [durability floor](crate::durability_floor).
//! - The old write stays recorded as deleted by this entry, which authorizes garbage collection of
//!   its shards.

use pacsvault_model::{
    catalog::{
        CommitRecord, CommittedVersion, Outcome, Rejection, Replace, structure::check_encoding,
    },
    layout::survival::covers,
    pack::is_member,
};

use crate::{
    commit::is_deduplicated,
    context::CommandError,
    durability::DurabilityChecker,
    durability_floor, erasure, keys,
    objects::{by_write_id, read_version_or_pack, resolve},
    txn::Txn,
    validation::{already_committed, check_fences, check_write_window},
    versions::Versions,
};

pub(crate) fn replace(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut DurabilityChecker,
    replace: &Replace,
) -> Result<Outcome, CommandError> {
    let layout = txn.layout;
    let commit = &replace.commit;
    let (encoding_profile, latest_profile) = durability.profiles_for(layout, commit)?;
    check_encoding(commit, encoding_profile, layout).map_err(Rejection::Malformed)?;
    let description = || format!("version {} of {}", replace.version, commit.key);
    let stored = read_version_or_pack(
        txn.overlay,
        &keys::object_name(&commit.key),
        replace.version,
    )?;
    let stored = stored.filter(|record| record.deleted.is_none());
    let stored = resolve(
        txn.overlay,
        stored.ok_or_else(|| Rejection::NotFound(description()))?,
    )?;
    if stored.commit.write_id == commit.write_id {
        return Ok(already_committed(layout, commit, stored)?);
    }
    if stored.commit.write_id != replace.replaces || is_member(&stored.commit) {
        return Err(Rejection::Changed(description()).into());
    }
    if by_write_id(txn.overlay, commit.write_id)?.is_some()
        || is_deduplicated(txn.overlay, commit.write_id)?
    {
        return Err(Rejection::Malformed(format!(
            "write ID {} has already been committed",
            commit.write_id
        ))
        .into());
    }
    check_same_content(&stored.commit, commit).map_err(Rejection::Malformed)?;
    if stored.commit.encryption != commit.encryption {
        // The keys were rewrapped after the proposer read the record.
        return Err(Rejection::Changed(description()).into());
    }
    check_write_window(commit.write_id.time(), txn.context.time)?;
    check_fences(commit, layout)?;
    erasure::check_not_canceled(txn, commit)?;
    let tolerated = durability.check(layout, commit, latest_profile, true)?;
    durability_floor::check_encoding(txn.overlay, &stored, &tolerated)?;
    let committed = CommittedVersion {
        degraded: !covers(&tolerated, &latest_profile.durability_target),
        durability_target: latest_profile.durability_target.clone(),
        commit: commit.clone(),
        version: replace.version,
        durability: tolerated,
        term: txn.context.term,
        index: txn.context.index,
        // Keep the original commit time, on which point-in-time queries rely.
        time: stored.time,
        highest_version: stored.highest_version,
        settings: stored.settings.clone(),
        // Keep the original writer. The deletion marker of the old encoding names the origin of
        // this command.
        origin: stored.origin.clone(),
        deleted: None,
        relocations: std::collections::BTreeMap::new(),
        details: None,
    };
    versions.store_replacement(txn, replace, &committed)?;
    Ok(Outcome::Committed {
        version: Box::new(committed),
        created: true,
    })
}

/// Checks that a replacement changes only the encoding and not the content.
fn check_same_content(old: &CommitRecord, new: &CommitRecord) -> Result<(), String> {
    let stripe_layout = |commit: &CommitRecord| {
        commit
            .stripes
            .iter()
            .map(|stripe| (stripe.stripe_bytes, stripe.salt))
            .collect::<Vec<_>>()
    };
    let comparisons = [
        ("key", old.key != new.key),
        ("size", old.size_bytes != new.size_bytes),
        ("content", old.content_id != new.content_id),
        ("media type", old.media_type != new.media_type),
        ("stripe layout", stripe_layout(old) != stripe_layout(new)),
    ];
    match comparisons.iter().find(|(_, differs)| *differs) {
        Some((field, _)) => Err(format!(
            "the {field} of the re-encoded copy differs from the original"
        )),
        None => Ok(()),
    }
}
