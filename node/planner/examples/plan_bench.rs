//! Benchmarks the planner with 10 million stripes. It measures a survey of a healthy cluster and of
//! several failure scenarios, the rate of single-stripe planning, and a rebalance plan.
//!
//! The optional argument is the number of rounds (default 5). The fastest round is reported.

use std::{
    collections::BTreeMap,
    hint::black_box,
    time::{Duration, Instant},
};

use pacsvault_model::{
    health::{StripeGroup, StripeState, StripeTotals, VolumeSpace},
    ids::{
        ClusterId, Incarnation, LayoutVersion, NodeId, PlacementId, SiteName, StripeIndex,
        VolumeId, WallMillis, WriteId,
    },
    layout::{
        DurabilityTarget, Failures, Layout, Node, NodeState, Profile, Roles, Volume, VolumeState,
    },
};
use pacsvault_planner::{
    config::HealingConfig,
    input::PlannerInput,
    rebalance::{RebalanceMove, plan_rebalance, rebalance_task},
    survey::{StripePlan, WorkTarget, plan_stripe, survey},
};

const STRIPES: u64 = 10_000_000;
/// The size of each stripe, which is that of a typical CT slice.
const STRIPE_BYTES: u64 = 512 << 10;
const TASKS: usize = 2_000;

struct Cluster {
    layout: Layout,
    groups: Vec<StripeGroup>,
    spaces: BTreeMap<VolumeId, VolumeSpace>,
    heartbeat_ages: BTreeMap<NodeId, Duration>,
    config: HealingConfig,
}

fn main() {
    let rounds: usize = std::env::args()
        .nth(1)
        .and_then(|text| text.parse().ok())
        .unwrap_or(5);
    for (sites, nodes, disks, groups) in [(3, 2, 4, 100_000), (3, 20, 8, 100_000)] {
        let cluster = Cluster::new(sites, nodes, disks, groups);
        println!(
            "{STRIPES} stripes, {groups} groups, {sites} sites of {nodes} nodes with {disks} \
             volumes, 4+2 for any one site"
        );
        cluster.run("all nodes up", rounds, |_| {});
        cluster.run("one node lost", rounds, |layout| {
            mark_lost(layout, |node| node.id == NodeId(1))
        });
        cluster.run("one site down", rounds, |layout| {
            let site = site(1);
            layout
                .nodes
                .values_mut()
                .filter(|node| node.site == site)
                .for_each(|node| node.state = NodeState::Down);
        });
        cluster.run("one node drained", rounds, |layout| {
            layout
                .nodes
                .values_mut()
                .filter(|node| node.id == NodeId(1))
                .for_each(|node| node.draining = true);
        });
        cluster.rebalance(rounds);
    }
}

fn mark_lost(layout: &mut Layout, predicate: impl Fn(&Node) -> bool) {
    layout
        .nodes
        .values_mut()
        .filter(|node| predicate(node))
        .for_each(|node| node.state = NodeState::Lost);
}

fn site(number: u64) -> SiteName {
    format!("site-{number}").parse().expect("a site name")
}

fn fastest<T>(rounds: usize, run: impl Fn() -> T) -> (Duration, T) {
    let timed = || {
        let start = Instant::now();
        let result = black_box(run());
        (start.elapsed(), result)
    };
    (0..rounds.max(1))
        .map(|_| timed())
        .min_by_key(|(elapsed, _)| *elapsed)
        .expect("at least one round")
}

