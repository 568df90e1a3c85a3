//! Tests that placement meets achievable durability targets, excludes avoided volumes, matches an
//! exhaustive search during failures, and uses volumes in proportion to their capacity.

use proptest::prelude::*;

use super::*;
use crate::{
    ids::WallMillis,
    layout::{
        plan::{Topology, check_achievable},
        survival::{covers, max_tolerated_failures},
        testing::{cluster, fence, profile, take_down, use_object_store, volume},
    },
};

fn write_id(number: u128) -> WriteId {
    WriteId::new(WallMillis(1_700_000_000_000), number)
}

fn placed_shards(volumes: &[VolumeId]) -> Vec<PlacedShard> {
    (0..)
        .map(ShardIndex)
        .zip(volumes)
        .map(|(shard, &volume)| PlacedShard { shard, volume })
        .collect()
}

fn rank(durability: Vec<Failures>, profile: &Profile) -> (bool, bool, Vec<Failures>) {
    (
        covers(&durability, &profile.durability_target),
        covers(&durability, &profile.minimum_durability),
        durability,
    )
}

/// Returns the best rank over all assignments of the shards missing from `fixed` to the `usable`
/// volumes.
fn best_rank_by_exhaustive_search(
    layout: &Layout,
    profile: &Profile,
    fixed: &[PlacedShard],
    usable: &[VolumeId],
) -> (bool, bool, Vec<Failures>) {
    let missing_count = profile.code.total() - fixed.len();
    let mut best = (false, false, Vec::new());
    // The missing shards are interchangeable, so it is sufficient to enumerate non-decreasing
    // sequences.
    let mut choice = vec![0; missing_count];
    loop {
        let free = (0..)
            .map(ShardIndex)
            .filter(|shard| fixed.iter().all(|placed| placed.shard != *shard));
        let new = free.zip(&choice).map(|(shard, &index)| PlacedShard {
            shard,
            volume: usable[index],
        });
        let shards: Vec<PlacedShard> = fixed.iter().copied().chain(new).collect();
        best = best.max(rank(
            max_tolerated_failures(&shards, profile.code.data(), layout),
            profile,
        ));
        let Some(index) = choice.iter().rposition(|&index| index + 1 < usable.len()) else {
            return best;
        };
        let next = choice[index] + 1;
        choice[index..].fill(next);
    }
}

fn codes() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["1+1", "2+1", "2+2", "3+2", "4+2", "3+3", "2+4", "5+4"])
}

fn targets() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec![
        "1 node",
        "1 site",
        "2 nodes",
        "2 sites",
        "1 site + 1 node",
        "1 site; 2 nodes",
    ])
}

