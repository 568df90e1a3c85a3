//! Predicts the effect of draining a node or a volume.
//!
//! A drain is **safe** if three conditions hold. First, every profile that can be met with the drain target can also
//! be met without it; like the catalog, this check does not count volumes that are already draining. Second, every
//! stripe on the target that meets its durability target can meet it elsewhere. Third, there is free space for the
//! shards that move. The first check is stricter than the catalog's: it is repeated as if the fenced volumes had been
//! replaced, because a drain that starts during an outage would otherwise block their repair.
//!
//! **Free space** is the free space that each writable volume reports, minus [`RESERVE_PERCENT`] of its capacity, the
//! level at which client writes stop. If only some sites can receive a stripe's shards without weakening it, those
//! sites must have the space. This condition is necessary but not sufficient, because it ignores how the space is
//! divided among the nodes of a site.
//!
//! **Invariants.** Groups count every stripe once, so `moves` covers everything that the catalog places on the
//! target, whether or not the shards are present. `empty` is true only if that amount is zero.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    catalog::command::DrainTarget,
    health::{Group, Sums, VolumeSpace, report::DrainPlan},
    ids::{NodeId, SiteName, VolumeId},
    layout::{
        DurabilityTarget, Layout, NodeState, VolumeState,
        plan::{Topology, check_possible},
        survival::{Held, survives},
    },
    text::size_text,
};

use crate::{
    text::stripes_text,
    what_if::{add, seconds_for},
};

/// Part of each volume that moves leave free: clients' writes stop there, and a drain must not stop them.
pub const RESERVE_PERCENT: u64 = 10;

