//! Health and metrics over plain HTTP, for whoever watches the gateway.

use std::sync::Arc;

use axum::{Router, extract::State, http::StatusCode, routing::get};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;

use crate::gateway::Gateway;

/// What is counted for each peer, with its meaning.
const OF_PEERS: [(&str, &str); 5] = [
    ("pacsvault_gateway_stored_total", "Images that were stored."),
    ("pacsvault_gateway_stored_bytes_total", "Their bytes."),
    ("pacsvault_gateway_refused_images_total", "Images that were not stored; the log says why."),
    ("pacsvault_gateway_flawed_images_total", "Images stored as they came though something is wrong with them."),
    ("pacsvault_gateway_sent_total", "Images that were sent, or tried to be, by who asked for it."),
];
/// What is measured of all, with its meaning.
const METRICS: [(&str, &str); 5] = [
    ("pacsvault_gateway_associations", "Associations that are open."),
    ("pacsvault_gateway_refused_associations_total", "Associations that were refused."),
    ("pacsvault_gateway_changed_instances_total", "Images that came again with other content under the same UID."),
    ("pacsvault_gateway_mixed_studies_total", "Studies in which images of two patients were found."),
    ("pacsvault_gateway_late_reports_total", "Reports of storage commitment that were not taken at once."),
];
const STORE_SECONDS: &str = "pacsvault_gateway_store_seconds";

/// Begins to measure.
///
/// # Errors
/// Something measures already.
pub fn install() -> anyhow::Result<PrometheusHandle> {
    let buckets = [0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 60.0];
    let builder = PrometheusBuilder::new().set_buckets_for_metric(Matcher::Full(STORE_SECONDS.to_owned()), &buckets)?;
    let handle = builder.install_recorder()?;
    for (name, meaning) in OF_PEERS {
        metrics::describe_counter!(name, meaning);
        metrics::counter!(name, "peer" => "other").increment(0);
    }
    for (name, meaning) in METRICS {
        if name.ends_with("_total") {
            metrics::describe_counter!(name, meaning);
            metrics::counter!(name).increment(0);
        } else {
            metrics::describe_gauge!(name, meaning);
            metrics::gauge!(name).set(0.0);
        }
    }
    metrics::describe_histogram!(STORE_SECONDS, "From the first byte of an image to its receipt.");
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
        tracing::error!(%error, "the operations port is closed");
    }
}

/// Ready to take images: the vault answers, and the gateway is not about to stop.
async fn ready(State(shared): State<Shared>) -> (StatusCode, String) {
    if *shared.gateway.stopping.borrow() {
        return (StatusCode::SERVICE_UNAVAILABLE, "stopping\n".to_owned());
    }
    match shared.gateway.client.layout().await {
        Ok(_) => (StatusCode::OK, "ready\n".to_owned()),
        Err(fault) => (StatusCode::SERVICE_UNAVAILABLE, format!("the vault does not answer: {fault}\n")),
    }
}
