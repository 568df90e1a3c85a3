//! Compares the what-if analysis with a stripe-by-stripe count on a layout to which the failures
//! have been applied.

use pacsvault_model::{
    ids::{PlacementId, ShardIndex, StripeIndex, WriteId},
    layout::testing::{cluster, profile, site, volume},
};
use proptest::prelude::*;

use super::*;

const MIB: u64 = 1 << 20;

fn group(volumes: &[u64], code: &str, stripes: u64) -> StripeGroup {
    let code: Code = code.parse().expect("a code");
    let bytes = 4 * MIB;
    StripeGroup {
        placement: PlacementId(1),
        volumes: volumes.iter().map(|&number| volume(number)).collect(),
        profile: "tested".parse().expect("a name"),
        profile_version: 1,
        code,
        totals: StripeTotals {
            stripes,
            content_bytes: stripes * bytes,
            shard_bytes: stripes * code.shard_bytes(bytes),
        },
    }
}

fn stripe(group: &StripeGroup, number: u8, persisted: u32) -> StripeState {
    StripeState {
        write_id: WriteId([number; 16]),
        stripe: StripeIndex(0),
        stripe_bytes: 4 * MIB,
        code: group.code,
        profile: group.profile.clone(),
        volumes: group.volumes.clone(),
        persisted,
        former: BTreeMap::new(),
    }
}

fn with_profile(mut layout: Layout, code: &str, target: &str) -> Layout {
    let test_profile = profile(code, target);
    layout
        .profiles
        .insert(test_profile.name.clone(), test_profile);
    layout
}

fn voters(layout: &Layout) -> Vec<NodeId> {
    layout.nodes.keys().copied().collect()
}

fn spaces(layout: &Layout) -> BTreeMap<VolumeId, VolumeSpace> {
    let space = |id: &VolumeId| {
        (
            *id,
            VolumeSpace {
                capacity_bytes: 1 << 40,
                used_bytes: 0,
                free_bytes: 1 << 40,
            },
        )
    };
    layout.volumes.keys().map(space).collect()
}

fn predict(
    scenario: &FailureScenario,
    layout: &Layout,
    groups: &[StripeGroup],
    incomplete: &[StripeState],
) -> WhatIf {
    what_if(
        scenario,
        &Conditions::new(layout, &voters(layout)),
        groups,
        incomplete,
        &spaces(layout),
        MIB,
    )
}

#[test]
fn losing_one_of_three_sites_leaves_a_margin_of_zero() {
    let layout = with_profile(cluster(&[2, 2, 2], 1), "4+2", "1 site");
    let groups = [group(&[0, 1, 2, 3, 4, 5], "4+2", 10)];
    let prediction = predict(
        &FailureScenario {
            sites: vec![site(1)],
            ..FailureScenario::default()
        },
        &layout,
        &groups,
        &[],
    );
    assert_eq!(prediction.nodes_lost, [NodeId(2), NodeId(3)]);
    assert!(prediction.all_readable && prediction.quorum);
    assert_eq!(prediction.voters, (4, 6));
    assert_eq!(
        prediction.by_margin.0,
        BTreeMap::from([(RedundancyMargin::Tolerates(0), groups[0].totals)])
    );
    assert_eq!(
        (prediction.meets_target, prediction.below_target),
        (StripeTotals::default(), groups[0].totals)
    );
    assert_eq!(
        prediction.rebuild,
        StripeTotals {
            shard_bytes: 20 * MIB,
            ..groups[0].totals
        }
    );
    assert_eq!(prediction.urgent_bytes, 20 * MIB);
    assert_eq!(
        prediction.wan_bytes,
        20 * MIB,
        "two of the four shards read are on the other site"
    );
    assert_eq!(prediction.repair_s, Some(20));
    assert_eq!(prediction.writes.len(), 1);
    assert!(
        !prediction.writes[0].meets_target
            && !prediction.writes[0].durability.is_empty()
            && !prediction.writes[0].reason.is_empty()
    );
}

