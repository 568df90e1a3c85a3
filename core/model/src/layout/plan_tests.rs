//! Tests of the built-in profiles, and of the errors and plans that operators see.

use super::*;
use crate::{
    ids::NodeId,
    layout::{
        placement::Placer,
        testing::{cluster, fence, profile, site, use_object_store},
    },
};

fn topology(sites: &[usize]) -> Topology {
    Topology::with_nodes(
        sites
            .iter()
            .enumerate()
            .map(|(number, &nodes)| (site(number), nodes)),
    )
}

fn default_profile_text(sites: &[usize]) -> String {
    let profiles = defaults_for(&topology(sites));
    profiles.first().map_or("none".to_owned(), |profile| {
        format!("{} {}", profile.code, profile.durability_target)
    })
}

#[test]
fn default_profile_depends_on_topology() {
    assert_eq!(default_profile_text(&[2, 2, 2]), "4+2 any one site");
    assert_eq!(
        default_profile_text(&[3, 3, 3]),
        "5+4 any one site and one more node"
    );
    assert_eq!(default_profile_text(&[3, 3, 0]), "3+3 any one site");
    assert_eq!(default_profile_text(&[4]), "2+2 any 2 nodes");
    assert_eq!(default_profile_text(&[1, 1, 1]), "2+2 any one site");
    assert_eq!(default_profile_text(&[1]), "none");
    assert_eq!(default_profile_text(&[]), "none");
}

/// A rolling upgrade must not interrupt writes.
#[test]
fn built_in_profiles_tolerate_a_node_outage_from_three_nodes() {
    for number in 0..7 * 4 * 4 * 2 {
        let sites = [number % 7, number / 7 % 4, number / 28 % 4, number / 112];
        let topology = topology(&sites);
        for profile in defaults_for(&topology) {
            assert_eq!(profile.minimum_durability.to_string(), "any one node");
            assert_eq!(
                tolerates_node_outage(&profile, &topology),
                sites.iter().sum::<usize>() >= 3,
                "{} on {sites:?}",
                profile.code
            );
        }
    }
}

#[test]
fn hot_profile_stores_a_readable_copy_in_each_of_three_sites() {
    let hot = &defaults_for(&topology(&[2, 2, 2]))[1];
    assert_eq!(
        (
            hot.name.as_str(),
            hot.code.to_string(),
            hot.durability_target.to_string()
        ),
        ("hot", "2+4".into(), "any 2 sites".into())
    );
}

#[test]
fn every_topology_with_two_nodes_has_an_achievable_default() {
    for (a, b, c, d) in (1..5).flat_map(|a| {
        (0..5).flat_map(move |b| (0..4).flat_map(move |c| (0..3).map(move |d| (a, b, c, d))))
    }) {
        let topology = topology(&[a, b, c, d]);
        let profiles = defaults_for(&topology);
        assert_eq!(
            profiles.is_empty(),
            a + b + c + d < 2,
            "{:?}",
            topology.nodes_per_site()
        );
        assert!(
            profiles.is_empty() || profiles[0].name.as_str() == "standard",
            "{:?}",
            topology.nodes_per_site()
        );
        assert!(
            profiles
                .iter()
                .all(|profile| check_achievable(profile, &topology).is_ok())
        );
    }
}

#[test]
fn unachievable_target_error_gives_cause_and_remedies() {
    let error = check_achievable(&profile("4+2", "1 site"), &topology(&[2, 2]))
        .expect_err("two sites are too few");
    assert_eq!(
        error.to_string(),
        "profile tested (4+2) cannot meet its durability target on 2 sites with 2 and 2 nodes: \
         losing any one site leaves at most 3 of the 4 required shards; add 1 site with 2 storage \
         nodes, or use erasure code 3+3, or use erasure code 4+4"
    );
    let error = check_achievable(&profile("4+2", "1 site"), &topology(&[]))
        .expect_err("there are no nodes");
    assert!(
        error
            .to_string()
            .contains("no storage nodes: losing any one site leaves at most 0 of the 4"),
        "{error}"
    );
    let error = check_achievable(&profile("1+1", "1 node"), &topology(&[1]))
        .expect_err("one node is too few");
    assert!(
        error
            .to_string()
            .contains("one site with 1 node: losing any one node leaves at most 0"),
        "{error}"
    );
}

