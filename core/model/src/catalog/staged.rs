//! Staged commits, which enter the Raft log while their shards are still being written, so that a write takes one round
//! trip.
//!
//! The coordinator acknowledges a write when the commit is staged and every shard is durable, each in the volume epoch
//! that the coordinator knew before it proposed. It then confirms the commit, which creates the version. If the
//! coordinator fails, the leader queries the volumes and resolves the commit according to [`verdict`]. The protocol is
//! based on parallel commits (Taft et al., SIGMOD 2020, §3.1.1) and is described in `docs/adr/0005-staged-seals.md`.
//!
//! **Invariants.**
//! - A key has at most one staged commit, and it has no live version during that time. No other command changes the key
//!   until the commit is resolved, so the version number in the receipt stays available.
//! - A staged commit is invisible but may have been acknowledged. A consistent read therefore waits until it is
//!   resolved.
//! - Confirmation does not check durability again. Repair restores any redundancy lost in the meantime, as it does
//!   after any commit.
//! - A volume changes its epoch before it reports a shard as missing. The staged commit therefore was not acknowledged
//!   and never will be. This argument does not depend on clocks.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    catalog::record::{CommitRecord, CommittedVersion},
    ids::{ObjectKey, WriteId},
};

/// All seals that are staged.
pub type Staged = Arc<BTreeMap<ObjectKey, Arc<StagedCommit>>>;

/// A seal whose shards are still under way.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    /// With one stripe, all of whose shards are named as persisted.
    pub seal: CommitRecord,
    /// For each shard: the [`crate::shard::DurableShard::epoch`] in which it must become durable.
    pub epochs: Vec<u64>,
}

/// A [`Stage`] that was accepted.
#[derive(Debug)]
pub struct StagedCommit {
    /// What it is to be.
    pub record: CommittedVersion,
    /// As in its command.
    pub epochs: Vec<u64>,
}

/// Ends a staged seal. The first one counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settle {
    /// Its key.
    pub key: ObjectKey,
    /// Its attempt.
    pub instance: WriteId,
    /// What becomes of it.
    pub verdict: Verdict,
}

/// What becomes of a staged seal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// It may have been acknowledged, and is a version from now on.
    Confirm {
        /// Bit `i`: shard `i` is durable where it was placed.
        persisted: u32,
        /// Bit `i`: the holder of shard `i` did not answer. Nothing counts on it, but readers and repair look there.
        unheard: u32,
    },
    /// It was not acknowledged. Its shards are orphans, unless its coordinator seals them after all.
    Abort,
}

impl Verdict {
    /// Keeps a seal with what the holders said of its shards, in order.
    pub fn keep(shards: &[Holding]) -> Self {
        let bits = |wanted| shards.iter().rev().fold(0, |bits, said| bits << 1 | u32::from(*said == wanted));
        Self::Confirm { persisted: bits(Holding::Sound), unheard: bits(Holding::Unheard) | bits(Holding::GivenUp) }
    }
}

/// What a holder says of a staged shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Holding {
    /// It is durable and proven.
    Sound,
    /// It was written, and cannot be read.
    Damaged,
    /// It never came: the volume was open all the time, and has its index in memory.
    Missing,
    /// It is not there, and the volume was opened anew. Its disk may have lost it.
    MissingAfterRestart,
    /// No answer.
    Unheard,
    /// No answer, and none is expected: the volume is fenced, or its node is lost.
    GivenUp,
}

impl Holding {
    /// Of a shard that was staged for epoch `staged`, and is missing in epoch `now`. An opening draws 64 random bits, and counts up from them.
    pub fn missing(staged: u64, now: u64) -> Self {
        if u32::try_from(now.wrapping_sub(staged)).is_ok() { Self::Missing } else { Self::MissingAfterRestart }
    }
}

/// What becomes of a seal with `data` data shards whose coordinator is gone; `None` while too few holders are heard.
///
/// It is aborted when a shard never came. One that is missing after a restart counts only if nobody's return could make it readable.
pub fn verdict(shards: &[Holding], data: usize) -> Option<Verdict> {
    let count = |wanted| shards.iter().filter(|said| **said == wanted).count();
    let (sound, unheard) = (count(Holding::Sound), count(Holding::Unheard));
    if count(Holding::Missing) > 0 || (count(Holding::MissingAfterRestart) > 0 && sound + unheard < data) {
        return Some(Verdict::Abort);
    }
    (sound >= data || unheard == 0).then(|| Verdict::keep(shards))
}