fn topologies() -> impl Strategy<Value = Vec<usize>> {
    prop::collection::vec(1_usize..=3, 1..=3)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 250, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn placement_meets_every_achievable_target(
        sites in prop::collection::vec(1_usize..=4, 1..=5), code in codes(), target in targets(), volumes in 1_u64..3, number: u128,
    ) {
        let layout = cluster(&sites, volumes);
        let profile = profile(code, target);
        let placer = Placer::new(&layout, &profile, &BTreeSet::new()).expect("the layout has writable volumes");
        let possible = check_achievable(&profile, &Topology::from_layout(&layout)).is_ok();
        prop_assert_eq!(possible, !placer.is_degraded());
        for stripe in 0..8 {
            let volumes = placer.place(write_id(number), StripeIndex(stripe));
            prop_assert_eq!(volumes.len(), profile.code.total());
            let durability = max_tolerated_failures(&placed_shards(&volumes), profile.code.data(), &layout);
            prop_assert_eq!(&durability[..], placer.durability());
            prop_assert_eq!(covers(&durability, &profile.durability_target), possible);
        }
    }

    #[test]
    fn placement_is_optimal_on_the_remaining_volumes(
        sites in topologies(), code in codes(), target in targets(), number: u128, unavailable in prop::collection::vec(any::<prop::sample::Index>(), 0..4),
    ) {
        let mut layout = cluster(&sites, 1);
        let profile = profile(code, target);
        let count = layout.nodes.len() as u64;
        let mut avoid = BTreeSet::new();
        for (position, index) in unavailable.iter().map(|index| index.index(usize::try_from(count).expect("the value fits in a usize")) as u64).enumerate() {
            match position % 3 {
                0 => fence(&mut layout, index),
                1 => take_down(&mut layout, index),
                _ => drop(avoid.insert(volume(index))),
            }
        }
        let usable: Vec<VolumeId> =
            layout.volumes.keys().copied().filter(|&id| layout.is_writable(id) && !avoid.contains(&id)).collect();
        match place(&layout, &profile, write_id(number), StripeIndex(0), &avoid) {
            Err(error) => prop_assert!(usable.is_empty() && matches!(error, Error::NoVolume(_)), "{error}"),
            Ok(volumes) => {
                prop_assert!(volumes.iter().all(|id| usable.contains(id)));
                let actual = rank(max_tolerated_failures(&placed_shards(&volumes), profile.code.data(), &layout), &profile);
                prop_assert_eq!(actual, best_rank_by_exhaustive_search(&layout, &profile, &[], &usable));
            }
        }
    }

    #[test]
    fn missing_shards_are_placed_optimally(
        sites in topologies(), code in codes(), target in targets(), number: u128,
        kept in prop::collection::vec(any::<bool>(), 9), read_only in any::<prop::sample::Index>(),
    ) {
        let mut layout = cluster(&sites, 1);
        let profile = profile(code, target);
        let first = place(&layout, &profile, write_id(number), StripeIndex(0), &BTreeSet::new()).expect("placement succeeds");
        let read_only = volume(read_only.index(layout.nodes.len()) as u64);
        layout.volumes.get_mut(&read_only).expect("the volume exists").state = VolumeState::ReadOnly;
        let persisted: Vec<PlacedShard> = placed_shards(&first).into_iter().zip(&kept).filter_map(|(placed, &kept)| kept.then_some(placed)).collect();
        let usable: Vec<VolumeId> = layout.volumes.keys().copied().filter(|&id| layout.is_writable(id)).collect();
        match place_missing(&layout, &profile, write_id(number), StripeIndex(0), &persisted, &BTreeSet::new()) {
            Err(_) => prop_assert!(usable.is_empty()),
            Ok(destinations) => {
                prop_assert!(destinations.iter().all(|(_, id)| usable.contains(id)));
                let shards: Vec<PlacedShard> =
                    persisted.iter().copied().chain(destinations.iter().map(|&(shard, volume)| PlacedShard { shard, volume })).collect();
                prop_assert_eq!(shards.iter().map(|placed| placed.shard).collect::<BTreeSet<_>>().len(), profile.code.total());
                prop_assert_eq!(shards.len(), profile.code.total());
                let actual = rank(max_tolerated_failures(&shards, profile.code.data(), &layout), &profile);
                prop_assert_eq!(actual, best_rank_by_exhaustive_search(&layout, &profile, &persisted, &usable));
            }
        }
    }

    #[test]
    fn volumes_repeat_only_when_a_node_has_too_few(sites in topologies(), code in codes(), volumes in 1_u64..4, number: u128) {
        let layout = cluster(&sites, volumes);
        let profile = profile(code, "1 node");
        let placed = place(&layout, &profile, write_id(number), StripeIndex(0), &BTreeSet::new()).expect("placement succeeds");
        for node in layout.nodes.keys() {
            let on_node: Vec<VolumeId> = placed.iter().copied().filter(|id| layout.volumes[id].node == *node).collect();
            let distinct = on_node.iter().collect::<BTreeSet<_>>().len();
            prop_assert_eq!(distinct, on_node.len().min(usize::try_from(volumes).expect("the value fits in a usize")));
        }
    }
}

/// Places `stripes` stripes and returns the number of shards on each volume.
fn count_shards_per_volume(
    layout: &Layout,
    profile: &Profile,
    stripes: u32,
) -> BTreeMap<VolumeId, usize> {
    let placer = Placer::new(layout, profile, &BTreeSet::new()).expect("placement succeeds");
    let mut shard_counts = BTreeMap::new();
    for stripe in 0..stripes {
        for id in placer.place(write_id(u128::from(stripe) / 4), StripeIndex(stripe % 4)) {
            *shard_counts.entry(id).or_default() += 1;
        }
    }
    shard_counts
}

