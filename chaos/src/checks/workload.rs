//! The state that the clients and checks of one simulation run share: the model, statistics and
//! violations.
//!
//! The model receives only the results that clients received. An operation that was abandoned or
//! had an unknown outcome stays unresolved.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use pacsvault_model::layout::{NodeState, VolumeState};
use parking_lot::{Mutex, MutexGuard};

use super::model::{Model, SessionId};
use crate::cluster::Cluster;

/// Maximum age of a coordinator's view of the cluster. A coordinator caches the layout for two
/// seconds, and suspected failures for a shorter time.
const COORDINATOR_STALENESS_MAX: Duration = Duration::from_secs(3);

/// The statistics of one run.
#[derive(Debug, Clone, Copy, Default)]
pub struct RunStats {
    /// Acknowledged writes.
    pub acked: u64,
    /// Writes that were rejected.
    pub rejected: u64,
    /// Writes with an unknown outcome.
    pub unknown: u64,
    /// Reads that returned bytes.
    pub reads: u64,
    /// Reads that found nothing.
    pub misses: u64,
    pub lists: u64,
    pub deletes: u64,
    /// The longest time from the end of the faults until full redundancy was verified.
    pub healing_millis: u64,
}

/// The state that all clients of a run share.
pub struct Workload {
    pub cluster: Arc<Cluster>,
    state: Mutex<(Model, RunStats)>,
    next_session: Mutex<SessionId>,
    /// The time at which every replica first listed all nodes and volumes as up.
    settled_at: OnceLock<Duration>,
}

impl Workload {
    pub fn new(cluster: Arc<Cluster>) -> Arc<Self> {
        let workload = Self {
            cluster,
            state: Mutex::default(),
            next_session: Mutex::new(0),
            settled_at: OnceLock::new(),
        };
        if workload.cluster.scenario.alternate_profile.is_some() {
            workload.with_model(Model::allow_reencoding);
        }
        Arc::new(workload)
    }

    fn lock_state(&self) -> MutexGuard<'_, (Model, RunStats)> {
        self.state.lock()
    }

    /// Runs `action` on the model while holding its lock.
    pub fn with_model<T>(&self, action: impl FnOnce(&mut Model) -> T) -> T {
        action(&mut self.lock_state().0)
    }

    pub fn update_stats(&self, action: impl FnOnce(&mut RunStats)) {
        action(&mut self.lock_state().1);
    }

    pub fn stats(&self) -> RunStats {
        self.lock_state().1
    }

    /// Records how long the cluster took to regain full redundancy after the last fault.
    pub fn record_healing_time(&self, elapsed: Duration) {
        let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        self.update_stats(|stats| stats.healing_millis = stats.healing_millis.max(millis));
    }

    /// Records a violation in the trace and the model, which fails the run.
    pub fn report_violation(&self, text: impl Into<String>) {
        let text = text.into();
        self.cluster.sim.event("violation", &[], || text.clone());
        self.with_model(|model| model.report_violation(text));
    }

    /// Checks the complete history for linearizability. An inconclusive check also counts as a
    /// violation.
    pub fn check_history(&self) {
        let history = self.with_model(|model| model.history().clone());
        let verdict = pacsvault_checker::check(&history);
        verdict
            .violations
            .iter()
            .for_each(|violation| self.report_violation(violation.to_string()));
        verdict.undecided.iter().for_each(|undecided| {
            self.report_violation(format!(
                "the linearizability check was inconclusive: {undecided}"
            ))
        });
    }

    /// Waits until every replica lists all nodes and volumes as up, and records that time.
    ///
    /// Requests may fail before that time even without faults, because a node that is still
    /// catching up sends no heartbeats and receives no shards.
    pub async fn record_settling_time(self: Arc<Self>) {
        let cluster = &self.cluster;
        let sees_all_up = |machine: usize| {
            let Some(layout) = cluster
                .replica(machine)
                .and_then(|replica| replica.layout())
            else {
                return false;
            };
            let is_complete = (layout.nodes.len(), layout.volumes.len())
                == (cluster.machine_count(), cluster.volume_count());
            let nodes_up = layout
                .nodes
                .values()
                .all(|node| node.state == NodeState::Up);
            is_complete
                && nodes_up
                && layout
                    .volumes
                    .values()
                    .all(|volume| volume.state == VolumeState::Up)
        };
        while !(0..cluster.machine_count()).all(sees_all_up) {
            cluster.sim.wait(Duration::from_millis(100)).await;
        }
        self.settled_at.get_or_init(|| cluster.sim.now());
    }

    /// Returns whether a request that starts now must succeed: the scenario injects no faults, and
    /// every coordinator has had time to refresh its view since the cluster settled.
    pub(crate) fn must_serve(&self) -> bool {
        let settled = self.settled_at.get().is_some_and(|settled_at| {
            self.cluster.sim.now() >= *settled_at + COORDINATOR_STALENESS_MAX
        });
        settled && self.cluster.scenario.is_fault_free()
    }

    /// Allocates a session ID.
    pub(crate) fn next_session(&self) -> SessionId {
        let mut next = self.next_session.lock();
        *next += 1;
        *next
    }
}
