//! Determines which failures the persisted shards of a stripe survive.
//!
//! This is the only implementation of that decision. Placement, write acknowledgment, the commit
//! check in the state machine, repair prioritization and all reported guarantees use it.
//!
//! # Failure scenarios
//!
//! The scenario `{s sites, n nodes}` is the loss of *any* `s` sites together with *any* `n` nodes
//! in the remaining sites. A stripe survives it if at least `k` distinct shards remain in every
//! such case. It then also survives any smaller failure. All volumes of a node fail together. A
//! shard with copies on several nodes is counted once, and is lost only if all those nodes fail.
//!
//! # Invariants
//!
//! - There are no false positives. If [`survives`] succeeds, no scenario of the durability target
//!   leaves fewer than `k` distinct shards.
//! - A negative result has a counterexample, unless a search exceeded `SEARCH_STEPS_MAX` steps.
//!   That can happen only if many shards have copies on several nodes. The bound keeps the commit
//!   check fast. It counts steps instead of time, so every replica reaches the same result.
//! - A shard is considered only if [`Layout::is_available`] is true for its volume and its index is
//!   below [`SHARDS_MAX`].
//!
//! # Algorithm
//!
//! Except during repair, no shard is stored on two nodes. Losses are then additive, and `LossTable`
//! finds the worst case by dynamic programming over the sites. If a shard has several copies, the
//! table attributes it to one of its nodes, which can only overestimate the loss. If `k` shards
//! remain even by that estimate, the stripe survives the scenario. Otherwise, a bounded search
//! decides.
//!
//! # Dominance
//!
//! Surviving `{s, n}` implies surviving `{s', n'}` if `s' ≤ s` and `n' ≤ n + (s − s')`. To see
//! this, replace `s − s'` of the `n'` failed nodes with their entire sites. The resulting failure
//! loses at least as many shards and is contained in `{s, n}`. This holds for every topology.
//! Implications in the other direction, such as from two nodes to one site, depend on the topology
//! and are never assumed.

use std::{cmp::Reverse, collections::BTreeSet, fmt};

use super::{DurabilityTarget, Failures, Layout};
use crate::{
    ids::{NodeId, ShardIndex, SiteName, VolumeId},
    limits::SHARDS_MAX,
};

/// The maximum number of steps in one search, each of which takes at most a microsecond. With the
/// default profiles, a stripe with two copies of every shard needs a few hundred steps. A stripe
/// without duplicate shards needs no search.
const SEARCH_STEPS_MAX: usize = 20_000;

/// A durable shard and the volume that stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PlacedShard {
    pub shard: ShardIndex,
    pub volume: VolumeId,
}

/// A counterexample that shows that a stripe does not survive a failure scenario.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct DurabilityViolation {
    /// The scenario that the stripe is required to survive.
    pub failures: Failures,
    /// The failed sites of the counterexample. Both `sites` and `nodes` are empty if the stripe is
    /// already unreadable.
    pub sites: Vec<SiteName>,
    /// The names of the additional failed nodes of the counterexample.
    pub nodes: Vec<String>,
    /// The number of distinct shards that are guaranteed to remain after these failures.
    pub remaining: usize,
    /// The number of shards required to read the stripe, `k`.
    pub needed: usize,
}

impl fmt::Display for DurabilityViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            failures,
            sites,
            nodes,
            remaining,
            needed,
        } = self;
        if sites.is_empty() && nodes.is_empty() {
            return write!(
                f,
                "the stripe is unreadable: {remaining} of the {needed} required shards are \
                 available"
            );
        }
        write!(
            f,
            "the stripe does not survive the loss of {failures}: without "
        )?;
        let sites = sites.iter().map(|site| format!("site {site}"));
        let nodes = nodes.iter().map(|node| format!("node {node}"));
        write!(
            f,
            "{}",
            sites.chain(nodes).collect::<Vec<_>>().join(" and ")
        )?;
        write!(
            f,
            ", only {remaining} of the {needed} required shards remain"
        )
    }
}

