//! Tests of liveness, with examples and with random histories that are compared with a reference
//! model.

use pacsvault_model::{
    health::report::{ScrubStatus, ServedVolume},
    layout::testing::{cluster, volume},
};
use proptest::prelude::*;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn heartbeat(node: u64, volumes: &[(u64, VolumeState)]) -> Heartbeat {
    let served = |&(number, state): &(u64, VolumeState)| ServedVolume {
        volume: volume(number),
        state,
        shards: 0,
        used_bytes: 10,
        free_bytes: 20,
        limits: Default::default(),
        scrub: ScrubStatus::default(),
        stalled: false,
    };
    Heartbeat {
        process_started_at: WallMillis(1),
        node: NodeId(node),
        incarnation: Incarnation([0; 16]),
        volumes: volumes.iter().map(served).collect(),
        tasks: 0,
    }
}

/// A leader's tracker for two sites of two nodes with one volume each, and a simulated log that
/// applies its proposals.
struct Fixture {
    layout: Layout,
    liveness: Liveness,
    now: Duration,
    /// The volumes that each node reports once per second. A node without an entry sends no
    /// heartbeats.
    reports: BTreeMap<u64, Vec<(u64, VolumeState)>>,
    proposed: Vec<(Duration, Command)>,
    commit_proposals: bool,
}

impl Fixture {
    fn new() -> Self {
        let reports = (0..4)
            .map(|node| (node, vec![(node, VolumeState::Up)]))
            .collect();
        let now = seconds(1_000);
        let liveness = Liveness::new(HealingConfig::default(), now);
        Self {
            layout: cluster(&[2, 2], 1),
            liveness,
            now,
            reports,
            proposed: Vec::new(),
            commit_proposals: true,
        }
    }

    /// Runs for `duration_s` seconds, with a tick every half second and heartbeats every second.
    fn run(&mut self, duration_s: u64) {
        for half_second in 0..duration_s * 2 {
            self.now += SECOND / 2;
            if half_second % 2 == 1 {
                for (node, volumes) in &self.reports {
                    self.liveness
                        .record_heartbeat(self.now, &heartbeat(*node, volumes));
                }
            }
            self.tick();
        }
    }

    fn tick(&mut self) {
        for command in self.liveness.tick(self.now, &self.layout) {
            if self.commit_proposals {
                apply(&mut self.layout, &command);
            }
            self.proposed.push((self.now, command));
        }
    }

    fn node(&self, node: u64) -> NodeState {
        self.layout.nodes[&NodeId(node)].state
    }

    fn volume(&self, number: u64) -> VolumeState {
        self.layout.volumes[&volume(number)].state
    }
}

fn apply(layout: &mut Layout, command: &Command) {
    match command {
        Command::SetNodeState { node, state } => {
            layout.nodes.get_mut(node).expect("a known node").state = *state;
        }
        Command::SetVolumeState { volume, state } => {
            let record = layout.volumes.get_mut(volume).expect("a known volume");
            record.state = *state;
            record.fenced_automatically = *state == VolumeState::Fenced;
        }
        other => panic!("unexpected command: {other:?}"),
    }
}

#[test]
fn stalled_volume_is_down_until_it_recovers() {
    let mut fixture = Fixture::new();
    let config = HealingConfig {
        lost_after: seconds(60),
        ..HealingConfig::default()
    };
    fixture.liveness = Liveness::new(config, fixture.now);
    fixture.run(5);
    fixture.reports.remove(&0);
    let mut stalled = heartbeat(0, &[(0, VolumeState::Down)]);
    stalled.volumes[0].stalled = true;
    for _ in 0..120 {
        fixture.liveness.record_heartbeat(fixture.now, &stalled);
        fixture.run(1);
        assert_eq!(fixture.volume(0), VolumeState::Down);
    }
    fixture.reports.insert(0, vec![(0, VolumeState::Up)]);
    fixture.run(5);
    assert_eq!(fixture.volume(0), VolumeState::Up);
}

