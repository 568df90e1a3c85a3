//! Evaluates the shard placement of a write against its storage profile and the current layout.
//!
//! **Invariants.** A version is committed only if, in the layout of that moment, every stripe meets the minimum
//! durability of the latest version of its profile, and also the durability target if the write is strict. The recorded
//! durability is what *every* stripe tolerates. The only exception is a staged commit that the leader confirms. Cached
//! evaluations are discarded whenever the layout changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, Rejection, StripeRecord},
    ids::{ProfileName, ShardIndex, VolumeId},
    layout::{
        DurabilityTarget, Failures, Layout, NodeState, Profile, VolumeState,
        survival::{Held, common, covers, strongest, survives},
    },
};

/// Verdicts kept; each ~600 bytes, so at most ~10 MiB.
const JUDGEMENTS_CACHED: usize = 16_384;

/// What the shards of one stripe survive, by the present layout.
struct Judgement {
    survives: Vec<Failures>,
    /// Why the floor breaks, if it does.
    below_floor: Option<String>,
    /// Why the contract breaks, if it does.
    below_contract: Option<String>,
}

struct Judged {
    persisted: u32,
    /// Data shards of the stripe's code.
    data: usize,
    /// Whose newest version was asked about; it is of this layout.
    promise: ProfileName,
    judgement: Arc<Judgement>,
}

/// Remembers judgements while the layout stays: most stripes share few placements.
#[derive(Default)]
struct Judgements {
    by_volumes: BTreeMap<Vec<VolumeId>, Vec<Judged>>,
    count: usize,
}

impl Judgements {
    fn clear(&mut self) {
        *self = Self::default();
    }

    /// What `stripe` of a code with `data` data shards is worth to `promise`, the newest version of its profile.
    fn of(&mut self, layout: &Layout, data: usize, promise: &Profile, stripe: &StripeRecord) -> Arc<Judgement> {
        let known = self.by_volumes.get(&stripe.placement).and_then(|all| {
            let same = |one: &&Judged| one.persisted == stripe.persisted && one.data == data;
            all.iter().filter(same).find(|one| one.promise == promise.name)
        });
        if let Some(known) = known {
            return Arc::clone(&known.judgement);
        }
        if self.count >= JUDGEMENTS_CACHED {
            self.clear();
        }
        let judgement = Arc::new(judge(layout, data, promise, stripe));
        self.count += 1;
        self.by_volumes.entry(stripe.placement.clone()).or_default().push(Judged {
            persisted: stripe.persisted,
            data,
            promise: promise.name.clone(),
            judgement: Arc::clone(&judgement),
        });
        judgement
    }
}

/// What all stripes of a seal are worth, by the present layout.
pub(crate) struct Worth {
    /// What every stripe survives, strongest first.
    pub survives: Vec<Failures>,
    /// The first stripe that breaks the floor.
    below_floor: Option<Rejection>,
    /// The first stripe that breaks the contract.
    below_contract: Option<Rejection>,
}

/// All versions of all storage profiles, and a cache of evaluations against the current layout.
#[derive(Default)]
pub(crate) struct Durability {
    profiles: BTreeMap<(ProfileName, u32), Profile>,
    judgements: Judgements,
}

impl Durability {
    pub(crate) fn add_profile(&mut self, profile: &Profile) {
        self.profiles.insert((profile.name.clone(), profile.version), profile.clone());
    }

    /// Discards the cached evaluations. It must be called after every change of the layout.
    pub(crate) fn layout_changed(&mut self) {
        self.judgements.clear();
    }

    /// The profile that a seal names, and its newest version, which says what is promised.
    pub(crate) fn profiles_of<'a, 'l>(
        &'a self,
        layout: &'l Layout,
        seal: &CommitRecord,
    ) -> Result<(&'a Profile, &'l Profile), Rejection> {
        let named = self.profiles.get(&(seal.profile.clone(), seal.profile_version));
        named
            .zip(layout.profiles.get(&seal.profile))
            .ok_or_else(|| Rejection::Unknown(format!("version {} of profile {}", seal.profile_version, seal.profile)))
    }

    /// What every stripe survives; refuses when one is below what is required.
    pub(crate) fn accepted(
        &mut self,
        layout: &Layout,
        seal: &CommitRecord,
        promise: &Profile,
        strict: bool,
    ) -> Result<Vec<Failures>, Rejection> {
        accepted(strict, self.worth(layout, seal, promise))
    }

    /// Lets a record say what its shards are worth now, when that is more than it says: then it is all that it said before,
    /// or all that was promised.
    pub(crate) fn raise(&mut self, layout: &Layout, sealed: &mut CommittedVersion) {
        let Some(promise) = layout.profiles.get(&sealed.commit.profile) else { return };
        let now = self.worth(layout, &sealed.commit, promise).survives;
        let kept = covers(&now, &sealed.durability_target);
        let as_before = sealed.durability.iter().all(|one| covers(&now, &DurabilityTarget::one(*one)));
        if as_before || (sealed.degraded && kept) {
            sealed.durability = now;
            sealed.degraded = !kept;
        }
    }

