//! The state shared by all clones of a client, and failover between nodes.
//!
//! Nothing is sent before the first request. A node that has failed is tried last for a while. A read-only request that
//! receives no response is also sent to the next node.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use pacsvault_coordinator::{Coordinator, repeat::worth_repeating};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Call, Class, ErrorCode, Peer, PeerExt, Request, RequestError, Target, answer_to},
};
use pacsvault_transport::TonicPeer;
use tokio::time::{sleep, timeout};

use crate::{config::Config, trust::Trust};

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
    pub trust: Arc<Trust>,
    pub env: SharedEnv,
    pub peer: Arc<TonicPeer>,
    pub coordinator: Coordinator,
}

impl Connection {
    pub fn new(
        config: Arc<Config>,
        trust: Arc<Trust>,
        env: SharedEnv,
        peer: Arc<TonicPeer>,
        coordinator: Coordinator,
    ) -> Self {
        Self { config, trust, env, peer, coordinator }
    }

    /// Implements [`Client::call_node`](crate::Client::call_node).
    pub async fn call_node<C: Call>(
        &self,
        target: &Target,
        call: C,
        within: Duration,
    ) -> Result<NodeResponse<C::Reply>, RequestError> {
        let fault = match self.peer.ask(target, call.clone(), within).await {
            Ok(reply) => return Ok(NodeResponse { response: reply, relayed_by: None }),
            Err(fault) => fault,
        };
        let through = self.coordinator.answered_last().filter(|through| through.address != target.address);
        let (Some(node), Some(through), ErrorCode::NodeUnreachable) = (target.name.clone(), through, fault.code) else {
            return Err(fault);
        };
        let request = Request::For { node, request: Box::new(call.request()) };
        let only_reads = request.only_reads();
        let reply = self.peer.call(&through, request, within).await?;
        Ok(NodeResponse { response: answer_to::<C>(reply, only_reads)?, relayed_by: Some(through.address) })
    }

    /// Returns the currently preferred node.
    pub async fn host(&self) -> Result<Target, RequestError> {
        self.coordinator.hosts().await.into_iter().next().ok_or_else(|| {
            RequestError::new(
                Class::Retry,
                ErrorCode::NoKnownNodes,
                "cannot connect to the cluster: no node address is known; configure at least one endpoint",
            )
        })
    }

    /// Lowers the preference for `host` after a failure, unless the request would have failed on any node.
    pub fn note_host(&self, host: &Target, fault: &RequestError) {
        if matches!(
            fault.code,
            ErrorCode::InsufficientRedundancy | ErrorCode::NoWritableVolumes | ErrorCode::WriteFenced
        ) || !worth_repeating(fault.class)
        {
            return;
        }
        tracing::info!(address = host.address, code = %fault.code, reason = %fault, "request failed; retrying on another node");
        self.coordinator.note_unserved(host, fault);
    }

    /// Sends a read-only request to one node after another until one returns a result or a permanent error. The next
    /// node is also tried after `patience` without a response. Each attempt times out after `within`.
    pub async fn anywhere<T, F>(
        &self,
        patience: Duration,
        within: Duration,
        ask: impl Fn(Target) -> F,
    ) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let mut hosts = self.coordinator.hosts().await.into_iter();
        let (mut asked, mut last) = (FuturesUnordered::new(), None);
        loop {
            if let Some(host) = hosts.next() {
                let answer = timeout(within, ask(host.clone()));
                asked.push(async move {
                    let late = |_| {
                        let text = format!("{} did not respond within {} s", host.address, within.as_secs());
                        Err(RequestError::new(Class::Retry, ErrorCode::Timeout, text))
                    };
                    (answer.await.unwrap_or_else(late), host)
                });
            }
            let ended = tokio::select! {
                ended = asked.next() => ended,
                () = sleep(patience), if hosts.len() > 0 => continue,
            };
            match ended {
                Some((Err(fault), host)) if worth_repeating(fault.class) => {
                    self.note_host(&host, &fault);
                    last = Some(fault);
                }
                Some((answer, _)) => return answer,
                None => break,
            }
        }
        let none = || {
            RequestError::new(
                Class::Retry,
                ErrorCode::NoKnownNodes,
                "cannot connect to the cluster: no node address is known; configure at least one endpoint",
            )
        };
        // A question leaves nothing in doubt.
        Err(last.map_or_else(none, |fault| RequestError { class: Class::Retry, ..fault }))
    }
}

/// Calls the RPC that the type of `request` selects, on any node that responds.
pub async fn call<Q, A>(coordinator: &Coordinator, request: Q) -> Result<A, RequestError>
where
    Box<Q>: Call<Reply = Box<A>>,
{
    Ok(*coordinator.ask(Box::new(request)).await?)
}

/// Returns the target for sending requests to a node in the layout.
pub fn target_of(node: &pacsvault_model::layout::Node) -> Target {
    Target { address: node.address.clone(), name: Some(node.name.clone()) }
}

/// Returns the configured endpoints as targets.
pub fn seeds(config: &Config) -> Vec<Target> {
    config.endpoints.iter().map(|address| Target { address: address.clone(), name: None }).collect()
}
