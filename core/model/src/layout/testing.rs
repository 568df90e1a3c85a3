//! Builds layouts for tests, including the tests of other crates. Volumes and nodes are numbered
//! from 0, and nodes are numbered site by site.

use std::collections::BTreeMap;

use super::{
    DurabilityTarget, Failures, Layout, Node, NodeState, Profile, Roles, Volume, VolumeState,
};
use crate::ids::{ClusterId, Incarnation, LayoutVersion, NodeId, SiteName, VolumeId};

/// Returns the ID of the volume with this number. The volumes of node `n` are numbered from `n *
/// volumes_per_node`.
pub fn volume(number: u64) -> VolumeId {
    VolumeId(u128::from(number).to_be_bytes())
}

/// Returns the name of the site with this number.
pub fn site(number: usize) -> SiteName {
    format!("site-{number}").parse().expect("a site name")
}

/// Returns a layout in which every node is up and all volumes are equal. `sites` lists the node
/// count of each site.
pub fn cluster(sites: &[usize], volumes_per_node: u64) -> Layout {
    let mut layout = Layout {
        cluster: ClusterId([7; 16]),
        version: LayoutVersion(1),
        cluster_version: 1,
        key_generation: 0,
        nodes: BTreeMap::new(),
        volumes: BTreeMap::new(),
        profiles: BTreeMap::new(),
        default_profile: "standard".parse().expect("a profile name"),
    };
    let site_of_each_node = sites
        .iter()
        .enumerate()
        .flat_map(|(site_index, &nodes)| std::iter::repeat_n(site_index, nodes));
    for (number, site_index) in (0_u64..).zip(site_of_each_node) {
        let id = NodeId(number);
        let node = Node {
            id,
            name: format!("node-{number}").parse().expect("a node name"),
            site: site(site_index),
            address: format!("node-{number}:7000"),
            roles: Roles {
                storage: true,
                voter: true,
                object_store: false,
            },
            state: NodeState::Up,
            incarnation: Incarnation([0; 16]),
            version: 1,
            draining: false,
        };
        layout.nodes.insert(id, node);
        for id in (number * volumes_per_node..(number + 1) * volumes_per_node).map(volume) {
            let state = VolumeState::Up;
            layout.volumes.insert(
                id,
                Volume {
                    id,
                    node: NodeId(number),
                    capacity_bytes: 1 << 40,
                    state,
                    draining: false,
                    fenced_automatically: false,
                },
            );
        }
    }
    layout
}

/// Turns the node with this number into an object store node.
pub fn use_object_store(layout: &mut Layout, number: u64) {
    let node = layout.nodes.get_mut(&NodeId(number)).expect("a known node");
    node.roles.storage = false;
    node.roles.object_store = true;
}

/// Fences the volume with this number.
pub fn fence(layout: &mut Layout, number: u64) {
    layout
        .volumes
        .get_mut(&volume(number))
        .expect("a known volume")
        .state = VolumeState::Fenced;
}

/// Marks the node with this number as down.
pub fn take_down(layout: &mut Layout, number: u64) {
    layout
        .nodes
        .get_mut(&NodeId(number))
        .expect("a known node")
        .state = NodeState::Down;
}

/// Returns a profile whose minimum durability accepts any readable stripe.
///
/// # Panics
///
/// Panics if `code` or `target` cannot be parsed.
pub fn profile(code: &str, target: &str) -> Profile {
    Profile {
        name: "tested".parse().expect("a profile name"),
        version: 1,
        code: code.parse().expect("a code"),
        durability_target: target.parse().expect("a durability target"),
        minimum_durability: DurabilityTarget::single(Failures { sites: 0, nodes: 0 }),
        media: super::Media::Disks,
        pack_profile: None,
    }
}
