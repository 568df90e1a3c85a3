//! Determines which guarantees a cluster loses when a node or volume leaves it permanently.
//!
//! The catalog uses these rules to reject a command, and the planner uses them to warn an operator
//! before the first step of a procedure.
//!
//! # Invariants
//!
//! - Fencing or draining volumes beforehand does not hide a risk.
//! - A guarantee that the cluster lacks even with the leaving volumes is not a risk.

use std::collections::BTreeSet;

use super::{
    Layout, Node, NodeState, Profile, Topology, Volume, VolumeState,
    plan::{accepts_writes, check_achievable},
};

/// With voters in fewer sites, one site has a majority of them.
pub const VOTER_SITES_MIN: usize = 3;

/// Describes each guarantee that is lost if `node` is removed.
pub fn node_risks(layout: &Layout, profiles: &[&Profile], node: &Node) -> Vec<String> {
    let others = || {
        layout
            .nodes
            .values()
            .filter(|other| other.id != node.id && other.state != NodeState::Removed)
    };
    let mut risks = Vec::new();
    if others().all(|other| other.site != node.site) {
        risks.push(format!("it is the last node of site {}", node.site));
    }
    let voter_sites: BTreeSet<_> = others()
        .filter(|other| other.roles.voter)
        .map(|other| &other.site)
        .collect();
    if node.roles.voter && !voter_sites.contains(&node.site) && voter_sites.len() < VOTER_SITES_MIN
    {
        risks.push("a majority of the voters would be in one site".to_owned());
    }
    risks.extend(volume_risks(layout, profiles, |volume| {
        volume.node == node.id
    }));
    risks
}

/// Describes each profile that can no longer meet its durability target or its minimum durability
/// without the leaving volumes.
///
/// Other volumes that are fenced or draining may or may not return to service, so both cases are
/// evaluated.
pub fn volume_risks(
    layout: &Layout,
    profiles: &[&Profile],
    is_leaving: impl Fn(&Volume) -> bool,
) -> Vec<String> {
    let mut unfenced = layout.clone();
    let mut out_of_service = BTreeSet::new();
    for volume in unfenced.volumes.values_mut() {
        if volume.state == VolumeState::Fenced || layout.is_draining(volume.id) {
            out_of_service.insert(volume.id);
        }
        volume.state = VolumeState::Up;
    }
    let cases = [out_of_service, BTreeSet::new()].map(|excluded| {
        let before = Topology::from_matching_volumes(&unfenced, |volume| {
            is_leaving(volume) || !excluded.contains(&volume.id)
        });
        let after = Topology::from_matching_volumes(&unfenced, |volume| {
            !is_leaving(volume) && !excluded.contains(&volume.id)
        });
        (before, after)
    });
    profiles
        .iter()
        .filter_map(|profile| {
            cases
                .iter()
                .find_map(|(before, after)| profile_risk(profile, before, after))
        })
        .collect()
}

fn profile_risk(profile: &Profile, before: &Topology, after: &Topology) -> Option<String> {
    let mut shortfall = check_achievable(profile, after).err()?;
    // The remedy is to replace the leaving volumes, not to redesign the cluster.
    shortfall.remedies = Box::default();
    if accepts_writes(profile, before) && !accepts_writes(profile, after) {
        return Some(format!(
            "without it, {shortfall}, and all writes with this profile would be rejected"
        ));
    }
    check_achievable(profile, before)
        .is_ok()
        .then(|| format!("without it, {shortfall}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ids::NodeId,
        layout::testing::{cluster, fence, profile, volume},
    };

    fn risks(layout: &Layout, code: &str, node: u64) -> String {
        let profile = Profile {
            minimum_durability: "1 node".parse().expect("a durability target"),
            ..profile(code, "1 site")
        };
        node_risks(layout, &[&profile], &layout.nodes[&NodeId(node)]).join("; ")
    }

    #[test]
    fn redundant_node_has_no_risks() {
        assert_eq!(risks(&cluster(&[2, 2, 2], 1), "4+2", 0), "");
    }

    /// The runbook fences the volumes of a lost node before it removes the node.
    #[test]
    fn fencing_does_not_hide_a_risk() {
        let mut layout = cluster(&[1, 1, 1], 1);
        for number in 0..3 {
            fence(&mut layout, number);
            let risks = risks(&layout, "2+1", 0);
            for expected in ["last node of site site-0", "majority", "would be rejected"] {
                assert!(risks.contains(expected), "{risks}");
            }
        }
    }

    /// The cluster has two sites and a witness.
    #[test]
    fn every_site_of_a_witness_topology_is_required() {
        let mut layout = cluster(&[1, 2, 1], 1);
        layout.volumes.remove(&volume(3));
        assert!(risks(&layout, "2+2", 0).contains("cannot meet its durability target"));
        assert!(risks(&layout, "2+2", 3).ends_with("voters would be in one site"));
    }

    #[test]
    fn last_voter_of_a_site_is_required() {
        let mut layout = cluster(&[2, 2, 2], 1);
        layout
            .nodes
            .get_mut(&NodeId(1))
            .expect("a node")
            .roles
            .voter = false;
        assert_eq!(
            risks(&layout, "4+2", 0),
            "a majority of the voters would be in one site"
        );
    }

    #[test]
    fn minimum_durability_is_protected_after_the_target_is_lost() {
        assert_eq!(risks(&cluster(&[2, 2], 1), "4+2", 0), "");
        assert!(risks(&cluster(&[2, 1], 1), "4+2", 0).contains("would be rejected"));
    }
}