#[test]
fn node_without_heartbeats_becomes_suspect_then_down_then_lost() {
    let mut fixture = Fixture::new();
    fixture.run(10);
    fixture.reports.remove(&3);
    fixture.run(4);
    assert_eq!(fixture.node(3), NodeState::Up);
    fixture.run(2);
    assert_eq!(fixture.node(3), NodeState::Suspect);
    fixture.run(20);
    assert_eq!(fixture.node(3), NodeState::Suspect);
    fixture.run(6);
    assert_eq!(fixture.node(3), NodeState::Down);
    fixture.run(24 * 3_600 - 60);
    assert_eq!(fixture.node(3), NodeState::Down);
    fixture.run(60);
    assert_eq!(fixture.node(3), NodeState::Lost);
    assert_eq!(
        fixture.volume(3),
        VolumeState::Up,
        "a volume keeps its state without heartbeats"
    );
    assert_eq!(fixture.proposed.len(), 3, "{:?}", fixture.proposed);
    assert_eq!(
        fixture
            .liveness
            .heartbeat_ages(fixture.now, &fixture.layout)
            .keys()
            .copied()
            .collect::<Vec<_>>(),
        [NodeId(3)]
    );
}

#[test]
fn new_leader_restarts_all_timeouts() {
    let mut fixture = Fixture::new();
    fixture.reports.clear();
    fixture
        .layout
        .nodes
        .get_mut(&NodeId(0))
        .expect("node 0")
        .state = NodeState::Suspect;
    fixture
        .layout
        .nodes
        .get_mut(&NodeId(1))
        .expect("node 1")
        .state = NodeState::Down;
    fixture.run(4);
    assert_eq!(fixture.proposed, []);
    let heartbeat_ages = fixture
        .liveness
        .heartbeat_ages(fixture.now, &fixture.layout);
    assert_eq!(
        heartbeat_ages,
        (0..4).map(|node| (NodeId(node), seconds(4))).collect(),
        "heartbeat ages start at the election, regardless of node state"
    );
    fixture.run(25);
    assert_eq!(fixture.node(0), NodeState::Suspect);
    fixture.run(2);
    assert_eq!(
        [0, 1, 2, 3].map(|node| fixture.node(node)),
        [NodeState::Down; 4]
    );
}

#[test]
fn timeout_of_a_new_node_starts_when_it_joins() {
    let mut fixture = Fixture::new();
    let late_node = fixture.layout.nodes.remove(&NodeId(3)).expect("node 3");
    fixture.reports.remove(&3);
    fixture.run(100);
    fixture.layout.nodes.insert(NodeId(3), late_node);
    fixture.run(4);
    assert_eq!(fixture.proposed, []);
    fixture.run(2);
    assert_eq!(fixture.node(3), NodeState::Suspect);
}

#[test]
fn node_returns_after_steady_heartbeats() {
    for outage_s in [8, 60, 25 * 3_600] {
        let mut fixture = Fixture::new();
        fixture.run(5);
        let reports = fixture.reports.remove(&2).expect("node 2");
        fixture.run(outage_s);
        assert_ne!(fixture.node(2), NodeState::Up);
        fixture.reports.insert(2, reports);
        fixture.run(3);
        assert_ne!(
            fixture.node(2),
            NodeState::Up,
            "two seconds of heartbeats are too few"
        );
        assert!(
            fixture
                .liveness
                .heartbeat_ages(fixture.now, &fixture.layout)
                .is_empty(),
            "the heartbeats were recorded"
        );
        fixture.run(1);
        assert_eq!(fixture.node(2), NodeState::Up);
    }
}

#[test]
fn single_heartbeat_does_not_mark_a_node_up() {
    let mut fixture = Fixture::new();
    fixture.liveness.config.up_after = Duration::ZERO;
    let reports = fixture.reports.remove(&2).expect("node 2");
    fixture.run(10);
    fixture
        .liveness
        .record_heartbeat(fixture.now, &heartbeat(2, &reports));
    fixture.run(20);
    assert_eq!(fixture.node(2), NodeState::Suspect);
}

#[test]
fn flapping_doubles_the_return_delay_up_to_a_limit() {
    let mut fixture = Fixture::new();
    fixture.run(5);
    let mut delays_s = Vec::new();
    for _ in 0..7 {
        let reports = fixture.reports.remove(&1).expect("node 1");
        fixture.run(8);
        assert_eq!(fixture.node(1), NodeState::Suspect);
        fixture.reports.insert(1, reports);
        let first_heartbeat_at = fixture.now + SECOND;
        while fixture.node(1) != NodeState::Up {
            fixture.run(1);
        }
        delays_s.push((fixture.now - first_heartbeat_at).as_secs());
    }
    assert_eq!(delays_s, [3, 6, 12, 24, 48, 48, 48]);
    fixture.run(3_700);
    fixture.reports.remove(&1);
    fixture.run(8);
    fixture.reports.insert(1, vec![(1, VolumeState::Up)]);
    fixture.run(4);
    assert_eq!(fixture.node(1), NodeState::Up, "flaps expire after an hour");
}

