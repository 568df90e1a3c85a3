//! The disruption lease, which names the one node that may currently be stopped for maintenance.
//!
//! Nodes can be stopped by kubelets in different Kubernetes clusters, by systemd and by operators,
//! none of which coordinate with each other. The first caller gets the lease, and the others wait
//! until the stopped node is back or the lease expires.
//!
//! # Invariants
//!
//! - At most one node has a lease at any catalog time.
//! - A lease affects only the granting of the next lease. Commits, relocations, elections, startup
//!   and fencing ignore it, so a stuck lease can delay planned stops until it expires but never
//!   blocks writes, repair or recovery. In an emergency, an operator stops the node without a
//!   lease.

use pacsvault_model::{
    catalog::{Error, Lease, Outcome, Rejection, View},
    ids::{NodeId, WallMillis},
    layout::NodeState,
    wire::{decode_framed, encode_framed, v1},
};

use crate::{context::CommandError, keys, txn::Txn};

/// Returns the most recently granted lease, unless it was ended explicitly. The lease may have
/// expired.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn lease(view: &dyn View) -> Result<Option<Lease>, Error> {
    let Some(bytes) = view.get(&keys::lease())? else {
        return Ok(None);
    };
    decode_framed::<v1::DisruptionLease>("lease record", &bytes).map(|message| Some(message.into()))
}

/// Grants the lease to `node` unless another member has an unexpired one. A repeated request by the
/// holder renews the lease for the full duration, because a lease that is about to expire would
/// leave no time to stop the node.
pub(crate) fn grant(
    txn: &mut Txn<'_, '_>,
    node: NodeId,
    process_started_at: WallMillis,
    duration_ms: u64,
) -> Result<Outcome, CommandError> {
    let layout = txn.layout;
    let find_member = |id: NodeId| {
        layout
            .nodes
            .get(&id)
            .filter(|node| node.state != NodeState::Removed)
    };
    if find_member(node).is_none() {
        return Err(Rejection::Unknown(format!("node {node}")).into());
    }
    let active =
        lease(txn.overlay)?.filter(|active| active.node != node && active.until > txn.context.time);
    if let Some(holder) = active.and_then(|active| find_member(active.node)) {
        return Err(Rejection::NotAllowed(format!(
            "node {} has already been cleared to stop",
            holder.name
        ))
        .into());
    }
    let granted = Lease {
        node,
        process_started_at,
        until: WallMillis(txn.context.time.0.saturating_add(duration_ms)),
    };
    txn.overlay.put(
        keys::lease(),
        encode_framed(&v1::DisruptionLease::from(granted)),
    );
    Ok(Outcome::Done)
}

/// Ends the lease only if it equals `expected`. A different lease, even for the same node, belongs
/// to another caller and stays active.
pub(crate) fn end(txn: &mut Txn<'_, '_>, expected: Lease) -> Result<Outcome, CommandError> {
    if lease(txn.overlay)? == Some(expected) {
        txn.overlay.delete(keys::lease());
    }
    Ok(Outcome::Done)
}
