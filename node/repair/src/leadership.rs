//! The state that the repair components share while this node is the Raft leader.
//!
//! # Invariants
//!
//! - The state is derived from the catalog and from heartbeats, and is discarded when the term
//!   changes.
//! - The lock on the state is never held across an await.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{Command, Outcome},
    health::report::ServedVolume,
    ids::{Term, VolumeId},
    layout::{Layout, VolumeState},
    limits::COMMANDS_PER_ENTRY_MAX,
};
use pacsvault_planner::liveness::Liveness;
use pacsvault_ports::env::SharedEnv;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, futures::Notified};

use crate::{pass::CatalogSurvey, task_queue::TaskQueue, telemetry};

/// The state of the leader within one term.
pub(crate) struct LeaderState {
    pub term: Term,
    /// The availability of nodes and volumes.
    pub liveness: Liveness,
    /// The tasks that are planned or running.
    pub queue: TaskQueue,
    /// The most recent survey of the catalog.
    pub last_survey: Option<Arc<CatalogSurvey>>,
    /// The time after which `last_survey` is too old to be evidence of health.
    pub survey_expires_at: Duration,
    /// The reasons for which the current planning pass has delayed work.
    pub delay_reasons: BTreeSet<String>,
}

impl LeaderState {
    /// Returns the latest report on each volume from the node that owns it.
    pub(crate) fn volume_reports(&self, layout: &Layout) -> BTreeMap<VolumeId, ServedVolume> {
        let heartbeats = self.liveness.last_heartbeats();
        let reports = layout.volumes.values().filter_map(|volume| {
            let (_, heartbeat) = heartbeats.get(&volume.node)?;
            let report = heartbeat
                .volumes
                .iter()
                .find(|report| report.volume == volume.id)?;
            Some((volume.id, report.clone()))
        });
        reports.collect()
    }

    /// Returns the volumes that their nodes report as full, stalled or failed.
    pub(crate) fn impaired_volumes(&self, layout: &Layout) -> BTreeSet<VolumeId> {
        let mut reports = self.volume_reports(layout);
        reports.retain(|_, report| report.state != VolumeState::Up);
        reports.into_keys().collect()
    }
}

/// Creates and discards the [`LeaderState`] as this node gains and loses leadership.
pub(crate) struct Leadership {
    env: SharedEnv,
    replica: Arc<dyn Replica>,
    state: Mutex<Option<LeaderState>>,
    /// Signaled when the scheduler has new work.
    wake: Notify,
}

impl Leadership {
    pub(crate) fn new(env: SharedEnv, replica: Arc<dyn Replica>) -> Self {
        Self {
            state: Mutex::default(),
            wake: Notify::new(),
            env,
            replica,
        }
    }

    /// Calls `access` with the state of the current term, and creates that state on first use. If
    /// this node is not the leader, discards the state and returns `None`.
    pub(crate) fn with_state<T>(&self, access: impl FnOnce(&mut LeaderState) -> T) -> Option<T> {
        let status = self.replica.status();
        let mut leader = self.lock();
        if status.leader != Some(status.node) || status.fatal.is_some() {
            if leader.take().is_some() {
                pacsvault_model::sometimes!("recovery: former leader stopped scheduling repairs");
                tracing::info!(term = %status.term, "stopped coordinating repair because this node is no longer the leader");
                telemetry::set_leader(false);
            }
            return None;
        }
        if leader
            .as_ref()
            .is_none_or(|state| state.term != status.term)
        {
            tracing::info!(term = %status.term, "started coordinating repair as the leader");
            telemetry::set_leader(true);
            self.wake.notify_one();
            let config = &self.replica.config().healing;
            *leader = Some(LeaderState {
                term: status.term,
                liveness: Liveness::new(config.clone(), self.env.now().0),
                queue: TaskQueue::new(config.repair_concurrency),
                last_survey: None,
                survey_expires_at: Duration::ZERO,
                delay_reasons: BTreeSet::new(),
            });
        }
        leader.as_mut().map(access)
    }

    /// Returns whether this node was the leader at the last call of [`Leadership::with_state`].
    pub(crate) fn is_active(&self) -> bool {
        self.lock().is_some()
    }

    /// Makes the scheduler run its next step immediately.
    pub(crate) fn wake_scheduler(&self) {
        self.wake.notify_one();
    }

    /// Completes when this node becomes the leader or [`Leadership::wake_scheduler`] is called.
    pub(crate) fn woken(&self) -> Notified<'_> {
        self.wake.notified()
    }

    /// Proposes `commands` in the background. Failures are only logged, so the caller must propose
    /// a command again if it is still needed.
    pub(crate) fn propose(&self, commands: Vec<Command>) {
        for chunk in commands.chunks(COMMANDS_PER_ENTRY_MAX) {
            let replica = self.replica.clone();
            let chunk = chunk.to_vec();
            self.env.spawn(Box::pin(async move {
                for command in &chunk {
                    tracing::info!(?command, "proposing a cluster state change");
                }
                match replica.propose_own_local(chunk).await {
                    Ok(outcomes) => {
                        for outcome in outcomes {
                            if let Outcome::Rejected(reason) = outcome {
                                tracing::info!(reason = %reason, "cluster state change was rejected");
                            }
                        }
                    }
                    Err(error) => {
                        tracing::debug!(code = %error.code, error = %error, "cannot propose a cluster state change")
                    }
                }
            }));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<LeaderState>> {
        self.state.lock()
    }
}
