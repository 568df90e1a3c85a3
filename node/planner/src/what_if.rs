//! Predicts the effect of losing sites, nodes or volumes.
//!
//! The analysis changes a copy of the layout as the catalog would: failed nodes are marked lost,
//! and failed volumes are fenced. It then evaluates the copy like the real layout, using `survival`
//! for groups, and `availability` for new writes and the quorum.
//!
//! # Estimates
//!
//! The amount to rebuild is exact. It covers every shard of a readable stripe that is absent after
//! the loss, including shards that were already absent, because repair has to rebuild those too.
//! The duration is that amount divided by the given rate. Cross-site traffic is an estimate. It
//! assumes that each stripe is rebuilt in the site with the most free space, that all new shards
//! stay there, and that the site reads `k` shards once, preferring the shards that it stores
//! itself. A repair that spreads new shards over several sites transfers more.
//!
//! # Invariants
//!
//! - [`WhatIf::by_margin`] counts every stripe of the groups once, and so do
//!   [`WhatIf::meets_target`] and [`WhatIf::below_target`] together.
//! - Unreadable stripes are not counted as work.
//! - Sites, nodes and volumes in the scenario that the layout does not contain are ignored; the
//!   caller must reject them.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    encryption::content_bytes,
    health::{
        FailureScenario, RedundancyMargin, StripeGroup, StripeState, StripeTotals, TotalsByMargin,
        VolumeSpace, persisted_shards,
        report::{WhatIf, WriteImpact},
    },
    ids::{NodeId, ProfileName, SiteName, VolumeId},
    layout::{
        Layout, NodeState, Profile, VolumeState,
        availability::Conditions,
        profile::Code,
        survival::{PlacedShard, survives},
    },
};

use crate::shard_state::repair_free_bytes;

/// Predicts the state of the cluster if all failures in `scenario` happened simultaneously.
///
/// `groups` covers all stored stripes as if they were complete, and `incomplete` lists the stripes
/// that lack shards. If `rate_bytes_per_s` is 0, the result has no estimated duration.
pub fn what_if(
    scenario: &FailureScenario,
    current: &Conditions<'_>,
    groups: &[StripeGroup],
    incomplete: &[StripeState],
    spaces: &BTreeMap<VolumeId, VolumeSpace>,
    rate_bytes_per_s: u64,
) -> WhatIf {
    let layout = current.layout;
    let (failed_layout, nodes_lost) = apply_failures(scenario, layout);
    let after = Conditions {
        layout: &failed_layout,
        ..current.clone()
    };
    let mut free_by_site: BTreeMap<SiteName, u64> = BTreeMap::new();
    for (volume, space) in spaces {
        if let Some(node) = layout.node_of(*volume)
            && failed_layout.is_available(*volume)
            && !layout.is_object_store(*volume)
        {
            let free_bytes = free_by_site.entry(node.site.clone()).or_default();
            if after.is_writable(*volume) {
                *free_bytes += repair_free_bytes(layout, *volume, space);
            }
        }
    }
    let mut analyzer = ImpactAnalyzer {
        layout: &failed_layout,
        rebuild_site: site_with_most_free_space(&failed_layout, spaces),
        free_by_site: &free_by_site,
        totals: ImpactTotals::default(),
    };
    analyzer.analyze(groups, incomplete);
    let ImpactTotals {
        by_margin,
        meets_target,
        below_target,
        rebuild,
        urgent_bytes,
        wan_bytes,
        disk_bytes,
        confined_bytes,
    } = analyzer.totals;
    let site_shortfalls = confined_bytes
        .iter()
        .map(|(site, bytes)| bytes.saturating_sub(free_by_site[site]));
    let shortfall_bytes = disk_bytes
        .saturating_sub(free_by_site.values().sum())
        .max(site_shortfalls.sum());
    let remaining_voters = after.serving_voters().count();
    let total_voters = after.voters.len();
    let has_quorum = after.has_quorum();
    let writes = failed_layout
        .profiles
        .values()
        .map(|profile| match has_quorum {
            true => write_impact(profile, &after),
            false => WriteImpact {
                profile: profile.name.clone(),
                durability: Vec::new(),
                meets_target: false,
                reason: format!(
                    "writes need a Raft quorum, but only {remaining_voters} of {total_voters} \
                     voters remain"
                ),
            },
        });
    WhatIf {
        scenario: scenario.clone(),
        nodes_lost,
        all_readable: !by_margin.0.contains_key(&RedundancyMargin::Unreadable),
        by_margin,
        meets_target,
        below_target,
        quorum: has_quorum,
        voters: (
            saturating_u32(remaining_voters),
            saturating_u32(total_voters),
        ),
        writes: writes.collect(),
        rebuild,
        urgent_bytes,
        wan_bytes,
        shortfall_bytes,
        repair_s: transfer_time_s(rebuild.shard_bytes, rate_bytes_per_s),
        rate_bytes_per_s,
        single_providers: single_providers(layout, groups),
    }
}

