//! Placement of shards on volumes.
//!
//! Placement uses the writable volumes, except those that the caller lists in `avoid`. Among them
//! it chooses the most durable arrangement, as ranked by the `spread` module. It meets the
//! profile's durability target whenever that is possible. Otherwise it chooses the best remaining
//! arrangement, and fails if that is below the profile's minimum durability. A volume is used twice
//! only if its node has fewer usable volumes than shards to store.
//!
//! Build one [`Placer`] for each combination of layout version, profile and avoided volumes, and
//! use it for every stripe.
//!
//! # Invariants
//!
//! - The result depends only on the layout, profile, write ID, stripe index and avoided volumes.
//! - A new shard is placed only on a volume for which [`Layout::is_writable`] is true, or on one
//!   that the caller passed to `PlacementEvaluator::with_extra_volumes`.
//! - A new shard is placed only on the [`Media`] of its profile.
//! - This module only chooses destinations. [`super::survival`] determines the durability of the
//!   shards that were actually persisted.
//!
//! # Copysets
//!
//! Stripes use a limited number of volume sets, called copysets. For `V` writable volumes there are
//! about `V · SCATTER / (k + m)` sets, but at least `SCATTER` (Cidon et al., "Copysets", 2013). A
//! simultaneous loss of several volumes therefore rarely affects too many volumes of one set, while
//! each volume still shares sets with enough other volumes to be rebuilt quickly.
//!
//! The sets are built one at a time. Each uses the sites, nodes and volumes that are furthest below
//! their share of the capacity, so usage is proportional to capacity as far as the durability
//! target allows. The sets do not depend on the layout version, so reverting a change restores the
//! same sets. The order within a set is rotated per stripe, so that its volumes store data shards
//! equally often.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
};

use super::{
    Failures, Layout, Media, NodeState, Profile, VolumeState,
    spread::{SiteLoad, Spread, strongest_spread},
    survival::PlacedShard,
};
use crate::{
    ids::{
        Digest, LayoutVersion, NodeId, ObjectKey, ObjectScope, ProfileName, ShardIndex, SiteName,
        StripeIndex, VolumeId, WriteId,
    },
    layout::{DurabilityTarget, profile::Code},
};

/// The average number of copysets to which each volume belongs. With 4+2, 16 sets contain up to 80
/// other volumes, which can rebuild a lost volume in parallel. Usage is proportional to capacity to
/// within about 1/16.
const SCATTER: usize = 16;

/// The reason why shards cannot be placed. Retrying with the same layout cannot succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No volume can accept a shard.
    #[error("no volume can accept new shards: {0}")]
    NoVolume(VolumeCounts),
    /// Every possible placement is below the profile's minimum durability.
    #[error(transparent)]
    BelowMinimum(Box<BelowMinimum>),
}

/// The details of a write that was rejected because it cannot meet the minimum durability.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot meet the minimum durability of profile {profile} ({code}, must survive the loss of \
     {minimum_durability}): {volumes}; writable nodes by site: {sites}; a write would {}",
    durability_text(best)
)]
pub struct BelowMinimum {
    pub profile: ProfileName,
    pub code: Code,
    pub minimum_durability: DurabilityTarget,
    /// The failures that the best possible placement would tolerate.
    pub best: Vec<Failures>,
    /// The number of writable nodes in each site that has any.
    pub sites: WritableNodesBySite,
    /// The number of writable volumes, and the reasons why the others are not writable.
    pub volumes: VolumeCounts,
}

/// Counts the volumes of a layout by whether they are writable and, if not, by the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct VolumeCounts {
    /// All volumes of the kinds that the profile uses.
    pub total: usize,
    /// Volumes that can accept shards.
    pub writable: usize,
    /// Volumes that are down, or whose node is not up.
    pub down: usize,
    pub fenced: usize,
    /// Volumes that are full or being drained.
    pub read_only: usize,
    /// Volumes that are writable, but that the caller excluded.
    pub avoided: usize,
}

