//! The application's access to the cluster.

use std::{sync::Arc, time::Duration};

use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    ids::{ClusterId, LogIndex},
    layout::Layout,
    wire::v1,
};
use pacsvault_ports::peer::{
    Call, Class, ErrorCode, Freshness, Peer, PeerExt, RequestError, Target,
};

/// The timeout of a request to one node, including any forwarding to the leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

/// The process that serves the application.
pub enum Host {
    /// A node, with its own address. It serves each request itself or forwards it to the leader.
    Node(Target),
    /// A gateway, with the endpoints in its configuration.
    Gateway(Vec<Target>),
}

/// Sends the requests of the application's handlers.
pub struct Backend {
    pub host: Host,
    /// The name of the host.
    pub name: String,
    pub cluster: ClusterId,
    pub peer: Arc<dyn Peer>,
    pub coordinator: Coordinator,
}

impl Backend {
    pub(crate) async fn request<C: Call>(&self, request: C) -> Result<C::Reply, RequestError> {
        self.request_within(request, REQUEST_TIMEOUT).await
    }

    /// Waits `timeout` for one node. A gateway has the time to try a second one.
    pub(crate) async fn request_within<C: Call>(
        &self,
        request: C,
        timeout: Duration,
    ) -> Result<C::Reply, RequestError> {
        if let Host::Node(local) = &self.host {
            return self.peer.invoke(local, request, timeout).await;
        }
        let response = tokio::time::timeout(2 * timeout, self.coordinator.call(request)).await;
        response.unwrap_or_else(|_| {
            Err(RequestError::new(
                Class::Retry,
                ErrorCode::Timeout,
                "no node responded in time",
            ))
        })
    }

    /// Returns the grants of the current actor. With `require_role`, fails if it has none.
    pub(crate) async fn check_access(
        &self,
        require_role: bool,
    ) -> Result<v1::CheckAccessResponse, RequestError> {
        let request = Box::new(v1::CheckAccessRequest {
            require_role,
            ..v1::CheckAccessRequest::default()
        });
        // DICOMweb requests depend on this one, so a gateway keeps trying during a failover.
        Ok(*match self.host {
            Host::Node(_) => self.request(request).await?,
            Host::Gateway(_) => self.coordinator.call(request).await?,
        })
    }

    pub(crate) async fn layout(&self) -> Result<Arc<Layout>, RequestError> {
        self.request(Freshness::AtLeast(LogIndex(0))).await
    }

    pub(crate) fn seeds(&self) -> Vec<Target> {
        match &self.host {
            Host::Node(local) => vec![local.clone()],
            Host::Gateway(endpoints) => endpoints.clone(),
        }
    }
}