/// Returns the sites whose object storage holds all shards of some stripes.
fn single_providers(layout: &Layout, groups: &[StripeGroup]) -> Vec<SiteName> {
    let sites: BTreeSet<&SiteName> = groups
        .iter()
        .filter(|group| group.totals.stripes > 0)
        .filter_map(|group| layout.single_provider(&group.volumes))
        .collect();
    sites.into_iter().cloned().collect()
}

/// Returns the number of seconds needed to transfer `bytes`, or `None` if the rate is 0.
pub(super) fn transfer_time_s(bytes: u64, rate_bytes_per_s: u64) -> Option<u64> {
    (rate_bytes_per_s > 0).then(|| bytes.div_ceil(rate_bytes_per_s))
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Returns the layout after the failures in `scenario`, and the nodes that fail.
fn apply_failures(scenario: &FailureScenario, layout: &Layout) -> (Layout, Vec<NodeId>) {
    let mut failed_layout = layout.clone();
    let mut nodes_lost = Vec::new();
    for node in failed_layout
        .nodes
        .values_mut()
        .filter(|node| node.state != NodeState::Removed)
    {
        if scenario.nodes.contains(&node.id) || scenario.sites.contains(&node.site) {
            node.state = NodeState::Lost;
            nodes_lost.push(node.id);
        } else if node.state == NodeState::Suspect {
            // Repair waits for such a node, but an operator must not count on it.
            node.state = NodeState::Down;
        }
    }
    for volume in &scenario.volumes {
        if let Some(record) = failed_layout.volumes.get_mut(volume) {
            record.state = VolumeState::Fenced;
        }
    }
    (failed_layout, nodes_lost)
}

fn write_impact(profile: &Profile, conditions: &Conditions<'_>) -> WriteImpact {
    let name = profile.name.clone();
    match conditions.place(profile) {
        Ok(placer) => {
            let reason = if placer.is_degraded() {
                format!(
                    "the remaining volumes cannot meet the durability target ({})",
                    profile.durability_target
                )
            } else {
                String::new()
            };
            WriteImpact {
                profile: name,
                durability: placer.durability().to_vec(),
                meets_target: !placer.is_degraded(),
                reason,
            }
        }
        Err(error) => WriteImpact {
            profile: name,
            durability: Vec::new(),
            meets_target: false,
            reason: error.to_string(),
        },
    }
}

/// Returns the site whose writable disks have the most free space. A volume without a report
/// counts with its capacity. Ties are broken by name.
fn site_with_most_free_space(
    layout: &Layout,
    spaces: &BTreeMap<VolumeId, VolumeSpace>,
) -> Option<SiteName> {
    let mut free_by_site: BTreeMap<&SiteName, u64> = BTreeMap::new();
    for volume in layout
        .volumes
        .values()
        .filter(|volume| layout.is_writable(volume.id) && !layout.is_object_store(volume.id))
    {
        if let Some(node) = layout.node_of(volume.id) {
            let free_bytes = spaces
                .get(&volume.id)
                .map_or(volume.capacity_bytes, |space| space.free_bytes);
            let total = free_by_site.entry(&node.site).or_default();
            *total = total.saturating_add(free_bytes);
        }
    }
    let max_free = free_by_site.values().max().copied()?;
    free_by_site
        .into_iter()
        .find(|(_, free_bytes)| *free_bytes == max_free)
        .map(|(site, _)| site.clone())
}

#[derive(Default)]
struct ImpactTotals {
    by_margin: TotalsByMargin,
    meets_target: StripeTotals,
    below_target: StripeTotals,
    rebuild: StripeTotals,
    urgent_bytes: u64,
    wan_bytes: u64,
    /// The part of `rebuild` that was stored on disks.
    disk_bytes: u64,
    /// The part of `disk_bytes` that must be rebuilt in its own site.
    confined_bytes: BTreeMap<SiteName, u64>,
}

/// The placement that a set of stripes has in common.
struct SharedPlacement<'a> {
    volumes: &'a [VolumeId],
    /// The persisted shards, regardless of whether their volumes are available.
    shards: Vec<PlacedShard>,
    code: Code,
    profile: &'a ProfileName,
}

