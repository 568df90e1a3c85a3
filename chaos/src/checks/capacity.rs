//! Determines whether stripes can still be placed when some machines are unavailable.
//!
//! Other checks use this module so that they do not demand a guarantee for which too few nodes or
//! volumes remain.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::CommitRecord,
    ids::VolumeId,
    layout::{
        DurabilityTarget, Failures, Layout, Node, NodeState, Profile, Volume, VolumeState,
        plan::{Topology, check_achievable},
    },
};

use crate::{cluster::Cluster, scenario::site_name};

/// Returns the layout's node for `machine`, unless it has been removed.
pub(crate) fn member_node<'a>(
    cluster: &Cluster,
    layout: &'a Layout,
    machine: usize,
) -> Option<&'a Node> {
    let incarnation = cluster.machines()[machine].incarnation;
    layout
        .nodes
        .values()
        .find(|node| node.incarnation == incarnation && node.state != NodeState::Removed)
}

/// Returns whether new stripes can meet the minimum durability of the default profile on nodes that
/// are not draining, damaged or `excluded`.
pub(crate) fn can_meet_minimum_durability(
    cluster: &Cluster,
    layout: &Layout,
    excluded: &BTreeSet<usize>,
) -> bool {
    let Some(profile) = layout.profiles.get(&layout.default_profile) else {
        return false;
    };
    let minimum_profile = Profile {
        durability_target: profile.minimum_durability.clone(),
        ..profile.clone()
    };
    check_achievable(
        &minimum_profile,
        &undamaged_topology(cluster, layout, excluded),
    )
    .is_ok()
}

/// Returns whether stripes with the profile and code of `commit` can be placed to survive the loss
/// of any one node, without using the `excluded` machines.
pub(crate) fn can_tolerate_node_loss(
    cluster: &Cluster,
    layout: &Layout,
    commit: &CommitRecord,
    excluded: &BTreeSet<usize>,
) -> bool {
    let any_node = DurabilityTarget::new(vec![Failures { sites: 0, nodes: 1 }]);
    let (Some(profile), Some(target)) = (layout.profiles.get(&commit.profile), any_node) else {
        return false;
    };
    let required = Profile {
        durability_target: target,
        code: commit.code,
        ..profile.clone()
    };
    // Damaged volumes are included, because they still accept shards.
    check_achievable(
        &required,
        &storage_topology(cluster, layout, excluded, &|_, _| false),
    )
    .is_ok()
}

/// Returns the topology of the nodes that accept shards, are neither `excluded` nor damaged by a
/// fault, and have an uncorrupted volume.
fn undamaged_topology(cluster: &Cluster, layout: &Layout, excluded: &BTreeSet<usize>) -> Topology {
    let is_damaged = |machine: &usize, volume: VolumeId| {
        cluster.corruption().is_corrupted(volume) || cluster.damage().is_damaged(*machine)
    };
    storage_topology(cluster, layout, excluded, &is_damaged)
}

/// Returns the topology of the nodes that are not `excluded` and have an undamaged volume that
/// accepts shards.
fn storage_topology(
    cluster: &Cluster,
    layout: &Layout,
    excluded: &BTreeSet<usize>,
    is_damaged: &dyn Fn(&usize, VolumeId) -> bool,
) -> Topology {
    let accepts_shards = |machine: &usize| {
        let Some(node) = member_node(cluster, layout, *machine)
            .filter(|node| node.roles.storage && !node.draining)
        else {
            return false;
        };
        let is_usable = |volume: &&Volume| {
            let is_active = volume.node == node.id
                && matches!(volume.state, VolumeState::Up | VolumeState::Down);
            is_active && !volume.draining && !is_damaged(machine, volume.id)
        };
        layout.volumes.values().any(|volume| is_usable(&volume)) && !excluded.contains(machine)
    };
    let node_count = |site: usize| {
        cluster
            .machines_in_site(site)
            .iter()
            .filter(|machine| accepts_shards(machine))
            .count()
    };
    Topology::with_nodes(
        (0..cluster.scenario.sites).map(|site| (site_name(site), node_count(site))),
    )
}
