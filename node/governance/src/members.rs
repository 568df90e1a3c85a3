//! Admits the requests that arrive over the network with a node certificate.
//!
//! The rest of this crate trusts a node as a caller, because the node's own components call the
//! guard under its identity. A request from the network must first pass the checks in this module,
//! even if its certificate has the name of this node.
//!
//! # Invariants
//!
//! - Membership is checked for each request, so a removal also applies to open connections.
//! - A node never acts for anyone else: the `Actor` of its request is discarded, except to count a
//!   shard against its sender.
//! - A lagging replica does not mistake a new member for a removed node. It denies a request only
//!   if its catalog contains the revocation, which is permanent. It returns a retryable error to a
//!   node that it does not know.

use pacsvault_authz::certificate::Role;
use pacsvault_catalog::{hosts, node_keys};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    health::report::StopDecision,
    ids::{Digest, NodeName},
    layout::{Layout, NodeState},
    origin::Principal,
};
use pacsvault_ports::{
    auth_failures::Reason,
    peer::{Class, ErrorCode, GetShard, Method, Reply, Request, RequestError, Service},
};

use crate::{
    error::{Error, denied},
    failures, forwarded,
    local::LocalNode,
};

/// The relation of a node certificate to the cluster, according to the local replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// A current member has the certificate's name.
    Member,
    /// No current member has the name and the key. The node has not joined yet, or the replica is lagging.
    Unknown,
    /// The certificate's key belongs to a node that has been removed.
    Revoked,
}

/// Serves a request from the node `sender`, whose certificate contains `key`. It must run in a
/// context without an `Actor`, unless the request is a `PutShard`, whose authorization ignores it.
pub async fn serve(
    node: &LocalNode,
    guard: &impl Service,
    sender: NodeName,
    key: Option<Digest>,
    mut request: Request,
) -> Result<Reply, Error> {
    let caller = Principal::Node(sender.clone());
    let roles = request.method().spec().roles;
    if !roles.allows(Role::Node) {
        return Err(roles.denial(&caller).into());
    }
    match (standing(node, &sender, key)?, &request) {
        (Standing::Member, _) => {}
        (Standing::Unknown, _) => Box::pin(admit_unknown(node, &sender, key, &request)).await?,
        // The cluster does not depend on a removed node, so its shutdown must not be delayed.
        (Standing::Revoked, Request::OkToStop(stop)) if stop.node == sender => {
            return Ok(Reply::OkToStop(StopDecision::Granted));
        }
        (Standing::Revoked, Request::Raft(_)) if is_departing_voter(node, &sender, key)? => {}
        (Standing::Revoked, _) => {
            return Err(reject_revoked(node, &sender, Some(request.method())));
        }
    }
    match &mut request {
        // This replica may not know of a revocation yet. The catalog checks the key again.
        Request::Join(join) => join.key = key,
        Request::GetShard(get) if !get.permit.is_empty() && has_relay_permit(node, get) => {}
        Request::GetShard(_) | Request::PutShard(_) if node.is_witness(&sender) => {
            return Err(denied(format!(
                "node {sender} is a witness, which cannot access shards"
            )));
        }
        Request::Propose(proposal) => Box::pin(forwarded::check(node, &sender, proposal)).await?,
        _ => {}
    }
    Ok(guard.handle(caller, request).await?)
}

/// Returns whether a gateway or a storage node has asked for the shard. The relay has authorized it.
fn has_relay_permit(node: &LocalNode, get: &GetShard) -> bool {
    match node.parts.trust.verify_relay_permit(&get.permit, get.id) {
        Some(Principal::Node(issuer)) => !node.is_witness(&issuer),
        issuer => issuer.is_some(),
    }
}

/// Returns whether the local replica knows that `key` is revoked. If the catalog cannot be read,
/// [`serve`] reports the error.
pub fn is_revoked(node: &LocalNode, name: &NodeName, key: Digest) -> bool {
    matches!(standing(node, name, Some(key)), Ok(Standing::Revoked))
}

/// Returns whether the local replica lists another key for an enrolled host.
pub fn has_other_key(node: &LocalNode, host: &Principal, key: Digest) -> bool {
    node.view()
        .is_ok_and(|view| hosts::has_other_key(view.as_ref(), host, key).unwrap_or(false))
}

