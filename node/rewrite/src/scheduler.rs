//! The leader's loop, which keeps the schedule current and sends its tasks to the nodes.
//!
//! While there is no work, an iteration reads a few rows and sends no request.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use pacsvault_catalog::packs::queue;
use pacsvault_coordinator::Reencoder;
use pacsvault_model::{
    catalog::Command,
    ids::{NodeId, ObjectScope, Term, WallMillis},
    layout::{Layout, Node, NodeState},
    wire::v1::{self, RewriteResult, run_rewrite_task_request::Task},
};
use pacsvault_ports::{
    env::timeout,
    peer::{Class, ErrorCode, PeerExt, RequestError, Warning},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::{
    context::{RewriterParts, TaskError, TaskOutcome},
    reencode::{self, Listing},
    report::{self, QueueSummary},
    schedule::{Assignment, PackRequest, Schedule, Step},
    survey::{self, Job, Requests, Survey},
    verify_task,
};

/// The bounds of the interval between surveys, which is otherwise a quarter of the idle time.
const SURVEY_INTERVAL_MIN: Duration = Duration::from_millis(250);
const SURVEY_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The pause after a slow survey, as a multiple of its duration.
const SURVEY_PAUSE_FACTOR: u32 = 4;
/// The pause between two pages of the scan for cold studies.
const COLD_SCAN_PAUSE: Duration = Duration::from_millis(50);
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
    parts: Arc<RewriterParts>,
    reencoder: Reencoder,
    schedule: Mutex<Schedule>,
    /// Signaled when a task has finished or a request has arrived.
    wake: Notify,
}

impl Scheduler {
    pub(crate) fn new(parts: Arc<RewriterParts>, reencoder: Reencoder) -> Self {
        Self {
            parts,
            reencoder,
            schedule: Mutex::default(),
            wake: Notify::new(),
        }
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        report::export(&QueueSummary::default(), &Schedule::default());
        metrics::counter!("pacsvault_pack_tasks_total", "result" => "failed").increment(0);
        loop {
            let term = self.parts.leading_term();
            if self.schedule().term != term {
                *self.schedule() = Schedule {
                    term,
                    ..Schedule::default()
                };
                report::export(&QueueSummary::default(), &Schedule::default());
            }
            if let Some(term) = term
                && let Err(error) = self.step(term).await
            {
                tracing::debug!(code = %error.code, %error, "cannot schedule rewrites");
                self.schedule().obstacle = Some("the leader cannot read its catalog");
            }
            let mut pause = self.survey_interval();
            if self.is_active() {
                pause = pause.min(ACTIVE_INTERVAL);
            }
            if self.schedule().cold_scan.has_due_page(self.parts.now()) {
                pause = COLD_SCAN_PAUSE;
            }
            timeout(self.parts.env.as_ref(), pause, self.wake.notified()).await;
        }
    }

    pub(crate) async fn status(&self) -> Result<v1::PackingStatus, RequestError> {
        let summary = self.parts.read(QueueSummary::read).await?;
        Ok(report::status(&summary, &self.schedule()))
    }

