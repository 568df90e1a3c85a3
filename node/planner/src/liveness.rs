//! Derives node and volume states from heartbeats. The inputs are heartbeats and ticks, and the
//! outputs are commands to propose. This module uses no clock and no network.
//!
//! # Nodes
//!
//! A node goes through `Up → Suspect → Down → Lost` one step at a time, after the timeouts in
//! [`HealingConfig`]. It returns to `Up` from any state after it has sent heartbeats for `up_after`
//! without a long gap. That period doubles for each return within the last hour, up to a factor of
//! 16, because each flap (leaving `Up` and returning) costs at least two Raft log entries, and a
//! flapping node should receive fewer shards. Removed nodes are ignored. Only the leader decides
//! the state of a node. No decision depends on whether a node considers itself up.
//!
//! # Volumes
//!
//! The state of a volume changes only while its node sends heartbeats. A volume that the heartbeats
//! omit or report as down becomes [`VolumeState::Down`] after `down_after`, and is fenced after
//! `lost_after`. It is unfenced when its node serves it again, unless an operator has fenced it. The
//! states `Up` and `ReadOnly` take effect after the node has reported them for `up_after`. A report
//! that a volume is fenced takes effect immediately. When a volume is unfenced, earlier
//! reports about it are discarded.
//!
//! A volume that is reported as stalled becomes `Down` immediately, because its node has already
//! waited. The time of a stall does not count toward `lost_after`, because the data is probably intact.
//!
//! # Time
//!
//! Timeouts are measured in *active time*, which advances only while the leader is running: a gap
//! between two calls counts as at most one heartbeat interval. A leader that was suspended or
//! starved of CPU therefore does not attribute that time to other nodes. In exchange, a leader that
//! ticks too rarely detects failures proportionally later. [`Liveness::next_wakeup`] schedules the
//! next tick at most half a heartbeat interval later.
//!
//! # Invariants
//!
//! - A new leader has no history: all timeouts and flap counts start when it becomes the leader.
//! - A command that the layout does not reflect yet is not proposed again within
//!   [`REPROPOSE_AFTER`], or within `suspect_after` if that is shorter.
//! - A leader that is cut off and receives no heartbeats still proposes to mark the other nodes as
//!   failed. This is safe because the Raft log commits nothing without a quorum.
//! - Heartbeats from unknown nodes or from another incarnation of a node have no effect.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use pacsvault_model::config::HealingConfig;
use pacsvault_model::{
    catalog::command::Command,
    health::{
        VolumeSpace,
        report::{Heartbeat, ServedVolume},
    },
    ids::{Incarnation, NodeId, VolumeId, WallMillis},
    layout::{Layout, Node, NodeState, Volume, VolumeState},
};

/// The minimum time between two proposals of the same command, unless `suspect_after` is shorter.
pub const REPROPOSE_AFTER: Duration = Duration::from_secs(3);
/// How long a return to `Up` counts as a flap.
const FLAP_WINDOW: Duration = Duration::from_secs(3_600);
/// The maximum number of times that `up_after` doubles, which gives a factor of 16.
const DOUBLINGS_MAX: u32 = 4;
/// The number of consecutive heartbeats that a node needs to return to `Up`. A single heartbeat
/// does not show that the node is stable.
const HEARTBEATS_MIN: u32 = 2;
/// The maximum number of senders to track before the first tick provides the membership.
const UNVERIFIED_SENDERS_MAX: usize = 1_024;
/// The minimum delay between ticks, which prevents a busy loop.
const WAKEUP_MIN: Duration = Duration::from_millis(5);

/// The leader's view of which nodes and volumes are available.
#[derive(Debug)]
pub struct Liveness {
    config: HealingConfig,
    /// The active time since this tracker was created. See the module comment.
    active_time: Duration,
    /// The largest value of `now` that a caller has passed.
    last_now: Duration,
    /// The members at the last tick, or `None` before the first tick.
    members: Option<BTreeMap<NodeId, Incarnation>>,
    /// The last heartbeat of each node, with the value of `now` at which it arrived.
    heartbeats: BTreeMap<NodeId, (Duration, Heartbeat)>,
    nodes: BTreeMap<NodeId, NodeTracker>,
    /// The node and capacity in bytes of each volume at the last tick.
    volume_owners: BTreeMap<VolumeId, (NodeId, u64)>,
    /// The recent proposals, each with the active time at which it was made.
    proposed: BTreeMap<Proposal, Duration>,
}

