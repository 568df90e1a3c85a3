//! Derives the remaining redundancy of objects from the results of reading their shards.
//!
//! # Invariants
//!
//! An object is reported as fully redundant only if each of its shards was verified, and the shards
//! together meet its durability target.

use pacsvault_coordinator::{ShardCheck, ShardFinding};
use pacsvault_model::{
    catalog::CommittedVersion,
    layout::{
        DurabilityTarget, Failures, Layout,
        survival::{PlacedShard, covers, max_tolerated_failures, survives},
    },
};

/// The number of shards in each state.
#[derive(Debug, Default)]
pub struct ShardCounts {
    /// Shards that were read and are intact.
    pub verified: u64,
    /// Shards that await repair.
    pub missing: u64,
    /// Shards on volumes that did not respond.
    pub unreachable: u64,
    /// Shards that failed verification.
    pub corrupt: u64,
}

impl ShardCounts {
    /// Counts one shard.
    pub fn add(&mut self, finding: &ShardFinding) {
        match finding {
            ShardFinding::Verified => self.verified += 1,
            ShardFinding::Missing => self.missing += 1,
            ShardFinding::Unreachable(_) => self.unreachable += 1,
            ShardFinding::Corrupt(_) => self.corrupt += 1,
        }
    }
}

/// The number of objects in each state. An object is counted in every field that applies to it.
#[derive(Debug, Default)]
pub struct Summary {
    /// All objects.
    pub objects: u64,
    /// Objects whose shards were all verified and meet the durability target.
    pub fully_redundant: u64,
    /// Objects with a corrupt shard.
    pub corrupt: u64,
    /// Objects with too few verified shards to be read.
    pub unreadable: u64,
    /// Objects with a shard on an unreachable volume.
    pub unreachable: u64,
    /// Objects with a shard that awaits repair.
    pub missing: u64,
    /// Objects whose shards were all verified but whose placement is below the durability target.
    pub below_target: u64,
}

impl Summary {
    /// Counts one object. `tolerated` is the result of [`tolerated_failures`] for its `checks`.
    pub fn add(
        &mut self,
        checks: &[ShardCheck],
        tolerated: &[Failures],
        target: &DurabilityTarget,
    ) {
        let count_if_any = |matches: fn(&ShardFinding) -> bool| {
            u64::from(checks.iter().any(|check| matches(&check.finding)))
        };
        let all_verified = checks
            .iter()
            .all(|check| check.finding == ShardFinding::Verified);
        let meets_target = covers(tolerated, target);
        self.objects += 1;
        self.fully_redundant += u64::from(all_verified && meets_target);
        self.below_target += u64::from(all_verified && !meets_target);
        self.corrupt += count_if_any(|finding| matches!(finding, ShardFinding::Corrupt(_)));
        self.unreachable += count_if_any(|finding| matches!(finding, ShardFinding::Unreachable(_)));
        self.missing += count_if_any(|finding| *finding == ShardFinding::Missing);
        self.unreadable += u64::from(tolerated.is_empty());
    }
}

/// Returns the failures that every stripe survives with its verified shards. The result is empty if
/// the object is unreadable.
pub fn tolerated_failures(
    version: &CommittedVersion,
    checks: &[ShardCheck],
    layout: &Layout,
) -> Vec<Failures> {
    let data_shards = version.commit.code.data();
    let stripes: Vec<Vec<PlacedShard>> = checks
        .chunk_by(|left, right| left.stripe == right.stripe)
        .map(|stripe_checks| {
            stripe_checks
                .iter()
                .filter(|check| check.finding == ShardFinding::Verified)
                .map(|check| PlacedShard {
                    shard: check.shard,
                    volume: check.volume,
                })
                .collect()
        })
        .collect();
    let mut candidates: Vec<Failures> = stripes
        .iter()
        .flat_map(|shards| max_tolerated_failures(shards, data_shards, layout))
        .collect();
    candidates.sort_unstable_by(|a, b| b.cmp(a));
    candidates.dedup();
    candidates.retain(|failures| {
        stripes.iter().all(|shards| {
            survives(
                shards,
                data_shards,
                &DurabilityTarget::single(*failures),
                layout,
            )
            .is_ok()
        })
    });
    candidates
}
