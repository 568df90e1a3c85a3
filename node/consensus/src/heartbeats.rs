//! Triggers the leader's heartbeats.
//!
//! openraft uses one setting for both the interval and the timeout of heartbeats, and discards a
//! response that arrives later. Shard transfers fill the queue of a slow link, which can raise its
//! round-trip time above the interval. The leader would then lose its lease although every heartbeat
//! is delivered. openraft is therefore configured with the longest timeout that it allows, and this
//! module provides the interval.

use std::sync::Weak;

use openraft::{AsyncRuntime, ServerState, async_runtime::watch::WatchReceiver};
use pacsvault_ports::env::tick;

use crate::local_replica::LocalReplica;

/// Runs until the replica is stopped or dropped.
pub(crate) async fn run<R: AsyncRuntime>(weak_replica: Weak<LocalReplica<R>>) {
    while wait_for_leadership(&weak_replica).await.is_some() {
        let Some(replica) = weak_replica.upgrade() else {
            return;
        };
        replica.net.followers().start_heartbeat_interval();
        if replica.raft.trigger().heartbeat().await.is_err() {
            return;
        }
        let pause = tick(replica.env.as_ref(), replica.options.heartbeat);
        drop(replica);
        pause.await;
    }
}

/// Waits until the replica is the leader. Returns `None` if it is stopped or dropped first.
pub(crate) async fn wait_for_leadership<R: AsyncRuntime>(
    weak_replica: &Weak<LocalReplica<R>>,
) -> Option<()> {
    let mut server_metrics = weak_replica.upgrade()?.raft.server_metrics();
    while server_metrics.borrow_and_update().state != ServerState::Leader {
        server_metrics.changed().await.ok()?;
    }
    Some(())
}
