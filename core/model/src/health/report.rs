//! The health reports that the leader produces for metrics, the CLI and the console, and the
//! heartbeats and repair results that it receives from nodes.

use super::{
    Cause, FailureScenario, QuarantinedStripe, RedundancyMargin, StripeTotals, TotalsByMargin,
};
use crate::catalog::{Lease, command::DrainTarget};
use crate::encoding::v1;
use crate::ids::{LayoutVersion, NodeId, SiteName, VolumeId, WallMillis};
use std::collections::BTreeMap;

/// The health of the cluster, as seen by the leader.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Health {
    /// The leader that produced the report.
    pub leader: NodeId,
    /// The layout version on which the report is based.
    pub layout: LayoutVersion,
    /// The active cluster version.
    pub cluster_version: u32,
    /// All stored data, grouped by redundancy margin.
    pub by_margin: TotalsByMargin,
    /// The data that does not meet the durability target of its profile.
    pub below_target: StripeTotals,
    /// The lowest redundancy margin of any stripe, or `None` if nothing is stored.
    pub lowest_margin: Option<RedundancyMargin>,
    /// The sites whose storage nodes are all down.
    pub sites_down: Vec<SiteName>,
    /// The pending repair work, grouped by cause.
    pub pending: BTreeMap<Cause, StripeTotals>,
    /// The number of stripes that are currently being repaired or moved.
    pub in_progress: u64,
    /// The write rate of repairs and moves in bytes per second, averaged over the last ten seconds.
    pub rate_bytes_per_s: u64,
    /// The number of stripes repaired since this node became the leader.
    pub done_stripes: u64,
    /// The number of bytes that those repairs wrote.
    pub done_bytes: u64,
    /// The number of bytes that those repairs transferred between sites.
    pub wan_bytes: u64,
    /// The estimated time in seconds to finish all pending work at the current rate. It is `None`
    /// if there is no work or no measured rate.
    pub eta_s: Option<u64>,
    /// Human-readable reasons why pending work is not being done. It is empty if no work is
    /// blocked.
    pub blocked_reasons: Vec<String>,
    /// Up to 100 of the quarantined stripes.
    pub quarantined: Vec<QuarantinedStripe>,
    /// The total number of quarantined stripes.
    pub quarantined_total: u64,
    /// The health of each node, based on its heartbeats.
    pub nodes: Vec<v1::NodeHealth>,
    /// The health of each volume, except fenced volumes that no node serves any longer.
    pub volumes: Vec<VolumeHealth>,
    /// The active disruption lease, if any.
    pub lease: Option<Lease>,
}

/// A request for permission to stop a node for maintenance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StopRequest {
    pub node: crate::ids::NodeName,
    /// Whether the caller accepts that writes are rejected while the node is down.
    pub allow_write_outage: bool,
}

impl StopRequest {
    /// Creates a request that is granted only if writes continue.
    pub fn new(node: crate::ids::NodeName) -> Self {
        Self {
            node,
            allow_write_outage: false,
        }
    }
}

/// The response to a request to stop a node for maintenance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StopDecision {
    /// The node may stop, and no other node may stop until this node returns or its disruption
    /// lease expires.
    Granted,
    /// The node must not stop yet, and the string explains why. The caller should retry later.
    Deferred(String),
}

/// The space usage and scrub status of one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeHealth {
    pub volume: VolumeId,
    /// The size in bytes of the shards that the catalog places on the volume.
    pub catalog_bytes: u64,
    /// The used disk space in bytes, as last reported by the node.
    pub used_bytes: u64,
    /// The free space in bytes, as last reported by the node.
    pub free_bytes: u64,
    pub scrub: ScrubStatus,
}

/// How recently the shards of a volume were verified.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScrubStatus {
    /// Shard counts by time since the last verification. The buckets end at 1, 2, 4, 7, 14 and 28
    /// days. The last bucket contains the shards that are older or were never verified.
    pub histogram: [u64; 7],
    /// The time of the oldest verification, or `None` if the volume is empty. For a shard that was
    /// never verified, its write time is used.
    pub oldest: Option<WallMillis>,
    /// The number of corrupt shards found since the node started.
    pub corrupt: u64,
    /// The number of shards verified since the node started.
    pub verified: u64,
    /// Whether a scrub requested by an operator is running.
    pub manual: bool,
}

/// The status that a node periodically sends to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    pub node: NodeId,
    /// The incarnation of the node's data directory.
    pub incarnation: crate::ids::Incarnation,
    /// The start time of the node's process, by its own clock.
    pub process_started_at: WallMillis,
    /// All volumes that the node serves.
    pub volumes: Vec<ServedVolume>,
    /// The number of repair tasks that the node is running.
    pub tasks: u32,
}