/// The smallest number of additional site failures, or of node failures, that can leave fewer than
/// `k` distinct shards.
///
/// A value of 1 means that the next failure may lose data, and 0 means that the stripe is already
/// unreadable. Both values describe the worst case, so `sites ≤ nodes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FailuresToLoss {
    pub sites: u8,
    pub nodes: u8,
}

/// Checks that at least `k` distinct shards remain in every failure scenario of `target`.
///
/// # Errors
///
/// Returns a counterexample for the first scenario that the stripe does not survive.
pub fn survives(
    placed: &[PlacedShard],
    k: usize,
    target: &DurabilityTarget,
    layout: &Layout,
) -> Result<(), DurabilityViolation> {
    let distribution = ShardDistribution::new(placed, layout);
    match target
        .failures()
        .iter()
        .find_map(|&failures| distribution.find_violation(failures, k, layout))
    {
        Some(violation) => Err(violation),
        None => Ok(()),
    }
}

/// Returns the number of additional failures that can make the stripe unreadable. See
/// [`FailuresToLoss`].
pub fn failures_to_loss(placed: &[PlacedShard], k: usize, layout: &Layout) -> FailuresToLoss {
    let distribution = ShardDistribution::new(placed, layout);
    let sites = (0..distribution.sites.len()).find(|&sites| !distribution.tolerates(sites, 0, k));
    let nodes = (0..distribution.holders.len()).find(|&nodes| !distribution.tolerates(0, nodes, k));
    FailuresToLoss {
        sites: saturating_u8(sites.unwrap_or(distribution.sites.len())),
        nodes: saturating_u8(nodes.unwrap_or(distribution.holders.len())),
    }
}

/// Returns the maximal failure scenarios that the stripe survives, in descending order of sites.
///
/// No scenario in the result dominates another, and together they dominate every scenario that the
/// stripe survives. The result is empty if fewer than `k` distinct shards are available, and is
/// just `{0, 0}` if the stripe is readable but tolerates no failure. A `k` of 0 is treated as 1.
pub fn max_tolerated_failures(placed: &[PlacedShard], k: usize, layout: &Layout) -> Vec<Failures> {
    let distribution = ShardDistribution::new(placed, layout);
    let k = k.max(1);
    if !distribution.disjoint {
        return maximal_scenarios(|sites, nodes| distribution.tolerates(sites, nodes, k));
    }
    let Some(slack) = distribution.available_shards().checked_sub(k) else {
        return Vec::new();
    };
    let losses = distribution.loss_table(slack, slack);
    maximal_scenarios(|sites, nodes| losses.loses_at_most(sites, nodes, slack))
}

/// Returns whether every scenario of `target` is dominated by one in `tolerated`.
///
/// If `tolerated` comes from [`max_tolerated_failures`], the result agrees with [`survives`],
/// unless a search reached its step limit.
pub fn covers(tolerated: &[Failures], target: &DurabilityTarget) -> bool {
    target.failures().iter().all(|wanted| {
        tolerated
            .iter()
            .any(|scenario| dominates(*scenario, *wanted))
    })
}

/// Returns whether surviving `scenario` implies surviving `wanted`. See "Dominance" in the module
/// documentation.
fn dominates(scenario: Failures, wanted: Failures) -> bool {
    let Some(spare) = scenario.sites.checked_sub(wanted.sites) else {
        return false;
    };
    u16::from(wanted.nodes) <= u16::from(scenario.nodes) + u16::from(spare)
}

fn saturating_u8(count: usize) -> u8 {
    u8::try_from(count).unwrap_or(u8::MAX)
}

