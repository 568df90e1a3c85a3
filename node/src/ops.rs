//! The operations endpoint, which serves health probes, Prometheus metrics and the [`console`]. It
//! uses plain HTTP, is intended for a management network, and exposes no patient attributes.
//!
//! - `/livez` fails only if the replica has stopped permanently.
//! - `/startupz` succeeds once the volumes are open and the gRPC port is listening.
//! - `/readyz` succeeds if the node can serve clients: it is a cluster member, is in contact with a
//!   leader, has the layout and a valid certificate, and is not shutting down. Its replica must
//!   also be neither stalled nor rolled back.
//! - `/metrics` returns metrics in the Prometheus text format.
//! - `/` serves the console.
//!
//! # Invariants
//!
//! - The endpoint responds while the volumes are being opened, which takes minutes if they contain
//!   many millions of shards.
//! - Probes use only local state and never send a request to another node, so a failed node cannot
//!   make another node's probe hang. Readiness does not depend on the health of the whole cluster,
//!   because a problem in one site would then take every node out of service.
//!
//! [`console`]: crate::console

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::{Router, extract::State, http::StatusCode, routing::get};
use hyper::{
    Request,
    body::Incoming,
    server::conn::http1,
    service::{Service, service_fn},
};
use hyper_util::{rt::TokioIo, service::TowerToHyperService};
use metrics_exporter_prometheus::PrometheusHandle;
use pacsvault_catalog::shares;
use pacsvault_consensus::Status;
use pacsvault_coordinator::Coordinator;
use pacsvault_model::{ids::DisplayDuration, layout::VolumeState};
use pacsvault_ports::peer::VolumeStatus;
use pacsvault_runtime::wall_now;
use pacsvault_service::Node;
use pacsvault_transport::server::Counters;
use pacsvault_transport::server::ServiceHealth;
use parking_lot::RwLock;

/// The size of the read buffer of a connection, which also limits the request headers.
const BUFFER_BYTES_MAX: usize = 64 << 10;
/// The maximum lifetime of a connection, so that idle clients cannot occupy all connection slots.
const CONNECTION_LIFETIME_MAX: Duration = Duration::from_secs(10);
/// The delay before retrying after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(20);
const HEALTH_INTERVAL: Duration = Duration::from_millis(500);

use crate::{
    certificates::CertificateManager, console::RemoteAddress, disk_space::DiskSpaceMonitor,
    ops_connections::Connections, telemetry::health::HealthExporter, warnings::WarningReporter,
};

/// The state shared by the request handlers.
#[derive(Clone)]
pub struct OpsState {
    pub node: Arc<Node>,
    pub metrics: PrometheusHandle,
    pub health_metrics: Arc<HealthExporter>,
    /// Connection counters of the gRPC server.
    pub connections: Arc<Counters>,
    pub warnings: Arc<WarningReporter>,
    pub certificates: Arc<CertificateManager>,
    pub disk_space: Arc<DiskSpaceMonitor>,
    pub console: Router,
    /// Set when shutdown begins.
    pub stopping: Arc<AtomicBool>,
}

/// The HTTP server of the operations endpoint. It serves a minimal set of routes until startup
/// completes.
#[derive(Clone)]
pub struct OpsServer {
    routes: Arc<RwLock<Router>>,
}

impl OpsServer {
    /// Creates a server with the routes that are available while the volumes are being opened.
    pub fn starting(metrics: PrometheusHandle) -> Self {
        let respond_unavailable =
            || async { (StatusCode::SERVICE_UNAVAILABLE, "opening volumes\n") };
        let routes = Router::new()
            .route("/livez", get(|| async { "alive, opening volumes\n" }))
            .route("/startupz", get(respond_unavailable))
            .route("/readyz", get(respond_unavailable))
            .route("/metrics", get(|| async move { metrics.render() }));
        Self {
            routes: Arc::new(RwLock::new(routes)),
        }
    }

    /// Switches to the full set of routes.
    pub fn mark_started(&self, ops: OpsState) {
        let console = ops.console.clone();
        let routes = Router::new()
            .route("/livez", get(handle_livez))
            .route("/startupz", get(|| async { "started\n" }))
            .route("/readyz", get(handle_readyz))
            .route("/metrics", get(handle_metrics))
            .with_state(ops)
            .merge(console);
        *self.routes.write() = routes;
    }