/// The effect of the failures on each stripe with a given placement.
struct StripeImpact {
    margin: RedundancyMargin,
    meets_target: bool,
    /// The number of shards to rebuild, or 0 if the stripe is unreadable.
    missing_shards: u64,
    /// The number of shards that the rebuild reads from other sites.
    remote_reads: u64,
}

struct ImpactAnalyzer<'a> {
    layout: &'a Layout,
    /// The site in which stripes are assumed to be rebuilt.
    rebuild_site: Option<SiteName>,
    /// The space that repair can use in each site that still has disks.
    free_by_site: &'a BTreeMap<SiteName, u64>,
    totals: ImpactTotals,
}

impl ImpactAnalyzer<'_> {
    fn analyze(&mut self, groups: &[StripeGroup], incomplete: &[StripeState]) {
        let mut incomplete_totals: BTreeMap<(&[VolumeId], &ProfileName, Code), StripeTotals> =
            BTreeMap::new();
        for state in incomplete {
            let totals = stripe_totals(state);
            add_totals(
                incomplete_totals
                    .entry((&state.volumes, &state.profile, state.code))
                    .or_default(),
                totals,
            );
            let shards = persisted_shards(&state.volumes, state.persisted);
            let placement = SharedPlacement {
                volumes: &state.volumes,
                shards,
                code: state.code,
                profile: &state.profile,
            };
            self.record(&placement, totals);
        }
        for group in groups {
            // Subtract the incomplete stripes, which were counted above. Profile versions with the
            // same code are treated as equal.
            let mut complete = group.totals;
            if let Some(unmatched) =
                incomplete_totals.get_mut(&(&group.volumes[..], &group.profile, group.code))
            {
                let matched = StripeTotals {
                    stripes: unmatched.stripes.min(complete.stripes),
                    content_bytes: unmatched.content_bytes.min(complete.content_bytes),
                    shard_bytes: unmatched.shard_bytes.min(complete.shard_bytes),
                };
                subtract_totals(&mut complete, matched);
                subtract_totals(unmatched, matched);
            }
            if complete.stripes > 0 {
                let placement = SharedPlacement {
                    volumes: &group.volumes,
                    shards: group.placed_shards(),
                    code: group.code,
                    profile: &group.profile,
                };
                self.record(&placement, complete);
            }
        }
    }

    fn record(&mut self, placement: &SharedPlacement<'_>, totals: StripeTotals) {
        let impact = self.stripe_impact(placement);
        let accumulated = &mut self.totals;
        accumulated.by_margin.add(impact.margin, totals);
        add_totals(
            if impact.meets_target {
                &mut accumulated.meets_target
            } else {
                &mut accumulated.below_target
            },
            totals,
        );
        if impact.missing_shards == 0 {
            return;
        }
        let rebuilt_bytes = totals.shard_bytes.saturating_mul(impact.missing_shards);
        add_totals(
            &mut accumulated.rebuild,
            StripeTotals {
                shard_bytes: rebuilt_bytes,
                ..totals
            },
        );
        accumulated.wan_bytes = accumulated
            .wan_bytes
            .saturating_add(totals.shard_bytes.saturating_mul(impact.remote_reads));
        let in_buckets = placement.volumes.iter().filter(|volume| {
            self.layout.is_object_store(**volume) && !self.layout.is_available(**volume)
        });
        accumulated.disk_bytes +=
            rebuilt_bytes.saturating_sub(totals.shard_bytes * in_buckets.count() as u64);
        let site_of = |volume: &VolumeId| self.layout.node_of(*volume).map(|node| &node.site);
        // With another shard, the loss of such a site would make the stripe unreadable.
        let is_at_limit = |site: &SiteName| {
            let local = placement
                .volumes
                .iter()
                .filter(|volume| site_of(volume) == Some(site));
            local.count() == usize::from(placement.code.parity_u8())
        };
        if self.free_by_site.keys().all(is_at_limit) {
            let failed = placement
                .volumes
                .iter()
                .filter(|volume| !self.layout.is_available(**volume));
            for site in failed
                .filter_map(site_of)
                .filter(|site| self.free_by_site.contains_key(*site))
            {
                *accumulated.confined_bytes.entry(site.clone()).or_default() += totals.shard_bytes;
            }
        }
        if impact.margin == RedundancyMargin::Tolerates(0) {
            accumulated.urgent_bytes = accumulated.urgent_bytes.saturating_add(rebuilt_bytes);
        }
    }

    fn stripe_impact(&self, placement: &SharedPlacement<'_>) -> StripeImpact {
        let k = placement.code.data();
        let margin = RedundancyMargin::from_shards(&placement.shards, k, self.layout);
        let target = self
            .layout
            .profiles
            .get(placement.profile)
            .map(|profile| &profile.durability_target);
        let meets_target = target
            .is_some_and(|target| survives(&placement.shards, k, target, self.layout).is_ok());
        if margin == RedundancyMargin::Unreadable {
            return StripeImpact {
                margin,
                meets_target,
                missing_shards: 0,
                remote_reads: 0,
            };
        }
        let available = placement
            .shards
            .iter()
            .filter(|shard| self.layout.is_available(shard.volume));
        let local = available.clone().filter(|shard| {
            let site = self.layout.node_of(shard.volume).map(|node| &node.site);
            site.is_some() && site == self.rebuild_site.as_ref()
        });
        let missing_shards = placement.volumes.len().saturating_sub(available.count()) as u64;
        let remote_reads = k.saturating_sub(local.count()) as u64;
        StripeImpact {
            margin,
            meets_target,
            missing_shards,
            remote_reads,
        }
    }
}

fn stripe_totals(state: &StripeState) -> StripeTotals {
    let shard_bytes = state.code.shard_bytes(state.stripe_bytes);
    StripeTotals {
        stripes: 1,
        content_bytes: content_bytes(state.stripe_bytes),
        shard_bytes,
    }
}

pub(super) fn add_totals(total: &mut StripeTotals, addend: StripeTotals) {
    total.stripes = total.stripes.saturating_add(addend.stripes);
    total.content_bytes = total.content_bytes.saturating_add(addend.content_bytes);
    total.shard_bytes = total.shard_bytes.saturating_add(addend.shard_bytes);
}

fn subtract_totals(total: &mut StripeTotals, subtrahend: StripeTotals) {
    total.stripes = total.stripes.saturating_sub(subtrahend.stripes);
    total.content_bytes = total.content_bytes.saturating_sub(subtrahend.content_bytes);
    total.shard_bytes = total.shard_bytes.saturating_sub(subtrahend.shard_bytes);
}

#[cfg(test)]
#[path = "what_if_tests.rs"]
mod tests;
