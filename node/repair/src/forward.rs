//! Finds the addresses of other nodes, and of the leader for requests that only the leader can
//! serve.

use std::time::Duration;

use pacsvault_consensus::Replica;
use pacsvault_model::{ids::NodeId, layout::Layout};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, Target};

/// Time limit for a request that is forwarded to the leader.
pub(crate) const FORWARD_DEADLINE: Duration = Duration::from_secs(10);

/// Returns the address of `node`, if the layout lists the node.
pub(crate) fn node_target(layout: &Layout, node: NodeId) -> Option<Target> {
    let node = layout.nodes.get(&node)?;
    Some(Target {
        address: node.address.clone(),
        name: Some(node.name.clone()),
    })
}

/// Returns the address of the leader if another node is the leader, or `None` if this node must
/// serve the request.
///
/// # Errors
///
/// Fails if the layout does not list the leader yet.
pub(crate) fn remote_leader(replica: &dyn Replica) -> Result<Option<Target>, RequestError> {
    let status = replica.status();
    let Some(leader) = status.leader.filter(|leader| *leader != status.node) else {
        return Ok(None);
    };
    let target = replica
        .layout()
        .and_then(|layout| node_target(&layout, leader));
    target.map(Some).ok_or_else(|| {
        RequestError::new(
            Class::Retry,
            ErrorCode::NoLeader,
            "the address of the leader is not known yet; retry shortly",
        )
    })
}

/// Returns the error for a request that only the leader can serve.
pub(crate) fn not_leader() -> RequestError {
    RequestError::new(
        Class::Retry,
        ErrorCode::NotLeader,
        "this node is not the leader; send the request to the leader",
    )
}
