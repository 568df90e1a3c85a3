//! The cached view of the cluster. The catalog client and the read and write paths share it under one lock.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use pacsvault_model::{
    codec::Coder,
    ids::{LayoutVersion, NodeId, ProfileName, VolumeId},
    layout::{Layout, placement::Placer, profile::Code},
};
use pacsvault_ports::{env::MonoTime, peer::Target};

use crate::{distance::Distances, own::OwnWrites, suspects::Suspects};

/// What changes.
#[derive(Default)]
pub struct Known {
    pub layout: Option<(Arc<Layout>, MonoTime)>,
    pub refreshing: bool,
    pub own: OwnWrites,
    pub suspects: Suspects,
    pub distances: Distances,
    /// Of each volume, as it told with a durable shard.
    pub epochs: BTreeMap<VolumeId, u64>,
    pub latencies: BTreeMap<NodeId, Vec<Duration>>,
    /// Who answered last, whatever failed since: a way into the cluster that is known to lead somewhere.
    pub reached: Option<Target>,
    /// Who answered a question last, until it fails to serve one. It is asked first.
    pub preferred: Option<Target>,
    /// Until then it is asked first though it is far: nearer ones had their turn.
    pub far_until: MonoTime,
    /// Who led when that was last asked.
    pub leader: Option<Target>,
    pub coders: BTreeMap<Code, Coder>,
    pub placer: Option<(PlacerKey, Arc<Placer>)>,
}

/// What a placer answers for: it is dealt anew when any of these changes.
#[derive(PartialEq, Eq)]
pub struct PlacerKey {
    pub version: LayoutVersion,
    pub profile: ProfileName,
    pub profile_version: u32,
    pub avoid: BTreeSet<VolumeId>,
}

/// How to reach a node.
pub fn target_of(node: &pacsvault_model::layout::Node) -> Target {
    Target { address: node.address.clone(), name: Some(node.name.clone()) }
}