#[test]
fn leader_pause_does_not_count_toward_timeouts() {
    let mut fixture = Fixture::new();
    fixture.run(10);
    for pause in [6, 40, 3 * 24 * 3_600] {
        fixture.now += seconds(pause);
        fixture.tick();
        fixture.run(3);
    }
    assert_eq!(fixture.proposed, []);
    fixture.reports.remove(&0);
    fixture.now += seconds(40);
    fixture.tick();
    assert_eq!(
        fixture.proposed,
        [],
        "the pause must not count as missed heartbeats"
    );
    fixture.run(5);
    assert_eq!(
        fixture.node(0),
        NodeState::Suspect,
        "the timeout runs after the pause"
    );
}

#[test]
fn slow_leader_eventually_detects_failures() {
    let mut fixture = Fixture::new();
    fixture.run(3);
    for _ in 0..5 {
        fixture.now += seconds(2);
        fixture.tick();
    }
    assert_eq!(
        [0, 1, 2, 3].map(|node| fixture.node(node)),
        [NodeState::Suspect; 4]
    );
}

#[test]
fn removed_nodes_are_ignored() {
    let mut fixture = Fixture::new();
    fixture
        .layout
        .nodes
        .get_mut(&NodeId(0))
        .expect("node 0")
        .state = NodeState::Removed;
    fixture.run(60);
    fixture.reports.remove(&0);
    fixture.run(60);
    assert_eq!(fixture.proposed, []);
    assert!(!fixture.liveness.last_heartbeats().contains_key(&NodeId(0)));
}

#[test]
fn heartbeats_from_non_members_are_ignored() {
    let mut fixture = Fixture::new();
    fixture.liveness.record_heartbeat(
        fixture.now,
        &Heartbeat {
            incarnation: Incarnation([9; 16]),
            ..heartbeat(3, &[])
        },
    );
    fixture
        .liveness
        .record_heartbeat(fixture.now, &heartbeat(77, &[]));
    fixture.run(5);
    fixture.reports.remove(&3);
    for _ in 0..40 {
        fixture.run(1);
        fixture.liveness.record_heartbeat(
            fixture.now,
            &Heartbeat {
                incarnation: Incarnation([9; 16]),
                ..heartbeat(3, &[])
            },
        );
        fixture
            .liveness
            .record_heartbeat(fixture.now, &heartbeat(77, &[(0, VolumeState::Fenced)]));
    }
    assert_eq!(fixture.node(3), NodeState::Down);
    assert_eq!(fixture.volume(0), VolumeState::Up);
    assert!(!fixture.liveness.last_heartbeats().contains_key(&NodeId(77)));
    assert_eq!(fixture.liveness.last_heartbeats().len(), 4);
}

#[test]
fn unserved_volume_is_fenced_until_it_is_served() {
    let mut fixture = Fixture::new();
    fixture.run(5);
    fixture.reports.insert(0, vec![]);
    fixture.run(29);
    assert_eq!(fixture.volume(0), VolumeState::Up);
    fixture.run(2);
    assert_eq!(fixture.volume(0), VolumeState::Down);
    fixture.run(24 * 3_600 - 60);
    assert_eq!(fixture.volume(0), VolumeState::Down);
    fixture.run(60);
    assert_eq!(fixture.volume(0), VolumeState::Fenced);
    assert_eq!(fixture.node(0), NodeState::Up);
    fixture.reports.insert(0, vec![(0, VolumeState::Up)]);
    fixture.run(10);
    assert_eq!(fixture.volume(0), VolumeState::Up);
}

#[test]
fn returning_volume_gets_its_reported_state() {
    for state in [VolumeState::Up, VolumeState::ReadOnly] {
        let mut fixture = Fixture::new();
        fixture.reports.insert(0, vec![(0, VolumeState::Down)]);
        fixture.run(40);
        assert_eq!(fixture.volume(0), VolumeState::Down);
        fixture.reports.insert(0, vec![(0, state)]);
        fixture.run(5);
        assert_eq!(fixture.volume(0), state);
    }
}

