//! The operations port: health for orchestrators, metrics for Prometheus, the [`console`] for people. Plain HTTP, meant for a management network;
//! nothing about patients is on it.
//!
//! - `/livez`: this process can go on. Only one that hangs does not answer, and only one whose replica stopped for good says no.
//! - `/startupz`: its volumes are open, and the gRPC port answers.
//! - `/readyz`: clients should come here: it is a member, hears a leader, has the layout and a valid certificate, and is not stopping.
//! - `/metrics`: Prometheus text format.
//! - `/`: the console.
//!
//! [`console`]: crate::console
//!
//! **Invariants.** The port answers before the volumes are opened, which takes minutes for many millions of shards. No probe asks
//! another node anything: one that is broken makes nobody else unready.

use std::{
    net::SocketAddr,
    sync::{
        Arc, PoisonError, RwLock,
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
use pacsvault_model::{ids::Span, layout::VolumeState};
use pacsvault_ports::peer::VolumeStatus;
use pacsvault_runtime::wall_now;
use pacsvault_service::Node;
use pacsvault_transport::server::Counters;
use tokio::sync::Semaphore;

/// Connections at once: probes and a few collectors of metrics. Each takes a file descriptor from the disks.
const CONNECTIONS_MAX: usize = 256;
/// How long one may last, whatever it does: whoever opens connections and is silent does not keep the others out.
const CONNECTION_LASTS: Duration = Duration::from_secs(10);
/// Pause when the system gives no connection.
const ACCEPT_AGAIN: Duration = Duration::from_millis(20);

use crate::{
    console::{CameFrom, Console},
    room::Room,
    trust::Trust,
    warnings::Teller,
};

/// What the handlers see.
#[derive(Clone)]
pub struct Ops {
    /// The node.
    pub node: Arc<Node>,
    /// The recorder of this process.
    pub metrics: PrometheusHandle,
    /// What happens on the gRPC port.
    pub connections: Arc<Counters>,
    /// Who tells this node's warnings.
    pub warnings: Arc<Teller>,
    /// Its certificates.
    pub trust: Arc<Trust>,
    /// The disk of its data directory.
    pub room: Arc<Room>,
    /// For people.
    pub console: Arc<Console>,
    /// Set once the node was told to stop.
    pub stopping: Arc<AtomicBool>,
}

/// The operations port, of a node that is still to come or is there.
#[derive(Clone)]
pub struct Port {
    routes: Arc<RwLock<Router>>,
}

impl Port {
    /// What is told while the volumes are being opened.
    pub fn starting(metrics: PrometheusHandle) -> Self {
        let opening = || async { (StatusCode::SERVICE_UNAVAILABLE, "opening volumes\n") };
        let routes = Router::new()
            .route("/livez", get(|| async { "alive, opening volumes\n" }))
            .route("/startupz", get(opening))
            .route("/readyz", get(opening))
            .route("/metrics", get(|| async move { metrics.render() }));
        Self { routes: Arc::new(RwLock::new(routes)) }
    }

    /// From now on the node itself is told of.
    pub fn started(&self, ops: Ops) {
        let console = ops.console.clone();
        tokio::spawn(console.clone().watch());
        let routes = Router::new()
            .route("/livez", get(live))
            .route("/startupz", get(|| async { "started\n" }))
            .route("/readyz", get(ready))
            .route("/metrics", get(metrics))
            .with_state(ops)
            .merge(console.routes());
        *self.routes.write().unwrap_or_else(PoisonError::into_inner) = routes;
    }

    /// Serves until the process ends.
    ///
    /// # Errors
    /// The address cannot be listened on.
    pub async fn serve(self, listen: SocketAddr) -> anyhow::Result<()> {
        let listener = tokio::net::TcpListener::bind(listen)
            .await
            .map_err(|error| anyhow::anyhow!("cannot listen on ops_listen {listen}: {error}"))?;
        let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let Ok((socket, from)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_AGAIN).await;
                continue;
            };
            let Ok(place) = places.clone().try_acquire_owned() else { continue };
            let routes = self.routes.clone();
            let answer = service_fn(move |mut request: Request<Incoming>| {
                request.extensions_mut().insert(CameFrom(from));
                let present = routes.read().unwrap_or_else(PoisonError::into_inner).clone();
                TowerToHyperService::new(present).call(request)
            });
            let connection = http1::Builder::new().serve_connection(TokioIo::new(socket), answer);
            tokio::spawn(async move {
                // Whoever breaks off, or takes too long, asks again.
                let _ = tokio::time::timeout(CONNECTION_LASTS, connection).await;
                drop(place);
            });
        }
    }
}

async fn live(State(ops): State<Ops>) -> (StatusCode, String) {
    match ops.node.replica().and_then(|replica| replica.status().fatal) {
        None => (StatusCode::OK, "alive\n".to_owned()),
        Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("the replica stopped: {why}\n")),
    }
}

