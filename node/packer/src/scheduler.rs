//! The leader's loop, which keeps the schedule current and sends its tasks to the nodes.
//!
//! While the queue is empty, an iteration reads a few rows and sends no request.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use pacsvault_catalog::packs::queue;
use pacsvault_model::{
    ids::{LayoutVersion, NodeId, ObjectScope, Term, WallMillis},
    layout::{Layout, Node, NodeState},
    wire::v1::{self, PackTaskResult, run_pack_task_request::Task},
};
use pacsvault_ports::{
    env::timeout,
    peer::{Class, ErrorCode, PeerExt, RequestError, Warning},
};
use tokio::sync::Notify;

use crate::{
    context::{PackerParts, lock},
    report::{self, QueueSummary},
    schedule::{Assignment, FinishedTask, PackRequest, Schedule, Step},
    survey::{self, Requests, Survey},
    verify_task,
};

/// The bounds of the interval between surveys, which is otherwise a quarter of the idle time.
const SURVEY_INTERVAL_MIN: Duration = Duration::from_millis(250);
const SURVEY_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// How often the nodes are probed and the conditions are checked while there is work.
const ACTIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the nodes are probed while the backlog is not due or packing is disabled.
const PASSIVE_PROBE_INTERVAL: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of one of the calls that keep a task running.
const TASK_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A task that has not finished after this time is abandoned.
const TASK_DURATION_MAX: Duration = Duration::from_secs(6 * 60 * 60);
/// How long a request to pack now has an effect unless it is repeated.
const REQUEST_LIFETIME: Duration = Duration::from_secs(10);
const REQUESTS_MAX: usize = 64;
/// The most characters of a node's description of a failure that are kept.
const CAUSE_CHARS_MAX: usize = 400;

pub(crate) struct Scheduler {
    parts: Arc<PackerParts>,
    schedule: Mutex<Schedule>,
    /// Signaled when a task has finished or a request has arrived.
    wake: Notify,
}

impl Scheduler {
    pub(crate) fn new(parts: Arc<PackerParts>) -> Self {
        Self {
            parts,
            schedule: Mutex::default(),
            wake: Notify::new(),
        }
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        report::export(&v1::PackingStatus::default());
        metrics::counter!("pacsvault_pack_tasks_total", "result" => "failed").increment(0);
        let mut layout_version = None;
        loop {
            let term = self.parts.leading_term();
            if self.schedule().term != term {
                *self.schedule() = Schedule {
                    term,
                    ..Schedule::default()
                };
                report::export(&v1::PackingStatus::default());
            }
            if let Some(term) = term
                && let Err(error) = self.step(term, &mut layout_version).await
            {
                tracing::debug!(code = %error.code, %error, "cannot schedule packing");
                self.schedule().obstacle = Some("the leader cannot read its catalog");
            }
            let mut pause = self.survey_interval();
            if self.is_active() {
                pause = pause.min(ACTIVE_INTERVAL);
            }
            timeout(self.parts.env.as_ref(), pause, self.wake.notified()).await;
        }
    }

    pub(crate) async fn status(&self) -> Result<v1::PackingStatus, RequestError> {
        let summary = self.parts.read(QueueSummary::read).await?;
        Ok(report::status(
            &self.parts.host.config(),
            &summary,
            &self.schedule(),
        ))
    }

    pub(crate) fn warning(&self) -> Option<Warning> {
        self.parts.leading_term()?;
        report::stall_warning(&self.schedule(), self.parts.now())
    }

    /// Makes the work of `study`, or of the cluster, due now, and returns its progress. Without a
    /// `cutoff`, the request covers every write that has been acknowledged.
    pub(crate) async fn request(
        &self,
        study: Option<ObjectScope>,
        cutoff: Option<WallMillis>,
    ) -> Result<v1::RequestPackingResponse, RequestError> {
        let is_first_call = cutoff.is_none();
        self.parts.host.wait_for_acknowledged_writes().await?;
        // The queue rounds arrival times up in the same way.
        let current_time = WallMillis(self.parts.host.catalog_time().0.next_multiple_of(1_000));
        let cutoff = cutoff.unwrap_or(current_time);
        let counted_study = study.clone();
        let progress = self.parts.read(move |view| {
            let remaining = queue::count_until(view, counted_study.as_ref(), cutoff)?;
            let complete =
                remaining == 0 && !survey::has_work(view, counted_study.as_ref(), cutoff)?;
            Ok((remaining, complete))
        });
        let (remaining_instances, complete) = progress.await?;
        if complete {
            self.schedule().requests.remove(&study);
            self.schedule().next_survey_at = Duration::ZERO;
        } else {
            self.register_request(study, cutoff, is_first_call)?;
        }
        Ok(v1::RequestPackingResponse {
            cutoff_millis: cutoff.0,
            remaining_instances,
            complete,
            status: Some(self.status().await?),
        })
    }

