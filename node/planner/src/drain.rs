//! Predicts the effect of draining a node or a volume.
//!
//! A drain is **safe** if three conditions hold:
//!
//! 1. Every durability target that can be met with the drained volumes can also be met without
//!    them. This check does not count volumes that are already draining. It is repeated as if the
//!    fenced volumes had been replaced. Otherwise, a drain that starts during an outage could remove
//!    volumes that the target needs after the replacement. Only [`Layout::required_profiles`] are
//!    checked.
//! 2. Every stripe on the drained volumes that meets its durability target can meet it elsewhere.
//! 3. There is free space for the shards that move.
//!
//! **Free space** is the free space that each writable volume reports, minus the reserve that
//! repair must leave for client writes. If only some sites can receive a stripe's
//! shards without weakening it, those sites must have the space. This condition is necessary but
//! not sufficient, because it ignores how the space is divided among the nodes of a site.
//!
//! # Invariants
//!
//! Every stripe belongs to exactly one stripe group, so [`DrainPlan::moves`] covers everything that
//! the catalog places on the drained volumes, whether or not the shards are present.
//! [`DrainPlan::empty`] is true only if the catalog places nothing on them.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    catalog::command::DrainTarget,
    health::{StripeGroup, StripeTotals, VolumeSpace, profiles_in_use, report::DrainPlan},
    ids::{NodeId, SiteName, VolumeId},
    layout::{
        DurabilityTarget, Layout, NodeState, VolumeState,
        plan::{Topology, check_achievable},
        removal::{node_risks, volume_risks},
        survival::{PlacedShard, survives},
    },
    text::size_text,
};

use crate::{
    shard_state::repair_free_bytes,
    text::stripes_text,
    what_if::{add_totals, transfer_time_s},
};

/// Predicts the effect of draining `target` now. If `rate_bytes_per_s` is 0, the plan has no
/// estimated duration.
pub fn drain_plan(
    target: DrainTarget,
    layout: &Layout,
    groups: &[StripeGroup],
    spaces: &BTreeMap<VolumeId, VolumeSpace>,
    rate_bytes_per_s: u64,
) -> DrainPlan {
    let to_drain: BTreeSet<VolumeId> = match target {
        DrainTarget::Node(node) => layout
            .volumes
            .values()
            .filter(|volume| volume.node == node)
            .map(|volume| volume.id)
            .collect(),
        DrainTarget::Volume(volume) => layout
            .volumes
            .contains_key(&volume)
            .then_some(volume)
            .into_iter()
            .collect(),
    };
    let remaining_layout = layout_after_drain(&to_drain, layout);
    let destinations = DrainDestinations::new(&remaining_layout, spaces);
    let mut reasons = Vec::new();
    let targets_achievable =
        check_profiles(&to_drain, layout, &remaining_layout, groups, &mut reasons);
    let mut moves = StripeTotals::default();
    let mut weakened = StripeTotals::default();
    let mut demand: BTreeMap<BTreeSet<SiteName>, u64> = BTreeMap::new();
    for group in groups {
        let shard_count = group
            .volumes
            .iter()
            .filter(|volume| to_drain.contains(volume))
            .count() as u64;
        if shard_count == 0 || group.totals.stripes == 0 {
            continue;
        }
        let bytes = group.totals.shard_bytes.saturating_mul(shard_count);
        add_totals(
            &mut moves,
            StripeTotals {
                shard_bytes: bytes,
                ..group.totals
            },
        );
        match destinations.sites_for(group, layout) {
            Some(sites) => *demand.entry(sites).or_default() += bytes,
            None => {
                add_totals(&mut weakened, group.totals);
                *demand
                    .entry(destinations.free_bytes.keys().cloned().collect())
                    .or_default() += bytes;
            }
        }
    }
    if weakened.stripes > 0 {
        reasons.push(format!(
            "{} in {} would fall below the durability target on the remaining volumes",
            size_text(weakened.content_bytes),
            stripes_text(weakened.stripes)
        ));
    }
    let has_space = destinations.check_free_space(&demand, moves.shard_bytes, &mut reasons);
    DrainPlan {
        target,
        volumes: to_drain.into_iter().collect(),
        safe: targets_achievable && weakened.stripes == 0 && has_space,
        reasons,
        moves,
        free_elsewhere_bytes: destinations
            .free_bytes
            .values()
            .fold(0, |total: u64, free| total.saturating_add(*free)),
        duration_s: transfer_time_s(moves.shard_bytes, rate_bytes_per_s),
        rate_bytes_per_s,
        empty: moves.stripes == 0,
        removal_risks: removal_risks(target, layout, groups),
    }
}

