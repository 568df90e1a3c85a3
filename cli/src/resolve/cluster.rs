//! Resolves arguments that name a node, a volume or a site by its name, its ID or a prefix of its
//! ID.
//!
//! # Invariants
//!
//! A name resolves to exactly one item. Otherwise it is rejected with the available choices.

use pacsvault_cli_args::Target;
use pacsvault_model::{
    catalog::command::DrainTarget,
    ids::{NodeId, SiteName},
    layout::{Layout, Node, NodeState, Volume},
};
use pacsvault_view::text::volume_name;

use crate::failure::Failure;

/// The minimum length of a volume ID prefix, in hexadecimal digits.
const PREFIX_DIGITS_MIN: usize = 4;

/// Finds a node by its name or ID. Removed nodes are ignored.
pub fn node<'a>(layout: &'a Layout, text: &str) -> Result<&'a Node, Failure> {
    let members = || {
        layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed)
    };
    // A node can have a numeric name such as "7", so names take precedence over IDs.
    let by_name = members().find(|node| node.name.as_str() == text);
    let id = text.parse().ok().map(NodeId);
    let found = by_name.or_else(|| members().find(|node| Some(node.id) == id));
    found.ok_or_else(|| {
        let names: Vec<&str> = members().map(|node| node.name.as_str()).collect();
        Failure::usage(format!("node {text} does not exist in this cluster"))
            .with_hint(format!("available nodes: {}", names.join(", ")))
    })
}

/// Finds a volume by its ID, or by a unique prefix of its ID.
pub fn volume<'a>(layout: &'a Layout, text: &str) -> Result<&'a Volume, Failure> {
    let prefix = text.to_ascii_lowercase();
    let is_valid_prefix =
        prefix.len() >= PREFIX_DIGITS_MIN && prefix.chars().all(|digit| digit.is_ascii_hexdigit());
    let matching: Vec<&Volume> = layout
        .volumes
        .values()
        .filter(|volume| is_valid_prefix && volume.id.to_string().starts_with(&prefix))
        .collect();
    match matching.as_slice() {
        [only] => Ok(only),
        [] => Err(
            Failure::usage(format!("volume {text} does not exist in this cluster")).with_hint(
                "specify a volume ID or at least its first four digits; `pacsvault status` lists \
                 the volumes",
            ),
        ),
        matches => {
            let ids: Vec<String> = matches.iter().map(|volume| volume.id.to_string()).collect();
            let text = format!(
                "volume ID prefix {text} is ambiguous: it matches {} volumes",
                matches.len()
            );
            Err(Failure::usage(text)
                .with_hint(format!("specify more digits of {}", ids.join(" or "))))
        }
    }
}

/// Finds a site by its name. The site must have a node that has not been removed.
pub fn site(layout: &Layout, text: &str) -> Result<SiteName, Failure> {
    let mut sites: Vec<&SiteName> = layout
        .nodes
        .values()
        .filter(|node| node.state != NodeState::Removed)
        .map(|node| &node.site)
        .collect();
    sites.sort_unstable();
    sites.dedup();
    let found = sites
        .iter()
        .find(|site| site.as_str() == text)
        .copied()
        .cloned();
    found.ok_or_else(|| {
        let names: Vec<&str> = sites.iter().map(|site| site.as_str()).collect();
        Failure::usage(format!("site {text} does not exist in this cluster"))
            .with_hint(format!("available sites: {}", names.join(", ")))
    })
}

/// Resolves the node or volume to drain. Also returns its name for use in messages.
pub fn drain_target(layout: &Layout, target: &Target) -> Result<(DrainTarget, String), Failure> {
    match target {
        Target::Volume(text) => {
            let volume = volume(layout, text)?;
            Ok((
                DrainTarget::Volume(volume.id),
                format!("volume {}", volume_name(layout, volume.id)),
            ))
        }
        Target::Node(text) => {
            let node = node(layout, text)?;
            Ok((DrainTarget::Node(node.id), format!("node {}", node.name)))
        }
    }
}

#[cfg(test)]
pub mod tests {
    use std::collections::BTreeMap;