/// A compact form of the commands that this module proposes, for use as a map key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Proposal {
    Node(NodeId, NodeState),
    Volume(VolumeId, VolumeState),
}

impl From<Proposal> for Command {
    fn from(proposal: Proposal) -> Self {
        match proposal {
            Proposal::Node(node, state) => Self::SetNodeState { node, state },
            Proposal::Volume(volume, state) => Self::SetVolumeState { volume, state },
        }
    }
}

/// The heartbeat history of one node. All times are in active time.
#[derive(Debug, Default)]
struct NodeTracker {
    /// When this leader started to track the node.
    tracked_since: Duration,
    last_heartbeat_at: Option<Duration>,
    /// The start of the current streak: the run of heartbeats without a gap of `suspect_after`.
    streak_started_at: Duration,
    /// The number of heartbeats in the current streak.
    streak_length: u32,
    /// The start time that the node's process reports, and when this leader first received a
    /// heartbeat from that process.
    process: Option<(WallMillis, Duration)>,
    flaps: FlapHistory<NodeState>,
    volumes: BTreeMap<VolumeId, VolumeTracker>,
}

/// The reports of a node about one of its volumes.
#[derive(Debug, Default)]
struct VolumeTracker {
    /// The reported state, and since when the node has reported it in the current streak. It is
    /// `None` while the node does not serve the volume.
    reported: Option<(VolumeState, Duration)>,
    /// How long the node has sent heartbeats without serving the volume.
    unserved_for: Duration,
    /// Whether the latest heartbeat reported the volume as stalled.
    is_stalled: bool,
    flaps: FlapHistory<VolumeState>,
}

/// Tracks recent returns to `Up`, so that a flapping node or volume must be stable for longer
/// before its next return.
#[derive(Debug)]
struct FlapHistory<S> {
    last_state: Option<S>,
    returns: VecDeque<Duration>,
}

impl<S> Default for FlapHistory<S> {
    fn default() -> Self {
        Self {
            last_state: None,
            returns: VecDeque::new(),
        }
    }
}

impl<S: Copy + PartialEq> FlapHistory<S> {
    /// Records the state that the layout currently shows, and discards old returns.
    fn observe(&mut self, state: S, up: S, active_time: Duration) {
        if self
            .last_state
            .replace(state)
            .is_some_and(|previous_state| previous_state != state)
            && state == up
        {
            self.returns.push_back(active_time);
        }
        while self.returns.len() > DOUBLINGS_MAX as usize
            || self
                .returns
                .front()
                .is_some_and(|&returned_at| active_time.saturating_sub(returned_at) >= FLAP_WINDOW)
        {
            self.returns.pop_front();
        }
    }

    /// Returns `up_after`, doubled for each recent return.
    fn required_stable_time(&self, config: &HealingConfig) -> Duration {
        let doublings = u32::try_from(self.returns.len())
            .unwrap_or(DOUBLINGS_MAX)
            .min(DOUBLINGS_MAX);
        config.up_after.saturating_mul(1 << doublings)
    }
}

impl NodeTracker {
    /// Returns whether a heartbeat arrived within the last `suspect_after`.
    fn has_recent_heartbeat(&self, active_time: Duration, config: &HealingConfig) -> bool {
        self.last_heartbeat_at.is_some_and(|received_at| {
            active_time.saturating_sub(received_at) < config.suspect_after
        })
    }

    /// Returns the time since the last heartbeat, or since tracking started if there has been none.
    fn heartbeat_age(&self, active_time: Duration) -> Duration {
        active_time.saturating_sub(self.last_heartbeat_at.unwrap_or(self.tracked_since))
    }

    /// Returns the duration of the current streak, up to the last heartbeat.
    fn streak_duration(&self) -> Duration {
        self.last_heartbeat_at
            .unwrap_or_default()
            .saturating_sub(self.streak_started_at)
    }