/// The status of a volume, as reported by its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServedVolume {
    pub volume: VolumeId,
    /// The state that the node observes, which may differ from the state in the layout.
    pub state: crate::layout::VolumeState,
    /// The number of stored shards.
    pub shards: u64,
    /// The number of bytes in live records.
    pub used_bytes: u64,
    /// The free disk space in bytes.
    pub free_bytes: u64,
    pub limits: super::SpaceLimits,
    pub scrub: ScrubStatus,
    /// Whether I/O on the volume has stalled.
    pub stalled: bool,
}

/// The result of a repair task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RepairOutcome {
    /// The shards were written, and the relocation was committed.
    Relocated {
        /// The number of shard bytes written.
        written_bytes: u64,
        /// The number of shard bytes read.
        read_bytes: u64,
        /// The part of the bytes read and written that was transferred between sites.
        wan_bytes: u64,
    },
    /// The stripe was changed or deleted after the task was planned, so it must be planned again.
    Outdated,
    /// Fewer than `k` intact shards are available. Retrying cannot help until the cluster changes.
    Irreparable(String),
}

/// The predicted effect of losing a set of sites, nodes and volumes now.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WhatIf {
    /// The scenario that was evaluated.
    pub scenario: FailureScenario,
    /// The nodes that would be lost, including the nodes of lost sites.
    pub nodes_lost: Vec<NodeId>,
    /// The data by redundancy margin after the failure. Data in the `Unreadable` entry would stay
    /// unreadable until a lost component returned.
    pub by_margin: TotalsByMargin,
    /// The data that would still meet the durability target of its profile.
    pub meets_target: StripeTotals,
    /// The data that would not meet its durability target.
    pub below_target: StripeTotals,
    /// Whether all stored data would remain readable.
    pub all_readable: bool,
    /// Whether a majority of the voters would remain, which is required to elect a leader and to
    /// commit writes.
    pub quorum: bool,
    /// The number of remaining voters and the total number of voters.
    pub voters: (u32, u32),
    /// The effect on new writes with each profile.
    pub writes: Vec<WriteImpact>,
    /// The data that repair would rebuild elsewhere to meet the durability target if no lost
    /// component returned.
    pub rebuild: StripeTotals,
    /// The number of bytes of `rebuild` that would be rebuilt first, because one more failure
    /// could make them unreadable.
    pub urgent_bytes: u64,
    /// The least number of bytes of `rebuild` for which the remaining disks would have no space.
    pub shortfall_bytes: u64,
    /// The number of bytes that the rebuild would transfer between sites.
    pub wan_bytes: u64,
    /// The estimated duration of the rebuild in seconds, at `rate_bytes_per_s`.
    pub repair_s: Option<u64>,
    /// The assumed repair rate, which was either measured recently or supplied by the caller.
    pub rate_bytes_per_s: u64,
    /// The sites whose object storage holds all shards of some stripes, regardless of the scenario.
    pub single_providers: Vec<crate::ids::SiteName>,
}

/// The effect of a failure scenario on new writes with one profile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteImpact {
    pub profile: crate::ids::ProfileName,
    /// The failures that new writes would tolerate, strongest first. It is empty if writes would be
    /// rejected.
    pub durability: super::ToleratedFailures,
    /// Whether new writes would meet the profile's durability target.
    pub meets_target: bool,
    /// The reason why writes would be rejected or degraded. It is empty otherwise.
    pub reason: String,
}

/// The predicted effect of draining a node or volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainPlan {
    pub target: DrainTarget,
    /// The volumes that would be drained.
    pub volumes: Vec<VolumeId>,
    /// Whether the other volumes have enough free space, and every profile that meets its
    /// durability target now would still meet it.
    pub safe: bool,
    /// Human-readable explanations of `safe`, for each profile and for the free space.
    pub reasons: Vec<String>,
    /// The data that remains to be moved.
    pub moves: StripeTotals,
    /// The free space in bytes on the volumes that can receive the data.
    pub free_elsewhere_bytes: u64,
    /// The estimated duration in seconds, at `rate_bytes_per_s`.
    pub duration_s: Option<u64>,
    /// The assumed transfer rate.
    pub rate_bytes_per_s: u64,
    /// Whether the drain is complete, so that the node or volume can be removed.
    pub empty: bool,
    /// The guarantees that the cluster would lose if the target were removed permanently.
    pub removal_risks: Vec<String>,
}
