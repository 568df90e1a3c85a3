//! What changed lately, in plain words: differences between two looks at the layout, the leader and the health.
//!
//! **Invariants.** Nothing is told that this node did not see. It begins with nothing at each start; what came and went between two
//! looks is missing. At most [`EVENTS_MAX`] are kept.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Arc, Mutex, PoisonError},
};

use pacsvault_model::{
    health::{Tier, report::Health},
    ids::{NodeId, SiteName, VolumeId, WallMillis},
    layout::{Layout, NodeState, VolumeState},
    text::size_text,
};
use pacsvault_ports::peer::{ErrorCode, Warning};
use pacsvault_view::text::{counted, time_text, volume_name};
use serde_json::{Value, json};

/// Events kept: some hundred bytes each.
pub const EVENTS_MAX: usize = 500;

/// How an event is to be taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Weight {
    /// Something is worse than before.
    Bad,
    /// Something is better than before.
    Good,
    /// Neither.
    Plain,
}

/// One change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// How to take it.
    pub weight: Weight,
    /// What happened.
    pub text: String,
}

fn event(weight: Weight, text: impl Into<String>) -> Event {
    Event { weight, text: text.into() }
}

/// One look. What nobody could tell keeps what was known before.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    /// The layout, as this node has it.
    pub layout: Option<Arc<Layout>>,
    /// Who leads; `None` inside: nobody.
    pub leader: Option<Option<NodeId>>,
    /// Who votes.
    pub voters: Option<Vec<NodeId>>,
    /// What the leader tells.
    pub health: Option<Health>,
    /// What this node asks for.
    pub warnings: Option<Vec<Warning>>,
}

/// Everything seen since this node started.
pub struct Events {
    since: WallMillis,
    kept: Mutex<Kept>,
}

#[derive(Default)]
struct Kept {
    events: VecDeque<(WallMillis, Event)>,
    last: Seen,
}

impl Events {
    /// Nothing yet.
    pub fn new(since: WallMillis) -> Self {
        Self { since, kept: Mutex::default() }
    }

    /// Notes what differs from the look before.
    pub fn note(&self, now: WallMillis, seen: Seen) {
        let mut kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let last = std::mem::take(&mut kept.last);
        let merged = Seen {
            layout: seen.layout.or_else(|| last.layout.clone()),
            leader: seen.leader.or(last.leader),
            voters: seen.voters.or_else(|| last.voters.clone()),
            health: seen.health.or_else(|| last.health.clone()),
            warnings: seen.warnings.or_else(|| last.warnings.clone()),
        };
        kept.events.extend(changes(&last, &merged).into_iter().map(|event| (now, event)));
        let surplus = kept.events.len().saturating_sub(EVENTS_MAX);
        kept.events.drain(..surplus);
        kept.last = merged;
    }

    /// Newest first.
    pub fn value(&self) -> Value {
        let kept = self.kept.lock().unwrap_or_else(PoisonError::into_inner);
        let row = |(at, event): &(WallMillis, Event)| {
            let weight = match event.weight {
                Weight::Bad => "warning",
                Weight::Good => "ok",
                Weight::Plain => "info",
            };
            json!({"time": time_text(at.0), "severity": weight, "text": event.text})
        };
        json!({"since": time_text(self.since.0), "events": kept.events.iter().rev().map(row).collect::<Vec<_>>()})
    }
}