#[test]
fn prediction_includes_free_space() {
    let mut layout = with_profile(cluster(&[2, 2, 2], 1), "4+2", "1 site");
    for profile in layout.profiles.values_mut() {
        profile.minimum_durability = "1 node".parse().expect("a durability target");
    }
    let voters = voters(&layout);
    let groups = [group(&[0, 1, 2, 3, 4, 5], "4+2", 67)];
    let space = VolumeSpace {
        capacity_bytes: 100 * MIB,
        used_bytes: 67 * MIB,
        free_bytes: 33 * MIB,
    };
    let spaces = layout.volumes.keys().map(|id| (*id, space)).collect();
    // Repair can add 18 MiB to each volume that is not full.
    for (lost_count, full_count, shortfall_mib, accepts_writes) in
        [(1, 0, 49, true), (2, 0, 62, true), (2, 2, 98, false)]
    {
        let scenario = FailureScenario {
            nodes: (0..lost_count).map(NodeId).collect(),
            ..FailureScenario::default()
        };
        let mut current = Conditions::new(&layout, &voters);
        current.impairments.volumes = (2..2 + full_count).map(volume).collect();
        let prediction = what_if(&scenario, &current, &groups, &[], &spaces, MIB);
        assert_eq!(prediction.shortfall_bytes, shortfall_mib * MIB);
        assert_eq!(prediction.writes[0].durability.is_empty(), !accepts_writes);
    }
}

#[test]
fn losing_two_of_three_sites_makes_the_cluster_unavailable() {
    let layout = with_profile(cluster(&[2, 2, 2], 1), "4+2", "1 site");
    let groups = [group(&[0, 1, 2, 3, 4, 5], "4+2", 10)];
    let prediction = predict(
        &FailureScenario {
            sites: vec![site(0), site(1)],
            ..FailureScenario::default()
        },
        &layout,
        &groups,
        &[],
    );
    assert!(!prediction.all_readable && !prediction.quorum);
    assert_eq!(
        prediction.by_margin.0,
        BTreeMap::from([(RedundancyMargin::Unreadable, groups[0].totals)])
    );
    assert_eq!(
        prediction.rebuild,
        StripeTotals::default(),
        "there is nothing to rebuild from"
    );
    assert!(
        prediction
            .writes
            .iter()
            .all(|writes| !writes.meets_target && writes.durability.is_empty())
    );
    assert!(
        prediction.writes[0].reason.contains("2 of 6 voters"),
        "{}",
        prediction.writes[0].reason
    );
}

#[test]
fn empty_scenario_reports_the_current_state() {
    let layout = with_profile(cluster(&[2, 2, 2], 1), "4+2", "1 site");
    let groups = [group(&[0, 1, 2, 3, 4, 5], "4+2", 10)];
    let incomplete = [stripe(&groups[0], 1, 0b11_1110)];
    let prediction = predict(&FailureScenario::default(), &layout, &groups, &incomplete);
    let margins: Vec<(RedundancyMargin, u64)> = prediction
        .by_margin
        .0
        .iter()
        .map(|(margin, totals)| (*margin, totals.stripes))
        .collect();
    assert_eq!(
        margins,
        [
            (RedundancyMargin::Tolerates(1), 1),
            (RedundancyMargin::Tolerates(2), 9)
        ]
    );
    assert_eq!(
        (
            prediction.meets_target.stripes,
            prediction.below_target.stripes
        ),
        (9, 1)
    );
    assert_eq!(
        (prediction.rebuild.stripes, prediction.rebuild.shard_bytes),
        (1, MIB)
    );
    assert_eq!(prediction.urgent_bytes, 0);
    assert!(prediction.writes[0].meets_target && prediction.writes[0].reason.is_empty());
}

#[test]
fn unknown_names_are_ignored() {
    let layout = with_profile(cluster(&[2, 2, 2], 1), "4+2", "1 site");
    let scenario = FailureScenario {
        sites: vec![site(9)],
        nodes: vec![NodeId(99)],
        volumes: vec![volume(99)],
    };
    let prediction = predict(
        &scenario,
        &layout,
        &[group(&[0, 1, 2, 3, 4, 5], "4+2", 1)],
        &[],
    );
    assert_eq!(prediction.nodes_lost, []);
    assert!(prediction.meets_target.stripes == 1 && prediction.repair_s == Some(0));
}