impl std::fmt::Display for VolumeCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            total,
            writable,
            down,
            fenced,
            read_only,
            avoided,
        } = self;
        write!(f, "{writable} of {total} volumes are writable")?;
        let reasons = [
            (down, "on nodes that are not up"),
            (fenced, "fenced"),
            (read_only, "read-only"),
            (avoided, "failed during this write"),
        ];
        let reasons = reasons
            .iter()
            .filter(|(count, _)| **count > 0)
            .map(|(count, reason)| format!("{count} {reason}"));
        let reasons: Vec<String> = reasons.collect();
        if reasons.is_empty() {
            Ok(())
        } else {
            write!(f, " ({})", reasons.join(", "))
        }
    }
}

/// The number of writable nodes in each site.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WritableNodesBySite(pub BTreeMap<SiteName, usize>);

impl std::fmt::Display for WritableNodesBySite {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let sites: Vec<String> = self
            .0
            .iter()
            .map(|(site, nodes)| format!("{site}={nodes}"))
            .collect();
        f.write_str(&sites.join(", "))
    }
}

fn durability_text(durability: &[Failures]) -> String {
    if durability.is_empty() {
        "be unreadable".to_owned()
    } else {
        super::plan::survival_text(durability)
    }
}

/// Returns the value that takes the place of the write ID for all loose instances in the study of
/// `key`, so that they are placed on the same volumes.
pub fn study_seed(key: &ObjectKey) -> WriteId {
    let digest = Digest::of(ObjectScope::containing(key).to_string().as_bytes());
    WriteId(std::array::from_fn(|index| digest.0[index]))
}

/// Returns one volume for each shard of a stripe, in shard order. This builds a new [`Placer`], so
/// prefer a shared `Placer` for many stripes.
///
/// # Errors
///
/// Fails under the same conditions as [`Placer::new`].
pub fn place(
    layout: &Layout,
    profile: &Profile,
    write_id: WriteId,
    stripe: StripeIndex,
    avoid: &BTreeSet<VolumeId>,
) -> Result<Vec<VolumeId>, Error> {
    Ok(Placer::new(layout, profile, avoid)?.place(write_id, stripe))
}

/// Chooses volumes for the shards that are missing from `persisted`, so that the stripe as a whole
/// is as durable as possible.
///
/// A shard on an unavailable volume is treated as missing. If a shard is persisted twice, only its
/// first location is considered. The result is in shard order, and is empty if no shard is missing.
///
/// # Errors
///
/// Fails under the same conditions as [`Placer::new`], unless no shard is missing.
pub fn place_missing(
    layout: &Layout,
    profile: &Profile,
    write_id: WriteId,
    stripe: StripeIndex,
    persisted: &[PlacedShard],
    avoid: &BTreeSet<VolumeId>,
) -> Result<Vec<(ShardIndex, VolumeId)>, Error> {
    let mut locations: BTreeMap<ShardIndex, VolumeId> = BTreeMap::new();
    let is_usable = |placed: &&PlacedShard| {
        usize::from(placed.shard.0) < profile.code.total() && layout.is_available(placed.volume)
    };
    for placed in persisted.iter().filter(is_usable) {
        locations.entry(placed.shard).or_insert(placed.volume);
    }
    let all_shards = (0..profile.code.data_u8() + profile.code.parity_u8()).map(ShardIndex);
    let missing: Vec<ShardIndex> = all_shards
        .filter(|shard| !locations.contains_key(shard))
        .collect();
    if missing.is_empty() {
        return Ok(Vec::new());
    }
    let mut tree = CandidateTree::new(layout, profile.media, avoid, &[]);
    locations
        .values()
        .for_each(|&volume| tree.add_existing_shard(layout, volume));
    let spread = tree.spread(profile, u8::try_from(missing.len()).unwrap_or(u8::MAX))?;
    let (choice_hash, order_hash) = stripe_hashes(write_id, stripe);
    let split = &spread.splits[scale_to_range(choice_hash, spread.splits.len())];
    let volumes = tree.assign(
        &spread,
        split,
        Round {
            salt: order_hash,
            randomized: true,
        },
    );
    Ok(missing.into_iter().zip(volumes).collect())
}

