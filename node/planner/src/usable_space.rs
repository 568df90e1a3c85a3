//! Estimates how much content a profile can still store at its durability target.
//!
//! The sum of the free space says little, because a target such as "any one site" needs space in
//! specific sites. This module therefore simulates filling the cluster. It obtains each node's share
//! of the writes from the real placement algorithm, advances until the next node is full, and
//! repeats without that node until placement no longer meets the target.
//!
//! The volumes of a node are treated as one, because durability depends only on nodes and sites.
//! Record headers, encryption and future rebalancing are ignored.
//!
//! # Invariants
//!
//! - A node that is down is assumed to return, so an outage does not appear as a lack of capacity.
//!   The same applies to a bucket that rejects uploads.
//! - Reserves, fenced volumes and draining volumes are not usable.
//! - The free space of a file system is counted once per node.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    health::{StripeTotals, report::ServedVolume},
    ids::{SiteName, VolumeId},
    layout::{Layout, NodeState, Profile, Roles, Volume, VolumeState, placement::Placer},
    limits::{STRIPE_BYTES_MAX, VOLUME_RESERVE_PERCENT},
};

/// A read-only bucket with at least this much space for clients is not full. It rejects uploads for
/// another reason.
const BUCKET_FREE_BYTES_MIN: u64 = 2 * STRIPE_BYTES_MAX;

/// The disk space of a node or site.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Space {
    /// The space used by live shards.
    pub used_bytes: u64,
    /// The space that client writes can still use.
    pub available_bytes: u64,
}

impl Space {
    fn include(&mut self, other: Self) {
        self.used_bytes = self.used_bytes.saturating_add(other.used_bytes);
        self.available_bytes = self.available_bytes.saturating_add(other.available_bytes);
    }
}

/// The amount of content that a profile can store at its durability target.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct UsableSpace {
    pub content_bytes: u64,
    /// The site of the node that makes the target unreachable when it is full, or `None` if the
    /// topology cannot meet the target with any amount of space.
    pub limiting_site: Option<SiteName>,
}

/// The disk space of all storage nodes.
#[derive(Debug)]
pub struct ClusterSpace {
    /// A layout in which each storage node is up and has one volume with its entire capacity.
    layout: Layout,
    /// The space of each of those volumes.
    spaces: BTreeMap<VolumeId, Space>,
    estimated_volumes: u64,
}

impl ClusterSpace {
    /// Combines the `reports` of the volumes. The space of a volume without a usable report is
    /// estimated from `catalog_totals`.
    pub fn new(
        layout: &Layout,
        reports: &BTreeMap<VolumeId, ServedVolume>,
        catalog_totals: &BTreeMap<VolumeId, StripeTotals>,
    ) -> Self {
        let mut merged = layout.clone();
        merged.volumes.clear();
        let mut spaces = BTreeMap::new();
        let mut estimated_volumes = 0;
        // Removed nodes stay in the layout, because placement orders the providers by them.
        let members = merged.nodes.values_mut();
        for node in members.filter(|node| node.state != NodeState::Removed) {
            node.state = NodeState::Up;
            let volumes: Vec<&Volume> = layout
                .volumes
                .values()
                .filter(|volume| volume.node == node.id)
                .filter(|volume| {
                    volume.state != VolumeState::Fenced && !layout.is_draining(volume.id)
                })
                .collect();
            let Some(first) = volumes.first() else {
                continue;
            };
            let mut space = Space::default();
            let mut reported = Vec::new();
            for volume in &volumes {
                let report = reports.get(&volume.id).filter(|report| {
                    matches!(report.state, VolumeState::Up | VolumeState::ReadOnly)
                });
                if let Some(report) = report {
                    reported.push(report);
                } else {
                    estimated_volumes += 1;
                    space.include(estimated_space(volume, node.roles, catalog_totals));
                }
            }
            space.include(reported_space(reported, node.roles));
            spaces.insert(first.id, space);
            let combined = Volume {
                id: first.id,
                node: node.id,
                capacity_bytes: volumes
                    .iter()
                    .map(|volume| volume.capacity_bytes)
                    .fold(0, u64::saturating_add),
                state: VolumeState::Up,
                draining: false,
                fenced_automatically: false,
            };
            merged.volumes.insert(first.id, combined);
        }
        Self {
            layout: merged,
            spaces,
            estimated_volumes,
        }
    }

    /// Returns the number of volumes whose space was estimated from the catalog.
    pub fn estimated_volumes(&self) -> u64 {
        self.estimated_volumes
    }

