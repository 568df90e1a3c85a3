//! The checks that precede draining a node or volume, fencing a volume and removing a node.
//!
//! # Invariants
//!
//! - A node is removed only if no live stripe or open pack refers to one of its volumes and it is not
//!   the last voter. Unless the removal is forced, it must also have none of the risks that
//!   [`pacsvault_model::layout::removal`] finds for the profiles in use.
//! - A drain starts only if none of [`Layout::required_profiles`] loses its durability target or
//!   its minimum durability.
//! - An operator needs force to fence a working volume on which stored data or a profile depends.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{Error, Rejection, View, command::DrainTarget},
    health::{self, StripeTotals, persisted_shards},
    ids::{ProfileName, VolumeId},
    layout::{
        Layout, Node, NodeState, Profile, VolumeState,
        profile::Code,
        removal::{node_risks, volume_risks},
    },
};

use crate::{
    context::{CommandContext, CommandError},
    derived::stripe_totals::parse_totals,
    keys,
    overlay::Overlay,
    repair,
    versions::Versions,
};

/// The number of rows read per scan.
const SCAN_ROWS: usize = 1_024;
/// The most incomplete stripes that one check reads, because it delays all later log entries.
const INCOMPLETE_STRIPES_MAX: usize = 10_000;

/// Whether a node can be removed although the cluster loses a guarantee with it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RemovalRisks {
    Reject,
    Accept,
}

/// Rejects the removal of a node that the cluster still depends on.
pub(crate) fn check_removal(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    versions: &mut Versions,
    layout: &Layout,
    node: &Node,
    risks: RemovalRisks,
) -> Result<(), CommandError> {
    // Flush the derived tables so that the totals include earlier commands of this entry.
    versions.derived.flush(overlay, context.index)?;
    let mut shard_count = 0;
    for volume in layout
        .volumes
        .values()
        .filter(|volume| volume.node == node.id)
    {
        versions
            .open_packs
            .check_none(|pack| pack.opening.volumes().contains(&volume.id))?;
        shard_count += volume_totals(overlay, volume.id)?.stripes;
    }
    if shard_count > 0 {
        return Err(Rejection::NotAllowed(format!(
            "node {} still holds {shard_count} shards; drain it, or wait until they are rebuilt \
             on other nodes",
            node.name
        ))
        .into());
    }
    let mut other_voters = layout
        .nodes
        .values()
        .filter(|other| other.id != node.id && other.roles.voter);
    if node.roles.voter && other_voters.all(|other| other.state == NodeState::Removed) {
        return Err(Rejection::NotAllowed(format!(
            "cannot remove node {}: it is the last voter",
            node.name
        ))
        .into());
    }
    if risks == RemovalRisks::Reject {
        let names_in_use = profiles_in_use(overlay, layout)?;
        let profiles: Vec<&Profile> = layout
            .profiles
            .values()
            .filter(|profile| names_in_use.contains(&profile.name))
            .collect();
        let found = node_risks(layout, &profiles, node);
        if !found.is_empty() {
            return Err(Rejection::TargetUnachievable(format!(
                "cannot remove node {}: {}; add a replacement node first, or use --force",
                node.name,
                found.join("; ")
            ))
            .into());
        }
    }
    pacsvault_model::sometimes!("recovery: empty node removed");
    Ok(())
}

/// Rejects fencing a working volume on which stored data or a profile depends. Nodes are exempt,
/// because they fence a volume to record that its disk has failed.
pub(crate) fn check_fence(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    versions: &mut Versions,
    layout: &Layout,
    volume: VolumeId,
) -> Result<(), CommandError> {
    if context.is_from_node() || !layout.is_available(volume) {
        return Ok(());
    }
    versions
        .open_packs
        .check_none(|pack| pack.opening.volumes().contains(&volume))?;
    // Flush the derived tables so that the totals include earlier commands of this entry.
    versions.derived.flush(overlay, context.index)?;
    let groups = repair::groups(overlay)?;
    let profiles = health::profiles_in_use(layout, &groups);
    let mut risks = volume_risks(layout, &profiles, |other| other.id == volume);
    let needs_volume = |volumes: &[VolumeId], persisted: u32, code: Code| {
        let remaining = persisted_shards(volumes, persisted)
            .into_iter()
            .filter(|shard| shard.volume != volume && layout.is_available(shard.volume));
        volumes.contains(&volume) && remaining.count() < code.data()
    };
    let mut is_needed = groups
        .iter()
        .any(|group| needs_volume(&group.volumes, u32::MAX, group.code));
    if !is_needed && groups.iter().any(|group| group.volumes.contains(&volume)) {
        let incomplete = repair::missing_shards(overlay, None, INCOMPLETE_STRIPES_MAX)?;
        if incomplete.len() == INCOMPLETE_STRIPES_MAX {
            risks.push("too many stripes are waiting for repair to check them all".to_owned());
        }
        for (write_id, stripe) in incomplete {
            is_needed |= repair::stripe_state(overlay, write_id, stripe)?
                .is_some_and(|state| needs_volume(&state.volumes, state.persisted, state.code));
        }
    }
    if is_needed {
        risks.push("some data cannot be read from the other volumes".to_owned());
    }
    if risks.is_empty() {
        return Ok(());
    }
    Err(Rejection::TargetUnachievable(format!(
        "cannot fence volume {volume}: {}; drain it to a replacement first, or use --force",
        risks.join("; ")
    ))
    .into())
}