/// Places stripes for one layout, one profile and one set of avoided volumes.
#[derive(Debug, Clone)]
pub struct Placer {
    version: LayoutVersion,
    durability: Vec<Failures>,
    meets_target: bool,
    /// The copysets, of which there is at least one. Each has `k + m` volumes, and adjacent volumes
    /// are in different sites where possible.
    copysets: Vec<Vec<VolumeId>>,
}

impl Placer {
    /// Builds the copysets. `avoid` contains volumes that have failed since the layout was read.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NoVolume`] if no volume can accept a shard, and [`Error::BelowMinimum`] if
    /// the best placement does not meet the profile's minimum durability.
    pub fn new(
        layout: &Layout,
        profile: &Profile,
        avoid: &BTreeSet<VolumeId>,
    ) -> Result<Self, Error> {
        let mut tree = CandidateTree::new(layout, profile.media, avoid, &[]);
        let shards = profile.code.data_u8() + profile.code.parity_u8();
        let spread = tree.spread(profile, shards)?;
        let count = (tree.volume_counts.writable * SCATTER)
            .div_ceil(usize::from(shards))
            .max(SCATTER);
        let seed = read_u64(&layout.cluster.0);
        let build_copyset = |index: usize| {
            let salt = mix64(seed ^ index as u64);
            let split = tree.most_balanced_split(&spread, salt);
            tree.assign(
                &spread,
                split,
                Round {
                    salt,
                    randomized: false,
                },
            )
        };
        let copysets = (0..count).map(build_copyset).collect();
        Ok(Self {
            version: layout.version,
            durability: spread.durability,
            meets_target: spread.meets_target,
            copysets,
        })
    }

    /// Returns the version of the layout for which the copysets were built.
    pub fn version(&self) -> LayoutVersion {
        self.version
    }

    /// Returns the failures that a stripe tolerates once all its shards are persisted on the
    /// volumes chosen by [`Self::place`].
    pub fn durability(&self) -> &[Failures] {
        &self.durability
    }

    /// Returns whether the result of `durability` falls short of the profile's durability target.
    pub fn is_degraded(&self) -> bool {
        !self.meets_target
    }

    /// Returns the copysets. [`Self::place`] chooses each of them with the same probability.
    pub fn copysets(&self) -> &[Vec<VolumeId>] {
        &self.copysets
    }

    /// Returns one volume for each shard of a stripe, in shard order.
    pub fn place(&self, write_id: WriteId, stripe: StripeIndex) -> Vec<VolumeId> {
        let (choice_hash, order_hash) = stripe_hashes(write_id, stripe);
        let copyset = &self.copysets[scale_to_range(choice_hash, self.copysets.len())];
        let mut volumes = copyset.clone();
        volumes.rotate_left(scale_to_range(order_hash, copyset.len()));
        volumes
    }
}

/// Compares ways to keep some shards of a stripe in place and to move the others.
///
/// A retained shard is treated as present even if its volume is not writable or is currently
/// unavailable.
#[derive(Debug)]
pub struct PlacementEvaluator<'a> {
    layout: &'a Layout,
    tree: CandidateTree<'a>,
    profile: &'a Profile,
    /// Caches the results by normalized site loads and number of new shards.
    cache: BTreeMap<(Vec<SiteLoad>, u8), Option<AchievableDurability>>,
}

/// The durability of the best possible placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AchievableDurability {
    /// The maximal combinations of failures that the placement survives.
    pub durability: Vec<Failures>,
    /// Whether the placement meets the profile's durability target.
    pub meets_target: bool,
}

impl<'a> PlacementEvaluator<'a> {
    /// Creates an evaluator whose destinations are the writable volumes outside `avoid`.
    pub fn new(layout: &'a Layout, profile: &'a Profile, avoid: &BTreeSet<VolumeId>) -> Self {
        Self::with_extra_volumes(layout, profile, avoid, &[])
    }

