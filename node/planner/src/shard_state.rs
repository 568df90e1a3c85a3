//! Classifies each shard of a stripe, and determines how long repair waits before it acts.
//!
//! # Invariants
//!
//! - A shard is [`ShardState::Healthy`], [`ShardState::Draining`] or [`ShardState::Suspected`] if
//!   and only if it is persisted and its volume is available.
//! - Missing heartbeats that may indicate the outage of an entire site are not treated as permanent
//!   node failures until the catalog declares those nodes lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pacsvault_model::{
    health::{StripeState, StripeTotals, VolumeSpace},
    ids::{NodeId, ProfileName, ShardIndex, SiteName, VolumeId},
    layout::{Layout, Node, NodeState, VolumeState},
    limits::{INGEST_RESERVE_PERCENT, VOLUME_RESERVE_PERCENT},
    text::size_text,
};

use crate::{
    input::PlannerInput,
    text::{duration_text, stripes_text},
};

/// A volume receives a shard only if it has free space for at least this many shards of that size.
const SHARDS_FREE_MIN: u64 = 2;

/// Returns the free space of `volume` that repair, drains and rebalancing may use.
pub(super) fn repair_free_bytes(layout: &Layout, volume: VolumeId, space: &VolumeSpace) -> u64 {
    // A bucket needs no space for compaction.
    let reserve_percent = if layout.is_object_store(volume) {
        INGEST_RESERVE_PERCENT
    } else {
        INGEST_RESERVE_PERCENT + VOLUME_RESERVE_PERCENT
    };
    space
        .free_bytes
        .saturating_sub(space.capacity_bytes / 100 * reserve_percent)
}

/// The state of one shard, as it affects repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ShardState<'a> {
    /// The shard is persisted on an available volume.
    Healthy,
    /// The shard is available, but its volume is draining.
    Draining,
    /// The shard is available, but its node has sent no heartbeat for `urgent_repair_after` while
    /// another node of its site is up.
    Suspected,
    /// The shard is not persisted, and its volume can store it.
    RebuildInPlace,
    /// The shard is on a fenced volume that its node still serves. It is readable but does not
    /// count toward durability.
    FencedReadable,
    /// The shard is permanently lost and must be rebuilt on another volume.
    Destroyed,
    /// The shard may return, but repair treats it as lost.
    PresumedLost,
    /// The shard's node has been down for at least `repair_after`. It may still return.
    Overdue,
    /// Repair is waiting for the shard's node or site to return.
    Awaited(Outage<'a>),
}

/// The outage whose end repair is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outage<'a> {
    /// The entire site is down.
    Site(&'a SiteName),
    /// The node is down.
    Node(NodeId),
    /// The node is suspect. The wait ends when it is marked up or down.
    Suspect(NodeId),
}

impl<'a> ShardState<'a> {
    /// Returns whether the shard counts toward durability.
    pub(super) fn is_available(self) -> bool {
        matches!(self, Self::Healthy | Self::Draining | Self::Suspected)
    }

    /// Returns the outage whose end repair waits for. An `urgent` stripe waits only for a site,
    /// because a site usually returns long before its data could be rebuilt.
    pub(super) fn blocking_outage(self, urgent: bool) -> Option<Outage<'a>> {
        let Self::Awaited(outage) = self else {
            return None;
        };
        (!urgent || matches!(outage, Outage::Site(_))).then_some(outage)
    }

    /// Returns whether the shard can be read now.
    pub(super) fn is_readable(self) -> bool {
        self.is_available() || self == Self::FencedReadable
    }

    /// Returns whether the shard, if it was persisted, may become readable again.
    pub(super) fn may_return(self) -> bool {
        matches!(
            self,
            Self::PresumedLost | Self::Overdue | Self::Awaited(Outage::Site(_) | Outage::Node(_))
        )
    }
}

/// The reason why needed work is not being done.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Deferral {
    /// Fewer than `k` shards are readable. The return of these nodes may provide enough.
    Unreadable(BTreeSet<NodeId>),
    /// An entire site is down.
    SiteDown(SiteName),
    NodeDown(NodeId),
    NodeSuspect(NodeId),
    /// The stripe is readable only with shards on fenced volumes, and no other volume can store
    /// those shards.
    DependsOnFenced,
    /// No available destination improves redundancy.
    NoDestination,
    /// The current layout cannot meet the durability target of this profile.
    TargetUnachievable(ProfileName),
}

impl Deferral {
    pub(super) fn from_outage(outage: Outage<'_>) -> Self {
        match outage {
            Outage::Site(site) => Self::SiteDown(site.clone()),
            Outage::Node(node) => Self::NodeDown(node),
            Outage::Suspect(node) => Self::NodeSuspect(node),
        }
    }

