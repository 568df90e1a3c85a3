//! Chooses destination volumes for the shards of one stripe, and finds the fewest additional moves
//! that meet the durability target.
//!
//! # Minimizing moves
//!
//! The shards that a failure destroys are the sum of those destroyed in each site, and within a
//! site the nodes with the most shards are the worst to lose. The best way to remove `n` shards
//! from a site is therefore to take them from those nodes. It is sufficient to enumerate how many
//! shards leave each site, in order of increasing total, and to let placement choose their
//! destinations. If [`EVALUATIONS_MAX`] evaluations find no solution, a greedy search takes over,
//! and it may move more shards than necessary. Each distribution is also tried with a preference
//! for shards that can return to their *former volume*, the volume that stored the shard before its
//! last move. That volume may still have a copy, which makes the cleanup after an outage cheap.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use pacsvault_model::{
    health::{RedundancyMargin, StripeState},
    ids::{NodeId, ShardIndex, SiteName, VolumeId},
    layout::{
        DurabilityTarget, Failures, Profile,
        placement::{AchievableDurability, PlacementEvaluator},
        survival::{PlacedShard, covers, max_tolerated_failures},
    },
};

use crate::{
    redundancy::{covers_all, is_strictly_stronger},
    shard_state::{ShardClassifier, ShardState},
};

/// The maximum number of per-site distributions to evaluate for one stripe. Three sites and ten
/// moves have 66 distributions, and eight sites and four moves have 330. Each evaluation takes tens
/// of microseconds.
const EVALUATIONS_MAX: usize = 1_000;
/// The maximum number of equally sized sets of moves for which destinations are chosen and
/// compared.
const CANDIDATES_MAX: usize = 24;
/// The maximum number of full former volumes whose combinations are tried. Six volumes have 63
/// non-empty combinations.
const FULL_FORMER_VOLUMES_MAX: usize = 6;

/// A proposed set of moves and the durability that would result.
#[derive(Debug, Clone)]
pub(super) struct MoveProposal {
    /// All moves in shard order, including shards that are rebuilt in place.
    pub(super) moves: Vec<(ShardIndex, VolumeId)>,
    /// The shards for which destinations were requested.
    pub(super) shards: Vec<u8>,
    /// The failures that the stripe tolerates after the moves.
    pub(super) durability: Vec<Failures>,
    /// The failures that the stripe tolerates after the moves, assuming that the suspect nodes have
    /// failed. The assumption applies only if the stripe is urgent, which means that one more node
    /// failure could destroy it. Otherwise this field equals `durability`.
    pub(super) pessimistic_durability: Vec<Failures>,
    /// The redundancy margin under the same assumption.
    pub(super) pessimistic_margin: RedundancyMargin,
    /// The number of shards that move back to a former volume.
    moves_to_former: usize,
}

/// Chooses destination volumes for the shards of one stripe.
pub(super) struct DestinationChooser<'a> {
    pub(super) state: &'a StripeState,
    pub(super) classifier: &'a ShardClassifier<'a>,
    pub(super) shard_states: Vec<ShardState<'a>>,
    /// The failures that the stripe tolerates before any move.
    current_durability: Vec<Failures>,
    /// The durability target, if the stripe currently meets it.
    met_target: Option<&'a DurabilityTarget>,
    urgent: bool,
    /// A synthetic profile for placement. Its target combines the real target with the current
    /// durability. Its minimum is the current durability. If the stripe has a draining shard and
    /// meets the real target, the minimum is that target instead.
    profile: Profile,
    /// The volumes that have too little free space for a shard of this stripe.
    full_volumes: BTreeSet<VolumeId>,
}

