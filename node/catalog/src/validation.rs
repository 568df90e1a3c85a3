//! Checks that a commit record is within its write window, and builds a version from it. The write
//! window is the limited time after the start of a write in which the write can be committed.
//!
//! # Invariants
//!
//! - One write ID always identifies the same content.
//! - Once the time in a write ID is more than `WRITE_WINDOW_MILLIS` before catalog time, the write
//!   can no longer be committed, unless the review list pins it or it belongs to an open pack.
//!   Garbage collection relies on this.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, Error, Outcome, Rejection, View},
    ids::{VersionNumber, WallMillis},
    layout::{Failures, Layout, NodeState, Profile, VolumeState, survival::covers},
    limits::WRITE_WINDOW_MILLIS,
    wire::v1,
};

use crate::{
    context::CommandContext,
    durability::{DurabilityAssessment, check_assessment, lower_recorded, persisted_shards},
    keys,
    objects::{read_version_or_pack, resolve},
};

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
    let tolerated = if context.is_acknowledged() {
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
