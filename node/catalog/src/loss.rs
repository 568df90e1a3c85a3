//! Decides which versions are lost. A write with identical content repairs such a version, and two
//! operators can remove it despite any hold or retention date.
//!
//! # Invariants
//!
//! A fence or a damage report alone does not make a version lost, because a running node still
//! serves those shards. Either too many volumes are fenced on nodes that are down, or repair has
//! tried every shard and has quarantined the stripe.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, Error, Rejection, View, approval::COMMANDS_MAX},
    documents::CORRECTION,
    ids::{ObjectKey, Tenant, VersionNumber, VolumeId, WriteId},
    layout::{Layout, NodeState, VolumeState},
    pack::is_pack_key,
};

use crate::{durability::persisted_shards, keys, objects, packs, repair};

/// The number of stripes that are read per scan.
const SCAN_ROWS: usize = 1_024;

/// Returns whether a stripe of `commit` cannot be rebuilt. For a member of a pack, only the stripes
/// that hold its content count.
pub(crate) fn is_lost(
    view: &dyn View,
    layout: &Layout,
    commit: &CommitRecord,
) -> Result<bool, Error> {
    let needed = commit.code.data();
    for (index, stripe) in commit.required_stripes() {
        if index.0 as usize == commit.content_stripes().len() {
            continue;
        }
        let intact = persisted_shards(stripe)
            .filter(|shard| !is_gone(layout, shard.volume) && !is_fenced(layout, shard.volume));
        if intact.count() >= needed {
            continue;
        }
        let quarantine = keys::quarantined(commit.write_id, index);
        if count_remaining(layout, &stripe.placement) < needed || view.get(&quarantine)?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Rejects the removal of the current correction of a study, which would show its instances under
/// their original patient. The record of a correction has all of its values, so it can be repeated.
pub(crate) fn check_removable(
    view: &dyn View,
    lost: &CommittedVersion,
) -> Result<Result<(), Rejection>, Error> {
    let CommittedVersion {
        commit, version, ..
    } = lost;
    if let Some(study) = commit.key.study()
        && commit.media_type == CORRECTION
        && objects::lookup(view, &commit.key, None)?
            .is_some_and(|current| current.version == *version)
    {
        return Ok(Err(Rejection::NotAllowed(format!(
            "cannot declare the correction of a study lost; first store it again with `pacsvault \
             study correct {study} --revert-to {version} --reason recovery`"
        ))));
    }
    Ok(Ok(()))
}

/// Returns up to [`COMMANDS_MAX`] lost versions of `tenant`, including noncurrent versions and
/// those in the trash. Returns a rejection instead if one of them must not be removed.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn list(
    view: &dyn View,
    layout: &Layout,
    tenant: &Tenant,
) -> Result<Result<BTreeSet<(ObjectKey, VersionNumber)>, Rejection>, Error> {
    let mut lost = BTreeSet::new();
    let mut permission = Ok(());
    let mut previous = None;
    // Returns whether the list has space for more versions.
    let mut examine = |write_id: WriteId| {
        if previous.replace(write_id) != Some(write_id) {
            for version in live_versions(view, tenant, write_id)? {
                if lost.len() < COMMANDS_MAX && is_lost(view, layout, &version.commit)? {
                    if permission.is_ok() {
                        permission = check_removable(view, &version)?;
                    }
                    lost.insert((version.commit.key, version.version));
                }
            }
        }
        Ok::<_, Error>(lost.len() < COMMANDS_MAX)
    };
    'groups: for group in repair::groups(view)? {
        if count_remaining(layout, &group.volumes) >= group.code.data() {
            continue;
        }
        let mut page = repair::group_stripes(view, group.placement, None, SCAN_ROWS)?;
        while let Some(last) = page.last().copied() {
            for (write_id, _) in page {
                if !examine(write_id)? {
                    break 'groups;
                }
            }
            page = repair::group_stripes(view, group.placement, Some(last), SCAN_ROWS)?;
        }
    }
    for stripe in repair::quarantined(view, usize::MAX)?.0 {
        if !examine(stripe.write_id)? {
            break;
        }
    }
    Ok(permission.map(|()| lost))
}

/// Returns the versions of `tenant` whose content is in a write.
fn live_versions(
    view: &dyn View,
    tenant: &Tenant,
    write_id: WriteId,
) -> Result<Vec<CommittedVersion>, Error> {
    let write = objects::by_write_id(view, write_id)?
        .filter(|write| write.deleted.is_none() && write.commit.key.tenant == *tenant);
    match write {
        Some(pack) if is_pack_key(&pack.commit.key) => packs::members(view, &pack),
        write => Ok(Vec::from_iter(write)),
    }
}

fn count_remaining(layout: &Layout, placement: &[VolumeId]) -> usize {
    placement
        .iter()
        .filter(|volume| !is_gone(layout, **volume))
        .count()
}

/// Returns whether no node is expected to serve `volume` again.
fn is_gone(layout: &Layout, volume: VolumeId) -> bool {
    layout.node_of(volume).is_none_or(|node| match node.state {
        NodeState::Up | NodeState::Suspect => false,
        // A timer sets these states, so the disks may be intact.
        NodeState::Down | NodeState::Lost => is_fenced(layout, volume),
        NodeState::Removed => true,
    })
}

fn is_fenced(layout: &Layout, volume: VolumeId) -> bool {
    layout
        .volumes
        .get(&volume)
        .is_some_and(|volume| volume.state == VolumeState::Fenced)
}
