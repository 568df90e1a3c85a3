//! Tests that rebalancing converges, moves little more than necessary, and weakens no stripe.

use std::time::Duration;

use pacsvault_model::{
    health::Sums,
    ids::{PlacementId, StripeIndex, WallMillis, WriteId},
    layout::{
        Failures, NodeState,
        placement::Placer,
        testing::{cluster, profile, volume},
    },
};
use proptest::prelude::*;

use super::*;
use crate::pace::Pace;

/// A cluster whose stripes are all known.
struct Store {
    layout: Layout,
    spaces: BTreeMap<VolumeId, VolumeSpace>,
    stripes: Vec<StripeState>,
    pace: Pace,
    silent: BTreeMap<NodeId, Duration>,
}

impl Store {
    /// `fresh` nodes joined after all stripes were written. Volumes hold about half of what they may.
    fn new(sites: &[usize], code: &str, capacities: &[u64], stripes: u32, fresh: &[u64]) -> Self {
        let mut layout = cluster(sites, 2);
        let profile = profile(code, "1 site");
        layout.profiles.insert(profile.name.clone(), profile.clone());
        let bytes = u64::from(stripes) * profile.code.shard_bytes(1 << 20) * profile.code.total() as u64;
        let each = bytes * 2 / layout.volumes.len() as u64;
        for (known, weight) in layout.volumes.values_mut().zip(capacities.iter().cycle()) {
            known.capacity_bytes = each * weight / 2;
        }
        for node in fresh {
            layout.nodes.get_mut(&NodeId(*node)).expect("known").state = NodeState::Down;
        }
        let placer = Placer::new(&layout, &profile, &BTreeSet::new()).expect("volumes are there");
        let stripe = |number: u32| {
            let instance = WriteId::new(WallMillis(1_700_000_000_000), u128::from(number));
            let volumes = placer.place(instance, StripeIndex(0));
            StripeState {
                instance,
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
        fresh.iter().for_each(|node| layout.nodes.get_mut(&NodeId(*node)).expect("known").state = NodeState::Up);
        let pace = Pace::default();
        let mut store = Self { layout, spaces: BTreeMap::new(), stripes, pace, silent: BTreeMap::new() };
        store.tell();
        store
    }

    fn tell(&mut self) {
        self.spaces = self
            .layout
            .volumes
            .values()
            .map(|known| {
                (
                    known.id,
                    VolumeSpace {
                        capacity_bytes: known.capacity_bytes,
                        used_bytes: 0,
                        free_bytes: known.capacity_bytes,
                    },
                )
            })
            .collect();
        for (at, bytes) in self
            .stripes
            .iter()
            .flat_map(|one| one.volumes.iter().map(|at| (at, one.code.shard_bytes(one.stripe_bytes))))
        {
            let room = self.spaces.get_mut(at).expect("known");
            room.used_bytes += bytes;
            room.free_bytes = room.free_bytes.saturating_sub(bytes);
        }
    }

    fn situation(&self) -> Situation<'_> {
        Situation { layout: &self.layout, silent: &self.silent, pace: &self.pace, spaces: &self.spaces }
    }

    fn groups(&self) -> Vec<Group> {
        let mut groups: BTreeMap<&Vec<VolumeId>, Sums> = BTreeMap::new();
        for one in &self.stripes {
            let sums = groups.entry(&one.volumes).or_default();
            sums.stripes += 1;
            sums.content_bytes += one.stripe_bytes;
            sums.shard_bytes += one.code.shard_bytes(one.stripe_bytes);
        }
        let group = |(at, (volumes, sums)): (usize, (&Vec<VolumeId>, Sums))| Group {
            placement: PlacementId(at as u64),
            volumes: volumes.clone(),
            profile: self.stripes[0].profile.clone(),
            profile_version: 1,
            code: self.stripes[0].code,
            sums,
        };
        groups.into_iter().enumerate().map(group).collect()
    }

    /// Carries out what is planned once; bytes moved. Nodes tell after every `told` tasks.
    fn round(&mut self, told: usize) -> u64 {
        let groups = self.groups();
        let shifts = shifts(&groups, &self.situation());
        let (mut moved, mut tasks) = (0, 0);
        for shift in shifts {
            let mut left = shift.shards_bytes;
            for at in 0..self.stripes.len() {
                if left == 0 || self.stripes[at].volumes != groups[shift.group].volumes {
                    continue;
                }
                let Some(task) = shift_task(&self.stripes[at], shift.from, &self.situation()) else { continue };
                assert!(task.write_bytes <= 1 << 20);
                let before = self.claims(at);
                self.stripes[at].volumes[usize::from(task.moves[0].0.0)] = task.moves[0].1;
                assert!(covers_all(&self.claims(at), &before), "{task:?}");
                left = left.saturating_sub(task.write_bytes);
                moved += task.write_bytes;
                tasks += 1;
                if tasks % told == 0 {
                    self.tell();
                }
            }
        }
        self.tell();
        moved
    }

    fn claims(&self, at: usize) -> Vec<Failures> {
        strongest(&held(&self.stripes[at].volumes, u32::MAX), self.stripes[at].code.data(), &self.layout)
    }

    /// Bytes above the mean, over all volumes.
    fn excess(&self) -> u64 {
        let situation = self.situation();
        let told = Told::of(&situation);
        let over = |volume: &VolumeId| told.share(*volume).map_or(0, |(used, mean, _)| used.saturating_sub(mean));
        u64::try_from(self.spaces.keys().map(over).sum::<u128>()).expect("small")
    }

    /// Whether all are within the deviation that is borne.
    fn even(&self) -> bool {
        let situation = self.situation();
        let told = Told::of(&situation);
        self.spaces
            .keys()
            .filter_map(|volume| told.share(*volume))
            .all(|(used, mean, slack)| used.abs_diff(mean) <= slack)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn it_converges_and_moves_little_more_than_needed(
        sites in prop::collection::vec(2_usize..=3, 2..=4), code in prop::sample::select(vec!["2+2", "4+2", "3+3", "2+4"]),
        capacities in prop::collection::vec(1_u64..4, 1..5), fresh in prop::collection::btree_set(0_u64..8, 0..3), told in 1_usize..30,
    ) {
        let nodes = sites.iter().sum::<usize>() as u64;
        let fresh: Vec<u64> = fresh.into_iter().filter(|node| *node < nodes).collect();
        let mut store = Store::new(&sites, code, &capacities, 600, &fresh);
        let needed = store.excess();
        let (mut moved, mut rounds) = (0, 0);
        loop {
            let now = store.round(told);
            moved += now;
            rounds += 1;
            if now == 0 { break }
            prop_assert!(rounds < 30, "never quiet after {rounds} rounds: {moved} moved, {needed} needed");
        }
        prop_assert!(moved <= needed * 5 / 4 + (20 << 20), "{moved} moved, {needed} needed");
    }
}

#[test]
fn a_new_node_gets_its_share_though_nobody_is_much_too_full() {
    let mut store = Store::new(&[4, 4, 4], "4+2", &[2], 3000, &[11]);
    assert!(!store.even());
    let needed = store.excess();
    let mut moved = 0;
    while let now @ 1.. = store.round(20) {
        moved += now;
    }
    assert!(store.even(), "{:?}", store.spaces);
    assert!(shifts(&store.groups(), &store.situation()).is_empty());
    assert!(moved <= needed * 11 / 10, "{moved} moved, {needed} needed");
}

#[test]
fn a_new_disk_gets_its_share() {
    let mut store = Store::new(&[2, 2, 2], "4+2", &[2], 1200, &[]);
    let added = volume(3);
    let twin = volume(2);
    store
        .stripes
        .iter_mut()
        .for_each(|one| one.volumes.iter_mut().filter(|at| **at == added).for_each(|at| *at = twin));
    store.tell();
    while store.round(10) > 0 {}
    assert!(store.even(), "{:?}", store.spaces);
}

#[test]
fn contracts_that_force_a_site_to_be_fuller_make_no_work() {
    let mut store = Store::new(&[2, 2, 2], "4+2", &[1, 1, 1, 1, 3, 3, 3, 3, 3, 3, 3, 3], 600, &[]);
    assert!(!store.even());
    while store.round(10) > 0 {}
    assert!(shifts(&store.groups(), &store.situation()).is_empty());
}

#[test]
fn what_is_moved_off_and_not_yet_swept_is_not_moved_again() {
    let mut store = Store::new(&[4, 4, 4], "4+2", &[2], 3000, &[11]);
    let told = store.spaces.clone();
    while store.round(20) > 0 {}
    for (volume, room) in &mut store.spaces {
        room.used_bytes = room.used_bytes.max(told[volume].used_bytes);
    }
    assert!(shifts(&store.groups(), &store.situation()).is_empty());
}
