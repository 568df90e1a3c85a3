//! Determines how many shards of a stripe each site and node should store to maximize durability.
//!
//! A *split* assigns a number of shards to each site. Splits are ranked by these criteria, in
//! order:
//!
//! 1. Whether the split meets the profile's durability target.
//! 2. Whether it meets the profile's minimum durability.
//! 3. The tolerated failures from [`super::survival::max_tolerated_failures`], compared
//!    lexicographically, so that one more site outweighs any number of nodes.
//! 4. How evenly the shards are distributed across sites.
//!
//! # Invariants
//!
//! - Within a site, each shard goes to the writable node with the fewest shards. This minimizes the
//!   number of shards on the `j` fullest nodes for every `j` simultaneously, so no search over
//!   nodes is needed.
//! - Across sites, the search tries up to [`SPLITS_MAX`] splits, most even first, and skips splits
//!   that differ only by a permutation of equivalent sites (sites with the same load). The result
//!   is optimal if all splits fit within that bound, which is always true for up to four sites.
//!   Otherwise it is the best of the most even splits.

use std::cmp::Reverse;

use super::survival::{LossTable, maximal_scenarios};
use super::{DurabilityTarget, Failures, Profile};

/// The maximum number of splits evaluated. Four distinct sites and 32 shards have C(35, 3) = 6,545
/// splits, and each takes a few microseconds.
const SPLITS_MAX: usize = 10_000;
/// The maximum number of enumeration steps, each of which takes tens of nanoseconds. The search
/// runs up to 32 rounds, one for each value of `max_per_site`, and the limit lets every round visit
/// 6,545 splits and their prefixes.
const STEPS_MAX: usize = 1_000_000;
/// The maximum number of equally good splits that are retained. Placement chooses among them by
/// capacity.
const TIES_MAX: usize = 64;

/// The shards of a stripe that the nodes of one site already store.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SiteLoad {
    /// The number of shards on each node that can accept more.
    pub(super) writable: Vec<u8>,
    /// The number of shards on each node that cannot accept more.
    pub(super) unwritable: Vec<u8>,
}

/// The best splits of shards across sites.
#[derive(Debug)]
pub(super) struct Spread {
    /// Groups of equivalent sites, as indexes into the given site loads.
    pub(super) site_groups: Vec<Vec<usize>>,
    /// The equally good splits. For each group, a split lists the number of shards to add to each
    /// site, in descending order.
    pub(super) splits: Vec<Vec<Vec<u8>>>,
    /// The failures that these splits tolerate.
    pub(super) durability: Vec<Failures>,
    /// Whether the splits meet the profile's durability target.
    pub(super) meets_target: bool,
    /// Whether the splits meet the profile's minimum durability. It is always true if
    /// `meets_target` is true.
    pub(super) meets_minimum: bool,
    /// For each failure scenario of the durability target, the number of shards that remain in the
    /// worst case, maximized over all evaluated splits.
    pub(super) max_remaining: Vec<usize>,
}

/// Finds the most durable ways to add `new_shards` shards to the given sites. Returns `None` if
/// `new_shards` is positive and no node can accept a shard.
pub(super) fn strongest_spread(
    loads: &[SiteLoad],
    new_shards: u8,
    profile: &Profile,
) -> Option<Spread> {
    let mut groups: Vec<(SiteLoad, Vec<usize>)> = Vec::new();
    for (index, load) in loads.iter().enumerate() {
        let load = load.normalized(new_shards);
        match groups
            .iter_mut()
            .find(|(group_load, _)| *group_load == load)
        {
            Some((_, sites)) => sites.push(index),
            None => groups.push((load, vec![index])),
        }
    }
    groups.sort();
    let writable_sites: usize = groups
        .iter()
        .filter(|(load, _)| !load.writable.is_empty())
        .map(|(_, sites)| sites.len())
        .sum();
    if writable_sites == 0 && new_shards > 0 {
        return None;
    }
    let mut search = Search::new(&groups, profile, new_shards);
    let even_share = usize::from(new_shards).div_ceil(writable_sites.max(1));
    for max_per_site in u8::try_from(even_share).unwrap_or(u8::MAX)..=new_shards {
        search.max_per_site = max_per_site;
        search.enumerate_splits(0, new_shards);
    }
    let best = search.best?;
    let sizes: Vec<usize> = groups.iter().map(|(_, sites)| sites.len()).collect();
    let by_group = |split: &Vec<u8>| {
        let mut rest = split.as_slice();
        let mut take = |&size: &usize| {
            let (group, after) = rest.split_at(size);
            rest = after;
            group.to_vec()
        };
        sizes.iter().map(&mut take).collect()
    };
    Some(Spread {
        splits: search.ties.iter().map(by_group).collect(),
        site_groups: groups.into_iter().map(|(_, sites)| sites).collect(),
        meets_target: best.meets_target,
        meets_minimum: best.meets_target || best.meets_minimum,
        durability: best.durability,
        max_remaining: search.max_remaining,
    })
}