/// Returns the maximal scenarios for which `is_survived(sites, nodes)` is true. If the predicate is
/// true for a scenario A, it must be true for every scenario that A dominates. The predicate must
/// be false for sufficiently large failures.
pub(super) fn maximal_scenarios(is_survived: impl Fn(usize, usize) -> bool) -> Vec<Failures> {
    if !is_survived(0, 0) {
        return Vec::new();
    }
    // `nodes[s]` is the largest number of node failures survived in addition to `s` sites.
    // Dominance implies `nodes[s + 1] < nodes[s]`.
    let mut nodes = vec![(0..).find(|&more| !is_survived(0, more + 1)).unwrap_or(0)];
    while is_survived(nodes.len(), 0) {
        let upper_bound = nodes
            .last()
            .map_or(0, |&last: &usize| last.saturating_sub(1));
        nodes.push(
            (0..=upper_bound)
                .rev()
                .find(|&more| is_survived(nodes.len(), more))
                .unwrap_or(0),
        );
    }
    let is_implied = |sites: usize| {
        nodes
            .get(sites + 1)
            .is_some_and(|&next| nodes[sites] <= next + 1)
    };
    let maximal_sites = (0..nodes.len()).rev().filter(|&sites| !is_implied(sites));
    maximal_sites
        .map(|sites| Failures {
            sites: saturating_u8(sites),
            nodes: saturating_u8(nodes[sites]),
        })
        .collect()
}

/// A node that stores shards of the stripe.
struct ShardHolder<'a> {
    site: &'a SiteName,
    node: NodeId,
    /// A bitmask of the shards that the node stores.
    shards: u32,
    /// The subset of `shards` that is attributed to this node. Each shard is attributed to the
    /// first node on which it was found.
    attributed: u32,
}

/// The distribution of a stripe's available shards over sites and nodes.
struct ShardDistribution<'a> {
    /// The nodes, grouped by site. Within a site, they are in descending order of attributed
    /// shards.
    holders: Vec<ShardHolder<'a>>,
    /// The number of shards attributed to each holder.
    counts: Vec<u8>,
    /// The range of `holders` that belongs to each site.
    sites: Vec<std::ops::Range<usize>>,
    /// Whether every shard is stored on only one node.
    disjoint: bool,
}

impl<'a> ShardDistribution<'a> {
    fn new(placed: &[PlacedShard], layout: &'a Layout) -> Self {
        let mut holders: Vec<ShardHolder<'a>> = Vec::with_capacity(placed.len());
        let mut seen = 0_u32;
        for entry in placed {
            if usize::from(entry.shard.0) >= SHARDS_MAX || !layout.is_available(entry.volume) {
                continue;
            }
            let Some(node) = layout.node_of(entry.volume) else {
                continue;
            };
            let bit = 1_u32 << entry.shard.0;
            match holders.iter_mut().find(|holder| holder.node == node.id) {
                Some(holder) => {
                    holder.attributed |= bit & !seen;
                    holder.shards |= bit;
                }
                None => holders.push(ShardHolder {
                    site: &node.site,
                    node: node.id,
                    shards: bit,
                    attributed: bit & !seen,
                }),
            }
            seen |= bit;
        }
        holders.sort_unstable_by_key(|holder| {
            (
                holder.site,
                Reverse(holder.attributed.count_ones()),
                holder.node,
            )
        });
        let counts = holders
            .iter()
            .map(|holder| saturating_u8(holder.attributed.count_ones() as usize))
            .collect();
        let mut sites: Vec<std::ops::Range<usize>> = Vec::with_capacity(4);
        for (index, holder) in holders.iter().enumerate() {
            match sites.last_mut() {
                Some(site) if holders[site.start].site == holder.site => site.end = index + 1,
                _ => sites.push(index..index + 1),
            }
        }
        let disjoint = holders
            .iter()
            .all(|holder| holder.attributed == holder.shards);
        Self {
            holders,
            counts,
            sites,
            disjoint,
        }
    }

    /// Returns the number of distinct available shards.
    fn available_shards(&self) -> usize {
        self.counts.iter().map(|&count| usize::from(count)).sum()
    }