/// Generates a layout of up to three sites that may have a down node, groups with some incomplete
/// stripes, and a failure scenario.
fn cases() -> impl Strategy<Value = (Layout, Vec<StripeGroup>, Vec<StripeState>, FailureScenario)> {
    prop::collection::vec(1_usize..=3, 1..=3).prop_flat_map(|sites| {
        let nodes = sites.iter().sum::<usize>() as u64;
        let placements = prop::collection::vec(prop::collection::vec(0..nodes * 2, 4), 1..6);
        let incomplete = prop::collection::vec((0_usize..6, 0_u32..16), 0..6);
        let down_node = prop::option::weighted(0.3, 0..nodes);
        let scenario = (
            prop::collection::vec(0..sites.len(), 0..2),
            prop::collection::vec(0..nodes, 0..2),
            prop::collection::vec(0..nodes * 2, 0..3),
        );
        (Just(sites), placements, incomplete, down_node, scenario).prop_map(
            |(sites, placements, incomplete, down_node, scenario)| {
                let mut layout = with_profile(cluster(&sites, 2), "2+2", "1 node");
                if let Some(node) = down_node {
                    layout.nodes.get_mut(&NodeId(node)).expect("known").state = NodeState::Down;
                }
                let groups: Vec<StripeGroup> = placements
                    .iter()
                    .map(|volumes| group(volumes, "2+2", 7))
                    .collect();
                // One placement may appear in several groups, as it does after a profile gets a new
                // version.
                let mut number = 0;
                let incomplete = incomplete
                    .iter()
                    .filter(|(index, _)| *index < groups.len())
                    .map(|(index, persisted)| {
                        number += 1;
                        stripe(&groups[*index], number, *persisted)
                    });
                let scenario = FailureScenario {
                    sites: scenario.0.into_iter().map(site).collect(),
                    nodes: scenario.1.into_iter().map(NodeId).collect(),
                    volumes: scenario.2.into_iter().map(volume).collect(),
                };
                let incomplete = incomplete.collect();
                (layout, groups, incomplete, scenario)
            },
        )
    })
}

/// Returns the number of shards that remain available if the `failed` nodes also fail.
fn remaining_shards(
    volumes: &[VolumeId],
    persisted: u32,
    layout: &Layout,
    failed: &[NodeId],
) -> usize {
    let shards = (0_u8..32).map(ShardIndex).zip(volumes);
    let is_available = |volume: &VolumeId| {
        layout.is_available(*volume)
            && layout
                .node_of(*volume)
                .is_some_and(|node| !failed.contains(&node.id))
    };
    shards
        .filter(|(shard, volume)| persisted & (1 << shard.0) != 0 && is_available(volume))
        .count()
}