#[test]
fn scenarios_that_need_different_placements_are_rejected() {
    // With 4+4 on sites of 1 and 8 nodes, surviving a site loss requires 4 shards per site.
    // Surviving the loss of 3 nodes requires fewer shards on the single node.
    let both = profile("4+4", "1 site; 3 nodes");
    let error = check_achievable(&both, &topology(&[1, 8]))
        .expect_err("no placement survives both scenarios");
    assert_eq!(error.unmet_scenario, None);
    assert!(
        error
            .to_string()
            .contains("no single placement survives all of"),
        "{error}"
    );
}

#[test]
fn plan_shows_durability_and_effect_of_outages() {
    let topology = Topology::from_layout(&cluster(&[2, 2, 2], 1));
    let plan = Plan::new(&defaults_for(&topology)[0], &topology).expect("the target is achievable");
    assert_eq!(
        plan.to_string(),
        "Profile standard (version 1)\n\u{20} Erasure code:        4+2\n\u{20} Storage overhead:    1.50x\n\u{20} \
         Durability target:   any one site\n\u{20} Minimum durability:  any one node\n\u{20} Failures tolerated:  any \
         one site; any 2 nodes\n\u{20} Shards per site:     site-0: 2 (2 nodes), site-1: 2 (2 nodes), site-2: 2 (2 \
         nodes)\n\u{20} New writes during an outage of:\n\u{20}   any one node: accepted, fully redundant\n\u{20}   \
         any one site: accepted, degraded (would survive the loss of any one node)\n\u{20}   any one site and one \
         more node: rejected, no quorum of voters remains"
    );
}

#[test]
fn topology_excludes_fenced_volumes_but_not_down_nodes() {
    let mut layout = cluster(&[2, 1], 2);
    crate::layout::testing::take_down(&mut layout, 0);
    [2, 4, 5]
        .into_iter()
        .for_each(|volume| crate::layout::testing::fence(&mut layout, volume));
    assert_eq!(
        Topology::from_layout(&layout).sites,
        [(site(0), vec![2, 1]), (site(1), vec![])].into()
    );
    assert_eq!(
        Topology::after_drain(&layout),
        Topology::from_layout(&layout),
        "a down node remains in the topology"
    );
    layout
        .nodes
        .get_mut(&NodeId(0))
        .expect("a known node")
        .draining = true;
    assert_eq!(
        Topology::after_drain(&layout).sites,
        [(site(0), vec![1]), (site(1), vec![])].into()
    );
}

#[test]
fn target_with_object_storage_is_achievable_only_if_placement_meets_it() {
    let profiles = [
        (Media::Hybrid, "2+1"),
        (Media::ObjectStore, "1+1"),
        (Media::SingleProvider, "1+1"),
    ];
    for (media, code) in profiles {
        let profile = Profile {
            media,
            ..profile(code, "1 site")
        };
        for has_witness in [false, true] {
            for fenced in [None, Some(2), Some(3)] {
                let mut layout = cluster(&[1, 1, 1, 1], 1);
                for (number, is_voter) in [(2, false), (3, has_witness)] {
                    use_object_store(&mut layout, number);
                    let node = layout.nodes.get_mut(&NodeId(number));
                    node.expect("a known node").roles.voter = is_voter;
                }
                if let Some(number) = fenced {
                    fence(&mut layout, number);
                }
                let placer = Placer::new(&layout, &profile, &BTreeSet::new());
                assert_eq!(
                    check_achievable(&profile, &Topology::from_layout(&layout)).is_ok(),
                    placer.is_ok_and(|placer| !placer.is_degraded()),
                    "{media:?}, witness: {has_witness}, fenced: {fenced:?}"
                );
            }
        }
    }
}