fn removal_risks(target: DrainTarget, layout: &Layout, groups: &[StripeGroup]) -> Vec<String> {
    let profiles = profiles_in_use(layout, groups);
    match target {
        DrainTarget::Node(id) => layout
            .nodes
            .get(&id)
            .map(|node| node_risks(layout, &profiles, node))
            .unwrap_or_default(),
        DrainTarget::Volume(id) => volume_risks(layout, &profiles, |volume| volume.id == id),
    }
}

/// Returns a copy of `layout` in which `to_drain` and all volumes that are already draining are
/// fenced.
fn layout_after_drain(to_drain: &BTreeSet<VolumeId>, layout: &Layout) -> Layout {
    let mut remaining_layout = layout.clone();
    for volume in remaining_layout.volumes.values_mut() {
        if to_drain.contains(&volume.id) || layout.is_draining(volume.id) {
            volume.state = VolumeState::Fenced;
        }
    }
    remaining_layout
}

/// Returns whether the drain keeps every profile's durability target achievable (condition 1 in the
/// module comment). Appends one line per required profile to `reasons`.
fn check_profiles(
    to_drain: &BTreeSet<VolumeId>,
    layout: &Layout,
    remaining_layout: &Layout,
    groups: &[StripeGroup],
    reasons: &mut Vec<String>,
) -> bool {
    let mut before_drain = remaining_layout.clone();
    for volume in to_drain {
        if let (Some(record), Some(current)) = (
            before_drain.volumes.get_mut(volume),
            layout.volumes.get(volume),
        ) {
            record.state = current.state;
        }
    }
    // Computes the topology as if every fenced volume that is not being drained had been replaced.
    let topology_after_replacement = |base: &Layout| {
        let mut repaired = base.clone();
        let others = repaired
            .volumes
            .values_mut()
            .filter(|volume| !to_drain.contains(&volume.id));
        others
            .filter(|volume| !layout.is_draining(volume.id))
            .for_each(|volume| volume.state = VolumeState::Up);
        Topology::from_layout(&repaired)
    };
    let repaired_before = topology_after_replacement(&before_drain);
    let repaired_after = topology_after_replacement(remaining_layout);
    let topology_before = Topology::from_layout(&before_drain);
    let topology_after = Topology::from_layout(remaining_layout);
    // A volume on an unavailable node cannot help a later repair, so it does not block the drain.
    let is_unavailable = |id| {
        layout
            .node_of(id)
            .is_none_or(|node| !matches!(node.state, NodeState::Up | NodeState::Suspect))
    };
    let any_available = to_drain.iter().any(|id| !is_unavailable(*id));
    let blocks_replacement = |profile| {
        any_available
            && check_achievable(profile, &repaired_before).is_ok()
            && check_achievable(profile, &repaired_after).is_err()
    };
    let mut achievable = true;
    let profiles = layout
        .required_profiles(|profile| groups.iter().any(|group| group.profile == profile.name));
    for profile in profiles {
        let target = &profile.durability_target;
        let text = match (
            check_achievable(profile, &topology_before),
            check_achievable(profile, &topology_after),
        ) {
            (_, Ok(())) => format!(
                "profile {} still meets its durability target ({target})",
                profile.name
            ),
            (Ok(()), Err(mut cause)) => {
                achievable = false;
                if profile.media.uses_object_storage() {
                    // The general remedy is a bucket in a new site, which cannot replace a disk.
                    cause.remedies = ["add a replacement to the same site first".to_owned()].into();
                }
                format!("after the drain, {cause}")
            }
            (Err(cause), Err(_)) if blocks_replacement(profile) => {
                achievable = false;
                format!(
                    "even before the drain, {cause}; replace the fenced volumes or remove their \
                     nodes first"
                )
            }
            (Err(cause), Err(_)) => format!("even before the drain, {cause}"),
        };
        reasons.push(text);
    }
    achievable
}

