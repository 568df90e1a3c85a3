//! Sends heartbeats from every node to the leader.
//!
//! # Invariants
//!
//! - A heartbeat lists all volumes of the node with their current status.
//! - A heartbeat that cannot be delivered is not retried, because the next one supersedes it.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    health::report::{Heartbeat, ServedVolume},
    ids::{Incarnation, NodeId, VolumeId, WallMillis},
};
use pacsvault_ports::{
    env::{SharedEnv, tick},
    peer::{Class, ErrorCode, Peer, PeerExt, RequestError, Target, VolumeStatus},
};

use crate::{failure_detector::FailureDetector, forward::node_target, worker::Worker};

/// The time limit for delivering one heartbeat. A heartbeat that takes longer is abandoned, and the
/// next one supersedes it.
const HEARTBEAT_DEADLINE: Duration = Duration::from_secs(2);

/// Supplies the volume status that a heartbeat carries.
pub trait VolumeStatusSource: Send + Sync + 'static {
    /// Returns the current status of every volume.
    fn volumes(&self) -> Vec<VolumeStatus>;
    /// Returns whether I/O on `volume` has stalled.
    fn is_stalled(&self, volume: VolumeId) -> bool;
}

/// Sends the heartbeats of this node.
pub(crate) struct HeartbeatSender {
    pub(crate) env: SharedEnv,
    pub(crate) peer: Arc<dyn Peer>,
    pub(crate) replica: Arc<dyn Replica>,
    pub(crate) volume_status: Arc<dyn VolumeStatusSource>,
    pub(crate) worker: Arc<Worker>,
    /// Receives the heartbeats while this node is the leader.
    pub(crate) detector: Arc<FailureDetector>,
    /// The nodes to which heartbeats are sent while this node has no layout.
    pub(crate) seeds: Vec<Target>,
    pub(crate) incarnation: Incarnation,
    /// The time at which this process started.
    pub(crate) started_at: WallMillis,
}

impl HeartbeatSender {
    /// Sends heartbeats until the node stops. A slow heartbeat does not delay the next one.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let sender = self.clone();
            let heartbeat = Box::pin(async move {
                if let Err(error) = sender.send().await {
                    tracing::debug!(code = %error.code, error = %error, "cannot send a heartbeat to the leader");
                }
            });
            self.env.spawn(heartbeat);
            let interval = self.replica.config().healing.heartbeat_interval;
            tick(self.env.as_ref(), interval).await;
        }
    }

    async fn send(&self) -> Result<(), RequestError> {
        let status = self.replica.status();
        let no_leader =
            || RequestError::new(Class::Retry, ErrorCode::NoLeader, "no leader is known");
        let leader = status.leader.ok_or_else(no_leader)?;
        let heartbeat = self.build_heartbeat(status.node);
        if leader == status.node {
            return self.detector.record_heartbeat(heartbeat);
        }
        let deadline = HEARTBEAT_DEADLINE.min(self.replica.config().healing.suspect_after);
        let send_to = async |target: &Target| {
            self.peer
                .invoke(target, Box::new(heartbeat.clone()), deadline)
                .await
                .map(|_| ())
        };
        if let Some(layout) = self.replica.layout() {
            return send_to(&node_target(&layout, leader).ok_or_else(no_leader)?).await;
        }
        // This node is still receiving the catalog, which can take a long time. It sends heartbeats
        // to the seed nodes in the meantime, so that its shards are considered available.
        let results = join_all(self.seeds.iter().map(send_to)).await;
        results
            .into_iter()
            .find(Result::is_ok)
            .unwrap_or_else(|| Err(no_leader()))
    }

    fn build_heartbeat(&self, node: NodeId) -> Heartbeat {
        let volumes = self
            .volume_status
            .volumes()
            .into_iter()
            .map(|status| ServedVolume {
                volume: status.volume,
                state: status.state,
                shards: status.shards,
                used_bytes: status.used_bytes,
                free_bytes: status.free_bytes,
                limits: status.limits,
                scrub: status.scrub,
                stalled: self.volume_status.is_stalled(status.volume),
            });
        Heartbeat {
            node,
            incarnation: self.incarnation,
            process_started_at: self.started_at,
            volumes: volumes.collect(),
            tasks: u32::try_from(self.worker.task_count()).unwrap_or(u32::MAX),
        }
    }
}