fn assert_proportional_to_capacity(
    shard_counts: &BTreeMap<VolumeId, usize>,
    layout: &Layout,
    tolerance_percent: usize,
) {
    let total_capacity: u64 = layout
        .volumes
        .values()
        .map(|volume| volume.capacity_bytes >> 30)
        .sum();
    let total: usize = shard_counts.values().sum();
    for (id, record) in &layout.volumes {
        let fair = total
            * usize::try_from(record.capacity_bytes >> 30).expect("the value fits in a usize")
            / usize::try_from(total_capacity).expect("the value fits in a usize");
        let actual = shard_counts.get(id).copied().unwrap_or(0);
        assert!(
            actual.abs_diff(fair) * 100 <= fair * tolerance_percent,
            "{id}: {actual} shards, fair {fair}"
        );
    }
}

#[test]
fn volume_usage_is_proportional_to_capacity() {
    // The layouts are one site of nine nodes with capacities 1:2:3, three equal sites with unequal
    // volumes, and nine unequal sites.
    let mut flat = cluster(&[9], 1);
    for (number, record) in (0_u64..).zip(flat.volumes.values_mut()) {
        record.capacity_bytes = (1 + number % 3) << 40;
    }
    assert_proportional_to_capacity(
        &count_shards_per_volume(&flat, &profile("2+2", "2 nodes"), 40_000),
        &flat,
        12,
    );
    let mut sites = cluster(&[4, 4, 4], 2);
    for (number, record) in (0_u64..).zip(sites.volumes.values_mut()) {
        record.capacity_bytes = (2 + number % 4) << 39;
    }
    assert_proportional_to_capacity(
        &count_shards_per_volume(&sites, &profile("4+2", "1 site"), 40_000),
        &sites,
        12,
    );
    let mut wide = cluster(&[2; 9], 1);
    for (number, record) in (0_u64..).zip(wide.volumes.values_mut()) {
        record.capacity_bytes = (1 + number / 2 % 3) << 40;
    }
    assert_proportional_to_capacity(
        &count_shards_per_volume(&wide, &profile("4+2", "2 sites"), 40_000),
        &wide,
        12,
    );
}

#[test]
fn data_shards_are_spread_evenly_over_a_copyset() {
    let layout = cluster(&[2, 2, 2], 1);
    let placer = Placer::new(&layout, &profile("4+2", "1 site"), &BTreeSet::new())
        .expect("placement succeeds");
    let mut data: BTreeMap<VolumeId, usize> = BTreeMap::new();
    for number in 0..6_000 {
        placer.place(write_id(number), StripeIndex(0))[..4]
            .iter()
            .for_each(|&id| *data.entry(id).or_default() += 1);
    }
    assert!(
        data.values().all(|&count| (3_700..=4_300).contains(&count)),
        "{data:?}"
    );
}

#[test]
fn stripes_use_a_bounded_number_of_copysets() {
    let layout = cluster(&[10, 10, 10], 2);
    let profile = profile("4+2", "1 site");
    let placer = Placer::new(&layout, &profile, &BTreeSet::new()).expect("placement succeeds");
    let mut sets = BTreeSet::new();
    for number in 0..20_000 {
        sets.insert(
            placer
                .place(write_id(number), StripeIndex(0))
                .into_iter()
                .collect::<BTreeSet<_>>(),
        );
    }
    assert!(sets.len() <= 60 * SCATTER / 6, "{} sets", sets.len());
    assert!(
        sets.len() >= 100,
        "{} sets are too few for parallel repair",
        sets.len()
    );
}

#[test]
fn reverting_a_layout_change_restores_the_placement() {
    let mut layout = cluster(&[3, 3, 3], 2);
    let profile = profile("5+4", "1 site + 1 node");
    let place_on = |layout: &Layout| {
        place(
            layout,
            &profile,
            write_id(5),
            StripeIndex(3),
            &BTreeSet::new(),
        )
        .expect("placement succeeds")
    };
    let before = place_on(&layout);
    take_down(&mut layout, 4);
    assert!(place_on(&layout).iter().all(|id| layout.is_writable(*id)));
    layout
        .nodes
        .get_mut(&NodeId(4))
        .expect("the node exists")
        .state = NodeState::Up;
    layout.version = LayoutVersion(3);
    assert_eq!(place_on(&layout), before);
}

