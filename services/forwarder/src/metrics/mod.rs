//! Serves the status of the routes in the Prometheus text format.

mod table;

use std::sync::Arc;

use axum::{Router, extract, http::StatusCode, routing::get};
use pacsvault_runtime::wall_now;
use tokio::{net::TcpListener, sync::Mutex, task::spawn_blocking};

use self::table::METRICS;
use crate::{Config, Error, RouteStatus, State};

struct Exporter {
    state: State,
    routes: Vec<String>,
}

/// Serves `/metrics` if the configuration has an address for it.
pub(crate) async fn serve(config: &Config) -> Result<(), Error> {
    let Some(address) = config.ops_listen else {
        return Ok(());
    };
    let listen_error = |source| Error::Listen { address, source };
    let listener = TcpListener::bind(address).await.map_err(listen_error)?;
    let bound_address = listener.local_addr().map_err(listen_error)?;
    tracing::info!("serving metrics at http://{bound_address}/metrics");
    let exporter = Exporter {
        state: State::open(&config.state_dir)?,
        routes: config.route_names(),
    };
    let router = Router::new()
        .route("/metrics", get(scrape))
        .with_state(Arc::new(Mutex::new(exporter)));
    axum::serve(listener, router).await.map_err(listen_error)
}

async fn scrape(exporter: extract::State<Arc<Mutex<Exporter>>>) -> (StatusCode, String) {
    let exporter = exporter.0.lock_owned().await;
    match spawn_blocking(move || exporter.render()).await {
        Ok(Ok(text)) => (StatusCode::OK, text),
        Ok(Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}

impl Exporter {
    fn render(&self) -> Result<String, Error> {
        let mut families = METRICS.map(|(name, help)| {
            let kind = if name.ends_with("_total") {
                "counter"
            } else {
                "gauge"
            };
            format!("# HELP {name} {help}\n# TYPE {name} {kind}\n")
        });
        for route in &self.routes {
            let status = self.state.status(route, wall_now())?;
            for (index, value) in values(&status).iter().enumerate() {
                let (name, _) = METRICS[index];
                families[index] += &format!("{name}{{route=\"{route}\"}} {value}\n");
            }
        }
        Ok(families.concat())
    }
}

/// Returns the values in the order of [`METRICS`].
fn values(status: &RouteStatus) -> [u64; METRICS.len()] {
    [
        status.lag_s,
        status.queued_count,
        status.failing_count,
        status.delivered_count,
        status.skipped_count,
        status.failed_attempt_count,
    ]
}