    fn loss_table(&self, sites: usize, nodes: usize) -> LossTable {
        let sites = sites.min(self.sites.len());
        let nodes = nodes.min(self.holders.len());
        LossTable::new(
            self.sites.iter().map(|site| &self.counts[site.clone()]),
            sites,
            nodes,
        )
    }

    /// Returns whether `k` shards remain after the loss of any `sites` sites and `nodes` additional
    /// nodes.
    fn tolerates(&self, sites: usize, nodes: usize, k: usize) -> bool {
        let sites = sites.min(self.sites.len());
        let nodes = nodes.min(self.holders.len());
        let remaining = self
            .available_shards()
            .saturating_sub(self.loss_table(sites, nodes).max_loss(sites, nodes));
        remaining >= k
            || (!self.disjoint
                && matches!(Search::run(self, sites, nodes, k), SearchResult::Survives))
    }

    /// Returns a counterexample if the stripe does not survive `failures`.
    fn find_violation(
        &self,
        failures: Failures,
        k: usize,
        layout: &Layout,
    ) -> Option<DurabilityViolation> {
        let available_shards = self.available_shards();
        let violation = |sites, nodes: Vec<NodeId>, remaining| {
            Some(DurabilityViolation {
                failures,
                sites,
                nodes: nodes.into_iter().map(|node| layout.name_of(node)).collect(),
                remaining,
                needed: k,
            })
        };
        if available_shards < k {
            return violation(Vec::new(), Vec::new(), available_shards);
        }
        let sites = usize::from(failures.sites).min(self.sites.len());
        let nodes = usize::from(failures.nodes).min(self.holders.len());
        let losses = self.loss_table(sites, nodes);
        if available_shards.saturating_sub(losses.max_loss(sites, nodes)) >= k {
            return None;
        }
        let search = if self.disjoint {
            SearchResult::Inconclusive
        } else {
            Search::run(self, sites, nodes, k)
        };
        let (failed, remaining) = match search {
            SearchResult::Survives => return None,
            SearchResult::Counterexample(failed) => {
                let remaining = self.remaining(&failed).count_ones() as usize;
                (failed, remaining)
            }
            // Use the worst case from the table. Its shard count is exact if no shard has copies on
            // two nodes, and is a lower bound otherwise.
            SearchResult::Inconclusive => (
                self.resolve_failures(&losses.worst_case(sites, nodes)),
                available_shards - losses.max_loss(sites, nodes),
            ),
        };
        violation(
            failed
                .sites
                .iter()
                .map(|&site| self.holders[self.sites[site].start].site.clone())
                .collect(),
            failed
                .nodes
                .iter()
                .map(|&holder| self.holders[holder].node)
                .collect(),
            remaining,
        )
    }

    /// Converts the table's worst case into specific sites and nodes. The table always selects the
    /// fullest nodes of a site.
    fn resolve_failures(&self, site_failures: &[SiteFailure]) -> FailedSet {
        let mut failed = FailedSet::default();
        for (site, failure) in site_failures.iter().enumerate() {
            match *failure {
                SiteFailure::EntireSite => failed.sites.push(site),
                SiteFailure::Nodes(count) => {
                    failed.nodes.extend(self.sites[site].clone().take(count))
                }
            }
        }
        failed
    }

    /// Returns a bitmask of the shards that remain after the given failures.
    fn remaining(&self, failed: &FailedSet) -> u32 {
        let surviving_shards = |(site, range): (usize, &std::ops::Range<usize>)| {
            let holders = if failed.sites.contains(&site) {
                0..0
            } else {
                range.clone()
            };
            holders
                .filter(|holder| !failed.nodes.contains(holder))
                .fold(0, |shards, holder| shards | self.holders[holder].shards)
        };
        self.sites
            .iter()
            .enumerate()
            .map(surviving_shards)
            .fold(0, |mask, shards| mask | shards)
    }
}

/// A set of failed sites and nodes, as indexes into the `sites` and `holders` of a
/// `ShardDistribution`.
#[derive(Default)]
struct FailedSet {
    sites: Vec<usize>,
    nodes: Vec<usize>,
}