#[test]
fn placement_error_explains_why_volumes_are_unusable() {
    let mut layout = cluster(&[2, 2, 2], 1);
    let profile = Profile {
        minimum_durability: "1 node".parse().expect("a durability target"),
        ..profile("4+2", "1 site")
    };
    (0..4).for_each(|node| take_down(&mut layout, node));
    let error = place(
        &layout,
        &profile,
        write_id(1),
        StripeIndex(0),
        &BTreeSet::from([volume(5)]),
    )
    .expect_err("only one node is usable");
    assert_eq!(
        error.to_string(),
        "cannot meet the minimum durability of profile tested (4+2, must survive the loss of any \
         one node): 1 of 6 volumes are writable (4 on nodes that are not up, 1 failed during this \
         write); writable nodes by site: site-2=1; a write would not survive any failure"
    );
    fence(&mut layout, 4);
    let error = place(
        &layout,
        &profile,
        write_id(1),
        StripeIndex(0),
        &BTreeSet::from([volume(5)]),
    )
    .expect_err("no volume is usable");
    assert_eq!(
        error.to_string(),
        "no volume can accept new shards: 0 of 6 volumes are writable (4 on nodes that are not \
         up, 1 fenced, 1 failed during this write)"
    );
}

#[test]
fn random_choice_is_proportional_to_weight() {
    let mut counts = [0_u32; 2];
    let allocation = |weight, tiebreaker| Allocation {
        weight,
        tiebreaker,
        ..Allocation::default()
    };
    let light = allocation(1, 11);
    let heavy = allocation(3, 22);
    for salt in 0..10_000 {
        let round = Round {
            salt: mix64(salt),
            randomized: true,
        };
        counts[usize::from(round.order(&heavy, &light) == Ordering::Less)] += 1;
    }
    assert!((7_200..=7_800).contains(&counts[1]), "{counts:?}");
}

#[test]
fn shards_are_placed_only_on_the_media_of_their_profile() {
    let mut layout = cluster(&[2, 2, 1], 1);
    use_object_store(&mut layout, 4);
    for (media, code, expected_in_bucket) in [
        (Media::Disks, "2+2", 0),
        (Media::Hybrid, "2+1", 1),
        (Media::SingleProvider, "2+1", 3),
    ] {
        let profile = Profile {
            media,
            ..profile(code, "1 site")
        };
        let placer = Placer::new(&layout, &profile, &BTreeSet::new()).expect("a placement");
        assert_eq!(placer.is_degraded(), media == Media::SingleProvider);
        for copyset in placer.copysets() {
            let in_bucket = copyset
                .iter()
                .filter(|volume| layout.is_object_store(**volume));
            assert_eq!(in_bucket.count(), expected_in_bucket, "{media:?}");
            assert_eq!(
                layout.single_provider(copyset).is_some(),
                media == Media::SingleProvider
            );
        }
    }
}

#[test]
fn hybrid_profile_stays_with_the_witness_during_an_outage() {
    let mut layout = cluster(&[1, 1, 1, 1], 1);
    use_object_store(&mut layout, 2);
    use_object_store(&mut layout, 3);
    let cold_node = layout.nodes.get_mut(&NodeId(2)).expect("a known node");
    cold_node.roles.voter = false;
    let profile = Profile {
        media: Media::Hybrid,
        ..profile("2+1", "1 site")
    };
    assert_eq!(
        used_volumes(&layout, &profile),
        [0, 1, 3].map(volume).into()
    );
    take_down(&mut layout, 3);
    assert_eq!(used_volumes(&layout, &profile), [0, 1].map(volume).into());
    fence(&mut layout, 3);
    assert_eq!(used_volumes(&layout, &profile), [0, 1].map(volume).into());
}

#[test]
fn single_provider_profile_uses_one_bucket_until_it_is_fenced() {
    let mut layout = cluster(&[1, 1, 1], 1);
    use_object_store(&mut layout, 1);
    use_object_store(&mut layout, 2);
    let profile = Profile {
        media: Media::SingleProvider,
        ..profile("2+1", "none")
    };
    assert_eq!(used_volumes(&layout, &profile), [volume(1)].into());
    take_down(&mut layout, 1);
    assert!(Placer::new(&layout, &profile, &BTreeSet::new()).is_err());
    fence(&mut layout, 1);
    assert_eq!(used_volumes(&layout, &profile), [volume(2)].into());
}

/// Returns the volumes that receive the shards of new stripes.
fn used_volumes(layout: &Layout, profile: &Profile) -> BTreeSet<VolumeId> {
    let placer = Placer::new(layout, profile, &BTreeSet::new()).expect("a placement");
    placer.copysets().iter().flatten().copied().collect()
}