    pub(crate) fn delay_reasons(&self) -> Vec<String> {
        report::delay_reasons(&self.schedule(), self.parts.now())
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
        if is_first_call {
            self.parts.host.wait_for_acknowledged_writes().await?;
        } else {
            self.parts.host.catch_up().await?;
        }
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

    async fn step(self: &Arc<Self>, term: Term) -> Result<(), RequestError> {
        let parts = &self.parts;
        let config = &parts.host.config();
        let layout = parts.layout()?;
        // Results are collected before the catalog is read, so that the read includes their effects.
        self.schedule().collect_results(config, parts.now());
        self.schedule().set_layout(&layout);
        let summary = parts.read(QueueSummary::read).await?;
        self.schedule().is_paused = summary.is_paused;
        self.schedule()
            .set_pending(summary.pending.clone(), parts.now());
        self.scan_cold_rules().await?;
        self.refresh_survey(layout.clone()).await?;
        if !summary.is_empty() || self.is_active() {
            self.probe_nodes(&layout).await;
        }
        self.start_tasks(term, &layout).await?;
        let abandoned = self.schedule().abandoned_packs(config, parts.now());
        for write_id in abandoned {
            verify_task::discard(parts, write_id).await;
        }
        let mut schedule = self.schedule();
        let due_since = schedule.due_since.unwrap_or(parts.now());
        schedule.due_since = report::expects_progress(&schedule).then_some(due_since);
        report::export(&summary, &schedule);
        Ok(())
    }

    async fn scan_cold_rules(&self) -> Result<(), RequestError> {
        let now = self.parts.now();
        let catalog_time = self.parts.host.catalog_time();
        let time = self.schedule().clock.estimate(catalog_time, now);
        let mut scan = self.schedule().cold_scan.clone();
        let step = self
            .parts
            .read(move |view| Ok((scan.step(view, time, now)?, scan)));
        let (commands, scan) = step.await?;
        self.schedule().cold_scan = scan;
        self.change_tiers(commands).await;
        Ok(())
    }

    /// Proposes tier transitions. If that fails, a later scan or survey finds them again.
    async fn change_tiers(&self, commands: Vec<Command>) {
        if !commands.is_empty()
            && let Err(error) = self.parts.host.propose_as_leader(commands).await
        {
            tracing::info!(code = %error.code, %error, "cannot change the tier of studies");
        }
    }

    async fn refresh_survey(&self, layout: Arc<Layout>) -> Result<(), RequestError> {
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
            let cursor = std::mem::take(&mut schedule.survey.cursor);
            let time = schedule.clock.estimate(catalog_time, now);
            self.parts
                .read(move |view| Survey::read(view, &layout, &config, &requests, cursor, time))
        };
        let mut survey = read.await?;
        let completions = std::mem::take(&mut survey.completions);
        let duration = self.parts.now() - now;
        if duration > SURVEY_INTERVAL_MIN {
            self.schedule().next_survey_at +=
                SURVEY_PAUSE_FACTOR * duration.min(SURVEY_INTERVAL_MAX);
        }
        self.schedule().survey = survey;
        self.change_tiers(completions).await;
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
            self.call(node.id, v1::RunRewriteTaskRequest::default(), PROBE_TIMEOUT)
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
        let has_jobs = self.schedule().jobs().next().is_some();
        let usable_bytes = has_jobs.then(|| parts.host.usable_bytes()).flatten();
        self.schedule().usable_bytes = usable_bytes;
        let has_packing = self.schedule().jobs().any(Job::is_packing);
        let mut profiles = Ok(Vec::new());
        if has_packing {
            profiles = self.schedule().pack_profiles(layout);
        }
        self.schedule().obstacle = profiles.as_ref().err().copied();
        // Each iteration occupies a node or removes a job from the survey.
        while let Some(assignment) = self.next_assignment(layout) {
            if !self.is_needed(assignment.clone()).await? {
                self.schedule().survey.due.remove(&assignment.job);
                continue;
            }
            let collection = assignment.job.collection.to_string();
            let task = match assignment.step.clone() {
                Step::Write { cutoff, is_retry } => Task::Write(v1::WritePackTask {
                    study: collection,
                    cutoff_millis: cutoff.0,
                    profiles: profiles.clone().unwrap_or_default(),
                    check_sources: is_retry,
                }),
                Step::Verify { write_id, .. } => Task::Verify(v1::VerifyPackTask {
                    write_id: Bytes::copy_from_slice(&write_id.0),
                }),
                Step::Reencode => Task::Reencode(collection),
                Step::VerifyEncodings(replacements) => {
                    Task::VerifyEncodings(v1::VerifyEncodingsTask { replacements })
                }
            };
            self.schedule().record_start(&assignment);
            parts
                .env
                .spawn(Box::pin(self.clone().drive(term, assignment, task)));
        }
        Ok(())
    }

    fn next_assignment(&self, layout: &Layout) -> Option<Assignment> {
        let now = self.parts.now();
        let schedule = self.schedule();
        schedule.jobs().next()?;
        let random = self.parts.env.random();
        schedule
            .next_verification(layout, self.parts.node, now, random)
            .or_else(|| schedule.next_write(layout, now, random))
    }

