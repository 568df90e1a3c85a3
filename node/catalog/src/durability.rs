//! Evaluates the shard placement of a write against its storage profile and the current layout.
//!
//! # Invariants
//!
//! - A version is committed only if, in the layout of that moment, every stripe meets the minimum
//!   durability of the latest version of its profile, and also the durability target if the write
//!   is strict. A member of an open pack is not checked again, and neither is a write that is
//!   replayed after a rewind.
//! - The recorded durability is the set of failures that *every* stripe tolerates.
//! - Cached evaluations are discarded whenever the layout changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, Rejection, StripeRecord},
    ids::{ProfileName, ShardIndex, VolumeId},
    layout::{
        DurabilityTarget, Failures, Layout, Profile,
        survival::{PlacedShard, common_durability, covers, max_tolerated_failures, survives},
    },
};

/// The capacity of the evaluation cache. An entry takes about 600 bytes, so the cache takes at most
/// about 10 MiB.
const CACHED_EVALUATIONS_MAX: usize = 16_384;

/// The durability of one stripe in the current layout.
struct StripeEvaluation {
    tolerated: Vec<Failures>,
    /// The reason why the stripe violates the minimum durability, if it does.
    below_minimum: Option<String>,
    /// The reason why the stripe violates the durability target, if it does.
    below_target: Option<String>,
}

struct CacheEntry {
    persisted: u32,
    /// The number of data shards in the stripe's erasure code.
    data_shards: usize,
    /// The profile against which the stripe was evaluated, in its latest version in the current
    /// layout.
    profile: ProfileName,
    evaluation: Arc<StripeEvaluation>,
}

/// Caches evaluations until the layout changes. It is effective because most stripes share a few
/// placements.
#[derive(Default)]
struct EvaluationCache {
    by_volumes: BTreeMap<Vec<VolumeId>, Vec<CacheEntry>>,
    count: usize,
}

impl EvaluationCache {
    fn clear(&mut self) {
        *self = Self::default();
    }

    /// Evaluates `stripe` against `latest_profile`, using the cached result if there is one.
    fn evaluate(
        &mut self,
        layout: &Layout,
        data_shards: usize,
        latest_profile: &Profile,
        stripe: &StripeRecord,
    ) -> Arc<StripeEvaluation> {
        let cached = self.by_volumes.get(&stripe.placement).and_then(|entries| {
            let same_shape = |entry: &&CacheEntry| {
                entry.persisted == stripe.persisted && entry.data_shards == data_shards
            };
            entries
                .iter()
                .filter(same_shape)
                .find(|entry| entry.profile == latest_profile.name)
        });
        if let Some(cached) = cached {
            return Arc::clone(&cached.evaluation);
        }
        if self.count >= CACHED_EVALUATIONS_MAX {
            self.clear();
        }
        let evaluation = Arc::new(evaluate_stripe(layout, data_shards, latest_profile, stripe));
        self.count += 1;
        self.by_volumes
            .entry(stripe.placement.clone())
            .or_default()
            .push(CacheEntry {
                persisted: stripe.persisted,
                data_shards,
                profile: latest_profile.name.clone(),
                evaluation: Arc::clone(&evaluation),
            });
        evaluation
    }
}

/// The combined durability of all stripes of a write in the current layout.
pub(crate) struct DurabilityAssessment {
    /// The failures that every stripe tolerates, strongest first.
    pub tolerated: Vec<Failures>,
    /// The rejection for the first stripe that violates the minimum durability.
    below_minimum: Option<Rejection>,
    /// The rejection for the first stripe that violates the durability target.
    below_target: Option<Rejection>,
}

/// All versions of all storage profiles, and a cache of evaluations against the current layout.
#[derive(Default)]
pub(crate) struct DurabilityChecker {
    profiles: BTreeMap<(ProfileName, u32), Profile>,
    cache: EvaluationCache,
}

impl DurabilityChecker {
    pub(crate) fn add_profile(&mut self, profile: &Profile) {
        self.profiles
            .insert((profile.name.clone(), profile.version), profile.clone());
    }