/// In the order in which they explain each other. The first look at something is no change.
fn changes(before: &Seen, after: &Seen) -> Vec<Event> {
    let mut events = Vec::new();
    let layout = after.layout.as_deref();
    if let (Some(old), Some(new)) = (&before.layout, &after.layout)
        && old.version != new.version
    {
        of_sites(old, new, &mut events);
        of_nodes(old, new, &mut events);
        of_volumes(old, new, &mut events);
        of_rules(old, new, &mut events);
    }
    let name = |node: NodeId| layout.map_or_else(|| node.to_string(), |layout| layout.name_of(node));
    if let (Some(old), Some(new)) = (before.leader, after.leader)
        && old != new
    {
        events.push(match new {
            Some(node) => event(Weight::Good, format!("Node {} is now the leader.", name(node))),
            None => event(Weight::Bad, "There is no leader. Writes are blocked until one is elected."),
        });
    }
    if let (Some(old), Some(new)) = (&before.voters, &after.voters) {
        let only = |these: &[NodeId], those: &[NodeId]| -> Vec<NodeId> {
            these.iter().filter(|node| !those.contains(node)).copied().collect()
        };
        events.extend(
            only(new, old).into_iter().map(|it| event(Weight::Plain, format!("Node {} became a voter.", name(it)))),
        );
        events.extend(
            only(old, new)
                .into_iter()
                .map(|it| event(Weight::Plain, format!("Node {} is no longer a voter.", name(it)))),
        );
    }
    if let (Some(old), Some(new)) = (&before.health, &after.health) {
        of_health(old, new, &mut events);
    }
    if let (Some(old), Some(new)) = (&before.warnings, &after.warnings) {
        of_warnings(old, new, &mut events);
    }
    events
}

/// Sites whose storage nodes are all down or lost.
fn away(layout: &Layout) -> BTreeSet<&SiteName> {
    let mut sites: BTreeMap<&SiteName, bool> = BTreeMap::new();
    for node in layout.nodes.values().filter(|node| node.roles.storage && node.state != NodeState::Removed) {
        *sites.entry(&node.site).or_insert(true) &= matches!(node.state, NodeState::Down | NodeState::Lost);
    }
    sites.into_iter().filter(|(_, away)| *away).map(|(site, _)| site).collect()
}

fn of_sites(old: &Layout, new: &Layout, events: &mut Vec<Event>) {
    let (were, are) = (away(old), away(new));
    events.extend(
        are.difference(&were).map(|site| event(Weight::Bad, format!("All storage nodes in site {site} are down."))),
    );
    events.extend(were.difference(&are).map(|site| event(Weight::Good, format!("Site {site} is back."))));
}

fn of_nodes(old: &Layout, new: &Layout, events: &mut Vec<Event>) {
    for node in new.nodes.values() {
        let name = &node.name;
        let Some(was) = old.nodes.get(&node.id) else {
            events.push(event(Weight::Good, format!("Node {name} joined the cluster in site {}.", node.site)));
            continue;
        };
        if was.state != node.state {
            events.push(match node.state {
                NodeState::Up => event(Weight::Good, format!("Node {name} is up again.")),
                NodeState::Suspect => event(
                    Weight::Bad,
                    format!("Node {name} is suspect: it missed heartbeats and receives no new shards."),
                ),
                NodeState::Down => {
                    event(Weight::Bad, format!("Node {name} is down. Its shards are unavailable until it comes back."))
                }
                NodeState::Lost => {
                    event(Weight::Bad, format!("Node {name} is lost. Its shards will be rebuilt on other nodes."))
                }
                NodeState::Removed => event(Weight::Plain, format!("Node {name} was removed from the cluster.")),
            });
        }
        if was.draining != node.draining && node.state != NodeState::Removed {
            let what = if node.draining { "is draining" } else { "is no longer draining" };
            events.push(event(Weight::Plain, format!("Node {name} {what}.")));
        }
        if was.version != node.version {
            events.push(event(Weight::Plain, format!("Node {name} now supports cluster version {}.", node.version)));
        }
    }
}

fn of_volumes(old: &Layout, new: &Layout, events: &mut Vec<Event>) {
    let name = |volume: VolumeId| format!("Volume {}", volume_name(new, volume));
    for volume in new.volumes.values() {
        let Some(was) = old.volumes.get(&volume.id) else {
            // Those of a node that joined with them go without saying.
            if old.nodes.contains_key(&volume.node) {
                events.push(event(Weight::Good, format!("{} was added.", name(volume.id))));
            }
            continue;
        };
        if was.state != volume.state {
            let (weight, what) = match volume.state {
                VolumeState::Up => (Weight::Good, "is up again and accepts writes"),
                VolumeState::ReadOnly => (Weight::Plain, "is read-only because it is nearly full"),
                VolumeState::Away => (Weight::Bad, "is down although its node is up. Its shards are unavailable"),
                VolumeState::Fenced => (Weight::Bad, "was fenced. Its shards will be rebuilt on other volumes"),
            };
            events.push(event(weight, format!("{} {what}.", name(volume.id))));
        }
        if was.draining != volume.draining {
            let what = if volume.draining { "is draining" } else { "is no longer draining" };
            events.push(event(Weight::Plain, format!("{} {what}.", name(volume.id))));
        }
    }
}

