//! Administrative requests, which are sent to any node that responds.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use pacsvault_model::{
    catalog::{Command, Outcome},
    health::report::Health,
    ids::{LogIndex, NodeId, VolumeId},
    layout::{Layout, NodeState, VolumeState},
    origin::{Origin, Principal, RequestId},
    wire::Proposal,
};
use pacsvault_ports::peer::{Freshness, Reply, Request, RequestError};

/// Timeout of a layout request to one node.
const LAYOUT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a proposal to one node.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a request that proposes `command` on behalf of an operator.
fn operator_proposal(command: &Command) -> Request {
    let origin = Origin::new(Principal::Operator("tests".to_owned()), RequestId::new(0));
    Request::Propose(Proposal::new(origin, [command.clone()]))
}

/// Sends requests to the nodes of a cluster with an operator certificate.
pub trait Operator {
    /// Returns the names of all nodes, starting with those that are most likely to respond.
    fn node_names(&self) -> Vec<String>;

    /// Sends a request to one node.
    ///
    /// # Errors
    /// Returns the error of the node or of the transport.
    fn call_node(
        &self,
        name: &str,
        request: Request,
        timeout: Duration,
    ) -> Result<Reply, RequestError>;

    /// Returns the layout from the first node that responds. It may be stale.
    ///
    /// # Errors
    /// Fails if no node responds.
    fn layout(&self) -> anyhow::Result<Arc<Layout>> {
        for name in self.node_names() {
            let request = Request::GetLayout(Freshness::AtLeast(LogIndex(0)));
            if let Ok(Reply::GetLayout(layout)) = self.call_node(&name, request, LAYOUT_TIMEOUT) {
                return Ok(layout);
            }
        }
        bail!("cannot get the cluster layout from any node")
    }

    /// Commits `command` to the Raft log through the first node that accepts it.
    ///
    /// # Errors
    /// Fails if the catalog rejects the command, or if no node accepts it within `timeout`.
    fn propose(&self, command: &Command, timeout: Duration) -> anyhow::Result<()> {
        let started_at = Instant::now();
        while started_at.elapsed() < timeout {
            for name in self.node_names() {
                let result = self.call_node(&name, operator_proposal(command), PROPOSE_TIMEOUT);
                if let Ok(Reply::Propose(outcomes)) = result {
                    return match outcomes.into_iter().next() {
                        Some(Outcome::Rejected(rejection)) => {
                            bail!("{command:?} was rejected: {rejection}")
                        }
                        _ => Ok(()),
                    };
                }
            }
            thread::sleep(Duration::from_millis(50));
        }
        bail!(
            "no node accepted {command:?} within {} s",
            timeout.as_secs()
        )
    }

    /// Returns the ID of the member with the given name. Removed nodes are ignored.
    ///
    /// # Errors
    /// Fails if there is no such member or no node responds.
    fn member_id(&self, name: &str) -> anyhow::Result<NodeId> {
        let layout = self.layout()?;
        let mut candidates = layout
            .nodes
            .values()
            .filter(|node| node.name.as_str() == name);
        let found = candidates.find(|node| node.state != NodeState::Removed);
        Ok(found
            .with_context(|| format!("node {name} is not a member of the cluster"))?
            .id)
    }

    /// Returns the volumes of `node` that are not fenced.
    ///
    /// # Errors
    /// Fails if no node responds.
    fn unfenced_volumes(&self, node: NodeId) -> anyhow::Result<Vec<VolumeId>> {
        let layout = self.layout()?;
        let volumes = layout
            .volumes
            .values()
            .filter(|volume| volume.node == node && volume.state != VolumeState::Fenced);
        Ok(volumes.map(|volume| volume.id).collect())
    }
}

/// Describes the outstanding repair work. Returns `None` if all data is fully redundant and nothing
/// remains to be repaired, moved or drained.
pub fn outstanding_repairs(health: &Health) -> Option<String> {
    let pending: u64 = health.pending.values().map(|totals| totals.stripes).sum();
    let degraded = health.below_target.stripes;
    let is_healed =
        degraded == 0 && pending == 0 && health.in_progress == 0 && health.quarantined_total == 0;
    (!is_healed).then(|| {
        format!(
            "{degraded} stripes below the durability target, {pending} pending, {} in progress, \
             {} quarantined; wait reasons: {:?}",
            health.in_progress, health.quarantined_total, health.blocked_reasons
        )
    })
}
