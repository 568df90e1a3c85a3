//! The leader's repair loop: it surveys the catalog, plans tasks, assigns them to workers and
//! processes the results. The loop does nothing on a node that is not the leader.
//!
//! # Invariants
//!
//! - All state is derived from the catalog and from heartbeats, and is discarded when the term
//!   changes.
//! - No lock is held across an await.
//! - The catalog is read on a blocking thread, so surveys and planning do not block failure
//!   detection.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::select;
use pacsvault_consensus::Replica;
use pacsvault_model::{catalog::Command, health::report::RepairOutcome, ids::Term, layout::Layout};
use pacsvault_ports::{
    env::{SharedEnv, blocking, tick},
    peer::{Peer, PeerExt, RequestError},
};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    catalog_reader::catalog_read_failed,
    forward::node_target,
    leadership::Leadership,
    lease::LeaseManager,
    pass::{BatchRequest, CatalogSurvey, PlanningPass, SurveyInputs},
    task_queue::{Assignment, FollowUp},
    telemetry,
};

/// The time limit for one task, which may have to wait for memory, the governor and slow volumes.
/// This is the longest deadline that the transport allows. A task whose worker fails is abandoned
/// earlier, when the layout changes.
const TASK_DEADLINE: Duration = Duration::from_secs(120);
/// The interval between surveys is at least this multiple of the time spent on a survey and on
/// batches that found no work. Searching for work therefore uses about a tenth of one core at most,
/// unless `SURVEY_COST_MAX` applies.
const SURVEY_INTERVAL_FACTOR: u32 = 10;
/// Batches that find no work add their time to the recorded cost of the last survey, up to this
/// limit. They therefore delay the next survey, which detects new damage, by at most a minute.
const SURVEY_COST_MAX: Duration = Duration::from_secs(6);
/// The interval between surveys while there is no work or a pass is still in progress, in heartbeat
/// intervals. A follower sleeps for the same time between steps.
const IDLE_HEARTBEATS: u32 = 5;
/// The time by which a survey can be overdue before the previous one stops being evidence of health.
const SURVEY_DELAY_MAX: Duration = Duration::from_secs(30);
/// The leader's minimum sleep between two steps, unless the scheduler is woken.
const PAUSE_MIN: Duration = Duration::from_millis(20);

/// The progress of the scheduler within one term.
#[derive(Default)]
struct LoopState {
    term: Term,
    pass: Option<PlanningPass>,
    surveyed_at: Duration,
    /// The time spent on the last survey and on the empty batches since then.
    survey_cost: Duration,
    /// Whether a task has finished since the last survey.
    made_progress: bool,
}

/// Finished tasks, each with its assignment ID, completion time and result.
type FinishedTasks = Vec<(u64, Duration, Result<RepairOutcome, RequestError>)>;

/// Plans repair tasks and assigns them to workers.
pub(crate) struct Scheduler {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<dyn Replica>,
    leadership: Arc<Leadership>,
    leases: Arc<LeaseManager>,
    /// Results that the next step has to process.
    finished: Mutex<FinishedTasks>,
    next_assignment_id: AtomicU64,
}

impl Scheduler {
    pub(crate) fn new(
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<dyn Replica>,
        leadership: Arc<Leadership>,
        leases: Arc<LeaseManager>,
    ) -> Self {
        Self {
            finished: Mutex::default(),
            next_assignment_id: AtomicU64::new(0),
            env,
            peer,
            replica,
            leadership,
            leases,
        }
    }