impl<'a> DestinationChooser<'a> {
    /// Creates a chooser. `current_durability` is empty only if the stripe is readable solely with
    /// the help of fenced volumes.
    pub(super) fn new(
        state: &'a StripeState,
        classifier: &'a ShardClassifier<'a>,
        shard_states: Vec<ShardState<'a>>,
        current_durability: Vec<Failures>,
        urgent: bool,
    ) -> Self {
        let real_profile = classifier.input.layout.profiles.get(&state.profile);
        let real_target = real_profile.map(|profile| &profile.durability_target);
        let met_target = real_target.filter(|target| covers(&current_durability, target));
        let current_target = DurabilityTarget::new(current_durability.clone())
            .unwrap_or_else(|| DurabilityTarget::single(Failures { sites: 0, nodes: 0 }));
        let target_failures = real_target
            .map(DurabilityTarget::failures)
            .unwrap_or_default();
        let combined_target = DurabilityTarget::new(
            target_failures
                .iter()
                .chain(&current_durability)
                .copied()
                .collect(),
        );
        let is_draining = shard_states.contains(&ShardState::Draining);
        let profile = Profile {
            name: state.profile.clone(),
            version: 0,
            code: state.code,
            durability_target: combined_target.unwrap_or_else(|| current_target.clone()),
            minimum_durability: met_target
                .filter(|_| is_draining)
                .cloned()
                .unwrap_or(current_target),
            media: real_profile
                .map(|real_profile| real_profile.media)
                .unwrap_or_default(),
            pack_profile: None,
        };
        let full_volumes = classifier.full_volumes(state.code.shard_bytes(state.stripe_bytes));
        Self {
            state,
            classifier,
            shard_states,
            current_durability,
            met_target,
            urgent,
            profile,
            full_volumes,
        }
    }

    /// Returns the indexes of the shards whose state satisfies `predicate`.
    pub(super) fn shards_where(&self, predicate: impl Fn(ShardState<'_>) -> bool) -> Vec<u8> {
        (0_u8..)
            .zip(&self.shard_states)
            .filter(|(_, shard_state)| predicate(**shard_state))
            .map(|(shard, _)| shard)
            .collect()
    }

    fn evaluator(&self) -> PlacementEvaluator<'_> {
        PlacementEvaluator::new(
            self.classifier.input.layout,
            &self.profile,
            &self.full_volumes,
        )
    }

