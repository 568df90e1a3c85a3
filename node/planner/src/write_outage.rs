//! Determines whether writes continue while a node is stopped.
//!
//! # Invariants
//!
//! - Writes are evaluated with the real placement algorithm, for each profile and each site.
//! - Only writes that succeed now are protected. A restart may be the remedy for the others.

use std::collections::BTreeSet;

use pacsvault_model::{
    ids::{NodeId, SiteName, VolumeId},
    layout::{Layout, Node, NodeState, Profile, placement::Placer},
};

use crate::may_stop::with_all_up;

/// The current problems that the layout may not record.
#[derive(Debug, Clone, Default)]
pub struct Impairments {
    /// The members that are not serving.
    pub nodes: BTreeSet<NodeId>,
    /// The volumes that their nodes report as full, stalled or failed.
    pub volumes: BTreeSet<VolumeId>,
    /// The ordered pairs of sites whose link cannot carry writes.
    pub links: BTreeSet<(SiteName, SiteName)>,
}

/// The interruption of writes that stopping a node would cause, with a message for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOutage {
    /// Writes would continue if the cluster were healthy, so waiting can help.
    Avoidable(String),
    /// Even a healthy cluster with this topology and these profiles would reject writes.
    Unavoidable(String),
}

/// Returns the interruption of writes with `profiles` that stopping `node` would cause, if any.
pub fn write_outage(
    node: NodeId,
    layout: &Layout,
    voters: &[NodeId],
    profiles: &[&Profile],
    impairments: &Impairments,
) -> Option<WriteOutage> {
    let current = Conditions {
        layout,
        voters,
        impairments,
    };
    // A bad link may still carry some writes, and those must continue too.
    let with_working_links = Conditions {
        layout,
        voters,
        impairments: &Impairments {
            links: BTreeSet::new(),
            ..impairments.clone()
        },
    };
    let lost_writes = |profiles: &[&Profile]| {
        current
            .lost_writes(node, profiles)
            .or_else(|| with_working_links.lost_writes(node, profiles))
    };
    let reason = lost_writes(profiles)?;
    let healthy = Conditions {
        layout: &with_all_up(layout),
        voters,
        impairments: &Impairments::default(),
    };
    // An avoidable outage takes precedence, because stop hooks accept an unavoidable one.
    let mut protected = profiles.to_vec();
    protected.retain(|profile| healthy.lost_writes(node, &[*profile]).is_none());
    if !protected.is_empty()
        && let Some(avoidable) = lost_writes(&protected)
    {
        return Some(WriteOutage::Avoidable(format!(
            "{avoidable}; waiting for {} to recover",
            current.impaired_components().join(", ")
        )));
    }
    Some(WriteOutage::Unavoidable(reason))
}

/// The maximum number of components that a message names.
const COMPONENTS_NAMED_MAX: usize = 8;

struct Conditions<'a> {
    layout: &'a Layout,
    voters: &'a [NodeId],
    impairments: &'a Impairments,
}

