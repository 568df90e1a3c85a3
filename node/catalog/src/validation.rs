//! Checks that a commit record is well-formed and within its write window, and builds a version
//! from it. The write window is the limited time after the start of a write in which the write can
//! be committed.
//!
//! # Invariants
//!
//! - One write ID always identifies the same content.
//! - Once the time in a write ID is more than `WRITE_WINDOW_MILLIS` before catalog time, the write
//!   can no longer be committed, unless the review list pins it. Garbage collection relies on this.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, Error, Outcome, Rejection, View},
    documents::CORRECTION,
    encryption::{content_bytes, generation},
    ids::{ObjectKey, VersionNumber, WallMillis},
    layout::{Failures, Layout, NodeState, Profile, VolumeState, survival::covers},
    limits::{
        ATTRIBUTES_BYTES_MAX, CORRECTION_ATTRIBUTES_BYTES_MAX, MEDIA_TYPE_BYTES_MAX,
        OBJECT_BYTES_MAX, STRIPE_BYTES_MAX, STRIPES_MAX, WRITE_WINDOW_MILLIS, details_bytes_max,
    },
    pack::{MANIFEST_BYTES_MAX, is_loose, is_member, is_pack, is_pack_key},
    wire::v1,
};

use crate::{
    context::CommandContext,
    durability::{DurabilityAssessment, check_assessment, lower_recorded, persisted_shards},
    keys,
    objects::{read_version_or_pack, resolve},
};

/// The longest coordinator name. The distinguished name of a certificate takes only tens of bytes.
const COORDINATOR_BYTES_MAX: usize = 255;
/// The size of a wrapped 32-byte data key, including its key generation, salt and authentication
/// tag.
const WRAPPED_KEY_BYTES: usize = 68;

/// Checks the write window, fenced volumes and durability of `commit`, and builds the next version
/// of `object` from it.
pub(crate) fn next_version(
    layout: &Layout,
    context: CommandContext<'_>,
    commit: &CommitRecord,
    object: &v1::ObjectRecord,
    latest_profile: &Profile,
    assessment: DurabilityAssessment,
) -> Result<CommittedVersion, Rejection> {
    let tolerated = if context.is_replay {
        assessment.tolerated
    } else {
        check_write_window(commit.write_id.time(), context.time)?;
        check_fences(commit, layout)?;
        check_assessment(commit.strict, assessment)?
    };
    let version = object.highest_version.checked_add(1).ok_or_else(|| {
        Rejection::NotAllowed(format!(
            "{} has reached the maximum number of versions",
            commit.key
        ))
    })?;
    Ok(new_version(
        context,
        commit,
        VersionNumber(version),
        latest_profile,
        tolerated,
    ))
}

/// Returns the record of a write that the current command commits.
pub(crate) fn new_version(
    context: CommandContext<'_>,
    commit: &CommitRecord,
    version: VersionNumber,
    latest_profile: &Profile,
    tolerated: Vec<Failures>,
) -> CommittedVersion {
    CommittedVersion {
        degraded: !covers(&tolerated, &latest_profile.durability_target),
        durability_target: latest_profile.durability_target.clone(),
        commit: commit.clone(),
        version,
        highest_version: None,
        settings: v1::VersionSettings::default(),
        durability: tolerated,
        term: context.term,
        index: context.index,
        time: context.time,
        origin: context.origin.without_source(),
        deleted: None,
        relocations: BTreeMap::new(),
        details: None,
    }
}

/// Checks the commit record of an object, which must not pose as a pack.
pub(crate) fn check_structure(
    commit: &CommitRecord,
    profile: &Profile,
    layout: &Layout,
) -> Result<(), String> {
    if is_pack(commit) || is_pack_key(&commit.key) {
        return Err("the key or the media type is reserved for packs".to_owned());
    }
    check_encoding(commit, profile, layout)
}