    use pacsvault_model::{
        ids::{ClusterId, Incarnation, LayoutVersion, VolumeId},
        layout::{DurabilityTarget, Failures, Profile, Roles, VolumeState, profile::Code},
    };

    use super::*;

    /// Returns a layout with two sites, four volumes, and the nodes `7`, `east-1` and `west-1` with
    /// IDs 1 to 3. A fourth node, named `gone`, has been removed.
    pub fn sample_layout() -> Layout {
        let node = |id: u64, name: &str, site: &str, state: NodeState| Node {
            id: NodeId(id),
            name: name.parse().expect("a name"),
            site: site.parse().expect("a name"),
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
            node(1, "7", "east", NodeState::Up),
            node(2, "east-1", "east", NodeState::Suspect),
            node(3, "west-1", "west", NodeState::Up),
            node(9, "gone", "north", NodeState::Removed),
        ];
        let volume = |first_byte: u8, last_byte: u8, node: u64| {
            let mut id = [0xab; 16];
            id[0] = first_byte;
            id[15] = last_byte;
            let state = VolumeState::Up;
            Volume {
                id: VolumeId(id),
                node: NodeId(node),
                capacity_bytes: 100 << 20,
                state,
                draining: false,
                fenced_automatically: false,
            }
        };
        let volumes = [
            volume(0x11, 1, 1),
            volume(0x22, 1, 2),
            volume(0x33, 1, 3),
            volume(0x33, 2, 3),
        ];
        let standard = Profile {
            name: "standard".parse().expect("a name"),
            version: 1,
            code: Code::new(2, 1).expect("a code"),
            durability_target: DurabilityTarget::single(Failures { sites: 0, nodes: 1 }),
            minimum_durability: DurabilityTarget::single(Failures { sites: 0, nodes: 1 }),
            media: pacsvault_model::layout::Media::Disks,
            pack_profile: None,
        };
        Layout {
            cluster: ClusterId([5; 16]),
            version: LayoutVersion(44),
            cluster_version: 1,
            key_generation: 0,
            nodes: nodes.into_iter().map(|node| (node.id, node)).collect(),
            volumes: volumes
                .into_iter()
                .map(|volume| (volume.id, volume))
                .collect(),
            default_profile: standard.name.clone(),
            profiles: BTreeMap::from([(standard.name.clone(), standard)]),
        }
    }

    #[test]
    fn node_resolves_by_name_before_id() {
        let layout = sample_layout();
        assert_eq!(node(&layout, "east-1").expect("found").id, NodeId(2));
        assert_eq!(node(&layout, "3").expect("found").id, NodeId(3));
        assert_eq!(node(&layout, "7").expect("found").id, NodeId(1));
    }

    #[test]
    fn removed_or_unknown_node_is_rejected() {
        let layout = sample_layout();
        for text in ["gone", "9", "", "east"] {
            let failure = node(&layout, text).expect_err("unknown");
            assert!(failure.hint.expect("a hint").contains("east-1"), "{text}");
        }
    }

    #[test]
    fn volume_resolves_by_unique_id_prefix() {
        let layout = sample_layout();
        assert_eq!(volume(&layout, "22AB").expect("found").node, NodeId(2));
        let full_id = layout
            .volumes
            .keys()
            .last()
            .expect("the layout has volumes")
            .to_string();
        assert_eq!(
            volume(&layout, &full_id).expect("found").id.to_string(),
            full_id
        );
        assert!(
            volume(&layout, "33ab")
                .expect_err("the prefix is ambiguous")
                .message
                .contains("2 volumes")
        );
        for text in ["22", "", "xyzw", "44ab"] {
            assert!(volume(&layout, text).is_err(), "{text}");
        }
    }

    #[test]
    fn sites_without_nodes_are_unknown() {
        let layout = sample_layout();
        assert_eq!(site(&layout, "west").expect("found").as_str(), "west");
        assert_eq!(
            site(&layout, "north")
                .expect_err("the site has no nodes")
                .hint
                .as_deref(),
            Some("available sites: east, west")
        );
    }
}
