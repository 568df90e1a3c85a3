//! The types of faults that the simulator injects.
//!
//! # Invariants
//!
//! - Every type is drawn by some seeds, and is counted under its coverage tag when it takes effect.
//! - Every fault ends when the nemesis heals the cluster, except for permanent damage, which must
//!   be repaired.

use std::{fmt, str::FromStr};

/// A type of fault. The variant names determine the names on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// One node's process dies; its machine keeps the page cache.
    Crash,
    /// One node loses power. Unsynced writes may be lost, torn or reordered.
    PowerLoss,
    /// A node loses power during a randomly chosen disk operation.
    PowerLossInOperation,
    /// A site loses power.
    SitePowerLoss,
    /// All sites but one lose power.
    MajorityPowerLoss,
    /// All nodes lose power simultaneously.
    TotalPowerLoss,
    /// One direction of a link is cut.
    CutOneWay,
    /// A site is cut off from all other sites.
    IsolateSite,
    /// Two sites cannot reach each other, but both can reach the remaining sites.
    Bridge,
    /// Messages are lost, duplicated and delayed, on all links or on a few.
    Storm,
    /// One node's disks become slow.
    SlowDisk,
    /// An upcoming sync, write or directory operation of one volume fails.
    FailingVolumeSync,
    /// Bits of one volume's segments flip.
    BitRot,
    /// One volume's disk is temporarily full.
    FullVolume,
    /// One node's process temporarily runs out of file descriptors or memory. Its disks are
    /// healthy.
    Shortage,
    /// An upcoming operation on one node's Raft log fails.
    FailingLogSync,
    /// An upcoming operation on one node's state store fails.
    FailingStateStore,
    /// A wall clock jumps.
    ClockJump,
    /// The wall clock of one node, usually the leader, is temporarily wrong by one or ten years.
    LargeClockError,
    /// Leadership is transferred to another node.
    TransferLeader,
    /// A client stops in the middle of a write.
    ClientCrash,
    /// A client's process is paused for up to several seconds, and then resumes.
    PausedClient,
    /// A client's wall clock is temporarily wrong, either by up to an hour or by so much that all
    /// of its writes must be rejected.
    ClientClock,
    /// A node is down for long enough that repair can start.
    LongAbsence,
    /// The leader's process dies, or loses power.
    LeaderCrash,
    /// A node that participates in a repair crashes during the repair.
    CrashInRepair,
    /// A replica crashes while it downloads a snapshot.
    CrashInSnapshot,
    /// A machine loses all its data; another node takes its place.
    WipeNode,
    /// A disk is replaced by an empty one.
    ReplaceVolume,
    /// A volume is fenced while a client writes to its node.
    FenceInWrite,
    /// A node is drained. It is then removed, or the drain is canceled.
    DrainNode,
    /// A volume is drained, and the drain is canceled later.
    DrainVolume,
    /// A node joins.
    AddNode,
    /// The operator starts a scrub on every node and retries quarantined stripes.
    ScrubNow,
    /// Sectors of one volume's segments cannot be read until they are written again.
    LatentErrors,
    /// A write to one volume goes to the wrong offset in its file, but reports success.
    MisdirectedWrite,
    /// A write to one volume is reported as written and synced, but is not persisted.
    LostWrite,
    /// Regions of one volume return their contents from before the last sync, temporarily or
    /// permanently.
    StaleReads,
    /// Reads of some offsets on one volume temporarily return data from other offsets.
    MisdirectedRead,
    /// Messages on a link or between two sites are queued, and then arrive in a burst.
    HeldLink,
    /// The latency of a link or between two sites increases temporarily.
    SlowLink,
    /// One node is partitioned from the other nodes in its site. Other sites can reach all of them.
    SplitInSite,
    /// One link is repeatedly cut and restored.
    FlappingLink,
    /// One site is repeatedly isolated and reconnected.
    FlappingSite,
    /// The site of the current leader is repeatedly isolated and reconnected.
    LeaderSiteFlap,
    /// A site is down for long enough that repair can start.
    SiteOutage,
    /// A node's process is paused for up to several seconds, and then resumes.
    PausedNode,
    /// The leader's process is paused for up to several seconds, and then resumes.
    PausedLeader,
    /// A node's monotonic clock runs far too fast or too slow for a while.
    ClockRate,
    /// A study is assigned another profile, or its profile override is removed.
    ChangeProfile,
    /// I/O on one node's Raft log temporarily does not complete.
    StalledLog,
    /// I/O on one node's catalog temporarily does not complete.
    StalledCatalog,
    /// I/O on one volume temporarily does not complete.
    StalledVolume,
    /// The links of one site temporarily have little bandwidth.
    BandwidthLimit,
    /// The links of one site temporarily deliver only small messages.
    LargePacketLoss,
    /// All volumes of one site are temporarily full.
    FullSite,
    /// A packer, a verifier or the leader crashes between two steps of a switch-over.
    CrashInPacking,
    /// A node proposes packs that do not match what it has written.
    FaultyPacker,
}

