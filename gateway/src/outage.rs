//! Keeps the evidence of a leader outage current while the gateway is not ready.
//!
//! A request on its own waits several seconds before it checks whether the cluster has a leader. If
//! the heartbeats already show that there is none, this module makes that check continuously, so
//! that the first request to an idle gateway also fails promptly.

use std::{sync::Arc, time::Duration};

use pacsvault_ports::peer::ErrorCode;

use crate::gateway::Gateway;

/// The pause between checks. It is much shorter than the time for which their result is used.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Surveys the nodes whenever the gateway cannot read because there is no leader. Never returns.
pub async fn watch(gateway: Arc<Gateway>) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let reads = gateway.monitor.readiness().read;
        let lacks_leader = reads.is_err_and(|error| error.code == ErrorCode::NoLeader);
        let leader_watch = gateway.client.coordinator().leader_watch();
        // A confirmed outage is checked again until a survey finds that it has ended.
        if lacks_leader || leader_watch.recent_outage().is_some() {
            leader_watch.investigate().await;
        }
    }
}