    /// Like [`Self::new`], but also treats each of `extra_volumes` as a destination, even if it is
    /// read-only, draining or in `avoid`, or its node is not up. An extra volume that is itself
    /// down or fenced is still excluded.
    pub fn with_extra_volumes(
        layout: &'a Layout,
        profile: &'a Profile,
        avoid: &BTreeSet<VolumeId>,
        extra_volumes: &[VolumeId],
    ) -> Self {
        Self {
            layout,
            tree: CandidateTree::new(layout, profile.media, avoid, extra_volumes),
            profile,
            cache: BTreeMap::new(),
        }
    }

    /// Returns whether `volume` is a possible destination.
    pub fn is_candidate(&self, volume: VolumeId) -> bool {
        let nodes = self.tree.sites.iter().flat_map(|site| &site.nodes);
        nodes
            .flat_map(|node| &node.volumes)
            .any(|candidate| candidate.id == volume)
    }

    /// Returns the best durability that is achievable by keeping shards on `retained` and placing
    /// `new_shards` more. Returns `None` if the new shards cannot be placed.
    pub fn best_durability(
        &mut self,
        retained: &[VolumeId],
        new_shards: u8,
    ) -> Option<AchievableDurability> {
        let mut loads: Vec<SiteLoad> = self
            .tree
            .with_existing_shards(self.layout, retained)
            .loads()
            .iter()
            .map(|load| load.normalized(new_shards))
            .collect();
        loads.sort_unstable();
        loads.retain(|load| *load != SiteLoad::default());
        let evaluate = |loads: &Vec<SiteLoad>| {
            let spread = strongest_spread(loads, new_shards, self.profile)?;
            Some(AchievableDurability {
                durability: spread.durability,
                meets_target: spread.meets_target,
            })
        };
        let key = (loads, new_shards);
        if let Some(durability) = self.cache.get(&key) {
            return durability.clone();
        }
        let durability = evaluate(&key.0);
        self.cache.insert(key, durability.clone());
        durability
    }

    /// Chooses volumes for `new_shards` shards that achieve [`Self::best_durability`]. The choice
    /// is pseudorandom per stripe and weighted by capacity.
    pub fn choose_volumes(
        &self,
        retained: &[VolumeId],
        new_shards: u8,
        write_id: WriteId,
        stripe: StripeIndex,
    ) -> Option<Vec<VolumeId>> {
        if new_shards == 0 {
            return Some(Vec::new());
        }
        let mut tree = self.tree.with_existing_shards(self.layout, retained);
        let spread = strongest_spread(&tree.loads(), new_shards, self.profile)?;
        let (choice_hash, order_hash) = stripe_hashes(write_id, stripe);
        let split = &spread.splits[scale_to_range(choice_hash, spread.splits.len())];
        let volumes = tree.assign(
            &spread,
            split,
            Round {
                salt: order_hash,
                randomized: true,
            },
        );
        (volumes.len() == usize::from(new_shards)).then_some(volumes)
    }
}

/// The weight and current allocation of one site, node or volume.
#[derive(Debug, Clone, Default)]
struct Allocation {
    /// The capacity in MiB, at least 1.
    weight: u128,
    /// The number of shards assigned so far, across all copysets.
    assigned: u64,
    /// The number of shards of the current stripe that are located here.
    stripe_shards: u8,
    /// A fixed pseudorandom number that breaks ties.
    tiebreaker: u64,
}

/// The parameters for assigning the shards of one copyset or stripe.
#[derive(Debug, Clone, Copy)]
struct Round {
    salt: u64,
    /// Whether to make a weighted random choice instead of choosing the candidate that is furthest
    /// below its share.
    randomized: bool,
}

