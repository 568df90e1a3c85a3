//! Discovers which nodes of the local site have a cache.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{
    FutureExt,
    channel::oneshot,
    future::{Shared, join_all, select},
};
use pacsvault_model::{
    ids::NodeId,
    layout::{Node, NodeState},
};
use pacsvault_ports::{
    BoxFuture,
    env::SharedEnv,
    peer::{Peer, PeerExt, ProbeCache},
    task,
    trace_context::TraceContext,
};
use parking_lot::{Mutex, MutexGuard};

use crate::cluster_state::rpc_target;

/// How long the response of a node is used before the node is probed again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between the probes of a node that has not responded.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_DEADLINE: Duration = Duration::from_secs(2);
/// How long reads wait for the first probe of a node.
const FIRST_WAIT: Duration = Duration::from_millis(500);
/// How long reads wait for a later probe of a node that has not responded.
const RETRY_WAIT: Duration = Duration::from_millis(50);

type Wait = Shared<BoxFuture<'static, ()>>;

struct Entry {
    /// `None` until the node has responded.
    has_cache: Option<bool>,
    probed_at: Duration,
    /// Completes when the latest probe has ended or is no longer worth waiting for.
    wait: Wait,
}

/// The results of the probes. Nodes are probed only while studies are read or stored.
#[derive(Clone)]
pub(super) struct Directory {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    entries: Arc<Mutex<BTreeMap<NodeId, Entry>>>,
}

impl Directory {
    pub(super) fn new(env: SharedEnv, peer: Arc<dyn Peer>) -> Self {
        Self {
            env,
            peer,
            entries: Arc::default(),
        }
    }

    /// Probes the nodes whose entry is old, and waits briefly for those that have never responded.
    pub(super) async fn refresh(&self, nodes: &[&Node]) {
        let waits: Vec<Wait> = nodes
            .iter()
            .filter_map(|node| self.refresh_node(node))
            .collect();
        join_all(waits).await;
    }

    pub(super) fn has_cache(&self, node: NodeId) -> bool {
        self.entries()
            .get(&node)
            .is_some_and(|entry| entry.has_cache == Some(true))
    }

    fn refresh_node(&self, node: &Node) -> Option<Wait> {
        let now = self.env.now().0;
        let mut entries = self.entries();
        let entry = entries.entry(node.id).or_insert_with(|| Entry {
            has_cache: None,
            probed_at: now,
            wait: self.probe(node, FIRST_WAIT),
        });
        let interval = entry.has_cache.map_or(RETRY_INTERVAL, |_| REFRESH_INTERVAL);
        if now >= entry.probed_at + interval {
            entry.probed_at = now;
            entry.wait = self.probe(node, RETRY_WAIT);
        }
        entry.has_cache.is_none().then(|| entry.wait.clone())
    }

    fn probe(&self, node: &Node, wait_max: Duration) -> Wait {
        let (sender, receiver) = oneshot::channel::<()>();
        let directory = self.clone();
        let node = node.clone();
        self.env.spawn(task::background(
            "site cache probe",
            TraceContext::default().attach(async move {
                let target = rpc_target(&node);
                let response = directory
                    .peer
                    .invoke(&target, ProbeCache, PROBE_DEADLINE)
                    .await;
                // A brief failure must not reassign the studies of the node.
                if (response.is_ok() || node.state != NodeState::Up)
                    && let Some(entry) = directory.entries().get_mut(&node.id)
                {
                    entry.has_cache = response.ok().map(|response| response.enabled);
                }
                drop(sender);
            }),
        ));
        let timer = self.env.sleep(wait_max);
        let wait: BoxFuture<'static, ()> = Box::pin(async move {
            select(receiver, timer).await;
        });
        wait.shared()
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<NodeId, Entry>> {
        self.entries.lock()
    }
}
