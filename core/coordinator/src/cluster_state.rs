//! The cached view of the cluster. The catalog client and the read and write paths share it under
//! one lock.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use pacsvault_model::{
    codec::Coder,
    ids::{LayoutVersion, ProfileName, VolumeId},
    layout::{Layout, placement::Placer, profile::Code},
};
use pacsvault_ports::{
    env::MonoTime,
    peer::{RequestError, Target},
};

use crate::{isolation::probed::ProbedStripes, own_writes::OwnWrites, table_cache::TableCache};

/// The mutable state of a coordinator.
#[derive(Default)]
pub struct ClusterState {
    /// The cached layout and the time at which it was fetched.
    pub layout: Option<(Arc<Layout>, MonoTime)>,
    /// Whether a background refresh of the layout is in progress.
    pub is_refreshing_layout: bool,
    pub own_writes: OwnWrites,
    pub block_tables: TableCache,
    /// Volumes that rejected a shard request, with the time until which placement avoids them and
    /// the error.
    pub excluded_volumes: BTreeMap<VolumeId, (MonoTime, RequestError)>,
    /// Addresses that failed a catalog request, and the time until which they are tried last. An
    /// unreachable site therefore does not delay every request with a timeout.
    deprioritized: BTreeMap<String, MonoTime>,
    pub probed_stripes: ProbedStripes,
    /// The number of fetches that must start before the budget for early hedged reads is full again.
    pub hedge_debt: u32,
    /// How far cluster time was ahead of this host's clock when it last rejected the time of a write.
    pub clock_offset_ms: i64,
    /// The endpoint that responded most recently. Later failures do not clear it.
    pub last_responder: Option<Target>,
    /// The endpoint that most recently served a read. It is tried first until it fails a request.
    pub preferred: Option<Target>,
    /// Until this time, a preferred node in a remote site is tried before local nodes, because they
    /// were tried recently.
    pub prefer_remote_until: MonoTime,
    /// The most recently discovered leader.
    pub leader: Option<Target>,
    /// The shared erasure coder of each code that has been used.
    pub coders: BTreeMap<Code, Coder>,
    /// The most recently built placer, and the inputs from which it was built.
    pub placer: Option<(PlacerKey, Arc<Placer>)>,
}

impl ClusterState {
    /// Caches a layout that was fetched at `now`, unless the cached one is newer. Returns the newer one.
    pub fn cache_layout(&mut self, layout: Arc<Layout>, now: MonoTime) -> Arc<Layout> {
        let newest = match &self.layout {
            Some((cached, _)) if cached.version > layout.version => cached.clone(),
            _ => layout,
        };
        self.layout = Some((newest.clone(), now));
        newest
    }

    /// Returns the time until which `address` is tried last, if it is currently deprioritized.
    pub fn deprioritized_until(&self, address: &str, now: MonoTime) -> Option<MonoTime> {
        self.deprioritized
            .get(address)
            .copied()
            .filter(|until| *until > now)
    }

    /// Tries `address` last until at least `until`, because it failed a request or another node
    /// responded first.
    pub fn deprioritize(&mut self, address: &str, until: MonoTime) {
        let expiry = self
            .deprioritized
            .entry(address.to_owned())
            .or_insert(until);
        *expiry = until.max(*expiry);
    }

    /// Restores the normal priority of `address` after a successful request.
    pub fn record_success(&mut self, address: &str) {
        self.deprioritized.remove(address);
    }

    /// Returns whether the cached layout is missing or older than `age_max`.
    pub fn is_layout_stale(&self, now: MonoTime, age_max: Duration) -> bool {
        self.layout
            .as_ref()
            .is_none_or(|(_, fetched_at)| now.0.saturating_sub(fetched_at.0) > age_max)
    }
}

/// The inputs of the cached placer. The placer is rebuilt when any of them changes.
#[derive(PartialEq, Eq)]
pub struct PlacerKey {
    pub layout_version: LayoutVersion,
    pub profile: ProfileName,
    pub profile_version: u32,
    pub avoid: BTreeSet<VolumeId>,
}

/// Returns the RPC target for `node`.
pub fn rpc_target(node: &pacsvault_model::layout::Node) -> Target {
    Target {
        address: node.address.clone(),
        name: Some(node.name.clone()),
    }
}