    /// Schedules repair until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut state = LoopState::default();
        loop {
            if let Err(error) = self.step(&mut state).await {
                tracing::warn!(code = %error.code, error = %error, "cannot complete the cluster health check");
            }
            // A follower can sleep longer, because it is woken when it becomes the leader.
            let heartbeat_interval = self.replica.config().healing.heartbeat_interval;
            let is_leader = self.leadership.is_active();
            let pause = if is_leader {
                (heartbeat_interval / 4).max(PAUSE_MIN)
            } else {
                heartbeat_interval * IDLE_HEARTBEATS
            };
            select(
                tick(self.env.as_ref(), pause),
                std::pin::pin!(self.leadership.woken()),
            )
            .await;
        }
    }

    async fn step(self: &Arc<Self>, state: &mut LoopState) -> Result<(), RequestError> {
        let now = self.env.now().0;
        let finished = std::mem::take(&mut *self.lock_finished());
        let Some(layout) = self.replica.layout() else {
            return Ok(());
        };
        let follow_ups = self.leadership.with_state(|leader| {
            let follow_ups: Vec<FollowUp> = finished
                .iter()
                .map(|(assignment_id, finished_at, result)| {
                    leader.queue.finish(*assignment_id, *finished_at, result)
                })
                .collect();
            (leader.term, follow_ups)
        });
        let Some((term, follow_ups)) = follow_ups else {
            *state = LoopState::default();
            return Ok(());
        };
        if state.term != term {
            *state = LoopState {
                term,
                ..LoopState::default()
            };
        }
        state.made_progress |= !finished.is_empty();
        finished
            .iter()
            .filter_map(|(.., result)| result.as_ref().ok())
            .for_each(telemetry::record_task);
        self.leadership.propose(
            follow_ups
                .into_iter()
                .filter_map(quarantine_command)
                .collect(),
        );
        if self.is_survey_due(state, now, &layout) {
            self.survey(state, &layout).await?;
        }
        if state
            .pass
            .as_ref()
            .is_some_and(|pass| !pass.catalog_survey.is_paused)
        {
            self.plan(state).await?;
            self.dispatch(&layout);
        }
        Ok(())
    }

    /// Returns whether a new survey is due. A layout change requires one immediately. Otherwise the
    /// interval depends on whether there is work and on the cost of the last survey.
    fn is_survey_due(&self, state: &LoopState, now: Duration, layout: &Layout) -> bool {
        let Some(pass) = &state.pass else { return true };
        let catalog_survey = &pass.catalog_survey;
        if catalog_survey.inputs.layout.version != layout.version {
            return true;
        }
        let heartbeat_interval = self.replica.config().healing.heartbeat_interval;
        // While a node's heartbeats are overdue, the passage of time alone can make repairs due.
        let has_pending_work = !catalog_survey.incomplete.is_empty()
            || !catalog_survey.survey.work.is_empty()
            || !catalog_survey.inputs.heartbeat_ages.is_empty();
        // An operator may be waiting for the disruption lease to end.
        let has_pending_work = has_pending_work || catalog_survey.lease.is_some();
        let is_busy = state.made_progress || has_pending_work;
        // After the last task has finished, survey soon to find the remaining work or to report
        // full redundancy.
        let queue_drained = state.made_progress
            && self.leadership.with_state(|leader| leader.queue.is_idle()) == Some(true);
        let interval = match (pass.is_finished() && is_busy, queue_drained) {
            (true, true) => heartbeat_interval / 4,
            (true, false) => heartbeat_interval,
            (false, _) => heartbeat_interval * IDLE_HEARTBEATS,
        };
        now.saturating_sub(state.surveyed_at)
            >= interval.max(state.survey_cost * SURVEY_INTERVAL_FACTOR)
    }

    async fn survey(
        &self,
        state: &mut LoopState,
        layout: &Arc<Layout>,
    ) -> Result<(), RequestError> {
        let started_at = self.env.now().0;
        let inputs = self.leadership.with_state(|leader| SurveyInputs {
            layout: layout.clone(),
            heartbeat_ages: leader.liveness.heartbeat_ages(started_at, layout),
            spaces: leader.liveness.spaces().unwrap_or_default(),
            config: self.replica.config().healing.clone(),
            catalog_time: self.replica.catalog_time(),
            wall_time: self.env.wall(),
        });
        let Some(inputs) = inputs else { return Ok(()) };
        let view = self.replica.view();
        let applied = self.replica.status().applied;
        let result = blocking(self.env.as_ref(), move || {
            CatalogSurvey::new(view.as_ref(), inputs, applied)
        })
        .await;
        let catalog_survey = Arc::new(
            result
                .ok_or_else(RequestError::shutting_down)?
                .map_err(|error| catalog_read_failed(&error))?,
        );
        let now = self.env.now().0;
        state.surveyed_at = now;
        state.survey_cost = now.saturating_sub(started_at);
        state.made_progress = false;
        let layout_changed = state
            .pass
            .as_ref()
            .is_none_or(|pass| pass.catalog_survey.inputs.layout.version != layout.version);
        state.pass = Some(PlanningPass::new(catalog_survey.clone(), state.pass.take()));
        let interval = (self.replica.config().healing.heartbeat_interval * IDLE_HEARTBEATS)
            .max(state.survey_cost * SURVEY_INTERVAL_FACTOR);
        self.leadership.with_state(|leader| {
            leader.survey_expires_at = now + interval * 2 + SURVEY_DELAY_MAX;
            if layout_changed {
                leader.queue.layout_changed(layout);
            }
            leader.delay_reasons.clear();
            leader.last_survey = Some(catalog_survey.clone());
            telemetry::record_survey(&catalog_survey, &mut leader.queue, now);
        });
        self.leadership.propose(
            self.leases
                .completed_lease(&catalog_survey)
                .map(Command::EndLease)
                .into_iter()
                .collect(),
        );
        Ok(())
    }

    /// Plans one batch of tasks if the queue has capacity.
    async fn plan(&self, state: &mut LoopState) -> Result<(), RequestError> {
        let Some(mut pass) = state.pass.take() else {
            return Ok(());
        };
        let now = self.env.now().0;
        let layout = pass.catalog_survey.inputs.layout.clone();
        let Some(mut request) = self
            .leadership
            .with_state(|leader| BatchRequest::for_queue(&leader.queue, &pass, &layout, now))
            .flatten()
        else {
            state.pass = Some(pass);
            return Ok(());
        };
        let view = self.replica.view();
        let planned = blocking(self.env.as_ref(), move || {
            let batch = pass.plan_batch(view.as_ref(), &mut request);
            (pass, batch)
        });
        let (pass, batch) = planned.await.ok_or_else(RequestError::shutting_down)?;
        let batch = match batch {
            Ok(batch) => batch,
            Err(error) => {
                state.pass = Some(pass);
                return Err(catalog_read_failed(&error));
            }
        };
        let found_no_work = batch.tasks.is_empty() && batch.examined() > 0;
        if found_no_work {
            let elapsed = self.env.now().0.saturating_sub(now);
            state.survey_cost =
                (state.survey_cost + elapsed).min(SURVEY_COST_MAX.max(state.survey_cost));
        }
        let irreparable = batch
            .irreparable
            .into_iter()
            .map(|(stripe, reason)| FollowUp::Quarantine(stripe, reason));
        self.leadership
            .propose(irreparable.filter_map(quarantine_command).collect());
        // After a batch that examined stripes but produced no tasks, continue immediately, unless
        // the queues of the workers are full.
        let should_continue = self.leadership.with_state(|leader| {
            leader.queue.add(batch.tasks);
            leader.delay_reasons.extend(batch.delay_reasons);
            found_no_work && BatchRequest::for_queue(&leader.queue, &pass, &layout, now).is_some()
        });
        state.pass = Some(pass);
        if should_continue == Some(true) {
            self.leadership.wake_scheduler();
        }
        Ok(())
    }

    fn lock_finished(&self) -> MutexGuard<'_, FinishedTasks> {
        self.finished.lock()
    }

    /// Assigns queued tasks to the workers that have capacity.
    fn dispatch(self: &Arc<Self>, layout: &Layout) {
        let now = self.env.now().0;
        loop {
            let id = self.next_assignment_id.fetch_add(1, Ordering::Relaxed);
            let next = self
                .leadership
                .with_state(|leader| leader.queue.assign_next(id, now, layout))
                .flatten();
            let Some(Assignment { worker, task, .. }) = next else {
                return;
            };
            let target = node_target(layout, worker);
            let worker = layout.name_of(worker);
            let Some(target) = target else {
                continue;
            };
            tracing::debug!(write_id = %task.write_id, stripe = %task.stripe, failures_tolerated = %task.margin, worker, "assigning a repair task");
            let scheduler = self.clone();
            self.env.spawn(Box::pin(async move {
                let result = scheduler.peer.invoke(&target, Box::new(task), TASK_DEADLINE).await;
                if let Err(error) = &result {
                    tracing::info!(worker, code = %error.code, error = %error, "repair task failed");
                } else if let Ok(RepairOutcome::Irreparable(reason)) = &result {
                    tracing::warn!(worker, reason, "stripe cannot currently be repaired");
                }
                scheduler.lock_finished().push((id, scheduler.env.now().0, result));
                scheduler.leadership.wake_scheduler();
            }));
        }
    }
}

fn quarantine_command(follow_up: FollowUp) -> Option<Command> {
    match follow_up {
        FollowUp::Nothing => None,
        FollowUp::Quarantine((write_id, stripe), reason) => Some(Command::Quarantine {
            write_id,
            stripe,
            reason,
        }),
    }
}