    /// Returns whether the work is deferred because it has no destination. More free space, or an
    /// old copy on a full volume, could then resolve it.
    pub(super) fn lacks_destination(&self) -> bool {
        matches!(
            self,
            Self::DependsOnFenced | Self::NoDestination | Self::TargetUnachievable(_)
        )
    }
}

/// Classifies shards and volumes using the layout, the heartbeat ages and the reported free space.
pub(super) struct ShardClassifier<'a> {
    pub(super) input: PlannerInput<'a>,
    /// The sites in which every storage node is down or has only volumes that are down.
    sites_unresponsive: BTreeSet<&'a SiteName>,
}

impl<'a> ShardClassifier<'a> {
    pub(super) fn new(input: &PlannerInput<'a>) -> Self {
        let mut has_up_node: BTreeMap<&SiteName, bool> = BTreeMap::new();
        let has_volume = |node: &Node, states: &[VolumeState]| {
            let mut volumes = input.layout.volumes.values();
            volumes.any(|volume| volume.node == node.id && states.contains(&volume.state))
        };
        let nodes = input.layout.nodes.values();
        for node in
            nodes.filter(|node| node.roles.stores_shards() && node.state != NodeState::Removed)
        {
            let has_lost_storage = has_volume(node, &[VolumeState::Down])
                && !has_volume(node, &[VolumeState::Up, VolumeState::ReadOnly]);
            *has_up_node.entry(&node.site).or_default() |=
                node.state == NodeState::Up && !has_lost_storage;
        }
        let sites_unresponsive: BTreeSet<&SiteName> = has_up_node
            .into_iter()
            .filter(|(_, any_up)| !any_up)
            .map(|(site, _)| site)
            .collect();
        Self {
            input: *input,
            sites_unresponsive,
        }
    }