/// All fault types. The order affects the scenario that each seed produces.
pub const FAULTS: [Fault; 58] = [
    Fault::Crash,
    Fault::PowerLoss,
    Fault::PowerLossInOperation,
    Fault::SitePowerLoss,
    Fault::MajorityPowerLoss,
    Fault::TotalPowerLoss,
    Fault::CutOneWay,
    Fault::IsolateSite,
    Fault::Bridge,
    Fault::Storm,
    Fault::SlowDisk,
    Fault::FailingVolumeSync,
    Fault::BitRot,
    Fault::FullVolume,
    Fault::FailingLogSync,
    Fault::ClockJump,
    Fault::TransferLeader,
    Fault::ClientCrash,
    Fault::PausedClient,
    Fault::ClientClock,
    Fault::LongAbsence,
    Fault::LeaderCrash,
    Fault::CrashInRepair,
    Fault::CrashInSnapshot,
    Fault::WipeNode,
    Fault::ReplaceVolume,
    Fault::FenceInWrite,
    Fault::DrainNode,
    Fault::DrainVolume,
    Fault::AddNode,
    Fault::ScrubNow,
    Fault::LatentErrors,
    Fault::MisdirectedWrite,
    Fault::LostWrite,
    Fault::StaleReads,
    Fault::HeldLink,
    Fault::SlowLink,
    Fault::SplitInSite,
    Fault::FlappingLink,
    Fault::FlappingSite,
    Fault::LeaderSiteFlap,
    Fault::SiteOutage,
    Fault::PausedNode,
    Fault::PausedLeader,
    Fault::ClockRate,
    Fault::ChangeProfile,
    Fault::FailingStateStore,
    Fault::MisdirectedRead,
    Fault::Shortage,
    Fault::LargeClockError,
    Fault::StalledLog,
    Fault::StalledCatalog,
    Fault::StalledVolume,
    Fault::BandwidthLimit,
    Fault::LargePacketLoss,
    Fault::FullSite,
    Fault::CrashInPacking,
    Fault::FaultyPacker,
];

/// The fault types that the steps of packing trigger. They are not part of the fault schedule.
pub const PACKING_FAULTS: [Fault; 2] = [Fault::CrashInPacking, Fault::FaultyPacker];

/// The fault types that `faults::gray` implements.
pub(super) const GRAY_FAULTS: [Fault; 6] = [
    Fault::StalledLog,
    Fault::StalledCatalog,
    Fault::StalledVolume,
    Fault::BandwidthLimit,
    Fault::LargePacketLoss,
    Fault::FullSite,
];