/// What emptying `target` means now. With a rate of 0 no time is estimated.
pub fn drain_plan(
    target: DrainTarget,
    layout: &Layout,
    groups: &[Group],
    spaces: &BTreeMap<VolumeId, VolumeSpace>,
    rate_bytes_per_s: u64,
) -> DrainPlan {
    let leaving: BTreeSet<VolumeId> = match target {
        DrainTarget::Node(node) => {
            layout.volumes.values().filter(|volume| volume.node == node).map(|volume| volume.id).collect()
        }
        DrainTarget::Volume(volume) => layout.volumes.contains_key(&volume).then_some(volume).into_iter().collect(),
    };
    let left = left_without(&leaving, layout);
    let elsewhere = Elsewhere::of(&left, spaces);
    let mut reasons = Vec::new();
    let contracts = contracts_hold(&leaving, layout, &left, &mut reasons);
    let mut moves = Sums::default();
    let mut weakened = Sums::default();
    let mut demand: BTreeMap<BTreeSet<SiteName>, u64> = BTreeMap::new();
    for group in groups {
        let shards = group.volumes.iter().filter(|volume| leaving.contains(volume)).count() as u64;
        if shards == 0 || group.sums.stripes == 0 {
            continue;
        }
        let bytes = group.sums.shard_bytes.saturating_mul(shards);
        add(&mut moves, Sums { shard_bytes: bytes, ..group.sums });
        match elsewhere.sites_for(group, layout) {
            Some(sites) => *demand.entry(sites).or_default() += bytes,
            None => {
                add(&mut weakened, group.sums);
                *demand.entry(elsewhere.free.keys().cloned().collect()).or_default() += bytes;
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
    let roomy = elsewhere.has_room(&demand, moves.shard_bytes, &mut reasons);
    DrainPlan {
        target,
        volumes: leaving.into_iter().collect(),
        safe: contracts && weakened.stripes == 0 && roomy,
        reasons,
        moves,
        free_elsewhere_bytes: elsewhere.free.values().fold(0, |total: u64, free| total.saturating_add(*free)),
        takes_s: seconds_for(moves.shard_bytes, rate_bytes_per_s),
        rate_bytes_per_s,
        empty: moves.stripes == 0,
    }
}

/// The layout once everything that is to be empty is gone.
fn left_without(leaving: &BTreeSet<VolumeId>, layout: &Layout) -> Layout {
    let mut left = layout.clone();
    for volume in left.volumes.values_mut() {
        if leaving.contains(&volume.id) || layout.draining(volume.id) {
            volume.state = VolumeState::Fenced;
        }
    }
    left
}

/// Judges each profile as `apply` of the drain will, with a line for each.
fn contracts_hold(leaving: &BTreeSet<VolumeId>, layout: &Layout, left: &Layout, reasons: &mut Vec<String>) -> bool {
    let mut with = left.clone();
    for volume in leaving {
        if let (Some(known), Some(before)) = (with.volumes.get_mut(volume), layout.volumes.get(volume)) {
            known.state = before.state;
        }
    }
    // As if every fenced volume that may be replaced were.
    let mended = |layout_then: &Layout| {
        let mut mended = layout_then.clone();
        let others = mended.volumes.values_mut().filter(|volume| !leaving.contains(&volume.id));
        others.filter(|volume| !layout.draining(volume.id)).for_each(|volume| volume.state = VolumeState::Up);
        Topology::of(&mended)
    };
    let (mended_with, mended_without) = (mended(&with), mended(left));
    let (with, without) = (Topology::of(&with), Topology::of(left));
    // What is on nodes that are gone holds up nothing.
    let gone = |id| layout.node_of(id).is_none_or(|node| !matches!(node.state, NodeState::Up | NodeState::Suspect));
    let there = leaving.iter().any(|id| !gone(*id));
    let waits = |profile| {
        there && check_possible(profile, &mended_with).is_ok() && check_possible(profile, &mended_without).is_err()
    };
    let mut hold = true;
    for profile in layout.profiles.values() {
        let contract = &profile.durability_target;
        let text = match (check_possible(profile, &with), check_possible(profile, &without)) {
            (_, Ok(())) => format!("profile {} still meets its durability target ({contract})", profile.name),
            (Ok(()), Err(why)) => {
                hold = false;
                format!("after the drain, {why}")
            }
            (Err(why), Err(_)) if waits(profile) => {
                hold = false;
                format!("even before the drain, {why}; replace the fenced volumes or remove their nodes first")
            }
            (Err(why), Err(_)) => format!("even before the drain, {why}"),
        };
        reasons.push(text);
    }
    hold
}

/// Where shards may go.
struct Elsewhere<'a> {
    layout: &'a Layout,
    /// Bytes that the volumes of each site may take.
    free: BTreeMap<SiteName, u64>,
    /// Nodes of each site with volumes that may take shards, and one such volume.
    takers: BTreeMap<SiteName, BTreeMap<NodeId, VolumeId>>,
    /// Volumes whose room nobody has told.
    untold: usize,
}

impl<'a> Elsewhere<'a> {
    fn of(left: &'a Layout, spaces: &BTreeMap<VolumeId, VolumeSpace>) -> Self {
        let mut it = Self { layout: left, free: BTreeMap::new(), takers: BTreeMap::new(), untold: 0 };
        for volume in left.volumes.values().filter(|volume| left.writable(volume.id)) {
            let Some(node) = left.node_of(volume.id) else { continue };
            let free = match spaces.get(&volume.id) {
                Some(room) => room.free_bytes.saturating_sub(room.capacity_bytes / 100 * RESERVE_PERCENT),
                None => {
                    it.untold += 1;
                    0
                }
            };
            let total = it.free.entry(node.site.clone()).or_default();
            *total = total.saturating_add(free);
            it.takers.entry(node.site.clone()).or_default().entry(node.id).or_insert(volume.id);
        }
        it
    }

    /// Sites that can each take the leaving shards of these stripes without breaking their contract; all of them when
    /// the contract does not hold now, or when only several sites together can. `None` when it could not be kept.
    fn sites_for(&self, group: &Group, layout: &Layout) -> Option<BTreeSet<SiteName>> {
        let all = || self.free.keys().cloned().collect();
        let Some(contract) = layout.profiles.get(&group.profile).map(|profile| &profile.durability_target) else {
            return Some(all());
        };
        if survives(&group.held(), group.code.data(), contract, layout).is_err() {
            return Some(all());
        }
        let takes = |site: &&SiteName| self.keeps(group, contract, std::slice::from_ref(*site));
        let single: BTreeSet<SiteName> = self.takers.keys().filter(takes).cloned().collect();
        if !single.is_empty() {
            return Some(single);
        }
        let sites: Vec<SiteName> = self.takers.keys().cloned().collect();
        self.keeps(group, contract, &sites).then(all)
    }

    /// True when the contract holds with the shards that must move on these sites, dealt one by one to the site, and
    /// there the node, with fewest shards of the stripe. Shards on volumes fenced or drained before move as well.
    fn keeps(&self, group: &Group, contract: &DurabilityTarget, sites: &[SiteName]) -> bool {
        let stays = |held: &Held| {
            self.layout.volumes.get(&held.volume).is_some_and(|volume| volume.state != VolumeState::Fenced)
        };
        let (mut held, moving): (Vec<Held>, Vec<Held>) = group.held().into_iter().partition(stays);
        let mut on_site: BTreeMap<&SiteName, usize> = BTreeMap::new();
        let mut on_node: BTreeMap<NodeId, usize> = BTreeMap::new();
        for node in held.iter().filter_map(|held| self.layout.node_of(held.volume)) {
            *on_site.entry(&node.site).or_default() += 1;
            *on_node.entry(node.id).or_default() += 1;
        }
        for Held { shard, .. } in moving {
            let nodes = sites.iter().filter_map(|site| Some((site, self.takers.get(site)?)));
            let seats = nodes.flat_map(|(site, nodes)| nodes.iter().map(move |(node, volume)| (site, *node, *volume)));
            let load = |&(site, node, _): &(&SiteName, NodeId, VolumeId)| {
                (on_site.get(site).copied().unwrap_or(0), on_node.get(&node).copied().unwrap_or(0))
            };
            let Some((site, node, volume)) = seats.min_by_key(load) else { return false };
            held.push(Held { shard, volume });
            *on_site.entry(site).or_default() += 1;
            *on_node.entry(node).or_default() += 1;
        }
        survives(&held, group.code.data(), contract, self.layout).is_ok()
    }

    fn has_room(&self, demand: &BTreeMap<BTreeSet<SiteName>, u64>, bytes: u64, reasons: &mut Vec<String>) -> bool {
        let free = |sites: &BTreeSet<SiteName>| {
            let of = self.free.iter().filter(|(site, _)| sites.contains(*site));
            of.fold(0_u64, |total, (_, free)| total.saturating_add(*free))
        };
        let everywhere: BTreeSet<SiteName> = self.free.keys().cloned().collect();
        let total = free(&everywhere);
        reasons.push(format!(
            "{} must be moved, and the remaining volumes have {} free, excluding a {RESERVE_PERCENT}% reserve",
            size_text(bytes),
            size_text(total)
        ));
        if self.untold > 0 && bytes > 0 {
            reasons.push(format!("volumes that have not reported their free space count as full: {}", self.untold));
        }
        let mut roomy = bytes <= total;
        for sites in demand.keys().filter(|sites| **sites != everywhere) {
            let bound = demand.iter().filter(|(within, _)| within.is_subset(sites));
            let needed = bound.fold(0_u64, |total, (_, bytes)| total.saturating_add(*bytes));
            if needed > free(sites) {
                roomy = false;
                let names: Vec<&str> = sites.iter().map(SiteName::as_str).collect();
                reasons.push(format!(
                    "to meet the durability target, {} must move to site {}, where only {} is free",
                    size_text(needed),
                    names.join(" or "),
                    size_text(free(sites))
                ));
            }
        }
        roomy
    }
}

#[cfg(test)]
#[path = "drain_tests.rs"]
mod tests;
