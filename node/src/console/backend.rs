//! The console's access to the cluster. The requests in this module go to this node, which serves
//! them locally or forwards them to the leader.

use std::{sync::Arc, time::Duration};

use pacsvault_coordinator::Coordinator;
use pacsvault_health::unreachable_report;
use pacsvault_model::{health::report::Health, ids::ClusterId, layout::Layout, wire::v1};
use pacsvault_ports::peer::{
    Call, Class, ErrorCode, GetHealth, Peer, PeerExt, RequestError, Target,
};
use pacsvault_service::Node;
use pacsvault_view::NODE_STATUS_TIMEOUT;

/// The timeout of a console request, including any forwarding to the leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

/// Sends the requests of the console's handlers.
pub(super) struct Backend {
    pub(super) node: Arc<Node>,
    /// The address of this node.
    pub(super) local_target: Target,
    pub(super) cluster: ClusterId,
    pub(super) peer: Arc<dyn Peer>,
    pub(super) coordinator: Coordinator,
}

impl Backend {
    pub(super) async fn request<C: Call>(&self, request: C) -> Result<C::Reply, RequestError> {
        self.peer
            .invoke(&self.local_target, request, REQUEST_TIMEOUT)
            .await
    }

    /// Runs the health checks. The report is critical if they cannot be run.
    pub(super) async fn health_report(&self) -> v1::HealthReport {
        match self.request(Box::new(v1::CheckHealthRequest {})).await {
            Ok(report) => *report,
            Err(error) => unreachable_report(&error),
        }
    }

    pub(super) async fn health(&self) -> Result<Health, RequestError> {
        // Wait only twice as long as for a node status request, so that an unreachable leader does
        // not delay the page for long.
        let mut health = self
            .peer
            .invoke(&self.local_target, GetHealth, NODE_STATUS_TIMEOUT * 2)
            .await?;
        // The users of all tenants see the same status.
        for stripe in &mut health.quarantined {
            stripe.scope = None;
        }
        Ok(*health)
    }

    pub(super) fn layout(&self) -> Result<Arc<Layout>, RequestError> {
        let layout = self.node.replica().and_then(|replica| replica.layout());
        layout.ok_or_else(|| {
            let text = "this node has not joined a cluster yet; run `pacsvault cluster init` or \
                        `pacsvault cluster join`";
            RequestError::new(Class::Retry, ErrorCode::NotMember, text)
        })
    }
}