/// A branch-and-bound search for failures that leave fewer than `k` shards. It is used if some
/// shards have copies on several nodes.
///
/// A holder is a node that stores shards of the stripe. The search decides for each holder, fullest
/// first, whether it fails. A shard on a surviving node is safe. A shard with `h` undecided holders
/// is lost only if all of them fail, so it adds `1/h` to the score of each of these holders. The
/// failure of `budget` more nodes cannot lose more shards than the sum of the `budget` highest
/// scores. A branch is pruned if that bound is too small to make the stripe unreadable.
struct Search<'a> {
    distribution: &'a ShardDistribution<'a>,
    /// The indexes of the holders, in descending order of shard count.
    order: Vec<usize>,
    /// The maximum number of nodes that fail in addition to the failed sites.
    nodes: usize,
    k: usize,
    failed: FailedSet,
    steps_left: usize,
}

enum SearchResult {
    /// There is no counterexample, so the stripe survives.
    Survives,
    /// These failures make the stripe unreadable.
    Counterexample(FailedSet),
    /// The search reached [`SEARCH_STEPS_MAX`]. The stripe is assumed not to survive.
    Inconclusive,
}

/// The score of one shard in the fixed-point arithmetic of the search.
const SHARD_SCORE: u32 = 1 << 20;

impl Search<'_> {
    fn run(
        distribution: &ShardDistribution<'_>,
        sites: usize,
        nodes: usize,
        k: usize,
    ) -> SearchResult {
        let mut order: Vec<usize> = (0..distribution.holders.len()).collect();
        order.sort_by_key(|&holder| Reverse(distribution.holders[holder].shards.count_ones()));
        let failed = FailedSet::default();
        let mut search = Search {
            distribution,
            order,
            nodes,
            k,
            failed,
            steps_left: SEARCH_STEPS_MAX,
        };
        match (search.search_sites(0, sites), search.steps_left) {
            (_, 0) => SearchResult::Inconclusive,
            (true, _) => SearchResult::Counterexample(search.failed),
            (false, _) => SearchResult::Survives,
        }
    }

    /// Tries every choice of `budget` more failed sites with an index of at least `from`. Returns
    /// `true` if it finds a counterexample or runs out of steps.
    fn search_sites(&mut self, from: usize, budget: usize) -> bool {
        if budget == 0 {
            return self.search_nodes(0, self.nodes, 0);
        }
        for site in from..=self.distribution.sites.len() - budget {
            self.failed.sites.push(site);
            if self.search_sites(site + 1, budget - 1) {
                return true;
            }
            self.failed.sites.pop();
        }
        false
    }

    /// Tries to fail up to `budget` of the nodes from `position` onward. `safe` is a bitmask of the
    /// shards on nodes that were chosen to survive. Returns `true` if it finds a counterexample or
    /// runs out of steps.
    fn search_nodes(&mut self, position: usize, budget: usize, safe: u32) -> bool {
        self.steps_left = self.steps_left.saturating_sub(1);
        let remaining = self.distribution.remaining(&self.failed);
        // `excess` is the number of additional shards that must be lost to make the stripe
        // unreadable.
        let excess = (remaining.count_ones() as usize + 1).saturating_sub(self.k);
        if excess == 0 || self.steps_left == 0 {
            return true;
        }
        if self.loss_upper_bound(position, budget, remaining & !safe)
            < excess as u64 * u64::from(SHARD_SCORE)
        {
            return false;
        }
        let Some(&holder) = self.order.get(position) else {
            return false;
        };
        if !self.is_in_surviving_site(holder) {
            return self.search_nodes(position + 1, budget, safe);
        }
        if budget > 0 {
            self.failed.nodes.push(holder);
            if self.search_nodes(position + 1, budget - 1, safe) {
                return true;
            }
            self.failed.nodes.pop();
        }
        self.search_nodes(
            position + 1,
            budget,
            safe | self.distribution.holders[holder].shards,
        )
    }

    /// Returns an upper bound on the number of `at_risk` shards that are lost if `budget` of the
    /// nodes from `position` onward fail, in units of [`SHARD_SCORE`] per shard.
    fn loss_upper_bound(&self, position: usize, budget: usize, at_risk: u32) -> u64 {
        let undecided = || {
            self.order[position..]
                .iter()
                .filter(|&&holder| self.is_in_surviving_site(holder))
        };
        let shards = |holder: usize| {
            let mask = self.distribution.holders[holder].shards & at_risk;
            (0..SHARDS_MAX).filter(move |shard| mask & (1 << shard) != 0)
        };
        let mut holder_counts = [0_u32; SHARDS_MAX];
        undecided()
            .flat_map(|&holder| shards(holder))
            .for_each(|shard| holder_counts[shard] += 1);
        let score = |&holder: &usize| {
            shards(holder)
                .map(|shard| u64::from(SHARD_SCORE.div_ceil(holder_counts[shard])))
                .sum()
        };
        let mut scores: Vec<u64> = undecided().map(score).collect();
        scores.sort_unstable_by_key(|&score| Reverse(score));
        scores.iter().take(budget).sum()
    }

    fn is_in_surviving_site(&self, holder: usize) -> bool {
        !self
            .failed
            .sites
            .iter()
            .any(|&site| self.distribution.sites[site].contains(&holder))
    }
}