impl Conditions<'_> {
    /// Describes the first kind of write that succeeds with `node` but not without it.
    fn lost_writes(&self, node: NodeId, profiles: &[&Profile]) -> Option<String> {
        let sites: BTreeSet<&SiteName> = self.serving_nodes().map(|member| &member.site).collect();
        let has_quorum = |stopped| sites.iter().any(|site| self.has_quorum(site, stopped));
        if has_quorum(None) && !has_quorum(Some(node)) {
            return Some(
                "all writes would be rejected, because no quorum of voters would remain".to_owned(),
            );
        }
        let profile = profiles.iter().find(|profile| {
            sites.iter().any(|site| {
                self.can_place(profile, site, None) && !self.can_place(profile, site, Some(node))
            })
        })?;
        Some(format!(
            "writes with profile {} ({}) would be rejected, because the other nodes cannot meet \
             its minimum durability ({})",
            profile.name, profile.code, profile.minimum_durability
        ))
    }

    fn serving_nodes(&self) -> impl Iterator<Item = &Node> {
        self.layout.nodes.values().filter(|node| {
            node.state == NodeState::Up && !self.impairments.nodes.contains(&node.id)
        })
    }

    fn reachable_nodes(&self, site: &SiteName, stopped: Option<NodeId>) -> BTreeSet<NodeId> {
        self.serving_nodes()
            .filter(|node| Some(node.id) != stopped)
            .filter(|node| {
                !self
                    .impairments
                    .links
                    .contains(&(site.clone(), node.site.clone()))
            })
            .map(|node| node.id)
            .collect()
    }

    /// Returns whether a voter in `site` can reach a majority of the voters.
    fn has_quorum(&self, site: &SiteName, stopped: Option<NodeId>) -> bool {
        let mut voters = self.reachable_nodes(site, stopped);
        voters.retain(|node| self.voters.contains(node));
        voters.len() * 2 > self.voters.len()
            && voters
                .iter()
                .any(|voter| self.layout.nodes[voter].site == *site)
    }

    fn can_place(&self, profile: &Profile, site: &SiteName, stopped: Option<NodeId>) -> bool {
        let reachable = self.reachable_nodes(site, stopped);
        let mut avoid = self.impairments.volumes.clone();
        let volumes = self.layout.volumes.values();
        avoid.extend(
            volumes
                .filter(|volume| !reachable.contains(&volume.node))
                .map(|volume| volume.id),
        );
        Placer::new(self.layout, profile, &avoid).is_ok()
    }

    fn impaired_components(&self) -> Vec<String> {
        let layout = self.layout;
        let serving: BTreeSet<NodeId> = self.serving_nodes().map(|node| node.id).collect();
        let mut components = Vec::new();
        for node in layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed)
        {
            let is_writable = layout.volumes.values().any(|volume| {
                volume.node == node.id
                    && layout.is_writable(volume.id)
                    && !self.impairments.volumes.contains(&volume.id)
            });
            if !serving.contains(&node.id) {
                components.push(format!("node {}", node.name));
            } else if node.roles.storage && !is_writable {
                components.push(format!("the full or unavailable volumes of {}", node.name));
            }
        }
        for (from, to) in &self.impairments.links {
            components.push(format!("the link from site {from} to site {to}"));
        }
        components.truncate(COMPONENTS_NAMED_MAX);
        components
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::layout::testing::{cluster, profile, site, volume};

    use super::*;

    fn stop_first_node(
        sites: &[usize],
        code: &str,
        impairments: &Impairments,
    ) -> Option<WriteOutage> {
        let layout = cluster(sites, 1);
        let voters: Vec<NodeId> = layout.nodes.keys().copied().collect();
        let profile = Profile {
            minimum_durability: "1 node".parse().expect("a durability target"),
            ..profile(code, "1 site")
        };
        write_outage(NodeId(0), &layout, &voters, &[&profile], impairments)
    }

    fn assert_waits_for(outage: Option<WriteOutage>, expected: &str) {
        assert!(
            matches!(&outage, Some(WriteOutage::Avoidable(reason)) if reason.contains(expected)),
            "{outage:?}"
        );
    }

    #[test]
    fn three_nodes_need_as_many_parity_shards_as_data_shards() {
        let healthy = Impairments::default();
        assert_eq!(stop_first_node(&[1, 1, 1], "2+2", &healthy), None);
        for code in ["2+1", "4+2"] {
            let outage = stop_first_node(&[1, 1, 1], code, &healthy);
            assert!(matches!(outage, Some(WriteOutage::Unavoidable(_))));
        }
    }

    #[test]
    fn stopping_the_only_voter_is_an_outage() {
        let outage = stop_first_node(&[1], "1+1", &Impairments::default());
        assert!(matches!(outage, Some(WriteOutage::Unavoidable(_))));
    }

    #[test]
    fn full_volume_delays_the_stop() {
        let impairments = Impairments {
            volumes: [volume(2)].into(),
            ..Impairments::default()
        };
        assert_waits_for(
            stop_first_node(&[1, 1, 1], "2+2", &impairments),
            "volumes of node-2",
        );
    }

    #[test]
    fn unavoidable_outage_does_not_hide_an_avoidable_one() {
        let layout = cluster(&[1, 1, 1], 1);
        let voters: Vec<NodeId> = layout.nodes.keys().copied().collect();
        let [cheap, standard] = ["2+1", "2+2"].map(|code| Profile {
            minimum_durability: "1 node".parse().expect("a durability target"),
            ..profile(code, "1 site")
        });
        let impairments = Impairments {
            volumes: [volume(2)].into(),
            ..Impairments::default()
        };
        let outage = write_outage(
            NodeId(0),
            &layout,
            &voters,
            &[&cheap, &standard],
            &impairments,
        );
        assert_waits_for(outage, "(2+2)");
    }

    #[test]
    fn bad_link_delays_the_stop() {
        let mut impairments = Impairments::default();
        impairments.links.insert((site(1), site(2)));
        assert_waits_for(
            stop_first_node(&[1, 1, 1], "2+2", &impairments),
            "link from site site-1",
        );
        impairments.links.insert((site(2), site(1)));
        assert_waits_for(
            stop_first_node(&[1, 1, 1], "2+2", &impairments),
            "no quorum",
        );
    }

    #[test]
    fn bad_links_do_not_hide_an_outage() {
        let impairments = Impairments {
            links: [(0, 1), (1, 2), (2, 0)]
                .map(|(from, to)| (site(from), site(to)))
                .into(),
            ..Impairments::default()
        };
        assert!(stop_first_node(&[1, 1, 1], "2+1", &impairments).is_some());
    }

    #[test]
    fn writes_that_already_fail_do_not_delay_the_stop() {
        let impairments = Impairments {
            volumes: [volume(0)].into(),
            ..Impairments::default()
        };
        assert_eq!(stop_first_node(&[1, 1, 1], "2+1", &impairments), None);
    }
}