/// Rejects a call with a revoked key before its request is received, unless [`serve`] may accept
/// that request.
pub fn admit_revoked(
    node: &LocalNode,
    sender: &NodeName,
    key: Digest,
    method: Option<Method>,
) -> Result<(), Error> {
    match method {
        Some(Method::OkToStop) => Ok(()),
        Some(Method::Raft) if is_departing_voter(node, sender, Some(key))? => Ok(()),
        Some(_) | None => Err(reject_revoked(node, sender, method)),
    }
}

/// Counts a call with a revoked certificate as a failed authentication, and returns its error.
///
/// A removed node that is still running passes the errors of most requests on to its own clients.
/// These errors are retryable, so that the clients continue with another node. The requests with
/// which a process first contacts the cluster fail permanently.
fn reject_revoked(node: &LocalNode, sender: &NodeName, method: Option<Method>) -> Error {
    let subject = Principal::Node(sender.clone()).to_string();
    failures::count(node, None, Reason::InvalidCertificate, &subject);
    let text = node_keys::describe_revocation(sender);
    if matches!(
        method,
        None | Some(Method::Status | Method::Join | Method::GetLayout)
    ) {
        denied(text)
    } else {
        RequestError::new(Class::Retry, ErrorCode::NotMember, text).into()
    }
}

fn standing(node: &LocalNode, name: &NodeName, key: Option<Digest>) -> Result<Standing, Error> {
    let Ok(replica) = node.replica() else {
        return Ok(Standing::Unknown);
    };
    let Some(layout) = replica.layout() else {
        return Ok(Standing::Unknown);
    };
    if let Some(key) = key
        && node_keys::is_revoked(replica.view().as_ref(), &layout, name, key)?
    {
        return Ok(Standing::Revoked);
    }
    if key.is_some_and(|key| has_other_key(node, &Principal::Node(name.clone()), key)) {
        return Ok(Standing::Unknown);
    }
    let is_member = layout
        .nodes
        .values()
        .any(|member| member.name == *name && member.state != NodeState::Removed);
    Ok(if is_member {
        Standing::Member
    } else {
        Standing::Unknown
    })
}

/// Admits a request from a node that the local replica does not know as a member, or returns a
/// retryable error.
async fn admit_unknown(
    node: &LocalNode,
    sender: &NodeName,
    key: Option<Digest>,
    request: &Request,
) -> Result<(), Error> {
    let is_admitted = match request {
        Request::Forward { .. } => false,
        _ if request.method().is_needed_to_join() => true,
        // The sender may be a leader that joined after the last entry of this replica. Only its
        // messages can bring the replica up to date.
        Request::Raft(_) => {
            let replica = node.replica()?;
            let has_known_leader = replica
                .layout()
                .is_some_and(|layout| follows_known_leader(replica.as_ref(), &layout));
            !has_known_leader || is_departing_voter(node, sender, key)?
        }
        _ => {
            node.catch_up().await;
            standing(node, sender, key)? == Standing::Member
        }
    };
    if is_admitted {
        return Ok(());
    }
    let text = format!(
        "cannot accept a request from node {sender}: it is not a member of the cluster according \
         to node {}; the node must join the cluster first",
        node.parts.name
    );
    Err(RequestError::new(Class::Retry, ErrorCode::NotMember, text).into())
}

fn follows_known_leader(replica: &dyn Replica, layout: &Layout) -> bool {
    replica
        .status()
        .current_leader()
        .is_some_and(|leader| layout.nodes.contains_key(&leader))
}

/// Returns whether the certificate belongs to a removed node that is still a Raft voter.
///
/// The leader takes a node out of the Raft group shortly after its removal. Until then, the group
/// may need the node: it can be the leader, or be part of the only available majority.
fn is_departing_voter(
    node: &LocalNode,
    name: &NodeName,
    key: Option<Digest>,
) -> Result<bool, Error> {
    let replica = node.replica()?;
    let Some(layout) = replica.layout() else {
        return Ok(false);
    };
    for voter in replica.status().voters {
        let is_departing = layout
            .nodes
            .get(&voter)
            .is_some_and(|voter| voter.name == *name && voter.state == NodeState::Removed);
        if !is_departing {
            continue;
        }
        match key {
            Some(key) if !node_keys::is_registered(replica.view().as_ref(), voter, key)? => {}
            Some(_) | None => return Ok(true),
        }
    }
    Ok(false)
}
