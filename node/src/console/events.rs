//! The console's list of recent events, derived by comparing successive snapshots of the layout,
//! the leader, the cluster health and this node's warnings.
//!
//! # Invariants
//!
//! - The list contains only changes that this node observed. It is empty after a restart, and it
//!   misses a change that is reverted between two snapshots.
//! - At most [`EVENTS_MAX`] events are kept.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex, PoisonError},
};

use pacsvault_model::{
    health::{RedundancyMargin, report::Health},
    ids::{NodeId, SiteName, VolumeId, WallMillis},
    layout::{Layout, NodeState, VolumeState},
    text::size_text,
};
use pacsvault_ports::peer::{ErrorCode, Warning};
use pacsvault_view::text::{count_text, time_text, volume_name};
use serde_json::{Value, json};

/// The maximum number of events kept. Each takes a few hundred bytes.
pub const EVENTS_MAX: usize = 500;

/// The severity with which the console displays an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// The state of the cluster got worse.
    Warning,
    /// The state of the cluster improved.
    Ok,
    /// The change is neutral.
    Info,
}

/// One observed change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub severity: Severity,
    pub text: String,
}

fn event(severity: Severity, text: impl Into<String>) -> Event {
    Event {
        severity,
        text: text.into(),
    }
}

/// The result of one poll. A field is `None` if it was not polled or was unavailable, in which case
/// its previous value is retained.
#[derive(Debug, Clone, Default)]
pub struct ClusterSnapshot {
    /// The layout in this node's replica.
    pub layout: Option<Arc<Layout>>,
    /// The current leader. `Some(None)` means that there is no leader.
    pub leader: Option<Option<NodeId>>,
    pub voters: Option<Vec<NodeId>>,
    /// The cluster health, as reported by the leader.
    pub health: Option<Health>,
    /// This node's active warnings.
    pub warnings: Option<Vec<Warning>>,
}

/// The most recent events since this node started.
pub struct EventLog {
    since: WallMillis,
    state: Mutex<EventLogState>,
}

#[derive(Default)]
struct EventLogState {
    events: VecDeque<(WallMillis, Event)>,
    last_snapshot: ClusterSnapshot,
}

impl EventLog {
    pub fn new(since: WallMillis) -> Self {
        Self {
            since,
            state: Mutex::default(),
        }
    }

    /// Records an event for each difference between `snapshot` and the previous snapshot.
    pub fn record(&self, now: WallMillis, snapshot: ClusterSnapshot) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let last = std::mem::take(&mut state.last_snapshot);
        let merged = ClusterSnapshot {
            layout: snapshot.layout.or_else(|| last.layout.clone()),
            leader: snapshot.leader.or(last.leader),
            voters: snapshot.voters.or_else(|| last.voters.clone()),
            health: snapshot.health.or_else(|| last.health.clone()),
            warnings: snapshot.warnings.or_else(|| last.warnings.clone()),
        };
        state.events.extend(
            changes(&last, &merged)
                .into_iter()
                .map(|event| (now, event)),
        );
        let excess = state.events.len().saturating_sub(EVENTS_MAX);
        state.events.drain(..excess);
        state.last_snapshot = merged;
    }

    /// Returns the events as JSON, newest first.
    pub fn to_json(&self) -> Value {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let row = |(at, event): &(WallMillis, Event)| {
            let severity = match event.severity {
                Severity::Warning => "warning",
                Severity::Ok => "ok",
                Severity::Info => "info",
            };
            json!({"time": time_text(at.0), "severity": severity, "text": event.text})
        };
        json!({"since": time_text(self.since.0), "events": state.events.iter().rev().map(row).collect::<Vec<_>>()})
    }
}