pub(crate) fn is_draining(layout: &Layout, target: DrainTarget) -> Result<bool, Rejection> {
    match target {
        DrainTarget::Node(id) => match layout.nodes.get(&id) {
            None => Err(Rejection::Unknown(format!("node {id}"))),
            Some(node) if node.state == NodeState::Removed => Err(Rejection::NotAllowed(format!(
                "cannot drain node {}: it has been removed",
                node.name
            ))),
            Some(node) => Ok(node.draining),
        },
        DrainTarget::Volume(id) => match layout.volumes.get(&id) {
            None => Err(Rejection::Unknown(format!("volume {id}"))),
            Some(volume) if volume.state == VolumeState::Fenced => {
                Err(Rejection::NotAllowed(format!(
                    "cannot drain volume {id}: it is fenced, and its shards are rebuilt on other \
                     volumes automatically"
                )))
            }
            Some(volume) => Ok(volume.draining),
        },
    }
}

/// Rejects a drain that makes a required profile lose its durability target or its minimum
/// durability.
pub(crate) fn check_drain(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    versions: &mut Versions,
    layout: &Layout,
    target: DrainTarget,
) -> Result<(), CommandError> {
    // Flush the derived tables so that the totals include earlier commands of this entry.
    versions.derived.flush(overlay, context.index)?;
    let names_in_use = profiles_in_use(overlay, layout)?;
    let profiles = layout.required_profiles(|profile| names_in_use.contains(&profile.name));
    let risks = volume_risks(layout, &profiles, |volume| match target {
        DrainTarget::Node(node) => volume.node == node,
        DrainTarget::Volume(id) => volume.id == id,
    });
    if risks.is_empty() {
        return Ok(());
    }
    Err(Rejection::TargetUnachievable(format!(
        "cannot drain the node or volume: {}; add a replacement first",
        risks.join("; ")
    ))
    .into())
}

/// Returns the totals over the live stripes whose placement includes `volume`, whether or not the
/// shard on that volume is persisted.
fn volume_totals(view: &dyn View, volume: VolumeId) -> Result<StripeTotals, Error> {
    let mut total = StripeTotals::default();
    let (mut from, to) = keys::volume_placements(volume);
    loop {
        let rows = view.scan(&from, &to, SCAN_ROWS)?;
        let is_end = rows.len() < SCAN_ROWS;
        for (key, _) in rows {
            let (first, last) = keys::placement_totals(keys::parse_volume_placement(&key)?);
            for (_, value) in view.scan(&first, &last, SCAN_ROWS)? {
                let group = parse_totals(&value)?;
                total.stripes += group.stripes;
                total.content_bytes += group.content_bytes;
                total.shard_bytes += group.shard_bytes;
            }
            from = keys::after(key);
        }
        if is_end {
            return Ok(total);
        }
    }
}

/// Returns the default profile and every profile that a live record uses.
fn profiles_in_use(view: &dyn View, layout: &Layout) -> Result<BTreeSet<ProfileName>, Error> {
    let mut names = BTreeSet::from([layout.default_profile.clone()]);
    let (mut from, to) = keys::all_stripe_totals();
    loop {
        let rows = view.scan(&from, &to, SCAN_ROWS)?;
        let is_end = rows.len() < SCAN_ROWS;
        for (key, _) in rows {
            let (_, profile, _) = keys::parse_stripe_totals(&key)?;
            names.insert(profile);
            from = keys::after(key);
        }
        if is_end {
            return Ok(names);
        }
    }
}