    /// What all stripes of `seal` are worth to `promise` by the present layout.
    pub(crate) fn worth(&mut self, layout: &Layout, seal: &CommitRecord, promise: &Profile) -> Worth {
        let mut claims: BTreeSet<Vec<Failures>> = BTreeSet::new();
        let (mut below_floor, mut below_contract) = (None, None);
        for (stripe, index) in seal.stripes.iter().zip(0_u32..) {
            let judgement = self.judgements.of(layout, seal.code.data(), promise, stripe);
            let weak = |why: &String| Rejection::TooWeak { stripe: index, why: why.clone() };
            below_floor = below_floor.or_else(|| judgement.below_floor.as_ref().map(weak));
            below_contract = below_contract.or_else(|| judgement.below_contract.as_ref().map(weak));
            if !claims.contains(&judgement.survives) {
                claims.insert(judgement.survives.clone());
            }
        }
        Worth { survives: common(claims), below_floor, below_contract }
    }

    /// An earlier record of the same content as the answer to a new attempt whose shards survive `wanted`: saying no more
    /// than what holds by the present layout. `None` when that is less than
    /// is asked of it: less than the contract and than the new attempt offers.
    pub(crate) fn still_true(
        &mut self,
        layout: &Layout,
        mut earlier: CommittedVersion,
        strict: bool,
        promise: &Profile,
        wanted: &[Failures],
    ) -> Option<CommittedVersion> {
        let now = self.worth(layout, &earlier.commit, promise);
        // Keeping the contract asked for is enough: a repetition is no reason for another version because it happened to
        // survive more than anybody was promised.
        let as_good = wanted.iter().all(|one| covers(&now.survives, &DurabilityTarget::one(*one)));
        if !(as_good || now.below_contract.is_none()) || now.below_floor.is_some() {
            pacsvault_model::sometimes!("recovery: repetition stored anew: the earlier record is worth less");
            return None;
        }
        // Nodes that were away at sealing may be back; the record still promised no more than it did then.
        earlier.durability = common(BTreeSet::from([earlier.durability, now.survives]));
        earlier.degraded = !covers(&earlier.durability, &earlier.durability_target);
        // It may be of a profile that promises less: then, unless it is marked as degraded, nobody would be told.
        let enough = if earlier.degraded { !strict } else { now.below_contract.is_none() };
        enough.then_some(earlier)
    }
}

/// What every stripe survives; refuses when one is below what is required.
pub(crate) fn accepted(strict: bool, worth: Worth) -> Result<Vec<Failures>, Rejection> {
    if worth.below_floor.is_some() {
        pacsvault_model::sometimes!("recovery: seal refused: below its floor");
    }
    match worth.below_floor.or(worth.below_contract.filter(|_| strict)) {
        Some(weak) => Err(weak),
        None => Ok(worth.survives),
    }
}

fn judge(layout: &Layout, k: usize, promise: &Profile, stripe: &StripeRecord) -> Judgement {
    // Shards on nodes that are away, or fenced, do not count.
    let held: Vec<Held> = persisted(stripe).filter(|held| layout.counts(held.volume)).collect();
    let breaks = |contract| survives(&held, k, contract, layout).err().map(|breaks| breaks.to_string());
    Judgement {
        survives: strongest(&held, k, layout),
        below_floor: breaks(&promise.minimum_durability),
        below_contract: breaks(&promise.durability_target),
    }
}

pub(crate) fn persisted(stripe: &StripeRecord) -> impl Iterator<Item = Held> + '_ {
    let durable = |shard: &u8| stripe.persisted & (1 << shard) != 0;
    let held = |(shard, volume): (u8, &VolumeId)| Held { shard: ShardIndex(shard), volume: *volume };
    (0_u8..32).zip(&stripe.placement).filter(move |(shard, _)| durable(shard)).map(held)
}

/// What is survived by all, given what each survives.
pub(crate) fn survived_by_both(one: &[Failures], other: &[Failures]) -> Vec<Failures> {
    common(BTreeSet::from([one.to_vec(), other.to_vec()]))
}

/// Lets a record say no more than its durable shards survive once everybody is back.
pub(crate) fn lower(layout: &Layout, sealed: &mut CommittedVersion) {
    let (layout, k) = (with_all_there(layout), sealed.commit.code.data());
    let distinct: BTreeMap<(&[VolumeId], u32), &StripeRecord> =
        sealed.commit.stripes.iter().map(|stripe| ((&stripe.placement[..], stripe.persisted), stripe)).collect();
    let lasting = |stripe: &&StripeRecord| strongest(&persisted(stripe).collect::<Vec<Held>>(), k, &layout);
    let now = common(distinct.values().map(lasting).collect());
    sealed.durability = common(BTreeSet::from([std::mem::take(&mut sealed.durability), now]));
    sealed.degraded = !covers(&sealed.durability, &sealed.durability_target);
}

/// The layout as it will be when everybody who may return has done so.
fn with_all_there(layout: &Layout) -> Layout {
    let mut whole = layout.clone();
    for node in whole.nodes.values_mut().filter(|node| node.state != NodeState::Removed) {
        node.state = NodeState::Up;
    }
    for volume in whole.volumes.values_mut().filter(|volume| volume.state != VolumeState::Fenced) {
        volume.state = VolumeState::Up;
    }
    whole
}