    /// Serves requests until the process exits.
    ///
    /// # Errors
    ///
    /// Fails if `listen` cannot be bound.
    pub async fn serve(self, listen: SocketAddr) -> anyhow::Result<()> {
        let listener = tokio::net::TcpListener::bind(listen)
            .await
            .map_err(|error| anyhow::anyhow!("cannot listen on ops_listen {listen}: {error}"))?;
        let mut connections = Connections::default();
        loop {
            let Ok((socket, remote_address)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let routes = self.routes.clone();
            let service = service_fn(move |mut request: Request<Incoming>| {
                request
                    .extensions_mut()
                    .insert(RemoteAddress(remote_address));
                let router = routes.read().clone();
                TowerToHyperService::new(router).call(request)
            });
            let connection = http1::Builder::new()
                .max_buf_size(BUFFER_BYTES_MAX)
                .serve_connection(TokioIo::new(socket), service);
            connections.spawn(remote_address.ip(), async move {
                // Errors and timeouts are ignored, because the client can reconnect.
                let _ = tokio::time::timeout(CONNECTION_LIFETIME_MAX, connection).await;
            });
        }
    }
}

async fn handle_livez(State(ops): State<OpsState>) -> (StatusCode, String) {
    match ops
        .node
        .replica()
        .and_then(|replica| replica.status().fatal)
    {
        None => (StatusCode::OK, "alive\n".to_owned()),
        Some(reason) => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("the replica stopped: {reason}\n"),
        ),
    }
}

async fn handle_readyz(State(ops): State<OpsState>) -> (StatusCode, String) {
    if ops.stopping.load(Ordering::Relaxed) {
        return (
            StatusCode::SERVICE_UNAVAILABLE,
            "shutting down\n".to_owned(),
        );
    }
    if ops.certificates.is_expired() {
        return (
            StatusCode::SERVICE_UNAVAILABLE,
            "the node certificate has expired\n".to_owned(),
        );
    }
    let Some(replica) = ops.node.replica() else {
        let reason = if ops.node.is_member() {
            "starting: opening the Raft log and the catalog"
        } else {
            "not a member of a cluster yet"
        };
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"));
    };
    let status = replica.status();
    if let Some(reason) = not_ready_reason(&status) {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"));
    }
    if replica.layout().is_none() {
        return (
            StatusCode::SERVICE_UNAVAILABLE,
            "waiting to receive the catalog\n".to_owned(),
        );
    }
    (StatusCode::OK, "ready\n".to_owned())
}

/// Publishes the readiness as the health of each gRPC service. Never returns.
pub async fn report_health(ops: OpsState, coordinator: Coordinator, health: ServiceHealth) {
    let mut published = None;
    loop {
        let (status, _) = handle_readyz(State(ops.clone())).await;
        let is_ready = status == StatusCode::OK;
        let has_keys = coordinator.check_keys().is_ok();
        if published.replace((is_ready, has_keys)) != published {
            health.set(is_ready, has_keys).await;
        }
        tokio::time::sleep(HEALTH_INTERVAL).await;
    }
}

/// Returns the reason why the replica cannot serve up-to-date reads, or `None` if it can.
fn not_ready_reason(status: &Status) -> Option<String> {
    if let Some(stalled_for) = status.storage.stalled_for {
        return Some(format!(
            "I/O in data_dir has been stalled for {} s",
            stalled_for.as_secs()
        ));
    }
    if let Some(lost_index) = status.missing_up_to {
        return Some(format!(
            "this replica was rolled back and is missing log entries up to index {lost_index}; \
             the leader will add it again"
        ));
    }
    if let Some(stalled_for) = status.stalled {
        return Some(format!(
            "this replica has not applied any committed log entries for {} s",
            stalled_for.as_secs()
        ));
    }
    let leaderless_for =
        DisplayDuration(u64::try_from(status.leaderless_for?.as_millis()).unwrap_or(u64::MAX));
    Some(match status.leader == Some(status.node) {
        true => format!(
            "no leader: this node has had no response from a majority of voters for \
             {leaderless_for}"
        ),
        false => format!(
            "no leader: this node has had no contact with a leader for {leaderless_for}; a \
             majority of voters may be down"
        ),
    })
}

