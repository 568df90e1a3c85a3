//! The state shared by all clones of a client, and failover between nodes.
//!
//! Nothing is sent before the first request. A node that has failed is tried last for a while. A
//! read-only request that receives no response is also sent to the next node.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use pacsvault_coordinator::{Coordinator, retry::is_retryable};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{Call, Class, ErrorCode, Peer, PeerExt, Request, RequestError, Target, extract_reply},
};
use pacsvault_transport::TonicPeer;
use tokio::time::{sleep, timeout};

use crate::{config::Config, credentials::CredentialStore};

const MEMBERS_INTERVAL: Duration = Duration::from_secs(5);
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(1);

/// The response of one specific node.
#[derive(Debug)]
pub struct NodeResponse<T> {
    /// The response message.
    pub response: T,
    /// The address of the node that relayed the request, if the target was not directly reachable.
    pub relayed_by: Option<String>,
}

/// The credentials, transport and coordinator of a client.
pub struct Connection {
    pub config: Arc<Config>,
    pub credential_store: Arc<CredentialStore>,
    pub env: SharedEnv,
    pub peer: Arc<TonicPeer>,
    pub coordinator: Coordinator,
}

impl Connection {
    pub fn new(
        config: Arc<Config>,
        credential_store: Arc<CredentialStore>,
        env: SharedEnv,
        peer: Arc<TonicPeer>,
        coordinator: Coordinator,
    ) -> Self {
        Self {
            config,
            credential_store,
            env,
            peer,
            coordinator,
        }
    }

    /// Implements [`Client::remember_members`](crate::Client::remember_members).
    pub async fn remember_members(&self) {
        if let Some(known) = self.config.known_members()
            && self.coordinator.last_responder().is_some()
            && let Ok(Ok(layout)) = timeout(MEMBERS_TIMEOUT, self.coordinator.recent_layout()).await
        {
            blocking(self.env.as_ref(), move || known.record(&layout)).await;
        }
    }

    /// Implements [`Client::call_node`](crate::Client::call_node).
    pub async fn call_node<C: Call>(
        &self,
        target: &Target,
        call: C,
        attempt_timeout: Duration,
    ) -> Result<NodeResponse<C::Reply>, RequestError> {
        let error = match self
            .peer
            .invoke(target, call.clone(), attempt_timeout)
            .await
        {
            Ok(reply) => {
                return Ok(NodeResponse {
                    response: reply,
                    relayed_by: None,
                });
            }
            Err(error) => error,
        };
        let relay = self
            .coordinator
            .last_responder()
            .filter(|relay| relay.address != target.address);
        let (Some(node), Some(relay), ErrorCode::NodeUnreachable) =
            (target.name.clone(), relay, error.code)
        else {
            return Err(error);
        };
        let request = Request::Forward {
            node,
            request: Box::new(call.request()),
        };
        let is_read_only = request.is_read_only();
        let reply = self.peer.call(&relay, request, attempt_timeout).await?;
        Ok(NodeResponse {
            response: extract_reply::<C>(reply, is_read_only)?,
            relayed_by: Some(relay.address),
        })
    }

    /// Returns the currently preferred node for writes. An upload is not yet encrypted, so the
    /// nodes that the layout lists as object store nodes are omitted. Their hosts may belong to a
    /// cloud provider.
    pub async fn preferred_node(&self) -> Result<Target, RequestError> {
        self.coordinator
            .coordinator_nodes(|node| !node.roles.object_store)
            .await
            .into_iter()
            .next()
            .ok_or_else(|| {
                RequestError::new(
                    Class::Retry,
                    ErrorCode::NoKnownNodes,
                    "cannot connect to the cluster: no node address is known; configure at least \
                     one endpoint",
                )
            })
    }

    /// Lowers the preference for `host` after a failure, unless the request would have failed on
    /// any node.
    pub fn record_failure(&self, host: &Target, error: &RequestError) {
        if matches!(
            error.code,
            ErrorCode::InsufficientRedundancy
                | ErrorCode::NoWritableVolumes
                | ErrorCode::WriteFenced
        ) || !is_retryable(error.class)
        {
            return;
        }
        tracing::info!(address = host.address, code = %error.code, reason = %error, "request failed; retrying on another node");
        self.coordinator.record_request_failure(host, error);
    }

    /// Sends a read-only request to one node after another until one returns a result or a
    /// permanent error. The next node is also tried after `hedge_delay` without a response. Each
    /// attempt times out after `attempt_timeout`.
    pub async fn call_any_node<T, F>(
        &self,
        hedge_delay: Duration,
        attempt_timeout: Duration,
        send: impl Fn(Target) -> F,
    ) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let mut hosts = self
            .coordinator
            .coordinator_nodes(|_| true)
            .await
            .into_iter();
        let mut in_flight = FuturesUnordered::new();
        let mut last_error = None;
        let leader_watch = self.coordinator.leader_watch();
        let mut outage = std::pin::pin!(leader_watch.outage());
        loop {
            if let Some(host) = hosts.next() {
                let response = timeout(attempt_timeout, send(host.clone()));
                in_flight.push(async move {
                    let timed_out = |_| {
                        let message = format!(
                            "{} did not respond within {} s",
                            host.address,
                            attempt_timeout.as_secs()
                        );
                        Err(RequestError::new(Class::Retry, ErrorCode::Timeout, message))
                    };
                    (response.await.unwrap_or_else(timed_out), host)
                });
            }
            let completed = tokio::select! {
                completed = in_flight.next() => completed,
                cause = &mut outage => return Err(cause),
                () = sleep(hedge_delay), if hosts.len() > 0 => continue,
            };
            match completed {
                Some((Err(error), host)) if is_retryable(error.class) => {
                    self.record_failure(&host, &error);
                    last_error = Some(error);
                }
                Some((response, _)) => return response,
                None => break,
            }
        }
        let no_known_nodes = || {
            RequestError::new(
                Class::Retry,
                ErrorCode::NoKnownNodes,
                "cannot connect to the cluster: no node address is known; configure at least one \
                 endpoint",
            )
        };
        // A read-only request has no effect, so its outcome is never unknown and it can always be
        // retried.
        Err(
            last_error.map_or_else(no_known_nodes, |error| RequestError {
                class: Class::Retry,
                ..error
            }),
        )
    }
}

/// Calls the RPC that the type of `request` selects, on any node that responds.
pub async fn call<Q, A>(coordinator: &Coordinator, request: Q) -> Result<A, RequestError>
where
    Box<Q>: Call<Reply = Box<A>>,
{
    Ok(*coordinator.call(Box::new(request)).await?)
}

/// Returns the target for sending requests to a node in the layout.
pub fn target_of(node: &pacsvault_model::layout::Node) -> Target {
    Target {
        address: node.address.clone(),
        name: Some(node.name.clone()),
    }
}

/// Remembers the members until the client is dropped.
pub async fn remember_members_periodically(connection: Weak<Connection>, env: SharedEnv) {
    loop {
        env.sleep(MEMBERS_INTERVAL).await;
        let Some(connection) = connection.upgrade() else {
            return;
        };
        connection.remember_members().await;
    }
}

/// Returns [`Config::seed_addresses`] as targets.
pub fn seeds(config: &Config) -> Vec<Target> {
    config
        .seed_addresses()
        .into_iter()
        .map(|address| Target {
            address,
            name: None,
        })
        .collect()
}