/// The volumes that can receive the drained shards.
struct DrainDestinations<'a> {
    layout: &'a Layout,
    /// The usable free space of each site.
    free_bytes: BTreeMap<SiteName, u64>,
    /// For each site, the nodes that have a writable volume, each with one such volume.
    writable_nodes: BTreeMap<SiteName, BTreeMap<NodeId, VolumeId>>,
    /// The number of writable volumes that have not reported their free space.
    unreported_volumes: usize,
}

impl<'a> DrainDestinations<'a> {
    fn new(remaining_layout: &'a Layout, spaces: &BTreeMap<VolumeId, VolumeSpace>) -> Self {
        let mut destinations = Self {
            layout: remaining_layout,
            free_bytes: BTreeMap::new(),
            writable_nodes: BTreeMap::new(),
            unreported_volumes: 0,
        };
        for volume in remaining_layout
            .volumes
            .values()
            .filter(|volume| remaining_layout.is_writable(volume.id))
        {
            let Some(node) = remaining_layout.node_of(volume.id) else {
                continue;
            };
            let free = match spaces.get(&volume.id) {
                Some(space) => repair_free_bytes(remaining_layout, volume.id, space),
                None => {
                    destinations.unreported_volumes += 1;
                    0
                }
            };
            let total = destinations
                .free_bytes
                .entry(node.site.clone())
                .or_default();
            *total = total.saturating_add(free);
            destinations
                .writable_nodes
                .entry(node.site.clone())
                .or_default()
                .entry(node.id)
                .or_insert(volume.id);
        }
        destinations
    }

    /// Returns the sites that can each receive all moving shards of `group` while the group still
    /// meets its durability target.
    ///
    /// Returns all sites if the group already misses its target, or if only several sites together
    /// can meet it. Returns `None` if the drain would make the group miss its target.
    fn sites_for(&self, group: &StripeGroup, layout: &Layout) -> Option<BTreeSet<SiteName>> {
        let profile = layout.profiles.get(&group.profile);
        let media = profile.map(|profile| profile.media).unwrap_or_default();
        let sites: Vec<SiteName> = self
            .writable_nodes
            .iter()
            .filter(|(_, nodes)| {
                nodes
                    .values()
                    .any(|volume| media.allows(layout.is_object_store(*volume)))
            })
            .map(|(site, _)| site.clone())
            .collect();
        let all_sites = || sites.iter().cloned().collect();
        let Some(target) = profile.map(|profile| &profile.durability_target) else {
            return Some(all_sites());
        };
        if survives(&group.placed_shards(), group.code.data(), target, layout).is_err() {
            return Some(all_sites());
        }
        let can_receive =
            |site: &&SiteName| self.meets_target_on(group, target, std::slice::from_ref(*site));
        let sufficient_sites: BTreeSet<SiteName> =
            sites.iter().filter(can_receive).cloned().collect();
        if !sufficient_sites.is_empty() {
            return Some(sufficient_sites);
        }
        self.meets_target_on(group, target, &sites).then(all_sites)
    }

