//! The types that describe the redundancy of stored data, the tasks that repair it, and the reports
//! about both. The repair planner, `pacsvault-planner`, makes the decisions.
//!
//! A stripe's [`RedundancyMargin`] is the number of additional *node* failures that it is
//! guaranteed to survive. With a margin of 0, the next failure can make it unreadable. Whether a
//! stripe meets the durability target of its profile is a separate property.
//!
//! A [`StripeGroup`] is the set of stripes that share a placement and a profile version. While all
//! their shards are persisted, they survive the same failures, so the cluster can be evaluated
//! group by group.
//!
//! # Invariants
//!
//! This module makes no durability decisions of its own. It delegates all of them to
//! [`crate::layout::survival`].

pub mod report;

use std::collections::BTreeMap;

use crate::{
    ids::{NodeId, PlacementId, ProfileName, ShardIndex, SiteName, StripeIndex, VolumeId, WriteId},
    layout::{
        Failures, Layout, Profile,
        profile::Code,
        survival::{PlacedShard, failures_to_loss},
    },
};

/// The number of additional node failures that a stripe is guaranteed to survive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RedundancyMargin {
    /// Fewer than `k` shards are available, so the stripe cannot be read until more become
    /// available.
    Unreadable,
    /// The stripe survives the failure of any set of this many nodes. One more failure may make it
    /// unreadable.
    Tolerates(u8),
}

impl RedundancyMargin {
    /// Computes the margin of a stripe that has the given shards and needs `k` of them to be
    /// readable.
    pub fn from_shards(shards: &[PlacedShard], k: usize, layout: &Layout) -> Self {
        match failures_to_loss(shards, k, layout).nodes.checked_sub(1) {
            None => Self::Unreadable,
            Some(failures) => Self::Tolerates(failures),
        }
    }
}

impl std::fmt::Display for RedundancyMargin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unreadable => f.write_str("unreadable"),
            Self::Tolerates(1) => f.write_str("tolerates 1 node failure"),
            Self::Tolerates(failures) => write!(f, "tolerates {failures} node failures"),
        }
    }
}

/// The number and total size of a set of stripes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StripeTotals {
    pub stripes: u64,
    /// The total content size in bytes.
    pub content_bytes: u64,
    /// The total size in bytes of one shard of each stripe. For a group, this is the amount that a
    /// volume stores for each position that it has in the placement.
    pub shard_bytes: u64,
}

/// All stripes that share a placement and a profile version. This includes the stripes of deleted
/// versions that have not yet been garbage collected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StripeGroup {
    pub placement: PlacementId,
    /// The volumes of the placement, in shard order.
    pub volumes: Vec<VolumeId>,
    pub profile: ProfileName,
    pub profile_version: u32,
    pub code: Code,
    pub totals: StripeTotals,
}

impl StripeGroup {
    /// Returns all shards of the placement, assuming that every shard is persisted.
    pub fn placed_shards(&self) -> Vec<PlacedShard> {
        persisted_shards(&self.volumes, u32::MAX)
    }
}

/// Returns the default profile and the profiles of `groups`.
pub fn profiles_in_use<'a>(layout: &'a Layout, groups: &[StripeGroup]) -> Vec<&'a Profile> {
    let is_in_use = |profile: &&Profile| {
        profile.name == layout.default_profile
            || groups.iter().any(|group| group.profile == profile.name)
    };
    layout.profiles.values().filter(is_in_use).collect()
}

/// Returns the shards of a placement whose bits are set in `persisted`.
pub fn persisted_shards(volumes: &[VolumeId], persisted: u32) -> Vec<PlacedShard> {
    let shards = (0_u8..32)
        .zip(volumes)
        .filter(|(shard, _)| persisted & (1 << shard) != 0);
    shards
        .map(|(shard, volume)| PlacedShard {
            shard: ShardIndex(shard),
            volume: *volume,
        })
        .collect()
}

/// The catalog state of one stripe, as needed to plan its repair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StripeState {
    pub write_id: WriteId,
    pub stripe: StripeIndex,
    /// The size of the stripe in bytes.
    pub stripe_bytes: u64,
    pub code: Code,
    /// The name of the stripe's profile. The latest version of that profile defines the durability
    /// target.
    pub profile: ProfileName,
    /// The volume of each shard, in shard order.
    pub volumes: Vec<VolumeId>,
    /// A bitmask in which bit `i` is set if shard `i` is durable on `volumes[i]`.
    pub persisted: u32,
    /// Previous locations of shards, where a copy may still exist.
    pub former: BTreeMap<ShardIndex, VolumeId>,
}

