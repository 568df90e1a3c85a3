//! Implements `pacsvault-node --ok-to-stop`, which asks the cluster for permission to stop this
//! node. A Kubernetes preStop hook runs it as a separate process, which uses the node's
//! certificate.

use std::time::{Duration, Instant};

use anyhow::Context;
use pacsvault_model::health::report::StopRequest;
use pacsvault_ports::peer::{ErrorCode, Target};
use pacsvault_transport::{TonicPeer, wait_until_safe_to_stop};

use crate::{config::Config, credentials};

/// The delay after a request that accepted an outage was denied for another reason.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until the cluster grants this node permission to stop.
///
/// With `allow_unavoidable_outage`, an interruption of writes is accepted if waiting cannot prevent
/// it. A stop hook cannot cancel the stop, so failing would only stop the node without a lease.
///
/// # Errors
///
/// Returns the reason if permission is not granted within `timeout`. The caller must then decide
/// whether to stop the node without a disruption lease.
pub async fn wait_for_permission(
    config: &Config,
    timeout: Duration,
    allow_unavoidable_outage: bool,
) -> anyhow::Result<()> {
    let peer = TonicPeer::with_source(config.source_address, credentials::load(config)?);
    // Try this node first, because it knows the leader. Fall back to the other nodes if it does not
    // respond.
    let local_target = Target {
        address: config.advertise.clone(),
        name: Some(config.name.clone()),
    };
    let others = config
        .join
        .iter()
        .filter(|seed| seed.address != config.advertise)
        .cloned();
    let members: Vec<Target> = std::iter::once(local_target).chain(others).collect();
    let log_wait = |reason: &str| {
        tracing::info!(
            reason = reason,
            "waiting until it is safe to stop this node"
        )
    };
    let started_at = Instant::now();
    let strict = StopRequest::new(config.name.clone());
    let lenient = StopRequest {
        allow_write_outage: true,
        ..strict.clone()
    };
    let result = loop {
        let remaining = timeout.saturating_sub(started_at.elapsed());
        match wait_until_safe_to_stop(&peer, &members, &strict, remaining, log_wait).await {
            Err(error) if allow_unavoidable_outage && error.code == ErrorCode::WriteOutage => {
                tracing::warn!(code = %error.code, %error, "writes will be rejected while this node is down");
            }
            result => break result,
        }
        // This request does not wait, because an avoidable outage could arise in the meantime.
        let result =
            wait_until_safe_to_stop(&peer, &members, &lenient, Duration::ZERO, log_wait).await;
        if result.is_ok() || started_at.elapsed() >= timeout {
            break result;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    result.with_context(|| {
        format!(
            "cannot confirm that it is safe to stop this node (waited {} s)",
            started_at.elapsed().as_secs()
        )
    })
}
