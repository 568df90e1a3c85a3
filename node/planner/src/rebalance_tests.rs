//! Tests that rebalancing converges, moves little more than necessary, and weakens no stripe.

use std::time::Duration;

use pacsvault_model::config::HealingConfig;
use pacsvault_model::{
    health::StripeTotals,
    ids::{PlacementId, StripeIndex, WallMillis, WriteId},
    layout::{
        Failures, NodeState,
        placement::Placer,
        testing::{cluster, profile, volume},
    },
};
use proptest::prelude::*;

use super::*;

/// A model of a cluster that tracks every stripe individually.
struct ClusterModel {
    layout: Layout,
    spaces: BTreeMap<VolumeId, VolumeSpace>,
    stripes: Vec<StripeState>,
    config: HealingConfig,
    heartbeat_ages: BTreeMap<NodeId, Duration>,
}

impl ClusterModel {
    /// Creates a cluster whose `new_nodes` joined after all stripes were written. Volumes are about
    /// half full.
    fn new(
        sites: &[usize],
        code: &str,
        capacities: &[u64],
        stripes: u32,
        new_nodes: &[u64],
    ) -> Self {
        let mut layout = cluster(sites, 2);
        let profile = profile(code, "1 site");
        layout
            .profiles
            .insert(profile.name.clone(), profile.clone());
        let bytes =
            u64::from(stripes) * profile.code.shard_bytes(1 << 20) * profile.code.total() as u64;
        let base_capacity = bytes * 2 / layout.volumes.len() as u64;
        for (record, weight) in layout.volumes.values_mut().zip(capacities.iter().cycle()) {
            record.capacity_bytes = base_capacity * weight / 2;
        }
        for node in new_nodes {
            layout
                .nodes
                .get_mut(&NodeId(*node))
                .expect("the node exists")
                .state = NodeState::Down;
        }
        let placer =
            Placer::new(&layout, &profile, &BTreeSet::new()).expect("enough volumes are writable");
        let stripe = |number: u32| {
            let write_id = WriteId::new(WallMillis(1_700_000_000_000), u128::from(number));
            let volumes = placer.place(write_id, StripeIndex(0));
            StripeState {
                write_id,
                stripe: StripeIndex(0),
                stripe_bytes: 1 << 20,
                code: profile.code,
                profile: profile.name.clone(),
                persisted: u32::MAX >> (32 - volumes.len()),
                volumes,
                former: BTreeMap::new(),
            }
        };
        let stripes = (0..stripes).map(stripe).collect();
        new_nodes.iter().for_each(|node| {
            layout
                .nodes
                .get_mut(&NodeId(*node))
                .expect("the node exists")
                .state = NodeState::Up
        });
        let config = HealingConfig::default();
        let mut model = Self {
            layout,
            spaces: BTreeMap::new(),
            stripes,
            config,
            heartbeat_ages: BTreeMap::new(),
        };
        model.report_space();
        model
    }

    /// Recomputes the space that nodes report from the current placement.
    fn report_space(&mut self) {
        self.spaces = self
            .layout
            .volumes
            .values()
            .map(|record| {
                (
                    record.id,
                    VolumeSpace {
                        capacity_bytes: record.capacity_bytes,
                        used_bytes: 0,
                        free_bytes: record.capacity_bytes,
                    },
                )
            })
            .collect();
        for (volume_id, bytes) in self.stripes.iter().flat_map(|stripe| {
            stripe
                .volumes
                .iter()
                .map(|volume_id| (volume_id, stripe.code.shard_bytes(stripe.stripe_bytes)))
        }) {
            let space = self.spaces.get_mut(volume_id).expect("the volume exists");
            space.used_bytes += bytes;
            space.free_bytes = space.free_bytes.saturating_sub(bytes);
        }
    }