async fn ready(State(ops): State<Ops>) -> (StatusCode, String) {
    if ops.stopping.load(Ordering::Relaxed) {
        return (StatusCode::SERVICE_UNAVAILABLE, "shutting down\n".to_owned());
    }
    if ops.trust.ended() {
        return (StatusCode::SERVICE_UNAVAILABLE, "the node certificate has expired\n".to_owned());
    }
    let Some(replica) = ops.node.replica() else {
        let why = if ops.node.is_member() {
            "starting: opening the Raft log and the catalog"
        } else {
            "not a member of a cluster yet"
        };
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"));
    };
    let status = replica.status();
    if let Some(why) = unready(&status) {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"));
    }
    if replica.layout().is_none() {
        return (StatusCode::SERVICE_UNAVAILABLE, "waiting to receive the catalog\n".to_owned());
    }
    (StatusCode::OK, "ready\n".to_owned())
}

/// Why a replica cannot serve what must be fresh; `None` when it can.
fn unready(status: &Status) -> Option<String> {
    if let Some(upto) = status.lost_upto {
        return Some(format!(
            "this replica was rolled back and is missing log entries up to index {upto}; the leader will add it again"
        ));
    }
    if let Some(stalled) = status.stalled {
        return Some(format!("this replica has not applied any committed log entries for {} s", stalled.as_secs()));
    }
    let silent = Span(u64::try_from(status.leaderless?.as_millis()).unwrap_or(u64::MAX));
    Some(match status.leader == Some(status.node) {
        true => format!("no leader: this node has had no response from a majority of voters for {silent}"),
        false => format!(
            "no leader: this node has had no contact with a leader for {silent}; a majority of voters may be down"
        ),
    })
}

async fn metrics(State(ops): State<Ops>) -> String {
    observe(&ops.node);
    crate::telemetry::protection::observe(&ops.node);
    ops.warnings.tell(&ops.node.warnings());
    ops.trust.observe();
    ops.room.observe();
    let counts = ops.connections.counts();
    metrics::counter!("pacsvault_connections_accepted_total").absolute(counts.accepted);
    metrics::counter!("pacsvault_connections_rejected_total").absolute(counts.refused);
    metrics::counter!("pacsvault_tls_handshake_failures_total").absolute(counts.handshakes_failed);
    metrics::counter!("pacsvault_connection_errors_total").absolute(counts.broken);
    ops.metrics.run_upkeep();
    ops.metrics.render()
}

/// Sets the gauges that are states rather than events.
#[allow(clippy::cast_precision_loss, reason = "gauges are floating point; 53 bits of bytes are 8 PiB")]
fn observe(node: &Node) {
    if let Some(replica) = node.replica() {
        let status = replica.status();
        metrics::gauge!("pacsvault_raft_term").set(status.term.0 as f64);
        metrics::gauge!("pacsvault_raft_last_log_index").set(status.last_log.0 as f64);
        metrics::gauge!("pacsvault_raft_applied_index").set(status.applied.0 as f64);
        let leader = status.present_leader();
        metrics::gauge!("pacsvault_raft_is_leader").set(f64::from(u8::from(leader == Some(status.node))));
        metrics::gauge!("pacsvault_raft_has_leader").set(f64::from(u8::from(leader.is_some())));
        if let Ok(shares) = shares::count(replica.view().as_ref(), replica.catalog_time().max(wall_now())) {
            metrics::gauge!("pacsvault_share_links").set(shares as f64);
        }
        // Removed nodes stay in the layout, so that no label keeps what was known of it once.
        for member in replica.layout().iter().flat_map(|layout| layout.nodes.values()) {
            let offset = status.clocks.iter().find(|one| one.node == member.id).map_or(0, |one| one.ahead_ms);
            metrics::gauge!("pacsvault_clock_offset_seconds", "member" => member.name.to_string())
                .set(offset as f64 / 1_000.0);
        }
    }
    for volume in node.volumes().statuses() {
        observe_volume(&volume);
    }
}

#[allow(clippy::cast_precision_loss, reason = "gauges are floating point; 53 bits of bytes are 8 PiB")]
fn observe_volume(status: &VolumeStatus) {
    // The volume label is bounded by the volumes of one node.
    let label = || status.volume.to_string();
    metrics::gauge!("pacsvault_volume_up", "volume" => label())
        .set(f64::from(u8::from(status.state == VolumeState::Up)));
    metrics::gauge!("pacsvault_volume_shards", "volume" => label()).set(status.shards as f64);
    metrics::gauge!("pacsvault_volume_used_bytes", "volume" => label()).set(status.used_bytes as f64);
    metrics::gauge!("pacsvault_volume_free_bytes", "volume" => label()).set(status.free_bytes as f64);
    metrics::gauge!("pacsvault_volume_capacity_bytes", "volume" => label()).set(status.capacity_bytes as f64);
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::{Digest, LogIndex, NodeId, Term};

    use super::*;

    #[test]
    fn a_replica_that_does_not_apply_what_is_committed_is_not_ready() {
        let mut status = Status {
            node: NodeId(1),
            leader: Some(NodeId(2)),
            leaderless: None,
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
            lost_upto: None,
            members: Vec::new(),
            clocks: Vec::new(),
            time_ahead: None,
            reset_pending: false,
        };
        assert_eq!(unready(&status), None);
        status.stalled = Some(Duration::from_secs(30));
        let why = unready(&status).expect("not ready");
        assert_eq!(why, "this replica has not applied any committed log entries for 30 s");
    }
}
