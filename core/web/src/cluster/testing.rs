//! Fixtures for the tests of the cluster pages.

use std::collections::BTreeMap;

use pacsvault_model::{
    ids::{ClusterId, Incarnation, LayoutVersion, NodeId, VolumeId},
    layout::{Layout, Node, NodeState, Roles, Volume, VolumeState},
};

/// Returns a layout with node a1 in site a and nodes b1 and b2 in site b, in the given states.
/// Node a1 has one volume.
pub(super) fn layout(states: [NodeState; 3]) -> Layout {
    let node = |id: u64, name: &str, site: &str, state| Node {
        id: NodeId(id),
        name: name.parse().expect("the name is valid"),
        site: site.parse().expect("the name is valid"),
        address: format!("10.0.0.{id}:7400"),
        roles: Roles {
            storage: true,
            voter: true,
            object_store: false,
        },
        state,
        incarnation: Incarnation([1; 16]),
        version: 1,
        draining: false,
    };
    let nodes = [
        node(1, "a1", "a", states[0]),
        node(2, "b1", "b", states[1]),
        node(3, "b2", "b", states[2]),
    ];
    let volume = Volume {
        id: VolumeId([0xab; 16]),
        node: NodeId(1),
        capacity_bytes: 1 << 30,
        state: VolumeState::Up,
        draining: false,
        fenced_automatically: false,
    };
    Layout {
        cluster: ClusterId([5; 16]),
        version: LayoutVersion(1),
        cluster_version: 1,
        key_generation: 0,
        nodes: nodes.into_iter().map(|node| (node.id, node)).collect(),
        volumes: [(volume.id, volume)].into(),
        default_profile: "standard".parse().expect("the name is valid"),
        profiles: BTreeMap::new(),
    }
}
