//! Lets the nodes sweep one at a time, in the order in which they became ready.
//!
//! The order only spreads the load, so it needs no lock in the catalog. Sweeps can overlap if nodes
//! cannot reach each other, if their clocks differ, or if a sweep takes too long.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use pacsvault_model::{
    ids::{LogIndex, NodeId},
    layout::Node,
    wire::v1,
};
use pacsvault_ports::{
    env::{SharedEnv, timeout},
    peer::{Peer, PeerExt, Target},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The place of this node among the nodes that want to sweep.
pub(super) struct Turns {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    queued_at_millis: Mutex<Option<u64>>,
}

impl Turns {
    pub(super) fn new(env: SharedEnv, peer: Arc<dyn Peer>) -> Self {
        Self {
            env,
            peer,
            queued_at_millis: Mutex::default(),
        }
    }

    /// Returns when this node began to wait, unless its turn has ended.
    pub(super) fn queued_at_millis(&self) -> Option<u64> {
        *self.lock()
    }

    /// Waits for the nodes that became ready earlier, for at most `turn_max` each.
    pub(super) async fn begin(&self, own_id: NodeId, others: &[Node], turn_max: Duration) {
        let own_place = (*self.lock().insert(self.env.wall().0), own_id);
        let places = join_all(others.iter().map(|node| self.place_of(node))).await;
        let mut queue: Vec<_> = places.into_iter().zip(others).collect();
        queue.retain(|(place, _)| place.is_some_and(|place| place < own_place));
        queue.sort_by_key(|(place, _)| *place);
        for (place, node) in queue {
            let turn = async {
                while self.place_of(node).await == place {
                    self.env.sleep(POLL_INTERVAL).await;
                }
            };
            timeout(self.env.as_ref(), turn_max, turn).await;
        }
    }

    pub(super) fn end(&self) {
        *self.lock() = None;
    }

    /// Returns a node that is unreachable or has not applied the entry at `index`.
    pub(super) async fn find_lagging<'a>(
        &self,
        others: &'a [Node],
        index: LogIndex,
    ) -> Option<&'a Node> {
        for node in others {
            let status = self.status_of(node).await;
            if status.is_none_or(|status| status.applied_index < index.0) {
                return Some(node);
            }
        }
        None
    }

    async fn place_of(&self, node: &Node) -> Option<(u64, NodeId)> {
        Some((self.status_of(node).await?.queued_at_millis?, node.id))
    }

    async fn status_of(&self, node: &Node) -> Option<Box<v1::GetSweepStatusResponse>> {
        let target = Target {
            address: node.address.clone(),
            name: Some(node.name.clone()),
        };
        let request = Box::new(v1::GetSweepStatusRequest { erasure: None });
        self.peer
            .invoke(&target, request, STATUS_TIMEOUT)
            .await
            .ok()
    }

    fn lock(&self) -> MutexGuard<'_, Option<u64>> {
        self.queued_at_millis
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