    /// Returns the space of each site that has volumes in service.
    pub fn sites(&self) -> BTreeMap<&SiteName, Space> {
        let mut sites: BTreeMap<&SiteName, Space> = BTreeMap::new();
        for (volume, space) in &self.spaces {
            if let Some(node) = self.layout.node_of(*volume) {
                sites.entry(&node.site).or_default().include(*space);
            }
        }
        sites
    }

    /// Returns the amount of content that `profile` can still store.
    pub fn usable(&self, profile: &Profile) -> UsableSpace {
        self.fill(profile, |space| space.available_bytes)
    }

    /// Returns the amount of content that `profile` could store if the cluster were empty. Space
    /// that other applications use on the same file systems is not included.
    pub fn total_bytes(&self, profile: &Profile) -> u64 {
        self.fill(profile, |space| {
            space.available_bytes.saturating_add(space.used_bytes)
        })
        .content_bytes
    }

    fn fill(&self, profile: &Profile, free_bytes: impl Fn(&Space) -> u64) -> UsableSpace {
        let mut remaining: BTreeMap<VolumeId, u64> = self
            .spaces
            .iter()
            .map(|(volume, space)| (*volume, free_bytes(space)))
            .collect();
        let mut full = BTreeSet::new();
        let mut usable = UsableSpace::default();
        // Each iteration adds one node to `full`, so the number of nodes bounds the loop.
        while let Ok(placer) = Placer::new(&self.layout, profile, &full)
            && !placer.is_degraded()
        {
            let mut shard_counts: BTreeMap<VolumeId, u64> = BTreeMap::new();
            for volume in placer.copysets().iter().flatten() {
                *shard_counts.entry(*volume).or_default() += 1;
            }
            // Write one stripe to each copyset, with the largest shard size that fits on all nodes.
            let limits = shard_counts
                .iter()
                .map(|(volume, count)| (remaining[volume] / count, *volume));
            let Some((shard_bytes, filled)) = limits.min() else {
                break;
            };
            for (volume, count) in shard_counts {
                *remaining.entry(volume).or_default() -= shard_bytes * count;
            }
            let data_shards = (placer.copysets().len() * profile.code.data()) as u64;
            usable.content_bytes = usable
                .content_bytes
                .saturating_add(shard_bytes.saturating_mul(data_shards));
            usable.limiting_site = self.layout.node_of(filled).map(|node| node.site.clone());
            full.insert(filled);
        }
        usable
    }
}

/// Returns the part of `free_bytes` that clients can use on a volume of a node with these `roles`.
fn client_bytes(state: VolumeState, roles: Roles, free_bytes: u64) -> u64 {
    let is_bucket_with_space = roles.object_store && free_bytes >= BUCKET_FREE_BYTES_MIN;
    if state == VolumeState::ReadOnly && !is_bucket_with_space {
        0
    } else {
        free_bytes
    }
}

fn estimated_space(
    volume: &Volume,
    roles: Roles,
    catalog_totals: &BTreeMap<VolumeId, StripeTotals>,
) -> Space {
    let used_bytes = catalog_totals
        .get(&volume.id)
        .map_or(0, |totals| totals.shard_bytes);
    let free_bytes =
        (volume.capacity_bytes / 100 * (100 - VOLUME_RESERVE_PERCENT)).saturating_sub(used_bytes);
    Space {
        used_bytes,
        available_bytes: client_bytes(volume.state, roles, free_bytes),
    }
}

/// Returns the combined space of the volumes of one node.
fn reported_space(mut reports: Vec<&ServedVolume>, roles: Roles) -> Space {
    // As a shared file system fills up, the volume with the largest reserve stops first.
    reports.sort_by_key(|report| std::cmp::Reverse(report.limits.reserve_bytes));
    let mut claimed_by_file_system: BTreeMap<u64, u64> = BTreeMap::new();
    let mut space = Space::default();
    for report in reports {
        let limits = report.limits;
        let free_bytes = report.free_bytes.saturating_sub(limits.reserve_bytes);
        let mut available_bytes = client_bytes(report.state, roles, free_bytes);
        if let Some(file_system) = limits.file_system {
            let claimed_bytes = claimed_by_file_system.entry(file_system).or_default();
            // A volume can have more free space than its file system, in preallocated segments.
            let shared_bytes = limits
                .file_system_free_bytes
                .max(report.free_bytes)
                .saturating_sub(limits.reserve_bytes);
            available_bytes = available_bytes.min(shared_bytes.saturating_sub(*claimed_bytes));
            *claimed_bytes += available_bytes;
        }
        space.include(Space {
            used_bytes: report.used_bytes,
            available_bytes,
        });
    }
    space
}

#[cfg(test)]
#[path = "usable_space_tests.rs"]
mod tests;
