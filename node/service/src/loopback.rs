//! A [`Peer`] that handles a node's requests to itself within the process, without sockets, TLS or
//! copying.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use pacsvault_model::ids::NodeName;
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, timeout},
    links::Links,
    peer::{Class, ErrorCode, Peer, Principal, Reply, Request, RequestError, Service, Target},
};

/// Calls the local service directly for requests addressed to this node, and sends all other
/// requests through `remote`.
pub struct LoopbackPeer {
    name: NodeName,
    env: SharedEnv,
    service: OnceLock<Weak<dyn Service>>,
    remote: Arc<dyn Peer>,
}

impl LoopbackPeer {
    /// Creates the peer for node `name`. All requests go through `remote` until [`Self::attach`] is
    /// called.
    pub fn new(name: NodeName, env: SharedEnv, remote: Arc<dyn Peer>) -> Arc<Self> {
        Arc::new(Self {
            name,
            env,
            service: OnceLock::new(),
            remote,
        })
    }

    /// Sets the local service. Only the first call has an effect.
    pub fn attach(&self, service: &Arc<dyn Service>) {
        // A process never runs two nodes with the same name, so a second call can be ignored.
        let _ = self.service.set(Arc::downgrade(service));
    }
}

impl Peer for LoopbackPeer {
    fn links(&self) -> Arc<Links> {
        self.remote.links()
    }

    fn call(
        &self,
        target: &Target,
        request: Request,
        time_limit: Duration,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let is_local = target.name.as_ref() == Some(&self.name);
        let service = self
            .service
            .get()
            .filter(|_| is_local)
            .and_then(Weak::upgrade);
        let Some(service) = service else {
            return self.remote.call(target, request, time_limit);
        };
        let env = self.env.clone();
        let caller = Principal::Node(self.name.clone());
        Box::pin(async move {
            let response = timeout(env.as_ref(), time_limit, service.handle(caller, request)).await;
            response.unwrap_or_else(|| {
                let text = format!(
                    "local request timed out after {} ms",
                    time_limit.as_millis()
                );
                Err(RequestError::new(Class::Unknown, ErrorCode::Timeout, text))
            })
        })
    }
}
