//! Sends heartbeats from every node to the leader.
//!
//! **Invariants.** A heartbeat lists all volumes of the node with their current status. A heartbeat that cannot be
//! delivered is not retried, because the next one supersedes it.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    health::report::{Heartbeat, ServedVolume},
    ids::{Incarnation, NodeId, WallMillis},
};
use pacsvault_planner::pace::Pace;
use pacsvault_ports::{
    env::{SharedEnv, tick},
    peer::{Class, ErrorCode, Peer, PeerExt, RequestError, Target, VolumeStatus},
};

use crate::{failure_detector::FailureDetector, forward::target_of, telemetry, worker::Worker};

/// Longest wait for a beat to arrive: a leader that is slower hears the next one.
const BEAT_DEADLINE: Duration = Duration::from_secs(2);

/// Supplies the volume status that a heartbeat carries.
pub trait Served: Send + Sync + 'static {
    /// Returns the current status of every volume.
    fn volumes(&self) -> Vec<VolumeStatus>;
}

/// Sends the heartbeats of this node.
pub(crate) struct HeartbeatSender {
    pub(crate) env: SharedEnv,
    pub(crate) peer: Arc<dyn Peer>,
    pub(crate) replica: Arc<dyn Replica>,
    pub(crate) pace: Pace,
    pub(crate) served: Arc<dyn Served>,
    pub(crate) worker: Arc<Worker>,
    /// Receives the heartbeats while this node is the leader.
    pub(crate) detector: Arc<FailureDetector>,
    /// Receive the heartbeats while this node has no layout.
    pub(crate) seeds: Vec<Target>,
    pub(crate) incarnation: Incarnation,
    /// The time at which this process started.
    pub(crate) began: WallMillis,
}

impl HeartbeatSender {
    /// Sends heartbeats until the node stops. A slow heartbeat does not delay the next one.
    pub(crate) async fn run(self: Arc<Self>) {
        let every = self.pace.heartbeat;
        loop {
            let sender = self.clone();
            let beat = Box::pin(async move {
                if let Err(fault) = sender.send().await {
                    tracing::debug!(code = %fault.code, error = %fault, "cannot send a heartbeat to the leader");
                }
            });
            self.env.spawn(beat);
            tick(self.env.as_ref(), every).await;
        }
    }

    async fn send(&self) -> Result<(), RequestError> {
        let status = self.replica.status();
        let nobody = || RequestError::new(Class::Retry, ErrorCode::NoLeader, "no leader is known");
        let leader = status.leader.ok_or_else(nobody)?;
        let beat = self.build_heartbeat(status.node);
        telemetry::allowed(beat.allowed_bytes_per_s);
        if leader == status.node {
            return self.detector.record_heartbeat(beat);
        }
        let deadline = BEAT_DEADLINE.min(self.pace.suspect_after);
        let tell = async |target: &Target| self.peer.ask(target, Box::new(beat.clone()), deadline).await.map(|_| ());
        if let Some(layout) = self.replica.layout() {
            return tell(&target_of(&layout, leader).ok_or_else(nobody)?).await;
        }
        // This node is still being given the catalog, which may take long; what its volumes hold counts meanwhile.
        let told = join_all(self.seeds.iter().map(tell)).await;
        told.into_iter().find(Result::is_ok).unwrap_or_else(|| Err(nobody()))
    }

    fn build_heartbeat(&self, node: NodeId) -> Heartbeat {
        let volumes = self.served.volumes().into_iter().map(|status| ServedVolume {
            volume: status.volume,
            state: status.state,
            shards: status.shards,
            used_bytes: status.used_bytes,
            free_bytes: status.free_bytes,
            scrub: status.scrub,
        });
        Heartbeat {
            node,
            incarnation: self.incarnation,
            began: self.began,
            volumes: volumes.collect(),
            tasks: u32::try_from(self.worker.tasks()).unwrap_or(u32::MAX),
            allowed_bytes_per_s: self.worker.allowed(),
        }
    }
}