async fn handle_metrics(State(ops): State<OpsState>) -> String {
    let health_metrics = ops.health_metrics.scrape(&ops.node).await;
    update_gauges(&ops.node);
    crate::telemetry::protection::update_gauges(&ops.node);
    ops.warnings.report(&ops.node.warnings());
    ops.certificates.update_gauges();
    ops.disk_space.update_gauges();
    let counts = ops.connections.counts();
    metrics::counter!("pacsvault_connections_accepted_total").absolute(counts.accepted);
    metrics::counter!("pacsvault_connections_rejected_total").absolute(counts.rejected);
    metrics::counter!("pacsvault_tls_handshake_failures_total").absolute(counts.handshakes_failed);
    metrics::counter!("pacsvault_connection_errors_total").absolute(counts.failed);
    ops.metrics.run_upkeep();
    ops.metrics.render() + &health_metrics
}

/// Updates the gauges that are sampled from the node's current state.
#[allow(
    clippy::cast_precision_loss,
    reason = "gauges are floating point; 53 bits of bytes are 8 PiB"
)]
fn update_gauges(node: &Node) {
    if let Some(replica) = node.replica() {
        let status = replica.status();
        metrics::gauge!("pacsvault_raft_term").set(status.term.0 as f64);
        metrics::gauge!("pacsvault_raft_last_log_index").set(status.last_log.0 as f64);
        metrics::gauge!("pacsvault_raft_applied_index").set(status.applied.0 as f64);
        let leader = status.current_leader();
        metrics::gauge!("pacsvault_raft_is_leader")
            .set(f64::from(u8::from(leader == Some(status.node))));
        metrics::gauge!("pacsvault_raft_has_leader").set(f64::from(u8::from(leader.is_some())));
        if let Ok(active_shares) = shares::count_active(
            replica.view().as_ref(),
            replica.catalog_time().max(wall_now()),
        ) {
            metrics::gauge!("pacsvault_share_links").set(active_shares as f64);
        }
        // Set the gauge of every node in the layout, which includes removed nodes. A node without a
        // measurement gets 0, so that its gauge does not keep a stale value.
        for member in replica
            .layout()
            .iter()
            .flat_map(|layout| layout.nodes.values())
        {
            let offset_ms = status
                .clocks
                .iter()
                .find(|clock| clock.node == member.id)
                .map_or(0, |clock| clock.ahead_ms);
            metrics::gauge!("pacsvault_clock_offset_seconds", "member" => member.name.to_string())
                .set(offset_ms as f64 / 1_000.0);
        }
    }
    for volume in node.volumes().statuses() {
        update_volume_gauges(&volume);
    }
}

#[allow(
    clippy::cast_precision_loss,
    reason = "gauges are floating point; 53 bits of bytes are 8 PiB"
)]
fn update_volume_gauges(status: &VolumeStatus) {
    // The cardinality of this label is bounded by the number of volumes on one node.
    let label = || status.volume.to_string();
    metrics::gauge!("pacsvault_volume_up", "volume" => label())
        .set(f64::from(u8::from(status.state == VolumeState::Up)));
    metrics::gauge!("pacsvault_volume_shards", "volume" => label()).set(status.shards as f64);
    metrics::gauge!("pacsvault_volume_used_bytes", "volume" => label())
        .set(status.used_bytes as f64);
    metrics::gauge!("pacsvault_volume_free_bytes", "volume" => label())
        .set(status.free_bytes as f64);
    metrics::gauge!("pacsvault_volume_capacity_bytes", "volume" => label())
        .set(status.capacity_bytes as f64);
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::{Digest, LogIndex, NodeId, Term};

    use super::*;

    #[test]
    fn stalled_replica_is_not_ready() {
        let mut status = Status {
            node: NodeId(1),
            leader: Some(NodeId(2)),
            leaderless_for: None,
            term: Term(1),
            last_log: LogIndex(9),
            last_term: Term(1),
            applied: LogIndex(5),
            digest: Digest([0; 32]),
            voters: vec![NodeId(1), NodeId(2)],
            learners: Vec::new(),
            joint: false,
            fatal: None,
            stalled: None,
            missing_up_to: None,
            members: Vec::new(),
            clocks: Vec::new(),
            time_ahead: None,
            clock_jump: None,
            reset_pending: false,
            storage: pacsvault_consensus::StorageStatus::default(),
        };
        assert_eq!(not_ready_reason(&status), None);
        status.stalled = Some(Duration::from_secs(30));
        let reason = not_ready_reason(&status).expect("a stalled replica is not ready");
        assert_eq!(
            reason,
            "this replica has not applied any committed log entries for 30 s"
        );
    }
}