impl Round {
    /// Orders two candidates so that the one with the smaller `(assigned + phase) / weight` comes
    /// first.
    ///
    /// The phase is an offset that depends on `randomized`. A phase of one half gives Webster's
    /// method of apportionment, which keeps allocations proportional. An exponentially distributed
    /// phase gives a weighted random choice.
    fn order(self, a: &Allocation, b: &Allocation) -> Ordering {
        let priority = |allocation: &Allocation| {
            let phase = if self.randomized {
                exponential(mix64(allocation.tiebreaker ^ self.salt))
            } else {
                1 << 31
            };
            (u128::from(allocation.assigned) << 32) + u128::from(phase)
        };
        let tiebreaker = |allocation: &Allocation| mix64(allocation.tiebreaker ^ self.salt);
        (priority(a) * b.weight)
            .cmp(&(priority(b) * a.weight))
            .then_with(|| tiebreaker(a).cmp(&tiebreaker(b)))
    }
}

#[derive(Debug, Clone)]
struct CandidateVolume {
    id: VolumeId,
    allocation: Allocation,
}

#[derive(Debug, Clone)]
struct CandidateNode {
    id: NodeId,
    allocation: Allocation,
    volumes: Vec<CandidateVolume>,
}

#[derive(Debug, Clone)]
struct CandidateSite<'a> {
    name: &'a SiteName,
    allocation: Allocation,
    nodes: Vec<CandidateNode>,
    /// The number of shards of the stripe on each node that has no writable volume.
    unwritable: BTreeMap<NodeId, u8>,
}

/// The writable volumes, grouped by site and node.
#[derive(Debug, Clone)]
struct CandidateTree<'a> {
    sites: Vec<CandidateSite<'a>>,
    weight: u128,
    volume_counts: VolumeCounts,
}

impl<'a> CandidateTree<'a> {
    /// Among the volumes that `media` allows, collects the writable ones outside `avoid`, and those
    /// in `extra_volumes` that are neither down nor fenced.
    fn new(
        layout: &'a Layout,
        media: Media,
        avoid: &BTreeSet<VolumeId>,
        extra_volumes: &[VolumeId],
    ) -> Self {
        let mut sites: BTreeMap<&SiteName, BTreeMap<NodeId, Vec<CandidateVolume>>> =
            BTreeMap::new();
        let mut volume_counts = VolumeCounts::default();
        let only_provider = only_provider(layout, media);
        for volume in layout.volumes.values() {
            let provider = layout.single_provider(&[volume.id]);
            let is_other_provider =
                provider.is_some() && only_provider.is_some() && provider != only_provider;
            if !media.allows(provider.is_some())
                || (is_other_provider && !extra_volumes.contains(&volume.id))
            {
                continue;
            }
            volume_counts.total += 1;
            let is_extra = extra_volumes.contains(&volume.id);
            let node = layout.nodes.get(&volume.node);
            let draining = volume.draining || node.is_some_and(|node| node.draining);
            let node = node.filter(|node| is_extra || node.state == NodeState::Up);
            let accepts_shards =
                volume.state == VolumeState::Up && !draining && !avoid.contains(&volume.id);
            match (node, volume.state) {
                (None, _) | (_, VolumeState::Down) => volume_counts.down += 1,
                (_, VolumeState::Fenced) => volume_counts.fenced += 1,
                (Some(node), _) if accepts_shards || is_extra => {
                    volume_counts.writable += 1;
                    let weight = u128::from((volume.capacity_bytes >> 20).max(1));
                    let allocation = Allocation {
                        weight,
                        tiebreaker: read_u64(&volume.id.0),
                        ..Allocation::default()
                    };
                    let node_volumes = sites
                        .entry(&node.site)
                        .or_default()
                        .entry(node.id)
                        .or_default();
                    node_volumes.push(CandidateVolume {
                        id: volume.id,
                        allocation,
                    });
                }
                (_, VolumeState::Up) if !draining => volume_counts.avoided += 1,
                (_, VolumeState::Up | VolumeState::ReadOnly) => volume_counts.read_only += 1,
            }
        }
        let sites: Vec<CandidateSite<'a>> = sites
            .into_iter()
            .map(|(name, nodes)| CandidateSite::new(name, nodes))
            .collect();
        Self {
            weight: sites.iter().map(|site| site.allocation.weight).sum(),
            sites,
            volume_counts,
        }
    }

