//! The graceful shutdown of a gateway.
//!
//! A load balancer learns about a shutdown only after it has begun, and keeps sending connections
//! meanwhile. The gateway therefore fails its readiness check first, and closes its listeners only
//! after a delay.

use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    auth_failures,
    gateway::{Gateway, Phase},
};

/// Shuts the gateway down. `endpoints` contains the tasks that serve its listeners.
pub async fn run(gateway: &Gateway, mut endpoints: JoinSet<()>) {
    let settings = gateway.host.shutdown;
    if !settings.delay.is_zero() {
        tracing::info!(
            delay_s = settings.delay.as_secs(),
            "shutdown requested; accepting connections until the delay has passed"
        );
        gateway.phase.send_replace(Phase::ShutdownDelay);
        sleep(settings.delay).await;
    }
    tracing::info!("shutting down; waiting for active associations and requests to finish");
    gateway.phase.send_replace(Phase::Draining);
    let drained = async { while endpoints.join_next().await.is_some() {} };
    let drained = timeout(settings.timeout, drained);
    let (drained, deregistered) =
        futures::future::join(drained, gateway.monitor.deregister()).await;
    if let Err(error) = deregistered {
        tracing::warn!(%error, "cannot deregister; if this gateway does not return, run `pacsvault gateway forget`");
    }
    if drained.is_err() {
        tracing::warn!("graceful shutdown timed out; closing the remaining connections");
    }
    gateway.client.coordinator().flush().await;
    auth_failures::flush(&gateway.client).await;
}