fn of_rules(old: &Layout, new: &Layout, events: &mut Vec<Event>) {
    if old.format != new.format {
        events.push(event(Weight::Good, format!("Cluster version {} is now active.", new.format)));
    }
    for profile in new.profiles.values().filter(|profile| old.profiles.get(&profile.name) != Some(*profile)) {
        let what = format!("Profile {} now uses erasure code {}.", profile.name, profile.code);
        events.push(event(Weight::Plain, format!("{what} Durability target: {}.", profile.durability_target)));
    }
    if old.default_profile != new.default_profile {
        events.push(event(Weight::Plain, format!("The default profile is now {}.", new.default_profile)));
    }
}

fn of_health(old: &Health, new: &Health, events: &mut Vec<Event>) {
    let (below_old, below) = (old.below_contract, new.below_contract);
    if below_old.stripes == 0 && below.stripes > 0 {
        let what = format!("{} in {}", size_text(below.content_bytes), counted(below.stripes, "stripe"));
        events.push(event(Weight::Bad, format!("{what} fell below the durability target.")));
    }
    if below_old.stripes > 0 && below.stripes == 0 && new.worst.is_some() {
        events.push(event(Weight::Good, "All data meets its durability target again."));
    }
    if new.worst < old.worst || old.worst.is_none() {
        match new.worst {
            Some(Tier::Unreadable) => {
                events.push(event(Weight::Bad, "Some data is unreadable because too few shards are available."));
            }
            Some(Tier::Distance(0)) => {
                events.push(event(Weight::Bad, "Some data cannot tolerate another node failure."));
            }
            Some(Tier::Distance(_)) | None => {}
        }
    }
    let busy = |health: &Health| health.in_progress > 0 || health.waiting.values().any(|sums| sums.stripes > 0);
    // Counters are the leader's own: another one begins anew.
    let done =
        |part: fn(&Health) -> u64| if old.leader == new.leader { part(new).saturating_sub(part(old)) } else { 0 };
    match (busy(old), busy(new), done(|health| health.done_stripes)) {
        (false, true, _) => {
            let waits: u64 = new.waiting.values().map(|sums| sums.shard_bytes).sum();
            events.push(event(Weight::Plain, format!("Repair or rebalancing started: {} to write.", size_text(waits))));
        }
        (true, false, _) => events.push(event(Weight::Good, "Repair and rebalancing finished.")),
        (false, false, stripes) if stripes > 0 => {
            let bytes = size_text(done(|health| health.done_bytes));
            let what = format!("Repaired or moved {} ({bytes} written).", counted(stripes, "stripe"));
            events.push(event(Weight::Good, what));
        }
        _ => {}
    }
    if new.quarantined_total > old.quarantined_total {
        let more = counted(new.quarantined_total - old.quarantined_total, "stripe");
        events.push(event(Weight::Bad, format!("Quarantined {more}: too few intact shards are available.")));
    }
}

/// By code: the words of a warning may change with every look.
fn of_warnings(old: &[Warning], new: &[Warning], events: &mut Vec<Event>) {
    let lacks = |warnings: &[Warning], code: ErrorCode| warnings.iter().all(|warning| warning.code != code);
    let fresh = new.iter().filter(|warning| lacks(old, warning.code));
    events.extend(fresh.map(|warning| event(Weight::Bad, format!("Warning: {} [{}]", warning.message, warning.code))));
    let over: BTreeSet<ErrorCode> = old.iter().map(|it| it.code).filter(|code| lacks(new, *code)).collect();
    events.extend(over.into_iter().map(|code| event(Weight::Good, format!("Warning {code} is resolved."))));
}

#[cfg(test)]
pub(super) mod tests {
    use pacsvault_model::{
        health::{Cause, Sums},
        ids::{ClusterId, Incarnation, LayoutVersion},
        layout::{Node, Roles, Volume},
    };

    use super::*;