impl Cluster {
    fn new(sites: u64, nodes: u64, disks: u64, groups: usize) -> Self {
        let profile = Profile {
            name: "standard".parse().expect("a profile name"),
            version: 1,
            code: "4+2".parse().expect("a code"),
            durability_target: "1 site".parse().expect("a durability target"),
            minimum_durability: DurabilityTarget::single(Failures { sites: 0, nodes: 1 }),
            media: pacsvault_model::layout::Media::Disks,
            pack_profile: None,
        };
        let mut layout = layout(sites, nodes, disks);
        layout
            .profiles
            .insert(profile.name.clone(), profile.clone());
        let placed: Vec<Vec<VolumeId>> = (0..groups as u64)
            .map(|number| placement(number, sites, nodes, disks))
            .collect();
        let stripes_per_group = STRIPES / groups as u64;
        let totals = StripeTotals {
            stripes: stripes_per_group,
            content_bytes: stripes_per_group * STRIPE_BYTES,
            shard_bytes: stripes_per_group * profile.code.shard_bytes(STRIPE_BYTES),
        };
        let group = |(id, volumes)| StripeGroup {
            placement: PlacementId(id),
            volumes,
            profile: profile.name.clone(),
            profile_version: 1,
            code: profile.code,
            totals,
        };
        let groups: Vec<StripeGroup> = (0..).zip(placed).map(group).collect();
        let mut spaces: BTreeMap<VolumeId, VolumeSpace> = BTreeMap::new();
        for volume in layout.volumes.values() {
            let capacity_bytes = volume.capacity_bytes;
            spaces.insert(
                volume.id,
                VolumeSpace {
                    capacity_bytes,
                    used_bytes: 0,
                    free_bytes: capacity_bytes,
                },
            );
        }
        for (group, volume) in groups
            .iter()
            .flat_map(|group| group.volumes.iter().map(move |volume| (group, volume)))
        {
            spaces.get_mut(volume).expect("a known volume").used_bytes += group.totals.shard_bytes;
        }
        Self {
            layout,
            groups,
            spaces,
            heartbeat_ages: BTreeMap::new(),
            config: HealingConfig::default(),
        }
    }

    fn input<'a>(&'a self, layout: &'a Layout) -> PlannerInput<'a> {
        PlannerInput {
            layout,
            heartbeat_ages: &self.heartbeat_ages,
            config: &self.config,
            spaces: &self.spaces,
        }
    }

    fn stripe(&self, group: usize, number: u128) -> StripeState {
        let group = &self.groups[group];
        StripeState {
            write_id: WriteId::new(WallMillis(1), number),
            stripe: StripeIndex(0),
            stripe_bytes: STRIPE_BYTES,
            code: group.code,
            profile: group.profile.clone(),
            volumes: group.volumes.clone(),
            persisted: 0b11_1111,
            former: BTreeMap::new(),
        }
    }

    fn run(&self, name: &str, rounds: usize, change: impl Fn(&mut Layout)) {
        let mut layout = self.layout.clone();
        change(&mut layout);
        let input = self.input(&layout);
        let (elapsed, result) = fastest(rounds, || survey(&self.groups, &[], &input));
        let groups = result.work.iter().filter_map(|work| match work.target {
            WorkTarget::Group(index) => Some(index),
            WorkTarget::Stripe(_) => None,
        });
        let states: Vec<StripeState> = groups
            .cycle()
            .take(TASKS)
            .zip(0..)
            .map(|(group, number)| self.stripe(group, number))
            .collect();
        let stripes: u64 = result.pending.values().map(|totals| totals.stripes).sum();
        let (planning_time, planned) = fastest(rounds, || {
            states
                .iter()
                .filter(|state| matches!(plan_stripe(state, &input), StripePlan::Task(_)))
                .count()
        });
        assert_eq!(planned, states.len(), "every work item must produce a task");
        let rate = states.len() as f64 / planning_time.as_secs_f64().max(1e-9);
        print!(
            "  {name:<18} survey {:7.1} ms, {stripes:>8} stripes to repair",
            elapsed.as_secs_f64() * 1e3
        );
        if states.is_empty() {
            println!()
        } else {
            println!(", {rate:>8.0} tasks/s")
        }
    }