    fn register_request(
        &self,
        study: Option<ObjectScope>,
        cutoff: WallMillis,
        is_first_call: bool,
    ) -> Result<(), RequestError> {
        let mut schedule = self.schedule();
        let previous_cutoff = schedule.requests.get(&study).map(|request| request.cutoff);
        if previous_cutoff.is_none() && schedule.requests.len() >= REQUESTS_MAX {
            let text = format!("{REQUESTS_MAX} requests to pack are already active; retry later");
            return Err(RequestError::new(
                Class::Exhausted,
                ErrorCode::Overloaded,
                text,
            ));
        }
        let request = PackRequest {
            cutoff: cutoff.max(previous_cutoff.unwrap_or_default()),
            expires_at: self.parts.now() + REQUEST_LIFETIME,
        };
        schedule.requests.insert(study, request);
        if is_first_call || previous_cutoff.is_none() {
            // The operator may just have removed the cause of earlier failures.
            schedule.backoff.retry_now();
            schedule.is_disabled = false;
            schedule.probed_at = None;
            schedule.next_survey_at = Duration::ZERO;
            self.wake.notify_one();
        }
        Ok(())
    }

    async fn step(
        self: &Arc<Self>,
        term: Term,
        layout_version: &mut Option<LayoutVersion>,
    ) -> Result<(), RequestError> {
        let parts = &self.parts;
        let config = &parts.host.config();
        let layout = parts.layout()?;
        // Results are collected before the catalog is read, so that the read includes their effects.
        self.schedule().collect_results(config, parts.now());
        if layout_version.replace(layout.version) != Some(layout.version) {
            self.schedule().backoff.retry_now();
        }
        let summary = parts.read(QueueSummary::read).await?;
        self.schedule().is_paused = summary.is_paused;
        self.schedule()
            .set_pending(summary.pending.clone(), parts.now());
        if summary.is_empty() {
            self.schedule().survey = Survey::default();
        } else {
            self.refresh_survey().await?;
            self.probe_nodes(&layout).await;
        }
        if self.schedule().has_work() {
            self.start_tasks(term, &layout).await?;
        } else {
            self.schedule().obstacle = None;
        }
        let abandoned = self.schedule().abandoned_packs(config, parts.now());
        for write_id in abandoned {
            verify_task::discard(parts, write_id).await;
        }
        let mut schedule = self.schedule();
        let due_since = schedule.due_since.unwrap_or(parts.now());
        schedule.due_since = report::expects_progress(&schedule).then_some(due_since);
        report::export(&report::status(config, &summary, &schedule));
        Ok(())
    }

    async fn refresh_survey(&self) -> Result<(), RequestError> {
        let now = self.parts.now();
        let catalog_time = self.parts.host.catalog_time();
        let config = self.parts.host.config();
        let read = {
            let mut schedule = self.schedule();
            if now < schedule.next_survey_at {
                return Ok(());
            }
            schedule.next_survey_at = now + self.survey_interval();
            schedule
                .requests
                .retain(|_, request| now < request.expires_at);
            let requests: Requests = schedule
                .requests
                .iter()
                .map(|(study, request)| (study.clone(), request.cutoff))
                .collect();
            let cursor = schedule.survey.cursor.clone();
            let time = schedule.clock.estimate(catalog_time, now);
            self.parts
                .read(move |view| Survey::read(view, &config, &requests, &cursor, time))
        };
        let survey = read.await?;
        self.schedule().survey = survey;
        Ok(())
    }

    /// Finds out which nodes can run tasks, and how busy their clients are.
    async fn probe_nodes(&self, layout: &Layout) {
        let interval = if self.is_active() {
            ACTIVE_INTERVAL
        } else {
            PASSIVE_PROBE_INTERVAL
        };
        let now = self.parts.now();
        if self
            .schedule()
            .probed_at
            .is_some_and(|probed_at| now < probed_at + interval)
        {
            return;
        }
        let mut probes = Vec::new();
        for node in layout.nodes.values() {
            probes.push(self.probe(node));
        }
        join_all(probes).await;
        let mut schedule = self.schedule();
        schedule.probed_at = Some(self.parts.now());
        schedule.is_disabled = schedule.roster.is_disabled(layout);
    }

    async fn probe(&self, node: &Node) {
        let response = if node.roles.storage && node.state == NodeState::Up {
            self.call(node.id, v1::RunPackTaskRequest::default(), PROBE_TIMEOUT)
                .await
                .ok()
        } else {
            None
        };
        self.schedule().roster.record(node.id, response.as_ref());
    }