impl Fault {
    /// Returns the coverage tag of this fault type.
    pub fn coverage_tag(self) -> &'static str {
        match self {
            Self::Crash => "fault: process crash",
            Self::PowerLoss => "fault: power loss of a node",
            Self::PowerLossInOperation => "fault: power loss at a disk operation",
            Self::SitePowerLoss => "fault: power loss of a site",
            Self::MajorityPowerLoss => "fault: power loss of all sites but one",
            Self::TotalPowerLoss => "fault: power loss of the entire cluster",
            Self::CutOneWay => "fault: one-way partition",
            Self::IsolateSite => "fault: site isolated",
            Self::Bridge => "fault: bridge topology",
            Self::Storm => "fault: lossy network",
            Self::SlowDisk => "fault: slow disks",
            Self::FailingVolumeSync => "fault: volume sync fails",
            Self::BitRot => "fault: bit rot",
            Self::FullVolume => "fault: volume full",
            Self::Shortage => "fault: process short of descriptors or memory",
            Self::FailingLogSync => "fault: log sync fails",
            Self::FailingStateStore => "fault: state store fails",
            Self::ClockJump => "fault: wall clock jumps",
            Self::LargeClockError => "fault: large wall clock error on one node",
            Self::TransferLeader => "fault: leadership transferred",
            Self::ClientCrash => "fault: client crash",
            Self::PausedClient => "fault: client paused",
            Self::ClientClock => "fault: client clock error",
            Self::LongAbsence => "fault: long node outage",
            Self::LeaderCrash => "fault: leader crashes",
            Self::CrashInRepair => "fault: crash during a repair",
            Self::CrashInSnapshot => "fault: crash during a snapshot",
            Self::WipeNode => "fault: machine wiped",
            Self::ReplaceVolume => "fault: volume replaced",
            Self::FenceInWrite => "operator: fences a volume during a write",
            Self::DrainNode => "operator: drains a node",
            Self::DrainVolume => "operator: drains a volume",
            Self::AddNode => "operator: adds a node",
            Self::ScrubNow => "operator: starts a full scrub",
            Self::LatentErrors => "fault: latent read errors",
            Self::MisdirectedWrite => "fault: misdirected write",
            Self::LostWrite => "fault: lost write",
            Self::StaleReads => "fault: stale reads",
            Self::MisdirectedRead => "fault: misdirected read",
            Self::HeldLink => "fault: link held and released",
            Self::SlowLink => "fault: temporary link slowdown",
            Self::SplitInSite => "fault: partition within a site",
            Self::FlappingLink => "fault: flapping link",
            Self::FlappingSite => "fault: flapping site",
            Self::LeaderSiteFlap => "fault: leader's site flaps",
            Self::SiteOutage => "fault: long site outage",
            Self::PausedNode => "fault: node paused",
            Self::PausedLeader => "fault: leader paused",
            Self::ClockRate => "fault: clock drift",
            Self::ChangeProfile => "operator: changes the profile of a study",
            Self::StalledLog => "fault: log stalled",
            Self::StalledCatalog => "fault: catalog stalled",
            Self::StalledVolume => "fault: volume stalled",
            Self::BandwidthLimit => "fault: bandwidth limited",
            Self::LargePacketLoss => "fault: large packets lost",
            Self::FullSite => "fault: site full",
            Self::CrashInPacking => "fault: crash during a switch-over",
            Self::FaultyPacker => "fault: faulty packer",
        }
    }
}

/// Formats the name used on the command line, for example `bit-rot` for `BitRot`.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, letter) in format!("{self:?}").char_indices() {
            if letter.is_uppercase() && index > 0 {
                f.write_str("-")?;
            }
            write!(f, "{}", letter.to_ascii_lowercase())?;
        }
        Ok(())
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = FAULTS.into_iter().find(|fault| fault.to_string() == text);
        found.ok_or_else(|| {
            let names: Vec<String> = FAULTS.iter().map(ToString::to_string).collect();
            format!(
                "unknown fault type {text}; the types are {}",
                names.join(", ")
            )
        })
    }
}
