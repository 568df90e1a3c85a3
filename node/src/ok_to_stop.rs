//! Implements `pacsvault-node --ok-to-stop`, which asks the cluster for permission to stop this
//! node. A Kubernetes preStop hook runs it as a separate process, which uses the node's
//! certificate.

use std::time::Duration;

use anyhow::Context;
use pacsvault_ports::peer::Target;
use pacsvault_transport::TonicPeer;

use crate::{config::Config, credentials};

/// Waits until the cluster grants this node permission to stop.
///
/// # Errors
///
/// Returns the reason if permission is not granted within `timeout`. The caller must then decide
/// whether to stop the node without a disruption lease.
pub async fn wait_for_permission(config: &Config, timeout: Duration) -> anyhow::Result<()> {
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
    let result = pacsvault_transport::wait_until_safe_to_stop(
        &peer,
        &members,
        &config.name,
        timeout,
        log_wait,
    )
    .await;
    result.with_context(|| {
        format!(
            "cannot confirm that it is safe to stop this node (waited {} s)",
            timeout.as_secs()
        )
    })
}
