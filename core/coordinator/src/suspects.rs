//! Tracks the nodes and volumes to which requests of this coordinator have recently failed. Shard
//! placement, shard reads, catalog requests and delegation to nodes all record their failures here,
//! and use this state to avoid failing targets.
//!
//! # Invariants
//!
//! - Suspicion is local and advisory. It affects placement and request order, never correctness.
//! - Shard failures and catalog request failures are tracked separately. During an election, nodes
//!   may fail catalog requests while they all still accept shards.
//! - Each suspect node has a probe task. The task ends when the node responds or is
//!   removed, or when the coordinator is dropped.

use std::collections::BTreeMap;

use pacsvault_model::ids::{NodeId, VolumeId};
use pacsvault_ports::{env::MonoTime, peer::RequestError};

/// The nodes and volumes to avoid.
#[derive(Default)]
pub struct Suspects {
    /// Nodes that did not respond to a shard request, with the latest error. Placement avoids them
    /// until they respond to a large probe, because a link may drop only large messages.
    pub nodes: BTreeMap<NodeId, RequestError>,
    /// Volumes that rejected a shard request, with the time until which placement avoids them and
    /// the error.
    pub volumes: BTreeMap<VolumeId, (MonoTime, RequestError)>,
    /// Addresses that failed a request, and the time until which they are tried last. An
    /// unreachable site therefore does not delay every request with a timeout.
    addresses: BTreeMap<String, MonoTime>,
}

impl Suspects {
    /// Returns whether `node` recently failed to respond to a shard request.
    pub fn contains(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// Returns the time until which `address` is tried last, if it is currently deprioritized.
    pub fn deprioritized_until(&self, address: &str, now: MonoTime) -> Option<MonoTime> {
        self.addresses
            .get(address)
            .copied()
            .filter(|until| *until > now)
    }

    /// Tries `address` last until at least `until`, because it failed a request or another node
    /// responded first.
    pub fn deprioritize(&mut self, address: &str, until: MonoTime) {
        let expiry = self.addresses.entry(address.to_owned()).or_insert(until);
        *expiry = until.max(*expiry);
    }

    /// Restores the normal priority of `address` after a successful request.
    pub fn record_success(&mut self, address: &str) {
        self.addresses.remove(address);
    }
}
