//! Selects the nodes that have a queue, and sends requests to them.

use std::{sync::Arc, time::Duration};

use pacsvault_model::{
    ids::WriteId,
    layout::{Node, NodeState},
    origin::Principal,
    wire::InvalidField,
};
use pacsvault_ports::{
    BoxFuture,
    peer::{Call, Class, ErrorCode, PeerExt, RequestError, Target},
    trace_context::{TraceContext, current_actor},
};

use crate::{cluster::Cluster, cluster_state::rpc_target};

/// The timeout of a request. It allows for a wait behind the syncs of other requests.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The storage nodes whose queues an operation includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// The nodes in the site of this process. There are none if it has no site.
    Site,
    Cluster,
}

pub(super) async fn members(
    cluster: &Arc<Cluster>,
    reach: Reach,
) -> Result<Vec<Node>, RequestError> {
    let layout = cluster.layout().await?;
    let site = cluster.options.site.as_ref();
    Ok(layout
        .nodes
        .values()
        .filter(|node| node.roles.storage && node.state != NodeState::Removed)
        .filter(|node| reach == Reach::Cluster || site == Some(&node.site))
        .cloned()
        .collect())
}

/// Returns the nodes of this site in the order in which they are tried for the entry `id`.
pub(super) async fn preferred_holders(
    cluster: &Arc<Cluster>,
    id: WriteId,
) -> Result<Vec<Target>, RequestError> {
    let mut nodes = members(cluster, Reach::Site).await?;
    if nodes.is_empty() {
        let text = "cannot use the store-and-forward queue: the site of this gateway has no \
                    storage nodes; check `cluster.site` in its configuration";
        return Err(RequestError::new(
            Class::Retry,
            ErrorCode::QueueUnavailable,
            text,
        ));
    }
    // The last byte of an ID is random, which spreads the entries over the nodes.
    let first = usize::from(id.0[15]) % nodes.len();
    nodes.rotate_left(first);
    let suspects = cluster.suspects();
    nodes.sort_by_key(|node| node.state != NodeState::Up || suspects.contains(&node.id));
    Ok(nodes.iter().map(rpc_target).collect())
}

/// Sends requests for the actor that was current at its creation. The requests of a gateway permit
/// an isolated node to use its last known access policy.
#[derive(Clone)]
pub(super) struct Caller {
    pub(super) cluster: Arc<Cluster>,
    pub(super) context: TraceContext,
}

impl Caller {
    pub(super) fn current(cluster: &Arc<Cluster>) -> Self {
        let mut actor = current_actor()
            .map(Arc::unwrap_or_clone)
            .unwrap_or_default();
        actor.allow_stale = matches!(cluster.options.principal, Principal::Gateway(_));
        Self {
            cluster: cluster.clone(),
            context: TraceContext::current().with_actor(Some(actor)),
        }
    }

    pub(super) fn call<C: Call>(
        &self,
        target: &Target,
        call: C,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<C::Reply, RequestError>> {
        let peer = self.cluster.peer.clone();
        let target = target.clone();
        let response = async move { peer.invoke(&target, call, timeout).await };
        Box::pin(self.context.clone().attach(response))
    }
}

pub(super) fn invalid_entry(invalid: InvalidField) -> RequestError {
    let text = format!("cannot use a queue entry: {invalid}; run `pacsvault gateway queue list`");
    RequestError::new(Class::Corrupt, ErrorCode::QueueCorrupt, text)
}