    /// Returns whether `group` meets `target` after its moving shards are placed on `sites`.
    ///
    /// Each shard goes to the site, and then the node, that has the fewest shards of the stripe.
    /// Shards on volumes that were already fenced or draining also move.
    fn meets_target_on(
        &self,
        group: &StripeGroup,
        target: &DurabilityTarget,
        sites: &[SiteName],
    ) -> bool {
        let stays = |shard: &PlacedShard| {
            self.layout
                .volumes
                .get(&shard.volume)
                .is_some_and(|volume| volume.state != VolumeState::Fenced)
        };
        let (mut placed, moving): (Vec<PlacedShard>, Vec<PlacedShard>) =
            group.placed_shards().into_iter().partition(stays);
        let mut shards_per_site: BTreeMap<&SiteName, usize> = BTreeMap::new();
        let mut shards_per_node: BTreeMap<NodeId, usize> = BTreeMap::new();
        for node in placed
            .iter()
            .filter_map(|shard| self.layout.node_of(shard.volume))
        {
            *shards_per_site.entry(&node.site).or_default() += 1;
            *shards_per_node.entry(node.id).or_default() += 1;
        }
        for PlacedShard { shard, .. } in moving {
            let nodes = sites
                .iter()
                .filter_map(|site| Some((site, self.writable_nodes.get(site)?)));
            let candidates = nodes.flat_map(|(site, nodes)| {
                nodes
                    .iter()
                    .map(move |(node, volume)| (site, *node, *volume))
            });
            let load = |&(site, node, _): &(&SiteName, NodeId, VolumeId)| {
                (
                    shards_per_site.get(site).copied().unwrap_or(0),
                    shards_per_node.get(&node).copied().unwrap_or(0),
                )
            };
            let Some((site, node, volume)) = candidates.min_by_key(load) else {
                return false;
            };
            placed.push(PlacedShard { shard, volume });
            *shards_per_site.entry(site).or_default() += 1;
            *shards_per_node.entry(node).or_default() += 1;
        }
        survives(&placed, group.code.data(), target, self.layout).is_ok()
    }

    /// Returns whether `bytes` fit in total, and whether each set of sites in `demand` has space
    /// for the shards that are restricted to it. Appends the amounts to `reasons`.
    fn check_free_space(
        &self,
        demand: &BTreeMap<BTreeSet<SiteName>, u64>,
        bytes: u64,
        reasons: &mut Vec<String>,
    ) -> bool {
        let free_bytes_in = |sites: &BTreeSet<SiteName>| {
            let matching = self
                .free_bytes
                .iter()
                .filter(|(site, _)| sites.contains(*site));
            matching.fold(0_u64, |total, (_, free)| total.saturating_add(*free))
        };
        let all_sites: BTreeSet<SiteName> = self.free_bytes.keys().cloned().collect();
        let total = free_bytes_in(&all_sites);
        reasons.push(format!(
            "{} must be moved, and the remaining volumes have {} free, excluding their reserves",
            size_text(bytes),
            size_text(total)
        ));
        if self.unreported_volumes > 0 && bytes > 0 {
            reasons.push(format!(
                "volumes that have not reported their free space count as full: {}",
                self.unreported_volumes
            ));
        }
        let mut has_space = bytes <= total;
        for sites in demand.keys().filter(|sites| **sites != all_sites) {
            let restricted = demand
                .iter()
                .filter(|(allowed_sites, _)| allowed_sites.is_subset(sites));
            let needed = restricted.fold(0_u64, |total, (_, bytes)| total.saturating_add(*bytes));
            if needed > free_bytes_in(sites) {
                has_space = false;
                let names: Vec<&str> = sites.iter().map(SiteName::as_str).collect();
                reasons.push(format!(
                    "to meet the durability target, {} must move to site {}, where only {} is free",
                    size_text(needed),
                    names.join(" or "),
                    size_text(free_bytes_in(sites))
                ));
            }
        }
        has_space
    }
}

#[cfg(test)]
#[path = "drain_tests.rs"]
mod tests;