    fn record_heartbeat(
        &mut self,
        active_time: Duration,
        heartbeat: &Heartbeat,
        config: &HealingConfig,
    ) {
        let in_streak = self.has_recent_heartbeat(active_time, config);
        let elapsed = if in_streak {
            self.heartbeat_age(active_time)
        } else {
            Duration::ZERO
        };
        if !in_streak {
            self.streak_started_at = active_time;
            self.streak_length = 0;
        }
        if self
            .process
            .is_none_or(|(started_at, _)| started_at != heartbeat.process_started_at)
        {
            self.process = Some((heartbeat.process_started_at, active_time));
        }
        self.last_heartbeat_at = Some(active_time);
        self.streak_length = self.streak_length.saturating_add(1);
        let reports: BTreeMap<VolumeId, VolumeState> = heartbeat
            .volumes
            .iter()
            .map(|report| (report.volume, report.state))
            .collect();
        for volume in reports.keys() {
            self.volumes.entry(*volume).or_default();
        }
        for (volume, tracker) in &mut self.volumes {
            tracker.is_stalled = heartbeat
                .volumes
                .iter()
                .any(|report| report.volume == *volume && report.stalled);
            // A volume that is reported as down counts as not served.
            match reports
                .get(volume)
                .copied()
                .filter(|state| *state != VolumeState::Down)
            {
                Some(state) => {
                    let since = tracker
                        .reported
                        .filter(|(reported, _)| in_streak && *reported == state)
                        .map(|(_, since)| since);
                    tracker.reported = Some((state, since.unwrap_or(active_time)));
                    tracker.unserved_for = Duration::ZERO;
                }
                None if tracker.is_stalled => tracker.reported = None,
                None => {
                    tracker.reported = None;
                    tracker.unserved_for += elapsed;
                }
            }
        }
    }

    /// Returns the state that the node should change to, if a transition is due.
    fn next_state(
        &self,
        state: NodeState,
        active_time: Duration,
        config: &HealingConfig,
    ) -> Option<NodeState> {
        let heartbeat_age = self.heartbeat_age(active_time);
        let on_timeout = match state {
            NodeState::Removed => return None,
            NodeState::Up => {
                return (heartbeat_age >= config.suspect_after).then_some(NodeState::Suspect);
            }
            NodeState::Suspect => (heartbeat_age >= config.down_after).then_some(NodeState::Down),
            NodeState::Down => (heartbeat_age >= config.lost_after).then(|| {
                pacsvault_model::sometimes!("recovery: unresponsive node declared lost");
                NodeState::Lost
            }),
            NodeState::Lost => None,
        };
        let is_stable = self.streak_length >= HEARTBEATS_MIN
            && self.streak_duration() >= self.flaps.required_stable_time(config);
        if !is_stable && !self.flaps.returns.is_empty() && self.streak_duration() >= config.up_after
        {
            pacsvault_model::sometimes!("recovery: return of a flapping node delayed");
        }
        on_timeout.or_else(|| {
            (is_stable && self.has_recent_heartbeat(active_time, config)).then_some(NodeState::Up)
        })
    }

    /// Returns the active time at which the next timeout expires if no heartbeat arrives.
    fn next_deadline(&self, state: NodeState, config: &HealingConfig) -> Option<Duration> {
        let timeout = match state {
            NodeState::Up => config.suspect_after,
            NodeState::Suspect => config.down_after,
            NodeState::Down => config.lost_after,
            NodeState::Lost | NodeState::Removed => return None,
        };
        Some(
            self.last_heartbeat_at
                .unwrap_or(self.tracked_since)
                .saturating_add(timeout),
        )
    }
}

impl VolumeTracker {
    /// Returns the state that the volume should change to, if a transition is due. The caller must
    /// ensure that the node has a recent heartbeat.
    fn next_state(
        &self,
        volume: &Volume,
        node_tracker: &NodeTracker,
        config: &HealingConfig,
    ) -> Option<VolumeState> {
        let state = volume.state;
        match (state, self.reported) {
            (VolumeState::Fenced, Some((VolumeState::Up | VolumeState::ReadOnly, _)))
                if volume.fenced_automatically =>
            {
                pacsvault_model::sometimes!("recovery: volume unfenced automatically");
                Some(VolumeState::Down)
            }
            (VolumeState::Fenced, _) => None,
            (_, Some((VolumeState::Fenced, _))) => Some(VolumeState::Fenced),
            (_, Some((reported, since))) => {
                let reported_for = node_tracker
                    .last_heartbeat_at
                    .unwrap_or_default()
                    .saturating_sub(since);
                let is_stable = node_tracker.streak_length >= HEARTBEATS_MIN
                    && reported_for >= self.flaps.required_stable_time(config);
                (reported != state && is_stable).then_some(reported)
            }
            (VolumeState::Down, None) => {
                (self.unserved_for >= config.lost_after).then_some(VolumeState::Fenced)
            }
            (VolumeState::Up | VolumeState::ReadOnly, None) => (self.is_stalled
                || self.unserved_for >= config.down_after)
                .then_some(VolumeState::Down),
        }
    }
}