/// Returns the changes between two snapshots, with causes before their effects. The first
/// observation of a value is not a change.
fn changes(before: &ClusterSnapshot, after: &ClusterSnapshot) -> Vec<Event> {
    let mut events = Vec::new();
    let layout = after.layout.as_deref();
    if let (Some(old), Some(new)) = (&before.layout, &after.layout)
        && old.version != new.version
    {
        diff_sites(old, new, &mut events);
        diff_nodes(old, new, &mut events);
        diff_volumes(old, new, &mut events);
        diff_settings(old, new, &mut events);
    }
    let name_of =
        |node: NodeId| layout.map_or_else(|| node.to_string(), |layout| layout.name_of(node));
    if let (Some(old), Some(new)) = (before.leader, after.leader)
        && old != new
    {
        events.push(match new {
            Some(node) => event(
                Severity::Ok,
                format!("Node {} is now the leader.", name_of(node)),
            ),
            None => event(
                Severity::Warning,
                "There is no leader. Writes are blocked until one is elected.",
            ),
        });
    }
    if let (Some(old), Some(new)) = (&before.voters, &after.voters) {
        let difference = |left: &[NodeId], right: &[NodeId]| -> Vec<NodeId> {
            left.iter()
                .filter(|node| !right.contains(node))
                .copied()
                .collect()
        };
        events.extend(difference(new, old).into_iter().map(|node| {
            event(
                Severity::Info,
                format!("Node {} became a voter.", name_of(node)),
            )
        }));
        events.extend(difference(old, new).into_iter().map(|node| {
            event(
                Severity::Info,
                format!("Node {} is no longer a voter.", name_of(node)),
            )
        }));
    }
    if let (Some(old), Some(new)) = (&before.health, &after.health) {
        diff_health(old, new, &mut events);
    }
    if let (Some(old), Some(new)) = (&before.warnings, &after.warnings) {
        diff_warnings(old, new, &mut events);
    }
    events
}

/// Returns the sites whose storage nodes are all down or lost.
fn down_sites(layout: &Layout) -> BTreeSet<&SiteName> {
    let mut sites: BTreeMap<&SiteName, bool> = BTreeMap::new();
    for node in layout
        .nodes
        .values()
        .filter(|node| node.roles.storage && node.state != NodeState::Removed)
    {
        *sites.entry(&node.site).or_insert(true) &=
            matches!(node.state, NodeState::Down | NodeState::Lost);
    }
    sites
        .into_iter()
        .filter(|(_, is_down)| *is_down)
        .map(|(site, _)| site)
        .collect()
}

fn diff_sites(old: &Layout, new: &Layout, events: &mut Vec<Event>) {
    let down_before = down_sites(old);
    let down_now = down_sites(new);
    events.extend(down_now.difference(&down_before).map(|site| {
        event(
            Severity::Warning,
            format!("All storage nodes in site {site} are down."),
        )
    }));
    events.extend(
        down_before
            .difference(&down_now)
            .map(|site| event(Severity::Ok, format!("Site {site} is back."))),
    );
}

fn diff_nodes(old: &Layout, new: &Layout, events: &mut Vec<Event>) {
    for node in new.nodes.values() {
        let name = &node.name;
        let Some(previous) = old.nodes.get(&node.id) else {
            events.push(event(
                Severity::Ok,
                format!("Node {name} joined the cluster in site {}.", node.site),
            ));
            continue;
        };
        if previous.state != node.state {
            events.push(match node.state {
                NodeState::Up => event(Severity::Ok, format!("Node {name} is up again.")),
                NodeState::Suspect => event(
                    Severity::Warning,
                    format!(
                        "Node {name} is suspect: it missed heartbeats and receives no new shards."
                    ),
                ),
                NodeState::Down => event(
                    Severity::Warning,
                    format!("Node {name} is down. Its shards are unavailable until it comes back."),
                ),
                NodeState::Lost => event(
                    Severity::Warning,
                    format!("Node {name} is lost. Its shards will be rebuilt on other nodes."),
                ),
                NodeState::Removed => event(
                    Severity::Info,
                    format!("Node {name} was removed from the cluster."),
                ),
            });
        }
        if previous.draining != node.draining && node.state != NodeState::Removed {
            let text = if node.draining {
                "is draining"
            } else {
                "is no longer draining"
            };
            events.push(event(Severity::Info, format!("Node {name} {text}.")));
        }
        if previous.version != node.version {
            events.push(event(
                Severity::Info,
                format!("Node {name} now supports cluster version {}.", node.version),
            ));
        }
    }
}