impl SiteLoad {
    /// Returns a canonical form of the load. It is sorted, and omits the nodes that cannot affect
    /// the result: empty writable nodes in excess of `new_shards`, and empty unwritable nodes.
    pub(super) fn normalized(&self, new_shards: u8) -> Self {
        let mut load = self.clone();
        load.writable
            .sort_unstable_by_key(|&shard_count| Reverse(shard_count));
        let empty = load
            .writable
            .iter()
            .filter(|&&shard_count| shard_count == 0)
            .count();
        load.writable
            .truncate(load.writable.len() - empty.saturating_sub(usize::from(new_shards)));
        load.unwritable.retain(|&shard_count| shard_count > 0);
        load.unwritable.sort_unstable();
        load
    }

    /// Returns the shard count of each non-empty node in descending order, after adding
    /// `new_shards` shards one at a time to the emptiest writable node.
    fn counts_after_adding(&self, new_shards: u8) -> Vec<u8> {
        let mut nodes = self.writable.clone();
        for _ in 0..new_shards {
            if let Some(least) = nodes.iter_mut().min() {
                *least = least.saturating_add(1);
            }
        }
        nodes.extend(&self.unwritable);
        nodes.retain(|&shard_count| shard_count > 0);
        nodes.sort_unstable_by_key(|&shard_count| Reverse(shard_count));
        nodes
    }
}

/// The rank of a split. A greater score is better.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Score {
    meets_target: bool,
    meets_minimum: bool,
    durability: Vec<Failures>,
    evenness: Reverse<u32>,
}

/// The state of a depth-first enumeration of splits. A *slot* is the position of a site when the
/// sites are ordered by group.
struct Search<'a> {
    target: &'a DurabilityTarget,
    minimum: &'a DurabilityTarget,
    k: usize,
    /// The group of the site in each slot.
    groups: Vec<usize>,
    /// For each group and number of added shards, the resulting shard count of each node in
    /// descending order.
    node_counts: Vec<Vec<Vec<u8>>>,
    /// Whether the sites of each group can accept shards.
    writable: Vec<bool>,
    split: Vec<u8>,
    /// The current round considers only the splits whose largest count equals this value.
    max_per_site: u8,
    /// The remaining budget of splits to evaluate.
    splits_left: usize,
    /// The remaining budget of enumeration steps.
    steps_left: usize,
    best: Option<Score>,
    ties: Vec<Vec<u8>>,
    max_remaining: Vec<usize>,
}

impl<'a> Search<'a> {
    fn new(groups: &[(SiteLoad, Vec<usize>)], profile: &'a Profile, new_shards: u8) -> Self {
        let group_slots =
            |(group, (_, sites)): (usize, &(SiteLoad, Vec<usize>))| vec![group; sites.len()];
        let writable: Vec<bool> = groups
            .iter()
            .map(|(load, _)| !load.writable.is_empty())
            .collect();
        let node_counts = |(load, _): &(SiteLoad, Vec<usize>)| {
            let max_per_site = if load.writable.is_empty() {
                0
            } else {
                new_shards
            };
            (0..=max_per_site)
                .map(|count| load.counts_after_adding(count))
                .collect()
        };
        Self {
            target: &profile.durability_target,
            minimum: &profile.minimum_durability,
            k: profile.code.data(),
            groups: groups.iter().enumerate().flat_map(group_slots).collect(),
            node_counts: groups.iter().map(node_counts).collect(),
            writable,
            split: Vec::new(),
            max_per_site: new_shards,
            splits_left: SPLITS_MAX,
            steps_left: STEPS_MAX,
            best: None,
            ties: Vec::new(),
            max_remaining: vec![0; profile.durability_target.failures().len()],
        }
    }