    /// Measures rebalance planning for a cluster with one empty volume. The volume is emptied by
    /// omitting the groups that use it.
    fn rebalance(&self, rounds: usize) {
        let mut spaces = self.spaces.clone();
        let mut groups = self.groups.clone();
        let new_volume = VolumeId(1_u128.to_be_bytes());
        groups.retain(|group| !group.volumes.contains(&new_volume));
        spaces.values_mut().for_each(|space| space.used_bytes = 0);
        for (group, volume) in groups
            .iter()
            .flat_map(|group| group.volumes.iter().map(move |volume| (group, volume)))
        {
            spaces.get_mut(volume).expect("a known volume").used_bytes += group.totals.shard_bytes;
        }
        let largest = spaces
            .values()
            .map(|space| space.used_bytes)
            .max()
            .unwrap_or(1);
        spaces
            .values_mut()
            .for_each(|space| space.capacity_bytes = largest * 2);
        let input = PlannerInput {
            spaces: &spaces,
            ..self.input(&self.layout)
        };
        let (elapsed, plan) = fastest(rounds, || plan_rebalance(&groups, &input));
        let moved: u64 = plan
            .iter()
            .map(|planned_move| planned_move.shard_bytes)
            .sum();
        let state = |(planned_move, number): (&RebalanceMove, u128)| {
            let mut state = self.stripe(0, number);
            state
                .volumes
                .clone_from(&groups[planned_move.group].volumes);
            (state, planned_move.from)
        };
        let states: Vec<(StripeState, VolumeId)> = plan
            .iter()
            .cycle()
            .take(TASKS)
            .zip(0..)
            .map(state)
            .collect();
        let (planning_time, planned) = fastest(rounds, || {
            states
                .iter()
                .filter_map(|(state, from)| rebalance_task(state, *from, &input))
                .count()
        });
        println!(
            "  {:<18} plan   {:7.1} ms, {} of {} groups move {} GiB, {planned} of {} tasks found, \
             {:.0} tasks/s",
            "one volume empty",
            elapsed.as_secs_f64() * 1e3,
            plan.len(),
            groups.len(),
            moved >> 30,
            states.len(),
            states.len() as f64 / planning_time.as_secs_f64().max(1e-9),
        );
    }
}

/// Returns a pseudorandom placement, derived from `number`, with two shards on different nodes in
/// each of three sites.
fn placement(number: u64, sites: u64, nodes: u64, disks: u64) -> Vec<VolumeId> {
    let hash = blake3::hash(&number.to_le_bytes());
    let mut draws = hash.as_bytes().iter().map(|byte| u64::from(*byte));
    let mut draw = |bound: u64| draws.next().unwrap_or(0) % bound;
    let mut volumes = Vec::new();
    for site_offset in 0..3 {
        let site = (number + site_offset) % sites;
        let first = draw(nodes);
        let second = (first + 1 + draw(nodes - 1)) % nodes;
        for node in [first, second] {
            let volume_number = (site * nodes + node) * disks + draw(disks);
            volumes.push(VolumeId(u128::from(volume_number).to_be_bytes()));
        }
    }
    let rotation = usize::try_from(draw(6)).expect("small");
    volumes.rotate_left(rotation);
    volumes
}

fn layout(sites: u64, nodes: u64, disks: u64) -> Layout {
    let mut layout = Layout {
        cluster: ClusterId([7; 16]),
        version: LayoutVersion(1),
        cluster_version: 1,
        nodes: BTreeMap::new(),
        volumes: BTreeMap::new(),
        profiles: BTreeMap::new(),
        default_profile: "standard".parse().expect("a profile name"),
    };
    for number in 0..sites * nodes {
        let node = Node {
            id: NodeId(number),
            name: format!("node-{number}").parse().expect("a node name"),
            site: site(number / nodes),
            address: format!("node-{number}:7000"),
            roles: Roles {
                storage: true,
                voter: true,
                object_store: false,
            },
            state: NodeState::Up,
            incarnation: Incarnation([0; 16]),
            version: 1,
            draining: false,
        };
        layout.nodes.insert(node.id, node);
        for disk in 0..disks {
            let id = VolumeId(u128::from(number * disks + disk).to_be_bytes());
            let volume = Volume {
                id,
                node: NodeId(number),
                capacity_bytes: 1 << 44,
                state: VolumeState::Up,
                draining: false,
            };
            layout.volumes.insert(id, volume);
        }
    }
    layout
}
