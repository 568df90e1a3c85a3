//! Serves health checks and Prometheus metrics over plain HTTP.

mod table;

use std::{sync::Arc, time::Duration};

use axum::{Router, extract::State, http::StatusCode, routing::get};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;

use crate::gateway::Gateway;

/// Upper bounds of the buckets of all durations, in seconds.
const BUCKETS: [f64; 12] = [0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 60.0];
/// How often single durations are put into their buckets. Until then each takes eight bytes, also when nobody ever asks.
const UPKEEP_EVERY: Duration = Duration::from_secs(5);

/// Begins to measure. Must be called inside a tokio runtime.
///
/// # Errors
/// Something measures already.
pub fn install() -> anyhow::Result<PrometheusHandle> {
    let handle = PrometheusBuilder::new().set_buckets(&BUCKETS)?.install_recorder()?;
    for &(name, labels, meaning) in table::METRICS {
        if name.ends_with("_total") {
            metrics::describe_counter!(name, meaning);
            // From 0 on: a first failure must show as an increase.
            match labels {
                [] => metrics::counter!(name).increment(0),
                ["peer"] => metrics::counter!(name, "peer" => "other").increment(0),
                _ => {}
            }
        } else if name.ends_with("_seconds") {
            metrics::describe_histogram!(name, meaning);
        } else {
            metrics::describe_gauge!(name, meaning);
            metrics::gauge!(name).set(0.0);
        }
    }
    let kept = handle.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(UPKEEP_EVERY).await;
            kept.run_upkeep();
        }
    });
    Ok(handle)
}

#[derive(Clone)]
struct Shared {
    gateway: Arc<Gateway>,
    metrics: PrometheusHandle,
}

/// Serves for as long as the process runs.
pub async fn serve(gateway: Arc<Gateway>, listener: TcpListener, metrics: PrometheusHandle) {
    let routes = Router::new()
        .route("/metrics", get(async |State(shared): State<Shared>| shared.metrics.render()))
        .route("/livez", get(async || "alive\n"))
        .route("/readyz", get(ready))
        .with_state(Shared { gateway, metrics });
    if let Err(error) = axum::serve(listener, routes).await {
        tracing::error!(%error, "health and metrics endpoint failed");
    }
}

/// Ready to take images: the vault answers, and the gateway is not about to stop.
async fn ready(State(shared): State<Shared>) -> (StatusCode, String) {
    if *shared.gateway.stopping.borrow() {
        return (StatusCode::SERVICE_UNAVAILABLE, "stopping\n".to_owned());
    }
    match shared.gateway.client.layout().await {
        Ok(_) => (StatusCode::OK, "ready\n".to_owned()),
        Err(fault) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: cannot reach the cluster: {fault}\n")),
    }
}
