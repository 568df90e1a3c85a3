//! Classifies each shard of a stripe, and determines how long repair waits before it acts.
//!
//! **Invariants.** A shard is [`Fate::Here`], [`Fate::Leaving`] or [`Fate::Suspected`] if and only if it is persisted
//! and its volume is available. Missing heartbeats that may indicate the outage of an entire site are not treated as
//! permanent node failures until the catalog declares those nodes lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pacsvault_model::{
    health::{StripeState, Sums},
    ids::{NodeId, ProfileName, ShardIndex, SiteName, VolumeId},
    layout::{Node, NodeState, VolumeState},
    text::size_text,
};

use crate::{
    situation::Situation,
    text::{duration_text, stripes_text},
};

/// A volume gets nothing while less than this many shards of the size in question have room …
const SHARDS_FREE_MIN: u64 = 2;
/// … or when it is fuller than this, in percent: repair must not be what fills a disk.
const USED_PERCENT_MAX: u128 = 95;

/// What became of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fate<'a> {
    /// Persisted, on a volume that counts.
    Here,
    /// As `Here`, but an operator wants its volume empty.
    Leaving,
    /// As `Here`, but its node, alone of its site, has been silent for long enough to worry.
    Suspected,
    /// Not persisted, while its volume can take it: made again where it is.
    Again,
    /// Its volume is fenced and its node still serves it: it counts no more, and its bytes can be read.
    Served,
    /// Lost for good.
    Gone,
    /// As good as lost, though it may return.
    Lost,
    /// Its node has been away for longer than one waits; it may return.
    Overdue,
    /// Its return is waited for.
    Waits(Wait<'a>),
}

/// For what one waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wait<'a> {
    /// For this site, which is away as a whole.
    Site(&'a SiteName),
    /// For this node, which is down.
    Node(NodeId),
    /// Until this node is heard again or is down.
    Suspect(NodeId),
}

impl Fate<'_> {
    /// True when the shard counts.
    pub(super) fn present(self) -> bool {
        matches!(self, Self::Here | Self::Leaving | Self::Suspected)
    }

    /// True when the shard can be read now.
    pub(super) fn readable(self) -> bool {
        self.present() || self == Self::Served
    }

    /// True when the shard, if it was persisted, may be read again one day.
    pub(super) fn may_return(self) -> bool {
        matches!(self, Self::Lost | Self::Overdue | Self::Waits(Wait::Site(_) | Wait::Node(_)))
    }
}

/// Why something known is not done.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hold {
    /// Fewer than `k` shards are present; with these nodes enough may return.
    Unreadable(BTreeSet<NodeId>),
    /// A whole site is away.
    Site(SiteName),
    /// A node is down.
    Node(NodeId),
    /// A node is suspect.
    Suspect(NodeId),
    /// Only fenced volumes keep it readable, and no other can take its shards.
    OnlyFenced,
    /// No other place is better.
    Nowhere,
    /// The contract cannot hold on this layout.
    Below(ProfileName),
}

impl Hold {
    /// The reason behind a wait.
    pub(super) fn of(wait: Wait<'_>) -> Self {
        match wait {
            Wait::Site(site) => Self::Site(site.clone()),
            Wait::Node(node) => Self::Node(node),
            Wait::Suspect(node) => Self::Suspect(node),
        }
    }

    /// True when something else than waiting could help: a volume with room, or a copy that lies on one without.
    pub(super) fn is_for_want_of_place(&self) -> bool {
        matches!(self, Self::OnlyFenced | Self::Nowhere | Self::Below(_))
    }
}

/// What the layout, the silence of nodes and the room of volumes say of each volume.
pub(super) struct Facts<'a> {
    pub(super) situation: Situation<'a>,
    /// Sites that are away as a whole.
    away: BTreeSet<&'a SiteName>,
    /// Sites none of whose storage nodes is up.
    mute: BTreeSet<&'a SiteName>,
}

impl<'a> Facts<'a> {
    pub(super) fn of(situation: &Situation<'a>) -> Self {
        let mut up: BTreeMap<&SiteName, bool> = BTreeMap::new();
        let nodes = situation.layout.nodes.values();
        for node in nodes.filter(|node| node.roles.storage && node.state != NodeState::Removed) {
            *up.entry(&node.site).or_default() |= node.state == NodeState::Up;
        }
        let mute: BTreeSet<&SiteName> = up.into_iter().filter(|(_, up)| !up).map(|(site, _)| site).collect();
        let away = mute.iter().copied().filter(|site| situation.layout.site_away(site)).collect();
        Self { situation: *situation, away, mute }
    }