fn diff_volumes(old: &Layout, new: &Layout, events: &mut Vec<Event>) {
    let name_of = |volume: VolumeId| format!("Volume {}", volume_name(new, volume));
    for volume in new.volumes.values() {
        let Some(previous) = old.volumes.get(&volume.id) else {
            // The volumes of a newly joined node are covered by the node's event.
            if old.nodes.contains_key(&volume.node) {
                events.push(event(
                    Severity::Ok,
                    format!("{} was added.", name_of(volume.id)),
                ));
            }
            continue;
        };
        if previous.state != volume.state {
            let (severity, text) = match volume.state {
                VolumeState::Up => (Severity::Ok, "is up again and accepts writes"),
                VolumeState::ReadOnly if new.is_object_store(volume.id) => (
                    Severity::Warning,
                    "is read-only because its bucket is nearly full or rejects uploads",
                ),
                VolumeState::ReadOnly => (Severity::Info, "is read-only because it is nearly full"),
                VolumeState::Down => (
                    Severity::Warning,
                    "is down although its node is up. Its shards are unavailable",
                ),
                VolumeState::Fenced => (
                    Severity::Warning,
                    "was fenced. Its shards will be rebuilt on other volumes",
                ),
            };
            events.push(event(severity, format!("{} {text}.", name_of(volume.id))));
        }
        if previous.draining != volume.draining {
            let text = if volume.draining {
                "is draining"
            } else {
                "is no longer draining"
            };
            events.push(event(
                Severity::Info,
                format!("{} {text}.", name_of(volume.id)),
            ));
        }
    }
}

fn diff_settings(old: &Layout, new: &Layout, events: &mut Vec<Event>) {
    if old.cluster_version != new.cluster_version {
        events.push(event(
            Severity::Ok,
            format!("Cluster version {} is now active.", new.cluster_version),
        ));
    }
    for profile in new
        .profiles
        .values()
        .filter(|profile| old.profiles.get(&profile.name) != Some(*profile))
    {
        let text = format!(
            "Profile {} now uses erasure code {}.",
            profile.name, profile.code
        );
        events.push(event(
            Severity::Info,
            format!("{text} Durability target: {}.", profile.durability_target),
        ));
    }
    if old.default_profile != new.default_profile {
        events.push(event(
            Severity::Info,
            format!("The default profile is now {}.", new.default_profile),
        ));
    }
}