    /// Discards the cached evaluations. It must be called after every change of the layout.
    pub(crate) fn layout_changed(&mut self) {
        self.cache.clear();
    }

    /// Returns the profile version with which `commit` was encoded, and the latest version of that
    /// profile, which defines the required durability.
    pub(crate) fn profiles_for<'a, 'l>(
        &'a self,
        layout: &'l Layout,
        commit: &CommitRecord,
    ) -> Result<(&'a Profile, &'l Profile), Rejection> {
        let encoding_profile = self
            .profiles
            .get(&(commit.profile.clone(), commit.profile_version));
        encoding_profile
            .zip(layout.profiles.get(&commit.profile))
            .ok_or_else(|| {
                Rejection::Unknown(format!(
                    "version {} of profile {}",
                    commit.profile_version, commit.profile
                ))
            })
    }

    /// Assesses `commit` and applies [`check_assessment`] to the result.
    pub(crate) fn check(
        &mut self,
        layout: &Layout,
        commit: &CommitRecord,
        latest_profile: &Profile,
        strict: bool,
    ) -> Result<Vec<Failures>, Rejection> {
        check_assessment(strict, self.assess(layout, commit, latest_profile))
    }

    /// Replaces the recorded durability with the durability in the current layout. This happens
    /// only if the version still tolerates every recorded failure, or if it was degraded and now
    /// meets its durability target.
    pub(crate) fn raise_recorded(&mut self, layout: &Layout, committed: &mut CommittedVersion) {
        let Some(latest_profile) = layout.profiles.get(&committed.commit.profile) else {
            return;
        };
        let current = self
            .assess(layout, &committed.commit, latest_profile)
            .tolerated;
        let meets_target = covers(&current, &committed.durability_target);
        let covers_recorded = committed
            .durability
            .iter()
            .all(|failures| covers(&current, &DurabilityTarget::single(*failures)));
        if covers_recorded || (committed.degraded && meets_target) {
            committed.durability = current;
            committed.degraded = !meets_target;
        }
    }

    /// Evaluates all stripes of `commit` against `latest_profile` in the current layout.
    pub(crate) fn assess(
        &mut self,
        layout: &Layout,
        commit: &CommitRecord,
        latest_profile: &Profile,
    ) -> DurabilityAssessment {
        let mut per_stripe: BTreeSet<Vec<Failures>> = BTreeSet::new();
        let mut below_minimum = None;
        let mut below_target = None;
        for (stripe, index) in commit.stripes.iter().zip(0_u32..) {
            let evaluation =
                self.cache
                    .evaluate(layout, commit.code.data(), latest_profile, stripe);
            let to_rejection = |reason: &String| Rejection::InsufficientRedundancy {
                stripe: index,
                reason: reason.clone(),
            };
            below_minimum =
                below_minimum.or_else(|| evaluation.below_minimum.as_ref().map(to_rejection));
            below_target =
                below_target.or_else(|| evaluation.below_target.as_ref().map(to_rejection));
            if !per_stripe.contains(&evaluation.tolerated) {
                per_stripe.insert(evaluation.tolerated.clone());
            }
        }
        DurabilityAssessment {
            tolerated: common_durability(per_stripe),
            below_minimum,
            below_target,
        }
    }

    /// Decides whether an existing version with the same content can be returned for a new write
    /// whose shards tolerate `new_durability`. The returned record claims no more durability than
    /// the version has in the current layout.
    ///
    /// Returns `None` if the existing version violates the minimum durability, or provides neither
    /// the durability target nor `new_durability`. It also returns `None` if the version is
    /// degraded and the write is strict, or if it misses the target without being marked as
    /// degraded.
    pub(crate) fn check_duplicate(
        &mut self,
        layout: &Layout,
        mut existing: CommittedVersion,
        strict: bool,
        latest_profile: &Profile,
        new_durability: &[Failures],
    ) -> Option<CommittedVersion> {
        let current = self.assess(layout, &existing.commit, latest_profile);
        // Meeting the requested target is sufficient. A duplicate does not become a new version
        // merely because its shards happen to tolerate more than the target.
        let covers_new_write = new_durability
            .iter()
            .all(|failures| covers(&current.tolerated, &DurabilityTarget::single(*failures)));
        if !(covers_new_write || current.below_target.is_none()) || current.below_minimum.is_some()
        {
            pacsvault_model::sometimes!(
                "recovery: duplicate stored again: the earlier record is less durable"
            );
            return None;
        }
        // Report only the failures that the version tolerates according to both its record and the
        // current layout. The current layout can show more than the record, if nodes that were down
        // at commit time have returned.
        existing.durability =
            common_durability(BTreeSet::from([existing.durability, current.tolerated]));
        existing.degraded = !covers(&existing.durability, &existing.durability_target);
        // The existing version may use a weaker profile. If it misses the requested target without
        // being marked as degraded, the caller would not learn of the shortfall.
        let is_sufficient = if existing.degraded {
            !strict
        } else {
            current.below_target.is_none()
        };
        is_sufficient.then_some(existing)
    }
}