/// Checks that the commit record of an object or a pack is consistent with itself, its profile and
/// the layout.
pub(crate) fn check_encoding(
    commit: &CommitRecord,
    profile: &Profile,
    layout: &Layout,
) -> Result<(), String> {
    if is_member(commit) {
        return Err("a member of a pack cannot be written on its own".to_owned());
    }
    if commit.code != profile.code {
        return Err(format!(
            "erasure code {} does not match erasure code {} of profile {}",
            commit.code, profile.code, profile.name
        ));
    }
    let mut volumes = commit.stripes.iter().flat_map(|stripe| &stripe.placement);
    let is_in_object_storage = volumes.any(|volume| layout.is_object_store(*volume));
    if is_loose(commit) && (is_in_object_storage || !profile.can_store(false)) {
        return Err("object storage holds only packs".to_owned());
    }
    check_sizes(commit)?;
    for (index, stripe) in commit.stripes.iter().enumerate() {
        let total = commit.code.total();
        if stripe.placement.len() != total {
            return Err(format!(
                "stripe {index} lists {} volumes for {total} shards",
                stripe.placement.len()
            ));
        }
        if u64::from(stripe.persisted) >> total != 0 {
            return Err(format!(
                "stripe {index} marks more than its {total} shards as stored"
            ));
        }
        if let Some(unknown) = stripe
            .placement
            .iter()
            .find(|volume| !layout.volumes.contains_key(*volume))
        {
            return Err(format!(
                "stripe {index} refers to volume {unknown}, which does not exist in this cluster"
            ));
        }
    }
    let encryption = &commit.encryption;
    check_length("media type", commit.media_type.len(), MEDIA_TYPE_BYTES_MAX)?;
    check_length(
        "coordinator",
        commit.coordinator.len(),
        COORDINATOR_BYTES_MAX,
    )?;
    check_length(
        "object metadata",
        encryption.details.len(),
        details_bytes_max(&commit.key),
    )?;
    // Plaintext is never stored.
    if encryption.key.len() != WRAPPED_KEY_BYTES
        || generation(&encryption.key) == 0
        || encryption.details.is_empty()
    {
        return Err("the object is not encrypted".to_owned());
    }
    check_shared_attributes(
        &commit.key,
        &commit.media_type,
        [&encryption.study[..], &encryption.series[..]],
    )
}

fn check_length(field: &str, bytes: usize, max: usize) -> Result<(), String> {
    if bytes <= max {
        return Ok(());
    }
    Err(format!(
        "the {field} is {bytes} bytes long, which exceeds the limit of {max} bytes"
    ))
}

/// Checks the encrypted study and series attributes of the object with this key.
pub(crate) fn check_shared_attributes(
    key: &ObjectKey,
    media_type: &str,
    shared: [&[u8]; 2],
) -> Result<(), String> {
    let bytes_max = if media_type == CORRECTION {
        CORRECTION_ATTRIBUTES_BYTES_MAX
    } else {
        ATTRIBUTES_BYTES_MAX
    };
    // The extra eighth allows for the overhead of encryption and names.
    check_length(
        "attribute list",
        shared[0].len() + shared[1].len(),
        bytes_max / 8 * 9,
    )?;
    if shared.iter().any(|shared| {
        !shared.is_empty() && (shared.len() <= WRAPPED_KEY_BYTES - 32 || key.study().is_none())
    }) {
        return Err(
            "the shared attributes are not encrypted, or the object does not belong to a study"
                .to_owned(),
        );
    }
    Ok(())
}

/// Checks that all stripes but the last have the same size and that the last is not longer, so that
/// a reader can find the stripe of an offset by division. The manifest stripe of a pack is exempt.
fn check_sizes(commit: &CommitRecord) -> Result<(), String> {
    let stripes = commit.content_stripes();
    let (Some(first), Some(last)) = (stripes.first(), stripes.last()) else {
        return Err("the object has no stripes".to_owned());
    };
    if commit.stripes.len() > STRIPES_MAX as usize {
        return Err(format!(
            "the object has {} stripes, which exceeds the limit of {STRIPES_MAX}",
            commit.stripes.len()
        ));
    }
    if let Some(manifest) = commit.stripes.get(stripes.len())
        && !(1..=MANIFEST_BYTES_MAX as u64).contains(&manifest.stripe_bytes)
    {
        return Err(format!(
            "the manifest must be 1 to {MANIFEST_BYTES_MAX} bytes long"
        ));
    }
    let full_stripes = &stripes[..stripes.len() - 1];
    if full_stripes
        .iter()
        .any(|stripe| stripe.stripe_bytes != first.stripe_bytes)
        || last.stripe_bytes > first.stripe_bytes
    {
        return Err(
            "only the last stripe may differ in size, and it must not be longer than the others"
                .to_owned(),
        );
    }
    if first.stripe_bytes > STRIPE_BYTES_MAX {
        return Err(format!(
            "the stripe size of {} bytes exceeds the limit of {STRIPE_BYTES_MAX} bytes",
            first.stripe_bytes
        ));
    }
    if last.stripe_bytes == 0 || (content_bytes(last.stripe_bytes) == 0 && commit.stripes.len() > 1)
    {
        return Err("the last stripe is empty".to_owned());
    }
    let sum = commit.plaintext_bytes();
    // Quotas count the declared size, so the stripes may exceed it only by the block headers and
    // the excerpts.
    let size_bytes = commit.size_bytes;
    let is_plausible = if size_bytes > OBJECT_BYTES_MAX {
        false
    } else if is_pack(commit) {
        sum == size_bytes
    } else if is_loose(commit) {
        sum <= size_bytes + size_bytes / 4096 + 4
    } else {
        sum <= 2 * size_bytes
    };
    if is_plausible && commit.has_consistent_size() {
        Ok(())
    } else {
        Err(format!(
            "the stripes contain {sum} bytes, but the declared size is {} bytes",
            commit.size_bytes
        ))
    }
}

