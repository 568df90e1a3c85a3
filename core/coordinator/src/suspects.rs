//! Who fails this client: the one place where that is kept. Whoever places or reads shards, asks the catalog, or lets a node
//! coordinate notes failures here and asks here whom to go around.
//!
//! **Invariants.** Suspicion is local and advisory: it steers placement and order of asking, never truth. That shards do not
//! arrive and that requests are not served is kept apart: during an election no node serves, and all of them take shards.
//! Each suspected node has exactly one probe, which ends when the node answers, was removed, or the coordinator is gone.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::ids::{NodeId, VolumeId};
use pacsvault_ports::env::MonoTime;

/// Nodes and volumes to go around.
#[derive(Default)]
pub struct Suspects {
    /// Nodes whose volumes did not answer. No shards go there until the node answers a probe.
    pub nodes: BTreeSet<NodeId>,
    /// Volumes that refused a shard, and until when they get none.
    pub volumes: BTreeMap<VolumeId, MonoTime>,
    /// Addresses that did not serve a request, and until when they are asked last: a dark site costs its deadlines once.
    addresses: BTreeMap<String, MonoTime>,
}

impl Suspects {
    /// Whether shards did not reach `node` lately.
    pub fn contains(&self, node: NodeId) -> bool {
        self.nodes.contains(&node)
    }

    /// Until when `address` is asked after all others, if it is.
    pub fn asked_last(&self, address: &str, now: MonoTime) -> Option<MonoTime> {
        self.addresses.get(address).copied().filter(|until| *until > now)
    }

    /// `address` did not serve a request, or another node was faster: it is asked after all others, at least until then.
    pub fn ask_last(&mut self, address: &str, until: MonoTime) {
        let held = self.addresses.entry(address.to_owned()).or_insert(until);
        *held = until.max(*held);
    }

    /// `address` served a request.
    pub fn served(&mut self, address: &str) {
        self.addresses.remove(address);
    }
}
