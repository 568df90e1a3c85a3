//! Collects new evidence that the cluster can commit entries without one of its voters.
//!
//! Heartbeats are not such evidence, because a voter whose disk is frozen still answers them, and
//! the stall detector needs up to 20 seconds. Each voter therefore *confirms* that it can persist
//! entries: it has not withdrawn, it has applied every entry that the requester has applied, and it
//! completes a synced write after it receives the request.

use std::collections::BTreeSet;

use futures::{StreamExt, stream::FuturesUnordered};
use openraft::AsyncRuntime;
use pacsvault_model::ids::NodeId;

use crate::{
    local_replica::LocalReplica,
    messages::{ConfirmReply, ConfirmRequest, RequestBody, ResponseBody},
    network::Network,
    server::{CONFIRM_TIMEOUT, confirm},
    types::{StoredMembership, node_of},
};

/// The result of a request to all voters except one.
pub(crate) struct Confirmations {
    /// Whether the voters that confirmed are a majority of all voters, including the excluded one.
    pub(crate) has_quorum: bool,
    /// A voter that confirmed and knows of no corruption in its replica.
    pub(crate) intact_voter: Option<NodeId>,
    /// The voters that have not confirmed.
    pub(crate) unconfirmed: Vec<NodeId>,
}

/// Requests a confirmation from every voter except `excluded`. Returns as soon as a quorum with an
/// intact voter has confirmed.
pub(crate) async fn collect<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    excluded: NodeId,
) -> Confirmations {
    let membership = replica.metrics().membership_config;
    let mut pending = BTreeSet::new();
    let mut requests = FuturesUnordered::new();
    for id in membership.voter_ids() {
        if node_of(id) != excluded && pending.insert(id) {
            requests.push(request(&replica.net, &membership, id));
        }
    }
    let mut confirmed = BTreeSet::new();
    let mut intact_voter = None;
    while let Some(response) = requests.next().await {
        let Some((id, reply)) = response else {
            continue;
        };
        pending.remove(&id);
        confirmed.insert(id);
        if !reply.is_corrupt {
            intact_voter = Some(node_of(id));
        }
        if intact_voter.is_some() && is_quorum(&membership, &confirmed) {
            break;
        }
    }
    Confirmations {
        has_quorum: is_quorum(&membership, &confirmed),
        intact_voter,
        unconfirmed: pending.into_iter().map(node_of).collect(),
    }
}

/// Returns the confirmation of the voter `id`, or `None` if that voter does not confirm.
async fn request(
    net: &Network,
    membership: &StoredMembership,
    id: u64,
) -> Option<(u64, ConfirmReply)> {
    let request = ConfirmRequest {
        applied: net.state.published().applied.0,
    };
    if id == net.identity.replica_id() {
        return Some((id, confirm(net, request).await.ok()?));
    }
    let member = membership.membership().get_node(&id)?;
    let response = net
        .send(id, member, RequestBody::Confirm(request), CONFIRM_TIMEOUT)
        .await;
    let Ok(ResponseBody::Confirm(reply)) = response else {
        return None;
    };
    Some((id, reply))
}

fn is_quorum(membership: &StoredMembership, ids: &BTreeSet<u64>) -> bool {
    let is_majority = |voters: &BTreeSet<u64>| voters.intersection(ids).count() * 2 > voters.len();
    !ids.is_empty()
        && membership
            .membership()
            .get_joint_config()
            .iter()
            .all(is_majority)
}
