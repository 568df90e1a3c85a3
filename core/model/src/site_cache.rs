//! The rules of the site cache that readers and nodes share.
//!
//! Sets of the shards of one stripe are bitmasks, as in [`StripeRecord::persisted`].

use std::collections::BTreeMap;

use crate::{
    catalog::{CommitRecord, StripeRecord},
    ids::{Digest, ObjectScope, SiteName, StripeIndex, VolumeId, WriteId},
    layout::{Layout, Node, NodeState, VolumeState},
};

/// The volume ID with which a shard read addresses a node's cache. It is never in the layout.
pub const CACHE_VOLUME: VolumeId = VolumeId([0xFF; 16]);

/// The cached shards of one study, by stripe.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory(pub BTreeMap<(WriteId, StripeIndex), u32>);

impl Inventory {
    /// Returns the cached shards of a stripe.
    pub fn shards(&self, write_id: WriteId, stripe: StripeIndex) -> u32 {
        self.0.get(&(write_id, stripe)).copied().unwrap_or(0)
    }
}

/// Returns the members of `site`.
pub fn members<'a>(layout: &'a Layout, site: &SiteName) -> Vec<&'a Node> {
    let nodes = layout.nodes.values();
    nodes
        .filter(|node| node.site == *site && node.state != NodeState::Removed)
        .collect()
}

/// Selects the node that caches `study`. With rendezvous hashing, adding or removing a candidate
/// reassigns only the studies of that candidate.
pub fn responsible_node<'a>(
    candidates: impl IntoIterator<Item = &'a Node>,
    study: &ObjectScope,
) -> Option<&'a Node> {
    candidates
        .into_iter()
        .max_by_key(|node| Digest::of(format!("{}/{study}", node.name).as_bytes()).0)
}

/// Returns the shards of `stripe` that are stored on the volumes of `site`.
///
/// The state of a node is ignored unless it was removed, because the rest of the cluster considers
/// the nodes of an isolated site to be down.
pub fn local_shards(layout: &Layout, site: &SiteName, stripe: &StripeRecord) -> u32 {
    let mut shards = 0;
    for (index, id) in (0..u32::BITS).zip(&stripe.placement) {
        let is_in_site = layout
            .node_of(*id)
            .is_some_and(|node| node.site == *site && node.state != NodeState::Removed);
        let is_served = layout
            .volumes
            .get(id)
            .is_some_and(|volume| matches!(volume.state, VolumeState::Up | VolumeState::ReadOnly));
        shards |= u32::from(is_in_site && is_served) << index;
    }
    shards & stripe.persisted
}

/// Returns how many shards are needed in addition to `shards` to read a stripe of `commit`.
pub fn missing_count(commit: &CommitRecord, shards: u32) -> usize {
    commit
        .code
        .data()
        .saturating_sub(shards.count_ones() as usize)
}