/// Computes the redundancy margin of a 2+2 stripe by trying every set of failed nodes.
fn brute_force_margin(volumes: &[VolumeId], persisted: u32, layout: &Layout) -> RedundancyMargin {
    let nodes: Vec<NodeId> = layout.nodes.keys().copied().collect();
    let survives_failures = |count: u32| {
        let sets = (0_u32..1 << nodes.len()).filter(|set| set.count_ones() == count);
        sets.into_iter().all(|set| {
            let failed: Vec<NodeId> = nodes
                .iter()
                .enumerate()
                .filter(|(index, _)| set & (1 << index) != 0)
                .map(|(_, node)| *node)
                .collect();
            remaining_shards(volumes, persisted, layout, &failed) >= 2
        })
    };
    match (0..=2)
        .take_while(|&count| survives_failures(count))
        .count()
    {
        0 => RedundancyMargin::Unreadable,
        survivable_counts => {
            RedundancyMargin::Tolerates(u8::try_from(survivable_counts - 1).expect("small"))
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn prediction_matches_a_count_after_the_failures((layout, groups, incomplete, scenario) in cases()) {
        let prediction = predict(&scenario, &layout, &groups, &incomplete);
        // Apply the failures one at a time, as the catalog would.
        let mut after = layout.clone();
        for node in after.nodes.values_mut() {
            if scenario.nodes.contains(&node.id) || scenario.sites.contains(&node.site) {
                node.state = NodeState::Lost;
            }
        }
        for lost in &scenario.volumes {
            after.volumes.get_mut(lost).expect("known").state = VolumeState::Fenced;
        }
        // List every stripe individually. Each incomplete stripe replaces one complete stripe with
        // the same placement.
        let mut stripes: Vec<(&[VolumeId], u32)> = incomplete.iter().map(|state| (&state.volumes[..], state.persisted)).collect();
        let mut to_subtract: BTreeMap<&[VolumeId], u64> = BTreeMap::new();
        incomplete.iter().for_each(|state| *to_subtract.entry(&state.volumes).or_default() += 1);
        for group in &groups {
            let to_subtract = to_subtract.entry(&group.volumes).or_default();
            let complete = group.totals.stripes - (*to_subtract).min(group.totals.stripes);
            *to_subtract -= group.totals.stripes - complete;
            stripes.extend((0..complete).map(|_| (&group.volumes[..], u32::MAX)));
        }
        let mut by_margin: BTreeMap<RedundancyMargin, u64> = BTreeMap::new();
        let mut meets_target = 0;
        let mut rebuild = 0;
        let mut urgent = 0;
        for (volumes, persisted) in stripes {
            let margin = brute_force_margin(volumes, persisted, &after);
            *by_margin.entry(margin).or_default() += 1;
            meets_target += u64::from(margin >= RedundancyMargin::Tolerates(1));
            let absent = (volumes.len() - remaining_shards(volumes, persisted, &after, &[])) as u64 * 2 * MIB;
            rebuild += if margin == RedundancyMargin::Unreadable { 0 } else { absent };
            urgent += if margin == RedundancyMargin::Tolerates(0) { absent } else { 0 };
        }
        let predicted: BTreeMap<RedundancyMargin, u64> = prediction.by_margin.0.iter().map(|(margin, totals)| (*margin, totals.stripes)).collect();
        prop_assert_eq!(predicted, by_margin.clone());
        prop_assert_eq!(prediction.all_readable, !by_margin.contains_key(&RedundancyMargin::Unreadable));
        prop_assert_eq!(prediction.meets_target.stripes, meets_target);
        prop_assert_eq!(prediction.below_target.stripes, by_margin.values().sum::<u64>() - meets_target);
        prop_assert_eq!(prediction.rebuild.shard_bytes, rebuild);
        prop_assert_eq!(prediction.urgent_bytes, urgent);
        let serving = after.nodes.values().filter(|node| node.state == NodeState::Up).count();
        prop_assert_eq!(prediction.quorum, serving * 2 > after.nodes.len());
        // An empty scenario on the changed layout must give the same result.
        let repeated = predict(&FailureScenario::default(), &after, &groups, &incomplete);
        prop_assert_eq!(&repeated.by_margin, &prediction.by_margin);
        prop_assert_eq!(repeated.writes, prediction.writes);
        prop_assert_eq!(repeated.wan_bytes, prediction.wan_bytes);
        prop_assert_eq!(repeated.below_target, prediction.below_target);
    }
}

#[test]
fn suspect_nodes_do_not_keep_data_readable() {
    let mut layout = with_profile(cluster(&[2, 2, 2], 1), "4+2", "1 site");
    for node in layout
        .nodes
        .values_mut()
        .filter(|node| node.site == site(0))
    {
        node.state = NodeState::Suspect;
    }
    let groups = [group(&[0, 1, 2, 3, 4, 5], "4+2", 10)];
    let scenario = FailureScenario {
        nodes: vec![NodeId(5)],
        ..FailureScenario::default()
    };
    assert!(!predict(&scenario, &layout, &groups, &[]).all_readable);
}
