//! Receives heartbeats on the leader and proposes the resulting changes of node and volume state.
//!
//! # Invariants
//!
//! - A heartbeat from a member is rejected unless it names the member's current incarnation.
//! - The detector reads no stripes from the catalog, so it never waits for repair planning.
//! - The detector does nothing on a node that is not the leader.

use std::{sync::Arc, time::Duration};

use pacsvault_consensus::Replica;
use pacsvault_model::health::report::Heartbeat;
use pacsvault_ports::{
    env::{SharedEnv, tick},
    peer::{Class, ErrorCode, RequestError},
};

use crate::{forward::not_leader, leadership::Leadership};

/// Tracks which nodes and volumes are available.
pub struct FailureDetector {
    env: SharedEnv,
    replica: Arc<dyn Replica>,
    leadership: Arc<Leadership>,
}

impl FailureDetector {
    pub(crate) fn new(
        env: SharedEnv,
        replica: Arc<dyn Replica>,
        leadership: Arc<Leadership>,
    ) -> Self {
        Self {
            env,
            replica,
            leadership,
        }
    }

    /// Records a heartbeat.
    ///
    /// # Errors
    ///
    /// Fails if this node is not the leader, or if the sender is registered with a different
    /// incarnation.
    pub fn record_heartbeat(&self, heartbeat: Heartbeat) -> Result<(), RequestError> {
        let reject = |message: String| {
            Err(RequestError::new(
                Class::Reject,
                ErrorCode::NotMember,
                message,
            ))
        };
        if let Some(node) = self
            .replica
            .layout()
            .and_then(|layout| layout.nodes.get(&heartbeat.node).cloned())
            && node.incarnation != heartbeat.incarnation
        {
            return reject(format!(
                "heartbeat rejected: node {} is registered with a different data directory",
                node.name
            ));
        }
        let now = self.env.now().0;
        let recorded = self
            .leadership
            .with_state(|leader| leader.liveness.record_heartbeat(now, &heartbeat));
        recorded.ok_or_else(not_leader)
    }

    /// Evaluates the heartbeats until the node stops.
    pub(crate) async fn run(&self) {
        loop {
            let config = self.replica.config();
            let poll_interval = config.healing.heartbeat_interval / 2;
            let now = self.env.now().0;
            let layout = self.replica.layout();
            let evaluation = layout.as_ref().and_then(|layout| {
                self.leadership.with_state(|leader| {
                    leader.liveness.set_config(config.healing.clone());
                    (
                        leader.liveness.tick(now, layout),
                        leader.liveness.next_wakeup(now, layout),
                    )
                })
            });
            let pause = match evaluation {
                Some((commands, wakeup)) => {
                    self.leadership.propose(commands);
                    self.env.sleep(
                        wakeup
                            .saturating_sub(now)
                            .clamp(Duration::from_millis(5), poll_interval),
                    )
                }
                None => tick(self.env.as_ref(), poll_interval),
            };
            pause.await;
        }
    }
}
