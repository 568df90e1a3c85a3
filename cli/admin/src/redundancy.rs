//! Derives the remaining redundancy of objects from the results of reading their shards.
//!
//! **Invariant.** An object counts as fully redundant only if each of its shards was verified, and the shards together
//! meet its durability target.

use pacsvault_coordinator::{ShardCheck, ShardFinding};
use pacsvault_model::{
    catalog::CommittedVersion,
    layout::{
        DurabilityTarget, Failures, Layout,
        survival::{Held, covers, strongest, survives},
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
            ShardFinding::Proven => self.verified += 1,
            ShardFinding::Missing => self.missing += 1,
            ShardFinding::Away(_) => self.unreachable += 1,
            ShardFinding::Damaged(_) => self.corrupt += 1,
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
    pub fn add(&mut self, checks: &[ShardCheck], tolerated: &[Failures], target: &DurabilityTarget) {
        let any = |matches: fn(&ShardFinding) -> bool| u64::from(checks.iter().any(|check| matches(&check.finding)));
        let all_verified = checks.iter().all(|check| check.finding == ShardFinding::Proven);
        let meets_target = covers(tolerated, target);
        self.objects += 1;
        self.fully_redundant += u64::from(all_verified && meets_target);
        self.below_target += u64::from(all_verified && !meets_target);
        self.corrupt += any(|finding| matches!(finding, ShardFinding::Damaged(_)));
        self.unreachable += any(|finding| matches!(finding, ShardFinding::Away(_)));
        self.missing += any(|finding| *finding == ShardFinding::Missing);
        self.unreadable += u64::from(tolerated.is_empty());
    }
}

/// Returns the failures that every stripe survives with its verified shards. The result is empty if the object is
/// unreadable.
pub fn tolerated_failures(version: &CommittedVersion, checks: &[ShardCheck], layout: &Layout) -> Vec<Failures> {
    let k = version.commit.code.data();
    let verified = |stripe: u32| {
        let of_stripe = checks.iter().filter(move |check| check.stripe.0 == stripe);
        let verified = of_stripe.filter(|check| check.finding == ShardFinding::Proven);
        verified.map(|check| Held { shard: check.shard, volume: check.volume }).collect::<Vec<Held>>()
    };
    let stripes: Vec<Vec<Held>> = version.commit.stripes.iter().zip(0..).map(|(_, stripe)| verified(stripe)).collect();
    let mut claims: Vec<Failures> = stripes.iter().flat_map(|held| strongest(held, k, layout)).collect();
    claims.sort_unstable_by(|a, b| b.cmp(a));
    claims.dedup();
    claims.retain(|claim| stripes.iter().all(|held| survives(held, k, &DurabilityTarget::one(*claim), layout).is_ok()));
    claims
}