    /// What became of each shard, in shard order.
    pub(super) fn fates(&self, state: &StripeState) -> Vec<Fate<'a>> {
        let shard_bytes = state.code.shard_bytes(state.stripe_bytes);
        let bits = (0..32).map(|shard| state.persisted & (1_u32 << shard) != 0);
        state.volumes.iter().zip(bits).map(|(&volume, bit)| self.fate(volume, bit, shard_bytes)).collect()
    }

    /// What became of a shard on `volume`, persisted there or not.
    pub(super) fn fate(&self, volume: VolumeId, persisted: bool, shard_bytes: u64) -> Fate<'a> {
        let layout = self.situation.layout;
        let Some(known) = layout.volumes.get(&volume) else { return Fate::Gone };
        let Some(node) = layout.nodes.get(&known.node) else { return Fate::Gone };
        let draining = node.draining || known.draining;
        match (node.state, known.state) {
            (NodeState::Removed, _) => return Fate::Gone,
            (_, VolumeState::Fenced) if persisted && self.served(volume) => return Fate::Served,
            // Whether it still has the volume, only the node can tell.
            (_, VolumeState::Fenced) if persisted && !self.heard(node) => return Fate::Lost,
            (_, VolumeState::Fenced) => return Fate::Gone,
            // A volume is away because its living node says so: that is a statement and not silence.
            (NodeState::Lost, _) | (_, VolumeState::Away) => return Fate::Lost,
            // The silence of a whole site says nothing of its nodes, emptied or not.
            (NodeState::Down, _) if self.away.contains(&node.site) => return Fate::Waits(Wait::Site(&node.site)),
            // Who empties a node that alone is away does not expect it back.
            (NodeState::Down, _) if draining => return Fate::Lost,
            (NodeState::Down, _) if self.silent(node.id) >= self.situation.pace.repair_after => return Fate::Overdue,
            (NodeState::Down, _) => return Fate::Waits(Wait::Node(node.id)),
            (NodeState::Up | NodeState::Suspect, VolumeState::Up | VolumeState::ReadOnly) => {}
        }
        let suspect = node.state == NodeState::Suspect;
        match persisted {
            true if suspect && self.worrying(node.id, &node.site) => Fate::Suspected,
            true if draining && !suspect => Fate::Leaving,
            true => Fate::Here,
            false if suspect => Fate::Waits(Wait::Suspect(node.id)),
            false if layout.writable(volume) && self.has_room(volume, shard_bytes) => Fate::Again,
            false => Fate::Gone,
        }
    }

    /// True when the node of this volume is there and lists it: whatever its state, its bytes can be asked for.
    pub(super) fn served(&self, volume: VolumeId) -> bool {
        let node = self.situation.layout.node_of(volume);
        let there = node.is_some_and(|node| matches!(node.state, NodeState::Up | NodeState::Suspect));
        there && self.situation.spaces.contains_key(&volume)
    }

    fn heard(&self, node: &Node) -> bool {
        node.state == NodeState::Up && !self.situation.silent.contains_key(&node.id)
    }

    fn silent(&self, node: NodeId) -> Duration {
        self.situation.silent.get(&node).copied().unwrap_or_default()
    }

    /// A site that falls silent as a whole is waited for until the log calls it down: its network may have blinked.
    fn worrying(&self, node: NodeId, site: &SiteName) -> bool {
        !self.mute.contains(site) && self.silent(node) >= self.situation.pace.urgent_after
    }

    /// True when `volume` can take a shard of this size without filling up.
    pub(super) fn has_room(&self, volume: VolumeId, shard_bytes: u64) -> bool {
        let Some(room) = self.situation.spaces.get(&volume) else { return true };
        let spare = room.free_bytes >= shard_bytes.saturating_mul(SHARDS_FREE_MIN);
        let full = u128::from(room.used_bytes) * 100 > u128::from(room.capacity_bytes) * USED_PERCENT_MAX;
        spare && !(full && room.capacity_bytes > 0)
    }

    /// Nodes with a volume that can be given a shard of this size.
    pub(super) fn open(&self, shard_bytes: u64) -> BTreeSet<NodeId> {
        let layout = self.situation.layout;
        let able = |id: &VolumeId| layout.writable(*id) && self.has_room(*id, shard_bytes);
        layout.volumes.values().filter(|volume| able(&volume.id)).map(|volume| volume.node).collect()
    }

    /// Volumes without room for shards of this size.
    pub(super) fn crowded(&self, shard_bytes: u64) -> BTreeSet<VolumeId> {
        self.situation.spaces.keys().copied().filter(|volume| !self.has_room(*volume, shard_bytes)).collect()
    }

    /// True when `volume` counts and may hold shards, but has no room for another of this size.
    pub(super) fn is_full(&self, volume: VolumeId, shard_bytes: u64) -> bool {
        let layout = self.situation.layout;
        let up = layout.node_of(volume).is_some_and(|node| node.state == NodeState::Up);
        let has_room = layout.writable(volume) && self.has_room(volume, shard_bytes);
        up && layout.counts(volume) && !layout.draining(volume) && !has_room
    }

    /// Former holders that are full. Each can have its shard back if the copy still lies there, which only it can tell.
    pub(super) fn keepers(&self, state: &StripeState) -> Vec<(ShardIndex, VolumeId)> {
        let shard_bytes = state.code.shard_bytes(state.stripe_bytes);
        let moved = |(shard, at): &(&ShardIndex, &VolumeId)| {
            state.volumes.get(usize::from(shard.0)).is_some_and(|present| present != *at)
        };
        let full = state.former.iter().filter(|(_, at)| self.is_full(**at, shard_bytes));
        full.filter(moved).map(|(shard, at)| (*shard, *at)).collect()
    }

    /// What is held back, why, and until when. `shard_bytes` of the sums are those of all shards concerned.
    pub(super) fn held_back(&self, hold: &Hold, sums: Sums) -> String {
        let what = format!("{} in {}", size_text(sums.shard_bytes), stripes_text(sums.stripes));
        match hold {
            Hold::Site(_) | Hold::Node(_) => {
                format!("{what}: {} {}", self.reason(hold), self.until(hold))
            }
            Hold::Suspect(_) => format!("{what}: {} (waiting until it is marked up or down)", self.reason(hold)),
            Hold::Unreadable(_) => format!("{}: {}", stripes_text(sums.stripes), self.reason(hold)),
            Hold::OnlyFenced | Hold::Nowhere | Hold::Below(_) => format!("{what}: {}", self.reason(hold)),
        }
    }

    /// The reason in words.
    pub(super) fn reason(&self, hold: &Hold) -> String {
        let layout = self.situation.layout;
        match hold {
            Hold::Site(site) => format!("site {site} is down"),
            Hold::Node(node) => format!("{} is down", self.named(*node)),
            Hold::Suspect(node) => format!("{} is suspect", self.named(*node)),
            Hold::Unreadable(nodes) => {
                let names: Vec<String> = nodes.iter().map(|node| self.named(*node)).collect();
                format!("too few shards are available to read the data; waiting for {} to come back", names.join(", "))
            }
            Hold::OnlyFenced => "the data is readable only with shards on fenced volumes, and no other volume can \
                                 store those shards; keep the fenced disks attached, and add volumes or run \
                                 `pacsvault volume unfence`"
                .to_owned(),
            Hold::Nowhere => {
                let able = layout.volumes.keys().filter(|id| layout.writable(**id) && self.has_room(**id, 1)).count();
                let known = layout.volumes.len();
                format!("no other placement improves redundancy; {able} of {known} volumes can accept shards")
            }
            Hold::Below(profile) => {
                let contract =
                    layout.profiles.get(profile).map(|known| known.durability_target.to_string()).unwrap_or_default();
                format!("the writable volumes cannot meet the durability target of profile {profile} ({contract})")
            }
        }
    }

    /// How much longer one waits.
    pub(super) fn until(&self, hold: &Hold) -> String {
        let (layout, pace) = (self.situation.layout, self.situation.pace);
        let left = match hold {
            Hold::Site(site) => {
                let nodes = layout.nodes.values().filter(|node| node.site == *site && node.state == NodeState::Down);
                nodes.map(|node| pace.lost_after.saturating_sub(self.silent(node.id))).max()
            }
            Hold::Node(node) => Some(pace.repair_after.saturating_sub(self.silent(*node))),
            Hold::Unreadable(_) | Hold::Suspect(_) | Hold::OnlyFenced | Hold::Nowhere | Hold::Below(_) => None,
        };
        left.map(|left| format!("(rebuild starts in {} unless it comes back)", duration_text(left))).unwrap_or_default()
    }

    fn named(&self, id: NodeId) -> String {
        let known = self.situation.layout.nodes.get(&id);
        known.map_or_else(|| format!("node {id}"), |node| format!("node {} in site {}", node.name, node.site))
    }
}
