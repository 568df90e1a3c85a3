//! Serves health checks and Prometheus metrics over plain HTTP.

mod table;

use std::{sync::Arc, time::Duration};

use axum::{Router, extract::State, http::StatusCode, routing::get};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use pacsvault_client::gateway::Readiness;
use pacsvault_net::{budget, http_server};
use pacsvault_ports::task;
use tokio::net::TcpListener;

use crate::{
    gateway::{Gateway, Phase},
    hl7,
};

/// The upper bounds of the buckets of all duration histograms, in seconds.
const DURATION_BUCKETS_SECONDS: [f64; 12] = [
    0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 60.0,
];
/// How often recorded samples are merged into their buckets. Each sample uses eight bytes until
/// then, so memory would grow without bound if the metrics were never scraped.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Installs the global metrics recorder. Must be called inside a Tokio runtime.
///
/// # Errors
///
/// Fails if a recorder is already installed.
pub fn install() -> anyhow::Result<PrometheusHandle> {
    let handle = PrometheusBuilder::new()
        .set_buckets(&DURATION_BUCKETS_SECONDS)?
        .install_recorder()?;
    for &(name, labels, description) in table::METRICS {
        if name.ends_with("_total") {
            metrics::describe_counter!(name, description);
            // Export the counter as 0 from the start, so that the first failure appears as an
            // increase.
            match labels {
                [] => metrics::counter!(name).increment(0),
                ["peer"] => metrics::counter!(name, "peer" => "other").increment(0),
                _ => {}
            }
        } else if name.ends_with("_seconds") {
            metrics::describe_histogram!(name, description);
        } else {
            metrics::describe_gauge!(name, description);
            metrics::gauge!(name).set(0.0);
        }
    }
    for outcome in hl7::Outcome::ALL {
        outcome.counter().increment(0);
    }
    let upkeep_handle = handle.clone();
    tokio::spawn(task::service("metrics", async move {
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            upkeep_handle.run_upkeep();
        }
    }));
    Ok(handle)
}

#[derive(Clone)]
struct MonitoringState {
    gateway: Arc<Gateway>,
    metrics: PrometheusHandle,
}

/// Serves `/metrics`, `/livez`, `/readyz` and `/readyz/store` until the process exits.
pub async fn serve(gateway: Arc<Gateway>, listener: TcpListener, metrics: PrometheusHandle) {
    let routes = Router::new()
        .route(
            "/metrics",
            get(async |State(state): State<MonitoringState>| render(&state)),
        )
        .route("/livez", get(async || "alive\n"))
        .route("/readyz", get(readiness))
        .route("/readyz/store", get(store_readiness))
        .with_state(MonitoringState { gateway, metrics });
    if let Err(error) = http_server::serve(std::future::pending(), listener, None, routes).await {
        tracing::error!(%error, "health and metrics endpoint failed");
    }
}

/// Returns the metrics, after sampling those of readiness and the memory budget.
fn render(state: &MonitoringState) -> String {
    // An alert detects the first rejection only if the counter was exported as 0 before it.
    for ae_title in state.gateway.config().peers.keys() {
        metrics::counter!("pacsvault_gateway_rejected_instances_total", "peer" => ae_title.clone())
            .increment(0);
    }
    let readiness = state.gateway.monitor.readiness();
    metrics::gauge!("pacsvault_gateway_ready").set(f64::from(readiness.is_ready()));
    metrics::gauge!("pacsvault_gateway_can_store").set(f64::from(readiness.store.is_ok()));
    metrics::gauge!("pacsvault_gateway_can_read").set(f64::from(readiness.read.is_ok()));
    let isolation = state.gateway.client.coordinator().isolation().current();
    metrics::gauge!("pacsvault_gateway_isolated").set(f64::from(isolation.is_some()));
    let allotments = budget::allotments();
    metrics::gauge!("pacsvault_gateway_working_memory_limit_bytes")
        .set(allotments.working_bytes as f64);
    metrics::gauge!("pacsvault_gateway_working_memory_bytes").set(budget::reserved_bytes() as f64);
    metrics::gauge!("pacsvault_gateway_requests_in_progress").set(budget::request_count() as f64);
    state.metrics.render()
}

/// Reports the gateway as ready if it is not shutting down and can store or read.
async fn readiness(State(state): State<MonitoringState>) -> (StatusCode, String) {
    report_readiness(&state.gateway, Readiness::is_ready)
}

/// Reports the gateway as ready if it is not shutting down and can store. This lets a load balancer
/// move senders away from an isolated site, whose gateways stay ready for reads.
async fn store_readiness(State(state): State<MonitoringState>) -> (StatusCode, String) {
    report_readiness(&state.gateway, |readiness| readiness.store.is_ok())
}

fn report_readiness(
    gateway: &Gateway,
    is_sufficient: fn(&Readiness) -> bool,
) -> (StatusCode, String) {
    let phase = *gateway.phase.borrow();
    if matches!(phase, Phase::ShutdownDelay | Phase::Draining) {
        return (StatusCode::SERVICE_UNAVAILABLE, "stopping\n".to_owned());
    }
    let readiness = gateway.monitor.readiness();
    if phase == Phase::Starting {
        return (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("waiting for the cluster configuration; {readiness}\n"),
        );
    }
    let status = if is_sufficient(&readiness) {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (status, format!("{readiness}\n"))
}