    async fn start_tasks(
        self: &Arc<Self>,
        term: Term,
        layout: &Layout,
    ) -> Result<(), RequestError> {
        let parts = &self.parts;
        let conditions = parts.host.conditions().await;
        let writable = self
            .schedule()
            .writable_profiles(&parts.host.config(), layout, conditions);
        self.schedule().obstacle = writable.as_ref().err().copied();
        let Ok(profiles) = writable else {
            return Ok(());
        };
        // Each iteration occupies a node or removes a study from the survey.
        loop {
            let next = self.schedule().next_assignment(
                &parts.host.config(),
                layout,
                parts.now(),
                parts.env.random(),
            );
            let Some(assignment) = next else {
                return Ok(());
            };
            let task = match assignment.step {
                Step::Verify { write_id, .. } => Task::Verify(v1::VerifyPackTask {
                    write_id: Bytes::copy_from_slice(&write_id.0),
                }),
                Step::Write { cutoff, is_retry } => {
                    let study = assignment.study.clone();
                    if !parts
                        .read(move |view| survey::has_work(view, Some(&study), cutoff))
                        .await?
                    {
                        self.schedule().survey.due.remove(&assignment.study);
                        continue;
                    }
                    Task::Write(v1::WritePackTask {
                        study: assignment.study.to_string(),
                        cutoff_millis: cutoff.0,
                        profiles: profiles.clone(),
                        check_sources: is_retry,
                    })
                }
            };
            self.schedule()
                .running
                .insert(assignment.node, assignment.study.clone());
            parts
                .env
                .spawn(Box::pin(self.clone().drive(term, assignment, task)));
        }
    }

    /// Keeps a task running until it has a result, and passes the result to the loop.
    async fn drive(self: Arc<Self>, term: Term, assignment: Assignment, task: Task) {
        let parts = &self.parts;
        let task_id = parts.env.random();
        let deadline = parts.now() + TASK_DURATION_MAX;
        let (result, cause) = loop {
            if parts.leading_term() != Some(term) || parts.now() >= deadline {
                break (PackTaskResult::Failed, "the task was abandoned".to_owned());
            }
            let request = v1::RunPackTaskRequest {
                task_id,
                task: Some(task.clone()),
                duty_percent: self.duty_percent(),
            };
            let response = self.call(assignment.node, request, TASK_CALL_TIMEOUT).await;
            self.schedule()
                .roster
                .record(assignment.node, response.as_ref().ok());
            match response {
                Ok(response) if response.result() == PackTaskResult::Unspecified => {}
                Ok(response) => break (response.result(), response.cause),
                Err(error) => {
                    break (
                        PackTaskResult::Failed,
                        format!("the call failed with {}", error.code),
                    );
                }
            }
        };
        let layout = parts.host.layout();
        let node = layout
            .map(|layout| layout.name_of(assignment.node))
            .unwrap_or_default();
        let cause = format!("a task failed on node {node}: {cause:.CAUSE_CHARS_MAX$}");
        let label = match result {
            PackTaskResult::Prepared => "written",
            PackTaskResult::Activated => "activated",
            PackTaskResult::Unneeded => "unneeded",
            PackTaskResult::Invalid | PackTaskResult::Failed | PackTaskResult::Unspecified => {
                tracing::info!(study = %assignment.study, %cause, "cannot pack a study; it will be retried");
                "failed"
            }
        };
        metrics::counter!("pacsvault_pack_tasks_total", "result" => label).increment(1);
        let mut schedule = self.schedule();
        if schedule.term == Some(term) {
            schedule.finished.push(FinishedTask {
                assignment,
                result,
                cause,
            });
            self.wake.notify_one();
        }
    }

    async fn call(
        &self,
        node: NodeId,
        request: v1::RunPackTaskRequest,
        time_limit: Duration,
    ) -> Result<v1::RunPackTaskResponse, RequestError> {
        let target = self.parts.target_of(node)?;
        Ok(*self
            .parts
            .peer
            .invoke(&target, Box::new(request), time_limit)
            .await?)
    }

    fn duty_percent(&self) -> u32 {
        let schedule = self.schedule();
        schedule
            .budget(&self.parts.host.config())
            .duty_percent(schedule.running.len())
    }

    fn is_active(&self) -> bool {
        let schedule = self.schedule();
        schedule.has_work() && !schedule.is_disabled
    }

    fn survey_interval(&self) -> Duration {
        (self.parts.host.config().idle_after / 4).clamp(SURVEY_INTERVAL_MIN, SURVEY_INTERVAL_MAX)
    }

    fn schedule(&self) -> MutexGuard<'_, Schedule> {
        lock(&self.schedule)
    }
}
