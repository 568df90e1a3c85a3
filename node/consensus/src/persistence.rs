//! Collects new evidence that the cluster can commit entries without one of its voters.
//!
//! Heartbeats are not such evidence, because a voter whose disk is frozen still answers them, and
//! the stall detector needs up to 20 seconds. Each voter therefore *confirms* that it can persist
//! entries: it has not withdrawn, it has applied every entry that the requester has applied, and it
//! completes a synced write after it receives the request.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use openraft::AsyncRuntime;
use pacsvault_model::ids::{LogIndex, NodeId};
use pacsvault_ports::{
    env::timeout,
    peer::{Class, ErrorCode, RequestError},
};

use crate::{
    local_replica::LocalReplica,
    messages::{ConfirmReply, ConfirmRequest, RequestBody, ResponseBody},
    network::Network,
    state::stopped,
    types::{StoredMembership, node_of},
};

/// How long a voter has to confirm.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(4);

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

/// Confirms that the local replica can persist entries.
pub(crate) async fn confirm(
    net: &Network,
    request: ConfirmRequest,
) -> Result<ConfirmReply, RequestError> {
    let confirmation = async {
        net.storage.ensure_in_service()?;
        net.storage.probe().await?;
        if let Some(applied) = net.state.when_applied(LogIndex(request.applied)) {
            applied.await.map_err(stopped)?;
        }
        net.state.ensure_running()?;
        net.log.ensure_writable().map_err(stopped)?;
        net.storage.ensure_in_service()
    };
    let timeout_error = || {
        let message = "this replica cannot confirm that it persists entries: its disk is slow, or \
                       it is behind the leader";
        RequestError::new(Class::Retry, ErrorCode::ReplicaLagging, message)
    };
    timeout(net.env.as_ref(), CONFIRM_TIMEOUT, confirmation)
        .await
        .ok_or_else(timeout_error)??;
    Ok(ConfirmReply {
        is_corrupt: net.storage.corruption().is_some(),
    })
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