    /// Nodes a1, b1 and b2 in sites a and b, in these states, and one volume on a1.
    pub fn layout(states: [NodeState; 3]) -> Layout {
        let node = |id: u64, name: &str, site: &str, state| Node {
            id: NodeId(id),
            name: name.parse().expect("a name"),
            site: site.parse().expect("a name"),
            address: format!("10.0.0.{id}:7400"),
            roles: Roles { storage: true, voter: true },
            state,
            incarnation: Incarnation([1; 16]),
            version: 1,
            draining: false,
        };
        let nodes = [node(1, "a1", "a", states[0]), node(2, "b1", "b", states[1]), node(3, "b2", "b", states[2])];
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
            format: 1,
            nodes: nodes.into_iter().map(|node| (node.id, node)).collect(),
            volumes: [(volume.id, volume)].into(),
            default_profile: "standard".parse().expect("a name"),
            profiles: BTreeMap::new(),
        }
    }

    fn texts(before: &Seen, after: &Seen) -> Vec<String> {
        changes(before, after).into_iter().map(|event| event.text).collect()
    }

    fn look(layout: Layout) -> Seen {
        Seen { layout: Some(Arc::new(layout)), leader: Some(Some(NodeId(2))), ..Seen::default() }
    }

    #[test]
    fn a_site_that_falls_silent_and_its_leader_are_told_in_words() {
        let up = look(layout([NodeState::Up; 3]));
        let mut cut = layout([NodeState::Up, NodeState::Down, NodeState::Down]);
        cut.version = LayoutVersion(2);
        let cut = Seen { leader: Some(Some(NodeId(1))), ..look(cut) };
        let told = texts(&up, &cut);
        assert_eq!(told[0], "All storage nodes in site b are down.");
        assert!(told[1].starts_with("Node b1 is down. ") && told[2].starts_with("Node b2 is down. "), "{told:?}");
        assert_eq!(told[3], "Node a1 is now the leader.");
        assert!(texts(&cut, &cut).is_empty());
        assert!(texts(&Seen::default(), &cut).is_empty(), "a first look is no change");
    }

    #[test]
    fn health_is_told_when_it_turns_and_not_while_it_lasts() {
        let sums = Sums { stripes: 2, content_bytes: 2 << 20, shard_bytes: 1 << 20 };
        let well = Health { worst: Some(Tier::Distance(1)), ..Health::default() };
        let ill = Health {
            worst: Some(Tier::Distance(0)),
            below_contract: sums,
            waiting: [(Cause::Repair, sums)].into(),
            ..Health::default()
        };
        let seen = |health: &Health| Seen { health: Some(health.clone()), ..Seen::default() };
        let told = texts(&seen(&well), &seen(&ill));
        assert_eq!(told.len(), 3, "{told:?}");
        assert!(told[0].starts_with("2.0 MiB in 2 stripes fell below") && told[2].contains("1.0 MiB to write"));
        assert!(texts(&seen(&ill), &seen(&ill)).is_empty());
        assert_eq!(
            texts(&seen(&ill), &seen(&well)),
            ["All data meets its durability target again.", "Repair and rebalancing finished."]
        );
    }

    #[test]
    fn what_nobody_can_tell_for_a_while_is_compared_with_what_was_known() {
        let events = Events::new(WallMillis(0));
        events.note(WallMillis(1_000), look(layout([NodeState::Up; 3])));
        events.note(WallMillis(2_000), Seen::default());
        events.note(WallMillis(3_000), Seen { leader: Some(None), ..Seen::default() });
        let value = events.value();
        assert_eq!((&value["since"], &value["events"][1]), (&json!("1970-01-01T00:00:00Z"), &Value::Null));
        assert_eq!(
            (&value["events"][0]["severity"], &value["events"][0]["time"]),
            (&json!("warning"), &json!("1970-01-01T00:00:03Z"))
        );
    }

    #[test]
    fn only_the_newest_are_kept() {
        let events = Events::new(WallMillis(0));
        for round in 0..=2 * EVENTS_MAX as u64 {
            let leader = Some((round % 2 == 0).then_some(NodeId(1)));
            events.note(WallMillis(round), Seen { leader, ..Seen::default() });
        }
        assert_eq!(events.value()["events"].as_array().map(Vec::len), Some(EVENTS_MAX));
    }
}