impl Liveness {
    /// Creates the tracker of a node that has just become the leader. In all methods, `now` is a
    /// reading of this process's monotonic clock.
    pub fn new(config: HealingConfig, now: Duration) -> Self {
        Self {
            config,
            active_time: Duration::ZERO,
            last_now: now,
            members: None,
            heartbeats: BTreeMap::new(),
            nodes: BTreeMap::new(),
            volume_owners: BTreeMap::new(),
            proposed: BTreeMap::new(),
        }
    }

    /// Replaces the timeouts. The time that has already passed counts toward the new ones.
    pub fn set_config(&mut self, config: HealingConfig) {
        self.config = config;
    }

    /// Records a heartbeat. The leader must also pass its own heartbeats.
    pub fn record_heartbeat(&mut self, now: Duration, heartbeat: &Heartbeat) {
        self.advance(now);
        let is_accepted = match &self.members {
            Some(members) => members.get(&heartbeat.node) == Some(&heartbeat.incarnation),
            None => {
                self.heartbeats.contains_key(&heartbeat.node)
                    || self.heartbeats.len() < UNVERIFIED_SENDERS_MAX
            }
        };
        if is_accepted {
            self.heartbeats
                .insert(heartbeat.node, (now, heartbeat.clone()));
            self.nodes
                .entry(heartbeat.node)
                .or_default()
                .record_heartbeat(self.active_time, heartbeat, &self.config);
        }
    }

    /// Returns the commands to propose now. The caller need not retry them: a later tick repeats
    /// any command that the layout does not reflect.
    pub fn tick(&mut self, now: Duration, layout: &Layout) -> Vec<Command> {
        self.advance(now);
        self.sync_with_layout(layout);
        let repropose_after = REPROPOSE_AFTER.min(self.config.suspect_after);
        self.proposed.retain(|_, proposed_at| {
            self.active_time.saturating_sub(*proposed_at) < repropose_after
        });
        let nodes = layout.nodes.values().filter_map(|node| {
            let state =
                self.nodes
                    .get(&node.id)?
                    .next_state(node.state, self.active_time, &self.config)?;
            Some(Proposal::Node(node.id, state))
        });
        let volumes = layout.volumes.values().filter_map(|volume| {
            let node_tracker = self.nodes.get(&volume.node).filter(|node_tracker| {
                node_tracker.has_recent_heartbeat(self.active_time, &self.config)
            })?;
            let state = node_tracker.volumes.get(&volume.id)?.next_state(
                volume,
                node_tracker,
                &self.config,
            )?;
            Some(Proposal::Volume(volume.id, state))
        });
        let due: Vec<Proposal> = nodes
            .chain(volumes)
            .filter(|proposal| !self.proposed.contains_key(proposal))
            .collect();
        self.proposed
            .extend(due.iter().map(|proposal| (*proposal, self.active_time)));
        due.into_iter().map(Command::from).collect()
    }