    /// Returns an evaluator that treats the volumes of the staying shards as writable, because a
    /// shard can stay on a volume that accepts no new shards.
    fn optimistic_evaluator(&self, moving: &[u8]) -> PlacementEvaluator<'_> {
        let staying_volumes: Vec<VolumeId> = self
            .staying_shards(moving)
            .into_iter()
            .map(|(_, volume)| volume)
            .collect();
        PlacementEvaluator::with_extra_volumes(
            self.classifier.input.layout,
            &self.profile,
            &self.full_volumes,
            &staying_volumes,
        )
    }

    /// Returns the shards that stay in place when the shards in `moving` are moved, with their
    /// volumes. Shards on suspect nodes, and shards whose return the planner still waits for, are
    /// included unless the stripe is urgent.
    fn staying_shards(&self, moving: &[u8]) -> Vec<(u8, VolumeId)> {
        let stays = |shard_state: ShardState<'_>| match shard_state {
            ShardState::Healthy | ShardState::Draining | ShardState::RebuildInPlace => true,
            ShardState::Suspected | ShardState::Awaited(_) => !self.urgent,
            ShardState::FencedReadable
            | ShardState::Destroyed
            | ShardState::PresumedLost
            | ShardState::Overdue => false,
        };
        let shards = (0_u8..)
            .zip(self.state.volumes.iter().copied())
            .zip(&self.shard_states);
        shards
            .filter(|((shard, _), shard_state)| stays(**shard_state) && !moving.contains(shard))
            .map(|(entry, _)| entry)
            .collect()
    }

    /// Chooses the best destinations for `moving`. Returns `None` if there are none, or if the
    /// moves would weaken the stripe.
    pub(super) fn choose(&self, moving: &[u8]) -> Option<MoveProposal> {
        self.choose_with(&mut self.evaluator(), moving)
    }

    fn choose_with(
        &self,
        evaluator: &mut PlacementEvaluator<'_>,
        moving: &[u8],
    ) -> Option<MoveProposal> {
        let mut fixed_volumes: Vec<VolumeId> = self
            .staying_shards(moving)
            .into_iter()
            .map(|(_, volume)| volume)
            .collect();
        let mut remaining: Vec<u8> = moving.to_vec();
        remaining.sort_unstable();
        let achievable = evaluator.best_durability(&fixed_volumes, shard_count(&remaining))?;
        let mut moves: BTreeMap<u8, VolumeId> = BTreeMap::new();
        for &shard in moving {
            let Some(former) = self
                .usable_former_volume(evaluator, shard)
                .filter(|former| !fixed_volumes.contains(former))
            else {
                continue;
            };
            fixed_volumes.push(former);
            let is_as_durable = evaluator
                .best_durability(&fixed_volumes, shard_count(&remaining) - 1)
                .is_some_and(|with_former| with_former == achievable);
            if is_as_durable {
                remaining.retain(|other| *other != shard);
                moves.insert(shard, former);
            } else {
                fixed_volumes.pop();
            }
        }
        let moves_to_former = moves.len();
        let destinations = evaluator.choose_volumes(
            &fixed_volumes,
            shard_count(&remaining),
            self.state.write_id,
            self.state.stripe,
        )?;
        moves.extend(remaining.into_iter().zip(destinations));
        moves.extend(
            self.shards_where(|shard_state| shard_state == ShardState::RebuildInPlace)
                .into_iter()
                .map(|shard| (shard, self.volume(shard))),
        );
        self.evaluate(moves, moving, moves_to_former)
    }

    fn volume(&self, shard: u8) -> VolumeId {
        self.state.volumes[usize::from(shard)]
    }

    /// Returns the volume that previously stored `shard`, if it can accept the shard again.
    fn usable_former_volume(
        &self,
        evaluator: &PlacementEvaluator<'_>,
        shard: u8,
    ) -> Option<VolumeId> {
        let former = *self.state.former.get(&ShardIndex(shard))?;
        (former != self.volume(shard) && evaluator.is_candidate(former)).then_some(former)
    }

    /// Evaluates `moves` against the current layout. Returns `None` if they weaken the stripe,
    /// unless they drain a shard and the stripe still meets its durability target.
    fn evaluate(
        &self,
        mut moves: BTreeMap<u8, VolumeId>,
        moving: &[u8],
        moves_to_former: usize,
    ) -> Option<MoveProposal> {
        let layout = self.classifier.input.layout;
        let k = self.state.code.data();
        let persisted = |shard: u8| self.state.persisted & (1 << shard) != 0;
        moves
            .retain(|shard, destination| *destination != self.volume(*shard) || !persisted(*shard));
        let unmoved = (0_u8..)
            .zip(&self.state.volumes)
            .filter(|(shard, _)| persisted(*shard) && !moves.contains_key(shard));
        let placement = unmoved.chain(
            moves
                .iter()
                .map(|(shard, destination)| (*shard, destination)),
        );
        let shards_after_moves: Vec<PlacedShard> = placement
            .map(|(shard, destination)| PlacedShard {
                shard: ShardIndex(shard),
                volume: *destination,
            })
            .collect();
        let durability = max_tolerated_failures(&shards_after_moves, k, layout);
        let drain_target = self.met_target.filter(|_| {
            moving
                .iter()
                .any(|shard| self.shard_states[usize::from(*shard)] == ShardState::Draining)
        });
        let meets_target = drain_target.is_some_and(|target| covers(&durability, target));
        if !meets_target && !covers_all(&durability, &self.current_durability) {
            return None;
        }
        let is_suspected = |placed: &PlacedShard| {
            let stays = self.volume(placed.shard.0) == placed.volume;
            self.urgent
                && stays
                && self.shard_states[usize::from(placed.shard.0)] == ShardState::Suspected
        };
        let unsuspected_shards: Vec<PlacedShard> = shards_after_moves
            .into_iter()
            .filter(|placed| !is_suspected(placed))
            .collect();
        let pessimistic_margin = RedundancyMargin::from_shards(&unsuspected_shards, k, layout);
        let pessimistic_durability = max_tolerated_failures(&unsuspected_shards, k, layout);
        let moves = moves
            .into_iter()
            .map(|(shard, destination)| (ShardIndex(shard), destination))
            .collect();
        Some(MoveProposal {
            moves,
            shards: moving.to_vec(),
            durability,
            pessimistic_durability,
            pessimistic_margin,
            moves_to_former,
        })
    }

    /// Chooses destinations for `moving` and for the fewest additional shards that must move to
    /// meet the durability target. Returns `None` if no set of moves meets it.
    pub(super) fn choose_to_meet_target(&self, moving: &[u8]) -> Option<MoveProposal> {
        let mut evaluator = self.evaluator();
        let sites = self.movable_shards_by_site(&evaluator, moving);
        let movable_shards: Vec<u8> = sites
            .iter()
            .flat_map(|site| site.iter().map(|movable| movable.shard))
            .collect();
        let all_shards: Vec<u8> = moving.iter().chain(&movable_shards).copied().collect();
        // First check whether the target could be met if every movable shard were placed again.
        let mut optimistic_evaluator = self.optimistic_evaluator(moving);
        if !self.can_meet_target(&mut optimistic_evaluator, &all_shards) {
            return None;
        }
        let mut evaluations_left = EVALUATIONS_MAX;
        for total in 0..=movable_shards.len() {
            let mut best: Option<MoveProposal> = None;
            let mut candidates_left = CANDIDATES_MAX;
            for counts in site_distributions(&sites, total, evaluations_left) {
                evaluations_left = evaluations_left.saturating_sub(1);
                let selections = [
                    SelectionOrder::FormerVolumeFirst,
                    SelectionOrder::FullestNodeFirst,
                ]
                .map(|order_by| self.select_shards(&sites, &counts, order_by));
                for (index, extra) in selections.iter().enumerate() {
                    let is_duplicate = index > 0 && selections[0] == *extra;
                    let moving: Vec<u8> = moving.iter().chain(extra).copied().collect();
                    if is_duplicate
                        || candidates_left == 0
                        || !self.can_meet_target(&mut evaluator, &moving)
                    {
                        continue;
                    }
                    candidates_left -= 1;
                    let Some(proposal) = self.choose_with(&mut evaluator, &moving) else {
                        continue;
                    };
                    let rank = |proposal: &MoveProposal| {
                        (proposal.moves_to_former, proposal.durability.clone())
                    };
                    if best
                        .as_ref()
                        .is_none_or(|best| rank(&proposal) > rank(best))
                    {
                        best = Some(proposal);
                    }
                }
            }
            if best.is_some() {
                return best;
            }
            if evaluations_left == 0 {
                break;
            }
        }
        self.choose_greedily(&mut evaluator, &sites, moving)
    }

    /// Like `choose_to_meet_target`, for a stripe whose target cannot currently be met. It aims for
    /// the minimum durability or, failing that, for tolerating one node failure. Returns `None` if
    /// each of these two goals is either already met or cannot be met.
    pub(super) fn choose_to_meet_minimum(&self, moving: &[u8]) -> Option<MoveProposal> {
        let minimum = self
            .classifier
            .input
            .layout
            .profiles
            .get(&self.state.profile)
            .map(|profile| profile.minimum_durability.clone());
        let one_node = DurabilityTarget::single(Failures { sites: 0, nodes: 1 });
        let one_node = (minimum.as_ref() != Some(&one_node)).then_some(one_node);
        minimum
            .into_iter()
            .chain(one_node)
            .filter(|fallback| !covers(&self.current_durability, fallback))
            .find_map(|fallback| self.choose_to_tolerate(fallback.failures(), moving))
    }

    /// Chooses the fewest moves that make the stripe as durable as a new one would be. Returns
    /// `None` unless that is an improvement.
    pub(super) fn choose_to_spread(&self) -> Option<MoveProposal> {
        let all_shards = self.shards_where(|_| true);
        let best = self
            .optimistic_evaluator(&[])
            .best_durability(&[], shard_count(&all_shards))?
            .durability;
        let improves =
            |durability: &[Failures]| is_strictly_stronger(durability, &self.current_durability);
        if !improves(&best) {
            return None;
        }
        self.choose_to_tolerate(&best, &[])
            .filter(|proposal| improves(&proposal.durability))
    }

    /// Like `choose_to_meet_target`, with `goal` in place of the durability target.
    fn choose_to_tolerate(&self, goal: &[Failures], moving: &[u8]) -> Option<MoveProposal> {
        let combined = goal
            .iter()
            .chain(&self.current_durability)
            .copied()
            .collect();
        let chooser = Self {
            shard_states: self.shard_states.clone(),
            current_durability: self.current_durability.clone(),
            full_volumes: self.full_volumes.clone(),
            profile: Profile {
                durability_target: DurabilityTarget::new(combined)?,
                ..self.profile.clone()
            },
            ..*self
        };
        chooser.choose_to_meet_target(moving)
    }

    /// Assigns shards back to former volumes that are full. A copy that still exists on such a
    /// volume needs no free space.
    ///
    /// Returns the fewest moves that meet the durability target, or otherwise the moves that
    /// improve durability most. Returns `None` if no move improves it.
    pub(super) fn choose_full_former_volumes(&self) -> Option<MoveProposal> {
        let layout = self.classifier.input.layout;
        let target = layout
            .profiles
            .get(&self.state.profile)
            .map(|profile| &profile.durability_target);
        let former_volumes = self.classifier.full_former_volumes(self.state);
        let mut subsets: Vec<u32> =
            (1..1 << former_volumes.len().min(FULL_FORMER_VOLUMES_MAX)).collect();
        subsets.sort_by_key(|subset| subset.count_ones());
        let mut best: Option<MoveProposal> = None;
        for subset in subsets {
            let moves = (0..)
                .zip(&former_volumes)
                .filter(|(index, _)| subset & (1 << index) != 0)
                .map(|(_, (shard, volume))| (shard.0, *volume));
            let Some(proposal) = self.evaluate(moves.collect(), &[], 0) else {
                continue;
            };
            if target.is_some_and(|target| covers(&proposal.durability, target)) {
                return Some(proposal);
            }
            let baseline = best
                .as_ref()
                .map_or(&self.current_durability, |best| &best.durability);
            if is_strictly_stronger(&proposal.durability, baseline) {
                best = Some(proposal);
            }
        }
        best
    }

    /// Repeatedly takes a shard from the site with the most shards until the durability target can
    /// be met. This is the fallback for stripes that span too many sites for an exhaustive search.
    fn choose_greedily(
        &self,
        evaluator: &mut PlacementEvaluator<'_>,
        sites: &[Vec<MovableShard<'_>>],
        moving: &[u8],
    ) -> Option<MoveProposal> {
        let mut counts = vec![0_usize; sites.len()];
        for _ in 0..sites.iter().map(Vec::len).sum() {
            let fullest = (0..sites.len()).filter(|&index| counts[index] < sites[index].len());
            let fullest = fullest
                .max_by_key(|&index| (sites[index].len() - counts[index], Reverse(index)))?;
            counts[fullest] += 1;
            let extra = self.select_shards(sites, &counts, SelectionOrder::FullestNodeFirst);
            let moving: Vec<u8> = moving.iter().chain(&extra).copied().collect();
            if self.can_meet_target(evaluator, &moving) {
                return self.choose_with(evaluator, &moving);
            }
        }
        None
    }

    /// Returns whether moving the shards in `moving` could meet the durability target without
    /// reducing the current durability. During a drain, a stripe that meets its target only has to
    /// keep meeting it.
    fn can_meet_target(&self, evaluator: &mut PlacementEvaluator<'_>, moving: &[u8]) -> bool {
        let fixed_volumes: Vec<VolumeId> = self
            .staying_shards(moving)
            .into_iter()
            .map(|(_, volume)| volume)
            .collect();
        let is_sufficient = |achievable: AchievableDurability| {
            let meets_target = self
                .met_target
                .is_some_and(|target| covers(&achievable.durability, target));
            achievable.meets_target
                || (meets_target && self.shard_states.contains(&ShardState::Draining))
        };
        evaluator
            .best_durability(&fixed_volumes, shard_count(moving))
            .is_some_and(is_sufficient)
    }

    /// Returns the healthy shards that are not in `moving`, grouped by site.
    fn movable_shards_by_site(
        &self,
        evaluator: &PlacementEvaluator<'_>,
        moving: &[u8],
    ) -> Vec<Vec<MovableShard<'a>>> {
        let mut sites: BTreeMap<&SiteName, Vec<MovableShard<'a>>> = BTreeMap::new();
        for (shard, volume) in self.staying_shards(moving) {
            if self.shard_states[usize::from(shard)] != ShardState::Healthy {
                continue;
            }
            let Some(node) = self.classifier.input.layout.node_of(volume) else {
                continue;
            };
            let has_former_volume = self.usable_former_volume(evaluator, shard).is_some();
            sites.entry(&node.site).or_default().push(MovableShard {
                shard,
                node: &node.id,
                has_former_volume,
            });
        }
        sites.into_values().collect()
    }

    /// Selects `counts[i]` shards from `sites[i]`, in the order given by `order_by`.
    fn select_shards(
        &self,
        sites: &[Vec<MovableShard<'_>>],
        counts: &[usize],
        order_by: SelectionOrder,
    ) -> Vec<u8> {
        let mut selected = Vec::new();
        for (site, &count) in sites.iter().zip(counts) {
            let mut site = site.clone();
            for _ in 0..count {
                let shards_on =
                    |node: &NodeId| site.iter().filter(|movable| movable.node == node).count();
                let sort_key = |movable: &MovableShard<'_>| match order_by {
                    SelectionOrder::FormerVolumeFirst => (
                        usize::from(movable.has_former_volume),
                        shards_on(movable.node),
                        Reverse(movable.shard),
                    ),
                    SelectionOrder::FullestNodeFirst => (
                        shards_on(movable.node),
                        usize::from(movable.has_former_volume),
                        Reverse(movable.shard),
                    ),
                };
                let Some(index) = (0..site.len()).max_by_key(|&index| sort_key(&site[index]))
                else {
                    break;
                };
                selected.push(site.remove(index).shard);
            }
        }
        selected
    }
}