    fn input(&self) -> PlannerInput<'_> {
        PlannerInput {
            layout: &self.layout,
            heartbeat_ages: &self.heartbeat_ages,
            config: &self.config,
            now: WallMillis(0),
            spaces: &self.spaces,
        }
    }

    fn groups(&self) -> Vec<StripeGroup> {
        let mut groups: BTreeMap<&Vec<VolumeId>, StripeTotals> = BTreeMap::new();
        for stripe in &self.stripes {
            let totals = groups.entry(&stripe.volumes).or_default();
            totals.stripes += 1;
            totals.content_bytes += stripe.stripe_bytes;
            totals.shard_bytes += stripe.code.shard_bytes(stripe.stripe_bytes);
        }
        let group =
            |(index, (volumes, totals)): (usize, (&Vec<VolumeId>, StripeTotals))| StripeGroup {
                placement: PlacementId(index as u64),
                volumes: volumes.clone(),
                profile: self.stripes[0].profile.clone(),
                profile_version: 1,
                code: self.stripes[0].code,
                totals,
            };
        groups.into_iter().enumerate().map(group).collect()
    }

    /// Plans and executes one round of moves, and returns the number of bytes moved. Nodes report
    /// their space after every `report_interval` tasks.
    fn run_round(&mut self, report_interval: usize) -> u64 {
        let groups = self.groups();
        let plan = plan_rebalance(&groups, &self.input());
        let mut moved = 0;
        let mut tasks = 0;
        for planned_move in plan {
            let mut remaining_bytes = planned_move.shard_bytes;
            for index in 0..self.stripes.len() {
                if remaining_bytes == 0
                    || self.stripes[index].volumes != groups[planned_move.group].volumes
                {
                    continue;
                }
                let Some(task) =
                    rebalance_task(&self.stripes[index], planned_move.from, &self.input())
                else {
                    continue;
                };
                assert!(task.write_bytes <= 1 << 20);
                let before = self.durability(index);
                self.stripes[index].volumes[usize::from(task.moves[0].0.0)] = task.moves[0].1;
                assert!(covers_all(&self.durability(index), &before), "{task:?}");
                remaining_bytes = remaining_bytes.saturating_sub(task.write_bytes);
                moved += task.write_bytes;
                tasks += 1;
                if tasks % report_interval == 0 {
                    self.report_space();
                }
            }
        }
        self.report_space();
        moved
    }

    fn durability(&self, index: usize) -> Vec<Failures> {
        max_tolerated_failures(
            &persisted_shards(&self.stripes[index].volumes, u32::MAX),
            self.stripes[index].code.data(),
            &self.layout,
        )
    }

    /// Returns the total number of bytes by which volumes exceed the mean.
    fn excess(&self) -> u64 {
        let input = self.input();
        let reported = ReportedUsage::new(&input);
        let excess_bytes = |volume: &VolumeId| {
            reported
                .volume_usage(*volume)
                .map_or(0, |(used, mean, _)| used.saturating_sub(mean))
        };
        u64::try_from(self.spaces.keys().map(excess_bytes).sum::<u128>())
            .expect("the excess fits in a u64")
    }

    /// Returns whether every volume is within the threshold.
    fn is_balanced(&self) -> bool {
        let input = self.input();
        let reported = ReportedUsage::new(&input);
        self.spaces
            .keys()
            .filter_map(|volume| reported.volume_usage(*volume))
            .all(|(used, mean, tolerance)| used.abs_diff(mean) <= tolerance)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn rebalancing_converges_with_bounded_movement(
        sites in prop::collection::vec(2_usize..=3, 2..=4), code in prop::sample::select(vec!["2+2", "4+2", "3+3", "2+4"]),
        capacities in prop::collection::vec(1_u64..4, 1..5), new_nodes in prop::collection::btree_set(0_u64..8, 0..3), report_interval in 1_usize..30,
    ) {
        let nodes = sites.iter().sum::<usize>() as u64;
        let new_nodes: Vec<u64> = new_nodes.into_iter().filter(|node| *node < nodes).collect();
        let mut model = ClusterModel::new(&sites, code, &capacities, 600, &new_nodes);
        let needed = model.excess();
        let mut moved = 0;
        let mut rounds = 0;
        loop {
            let moved_in_round = model.run_round(report_interval);
            moved += moved_in_round;
            rounds += 1;
            if moved_in_round == 0 { break }
            prop_assert!(rounds < 30, "no convergence after {rounds} rounds: {moved} moved, {needed} needed");
        }
        prop_assert!(moved <= needed * 5 / 4 + (20 << 20), "{moved} moved, {needed} needed");
    }
}

#[test]
fn new_node_is_filled_even_if_no_volume_is_overfull() {
    let mut model = ClusterModel::new(&[4, 4, 4], "4+2", &[2], 3000, &[11]);
    assert!(!model.is_balanced());
    let needed = model.excess();
    let mut moved = 0;
    while let moved_in_round @ 1.. = model.run_round(20) {
        moved += moved_in_round;
    }
    assert!(model.is_balanced(), "{:?}", model.spaces);
    assert!(plan_rebalance(&model.groups(), &model.input()).is_empty());
    assert!(moved <= needed * 11 / 10, "{moved} moved, {needed} needed");
}

#[test]
fn new_volume_is_filled_to_the_mean() {
    let mut model = ClusterModel::new(&[2, 2, 2], "4+2", &[2], 1200, &[]);
    let new_volume = volume(3);
    let sibling_volume = volume(2);
    model.stripes.iter_mut().for_each(|stripe| {
        stripe
            .volumes
            .iter_mut()
            .filter(|volume_id| **volume_id == new_volume)
            .for_each(|volume_id| *volume_id = sibling_volume)
    });
    model.report_space();
    while model.run_round(10) > 0 {}
    assert!(model.is_balanced(), "{:?}", model.spaces);
}

#[test]
fn imbalance_required_by_the_target_causes_no_moves() {
    let mut model = ClusterModel::new(
        &[2, 2, 2],
        "4+2",
        &[1, 1, 1, 1, 3, 3, 3, 3, 3, 3, 3, 3],
        600,
        &[],
    );
    assert!(!model.is_balanced());
    while model.run_round(10) > 0 {}
    assert!(plan_rebalance(&model.groups(), &model.input()).is_empty());
}

#[test]
fn uncollected_garbage_causes_no_further_moves() {
    let mut model = ClusterModel::new(&[4, 4, 4], "4+2", &[2], 3000, &[11]);
    let initial_spaces = model.spaces.clone();
    while model.run_round(20) > 0 {}
    for (volume, space) in &mut model.spaces {
        space.used_bytes = space.used_bytes.max(initial_spaces[volume].used_bytes);
    }
    assert!(plan_rebalance(&model.groups(), &model.input()).is_empty());
}
