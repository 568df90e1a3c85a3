//! The checks that determine whether a node is isolated.
//!
//! Heartbeats do not show that a quorum exists, because a leader that is cut off keeps sending them
//! to the nodes of its own site. Only a linearizable read does. Such a read also fails during an
//! election or on a lagging replica, so a node becomes isolated only if it then cannot reach a
//! majority of the voters.

use std::time::Duration;

use futures::future::join_all;
use pacsvault_consensus::Status;
use pacsvault_model::{layout::Layout, wire::v1};
use pacsvault_ports::peer::{Peer, PeerExt, Target};

/// The interval between linearizable reads if the loss of the site's link would stop the heartbeats.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between linearizable reads on a follower in the leader's site.
const CONFIRM_INTERVAL_NEAR_LEADER: Duration = Duration::from_millis(1_500);
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the age of the last contact at which the node must confirm its replica again.
pub fn confirm_interval(status: &Status, layout: &Layout) -> Duration {
    let site = |id| layout.nodes.get(&id).map(|node| &node.site);
    match status.current_leader() {
        None => Duration::ZERO,
        Some(leader) if leader != status.node && site(leader) == site(status.node) => {
            CONFIRM_INTERVAL_NEAR_LEADER
        }
        Some(_) => CONFIRM_INTERVAL,
    }
}

/// Returns whether a majority of the voters responds.
pub async fn reaches_quorum(peer: &dyn Peer, status: &Status, layout: &Layout) -> bool {
    let mut pings = Vec::new();
    for id in &status.voters {
        if let Some(voter) = layout.nodes.get(id) {
            let target = Target {
                address: voter.address.clone(),
                name: Some(voter.name.clone()),
            };
            pings.push(async move {
                match peer
                    .invoke(&target, v1::PingRequest::default(), PING_TIMEOUT)
                    .await
                {
                    Ok(_) => true,
                    Err(error) => !error.is_connection_failure(),
                }
            });
        }
    }
    let responses = join_all(pings).await;
    responses.into_iter().filter(|responded| *responded).count() * 2 > status.voters.len()
}

/// Returns the reason why a replica must not serve stale reads, if there is one.
pub fn replica_defect(status: &Status) -> Option<&'static str> {
    if status.fatal.is_some() || status.storage.corruption.is_some() {
        Some("its catalog replica is corrupt or has stopped")
    } else if status.missing_up_to.is_some() || status.storage.is_replacement {
        Some("its catalog replica was rolled back or is being replaced")
    } else if status.storage.stalled_for.is_some() {
        Some("I/O in its data_dir is stalled")
    } else {
        None
    }
}
