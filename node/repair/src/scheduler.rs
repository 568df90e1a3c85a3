//! The leader's repair loop: it surveys the catalog, plans tasks, assigns them to workers and processes the results.
//! The loop does nothing on a node that is not the leader.
//!
//! **Invariants.** All state is derived from the catalog and from heartbeats, and is discarded when the term changes.
//! No lock is held across an await. The catalog is read on a blocking thread in bounded batches, so planning never
//! delays failure detection.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::select;
use pacsvault_consensus::Replica;
use pacsvault_model::{catalog::Command, health::report::Done, ids::Term, layout::Layout};
use pacsvault_planner::pace::Pace;
use pacsvault_ports::{
    env::{SharedEnv, blocking, tick},
    peer::{Peer, PeerExt, RequestError},
};

use crate::{
    catalog_reader::{stopping, unreadable},
    forward::target_of,
    leadership::Leadership,
    lease::LeaseManager,
    pass::{Ground, Pass, Surveyed, Wish},
    task_queue::{After, Flight},
    telemetry,
};

/// A task may have to wait for room, for the budget and for slow volumes; one whose worker dies is given up by layout.
/// No call of the transport lasts longer.
const TASK_DEADLINE: Duration = Duration::from_secs(120);
/// A survey is repeated at the earliest after so many times the time that it and looking for work in vain took: planning takes a
/// tenth of one core at most.
const SURVEY_SHARE: u32 = 10;
/// Looking for work in vain puts the next survey off by a minute at most: what is damaged meanwhile has to be heard of.
const SURVEY_TOOK_MAX: Duration = Duration::from_secs(6);
/// While nothing is to be done, a survey is made every so many heartbeats.
const IDLE_BEATS: u32 = 5;
/// Shortest pause of the working loop.
const PAUSE_MIN: Duration = Duration::from_millis(20);

/// The progress of the scheduler within one term.
#[derive(Default)]
struct LoopState {
    term: Term,
    pass: Option<Pass>,
    surveyed_at: Duration,
    survey_took: Duration,
    /// Something was finished since the last survey.
    moved: bool,
}

/// Finished tasks, each with its assignment ID, completion time and result.
type FinishedTasks = Vec<(u64, Duration, Result<Done, RequestError>)>;

