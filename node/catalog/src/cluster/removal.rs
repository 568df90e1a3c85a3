//! The checks that precede draining a node or volume and removing a node.
//!
//! **Invariants.** A node is removed only if no live stripe refers to one of its volumes, every profile in use that is
//! satisfiable with it remains satisfiable without it, and another voter remains. A drain starts only if the cluster
//! can do without the drained volumes. Volumes that are already draining are not counted.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{Error, Rejection, View, command::DrainTarget},
    health::Sums,
    ids::{ProfileName, VolumeId},
    layout::{
        Layout, Node, NodeState, Profile, Volume, VolumeState,
        plan::{Topology, check_possible},
    },
};

use crate::{
    context::{At, Stop},
    derived::sums::read_sums,
    keys,
    overlay::Overlay,
    versions::Versions,
};

/// Rows read at once.
const ROWS: usize = 1_024;

/// Refuses to remove a node that something still depends on.
pub(crate) fn check_removal(
    overlay: &mut Overlay<'_>,
    at: At<'_>,
    versions: &mut Versions,
    layout: &Layout,
    node: &Node,
) -> Result<(), Stop> {
    // Earlier commands of this entry count.
    versions.derived.settle(overlay, at.index)?;
    let mut stripes = 0;
    for volume in layout.volumes.values().filter(|volume| volume.node == node.id) {
        let staged = versions.staging.all().values().flat_map(|staged| &staged.record.commit.stripes);
        stripes += staged.filter(|stripe| stripe.placement.contains(&volume.id)).count() as u64;
        stripes += held_on(overlay, volume.id)?.stripes;
    }
    if stripes > 0 {
        return Err(Rejection::NotAllowed(format!(
            "node {} still holds {stripes} shards; drain it, or wait until they are rebuilt on other nodes",
            node.id
        ))
        .into());
    }
    let used = profiles_in_use(overlay, layout)?;
    let used = layout.profiles.values().filter(|profile| used.contains(&profile.name));
    check_without(layout, used, |volume| volume.node == node.id)?;
    let mut others = layout.nodes.values().filter(|other| other.id != node.id && other.roles.voter);
    if node.roles.voter && others.all(|other| other.state == NodeState::Removed) {
        return Err(Rejection::NotAllowed(format!("cannot remove node {}: it is the last voter", node.id)).into());
    }
    pacsvault_model::sometimes!("recovery: emptied node removed");
    Ok(())
}

pub(crate) fn is_draining(layout: &Layout, target: DrainTarget) -> Result<bool, Rejection> {
    match target {
        DrainTarget::Node(id) => match layout.nodes.get(&id) {
            None => Err(Rejection::Unknown(format!("node {id}"))),
            Some(node) if node.state == NodeState::Removed => {
                Err(Rejection::NotAllowed(format!("cannot drain node {id}: it has been removed")))
            }
            Some(node) => Ok(node.draining),
        },
        DrainTarget::Volume(id) => match layout.volumes.get(&id) {
            None => Err(Rejection::Unknown(format!("volume {id}"))),
            Some(volume) if volume.state == VolumeState::Fenced => Err(Rejection::NotAllowed(format!(
                "cannot drain volume {id}: it is fenced, and its shards are rebuilt on other volumes automatically"
            ))),
            Some(volume) => Ok(volume.draining),
        },
    }
}

/// Refuses, with the arithmetic, when a profile that can be kept with these volumes cannot be kept without them.
pub(crate) fn check_without<'p>(
    layout: &Layout,
    profiles: impl Iterator<Item = &'p Profile>,
    leaves: impl Fn(&Volume) -> bool,
) -> Result<(), Rejection> {
    let stays = |volume: &Volume| !layout.draining(volume.id);
    let present = Topology::of_volumes(layout, |volume| stays(volume) || leaves(volume));
    let left = Topology::of_volumes(layout, |volume| stays(volume) && !leaves(volume));
    for profile in profiles.filter(|profile| check_possible(profile, &present).is_ok()) {
        check_possible(profile, &left)
            .map_err(|why| Rejection::Impossible(format!("without this node or volume, {why}")))?;
    }
    Ok(())
}

/// Shards of live records that belong on `volume`, durable there or not.
fn held_on(view: &dyn View, volume: VolumeId) -> Result<Sums, Error> {
    let mut held = Sums::default();
    let (mut from, to) = keys::volume_placements(volume);
    loop {
        let rows = view.scan(&from, &to, ROWS)?;
        let end = rows.len() < ROWS;
        for (key, _) in rows {
            let (first, last) = keys::sums_of(keys::parse_volume_placement(&key)?);
            for (_, value) in view.scan(&first, &last, ROWS)? {
                let sums = read_sums(&value)?;
                held.stripes += sums.stripes;
                held.content_bytes += sums.content_bytes;
                held.shard_bytes += sums.shard_bytes;
            }
            from = keys::after(key);
        }
        if end {
            return Ok(held);
        }
    }
}

/// The default profile, and every profile that something is stored by.
fn profiles_in_use(view: &dyn View, layout: &Layout) -> Result<BTreeSet<ProfileName>, Error> {
    let mut used = BTreeSet::from([layout.default_profile.clone()]);
    let (mut from, to) = keys::all_sums();
    loop {
        let rows = view.scan(&from, &to, ROWS)?;
        let end = rows.len() < ROWS;
        for (key, _) in rows {
            let (_, profile, _) = keys::parse_sums(&key)?;
            used.insert(profile);
            from = keys::after(key);
        }
        if end {
            return Ok(used);
        }
    }
}
