//! Receives heartbeats on the leader and proposes the resulting changes of node and volume state.
//!
//! **Invariants.** A heartbeat is accepted only from the current incarnation of a member. The detector does not read
//! the catalog, so it never waits for repair planning. It does nothing on a node that is not the leader.

use std::{sync::Arc, time::Duration};

use pacsvault_consensus::Replica;
use pacsvault_model::health::report::Heartbeat;
use pacsvault_planner::pace::Pace;
use pacsvault_ports::{
    env::{SharedEnv, tick},
    peer::{Class, ErrorCode, RequestError},
};

use crate::{forward::not_leader, leadership::Leadership};

/// Tracks which nodes and volumes are available.
pub struct FailureDetector {
    env: SharedEnv,
    replica: Arc<dyn Replica>,
    pace: Pace,
    leadership: Arc<Leadership>,
}

impl FailureDetector {
    pub(crate) fn new(env: SharedEnv, replica: Arc<dyn Replica>, pace: Pace, leadership: Arc<Leadership>) -> Self {
        Self { env, replica, pace, leadership }
    }

    /// Records a heartbeat.
    ///
    /// # Errors
    /// This node is not the leader, or the sender is registered with a different incarnation.
    pub fn record_heartbeat(&self, beat: Heartbeat) -> Result<(), RequestError> {
        let unknown = |text: String| Err(RequestError::new(Class::Reject, ErrorCode::NotMember, text));
        if let Some(node) = self.replica.layout().and_then(|layout| layout.nodes.get(&beat.node).cloned())
            && node.incarnation != beat.incarnation
        {
            return unknown(format!(
                "heartbeat rejected: node {} ({}) is registered with a different data directory",
                node.id, node.name
            ));
        }
        let now = self.env.now().0;
        let heard = self.leadership.with_state(|leader| leader.liveness.heard(now, &beat));
        heard.ok_or_else(not_leader)
    }

    /// Evaluates the heartbeats until the node stops.
    pub(crate) async fn run(&self) {
        let half = self.pace.heartbeat / 2;
        loop {
            let now = self.env.now().0;
            let layout = self.replica.layout();
            let asked = layout.as_ref().and_then(|layout| {
                self.leadership
                    .with_state(|leader| (leader.liveness.tick(now, layout), leader.liveness.next_wakeup(now, layout)))
            });
            let pause = match asked {
                Some((commands, wakeup)) => {
                    self.leadership.propose(commands);
                    self.env.sleep(wakeup.saturating_sub(now).clamp(Duration::from_millis(5), half))
                }
                None => tick(self.env.as_ref(), half),
            };
            pause.await;
        }
    }
}