    /// Enumerates every way to distribute `rest` shards over the slots from `slot` onward.
    fn enumerate_splits(&mut self, slot: usize, rest: u8) {
        let has_reached_max = self.split.iter().max().copied().unwrap_or(0) == self.max_per_site;
        if self.splits_left == 0
            || self.steps_left == 0
            || (!has_reached_max && rest < self.max_per_site)
        {
            return;
        }
        self.steps_left -= 1;
        if slot == self.groups.len() {
            if rest == 0 && has_reached_max {
                self.splits_left -= 1;
                self.evaluate_split();
            }
            return;
        }
        let group = self.groups[slot];
        let same_group = slot > 0 && self.groups[slot - 1] == group;
        let bound = if same_group {
            self.split[slot - 1]
        } else {
            self.max_per_site
        };
        let bound = if self.writable[group] {
            bound.min(rest)
        } else {
            0
        };
        for count in (0..=bound).rev() {
            let capacity = (self.groups.len() - slot - 1) * usize::from(self.max_per_site);
            if usize::from(rest - count) > capacity {
                break;
            }
            self.split.push(count);
            self.enumerate_splits(slot + 1, rest - count);
            self.split.pop();
        }
    }

    /// Scores the current split and records it if it is at least as good as the best one so far.
    fn evaluate_split(&mut self) {
        let nodes: Vec<&[u8]> = self
            .groups
            .iter()
            .zip(&self.split)
            .map(|(&group, &count)| self.node_counts[group][usize::from(count)].as_slice())
            .filter(|nodes| !nodes.is_empty())
            .collect();
        let by_site: Vec<u32> = nodes
            .iter()
            .map(|site| site.iter().map(|&shard_count| u32::from(shard_count)).sum())
            .collect();
        let total = by_site
            .iter()
            .map(|&shard_count| shard_count as usize)
            .sum::<usize>();
        // `slack` is the number of shards that the stripe can lose and still be readable.
        let slack = total.saturating_sub(self.k);
        let max_in_target = |select: fn(&Failures) -> u8, target: &DurabilityTarget| {
            target
                .failures()
                .iter()
                .map(|failures| usize::from(select(failures)))
                .max()
                .unwrap_or(0)
        };
        let sites = slack
            .max(max_in_target(|wanted| wanted.sites, self.target))
            .min(nodes.len());
        let max_nodes = nodes.iter().map(|site| site.len()).sum::<usize>();
        let max_nodes = slack
            .max(max_in_target(|wanted| wanted.nodes, self.target))
            .min(max_nodes);
        let losses = LossTable::new(nodes.iter().copied(), sites, max_nodes);
        let durability = if total < self.k {
            Vec::new()
        } else {
            maximal_scenarios(|sites, nodes| losses.loses_at_most(sites, nodes, slack))
        };
        for (max_remaining, wanted) in self.max_remaining.iter_mut().zip(self.target.failures()) {
            let lost = losses.max_loss(
                usize::from(wanted.sites).min(sites),
                usize::from(wanted.nodes).min(max_nodes),
            );
            *max_remaining = (*max_remaining).max(total.saturating_sub(lost));
        }
        let score = Score {
            meets_target: super::survival::covers(&durability, self.target),
            meets_minimum: super::survival::covers(&durability, self.minimum),
            durability,
            evenness: Reverse(
                by_site
                    .iter()
                    .map(|shard_count| shard_count * shard_count)
                    .sum(),
            ),
        };
        match self
            .best
            .as_ref()
            .map_or(std::cmp::Ordering::Greater, |best| score.cmp(best))
        {
            std::cmp::Ordering::Greater => {
                self.ties = vec![self.split.clone()];
                self.best = Some(score);
            }
            std::cmp::Ordering::Equal if self.ties.len() < TIES_MAX => {
                self.ties.push(self.split.clone())
            }
            _ => {}
        }
    }
}