/// The failure of one site in a worst-case scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SiteFailure {
    /// The entire site fails.
    EntireSite,
    /// The site loses this many nodes, starting with the node that stores the most shards.
    Nodes(usize),
}

/// The maximum number of shards lost for each number of failed sites and nodes, assuming that no
/// shard is stored on two nodes.
///
/// The table is computed by dynamic programming over the sites. `max_lost[i][s][n]` is the largest
/// loss that `s` site failures and `n` node failures can cause in the first `i` sites. The last of
/// these sites either fails entirely or loses some number of its fullest nodes, and the table
/// stores the worst of these options. The result is exact, because losses in different sites are
/// additive, and the fullest nodes are the worst case within a site.
pub(super) struct LossTable {
    sites: usize,
    nodes: usize,
    /// For each site, the prefix sums of its nodes' shard counts, fullest node first. The last sum
    /// is the total of the site.
    prefix_sums: Vec<Vec<u8>>,
    max_lost: Vec<u8>,
}

impl LossTable {
    /// Builds the table for up to `sites` site failures and `nodes` node failures. `counts` yields
    /// the shard counts of each site's nodes in descending order.
    pub(super) fn new<'c>(
        counts: impl Iterator<Item = &'c [u8]>,
        sites: usize,
        nodes: usize,
    ) -> Self {
        let prefix_sums = |counts: &[u8]| -> Vec<u8> {
            let mut sum = 0_u8;
            let running = counts.iter().map(|&count| {
                sum = sum.saturating_add(count);
                sum
            });
            std::iter::once(0).chain(running).collect()
        };
        let prefix_sums: Vec<Vec<u8>> = counts.map(prefix_sums).collect();
        let cells_per_stage = (sites + 1) * (nodes + 1);
        let mut table = Self {
            sites,
            nodes,
            max_lost: vec![0; cells_per_stage * (prefix_sums.len() + 1)],
            prefix_sums,
        };
        for stage in 0..table.prefix_sums.len() {
            for failed_sites in 0..=sites {
                for failed_nodes in 0..=nodes {
                    let cell = table.cell_index(stage + 1, failed_sites, failed_nodes);
                    table.max_lost[cell] = table
                        .failure_options(stage, failed_sites, failed_nodes)
                        .map(|(loss, _)| loss)
                        .max()
                        .unwrap_or(0);
                }
            }
        }
        table
    }

    fn cell_index(&self, stage: usize, sites: usize, nodes: usize) -> usize {
        (stage * (self.sites + 1) + sites) * (self.nodes + 1) + nodes
    }

    /// Returns each possible failure of site `stage`, with the maximum total loss over the sites up
    /// to and including it.
    fn failure_options(
        &self,
        stage: usize,
        sites: usize,
        nodes: usize,
    ) -> impl Iterator<Item = (u8, SiteFailure)> + '_ {
        let prefix_sums = &self.prefix_sums[stage];
        let node_failures = (0..prefix_sums.len().min(nodes + 1)).map(move |count| {
            (
                self.max_lost[self.cell_index(stage, sites, nodes - count)]
                    .saturating_add(prefix_sums[count]),
                SiteFailure::Nodes(count),
            )
        });
        let entire_site = sites.checked_sub(1).map(|before| {
            let site_total = prefix_sums.last().copied().unwrap_or(0);
            (
                self.max_lost[self.cell_index(stage, before, nodes)].saturating_add(site_total),
                SiteFailure::EntireSite,
            )
        });
        node_failures.chain(entire_site)
    }

    /// Returns the maximum number of shards lost to `sites` site failures and `nodes` node
    /// failures. Both counts must be within the table's bounds.
    pub(super) fn max_loss(&self, sites: usize, nodes: usize) -> usize {
        usize::from(self.max_lost[self.cell_index(self.prefix_sums.len(), sites, nodes)])
    }

    /// Returns whether the given failures lose at most `slack` shards.
    ///
    /// Failures beyond the table's bounds are assumed to lose more than `slack` shards. The bounds
    /// must therefore reach `slack`, or include all sites and nodes.
    pub(super) fn loses_at_most(&self, sites: usize, nodes: usize, slack: usize) -> bool {
        sites <= self.sites && nodes <= self.nodes && self.max_loss(sites, nodes) <= slack
    }

    /// Returns the failure of each site in one worst-case scenario. Among equally bad choices, it
    /// prefers fewer failures.
    fn worst_case(&self, mut sites: usize, mut nodes: usize) -> Vec<SiteFailure> {
        let mut site_failures = vec![SiteFailure::Nodes(0); self.prefix_sums.len()];
        for stage in (0..self.prefix_sums.len()).rev() {
            let max_lost = self.max_lost[self.cell_index(stage + 1, sites, nodes)];
            let found = self
                .failure_options(stage, sites, nodes)
                .find(|&(loss, _)| loss == max_lost);
            if let Some((_, failure)) = found {
                site_failures[stage] = failure;
                match failure {
                    SiteFailure::EntireSite => sites -= 1,
                    SiteFailure::Nodes(count) => nodes -= count,
                }
            }
        }
        site_failures
    }
}