    /// Records that a shard of the stripe is already stored on `volume`.
    fn add_existing_shard(&mut self, layout: &'a Layout, volume: VolumeId) {
        let Some(node) = layout.node_of(volume) else {
            return;
        };
        let site_index = match self.sites.iter().position(|site| *site.name == node.site) {
            Some(site_index) => site_index,
            None => {
                self.sites
                    .push(CandidateSite::new(&node.site, BTreeMap::new()));
                self.sites.len() - 1
            }
        };
        let site = &mut self.sites[site_index];
        match site
            .nodes
            .iter_mut()
            .find(|candidate| candidate.id == node.id)
        {
            Some(candidate) => {
                candidate.allocation.stripe_shards += 1;
                candidate
                    .volumes
                    .iter_mut()
                    .filter(|candidate| candidate.id == volume)
                    .for_each(|candidate| candidate.allocation.stripe_shards += 1);
            }
            None => *site.unwritable.entry(node.id).or_default() += 1,
        }
    }

    /// Returns a copy in which each of `volumes` already stores a shard of the stripe.
    fn with_existing_shards(&self, layout: &'a Layout, volumes: &[VolumeId]) -> Self {
        let mut tree = self.clone();
        volumes
            .iter()
            .for_each(|&volume| tree.add_existing_shard(layout, volume));
        tree
    }

    fn loads(&self) -> Vec<SiteLoad> {
        let load = |site: &CandidateSite<'_>| SiteLoad {
            writable: site
                .nodes
                .iter()
                .map(|node| node.allocation.stripe_shards)
                .collect(),
            unwritable: site.unwritable.values().copied().collect(),
        };
        self.sites.iter().map(load).collect()
    }

    /// Returns the most durable way to distribute `new_shards` shards, or an error if it is below
    /// the minimum durability.
    fn spread(&self, profile: &Profile, new_shards: u8) -> Result<Spread, Error> {
        let spread = strongest_spread(&self.loads(), new_shards, profile)
            .ok_or(Error::NoVolume(self.volume_counts))?;
        if spread.meets_minimum {
            return Ok(spread);
        }
        let writable_sites = self.sites.iter().filter(|site| !site.nodes.is_empty());
        Err(Error::BelowMinimum(Box::new(BelowMinimum {
            profile: profile.name.clone(),
            code: profile.code,
            minimum_durability: profile.minimum_durability.clone(),
            best: spread.durability,
            sites: WritableNodesBySite(
                writable_sites
                    .map(|site| (site.name.clone(), site.nodes.len()))
                    .collect(),
            ),
            volumes: self.volume_counts,
        })))
    }

    /// Sorts a group of equivalent sites so that the site that should receive the most shards comes
    /// first. The `spread` module defines equivalent sites and splits.
    fn order_sites(&self, site_group: &[usize], round: Round) -> Vec<usize> {
        let mut ordered_sites = site_group.to_vec();
        ordered_sites
            .sort_by(|&a, &b| round.order(&self.sites[a].allocation, &self.sites[b].allocation));
        ordered_sites
    }

    /// Selects among equally durable splits (numbers of shards per site) the one that minimizes
    /// `Σ assigned² / weight`. That split keeps usage most proportional to capacity.
    fn most_balanced_split<'s>(&self, spread: &'s Spread, salt: u64) -> &'s [Vec<u8>] {
        if let [split] = &spread.splits[..] {
            return split;
        }
        let round = Round {
            salt,
            randomized: false,
        };
        let ordered_groups: Vec<Vec<usize>> = spread
            .site_groups
            .iter()
            .map(|site_group| self.order_sites(site_group, round))
            .collect();
        let cost = |split: &&Vec<Vec<u8>>| -> u128 {
            let assignments = ordered_groups.iter().flatten().zip(split.iter().flatten());
            assignments
                .map(|(&site, &count)| self.cost(site, count))
                .sum()
        };
        spread
            .splits
            .iter()
            .min_by_key(cost)
            .map_or(&[], Vec::as_slice)
    }

    /// Returns `assigned² / weight` for `site` after it receives `count` more shards, scaled so
    /// that integer division keeps enough precision.
    fn cost(&self, site: usize, count: u8) -> u128 {
        let allocation = &self.sites[site].allocation;
        let assigned = u128::from(allocation.assigned + u64::from(count));
        assigned * assigned * ((self.weight << 10) / allocation.weight.max(1))
    }

    /// Assigns the shards of one split to sites, nodes and volumes. Adjacent volumes in the result
    /// are in different sites where possible.
    fn assign(&mut self, spread: &Spread, split: &[Vec<u8>], round: Round) -> Vec<VolumeId> {
        let mut by_site: Vec<(u8, u64, Vec<VolumeId>)> = Vec::with_capacity(self.sites.len());
        for (site_group, counts) in spread.site_groups.iter().zip(split) {
            for (site, &count) in self.order_sites(site_group, round).into_iter().zip(counts) {
                let site = &mut self.sites[site];
                by_site.push((
                    u8::MAX - count,
                    mix64(site.allocation.tiebreaker ^ round.salt),
                    site.assign(count, round),
                ));
            }
        }
        // Sort the sites by descending shard count, and then take one volume from each site in
        // turn.
        by_site.sort_unstable();
        let longest = by_site
            .iter()
            .map(|(_, _, volumes)| volumes.len())
            .max()
            .unwrap_or(0);
        let volumes_at = |position: usize| {
            by_site
                .iter()
                .filter_map(move |(_, _, volumes)| volumes.get(position).copied())
        };
        (0..longest).flat_map(volumes_at).collect()
    }
}

