//! The scenarios of self-healing trials, which `crate::trials::self_healing` runs.

use std::fmt;

use clap::ValueEnum;

/// The event to which the cluster reacts in a self-healing trial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum HealingTrial {
    /// More disks than the profile tolerates fail every read for a few seconds.
    ReadErrors,
    /// The disks of one site fail every operation for a while, and then those of another site.
    SiteIoErrors,
    /// A site restarts with read-only disks, and another site fails.
    ReadOnlyMounts,
    /// A node loses its data directory, but not its volumes.
    LostMetadata,
    /// All sites are without power for 22 hours or for several days.
    PowerFailure,
    /// The link between two sites is cut, and one reads what the other stores.
    CutLink,
    /// A study is sent again while a site is down. Another site fails as that site returns.
    ResendInOutage,
    /// The cluster is rewound to the time before a disk was replaced, and then loses a site.
    RewindAfterRepair,
    /// More shards than the profile tolerates are corrupt, but in different chunks.
    CorruptChunks,
    /// The volume files of three running nodes are deleted.
    DeletedFiles,
    /// A site is lost while the disks are 60% to 88% full.
    FullDisks,
    /// A node reboots while a study is due for packing.
    Reboot,
    /// A stored study is sent five more times.
    Duplicates,
    /// A shard is corrupted while an operator has paused repair.
    PausedRepair,
    /// Small instances arrive without pauses while a replaced disk is slowly rebuilt.
    SlowRepair,
}

/// Formats the name used on the command line.
impl fmt::Display for HealingTrial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}