    /// Returns false if the job has been completed since the last survey.
    async fn is_needed(&self, assignment: Assignment) -> Result<bool, RequestError> {
        let layout = self.parts.layout()?;
        let Assignment { job, step, .. } = assignment;
        let query = self.parts.read(move |view| match step {
            Step::Write { cutoff, .. } => survey::has_work(view, Some(&job.collection), cutoff),
            Step::Reencode => Ok(!Listing::read(view, &layout, &job.collection)?
                .due
                .is_empty()),
            Step::Verify { .. } | Step::VerifyEncodings(_) => Ok(true),
        });
        query.await
    }

    /// Runs a task, and passes its result to the loop.
    async fn drive(self: Arc<Self>, term: Term, assignment: Assignment, task: Task) {
        let Assignment { node, job, step } = &assignment;
        let mut outcome = self.poll_task(term, *node, task).await;
        if let Step::VerifyEncodings(written) = step
            && let Ok(TaskOutcome {
                result: RewriteResult::Verified,
                replacements,
                ..
            }) = &outcome
        {
            outcome =
                reencode::commit(&self.parts, &self.reencoder, written.clone(), replacements).await;
        }
        let mut outcome = outcome.unwrap_or_else(|TaskError(cause)| TaskOutcome::failed(&cause));
        let layout = self.parts.host.layout();
        let node = layout
            .map(|layout| layout.name_of(*node))
            .unwrap_or_default();
        outcome.cause = format!(
            "a task failed on node {node}: {:.CAUSE_CHARS_MAX$}",
            outcome.cause
        );
        let label = match outcome.result {
            RewriteResult::Prepared => "written",
            RewriteResult::Verified => "activated",
            RewriteResult::Unneeded => "unneeded",
            RewriteResult::Invalid | RewriteResult::Failed | RewriteResult::Unspecified => {
                tracing::info!(collection = %job.collection, cause = %outcome.cause, "a rewrite task failed; it will be retried");
                "failed"
            }
        };
        if job.is_packing() {
            metrics::counter!("pacsvault_pack_tasks_total", "result" => label).increment(1);
        }
        let mut schedule = self.schedule();
        if schedule.term == Some(term) {
            schedule.finished.push((assignment, outcome));
            self.wake.notify_one();
        }
    }

    /// Starts a task, and keeps it running until it has a result.
    async fn poll_task(
        &self,
        term: Term,
        node: NodeId,
        task: Task,
    ) -> Result<TaskOutcome, TaskError> {
        let parts = &self.parts;
        let task_id = parts.env.random().max(1);
        let mut task = Some(task);
        let deadline = parts.now() + TASK_DURATION_MAX;
        while parts.leading_term() == Some(term) && parts.now() < deadline {
            let layout = parts.layout()?;
            let site_load_percent = self.schedule().roster.site_load_percent(&layout);
            let request = v1::RunRewriteTaskRequest {
                task_id,
                task: task.take(),
                min_duty_percent: self.schedule().min_duty_percent(&parts.host.config()),
                site_load_percent,
            };
            let response = self.call(node, request, TASK_CALL_TIMEOUT).await;
            self.schedule().roster.record(node, response.as_ref().ok());
            let response = response?;
            if let Some(running) = self.schedule().running.get_mut(&node) {
                running.duty_percent = Some(response.duty_percent.min(100));
            }
            if response.result() != RewriteResult::Unspecified {
                return Ok(TaskOutcome {
                    result: response.result(),
                    cause: response.cause,
                    replacements: response.replacements,
                });
            }
        }
        Err(TaskError("the task was abandoned".to_owned()))
    }

    async fn call(
        &self,
        node: NodeId,
        request: v1::RunRewriteTaskRequest,
        time_limit: Duration,
    ) -> Result<v1::RunRewriteTaskResponse, RequestError> {
        let target = self.parts.target_of(node)?;
        Ok(*self
            .parts
            .peer
            .invoke(&target, Box::new(request), time_limit)
            .await?)
    }

    fn is_active(&self) -> bool {
        let schedule = self.schedule();
        schedule
            .jobs()
            .any(|job| !job.is_packing() || !schedule.is_disabled)
    }

    fn survey_interval(&self) -> Duration {
        (self.parts.host.config().idle_after / 4).clamp(SURVEY_INTERVAL_MIN, SURVEY_INTERVAL_MAX)
    }

    fn schedule(&self) -> MutexGuard<'_, Schedule> {
        self.schedule.lock()
    }
}