#[test]
fn volume_state_is_frozen_without_heartbeats() {
    let mut fixture = Fixture::new();
    fixture.reports.insert(0, vec![]);
    fixture.run(20);
    fixture.reports.remove(&0);
    fixture.run(2 * 24 * 3_600);
    assert_eq!(fixture.node(0), NodeState::Lost);
    assert_eq!(fixture.volume(0), VolumeState::Up);
    fixture.reports.insert(0, vec![]);
    fixture.run(13);
    assert_eq!(
        fixture.volume(0),
        VolumeState::Down,
        "unserved time accumulates across outages"
    );
}

#[test]
fn read_only_state_applies_only_after_steady_reports() {
    let mut fixture = Fixture::new();
    for _ in 0..20 {
        fixture.reports.insert(0, vec![(0, VolumeState::ReadOnly)]);
        fixture.run(2);
        fixture.reports.insert(0, vec![(0, VolumeState::Up)]);
        fixture.run(2);
    }
    assert_eq!(fixture.proposed, []);
    fixture.reports.insert(0, vec![(0, VolumeState::ReadOnly)]);
    fixture.run(5);
    assert_eq!(fixture.volume(0), VolumeState::ReadOnly);
    fixture.reports.insert(0, vec![(0, VolumeState::Up)]);
    fixture.run(5);
    assert_eq!(fixture.volume(0), VolumeState::Up);
}

#[test]
fn fence_reported_by_the_owner_applies_immediately() {
    let mut fixture = Fixture::new();
    fixture.run(3);
    fixture
        .reports
        .insert(0, vec![(0, VolumeState::Fenced), (1, VolumeState::Fenced)]);
    fixture.run(1);
    assert_eq!(fixture.volume(0), VolumeState::Fenced);
    fixture.run(10);
    assert_eq!(
        fixture.volume(1),
        VolumeState::Up,
        "a node cannot fence another node's volume"
    );
}

#[test]
fn unfencing_discards_earlier_reports() {
    let mut fixture = Fixture::new();
    fixture.run(3);
    for reported_state in [VolumeState::Fenced, VolumeState::Down] {
        fixture.reports.insert(0, vec![(0, reported_state)]);
        fixture
            .layout
            .volumes
            .get_mut(&volume(0))
            .expect("volume 0")
            .state = VolumeState::Fenced;
        // Wait for longer than `lost_after`.
        fixture.run(25 * 3_600);
        fixture
            .layout
            .volumes
            .get_mut(&volume(0))
            .expect("volume 0")
            .state = VolumeState::Down;
        fixture.tick();
        fixture.reports.insert(0, vec![(0, VolumeState::Down)]);
        fixture.run(60);
        assert_eq!(
            fixture.volume(0),
            VolumeState::Down,
            "previously reported as {reported_state:?}"
        );
        fixture.reports.insert(0, vec![(0, VolumeState::Up)]);
        fixture.run(60);
        assert_eq!(
            fixture.volume(0),
            VolumeState::Up,
            "previously reported as {reported_state:?}"
        );
    }
}

#[test]
fn uncommitted_command_is_repeated_after_a_delay() {
    let mut fixture = Fixture::new();
    fixture.commit_proposals = false;
    fixture.reports.remove(&3);
    fixture.run(35);
    let times: Vec<Duration> = fixture
        .proposed
        .iter()
        .map(|(proposed_at, _)| *proposed_at)
        .collect();
    assert!(times.len() >= 9, "the command must be repeated: {times:?}");
    assert!(
        times
            .windows(2)
            .all(|pair| pair[1] - pair[0] >= REPROPOSE_AFTER),
        "{times:?}"
    );
    let suspect = Command::SetNodeState {
        node: NodeId(3),
        state: NodeState::Suspect,
    };
    assert!(
        fixture
            .proposed
            .iter()
            .all(|(_, command)| *command == suspect)
    );
}

