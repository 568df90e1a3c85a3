//! `pacsvault-node --ok-to-stop`: what a preStop hook runs beside the node, with the node's own certificate.

use std::time::Duration;

use anyhow::Context;
use pacsvault_ports::peer::Target;
use pacsvault_transport::TonicPeer;

use crate::{config::Config, credentials};

/// Returns when the cluster lets this node go.
///
/// # Errors
/// It did not within `wait`: the reason. Whoever stops nodes then decides alone; nothing is held.
pub async fn ask(config: &Config, wait: Duration) -> anyhow::Result<()> {
    let peer = TonicPeer::dialling_from(config.source, credentials::load(config)?);
    // The node itself first: it knows who leads. Should it hang, the others do.
    let own = Target { address: config.advertise.clone(), name: Some(config.name.clone()) };
    let others = config.join.iter().filter(|seed| seed.address != config.advertise).cloned();
    let members: Vec<Target> = std::iter::once(own).chain(others).collect();
    let told = |why: &str| tracing::info!(reason = why, "waiting until it is safe to stop this node");
    let leave = pacsvault_transport::may_stop(&peer, &members, &config.name, wait, told).await;
    leave.with_context(|| format!("cannot confirm that it is safe to stop this node (waited {} s)", wait.as_secs()))
}