fn diff_health(old: &Health, new: &Health, events: &mut Vec<Event>) {
    let degraded_before = old.below_target;
    let degraded_now = new.below_target;
    if degraded_before.stripes == 0 && degraded_now.stripes > 0 {
        let text = format!(
            "{} in {}",
            size_text(degraded_now.content_bytes),
            count_text(degraded_now.stripes, "stripe")
        );
        events.push(event(
            Severity::Warning,
            format!("{text} fell below the durability target."),
        ));
    }
    if degraded_before.stripes > 0 && degraded_now.stripes == 0 && new.lowest_margin.is_some() {
        events.push(event(
            Severity::Ok,
            "All data meets its durability target again.",
        ));
    }
    if new.lowest_margin < old.lowest_margin || old.lowest_margin.is_none() {
        match new.lowest_margin {
            Some(RedundancyMargin::Unreadable) => {
                events.push(event(
                    Severity::Warning,
                    "Some data is unreadable because too few shards are available.",
                ));
            }
            Some(RedundancyMargin::Tolerates(0)) => {
                events.push(event(
                    Severity::Warning,
                    "Some data cannot tolerate another node failure.",
                ));
            }
            Some(RedundancyMargin::Tolerates(_)) | None => {}
        }
    }
    let is_repairing = |health: &Health| {
        health.in_progress > 0 || health.pending.values().any(|totals| totals.stripes > 0)
    };
    // The counters are local to the leader, so values from different leaders cannot be compared.
    let increase = |counter: fn(&Health) -> u64| {
        if old.leader == new.leader {
            counter(new).saturating_sub(counter(old))
        } else {
            0
        }
    };
    match (
        is_repairing(old),
        is_repairing(new),
        increase(|health| health.done_stripes),
    ) {
        (false, true, _) => {
            let pending_bytes: u64 = new.pending.values().map(|totals| totals.shard_bytes).sum();
            events.push(event(
                Severity::Info,
                format!(
                    "Repair or rebalancing started: {} to write.",
                    size_text(pending_bytes)
                ),
            ));
        }
        (true, false, _) => events.push(event(Severity::Ok, "Repair and rebalancing finished.")),
        (false, false, stripes) if stripes > 0 => {
            let bytes = size_text(increase(|health| health.done_bytes));
            let text = format!(
                "Repaired or moved {} ({bytes} written).",
                count_text(stripes, "stripe")
            );
            events.push(event(Severity::Ok, text));
        }
        _ => {}
    }
    if new.quarantined_total > old.quarantined_total {
        let quarantined = count_text(new.quarantined_total - old.quarantined_total, "stripe");
        events.push(event(
            Severity::Warning,
            format!("Quarantined {quarantined}: too few intact shards are available."),
        ));
    }
}

/// Compares warnings by code, because their text can change between polls.
fn diff_warnings(old: &[Warning], new: &[Warning], events: &mut Vec<Event>) {
    let lacks =
        |warnings: &[Warning], code: ErrorCode| warnings.iter().all(|warning| warning.code != code);
    let raised = new.iter().filter(|warning| lacks(old, warning.code));
    events.extend(raised.map(|warning| {
        event(
            Severity::Warning,
            format!("Warning: {} [{}]", warning.message, warning.code),
        )
    }));
    let resolved: BTreeSet<ErrorCode> = old
        .iter()
        .map(|warning| warning.code)
        .filter(|code| lacks(new, *code))
        .collect();
    events.extend(
        resolved
            .into_iter()
            .map(|code| event(Severity::Ok, format!("Warning {code} is resolved."))),
    );
}

#[cfg(test)]
pub(super) mod tests {
    use pacsvault_model::{
        health::{Cause, StripeTotals},
        ids::{ClusterId, Incarnation, LayoutVersion},
        layout::{Node, Roles, Volume},
    };

    use super::*;

    /// Returns a layout with node a1 in site a and nodes b1 and b2 in site b, in the given states.
    /// Node a1 has one volume.
    pub fn layout(states: [NodeState; 3]) -> Layout {
        let node = |id: u64, name: &str, site: &str, state| Node {
            id: NodeId(id),
            name: name.parse().expect("the name is valid"),
            site: site.parse().expect("the name is valid"),
            address: format!("10.0.0.{id}:7400"),
            roles: Roles {
                storage: true,
                voter: true,
                object_store: false,
            },
            state,
            incarnation: Incarnation([1; 16]),
            version: 1,
            draining: false,
        };
        let nodes = [
            node(1, "a1", "a", states[0]),
            node(2, "b1", "b", states[1]),
            node(3, "b2", "b", states[2]),
        ];
        let volume = Volume {
            id: VolumeId([0xab; 16]),
            node: NodeId(1),
            capacity_bytes: 1 << 30,
            state: VolumeState::Up,
            draining: false,
        };
        Layout {
            cluster: ClusterId([5; 16]),
            version: LayoutVersion(1),
            cluster_version: 1,
            nodes: nodes.into_iter().map(|node| (node.id, node)).collect(),
            volumes: [(volume.id, volume)].into(),
            default_profile: "standard".parse().expect("the name is valid"),
            profiles: BTreeMap::new(),
        }
    }

