//! Probes several nodes concurrently on behalf of a write. Otherwise, a write would discover the
//! nodes of a site that is cut off one timeout after another.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use pacsvault_model::{ids::NodeId, layout::Layout};
use pacsvault_ports::peer::probe_link;

use crate::{cluster::Cluster, cluster_state::rpc_target};

/// The idle timeout of a probe. Together with that of a shard, it is well below 10 seconds.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of [`probe_nodes`].
#[derive(Default)]
pub struct Reachability {
    /// The nodes whose probe failed.
    pub failed: BTreeSet<NodeId>,
    /// Whether a probe got no reaction at all. A refused connection does not count, because the node
    /// may be restarting, and another attempt costs no time.
    pub has_silent_node: bool,
}

/// Probes `nodes`. Those that fail become suspects.
pub async fn probe_nodes(
    cluster: &Cluster,
    layout: &Layout,
    nodes: &BTreeSet<NodeId>,
) -> Reachability {
    let idle_timeout = PROBE_TIMEOUT.min(cluster.options.shard_deadline);
    let started_at = cluster.env.now().0;
    let mut probes = Vec::new();
    for id in nodes {
        let Some(node) = layout.nodes.get(id) else {
            continue;
        };
        probes.push(async move {
            let result = probe_link(cluster.peer.as_ref(), &rpc_target(node), idle_timeout).await;
            (node, result, cluster.env.now().0)
        });
    }
    let mut reachability = Reachability::default();
    for (node, result, finished_at) in join_all(probes).await {
        if let Err(error) = result {
            cluster.suspect(node, &error);
            reachability.failed.insert(node.id);
            reachability.has_silent_node |= finished_at >= started_at + idle_timeout / 2;
        }
    }
    reachability
}