/// A healthy shard that may be moved to improve the placement.
#[derive(Debug, Clone)]
struct MovableShard<'a> {
    shard: u8,
    node: &'a NodeId,
    /// Whether the shard's former volume can accept it again.
    has_former_volume: bool,
}

/// Determines which shards of a site move first.
#[derive(Debug, Clone, Copy)]
enum SelectionOrder {
    /// Prefer shards that can return to their former volume.
    FormerVolumeFirst,
    /// Prefer shards on the nodes that store the most shards of the stripe.
    FullestNodeFirst,
}

/// Returns the length of `shards` as a `u8`, saturating at `u8::MAX`.
fn shard_count(shards: &[u8]) -> u8 {
    u8::try_from(shards.len()).unwrap_or(u8::MAX)
}

/// Enumerates the ways to take `total` shards from `sites`, as a count for each site. The
/// enumeration stops after `limit` results.
fn site_distributions(
    sites: &[Vec<MovableShard<'_>>],
    total: usize,
    limit: usize,
) -> Vec<Vec<usize>> {
    fn enumerate(
        sizes: &[usize],
        remaining: usize,
        limit: usize,
        prefix: &mut Vec<usize>,
        results: &mut Vec<Vec<usize>>,
    ) {
        let Some((&size, other_sizes)) = sizes.split_first() else {
            if remaining == 0 {
                results.push(prefix.clone());
            }
            return;
        };
        if results.len() >= limit || remaining > sizes.iter().sum() {
            return;
        }
        for count in 0..=size.min(remaining) {
            prefix.push(count);
            enumerate(other_sizes, remaining - count, limit, prefix, results);
            prefix.pop();
        }
    }
    let sizes: Vec<usize> = sites.iter().map(Vec::len).collect();
    let mut results = Vec::new();
    enumerate(&sizes, total, limit, &mut Vec::new(), &mut results);
    results
}