/// Plans repair tasks and assigns them to workers.
pub(crate) struct Scheduler {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<dyn Replica>,
    pace: Pace,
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
        pace: Pace,
        leadership: Arc<Leadership>,
        leases: Arc<LeaseManager>,
    ) -> Self {
        Self {
            finished: Mutex::default(),
            next_assignment_id: AtomicU64::new(0),
            env,
            peer,
            replica,
            pace,
            leadership,
            leases,
        }
    }

    /// Schedules repair until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut state = LoopState::default();
        loop {
            if let Err(fault) = self.step(&mut state).await {
                tracing::warn!(code = %fault.code, error = %fault, "cannot complete the cluster health check");
            }
            // Who begins to lead is woken.
            let (beat, leads) = (self.pace.heartbeat, self.leadership.is_active());
            let pause = if leads { (beat / 4).max(PAUSE_MIN) } else { beat * IDLE_BEATS };
            select(tick(self.env.as_ref(), pause), std::pin::pin!(self.leadership.woken())).await;
        }
    }

    async fn step(self: &Arc<Self>, state: &mut LoopState) -> Result<(), RequestError> {
        let now = self.env.now().0;
        let ended = std::mem::take(&mut *self.lock_finished());
        let Some(layout) = self.replica.layout() else { return Ok(()) };
        let after = self.leadership.with_state(|leader| {
            let after: Vec<After> =
                ended.iter().map(|(flight, at, result)| leader.queue.finish(*flight, *at, result)).collect();
            (leader.term, after)
        });
        let Some((term, after)) = after else {
            *state = LoopState::default();
            return Ok(());
        };
        if state.term != term {
            *state = LoopState { term, ..LoopState::default() };
        }
        state.moved |= !ended.is_empty();
        ended.iter().filter_map(|(.., result)| result.as_ref().ok()).for_each(telemetry::done);
        self.leadership.propose(after.into_iter().filter_map(quarantine).collect());
        if self.survey_due(state, now, &layout) {
            self.survey(state, &layout).await?;
        }
        self.plan(state).await?;
        self.dispatch(&layout);
        Ok(())
    }

    /// At once when the layout has changed; otherwise as often as there is work, and as it is cheap.
    fn survey_due(&self, state: &LoopState, now: Duration, layout: &Layout) -> bool {
        let Some(pass) = &state.pass else { return true };
        let known = &pass.surveyed;
        if known.ground.layout.version != layout.version {
            return true;
        }
        let beat = self.pace.heartbeat;
        // Silence grows by itself: while there is any, what it allows may change at any time.
        let waiting = !known.incomplete.is_empty() || !known.survey.work.is_empty() || !known.ground.silent.is_empty();
        // Somebody may wait for the end of a lease.
        let waiting = waiting || known.lease.is_some();
        let busy = state.moved || waiting;
        // The last task has ended: what it left to do, or that all is whole, is wanted now.
        let is_through = state.moved && self.leadership.with_state(|leader| leader.queue.idle()) == Some(true);
        let gap = match (pass.ended() && busy, is_through) {
            (true, true) => beat / 4,
            (true, false) => beat,
            (false, _) => beat * IDLE_BEATS,
        };
        now.saturating_sub(state.surveyed_at) >= gap.max(state.survey_took * SURVEY_SHARE)
    }

    async fn survey(&self, state: &mut LoopState, layout: &Arc<Layout>) -> Result<(), RequestError> {
        let began = self.env.now().0;
        let ground = self.leadership.with_state(|leader| Ground {
            layout: layout.clone(),
            silent: leader.liveness.silent(began, layout),
            spaces: leader.liveness.spaces().unwrap_or_default(),
            pace: self.pace.clone(),
            time: self.replica.catalog_time(),
        });
        let Some(ground) = ground else { return Ok(()) };
        let (view, applied) = (self.replica.view(), self.replica.status().applied);
        let made = blocking(self.env.as_ref(), move || Surveyed::make(view.as_ref(), ground, applied)).await;
        let surveyed = Arc::new(made.ok_or_else(stopping)?.map_err(|error| unreadable(&error))?);
        let now = self.env.now().0;
        (state.surveyed_at, state.survey_took, state.moved) = (now, now.saturating_sub(began), false);
        let changed = state.pass.as_ref().is_none_or(|pass| pass.surveyed.ground.layout.version != layout.version);
        state.pass = Some(Pass::new(surveyed.clone(), state.pass.take()));
        self.leadership.with_state(|leader| {
            if changed {
                leader.queue.layout_changed(layout);
            }
            leader.held_back.clear();
            leader.surveyed = Some(surveyed.clone());
            telemetry::surveyed(&surveyed, &mut leader.queue, now);
        });
        self.leadership.propose(self.leases.completed_lease(&surveyed).map(Command::EndLease).into_iter().collect());
        Ok(())
    }

    /// Plans a piece when the queue runs low.
    async fn plan(&self, state: &mut LoopState) -> Result<(), RequestError> {
        let Some(mut pass) = state.pass.take() else { return Ok(()) };
        let now = self.env.now().0;
        let layout = pass.surveyed.ground.layout.clone();
        let Some(mut wish) =
            self.leadership.with_state(|leader| Wish::of(&leader.queue, &pass, &layout, now)).flatten()
        else {
            state.pass = Some(pass);
            return Ok(());
        };
        let view = self.replica.view();
        let planned = blocking(self.env.as_ref(), move || {
            let found = pass.go(view.as_ref(), &mut wish);
            (pass, found)
        });
        let (pass, found) = planned.await.ok_or_else(stopping)?;
        let found = match found {
            Ok(found) => found,
            Err(error) => {
                state.pass = Some(pass);
                return Err(unreadable(&error));
            }
        };
        // A long stretch without work: go on at once, unless it is because workers have enough.
        let barren = found.tasks.is_empty() && found.looked() > 0;
        if barren {
            let looked = self.env.now().0.saturating_sub(now);
            state.survey_took = (state.survey_took + looked).min(SURVEY_TOOK_MAX.max(state.survey_took));
        }
        let lost = found.impossible.into_iter().map(|(stripe, reason)| After::Quarantine(stripe, reason));
        self.leadership.propose(lost.filter_map(quarantine).collect());
        let on = self.leadership.with_state(|leader| {
            leader.queue.add(found.tasks);
            leader.held_back.extend(found.held_back);
            barren && Wish::of(&leader.queue, &pass, &layout, now).is_some()
        });
        state.pass = Some(pass);
        if on == Some(true) {
            self.leadership.wake_scheduler();
        }
        Ok(())
    }

    fn lock_finished(&self) -> MutexGuard<'_, FinishedTasks> {
        self.finished.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends tasks to workers that have room.
    fn dispatch(self: &Arc<Self>, layout: &Layout) {
        let now = self.env.now().0;
        loop {
            let id = self.next_assignment_id.fetch_add(1, Ordering::Relaxed);
            let next = self.leadership.with_state(|leader| leader.queue.next(id, now, layout)).flatten();
            let Some(Flight { worker, task, .. }) = next else { return };
            let (Some(target), worker) = (target_of(layout, worker), layout.name_of(worker)) else { continue };
            tracing::debug!(write_id = %task.instance, stripe = %task.stripe, failures_tolerated = %task.tier, worker, "assigning a repair task");
            let scheduler = self.clone();
            self.env.spawn(Box::pin(async move {
                let result = scheduler.peer.ask(&target, Box::new(task), TASK_DEADLINE).await;
                if let Err(fault) = &result {
                    tracing::info!(worker, code = %fault.code, error = %fault, "repair task failed");
                } else if let Ok(Done::Irreparable(reason)) = &result {
                    tracing::warn!(worker, reason, "stripe cannot currently be repaired");
                }
                scheduler.lock_finished().push((id, scheduler.env.now().0, result));
                scheduler.leadership.wake_scheduler();
            }));
        }
    }
}

fn quarantine(after: After) -> Option<Command> {
    match after {
        After::Nothing => None,
        After::Quarantine((instance, stripe), reason) => Some(Command::Quarantine { instance, stripe, reason }),
    }
}