/// A stripe that cannot currently be repaired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuarantinedStripe {
    /// The study or bucket that contains the stripe, if it is known.
    pub scope: Option<crate::ids::ObjectScope>,
    pub write_id: WriteId,
    pub stripe: StripeIndex,
    pub reason: String,
    /// The catalog time at which the stripe was quarantined.
    pub since: crate::ids::WallMillis,
    /// The layout version at that time. Repair tries again after the layout changes.
    pub layout: crate::ids::LayoutVersion,
}

/// The reason for rebuilding or moving a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Cause {
    /// The shard is missing, is corrupt, or is on an unavailable volume.
    Repair = 1,
    /// All shards are available, but their placement does not meet the durability target, although
    /// another placement would.
    Misplaced = 2,
    /// The shard's volume is being drained.
    Drain = 3,
    /// The shard's volume stores more than its fair share of the data.
    Rebalance = 4,
}

/// A repair task, which writes shards of one stripe to the given volumes and then commits the
/// relocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    pub write_id: WriteId,
    pub stripe: StripeIndex,
    /// The placement on which the plan is based.
    pub expected: Vec<VolumeId>,
    /// The bitmask of persisted shards on which the plan is based.
    pub persisted: u32,
    /// The shards to write, each with its destination. The list is never empty and contains each
    /// shard at most once.
    pub moves: Vec<(ShardIndex, VolumeId)>,
    pub cause: Cause,
    /// The current redundancy margin of the stripe.
    pub margin: RedundancyMargin,
    /// The number of bytes that the task will write.
    pub write_bytes: u64,
}

/// The sites, nodes and volumes that a what-if query assumes to be lost.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FailureScenario {
    pub sites: Vec<SiteName>,
    pub nodes: Vec<NodeId>,
    pub volumes: Vec<VolumeId>,
}

/// Stripe totals grouped by redundancy margin.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TotalsByMargin(pub BTreeMap<RedundancyMargin, StripeTotals>);

impl TotalsByMargin {
    /// Adds `totals` to the entry for `margin`.
    pub fn add(&mut self, margin: RedundancyMargin, totals: StripeTotals) {
        let entry = self.0.entry(margin).or_default();
        entry.stripes += totals.stripes;
        entry.content_bytes += totals.content_bytes;
        entry.shard_bytes += totals.shard_bytes;
    }

    /// Subtracts previously added `totals` from the entry for `margin`, and removes the entry if no
    /// stripes remain.
    pub fn subtract(&mut self, margin: RedundancyMargin, totals: StripeTotals) {
        if let Some(entry) = self.0.get_mut(&margin) {
            entry.stripes = entry.stripes.saturating_sub(totals.stripes);
            entry.content_bytes = entry.content_bytes.saturating_sub(totals.content_bytes);
            entry.shard_bytes = entry.shard_bytes.saturating_sub(totals.shard_bytes);
            if entry.stripes == 0 {
                self.0.remove(&margin);
            }
        }
    }
}

/// The space usage of a volume, as last reported by its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VolumeSpace {
    pub capacity_bytes: u64,
    /// The number of bytes in live records.
    pub used_bytes: u64,
    /// The number of bytes that the volume can still accept.
    pub free_bytes: u64,
}

/// The limits on the use of a volume's free space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SpaceLimits {
    /// The space that client writes must leave free.
    pub reserve_bytes: u64,
    /// Identifies the volume's file system among those of its node, if it is known.
    pub file_system: Option<u64>,
    /// The free space of the file system, for which all of its volumes compete.
    pub file_system_free_bytes: u64,
    /// The space of deleted shards that cannot be used until it has been compacted.
    pub reclaimable_bytes: u64,
    /// The part of the used space that has released shards, which are kept for the recovery window.
    pub retained_bytes: u64,
    /// The size of the catalog history in the data directory of the volume's node.
    pub history_bytes: u64,
}

/// The size of the stored data at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsageSample {
    /// The catalog time of the sample.
    pub time: crate::ids::WallMillis,
    /// The size of all stripes, including parity.
    pub stored_bytes: u64,
}

/// The failure scenarios that a stripe or write tolerates.
pub type ToleratedFailures = Vec<Failures>;
