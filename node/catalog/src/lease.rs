//! The disruption lease, which names the one node that may currently be stopped on purpose.
//!
//! Kubelets of several clusters, systemd and operators stop nodes without coordinating. The first caller gets the
//! lease, and the others wait until its node is back or the lease expires.
//!
//! **Invariants.** At most one node holds a lease at any catalog time. Only the granting of the next lease reads it.
//! Commits, relocations, elections, startup and fencing ignore it, so a stuck lease can delay planned stops until it
//! expires but never blocks writes, repair or recovery. In an emergency, an operator stops the node without a lease.

use pacsvault_model::{
    catalog::{Error, Lease, Outcome, Rejection, View},
    ids::{NodeId, WallMillis},
    layout::NodeState,
    wire::{frame, open, v1},
};

use crate::{context::Stop, keys, txn::Txn};

/// The lease granted last, if it was not ended since: its time may be over.
/// # Errors
/// The state is unreadable.
pub fn lease(view: &dyn View) -> Result<Option<Lease>, Error> {
    let Some(bytes) = view.get(&keys::lease())? else { return Ok(None) };
    open::<v1::DisruptionLease>("lease record", &bytes).map(|message| Some(message.into()))
}

/// Whoever has it and asks again has it for the full time from then on: a yes that is about to end would be none.
pub(crate) fn grant(txn: &mut Txn<'_, '_>, node: NodeId, began: WallMillis, lasts_ms: u64) -> Result<Outcome, Stop> {
    let layout = txn.layout;
    let member = |id: NodeId| layout.nodes.get(&id).filter(|node| node.state != NodeState::Removed);
    if member(node).is_none() {
        return Err(Rejection::Unknown(format!("node {node}")).into());
    }
    let held = lease(txn.overlay)?.filter(|held| held.node != node && held.until > txn.at.time);
    if let Some(holder) = held.and_then(|held| member(held.node)) {
        return Err(Rejection::NotAllowed(format!(
            "node {} ({}) has already been cleared to stop",
            holder.id, holder.name
        ))
        .into());
    }
    let granted = Lease { node, began, until: WallMillis(txn.at.time.0.saturating_add(lasts_ms)) };
    txn.overlay.put(keys::lease(), frame(&v1::DisruptionLease::from(granted)));
    Ok(Outcome::Done)
}

/// Ends this very lease. Another one, of the same node even, is somebody else's yes and stays.
pub(crate) fn end(txn: &mut Txn<'_, '_>, ended: Lease) -> Result<Outcome, Stop> {
    if lease(txn.overlay)? == Some(ended) {
        txn.overlay.delete(keys::lease());
    }
    Ok(Outcome::Done)
}