/// If `earlier` was replaced by re-encoding or packing and its version has not been purged, returns
/// the current record of that version. Otherwise, returns `earlier`.
pub(crate) fn current_encoding(
    view: &dyn View,
    earlier: CommittedVersion,
) -> Result<CommittedVersion, Error> {
    if earlier.deleted.is_none() {
        return Ok(earlier);
    }
    let current = read_version_or_pack(
        view,
        &keys::object_name(&earlier.commit.key),
        earlier.version,
    )?;
    match current.filter(|record| record.deleted.is_none()) {
        Some(record) => resolve(view, record),
        None => Ok(earlier),
    }
}

/// Returns the outcome for a retry of a committed write: its original version, even if that has
/// since been deleted. Rejects the retry if its key or content differs from that of the original.
///
/// The reported durability is lowered to what the shards tolerate in their current placement.
/// During a site outage, repair may concentrate the shards in the remaining sites. The recorded
/// durability then also relies on the copies in the former locations of the shards, which an
/// acknowledgment does not list.
pub(crate) fn already_committed(
    layout: &Layout,
    commit: &CommitRecord,
    mut earlier: CommittedVersion,
) -> Result<Outcome, Rejection> {
    let original = &earlier.commit;
    if original.key == commit.key
        && original.content_id == commit.content_id
        && original.size_bytes == commit.size_bytes
    {
        lower_recorded(layout, &mut earlier);
        Ok(Outcome::Committed {
            version: Box::new(earlier),
            created: false,
        })
    } else {
        Err(Rejection::Malformed(format!(
            "write ID {} has already been committed with different content",
            commit.write_id
        )))
    }
}

/// Rejects a write whose start time differs from catalog time by more than the write window.
pub(crate) fn check_write_window(started_at: WallMillis, now: WallMillis) -> Result<(), Rejection> {
    let horizon = now.0.saturating_sub(WRITE_WINDOW_MILLIS);
    if started_at.0 < horizon {
        pacsvault_model::sometimes!("recovery: commit rejected: the write has expired");
        return Err(Rejection::WriteExpired {
            started_at_ms: started_at.0,
            horizon_ms: horizon,
        });
    }
    // A write ID from the far future would remain committable until its write window closed, so its
    // shards could not be garbage collected until then. The coordinator's clock is wrong, and the
    // rejection makes that visible.
    if started_at.0 > now.0.saturating_add(WRITE_WINDOW_MILLIS) {
        return Err(Rejection::ClockAhead {
            started_at_ms: started_at.0,
            now_ms: now.0,
        });
    }
    Ok(())
}

/// Rejects a write with a persisted shard on a fenced volume or a removed node. Such a shard is
/// permanently lost, so the coordinator must place it again. A shard on a node that is merely down
/// is accepted, but does not contribute to durability.
pub(crate) fn check_fences(commit: &CommitRecord, layout: &Layout) -> Result<(), Rejection> {
    let mut shards = commit.stripes.iter().flat_map(persisted_shards);
    let lost = shards.find(|shard| {
        let fenced = layout
            .volumes
            .get(&shard.volume)
            .is_none_or(|volume| volume.state == VolumeState::Fenced);
        fenced
            || layout
                .node_of(shard.volume)
                .is_none_or(|node| node.state == NodeState::Removed)
    });
    lost.map_or(Ok(()), |shard| {
        pacsvault_model::sometimes!("recovery: commit rejected: it refers to a fenced volume");
        Err(Rejection::Fenced {
            volume: shard.volume,
        })
    })
}
