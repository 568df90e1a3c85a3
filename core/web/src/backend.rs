//! The application's access to the cluster.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand},
    ids::{ClusterId, Digest, LogIndex},
    layout::Layout,
    wire::{copy_bytes, v1},
};
use pacsvault_ports::peer::{
    Call, Class, ErrorCode, Freshness, Peer, PeerExt, RequestError, Target, check_outcomes,
};

/// The timeout of a request to one node, including any forwarding to the leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

/// No session lasts longer than this.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(8 * 3_600);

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

    /// Returns the grants of the current actor. With `require_role`, fails if it has none. Also
    /// fails if `session` has ended.
    pub(crate) async fn check_access(
        &self,
        require_role: bool,
        session: Option<Digest>,
    ) -> Result<v1::CheckAccessResponse, RequestError> {
        let request = Box::new(v1::CheckAccessRequest {
            require_role,
            session: session
                .map(|digest| copy_bytes(&digest.0))
                .unwrap_or_default(),
            ..v1::CheckAccessRequest::default()
        });
        // DICOMweb requests depend on this one, so a gateway keeps trying during a failover.
        Ok(*match self.host {
            Host::Node(_) => self.request(request).await?,
            Host::Gateway(_) => self.coordinator.call(request).await?,
        })
    }

    /// Revokes sessions and tokens in the whole cluster. This keeps trying while there is no leader, for as
    /// long as a session can last.
    pub(crate) async fn end_sessions(&self, digests: Vec<Digest>) -> Result<(), RequestError> {
        let end = |digest| Command::from(GovernanceCommand::EndSession(digest));
        let commands = Vec::from_iter(digests.into_iter().map(end));
        let started_at = Instant::now();
        loop {
            match self.coordinator.propose(commands.clone()).await {
                Err(error)
                    if error.class != Class::Reject
                        && started_at.elapsed() < REVOCATION_TIMEOUT =>
                {
                    tokio::time::sleep(REQUEST_TIMEOUT).await;
                }
                result => return check_outcomes(&result?),
            }
        }
    }

    pub(crate) async fn redeem_link(
        &self,
        secret: [u8; 32],
        session: Digest,
    ) -> Result<(), RequestError> {
        let command = GovernanceCommand::RedeemSignIn { secret, session };
        check_outcomes(&self.coordinator.propose(vec![command.into()]).await?)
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
