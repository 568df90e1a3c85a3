//! Deliberate bugs, which verify that the simulator's checks detect real defects.
//!
//! Each bug has one name, which is used on the command line and in replay commands.

use std::{fmt, str::FromStr};

/// A deliberate bug that the checks must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlantedBug {
    /// Volumes report a sync that never happened.
    VolumeAcksBeforeSync,
    /// The Raft log reports buffered writes as durable.
    LogAcksBeforeSync,
    /// Volumes never make the names of new segments durable.
    VolumeSkipsDirectorySync,
    /// One shard in ten is acknowledged by its node without being written.
    NodeAcksUnwritten,
    /// The leader returns a read index of 0 to followers without confirming its commit index.
    ReadIndexUnconfirmed,
    /// Repair commits new shard locations without writing the shards there.
    RelocationsUnwritten,
    /// Garbage collection immediately deletes copies that the catalog does not reference yet.
    PrematureGarbageCollection,
    /// Repair writes rebuilt shards that do not match the stripe's root hash.
    RepairIgnoresRoot,
    /// A gateway's heartbeats omit its keyring, its readiness and its failed operations.
    GatewayHidesProblems,
    /// A gateway sends every proposal to the node that accepted its first one.
    NoFailover,
    /// Link probes wait in a growing queue, so healthy links appear to be slow.
    ProbesSlowDown,
    /// The warning about a stalled volume remains after the stall has ended.
    StallNeverCleared,
    /// The evidence of a node omits its warnings.
    WarningsOmitted,
    /// An isolated node serves a read without syncing its audit record.
    JournalAcksBeforeSync,
    /// The site cache leaves the files of an erased study on its disk.
    CacheKeepsErased,
    /// A bug in the switch-over from the originals to a pack.
    Packing(PackingBug),
    /// A bug in production code, defined by `chaos/bugs/NAME.patch`. `cargo xtask sim` applies the
    /// patch to a copy of the source tree.
    Patch(&'static str),
}

/// A deliberate bug in the switch-over. The harness implements all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackingBug {
    /// A node activates a pending pack without reading it.
    ActivationUnverified,
    /// A verifier activates a pack that has failed its verification.
    InvalidPackActivated,
    /// A pack is activated although its parity shards were not written.
    ActivationBelowTarget,
    /// The originals are deleted as soon as their pack is pending.
    ReleaseAtPrepare,
    /// A pack is deleted when one member is purged, although other members are live.
    LivePackFreed,
    /// A switch-over makes the deleted versions of its study visible again.
    DeletedMemberReturns,
}

impl PackingBug {
    pub const ALL: [Self; 6] = [
        Self::ActivationUnverified,
        Self::InvalidPackActivated,
        Self::ActivationBelowTarget,
        Self::ReleaseAtPrepare,
        Self::LivePackFreed,
        Self::DeletedMemberReturns,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::ActivationUnverified => "activation-unverified",
            Self::InvalidPackActivated => "invalid-pack-activated",
            Self::ActivationBelowTarget => "activation-below-target",
            Self::ReleaseAtPrepare => "release-at-prepare",
            Self::LivePackFreed => "live-pack-freed",
            Self::DeletedMemberReturns => "deleted-member-returns",
        }
    }
}

/// The other bugs that the harness implements without changing production code.
const HARNESS_BUGS: [PlantedBug; 15] = [
    PlantedBug::VolumeAcksBeforeSync,
    PlantedBug::LogAcksBeforeSync,
    PlantedBug::VolumeSkipsDirectorySync,
    PlantedBug::NodeAcksUnwritten,
    PlantedBug::ReadIndexUnconfirmed,
    PlantedBug::RelocationsUnwritten,
    PlantedBug::PrematureGarbageCollection,
    PlantedBug::RepairIgnoresRoot,
    PlantedBug::GatewayHidesProblems,
    PlantedBug::NoFailover,
    PlantedBug::ProbesSlowDown,
    PlantedBug::StallNeverCleared,
    PlantedBug::WarningsOmitted,
    PlantedBug::JournalAcksBeforeSync,
    PlantedBug::CacheKeepsErased,
];

/// Returns all bugs that this build can enable. Bugs in production code exist only in the patched
/// copy of the tree, which receives their names at compile time through `PACSVAULT_BUGS`.
pub fn planted_bugs() -> Vec<PlantedBug> {
    let patches = option_env!("PACSVAULT_BUGS")
        .unwrap_or_default()
        .split_terminator(',')
        .map(PlantedBug::Patch);
    HARNESS_BUGS
        .into_iter()
        .chain(PackingBug::ALL.map(PlantedBug::Packing))
        .chain(patches)
        .collect()
}

impl fmt::Display for PlantedBug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::VolumeAcksBeforeSync => "volume-acks-before-sync",
            Self::LogAcksBeforeSync => "log-acks-before-sync",
            Self::VolumeSkipsDirectorySync => "volume-forgets-names",
            Self::NodeAcksUnwritten => "node-acks-unwritten",
            Self::ReadIndexUnconfirmed => "read-index-unconfirmed",
            Self::RelocationsUnwritten => "relocations-unwritten",
            Self::PrematureGarbageCollection => "sweeps-at-once",
            Self::RepairIgnoresRoot => "repair-ignores-root",
            Self::GatewayHidesProblems => "gateway-hides-problems",
            Self::NoFailover => "no-failover",
            Self::ProbesSlowDown => "probes-slow-down",
            Self::StallNeverCleared => "stall-never-cleared",
            Self::WarningsOmitted => "warnings-omitted",
            Self::JournalAcksBeforeSync => "journal-acks-before-sync",
            Self::CacheKeepsErased => "cache-keeps-erased",
            Self::Packing(bug) => bug.name(),
            Self::Patch(name) => name,
        })
    }
}

impl FromStr for PlantedBug {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bugs = planted_bugs();
        bugs.iter()
            .find(|bug| bug.to_string() == text)
            .copied()
            .ok_or_else(|| {
                let names: Vec<String> = bugs.iter().map(ToString::to_string).collect();
                format!(
                    "unknown planted bug {text}; the bugs are {}",
                    names.join(", ")
                )
            })
    }
}