/// Returns the failures that every stripe tolerates. Rejects the write if a stripe violates the
/// minimum durability or, in strict mode, the durability target.
pub(crate) fn check_assessment(
    strict: bool,
    assessment: DurabilityAssessment,
) -> Result<Vec<Failures>, Rejection> {
    if assessment.below_minimum.is_some() {
        pacsvault_model::sometimes!("recovery: commit rejected: below the minimum durability");
    }
    match assessment
        .below_minimum
        .or(assessment.below_target.filter(|_| strict))
    {
        Some(rejection) => Err(rejection),
        None => Ok(assessment.tolerated),
    }
}

fn evaluate_stripe(
    layout: &Layout,
    data_shards: usize,
    latest_profile: &Profile,
    stripe: &StripeRecord,
) -> StripeEvaluation {
    // Shards on fenced volumes or on unavailable nodes are ignored.
    let available: Vec<PlacedShard> = persisted_shards(stripe)
        .filter(|shard| layout.is_available(shard.volume))
        .collect();
    let violation = |target| {
        survives(&available, data_shards, target, layout)
            .err()
            .map(|error| error.to_string())
    };
    StripeEvaluation {
        tolerated: max_tolerated_failures(&available, data_shards, layout),
        below_minimum: violation(&latest_profile.minimum_durability),
        below_target: violation(&latest_profile.durability_target),
    }
}

pub(crate) fn persisted_shards(stripe: &StripeRecord) -> impl Iterator<Item = PlacedShard> + '_ {
    let is_durable = |shard: &u8| stripe.persisted & (1 << shard) != 0;
    let to_placed = |(shard, volume): (u8, &VolumeId)| PlacedShard {
        shard: ShardIndex(shard),
        volume: *volume,
    };
    (0_u8..32)
        .zip(&stripe.placement)
        .filter(move |(shard, _)| is_durable(shard))
        .map(to_placed)
}

/// Returns the failures that both lists tolerate.
pub(crate) fn tolerated_by_both(left: &[Failures], right: &[Failures]) -> Vec<Failures> {
    common_durability(BTreeSet::from([left.to_vec(), right.to_vec()]))
}

/// Lowers the recorded durability to what the persisted shards will tolerate once all temporary
/// outages have ended.
pub(crate) fn lower_recorded(layout: &Layout, committed: &mut CommittedVersion) {
    let layout = layout.without_outages();
    let data_shards = committed.commit.code.data();
    let distinct_stripes: BTreeMap<(&[VolumeId], u32), &StripeRecord> = committed
        .commit
        .stripes
        .iter()
        .map(|stripe| ((&stripe.placement[..], stripe.persisted), stripe))
        .collect();
    let tolerated_by_stripe = |stripe: &&StripeRecord| {
        max_tolerated_failures(
            &persisted_shards(stripe).collect::<Vec<PlacedShard>>(),
            data_shards,
            &layout,
        )
    };
    let current = common_durability(distinct_stripes.values().map(tolerated_by_stripe).collect());
    committed.durability = common_durability(BTreeSet::from([
        std::mem::take(&mut committed.durability),
        current,
    ]));
    committed.degraded = !covers(&committed.durability, &committed.durability_target);
}