impl<'a> CandidateSite<'a> {
    fn new(name: &'a SiteName, nodes: BTreeMap<NodeId, Vec<CandidateVolume>>) -> Self {
        let node = |(id, volumes): (NodeId, Vec<CandidateVolume>)| {
            let weight = volumes.iter().map(|volume| volume.allocation.weight).sum();
            CandidateNode {
                id,
                allocation: Allocation {
                    weight,
                    tiebreaker: mix64(id.0),
                    ..Allocation::default()
                },
                volumes,
            }
        };
        let nodes: Vec<CandidateNode> = nodes.into_iter().map(node).collect();
        let weight = nodes.iter().map(|node| node.allocation.weight).sum();
        let tiebreaker = read_u64(blake3::hash(name.as_str().as_bytes()).as_bytes());
        Self {
            name,
            allocation: Allocation {
                weight,
                tiebreaker,
                ..Allocation::default()
            },
            nodes,
            unwritable: BTreeMap::new(),
        }
    }

    /// Assigns `count` shards within this site. Each shard goes to the node, and then to the
    /// volume, with the fewest shards of this stripe.
    fn assign(&mut self, count: u8, round: Round) -> Vec<VolumeId> {
        let mut assigned: Vec<(usize, usize)> = Vec::with_capacity(usize::from(count));
        for _ in 0..count {
            let Some(node) = next_candidate(self.nodes.iter().map(|node| &node.allocation), round)
            else {
                break;
            };
            let Some(volume) = next_candidate(
                self.nodes[node]
                    .volumes
                    .iter()
                    .map(|volume| &volume.allocation),
                round,
            ) else {
                break;
            };
            assigned.push((node, volume));
            for allocation in [&mut self.allocation, &mut self.nodes[node].allocation] {
                allocation.assigned += 1;
                allocation.stripe_shards += 1;
            }
            let allocation = &mut self.nodes[node].volumes[volume].allocation;
            allocation.assigned += 1;
            allocation.stripe_shards += 1;
        }
        // The per-stripe counts apply only to this assignment, while `assigned` accumulates across
        // copysets.
        for &(node, volume) in &assigned {
            self.allocation.stripe_shards -= 1;
            self.nodes[node].allocation.stripe_shards -= 1;
            self.nodes[node].volumes[volume].allocation.stripe_shards -= 1;
        }
        assigned
            .iter()
            .map(|&(node, volume)| self.nodes[node].volumes[volume].id)
            .collect()
    }
}