    /// Returns the time since the last heartbeat of each member that has no recent heartbeat. If
    /// this leader has never received one from a member, the time counts from when tracking
    /// started.
    pub fn heartbeat_ages(&self, now: Duration, layout: &Layout) -> BTreeMap<NodeId, Duration> {
        let active_time = self.active_time_at(now);
        let heartbeat_age = |node: &Node| match self.nodes.get(&node.id) {
            Some(node_tracker) if node_tracker.has_recent_heartbeat(active_time, &self.config) => {
                None
            }
            Some(node_tracker) => Some((node.id, node_tracker.heartbeat_age(active_time))),
            None => Some((node.id, Duration::ZERO)),
        };
        layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed)
            .filter_map(heartbeat_age)
            .collect()
    }

    /// Returns whether `node` has restarted: it has a recent heartbeat, and for at least `up_after`
    /// its heartbeats have come from a process other than the one that started at `previous_start`.
    pub fn has_restarted(&self, node: NodeId, previous_start: WallMillis) -> bool {
        let node_tracker = self.nodes.get(&node).filter(|node_tracker| {
            node_tracker.has_recent_heartbeat(self.active_time, &self.config)
        });
        node_tracker
            .and_then(|node_tracker| node_tracker.process)
            .is_some_and(|(started_at, since)| {
                started_at != previous_start
                    && self.active_time.saturating_sub(since) >= self.config.up_after
            })
    }

    /// Returns the most recently reported space usage of each volume, regardless of the age of the
    /// report. Only volumes in the layout of the last tick are included. Returns `None` before the
    /// first tick.
    pub fn spaces(&self) -> Option<BTreeMap<VolumeId, VolumeSpace>> {
        self.members.as_ref()?;
        let reports = self.heartbeats.values().flat_map(|(_, heartbeat)| {
            heartbeat
                .volumes
                .iter()
                .map(|report| (heartbeat.node, report))
        });
        let to_space = |(node, report): (NodeId, &ServedVolume)| {
            let (_, capacity_bytes) = *self
                .volume_owners
                .get(&report.volume)
                .filter(|(owner, _)| *owner == node)?;
            // The disk may have more free space than the volume's capacity allows it to use.
            let free_bytes = report
                .free_bytes
                .min(capacity_bytes.saturating_sub(report.used_bytes));
            Some((
                report.volume,
                VolumeSpace {
                    capacity_bytes,
                    used_bytes: report.used_bytes,
                    free_bytes,
                },
            ))
        };
        Some(reports.filter_map(to_space).collect())
    }

    /// Returns the last heartbeat of each member, with the value of `now` at which it arrived.
    pub fn last_heartbeats(&self) -> &BTreeMap<NodeId, (Duration, Heartbeat)> {
        &self.heartbeats
    }

    /// Returns the time of the next tick, which is at most half a heartbeat interval after `now`.
    pub fn next_wakeup(&self, now: Duration, layout: &Layout) -> Duration {
        let active_time = self.active_time_at(now);
        let deadlines = layout.nodes.values().filter_map(|node| {
            self.nodes
                .get(&node.id)?
                .next_deadline(node.state, &self.config)
        });
        let next_deadline_in = deadlines
            .filter(|deadline| *deadline > active_time)
            .min()
            .map_or(Duration::MAX, |deadline| deadline - active_time);
        now + next_deadline_in.clamp(
            WAKEUP_MIN,
            (self.config.heartbeat_interval / 2).max(WAKEUP_MIN),
        )
    }

    fn active_time_at(&self, now: Duration) -> Duration {
        self.active_time
            + now
                .saturating_sub(self.last_now)
                .min(self.config.heartbeat_interval)
    }

    fn advance(&mut self, now: Duration) {
        self.active_time = self.active_time_at(now);
        self.last_now = self.last_now.max(now);
    }

    /// Updates the tracked nodes and volumes to match `layout`, and discards the state of all
    /// others.
    fn sync_with_layout(&mut self, layout: &Layout) {
        let active_time = self.active_time;
        let members = layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed);
        let members: BTreeMap<NodeId, Incarnation> =
            members.map(|node| (node.id, node.incarnation)).collect();
        let is_stale = |node: &NodeId, heartbeat: &Heartbeat| {
            members.get(node) != Some(&heartbeat.incarnation)
        };
        let stale: Vec<NodeId> = self
            .heartbeats
            .iter()
            .filter(|(node, (_, heartbeat))| is_stale(node, heartbeat))
            .map(|(node, _)| *node)
            .collect();
        for node in stale {
            self.heartbeats.remove(&node);
            self.nodes.remove(&node);
        }
        self.nodes.retain(|node, _| members.contains_key(node));
        // Nodes that are members at the first tick count as tracked since this node became the
        // leader. Nodes that join later are tracked from now.
        let tracked_since = if self.members.is_some() {
            active_time
        } else {
            Duration::ZERO
        };
        for node in members.keys() {
            let node_tracker = self.nodes.entry(*node).or_insert_with(|| NodeTracker {
                tracked_since,
                ..NodeTracker::default()
            });
            if let Some(record) = layout.nodes.get(node) {
                node_tracker
                    .flaps
                    .observe(record.state, NodeState::Up, active_time);
            }
            node_tracker.volumes.retain(|id, _| {
                layout
                    .volumes
                    .get(id)
                    .is_some_and(|volume| volume.node == *node)
            });
        }
        for Volume {
            id, node, state, ..
        } in layout.volumes.values()
        {
            if let Some(node_tracker) = self.nodes.get_mut(node) {
                let tracker = node_tracker.volumes.entry(*id).or_default();
                if *state != VolumeState::Fenced
                    && tracker.flaps.last_state == Some(VolumeState::Fenced)
                {
                    tracker.reported = None;
                    tracker.unserved_for = Duration::ZERO;
                }
                tracker.flaps.observe(*state, VolumeState::Up, active_time);
            }
        }
        let owner = |volume: &Volume| (volume.id, (volume.node, volume.capacity_bytes));
        self.volume_owners = layout.volumes.values().map(owner).collect();
        self.members = Some(members);
    }
}

#[cfg(test)]
#[path = "liveness_tests.rs"]
mod tests;
