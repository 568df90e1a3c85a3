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
use pacsvault_ports::{env::MonoTime, peer::Target};

use crate::{
    hedging::Hedging, isolation::probed::ProbedStripes, latency::MinLatencies,
    own_writes::OwnWrites, slow_reads::SlowReads, suspects::Suspects, table_cache::TableCache,
};

/// The mutable state of a coordinator.
#[derive(Default)]
pub struct ClusterState {
    /// The cached layout and the time at which it was fetched.
    pub layout: Option<(Arc<Layout>, MonoTime)>,
    /// Whether a background refresh of the layout is in progress.
    pub is_refreshing_layout: bool,
    pub own_writes: OwnWrites,
    pub block_tables: TableCache,
    pub suspects: Suspects,
    pub probed_stripes: ProbedStripes,
    pub slow_reads: SlowReads,
    pub min_latencies: MinLatencies,
    /// The epoch that each volume reported with its most recently acknowledged shard.
    pub epochs: BTreeMap<VolumeId, u64>,
    pub hedging: Hedging,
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
