//! Checks `survival` against its definition by enumerating every subset of sites and nodes.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::layout::testing::{cluster, fence, take_down, volume};

fn placed_shards(shards: &[(u8, u64)]) -> Vec<PlacedShard> {
    shards
        .iter()
        .map(|&(shard, index)| PlacedShard {
            shard: ShardIndex(shard),
            volume: volume(index),
        })
        .collect()
}

fn failures(sites: u8, nodes: u8) -> Failures {
    Failures { sites, nodes }
}

/// Returns the smallest number of distinct shards that can remain after `failures`, by brute force
/// over all subsets of sites and nodes.
fn min_remaining_shards(placed: &[PlacedShard], layout: &Layout, failures: Failures) -> usize {
    let sites: Vec<&SiteName> = layout
        .nodes
        .values()
        .map(|node| &node.site)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect();
    let nodes: Vec<NodeId> = layout.nodes.keys().copied().collect();
    let mut fewest = usize::MAX;
    for lost_sites in
        (0_u32..1 << sites.len()).filter(|set| set.count_ones() <= u32::from(failures.sites))
    {
        for lost_nodes in
            (0_u32..1 << nodes.len()).filter(|set| set.count_ones() <= u32::from(failures.nodes))
        {
            let is_lost = |volume: VolumeId| {
                let node = layout.node_of(volume).expect("a known volume");
                let site = sites
                    .iter()
                    .position(|site| **site == node.site)
                    .expect("a known site");
                let index = nodes
                    .iter()
                    .position(|id| *id == node.id)
                    .expect("a known node");
                lost_sites & (1 << site) != 0 || lost_nodes & (1 << index) != 0
            };
            let available = placed
                .iter()
                .filter(|entry| layout.is_available(entry.volume) && !is_lost(entry.volume));
            fewest = fewest.min(
                available
                    .map(|entry| entry.shard)
                    .collect::<BTreeSet<_>>()
                    .len(),
            );
        }
    }
    fewest
}