#[test]
fn space_is_the_owners_last_report_limited_by_capacity() {
    let mut fixture = Fixture::new();
    fixture
        .layout
        .volumes
        .get_mut(&volume(0))
        .expect("volume 0")
        .capacity_bytes = 25;
    fixture.reports.insert(1, vec![(0, VolumeState::Up)]);
    fixture.run(2);
    fixture.reports.remove(&2);
    fixture.run(60);
    let spaces = fixture.liveness.spaces().expect("the first tick has run");
    assert_eq!(
        spaces.keys().copied().collect::<Vec<_>>(),
        [volume(0), volume(2), volume(3)]
    );
    assert_eq!(
        spaces[&volume(0)],
        VolumeSpace {
            capacity_bytes: 25,
            used_bytes: 10,
            free_bytes: 15
        }
    );
    assert_eq!(spaces[&volume(2)].free_bytes, 20);
}

#[test]
fn next_wakeup_is_within_half_a_heartbeat_interval() {
    let mut fixture = Fixture::new();
    fixture.reports.remove(&3);
    for _ in 0..100 {
        fixture.now = fixture.liveness.next_wakeup(fixture.now, &fixture.layout);
        let before = fixture.now;
        fixture.tick();
        let next = fixture.liveness.next_wakeup(fixture.now, &fixture.layout);
        assert!(next > before && next - before <= SECOND / 2);
    }
}

/// The events in half a second of a random history.
#[derive(Debug, Clone)]
struct HistoryStep {
    /// One bit for each node that sends a heartbeat.
    heartbeat_mask: u8,
    /// One bit for each node whose heartbeat lists its volume.
    listed_mask: u8,
    /// One bit for each node that reports its volume as read-only.
    read_only_mask: u8,
    /// The number of seconds for which the leader is paused before this step.
    pause_s: Option<u64>,
    /// Whether a new leader takes over.
    restart: bool,
    /// Whether the log commits the proposals of this step.
    commit: bool,
}

fn history_step() -> impl Strategy<Value = HistoryStep> {
    let bits = || prop_oneof![3 => Just(0xf_u8), 2 => 0_u8..16, 1 => Just(0_u8)];
    let pause = prop::option::weighted(0.02, 1_u64..200);
    let restarts = prop::bool::weighted(0.02);
    (
        bits(),
        bits(),
        0_u8..16,
        pause,
        restarts,
        prop::bool::weighted(0.9),
    )
        .prop_map(
            |(heartbeat_mask, listed_mask, read_only_mask, pause, restart, commit)| HistoryStep {
                heartbeat_mask,
                listed_mask,
                read_only_mask,
                pause_s: pause,
                restart,
                commit,
            },
        )
}

/// Generates runs of identical steps, so that a history contains long outages and stable periods.
fn history() -> impl Strategy<Value = Vec<HistoryStep>> {
    let phase = (history_step(), 1_usize..40).prop_map(|(step, count)| {
        let continuation = HistoryStep {
            pause_s: None,
            restart: false,
            ..step.clone()
        };
        std::iter::once(step)
            .chain(std::iter::repeat_n(continuation, count))
            .collect::<Vec<_>>()
    });
    prop::collection::vec(phase, 1..40).prop_map(|phases| phases.concat())
}

fn short_timeouts() -> HealingConfig {
    HealingConfig {
        suspect_after: seconds(3),
        urgent_repair_after: seconds(4),
        down_after: seconds(8),
        lost_after: seconds(20),
        up_after: seconds(2),
        ..HealingConfig::default()
    }
}