    /// Returns the state of each shard, in shard order.
    pub(super) fn shard_states(&self, state: &StripeState) -> Vec<ShardState<'a>> {
        let shard_bytes = state.code.shard_bytes(state.stripe_bytes);
        let persisted_flags = (0..32).map(|shard| state.persisted & (1_u32 << shard) != 0);
        state
            .volumes
            .iter()
            .zip(persisted_flags)
            .map(|(&volume, persisted)| self.shard_state(volume, persisted, shard_bytes))
            .collect()
    }

    /// Returns the state of a shard that is assigned to `volume`.
    pub(super) fn shard_state(
        &self,
        volume: VolumeId,
        persisted: bool,
        shard_bytes: u64,
    ) -> ShardState<'a> {
        let layout = self.input.layout;
        let Some(record) = layout.volumes.get(&volume) else {
            return ShardState::Destroyed;
        };
        let Some(node) = layout.nodes.get(&record.node) else {
            return ShardState::Destroyed;
        };
        let draining = node.draining || record.draining;
        match (node.state, record.state) {
            (NodeState::Removed, _) => return ShardState::Destroyed,
            (_, VolumeState::Fenced) if persisted && self.is_served(volume) => {
                return ShardState::FencedReadable;
            }
            // Only the node can report whether it still has the volume, so the shard may return
            // with the node.
            (_, VolumeState::Fenced) if persisted && !self.has_recent_heartbeat(node) => {
                return ShardState::PresumedLost;
            }
            (_, VolumeState::Fenced) => return ShardState::Destroyed,
            // The outage of a provider or of a site's storage array is that of a site, and rarely
            // means that data is lost.
            (NodeState::Up | NodeState::Suspect | NodeState::Down, VolumeState::Down)
                if !draining
                    && (node.roles.object_store
                        || self.sites_unresponsive.contains(&node.site)) =>
            {
                return ShardState::Awaited(Outage::Site(&node.site));
            }
            // A running node reported that it does not serve the volume. Unlike missing heartbeats,
            // that is definite, so repair does not wait.
            (NodeState::Lost, _) | (_, VolumeState::Down) => return ShardState::PresumedLost,
            // A site outage does not show that an individual node has failed, so repair waits even
            // if the node is draining.
            (NodeState::Down, _) if self.sites_unresponsive.contains(&node.site) => {
                return ShardState::Awaited(Outage::Site(&node.site));
            }
            // An operator who drains a down node does not expect it to return.
            (NodeState::Down, _) if draining => return ShardState::PresumedLost,
            (NodeState::Down, _) if self.time_until_repair(node).is_zero() => {
                return ShardState::Overdue;
            }
            (NodeState::Down, _) => return ShardState::Awaited(Outage::Node(node.id)),
            (NodeState::Up | NodeState::Suspect, VolumeState::Up | VolumeState::ReadOnly) => {}
        }
        let is_suspect = node.state == NodeState::Suspect;
        match persisted {
            true if is_suspect && self.is_likely_failed(node.id, &node.site) => {
                ShardState::Suspected
            }
            true if draining && !is_suspect => ShardState::Draining,
            true => ShardState::Healthy,
            false if is_suspect => ShardState::Awaited(Outage::Suspect(node.id)),
            false if layout.is_writable(volume) && self.has_space_for(volume, shard_bytes) => {
                ShardState::RebuildInPlace
            }
            false => ShardState::Destroyed,
        }
    }

    /// Returns whether the volume's node is reachable and reports the volume. Its shards can then
    /// be read even if it is fenced.
    pub(super) fn is_served(&self, volume: VolumeId) -> bool {
        let node = self.input.layout.node_of(volume);
        let is_reachable =
            node.is_some_and(|node| matches!(node.state, NodeState::Up | NodeState::Suspect));
        // A node keeps reporting a volume whose bucket was deleted, but with no content.
        let has_content = |space: &VolumeSpace| {
            space.used_bytes > 0 || !self.input.layout.is_object_store(volume)
        };
        is_reachable && self.input.spaces.get(&volume).is_some_and(has_content)
    }

    fn has_recent_heartbeat(&self, node: &Node) -> bool {
        node.state == NodeState::Up && !self.input.heartbeat_ages.contains_key(&node.id)
    }

    fn heartbeat_age(&self, node: NodeId) -> Duration {
        self.input
            .heartbeat_ages
            .get(&node)
            .copied()
            .unwrap_or_default()
    }

    /// Returns how much longer repair waits for a node that is down.
    fn time_until_repair(&self, node: &Node) -> Duration {
        let config = self.input.config;
        let windows = config.maintenance.iter();
        windows
            .filter(|window| window.target.covers_node(node))
            .filter_map(|window| window.remaining(self.input.now))
            .fold(
                config
                    .repair_after
                    .saturating_sub(self.heartbeat_age(node.id)),
                Ord::max,
            )
    }

    /// Returns whether a suspect node should count as failed for urgent repair. A node does not
    /// count as failed while its entire site is unresponsive, because the cause may be a brief
    /// network interruption.
    fn is_likely_failed(&self, node: NodeId, site: &SiteName) -> bool {
        !self.sites_unresponsive.contains(site)
            && self.heartbeat_age(node) >= self.input.config.urgent_repair_after
    }

    /// Returns whether `volume` can store a shard of this size without filling up. A volume without
    /// a space report is assumed to have space.
    pub(super) fn has_space_for(&self, volume: VolumeId, shard_bytes: u64) -> bool {
        self.shard_bytes_max(volume)
            .is_none_or(|max| shard_bytes <= max)
    }

    /// Returns the size of the largest shard that `volume` can accept, if it has reported its space.
    pub(super) fn shard_bytes_max(&self, volume: VolumeId) -> Option<u64> {
        let space = self.input.spaces.get(&volume)?;
        Some(repair_free_bytes(self.input.layout, volume, space) / SHARDS_FREE_MIN)
    }

    /// Returns the nodes that have a writable volume with space for a shard of this size.
    pub(super) fn nodes_with_space(&self, shard_bytes: u64) -> BTreeSet<NodeId> {
        let layout = self.input.layout;
        let can_accept =
            |id: &VolumeId| layout.is_writable(*id) && self.has_space_for(*id, shard_bytes);
        layout
            .volumes
            .values()
            .filter(|volume| can_accept(&volume.id))
            .map(|volume| volume.node)
            .collect()
    }

    /// Returns the volumes that have no space for a shard of this size.
    pub(super) fn full_volumes(&self, shard_bytes: u64) -> BTreeSet<VolumeId> {
        self.input
            .spaces
            .keys()
            .copied()
            .filter(|volume| !self.has_space_for(*volume, shard_bytes))
            .collect()
    }

    /// Returns whether `volume` is up and not draining, but cannot accept another shard of this
    /// size.
    pub(super) fn is_full(&self, volume: VolumeId, shard_bytes: u64) -> bool {
        let layout = self.input.layout;
        let is_node_up = layout
            .node_of(volume)
            .is_some_and(|node| node.state == NodeState::Up);
        let has_space = layout.is_writable(volume) && self.has_space_for(volume, shard_bytes);
        is_node_up && layout.is_available(volume) && !layout.is_draining(volume) && !has_space
    }

    /// Returns the full volumes that previously stored a shard of this stripe, or have reported it
    /// as damaged. Such a volume can take its shard back if it still has the old copy, which only
    /// its node can check.
    pub(super) fn full_former_volumes(&self, state: &StripeState) -> Vec<(ShardIndex, VolumeId)> {
        let shard_bytes = state.code.shard_bytes(state.stripe_bytes);
        let full_location = |(shard, current): (u8, &VolumeId)| {
            let reported = (state.persisted & (1 << shard) == 0).then_some(current);
            let former = state
                .former
                .get(&ShardIndex(shard))
                .filter(|former| *former != current);
            let volume = reported
                .into_iter()
                .chain(former)
                .find(|volume| self.is_full(**volume, shard_bytes))?;
            Some((ShardIndex(shard), *volume))
        };
        (0..)
            .zip(&state.volumes)
            .filter_map(full_location)
            .collect()
    }

    /// Describes deferred work for an operator: its amount, the reason, and when it will start.
    /// `totals.shard_bytes` must be the size of all affected shards.
    pub(super) fn describe_deferred_work(
        &self,
        deferral: &Deferral,
        totals: StripeTotals,
    ) -> String {
        let amount = format!(
            "{} in {}",
            size_text(totals.shard_bytes),
            stripes_text(totals.stripes)
        );
        match deferral {
            Deferral::SiteDown(_) | Deferral::NodeDown(_) => {
                format!(
                    "{amount}: {} {}",
                    self.describe_reason(deferral),
                    self.describe_deadline(deferral)
                )
            }
            Deferral::NodeSuspect(_) => format!(
                "{amount}: {} (waiting until it is marked up or down)",
                self.describe_reason(deferral)
            ),
            Deferral::Unreadable(_) => format!(
                "{}: {}",
                stripes_text(totals.stripes),
                self.describe_reason(deferral)
            ),
            Deferral::DependsOnFenced
            | Deferral::NoDestination
            | Deferral::TargetUnachievable(_) => {
                format!("{amount}: {}", self.describe_reason(deferral))
            }
        }
    }

    /// Describes the reason for a deferral.
    pub(super) fn describe_reason(&self, deferral: &Deferral) -> String {
        let layout = self.input.layout;
        match deferral {
            Deferral::SiteDown(site) => format!("site {site} is down"),
            Deferral::NodeDown(node) => format!("{} is down", self.describe_node(*node)),
            Deferral::NodeSuspect(node) => format!("{} is suspect", self.describe_node(*node)),
            Deferral::Unreadable(nodes) => {
                let names: Vec<String> =
                    nodes.iter().map(|node| self.describe_node(*node)).collect();
                format!(
                    "too few shards are available to read the data; waiting for {} to come back",
                    names.join(", ")
                )
            }
            Deferral::DependsOnFenced => "the data is readable only with shards on fenced \
                                          volumes, and no other volume can store those shards; \
                                          keep the fenced disks attached, and add volumes or run \
                                          `pacsvault node volume unfence`"
                .to_owned(),
            Deferral::NoDestination => {
                let writable_count = layout
                    .volumes
                    .keys()
                    .filter(|id| layout.is_writable(**id) && self.has_space_for(**id, 1))
                    .count();
                let total_count = layout.volumes.len();
                format!(
                    "no other placement improves redundancy; {writable_count} of {total_count} \
                     volumes can accept shards"
                )
            }
            Deferral::TargetUnachievable(profile) => {
                let target = layout
                    .profiles
                    .get(profile)
                    .map(|record| record.durability_target.to_string())
                    .unwrap_or_default();
                format!(
                    "the writable volumes cannot meet the durability target of profile {profile} \
                     ({target})"
                )
            }
        }
    }

    /// Describes when the rebuild will start. Returns an empty string if the deferral has no
    /// deadline.
    pub(super) fn describe_deadline(&self, deferral: &Deferral) -> String {
        let layout = self.input.layout;
        let config = self.input.config;
        let remaining = match deferral {
            Deferral::SiteDown(site) => {
                let nodes = layout
                    .nodes
                    .values()
                    .filter(|node| node.site == *site && node.state == NodeState::Down);
                nodes
                    .map(|node| {
                        config
                            .lost_after
                            .saturating_sub(self.heartbeat_age(node.id))
                    })
                    .max()
            }
            Deferral::NodeDown(id) => layout
                .nodes
                .get(id)
                .map(|node| self.time_until_repair(node)),
            Deferral::Unreadable(_)
            | Deferral::NodeSuspect(_)
            | Deferral::DependsOnFenced
            | Deferral::NoDestination
            | Deferral::TargetUnachievable(_) => None,
        };
        remaining
            .map(|remaining| {
                format!(
                    "(rebuild starts in {} unless it comes back)",
                    duration_text(remaining)
                )
            })
            .unwrap_or_default()
    }

    fn describe_node(&self, id: NodeId) -> String {
        let record = self.input.layout.nodes.get(&id);
        record.map_or_else(
            || format!("node {id}"),
            |node| format!("node {} in site {}", node.name, node.site),
        )
    }
}