/// Generates topologies of up to 3 sites and 7 nodes with two volumes per node. One volume may be
/// fenced, and one node may be down. Shards are placed arbitrarily and may have duplicates.
fn cases() -> impl Strategy<Value = (Layout, Vec<PlacedShard>, usize)> {
    let sites = prop::collection::vec(1_usize..=3, 1..=3)
        .prop_filter("at most 7 nodes", |sites| sites.iter().sum::<usize>() <= 7);
    sites.prop_flat_map(|sites| {
        let volumes = sites.iter().sum::<usize>() as u64 * 2;
        let shards = prop::collection::vec((0_u8..9, 0..volumes), 0..12);
        let unavailable = (
            prop::option::weighted(0.3, 0..volumes),
            prop::option::weighted(0.3, 0..volumes / 2),
        );
        (Just(sites), shards, unavailable, 1_usize..6).prop_map(
            |(sites, shards, (fenced, down), k)| {
                let mut layout = cluster(&sites, 2);
                fenced
                    .into_iter()
                    .for_each(|index| fence(&mut layout, index));
                down.into_iter()
                    .for_each(|node| take_down(&mut layout, node));
                (layout, placed_shards(&shards), k)
            },
        )
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn results_match_brute_force((layout, placed, k) in cases()) {
        let mut survived = Vec::new();
        let tolerated = max_tolerated_failures(&placed, k, &layout);
        for (sites, nodes) in (0..4).flat_map(|sites| (0..5).map(move |nodes| (sites, nodes))) {
            let wanted = failures(sites, nodes);
            let remaining = min_remaining_shards(&placed, &layout, wanted);
            let target = DurabilityTarget::single(wanted);
            match survives(&placed, k, &target, &layout) {
                Ok(()) => prop_assert!(remaining >= k, "{wanted} leaves {remaining}"),
                Err(violation) => {
                    prop_assert!(remaining < k, "{wanted} leaves {remaining}: {violation}");
                    prop_assert!(violation.remaining < k && violation.remaining >= remaining);
                    prop_assert!(violation.sites.len() <= usize::from(sites) && violation.nodes.len() <= usize::from(nodes));
                    let is_surviving = |entry: &&PlacedShard| layout.node_of(entry.volume).is_some_and(|node|
                        !violation.sites.contains(&node.site) && !violation.nodes.contains(&node.name.to_string()));
                    let available = placed.iter().filter(|entry| layout.is_available(entry.volume)).filter(is_surviving);
                    let distinct = available.map(|entry| entry.shard).collect::<BTreeSet<_>>().len();
                    prop_assert_eq!(distinct, violation.remaining, "the counterexample must leave the reported number of shards");
                }
            }
            prop_assert_eq!(covers(&tolerated, &target), remaining >= k, "{} by {:?}", wanted, &tolerated);
            if remaining >= k {
                survived.push(wanted);
            }
        }
        for scenario in tolerated.iter().filter(|scenario| scenario.sites < 4 && scenario.nodes < 5) {
            prop_assert!(survived.contains(scenario), "{} is claimed", scenario);
            prop_assert!(!tolerated.iter().any(|other| other != scenario && dominates(*other, *scenario)), "{:?}", &tolerated);
        }
        prop_assert!(tolerated.windows(2).all(|pair| pair[0] > pair[1]));
        prop_assert!(!tolerated.contains(&failures(0, 0)) || tolerated.len() == 1);

        let to_loss = failures_to_loss(&placed, k, &layout);
        prop_assert_eq!(to_loss.sites, (0..).find(|&sites| min_remaining_shards(&placed, &layout, failures(sites, 0)) < k).expect("losing all sites loses the stripe"));
        prop_assert_eq!(to_loss.nodes, (0..).find(|&nodes| min_remaining_shards(&placed, &layout, failures(0, nodes)) < k).expect("losing all nodes loses the stripe"));
    }

    #[test]
    fn result_is_independent_of_shard_order((layout, mut placed, k) in cases()) {
        let tolerated = max_tolerated_failures(&placed, k, &layout);
        placed.reverse();
        prop_assert_eq!(tolerated, max_tolerated_failures(&placed, k, &layout));
    }
}

#[test]
fn four_plus_two_on_three_sites_survives_one_site_or_two_nodes() {
    let layout = cluster(&[2, 2, 2], 1);
    let placed = placed_shards(&[(0, 0), (1, 2), (2, 4), (3, 1), (4, 3), (5, 5)]);
    assert_eq!(
        max_tolerated_failures(&placed, 4, &layout),
        [failures(1, 0), failures(0, 2)]
    );
    assert_eq!(
        failures_to_loss(&placed, 4, &layout),
        FailuresToLoss { sites: 2, nodes: 3 }
    );
    assert_eq!(
        survives(
            &placed,
            4,
            &DurabilityTarget::single(failures(1, 0)),
            &layout
        ),
        Ok(())
    );
}

#[test]
fn violation_reports_failed_components_and_remaining_shards() {
    let layout = cluster(&[2, 2], 1);
    let placed = placed_shards(&[(0, 0), (1, 0), (2, 1), (3, 2), (4, 3), (5, 3)]);
    let violation = survives(
        &placed,
        4,
        &DurabilityTarget::single(failures(1, 0)),
        &layout,
    )
    .expect_err("one site stores three shards");
    assert_eq!(
        violation.to_string(),
        "the stripe does not survive the loss of any one site: without site site-0, only 3 of the \
         4 required shards remain"
    );
    let violation = survives(
        &placed[..3],
        4,
        &DurabilityTarget::single(failures(0, 1)),
        &layout,
    )
    .expect_err("only three shards exist");
    assert_eq!(
        violation.to_string(),
        "the stripe is unreadable: 3 of the 4 required shards are available"
    );
}

#[test]
fn widest_stripes_are_evaluated_exactly() {
    // 16+16 on 8 sites of 4 nodes places 4 shards in each site, which tolerates the loss of 4 sites
    // or 16 nodes.
    let layout = cluster(&[4; 8], 1);
    let shards: Vec<(u8, u64)> = (0..32).map(|shard| (shard, u64::from(shard))).collect();
    assert_eq!(
        max_tolerated_failures(&placed_shards(&shards), 16, &layout),
        [
            failures(4, 0),
            failures(3, 4),
            failures(2, 8),
            failures(1, 12),
            failures(0, 16)
        ]
    );
    // With a second copy of every shard in the next site, a shard is lost only if two adjacent
    // sites fail. Each adjacent pair of failed sites loses 4 shards.
    let duplicated: Vec<(u8, u64)> = shards
        .iter()
        .flat_map(|&(shard, index)| [(shard, index), (shard, (index + 4) % 32)])
        .collect();
    assert_eq!(
        survives(
            &placed_shards(&duplicated),
            16,
            &DurabilityTarget::single(failures(4, 0)),
            &layout
        ),
        Ok(())
    );
    assert!(
        survives(
            &placed_shards(&duplicated),
            16,
            &DurabilityTarget::single(failures(6, 0)),
            &layout
        )
        .is_err()
    );
    // The copies make the search as expensive as it can be. Even so, the stripe must tolerate every
    // failure scenario that it tolerates without the copies.
    let tolerated = max_tolerated_failures(&placed_shards(&duplicated), 16, &layout);
    assert!(
        max_tolerated_failures(&placed_shards(&shards), 16, &layout)
            .iter()
            .all(|scenario| covers(&tolerated, &DurabilityTarget::single(*scenario)))
    );
    assert!(
        covers(&tolerated, &DurabilityTarget::single(failures(5, 0))),
        "{tolerated:?}"
    );
}