/// Returns the maximal failure scenarios that every list in `durabilities` covers, strongest first.
pub fn common_durability(durabilities: BTreeSet<Vec<Failures>>) -> Vec<Failures> {
    if durabilities.len() <= 1 {
        return durabilities.into_iter().next().unwrap_or_default();
    }
    let max_of =
        |select: fn(&Failures) -> u8| durabilities.iter().flatten().map(select).max().unwrap_or(0);
    // A scenario `{s, n}` dominates no scenario with more than `s + n` nodes (see `dominates`), so
    // this grid contains every common scenario.
    let sites = max_of(|scenario| scenario.sites);
    let nodes = max_of(|scenario| scenario.sites.saturating_add(scenario.nodes));
    let grid = (0..=sites).rev().flat_map(|sites| {
        (0..=nodes)
            .rev()
            .map(move |nodes| Failures { sites, nodes })
    });
    let mut strongest: Vec<Failures> = Vec::new();
    for candidate in grid {
        let target = DurabilityTarget::single(candidate);
        if !covers(&strongest, &target)
            && durabilities
                .iter()
                .all(|durability| covers(durability, &target))
        {
            strongest.push(candidate);
        }
    }
    strongest
}

#[cfg(test)]
#[path = "survival_tests.rs"]
mod tests;