/// The reference model of one node. All times are in the leader's active time.
#[derive(Debug, Clone, Copy)]
struct NodeModel {
    last_heartbeat_at: Duration,
    last_listed_at: Duration,
    /// Since when heartbeats have arrived without a gap of `suspect_after`.
    streak_started_at: Option<Duration>,
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_proposal_is_a_justified_transition(history in history()) {
        let config = short_timeouts();
        let mut layout = cluster(&[2, 2], 1);
        let mut now = seconds(50);
        let mut liveness = Liveness::new(config.clone(), now);
        let mut active_time = Duration::ZERO;
        let initial_models = |active_time| [NodeModel { last_heartbeat_at: active_time, last_listed_at: active_time, streak_started_at: None }; 4];
        let mut models = initial_models(active_time);
        let mut proposed: Vec<(Duration, Command)> = Vec::new();
        for step in &history {
            let elapsed = Duration::from_millis(500) + seconds(step.pause_s.unwrap_or(0));
            now += elapsed;
            active_time += elapsed.min(config.heartbeat_interval);
            if step.restart {
                liveness = Liveness::new(config.clone(), now);
                models = initial_models(active_time);
                proposed.clear();
            }
            for node in 0..4_u8 {
                let model = &mut models[usize::from(node)];
                if step.heartbeat_mask & (1 << node) == 0 {
                    continue;
                }
                let state = if step.read_only_mask & (1 << node) == 0 { VolumeState::Up } else { VolumeState::ReadOnly };
                let own_volumes = [(u64::from(node), state)];
                let lists_volume = step.listed_mask & (1 << node) != 0;
                liveness.record_heartbeat(now, &heartbeat(u64::from(node), if lists_volume { &own_volumes } else { &[] }));
                model.streak_started_at = model.streak_started_at.filter(|_| active_time - model.last_heartbeat_at < config.suspect_after);
                model.streak_started_at.get_or_insert(active_time);
                model.last_heartbeat_at = active_time;
                if lists_volume {
                    model.last_listed_at = active_time;
                }
            }
            for command in liveness.tick(now, &layout) {
                let repeated = proposed.iter().any(|(at, old)| *old == command && now - *at < config.suspect_after);
                prop_assert!(!repeated, "{command:?} was repeated too soon");
                match &command {
                    Command::SetNodeState { node, state } => {
                        let model = models[usize::try_from(node.0).expect("one of four")];
                        let timeout = match (layout.nodes[node].state, state) {
                            (NodeState::Up, NodeState::Suspect) => config.suspect_after,
                            (NodeState::Suspect, NodeState::Down) => config.down_after,
                            (NodeState::Down, NodeState::Lost) => config.lost_after,
                            (NodeState::Suspect | NodeState::Down | NodeState::Lost, NodeState::Up) => {
                                let since = model.streak_started_at.expect("the node has sent a heartbeat");
                                prop_assert!(model.last_heartbeat_at - since >= config.up_after, "the streak is too short");
                                Duration::ZERO
                            }
                            step => return Err(TestCaseError::fail(format!("invalid transition: {step:?}"))),
                        };
                        prop_assert!(active_time - model.last_heartbeat_at >= timeout, "the last heartbeat is only {:?} old", active_time - model.last_heartbeat_at);
                    }
                    Command::SetVolumeState { volume, state } => {
                        let owner = layout.volumes[volume].node;
                        let model = models[usize::try_from(owner.0).expect("one of four")];
                        prop_assert!(active_time - model.last_heartbeat_at < config.suspect_after, "the owner must have a recent heartbeat");
                        match (layout.volumes[volume].state, state) {
                            (VolumeState::Up | VolumeState::ReadOnly, VolumeState::Down) => {
                                prop_assert!(active_time - model.last_listed_at >= config.down_after);
                            }
                            (VolumeState::Down, VolumeState::Fenced) => {
                                prop_assert!(active_time - model.last_listed_at >= config.lost_after);
                            }
                            (VolumeState::Fenced, VolumeState::Down) => {
                                prop_assert!(model.last_listed_at == model.last_heartbeat_at, "the last heartbeat must list the volume");
                            }
                            (from, VolumeState::Up | VolumeState::ReadOnly) => {
                                prop_assert!(from != *state && from != VolumeState::Fenced);
                                prop_assert!(model.last_listed_at == model.last_heartbeat_at, "the last heartbeat must list the volume");
                            }
                            step => return Err(TestCaseError::fail(format!("invalid transition: {step:?}"))),
                        }
                    }
                    other => return Err(TestCaseError::fail(format!("unexpected command: {other:?}"))),
                }
                if step.commit {
                    apply(&mut layout, &command);
                } else {
                    proposed.push((now, command));
                }
            }
        }
        // After the faults stop, every node and every volume must return to `Up`.
        for _ in 0..200 {
            now += Duration::from_millis(500);
            for node in 0..4 {
                liveness.record_heartbeat(now, &heartbeat(node, &[(node, VolumeState::Up)]));
            }
            for command in liveness.tick(now, &layout) {
                apply(&mut layout, &command);
            }
        }
        prop_assert!(layout.nodes.values().all(|node| node.state == NodeState::Up));
        prop_assert!(layout.volumes.values().all(|record| record.state == VolumeState::Up));
        prop_assert_eq!(liveness.tick(now, &layout), Vec::new());
    }
}