    fn event_texts(before: &ClusterSnapshot, after: &ClusterSnapshot) -> Vec<String> {
        changes(before, after)
            .into_iter()
            .map(|event| event.text)
            .collect()
    }

    fn snapshot_of(layout: Layout) -> ClusterSnapshot {
        ClusterSnapshot {
            layout: Some(Arc::new(layout)),
            leader: Some(Some(NodeId(2))),
            ..ClusterSnapshot::default()
        }
    }

    #[test]
    fn site_outage_produces_site_node_and_leader_events() {
        let up = snapshot_of(layout([NodeState::Up; 3]));
        let mut outage = layout([NodeState::Up, NodeState::Down, NodeState::Down]);
        outage.version = LayoutVersion(2);
        let outage = ClusterSnapshot {
            leader: Some(Some(NodeId(1))),
            ..snapshot_of(outage)
        };
        let messages = event_texts(&up, &outage);
        assert_eq!(messages[0], "All storage nodes in site b are down.");
        assert!(
            messages[1].starts_with("Node b1 is down. ")
                && messages[2].starts_with("Node b2 is down. "),
            "{messages:?}"
        );
        assert_eq!(messages[3], "Node a1 is now the leader.");
        assert!(event_texts(&outage, &outage).is_empty());
        assert!(
            event_texts(&ClusterSnapshot::default(), &outage).is_empty(),
            "the first snapshot is not a change"
        );
    }

    #[test]
    fn health_events_are_emitted_only_on_transitions() {
        let totals = StripeTotals {
            stripes: 2,
            content_bytes: 2 << 20,
            shard_bytes: 1 << 20,
        };
        let healthy = Health {
            lowest_margin: Some(RedundancyMargin::Tolerates(1)),
            ..Health::default()
        };
        let degraded = Health {
            lowest_margin: Some(RedundancyMargin::Tolerates(0)),
            below_target: totals,
            pending: [(Cause::Repair, totals)].into(),
            ..Health::default()
        };
        let snapshot = |health: &Health| ClusterSnapshot {
            health: Some(health.clone()),
            ..ClusterSnapshot::default()
        };
        let messages = event_texts(&snapshot(&healthy), &snapshot(&degraded));
        assert_eq!(messages.len(), 3, "{messages:?}");
        assert!(
            messages[0].starts_with("2.0 MiB in 2 stripes fell below")
                && messages[2].contains("1.0 MiB to write")
        );
        assert!(event_texts(&snapshot(&degraded), &snapshot(&degraded)).is_empty());
        assert_eq!(
            event_texts(&snapshot(&degraded), &snapshot(&healthy)),
            [
                "All data meets its durability target again.",
                "Repair and rebalancing finished."
            ]
        );
    }

    #[test]
    fn unavailable_values_retain_their_last_known_state() {
        let events = EventLog::new(WallMillis(0));
        events.record(WallMillis(1_000), snapshot_of(layout([NodeState::Up; 3])));
        events.record(WallMillis(2_000), ClusterSnapshot::default());
        events.record(
            WallMillis(3_000),
            ClusterSnapshot {
                leader: Some(None),
                ..ClusterSnapshot::default()
            },
        );
        let value = events.to_json();
        assert_eq!(
            (&value["since"], &value["events"][1]),
            (&json!("1970-01-01T00:00:00Z"), &Value::Null)
        );
        assert_eq!(
            (&value["events"][0]["severity"], &value["events"][0]["time"]),
            (&json!("warning"), &json!("1970-01-01T00:00:03Z"))
        );
    }

    #[test]
    fn event_log_is_bounded() {
        let events = EventLog::new(WallMillis(0));
        for round in 0..=2 * EVENTS_MAX as u64 {
            let leader = Some((round % 2 == 0).then_some(NodeId(1)));
            events.record(
                WallMillis(round),
                ClusterSnapshot {
                    leader,
                    ..ClusterSnapshot::default()
                },
            );
        }
        assert_eq!(
            events.to_json()["events"].as_array().map(Vec::len),
            Some(EVENTS_MAX)
        );
    }
}
