//! Determines whether writes continue while a node is stopped.
//!
//! # Invariants
//!
//! - Writes are evaluated with the real placement algorithm, for each profile and each site.
//! - Only writes that succeed now are protected. A restart may be the remedy for the others.

use std::collections::BTreeSet;

use pacsvault_model::{
    ids::{NodeId, SiteName},
    layout::{NodeState, Profile, availability::Conditions},
};

use crate::may_stop::with_all_up;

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
    current: &Conditions<'_>,
    profiles: &[&Profile],
) -> Option<WriteOutage> {
    // A bad link may still carry some writes, and those must continue too.
    let mut with_working_links = current.clone();
    with_working_links.impairments.links.clear();
    let outage = |profiles: &[&Profile]| {
        lost_writes(current, node, profiles)
            .or_else(|| lost_writes(&with_working_links, node, profiles))
    };
    let reason = outage(profiles)?;
    let healthy_layout = with_all_up(current.layout);
    let healthy = Conditions::new(&healthy_layout, current.voters);
    // An avoidable outage takes precedence, because stop hooks accept an unavoidable one.
    let mut protected = profiles.to_vec();
    protected.retain(|profile| lost_writes(&healthy, node, &[*profile]).is_none());
    if !protected.is_empty()
        && let Some(avoidable) = outage(&protected)
    {
        return Some(WriteOutage::Avoidable(format!(
            "{avoidable}; waiting for {} to recover",
            impaired_components(current).join(", ")
        )));
    }
    Some(WriteOutage::Unavoidable(reason))
}

/// The maximum number of components that a message names.
const COMPONENTS_NAMED_MAX: usize = 8;

/// Describes the first kind of write that succeeds with `node` but not without it.
fn lost_writes(before: &Conditions<'_>, node: NodeId, profiles: &[&Profile]) -> Option<String> {
    let after = before.without(|member| member.id == node);
    if before.has_quorum() && !after.has_quorum() {
        return Some(
            "all writes would be rejected, because no quorum of voters would remain".to_owned(),
        );
    }
    let serving = before
        .layout
        .nodes
        .values()
        .filter(|member| before.is_serving(member));
    let sites: BTreeSet<&SiteName> = serving.map(|member| &member.site).collect();
    let profile = profiles.iter().find(|profile| {
        sites.iter().any(|site| {
            before.seen_from(site).place(profile).is_ok()
                && after.seen_from(site).place(profile).is_err()
        })
    })?;
    Some(format!(
        "writes with profile {} ({}) would be rejected, because the other nodes cannot meet its \
         minimum durability ({})",
        profile.name, profile.code, profile.minimum_durability
    ))
}

fn impaired_components(conditions: &Conditions<'_>) -> Vec<String> {
    let layout = conditions.layout;
    let mut components = Vec::new();
    for node in layout
        .nodes
        .values()
        .filter(|node| node.state != NodeState::Removed)
    {
        let is_writable = layout
            .volumes
            .values()
            .any(|volume| volume.node == node.id && conditions.is_writable(volume.id));
        if !conditions.is_serving(node) {
            components.push(format!("node {}", node.name));
        } else if node.roles.storage && !is_writable {
            components.push(format!("the full or unavailable volumes of {}", node.name));
        }
    }
    for (from, to) in &conditions.impairments.links {
        components.push(format!("the link from site {from} to site {to}"));
    }
    components.truncate(COMPONENTS_NAMED_MAX);
    components
}

#[cfg(test)]
mod tests {
    use pacsvault_model::layout::{
        availability::Impairments,
        testing::{cluster, profile, site, volume},
    };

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
        let conditions = Conditions {
            layout: &layout,
            voters: &voters,
            impairments: impairments.clone(),
        };
        write_outage(NodeId(0), &conditions, &[&profile])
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
        let conditions = Conditions {
            layout: &layout,
            voters: &voters,
            impairments,
        };
        let outage = write_outage(NodeId(0), &conditions, &[&cheap, &standard]);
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
