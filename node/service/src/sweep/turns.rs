//! Lets the nodes sweep one at a time, in the order in which they became ready.
//!
//! The order only spreads the load, so it needs no lock in the catalog. Sweeps can overlap if nodes
//! cannot reach each other, if their clocks differ, or if a sweep takes too long.

use std::{sync::Arc, time::Duration};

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
use parking_lot::{Mutex, MutexGuard};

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
        self.queued_at_millis.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use futures::future::BoxFuture;
    use pacsvault_model::{
        ids::{NodeName, WallMillis},
        layout::testing,
    };
    use pacsvault_ports::peer::{Reply, Request, RequestError};
    use pacsvault_runtime::simulated::SimulatedEnv;

    use super::*;

    #[derive(Default)]
    struct Nodes(Mutex<BTreeMap<NodeName, Arc<Turns>>>);

    impl Peer for Nodes {
        fn call(
            &self,
            target: &Target,
            _: Request,
            _: Duration,
        ) -> BoxFuture<'static, Result<Reply, RequestError>> {
            let name = target.name.as_ref().expect("a named target");
            let response = v1::GetSweepStatusResponse {
                queued_at_millis: self.0.lock()[name].queued_at_millis(),
                ..Default::default()
            };
            Box::pin(std::future::ready(Ok(Reply::GetSweepStatus(Box::new(
                response,
            )))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_sweep_in_the_order_in_which_they_became_ready() {
        // For each node, the second in which it becomes ready and the one in which it may start. A
        // sweep takes ten seconds.
        for (turn_max_s, schedule) in [
            (60, [(2, 20), (0, 0), (1, 10)]),
            (3, [(2, 8), (0, 0), (1, 4)]),
        ] {
            let env: SharedEnv = SimulatedEnv::starting_at(WallMillis(0));
            let peer = Arc::new(Nodes::default());
            let nodes: Vec<Node> = testing::cluster(&[1, 1, 1], 1)
                .nodes
                .into_values()
                .collect();
            let sweeps = nodes
                .iter()
                .zip(schedule)
                .map(|(node, (ready_s, start_s))| {
                    let turns = Arc::new(Turns::new(env.clone(), peer.clone()));
                    peer.0.lock().insert(node.name.clone(), turns.clone());
                    let mut others = nodes.clone();
                    others.retain(|other| other.id != node.id);
                    async move {
                        turns.env.sleep(Duration::from_secs(ready_s)).await;
                        turns
                            .begin(node.id, &others, Duration::from_secs(turn_max_s))
                            .await;
                        let started_s = turns.env.now().0.as_secs();
                        assert!(
                            (start_s..=start_s + 1).contains(&started_s),
                            "{} started after {started_s} s",
                            node.name
                        );
                        turns.env.sleep(Duration::from_secs(10)).await;
                        turns.end();
                    }
                });
            join_all(sweeps).await;
        }
    }
}