/// Returns the one site with object storage that receives new shards, if `media` is limited to one.
///
/// A hybrid stripe with shards in several buckets could leave too few on disks to be read without
/// egress. A single-provider stripe would be lost with any one of its buckets.
///
/// The choice does not depend on whether a bucket is reachable, because shards that moved to
/// another provider during a brief outage would stay there. Hybrid profiles use the site of a
/// witness. Other buckets usually belong to the cold tier, and their nodes may run in a site that
/// has other shards of the stripe. Among the remaining candidates, the site that joined first is
/// chosen, unless its volumes are fenced or draining.
fn only_provider(layout: &Layout, media: Media) -> Option<&SiteName> {
    let prefers_witness = match media {
        Media::Hybrid => true,
        Media::SingleProvider => false,
        Media::Disks | Media::ObjectStore => return None,
    };
    let nodes = || layout.nodes.values().filter(|node| node.roles.object_store);
    let is_in_service = |node: NodeId| {
        layout.volumes.values().any(|volume| {
            volume.node == node
                && volume.state != VolumeState::Fenced
                && !layout.is_draining(volume.id)
        })
    };
    nodes()
        .filter(|node| node.state != NodeState::Removed)
        .min_by_key(|node| {
            let is_preferred = prefers_witness && node.roles.voter;
            // Removed nodes are included, so that replacing a node does not change the order.
            let site_order = nodes().position(|other| other.site == node.site);
            (!is_preferred, !is_in_service(node.id), site_order)
        })
        .map(|node| &node.site)
}

/// Returns the index of the candidate that receives the next shard. It has the fewest shards of
/// this stripe, and ties are broken by the order of `round`.
fn next_candidate<'s>(
    allocations: impl Iterator<Item = &'s Allocation>,
    round: Round,
) -> Option<usize> {
    let order = |(_, a): &(usize, &Allocation), (_, b): &(usize, &Allocation)| {
        a.stripe_shards
            .cmp(&b.stripe_shards)
            .then(round.order(a, b))
    };
    allocations
        .enumerate()
        .min_by(order)
        .map(|(index, _)| index)
}

/// Derives two independent pseudorandom numbers from the identity of a stripe.
fn stripe_hashes(write_id: WriteId, stripe: StripeIndex) -> (u64, u64) {
    let mut input = [0_u8; 20];
    input[..16].copy_from_slice(&write_id.0);
    input[16..].copy_from_slice(&stripe.0.to_le_bytes());
    let hash = blake3::hash(&input);
    (read_u64(hash.as_bytes()), read_u64(&hash.as_bytes()[8..]))
}

/// Reads the first eight bytes as a little-endian integer.
fn read_u64(bytes: &[u8]) -> u64 {
    bytes
        .first_chunk()
        .map_or(0, |prefix| u64::from_le_bytes(*prefix))
}

/// Scales a uniformly distributed `hash` to the range `0..count`.
fn scale_to_range(hash: u64, count: usize) -> usize {
    usize::try_from((u128::from(hash) * count as u128) >> 64).unwrap_or(0)
}

/// A bijective 64-bit mixing function, built from xor-shifts and multiplications by odd constants.
fn mix64(word: u64) -> u64 {
    let word = (word ^ (word >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    let word = (word ^ (word >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    word ^ (word >> 32)
}

/// Approximates `−log2(hash / 2⁶⁴) · 2³²`, using the leading zeros for the integer part and linear
/// interpolation for the fraction.
///
/// Integer arithmetic gives the same result on every machine. The error of the logarithm is at most
/// 0.09, which is acceptable for a weighted random choice.
fn exponential(hash: u64) -> u64 {
    let zeros = hash.leading_zeros();
    let fraction = hash.checked_shl(zeros + 1).unwrap_or(0) >> 32;
    (u64::from(zeros) << 32) + (1 << 32) - fraction
}

#[cfg(test)]
#[path = "placement_tests.rs"]
mod tests;
