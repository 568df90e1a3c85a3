//! Staged commits, which enter the Raft log while their shards are still being written, so that a
//! write takes one round trip.
//!
//! Each volume has an epoch, a number that changes when the volume is opened and before it reports
//! a staged shard as missing. A staged commit lists the epochs that the coordinator knew when it
//! proposed the commit. The coordinator acknowledges the write when the commit is staged and every
//! shard is durable in the listed epoch. It then confirms the commit, which creates the version. If
//! the coordinator fails, the leader queries the volumes and resolves the commit according to
//! [`decide_commit`]. The protocol is based on parallel commits (Taft et al., SIGMOD 2020, §3.1.1)
//! and is described in `docs/adr/0005-staged-commits.md`.
//!
//! # Invariants
//!
//! - A key has at most one staged commit, and the key has no live version while that commit is
//!   staged. No other command changes the key until the commit is resolved, so the version number
//!   in the receipt stays available.
//! - A staged commit is invisible but may have been acknowledged. A consistent read therefore waits
//!   until it is resolved.
//! - Confirmation does not check durability again. Repair restores any redundancy lost in the
//!   meantime, as it does after any commit.
//! - A volume changes its epoch before it reports a shard as missing, so a shard that arrives later
//!   cannot become durable in the staged epoch. If a shard never arrived, its staged commit
//!   therefore was not acknowledged and never will be. This argument does not depend on clocks.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    catalog::record::{CommitRecord, CommittedVersion},
    ids::{ObjectKey, WriteId},
};

/// All staged commits, by object key.
pub type StagedCommits = Arc<BTreeMap<ObjectKey, Arc<StagedCommit>>>;

/// A request to stage a commit whose shards are still being written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    /// The commit record. It has exactly one stripe, and lists all shards as persisted.
    pub commit: CommitRecord,
    /// For each shard, the [`crate::shard::DurableShard::epoch`] in which it must become durable.
    pub epochs: Vec<u64>,
}

/// A [`Stage`] request that the catalog has accepted.
#[derive(Debug)]
pub struct StagedCommit {
    /// The version that is created if the commit is confirmed.
    pub record: CommittedVersion,
    /// The volume epochs from the [`Stage`] request.
    pub epochs: Vec<u64>,
}

/// Resolves a staged commit. Only the first resolution in the log takes effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settle {
    pub key: ObjectKey,
    pub write_id: WriteId,
    pub decision: CommitDecision,
}

/// The resolution of a staged commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CommitDecision {
    /// The write may have been acknowledged, so it becomes a version.
    Confirm {
        /// Bit `i` is set if shard `i` is durable on its assigned volume.
        persisted: u32,
        /// Bit `i` is set if the volume of shard `i` did not respond. Such a shard does not
        /// contribute to durability, but reads and repair still check that volume.
        unreachable: u32,
    },
    /// The write was not acknowledged. Its shards stay unreferenced unless the coordinator later
    /// commits them without staging.
    Abort,
}

impl CommitDecision {
    /// Returns the decision that confirms a commit, given the status of each shard in shard order.
    pub fn confirm(shards: &[StagedShardStatus]) -> Self {
        let mask = |wanted| {
            shards
                .iter()
                .rev()
                .fold(0, |mask, status| mask << 1 | u32::from(*status == wanted))
        };
        Self::Confirm {
            persisted: mask(StagedShardStatus::Durable),
            unreachable: mask(StagedShardStatus::Unreachable) | mask(StagedShardStatus::VolumeLost),
        }
    }
}

/// The status of a staged shard, as determined by querying its volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StagedShardStatus {
    /// The shard is durable and passed verification.
    Durable,
    /// The shard was written but cannot be read.
    Corrupt,
    /// The shard never arrived. This is certain because the volume has been open, with its index in
    /// memory, since the commit was staged.
    Missing,
    /// The shard is absent, but the volume has been reopened. The shard may have been written and
    /// then lost by the disk.
    MissingAfterRestart,
    /// The volume did not respond.
    Unreachable,
    /// The volume did not respond and is not expected to, because it is fenced or its node is lost.
    VolumeLost,
}

impl StagedShardStatus {
    /// Classifies a shard that was staged for `staged_epoch` and is missing in `current_epoch`.
    ///
    /// A volume chooses a random 64-bit epoch when it is opened and only increments the epoch while
    /// it stays open. A difference between the two epochs that fits in 32 bits therefore shows,
    /// with high probability, that the volume has not been reopened.
    pub fn missing(staged_epoch: u64, current_epoch: u64) -> Self {
        if u32::try_from(current_epoch.wrapping_sub(staged_epoch)).is_ok() {
            Self::Missing
        } else {
            Self::MissingAfterRestart
        }
    }
}

/// Decides the outcome of a staged commit whose coordinator has failed. Returns `None` while too
/// few volumes have responded.
///
/// The commit is aborted if any shard never arrived. A shard that is missing after a restart causes
/// an abort only if the stripe would be unreadable even with every shard whose status is
/// `Unreachable`. Shards with the status `VolumeLost` are not counted. Otherwise, the commit is
/// confirmed as soon as `data_shards` shards are durable or no shard has the status `Unreachable`.
pub fn decide_commit(shards: &[StagedShardStatus], data_shards: usize) -> Option<CommitDecision> {
    let count = |wanted| shards.iter().filter(|status| **status == wanted).count();
    let durable_count = count(StagedShardStatus::Durable);
    let unreachable_count = count(StagedShardStatus::Unreachable);
    if count(StagedShardStatus::Missing) > 0
        || (count(StagedShardStatus::MissingAfterRestart) > 0
            && durable_count + unreachable_count < data_shards)
    {
        return Some(CommitDecision::Abort);
    }
    (durable_count >= data_shards || unreachable_count == 0)
        .then(|| CommitDecision::confirm(shards))
}
