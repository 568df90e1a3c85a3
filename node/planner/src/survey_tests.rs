//! Tests that the planner never weakens a stripe, repairs everything that can be repaired, and then
//! converges.

use std::{collections::BTreeSet, time::Duration};

use pacsvault_model::config::{HealingConfig, MaintenanceTarget, MaintenanceWindow};
use pacsvault_model::{
    health::VolumeSpace,
    ids::{ShardIndex, SiteName, WallMillis},
    layout::{
        DurabilityTarget, Failures, Layout, Media, NodeState, Profile, VolumeState,
        placement::{Placer, place},
        survival::{covers, max_tolerated_failures},
        testing::{cluster, fence, profile, site, take_down, use_object_store, volume},
    },
};
use proptest::prelude::*;

use super::*;

#[derive(Debug)]
struct Fixture {
    layout: Layout,
    heartbeat_ages: BTreeMap<NodeId, Duration>,
    config: HealingConfig,
    spaces: BTreeMap<VolumeId, VolumeSpace>,
}

impl Fixture {
    fn new(sites: &[usize], volumes_per_node: u64, profile: &Profile) -> Self {
        let mut layout = cluster(sites, volumes_per_node);
        layout
            .profiles
            .insert(profile.name.clone(), profile.clone());
        Self {
            layout,
            heartbeat_ages: BTreeMap::new(),
            config: HealingConfig::default(),
            spaces: BTreeMap::new(),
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

    fn profile(&self) -> &Profile {
        self.layout.profiles.values().next().expect("one profile")
    }

    fn set_node(&mut self, node: u64, state: NodeState, heartbeat_age_s: u64) {
        self.layout
            .nodes
            .get_mut(&NodeId(node))
            .expect("a known node")
            .state = state;
        self.heartbeat_ages
            .insert(NodeId(node), Duration::from_secs(heartbeat_age_s));
    }

    fn set_site(&mut self, number: usize, state: NodeState, heartbeat_age_s: u64) {
        let name: SiteName = site(number);
        let nodes: Vec<u64> = self
            .layout
            .nodes
            .values()
            .filter(|node| node.site == name)
            .map(|node| node.id.0)
            .collect();
        nodes
            .into_iter()
            .for_each(|node| self.set_node(node, state, heartbeat_age_s));
    }

    fn stripe(&self, number: u128) -> StripeState {
        let profile = self.profile();
        let write_id = WriteId::new(
            WallMillis(1_700_000_000_000 + u64::try_from(number % 1000).unwrap_or(0)),
            number,
        );
        let volumes = place(
            &self.layout,
            profile,
            write_id,
            StripeIndex(0),
            &BTreeSet::new(),
        )
        .expect("enough volumes are writable");
        self.stripe_on(write_id, volumes)
    }

    fn stripe_on(&self, write_id: WriteId, volumes: Vec<VolumeId>) -> StripeState {
        let profile = self.profile();
        StripeState {
            write_id,
            stripe: StripeIndex(0),
            stripe_bytes: 4 << 20,
            code: profile.code,
            profile: profile.name.clone(),
            persisted: u32::MAX >> (32 - volumes.len()),
            volumes,
            former: BTreeMap::new(),
        }
    }

    fn durability(&self, state: &StripeState) -> Vec<Failures> {
        max_tolerated_failures(
            &pacsvault_model::health::persisted_shards(&state.volumes, state.persisted),
            state.code.data(),
            &self.layout,
        )
    }

    fn meets_target(&self, state: &StripeState) -> bool {
        covers(&self.durability(state), &self.profile().durability_target)
    }

    /// Executes tasks until none remains. Returns the number of tasks and the number of shards
    /// written.
    fn heal(&self, state: &mut StripeState) -> (usize, usize) {
        let mut tasks = 0;
        let mut written = 0;
        while let StripePlan::Task(task) = plan_stripe(state, &self.input()) {
            tasks += 1;
            written += task.moves.len();
            apply_task(state, &task);
            assert!(tasks < 40, "no convergence: {state:?}");
        }
        (tasks, written)
    }
}

fn apply_task(state: &mut StripeState, task: &Task) {
    assert_eq!(
        (&task.expected, task.persisted),
        (&state.volumes, state.persisted)
    );
    for (shard, to) in &task.moves {
        let index = usize::from(shard.0);
        if state.volumes[index] != *to {
            state.former.insert(*shard, state.volumes[index]);
        }
        state.volumes[index] = *to;
        state.persisted |= 1 << index;
    }
}

fn group_from_stripe(state: &StripeState, stripes: u64) -> StripeGroup {
    let totals = StripeTotals {
        stripes,
        content_bytes: state.stripe_bytes * stripes,
        shard_bytes: state.code.shard_bytes(state.stripe_bytes) * stripes,
    };
    StripeGroup {
        placement: PlacementId(7),
        volumes: state.volumes.clone(),
        profile: state.profile.clone(),
        profile_version: 1,
        code: state.code,
        totals,
    }
}

fn profiles() -> impl Strategy<Value = Profile> {
    let codes = prop::sample::select(vec!["1+1", "2+1", "2+2", "3+2", "4+2", "3+3", "2+4", "5+4"]);
    let targets = prop::sample::select(vec![
        "1 node",
        "1 site",
        "2 nodes",
        "1 site + 1 node",
        "1 site; 2 nodes",
    ]);
    (codes, targets).prop_map(|(code, target)| profile(code, target))
}

/// Generates node and volume faults as (node or volume number, kind of fault, heartbeat age in
/// seconds).
fn faults() -> impl Strategy<Value = Vec<(u64, u8, u64)>> {
    prop::collection::vec(
        (
            0_u64..18,
            0_u8..9,
            prop::sample::select(vec![0_u64, 7, 15, 60, 400]),
        ),
        0..4,
    )
}

fn inject_faults(fixture: &mut Fixture, faults: &[(u64, u8, u64)]) {
    for &(number, kind, heartbeat_age_s) in faults {
        let node = number % fixture.layout.nodes.len() as u64;
        let disk = volume(number % fixture.layout.volumes.len() as u64);
        let disk = fixture
            .layout
            .volumes
            .get_mut(&disk)
            .expect("a known volume");
        match kind {
            0 => disk.state = VolumeState::Fenced,
            1 => disk.state = VolumeState::Down,
            2 => disk.state = VolumeState::ReadOnly,
            3 => disk.draining = true,
            4 => {
                fixture
                    .layout
                    .nodes
                    .get_mut(&NodeId(node))
                    .expect("a known node")
                    .draining = true
            }
            5 => fixture.set_node(node, NodeState::Suspect, heartbeat_age_s),
            6 => fixture.set_node(node, NodeState::Down, heartbeat_age_s),
            7 => fixture.set_node(node, NodeState::Lost, 100_000),
            _ => {
                let full = VolumeSpace {
                    capacity_bytes: 1 << 40,
                    used_bytes: 1 << 39,
                    free_bytes: 1 << 10,
                };
                fixture
                    .spaces
                    .insert(volume(number % fixture.layout.volumes.len() as u64), full);
            }
        }
    }
}

fn degraded_clusters() -> impl Strategy<Value = (Fixture, StripeState)> {
    let sites = prop::collection::vec(1_usize..=3, 1..=4);
    let former_volumes = prop::collection::vec((0_u8..9, 0_u64..18), 0..3);
    (
        sites,
        1_u64..3,
        profiles(),
        faults(),
        any::<u128>(),
        prop::option::weighted(0.4, any::<u32>()),
        former_volumes,
    )
        .prop_map(
            |(sites, volumes_per_node, profile, faults, number, kept_mask, former_volumes)| {
                let mut fixture = Fixture::new(&sites, volumes_per_node, &profile);
                let mut state = fixture.stripe(number);
                // Combining two random masks keeps three quarters of the shards on average, so most
                // stripes stay readable.
                state.persisted &= kept_mask.map_or(u32::MAX, |mask| mask | mask.rotate_left(7));
                let volumes = fixture.layout.volumes.len() as u64;
                for (shard, volume_number) in former_volumes
                    .into_iter()
                    .filter(|(shard, _)| usize::from(*shard) < profile.code.total())
                {
                    state
                        .former
                        .insert(ShardIndex(shard), volume(volume_number % volumes));
                }
                inject_faults(&mut fixture, &faults);
                (fixture, state)
            },
        )
}

fn covers_all(candidate: &[Failures], baseline: &[Failures]) -> bool {
    baseline
        .iter()
        .all(|failures| covers(candidate, &DurabilityTarget::single(*failures)))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, max_global_rejects: 100_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn planned_task_is_safe_and_consistent_with_the_survey((fixture, state) in degraded_clusters()) {
        let planned = plan_stripe(&state, &fixture.input());
        prop_assert_eq!(&planned, &plan_stripe(&state, &fixture.input()), "deterministic");
        let survey = survey(&[group_from_stripe(&state, 1)], std::slice::from_ref(&state), &fixture.input());
        prop_assert_eq!(&survey.by_margin.0.values().map(|totals| totals.stripes).collect::<Vec<_>>(), &[1]);
        prop_assert_eq!(survey.below_target.stripes == 1, !fixture.meets_target(&state));
        match &planned {
            StripePlan::Task(task) => {
                let mut after = state.clone();
                apply_task(&mut after, task);
                let durability = fixture.durability(&after);
                let drained = task.cause == Cause::Drain || state.volumes.iter().any(|&volume_id| fixture.layout.is_draining(volume_id));
                prop_assert!(
                    covers_all(&durability, &fixture.durability(&state)) || (drained && fixture.meets_target(&after)),
                    "{:?} becomes {:?} by {:?}", fixture.durability(&state), durability, task
                );
                let shards: BTreeSet<ShardIndex> = task.moves.iter().map(|(shard, _)| *shard).collect();
                prop_assert!(!task.moves.is_empty() && shards.len() == task.moves.len());
                let is_former = |shard: &ShardIndex, to: &VolumeId| state.former.get(shard) == Some(to);
                let is_in_place = |shard: &ShardIndex, to: &VolumeId| state.volumes[usize::from(shard.0)] == *to && fixture.layout.is_available(*to);
                prop_assert!(task.moves.iter().all(|(shard, to)| fixture.layout.is_writable(*to) || is_former(shard, to) || is_in_place(shard, to)));
                prop_assert_eq!(&survey.work, &[WorkItem { margin: task.margin, cause: task.cause, target: WorkTarget::Stripe(0) }]);
                prop_assert_eq!(survey.pending[&task.cause].shard_bytes, task.write_bytes);
            }
            StripePlan::Unrecoverable(_) => {
                prop_assert_eq!(survey.work.len(), 1);
                let available = state.volumes.iter().filter(|id| fixture.layout.is_available(**id));
                prop_assert!(available.count() < state.code.data(), "damage reports alone do not show a loss");
            }
            StripePlan::Nothing => prop_assert!(survey.work.is_empty() && survey.blocked_reasons.is_empty()),
            StripePlan::Wait(reason) => prop_assert!(survey.work.is_empty() && !survey.blocked_reasons.is_empty(), "{}", reason),
        }
    }

    #[test]
    fn cached_assessment_matches_individual_assessment(
        (fixture, _) in degraded_clusters(), placed in prop::collection::vec(prop::collection::vec(0_u64..18, 9), 2..40),
    ) {
        let volume_count = fixture.layout.volumes.len() as u64;
        let code = fixture.profile().code;
        let volumes = |numbers: Vec<u64>| numbers[..code.total()].iter().map(|number| volume(number % volume_count)).collect();
        let states: Vec<StripeState> = placed.into_iter().map(|numbers| fixture.stripe_on(WriteId([0; 16]), volumes(numbers))).collect();
        let input = fixture.input();
        let mut surveyor = Surveyor::new(&input);
        // The number of moves is not compared, because placement may choose a shard's current
        // volume.
        let comparable = |assessment: Assessment| {
            let cause = if let Action::Move(cause, _) = assessment.action { Some(cause) } else { None };
            (assessment.margin, assessment.effective_margin, assessment.below_target, assessment.deferrals, cause)
        };
        for state in &states {
            let shape = StripeShape { volumes: &state.volumes, persisted: u32::MAX, profile: &state.profile, code };
            let cached = surveyor.assess(shape, state.stripe_bytes, None);
            prop_assert_eq!(comparable(cached), comparable(assess_stripe(state, &surveyor.classifier)), "{:?}", state);
        }
    }

    #[test]
    fn repair_converges_to_the_best_achievable_placement((mut fixture, mut state) in degraded_clusters()) {
        // Declare all unavailable nodes lost, so that repair does not wait for them.
        let unavailable: Vec<u64> = fixture.layout.nodes.values()
            .filter(|node| matches!(node.state, NodeState::Down | NodeState::Suspect)).map(|node| node.id.0).collect();
        unavailable.into_iter().for_each(|node| fixture.set_node(node, NodeState::Lost, 100_000));
        // Repair also waits for a site whose volumes are all down, until they are fenced.
        let layout = fixture.layout.clone();
        let site_of = |volume: &VolumeId| layout.node_of(*volume).map(|node| &node.site);
        for record in fixture.layout.volumes.values_mut().filter(|record| record.state == VolumeState::Down) {
            if !layout.volumes.keys().any(|other| site_of(other) == site_of(&record.id) && layout.is_available(*other)) {
                record.state = VolumeState::Fenced;
            }
        }
        let unreadable = fixture.durability(&state).is_empty();
        fixture.heal(&mut state);
        let final_plan = plan_stripe(&state, &fixture.input());
        let durability = fixture.durability(&state);
        let full_volumes: BTreeSet<VolumeId> = fixture.spaces.keys().copied().collect();
        let has_destination = fixture.layout.volumes.keys().any(|id| fixture.layout.is_writable(*id) && !full_volumes.contains(id));
        prop_assume!(!unreadable && has_destination);
        prop_assert!(!matches!(final_plan, StripePlan::Unrecoverable(_)));
        let all_placed = state.volumes.iter().all(|volume_id| fixture.layout.is_available(*volume_id)) && state.persisted.count_ones() as usize == state.volumes.len();
        prop_assert!(all_placed, "every shard must be available: {:?}", final_plan);
        let mut combined = fixture.profile().clone();
        combined.durability_target = DurabilityTarget::new(combined.durability_target.failures().iter().chain(&durability).copied().collect()).expect("not empty");
        let placer = Placer::new(&fixture.layout, &combined, &full_volumes).expect("enough volumes are writable");
        let all_writable = state.volumes.iter().all(|volume_id| fixture.layout.is_writable(*volume_id));
        prop_assert!(fixture.meets_target(&state) || placer.is_degraded(), "{:?} {:?} on {:?}", final_plan, durability, state.volumes);
        prop_assert!(!(fixture.meets_target(&state) && all_writable) || final_plan == StripePlan::Nothing, "{:?}", final_plan);
        let final_survey = survey(&[group_from_stripe(&state, 3)], &[], &fixture.input());
        prop_assert!(final_survey.pending.is_empty(), "{:?}", final_survey);
    }

    #[test]
    fn brief_outages_cause_no_work(
        sites in prop::collection::vec(2_usize..=3, 2..=4), profile in profiles(), number: u128,
        flapping in prop::collection::btree_set(0_u64..12, 0..5), interrupted_site in 0_usize..4,
    ) {
        let mut fixture = Fixture::new(&sites, 2, &profile);
        let state = fixture.stripe(number);
        prop_assume!(fixture.meets_target(&state));
        for node in flapping.into_iter().filter(|node| *node < sites.iter().sum::<usize>() as u64) {
            fixture.set_node(node, NodeState::Suspect, 8);
        }
        prop_assert_eq!(plan_stripe(&state, &fixture.input()), StripePlan::Nothing);
        fixture.set_site(interrupted_site % sites.len(), NodeState::Suspect, 29);
        prop_assert_eq!(plan_stripe(&state, &fixture.input()), StripePlan::Nothing);
    }

    #[test]
    fn site_outage_causes_no_repairs(
        sites in prop::collection::vec(1_usize..=3, 2..=4), profile in profiles(), numbers in prop::collection::vec(any::<u128>(), 1..8),
        failed_site in 0_usize..4, heartbeat_age_s in 30_u64..80_000,
    ) {
        let mut fixture = Fixture::new(&sites, 2, &profile);
        let states: Vec<StripeState> = numbers.iter().map(|number| fixture.stripe(*number)).collect();
        // Exclude misplaced stripes, which are moved regardless of the outage.
        prop_assume!(states.iter().all(|state| plan_stripe(state, &fixture.input()) == StripePlan::Nothing));
        fixture.set_site(failed_site % sites.len(), NodeState::Down, heartbeat_age_s);
        let groups: Vec<StripeGroup> = states.iter().map(|state| group_from_stripe(state, 2)).collect();
        let survey = survey(&groups, &[], &fixture.input());
        prop_assert!(survey.pending.is_empty(), "{:?}", survey);
    }

    #[test]
    fn misplaced_stripe_is_fixed_with_the_fewest_moves(
        sites in prop::collection::vec(1_usize..=2, 2..=3), code in prop::sample::select(vec!["2+1", "2+2", "3+2", "4+2", "2+4"]),
        target in prop::sample::select(vec!["1 node", "1 site", "2 nodes", "1 site; 2 nodes"]), volume_numbers in prop::collection::vec(0_u64..6, 6),
    ) {
        let profile = profile(code, target);
        let fixture = Fixture::new(&sites, 1, &profile);
        let nodes = fixture.layout.nodes.len() as u64;
        let volumes: Vec<VolumeId> = volume_numbers[..profile.code.total()].iter().map(|number| volume(number % nodes)).collect();
        let state = fixture.stripe_on(WriteId::new(WallMillis(1), 1), volumes);
        let before = fixture.durability(&state);
        prop_assume!(!fixture.meets_target(&state));
        let mut fewest = None;
        for number in 0..nodes.pow(u32::try_from(state.volumes.len()).expect("small")) {
            let mut other = state.clone();
            let mut rest = number;
            for volume_id in &mut other.volumes {
                *volume_id = volume(rest % nodes);
                rest /= nodes;
            }
            let moved = other.volumes.iter().zip(&state.volumes).filter(|(new, old)| new != old).count();
            if fewest.is_none_or(|fewest| moved < fewest) && fixture.meets_target(&other) && covers_all(&fixture.durability(&other), &before) {
                fewest = Some(moved);
            }
        }
        match plan_stripe(&state, &fixture.input()) {
            StripePlan::Task(task) if fewest.is_some() => {
                prop_assert_eq!(task.cause, Cause::Misplaced);
                prop_assert_eq!(Some(task.moves.len()), fewest);
            }
            // If the target is unachievable, a stripe that one node failure would destroy is still
            // spread out.
            StripePlan::Task(task) => {
                prop_assert_eq!((task.cause, task.margin), (Cause::Misplaced, RedundancyMargin::Tolerates(0)));
                let mut after = state.clone();
                apply_task(&mut after, &task);
                prop_assert!(covers_all(&fixture.durability(&after), &[Failures { sites: 0, nodes: 1 }]), "{:?}", task);
            }
            other => prop_assert_eq!(fewest, None, "{:?}", other),
        }
    }
}

#[test]
fn shards_return_to_their_former_volumes_after_an_outage() {
    let mut fixture = Fixture::new(&[2, 2, 2], 2, &profile("4+2", "1 site"));
    let original_states: Vec<StripeState> = (0..200).map(|number| fixture.stripe(number)).collect();
    fixture.set_site(1, NodeState::Lost, 90_000);
    let survey = survey(
        &[group_from_stripe(&original_states[0], 9)],
        &[],
        &fixture.input(),
    );
    assert_eq!(survey.lowest_margin, Some(RedundancyMargin::Tolerates(0)));
    assert_eq!(
        survey.work,
        [WorkItem {
            margin: RedundancyMargin::Tolerates(0),
            cause: Cause::Repair,
            target: WorkTarget::Group(0)
        }]
    );
    let mut states = original_states.clone();
    for state in &mut states {
        assert_eq!(fixture.heal(state), (1, 2));
        assert_eq!(
            RedundancyMargin::from_shards(
                &pacsvault_model::health::persisted_shards(&state.volumes, state.persisted),
                4,
                &fixture.layout
            ),
            RedundancyMargin::Tolerates(1)
        );
    }
    fixture.set_site(1, NodeState::Up, 0);
    for (state, before) in states.iter_mut().zip(&original_states) {
        assert_eq!(fixture.heal(state), (1, 2));
        assert_eq!(state.volumes, before.volumes);
    }
}

#[test]
fn shards_are_spread_again_when_a_node_returns() {
    let mut fixture = Fixture::new(&[2, 2, 2], 1, &profile("4+2", "1 site"));
    let full_durability = fixture.durability(&fixture.stripe(1));
    take_down(&mut fixture.layout, 0);
    let mut state = fixture.stripe(1);
    assert_eq!(fixture.heal(&mut state), (0, 0));
    fixture.set_node(0, NodeState::Up, 0);
    // The node that took both shards of the site has filled up in the meantime.
    let space = VolumeSpace {
        capacity_bytes: 100 << 30,
        used_bytes: 88 << 30,
        free_bytes: 12 << 30,
    };
    fixture.spaces.insert(volume(1), space);
    assert_eq!(fixture.heal(&mut state), (1, 1));
    assert_eq!(fixture.durability(&state), full_durability);
}

#[test]
fn repair_waits_for_a_down_site_until_it_is_lost() {
    let mut fixture = Fixture::new(&[3, 3, 3], 1, &profile("5+4", "1 site + 1 node"));
    let state = fixture.stripe(1);
    fixture.set_site(2, NodeState::Down, 3600);
    let result = survey(&[group_from_stripe(&state, 512)], &[], &fixture.input());
    assert_eq!(
        (result.lowest_margin, result.below_target.stripes),
        (Some(RedundancyMargin::Tolerates(1)), 512)
    );
    assert!(result.work.is_empty());
    assert_eq!(
        result.blocked_reasons,
        [
            "1.2 GiB in 512 stripes: site site-2 is down (rebuild starts in 23 h 0 min unless it \
             comes back)"
        ]
    );
    assert_eq!(
        plan_stripe(&state, &fixture.input()),
        StripePlan::Wait(
            "site site-2 is down (rebuild starts in 23 h 0 min unless it comes back)".to_owned()
        )
    );
    fixture.set_site(2, NodeState::Lost, 90_000);
    assert!(
        matches!(plan_stripe(&state, &fixture.input()), StripePlan::Task(task) if task.moves.len() == 3)
    );
}

#[test]
fn repair_waits_for_a_down_node_unless_urgent() {
    let mut fixture = Fixture::new(&[3, 3, 3], 1, &profile("4+2", "1 site"));
    let state = fixture.stripe(5);
    let shard_node = fixture
        .layout
        .node_of(state.volumes[0])
        .expect("the volume exists")
        .id
        .0;
    fixture.set_node(shard_node, NodeState::Down, 60);
    assert!(
        matches!(plan_stripe(&state, &fixture.input()), StripePlan::Wait(reason) if reason.contains("starts in 4 min 0 s"))
    );
    fixture.set_node(shard_node, NodeState::Down, 300);
    assert!(
        matches!(plan_stripe(&state, &fixture.input()), StripePlan::Task(task) if task.moves.len() == 1)
    );
    let target = MaintenanceTarget::Node(fixture.layout.nodes[&NodeId(shard_node)].name.clone());
    for (hours_left, waits) in [(0, false), (25, false), (2, true)] {
        fixture.config.maintenance = vec![MaintenanceWindow {
            target: target.clone(),
            until: WallMillis(hours_left * 3_600_000),
        }];
        let plan = plan_stripe(&state, &fixture.input());
        assert_eq!(matches!(plan, StripePlan::Wait(_)), waits, "{hours_left}");
    }
    fixture.set_node(shard_node, NodeState::Down, 60);
    let second_node = fixture
        .layout
        .node_of(state.volumes[1])
        .expect("the volume exists")
        .id
        .0;
    fixture.set_node(second_node, NodeState::Down, 31);
    let StripePlan::Task(planned_task) = plan_stripe(&state, &fixture.input()) else {
        panic!("repair must not wait at a margin of 0")
    };
    assert_eq!(
        (
            planned_task.margin,
            planned_task.cause,
            planned_task.moves.len()
        ),
        (RedundancyMargin::Tolerates(0), Cause::Repair, 2)
    );
}

#[test]
fn suspect_node_makes_a_degraded_stripe_urgent() {
    let mut fixture = Fixture::new(&[3, 3, 3], 1, &profile("4+2", "1 site"));
    let state = fixture.stripe(5);
    let node_of_shard = |shard: usize| {
        fixture
            .layout
            .node_of(state.volumes[shard])
            .expect("the volume exists")
            .id
            .0
    };
    let down_node = node_of_shard(0);
    let suspect_node = node_of_shard(1);
    fixture.set_node(down_node, NodeState::Down, 60);
    fixture.set_node(suspect_node, NodeState::Suspect, 9);
    assert!(matches!(
        plan_stripe(&state, &fixture.input()),
        StripePlan::Wait(_)
    ));
    fixture.set_node(suspect_node, NodeState::Suspect, 10);
    let StripePlan::Task(planned_task) = plan_stripe(&state, &fixture.input()) else {
        panic!("a node that is suspect for 10 s must count as failed")
    };
    assert_eq!(
        (planned_task.margin, planned_task.cause),
        (RedundancyMargin::Tolerates(0), Cause::Repair)
    );
    assert_eq!(planned_task.moves[0].0, ShardIndex(0));
}

#[test]
fn endangered_stripe_is_spread_even_if_the_target_is_unachievable() {
    // The target of one site and one node needs all nine volumes, but two of them are unavailable.
    let mut fixture = Fixture::new(&[3, 3, 3], 1, &profile("5+4", "1 site + 1 node"));
    let mut state = fixture.stripe(1);
    let concentrated = [0, 0, 0, 0, 0, 4, 6, 7, 8].map(volume).to_vec();
    state = fixture.stripe_on(state.write_id, concentrated);
    fence(&mut fixture.layout, 5);
    fixture.set_node(2, NodeState::Lost, 90_000);
    let StripePlan::Task(planned_task) = plan_stripe(&state, &fixture.input()) else {
        panic!("the failure of node 0 would destroy the stripe")
    };
    assert_eq!(
        (planned_task.margin, planned_task.cause),
        (RedundancyMargin::Tolerates(0), Cause::Misplaced)
    );
    apply_task(&mut state, &planned_task);
    assert!(
        covers_all(
            &fixture.durability(&state),
            &[Failures { sites: 0, nodes: 1 }]
        ),
        "{:?}",
        fixture.durability(&state)
    );
    assert!(
        matches!(plan_stripe(&state, &fixture.input()), StripePlan::Wait(reason) if reason.contains("cannot meet the durability target"))
    );
}

#[test]
fn full_cluster_is_repaired_only_from_former_volumes() {
    // The first of three small nodes had its volume fenced, and its shards were rebuilt on the
    // other nodes until they were full.
    let mut fixture = Fixture::new(&[1, 1, 1], 1, &profile("2+1", "1 site"));
    let mut state = fixture.stripe_on(
        WriteId::new(WallMillis(1), 1),
        [1, 1, 2].map(volume).to_vec(),
    );
    state.former.insert(ShardIndex(0), volume(0));
    let expected_moves = vec![(ShardIndex(0), volume(0))];
    // The volume returns, either with free space or full. If it is full, only its old copy of the
    // shard can be used.
    for full in [&[1, 2][..], &[0, 1, 2]] {
        full.iter().for_each(|number| {
            fixture
                .layout
                .volumes
                .get_mut(&volume(*number))
                .expect("the volume exists")
                .state = VolumeState::ReadOnly
        });
        let StripePlan::Task(planned_task) = plan_stripe(&state, &fixture.input()) else {
            panic!("one shard must return to its former volume: {full:?}")
        };
        assert_eq!(
            (planned_task.margin, &planned_task.moves),
            (RedundancyMargin::Tolerates(0), &expected_moves),
            "{full:?}"
        );
        let result = survey(&[group_from_stripe(&state, 5)], &[], &fixture.input());
        assert_eq!(
            result.work,
            [WorkItem {
                margin: planned_task.margin,
                cause: planned_task.cause,
                target: WorkTarget::Group(0)
            }],
            "{full:?}"
        );
    }
    // A stripe without former volumes gets no task. Only more free space can help, and the survey
    // reports that.
    state.former.clear();
    assert!(
        matches!(plan_stripe(&state, &fixture.input()), StripePlan::Wait(reason) if reason.contains("cannot meet"))
    );
    let shortage = survey(&[group_from_stripe(&state, 5)], &[], &fixture.input()).shortage;
    assert_eq!(
        (shortage.rejected_profiles, shortage.at_risk.stripes),
        (vec![state.profile.clone()], 5)
    );
    fixture
        .layout
        .volumes
        .values_mut()
        .for_each(|volume| volume.state = VolumeState::Up);
    let shortage = survey(&[group_from_stripe(&state, 5)], &[], &fixture.input()).shortage;
    assert_eq!(shortage, SpaceShortage::default());
}

#[test]
fn bucket_that_rejects_uploads_is_not_a_space_shortage() {
    let single_provider = Profile {
        media: Media::SingleProvider,
        ..profile("2+1", "none")
    };
    let mut fixture = Fixture::new(&[1, 1], 1, &single_provider);
    fixture
        .layout
        .profiles
        .retain(|name, _| *name == single_provider.name);
    use_object_store(&mut fixture.layout, 1);
    let bucket = fixture.layout.volumes.get_mut(&volume(1));
    bucket.expect("the volume exists").state = VolumeState::ReadOnly;
    let capacity_bytes = 1 << 40;
    for (free_bytes, is_full) in [(capacity_bytes, false), (0, true)] {
        let space = VolumeSpace {
            capacity_bytes,
            used_bytes: capacity_bytes - free_bytes,
            free_bytes,
        };
        fixture.spaces.insert(volume(1), space);
        let shortage = survey(&[], &[], &fixture.input()).shortage;
        assert_eq!(!shortage.rejected_profiles.is_empty(), is_full);
    }
}

#[test]
fn corrupt_shard_is_rebuilt_in_place_unless_its_volume_is_full() {
    let mut fixture = Fixture::new(&[2, 2, 2], 2, &profile("4+2", "1 site"));
    let mut state = fixture.stripe(3);
    state.persisted &= !(1 << 4);
    let StripePlan::Task(planned_task) = plan_stripe(&state, &fixture.input()) else {
        panic!("a shard is missing")
    };
    assert_eq!(planned_task.moves, [(ShardIndex(4), state.volumes[4])]);
    fixture.spaces.insert(
        state.volumes[4],
        VolumeSpace {
            capacity_bytes: 100 << 30,
            used_bytes: 86 << 30,
            free_bytes: 14 << 30,
        },
    );
    let StripePlan::Task(planned_task) = plan_stripe(&state, &fixture.input()) else {
        panic!("a shard is missing")
    };
    assert_ne!(planned_task.moves[0].1, state.volumes[4]);
}

#[test]
fn unreadable_stripe_is_unrecoverable_only_without_any_source() {
    let mut fixture = Fixture::new(&[2, 2, 2], 1, &profile("4+2", "1 site"));
    let mut state = fixture.stripe(3);
    for node in 0..3 {
        take_down(&mut fixture.layout, node);
    }
    assert!(
        matches!(plan_stripe(&state, &fixture.input()), StripePlan::Wait(reason) if reason.contains("node node-0 in site site-0"))
    );
    let mut fixture = Fixture::new(&[2, 2, 2], 2, &profile("4+2", "1 site"));
    for number in (0..12).filter(|number| state.volumes[..3].contains(&volume(*number))) {
        fence(&mut fixture.layout, number);
    }
    assert!(
        matches!(plan_stripe(&state, &fixture.input()), StripePlan::Unrecoverable(reason)
        if reason.starts_with("4 of 6 shards are needed; 3 are available, 0 may come back, and 3 are lost or corrupt"))
    );
    let former_volume = (0..12)
        .map(volume)
        .find(|volume_id| !state.volumes.contains(volume_id))
        .expect("twelve volumes");
    state.former.insert(ShardIndex(1), former_volume);
    let StripePlan::Task(planned_task) = plan_stripe(&state, &fixture.input()) else {
        panic!("a former volume may have the shard")
    };
    assert_eq!(
        (planned_task.margin, planned_task.moves),
        (
            RedundancyMargin::Unreadable,
            vec![(ShardIndex(1), former_volume)]
        )
    );
}

#[test]
fn stripe_is_recovered_from_readable_fenced_volumes() {
    // Each node has two volumes. All volumes of the stripe are fenced, as after a correlated
    // failure.
    let mut fixture = Fixture::new(&[2, 2, 2], 2, &profile("4+2", "1 site"));
    let mut state = fixture.stripe(3);
    let fenced = state.volumes.clone();
    for number in (0..12).filter(|number| fenced.contains(&volume(*number))) {
        fence(&mut fixture.layout, number);
    }
    assert!(
        matches!(
            plan_stripe(&state, &fixture.input()),
            StripePlan::Unrecoverable(_)
        ),
        "no node serves the fenced volumes"
    );
    let is_waiting = |fixture: &Fixture| matches!(plan_stripe(&state, &fixture.input()), StripePlan::Wait(reason) if reason.contains("to come back"));
    // The nodes are restarting, or a new leader has not yet received their heartbeats.
    for node_state in [NodeState::Up, NodeState::Down] {
        (0..6).for_each(|node| fixture.set_node(node, node_state, 4));
        assert!(is_waiting(&fixture), "{node_state:?}");
    }
    (0..6).for_each(|node| fixture.set_node(node, NodeState::Up, 0));
    fixture.heartbeat_ages.clear();
    let space = VolumeSpace {
        capacity_bytes: 1 << 40,
        used_bytes: 1 << 30,
        free_bytes: 1 << 39,
    };
    fixture
        .spaces
        .extend(fenced[..3].iter().map(|volume| (*volume, space)));
    for (state, should_wait) in [(VolumeState::Down, true), (VolumeState::Fenced, false)] {
        fenced[3..].iter().for_each(|id| {
            fixture
                .layout
                .volumes
                .get_mut(id)
                .expect("the volume exists")
                .state = state
        });
        assert_eq!(
            is_waiting(&fixture),
            should_wait,
            "three volumes are served, and the others are {state:?}"
        );
    }
    fixture.spaces.insert(fenced[3], space);
    let lowest_margin = survey(&[], std::slice::from_ref(&state), &fixture.input()).lowest_margin;
    assert_eq!(
        lowest_margin,
        Some(RedundancyMargin::Tolerates(0)),
        "the stripe is readable but tolerates no further failure"
    );
    fixture.heal(&mut state);
    assert!(
        fixture.meets_target(&state) && state.volumes.iter().all(|volume| !fenced.contains(volume)),
        "{state:?}"
    );
    // Without another volume the stripe stays in place, and the operator is warned to keep the
    // disks attached.
    let state = fixture.stripe_on(state.write_id, fenced);
    (0..12).for_each(|number| fence(&mut fixture.layout, number));
    let planned = plan_stripe(&state, &fixture.input());
    assert!(
        matches!(&planned, StripePlan::Wait(reason) if reason.contains("keep the fenced disks attached")),
        "{planned:?}"
    );
}

#[test]
fn unreadable_stripe_is_restored_from_former_volumes_during_an_outage() {
    let mut fixture = Fixture::new(&[2, 2, 2], 2, &profile("4+2", "1 site"));
    let mut state = fixture.stripe(3);
    // Simulate an earlier repair that moved three shards to the first site and left their old
    // copies in place.
    let node_of = |volume: &VolumeId| {
        fixture
            .layout
            .node_of(*volume)
            .expect("the volume exists")
            .id
            .0
    };
    let remote_shards: Vec<usize> = (0..6)
        .filter(|shard| node_of(&state.volumes[*shard]) >= 2)
        .take(3)
        .collect();
    let mut new_volumes = (0..4)
        .map(volume)
        .filter(|volume_id| !state.volumes.contains(volume_id))
        .collect::<Vec<_>>();
    new_volumes.extend((0..4).map(volume));
    for (shard, new) in remote_shards.iter().zip(new_volumes) {
        let old = std::mem::replace(&mut state.volumes[*shard], new);
        state
            .former
            .insert(ShardIndex(u8::try_from(*shard).expect("small")), old);
    }
    take_down(&mut fixture.layout, 0);
    take_down(&mut fixture.layout, 1);
    let StripePlan::Task(planned_task) = plan_stripe(&state, &fixture.input()) else {
        panic!("the former volumes are available")
    };
    let expected_moves: Vec<(ShardIndex, VolumeId)> = state
        .former
        .iter()
        .map(|(shard, volume_id)| (*shard, *volume_id))
        .collect();
    assert_eq!(
        (planned_task.margin, planned_task.cause, planned_task.moves),
        (RedundancyMargin::Unreadable, Cause::Repair, expected_moves)
    );
    // The survey lists the group so that its stripes are examined individually.
    let result = survey(&[group_from_stripe(&state, 5)], &[], &fixture.input());
    assert_eq!(
        result
            .work
            .iter()
            .map(|work| work.target)
            .collect::<Vec<_>>(),
        [WorkTarget::Group(0)]
    );
    // If one former volume is fenced, the others are not sufficient, so repair waits for the down
    // nodes.
    let former_volume = first_former_volume(&state);
    fence(
        &mut fixture.layout,
        (0..12)
            .find(|number| volume(*number) == former_volume)
            .expect("the volume exists"),
    );
    assert!(matches!(
        plan_stripe(&state, &fixture.input()),
        StripePlan::Wait(_)
    ));
}

fn first_former_volume(state: &StripeState) -> VolumeId {
    *state.former.values().next().expect("a former volume")
}

#[test]
fn work_is_ordered_by_margin_then_cause_then_age() {
    let mut fixture = Fixture::new(&[3, 3, 3], 2, &profile("4+2", "1 site"));
    let complete = fixture.stripe(1);
    fence(
        &mut fixture.layout,
        (0..18)
            .find(|number| volume(*number) == complete.volumes[0])
            .expect("the volume exists"),
    );
    let mut incomplete: Vec<StripeState> = (10..14)
        .rev()
        .map(|number| fixture.stripe(number))
        .collect();
    incomplete
        .iter_mut()
        .for_each(|state| state.persisted &= !1);
    incomplete[2].persisted &= !3;
    let groups = [
        group_from_stripe(&complete, 5),
        group_from_stripe(&incomplete[0], 1),
    ];
    let result = survey(&groups, &incomplete, &fixture.input());
    let items: Vec<WorkTarget> = result.work.iter().map(|work| work.target).collect();
    assert_eq!(
        items,
        [
            WorkTarget::Stripe(2),
            WorkTarget::Stripe(3),
            WorkTarget::Stripe(1),
            WorkTarget::Stripe(0),
            WorkTarget::Group(0)
        ]
    );
    assert!(
        result
            .work
            .windows(2)
            .all(|pair| (pair[0].margin, pair[0].cause) <= (pair[1].margin, pair[1].cause))
    );
    assert_eq!(result.pending[&Cause::Repair].stripes, 9);
}

#[test]
fn drain_empties_a_node_and_preserves_the_target() {
    for (sites, code) in [
        (&[2, 2, 2][..], "4+2"),
        (&[3, 3, 3], "5+4"),
        (&[2, 2, 3], "2+2"),
    ] {
        let mut fixture = Fixture::new(sites, 2, &profile(code, "1 site"));
        let mut states: Vec<StripeState> = (0..50).map(|number| fixture.stripe(number)).collect();
        fixture
            .layout
            .nodes
            .get_mut(&NodeId(3))
            .expect("the node exists")
            .draining = true;
        for state in &mut states {
            fixture.heal(state);
            assert!(fixture.meets_target(state));
            assert!(
                !state
                    .volumes
                    .iter()
                    .any(|volume_id| fixture.layout.is_draining(*volume_id)),
                "{sites:?} {code}"
            );
        }
    }
}
