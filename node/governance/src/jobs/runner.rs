//! Advances the running jobs on the leader.
//!
//! # Invariants
//!
//! The runner keeps no progress of its own. It reads the next step from the catalog, and the catalog
//! ignores a command for any other step.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use futures::channel::oneshot;
use pacsvault_catalog::{history, jobs, retention};
use pacsvault_model::{
    catalog::{
        Command, Outcome, Rejection, command::GovernanceCommand, history::RestorePoint,
        identity::IdentityChange, removal::Removal,
    },
    ids::{Date, ObjectScope, Tenant, Uid, WallMillis},
    wire::{
        InvalidField, Proposal, parse, parse_optional_text, required,
        v1::{self, JobKind, JobState, job_task},
    },
};
use pacsvault_ports::{
    BoxFuture,
    env::timeout,
    peer::{Class, ErrorCode, RequestError, rejection_to_error},
    retry::RetryPolicy,
    worker::{self, Worker, WorkerState},
};
use parking_lot::Mutex;

use super::{
    restore::{Comparison, IdentityChanges},
    send,
};
use crate::{error::Error, local::LocalNode, patients::identity_command};

/// How often the runner looks for jobs, and records the progress of a task.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The most jobs of one kind that run at a time, so that slow transfers do not delay an erasure.
const CONCURRENT_JOBS_MAX: usize = 8;

/// The most steps for single objects that share a log entry.
const BATCH_STEPS: usize = 256;

const RETRY: RetryPolicy = RetryPolicy::new(Duration::from_millis(250), Duration::from_secs(15));

/// Performs the steps that write objects. Repeating a call completes an interrupted one.
pub trait StudyEditor: Send + Sync + 'static {
    /// `on_progress` receives the number of instances that have been copied, and their total.
    fn move_instances<'a>(
        &'a self,
        study: JobStudy<'a>,
        task: &'a job_task::Move,
        on_progress: &'a (dyn Fn(u32, u32) + Sync),
    ) -> BoxFuture<'a, Result<(), RequestError>>;

    /// Stores a correction that restores the values in the files, after the one with the number `last`.
    fn clear_correction<'a>(
        &'a self,
        study: JobStudy<'a>,
        last: u32,
        reason: &'a str,
    ) -> BoxFuture<'a, Result<(), RequestError>>;
}

/// The study on which a job works.
#[derive(Clone, Copy)]
pub struct JobStudy<'a> {
    pub job_id: &'a str,
    pub tenant: &'a Tenant,
    pub uid: &'a Uid,
}

/// Never returns.
pub async fn run(node: &Arc<LocalNode>, editor: Option<Arc<dyn StudyEditor>>) {
    let scheduler = Scheduler {
        node: node.clone(),
        editor,
        active: BTreeMap::new(),
    };
    worker::run(node.parts.env.as_ref(), scheduler).await;
}

struct Scheduler {
    node: Arc<LocalNode>,
    editor: Option<Arc<dyn StudyEditor>>,
    /// The channel of a job closes when its runner returns.
    active: BTreeMap<String, (JobKind, oneshot::Sender<()>)>,
}

impl Worker for Scheduler {
    const NAME: &'static str = "jobs";

    fn interval(&self) -> Duration {
        POLL_INTERVAL
    }

    async fn work(&mut self) -> Result<WorkerState, RequestError> {
        self.start_runners().map_err(|Error(error)| error)?;
        Ok(WorkerState::Idle)
    }
}

impl Scheduler {
    fn start_runners(&mut self) -> Result<(), Error> {
        self.active.retain(|_, (_, channel)| !channel.is_canceled());
        if !is_leader(&self.node) || !jobs::any_running(self.node.view()?.as_ref())? {
            return Ok(());
        }
        for job in jobs::all(self.node.view()?.as_ref())? {
            let similar = self.active.values().filter(|(kind, _)| *kind == job.kind());
            if job.state() != JobState::Running
                || self.active.contains_key(&job.id)
                || similar.count() >= CONCURRENT_JOBS_MAX
            {
                continue;
            }
            let (sender, receiver) = oneshot::channel();
            self.active.insert(job.id.clone(), (job.kind(), sender));
            let runner = Runner {
                node: self.node.clone(),
                editor: self.editor.clone(),
                id: job.id,
            };
            self.node.parts.env.spawn(Box::pin(async move {
                if let Err(Error(error)) = runner.run().await {
                    tracing::debug!(job = runner.id, fault = %error, "job interrupted");
                }
                drop(receiver);
            }));
        }
        Ok(())
    }
}

struct Runner {
    node: Arc<LocalNode>,
    editor: Option<Arc<dyn StudyEditor>>,
    id: String,
}

impl Runner {
    async fn run(&self) -> Result<(), Error> {
        // An earlier leader may have completed a task that this replica has not applied yet.
        self.node.confirm_with_leader().await?;
        let mut failures = 0;
        while let Some(job) = self.running_job()? {
            let steps = jobs::steps(
                self.node.view()?.as_ref(),
                &self.id,
                job.cursor,
                BATCH_STEPS,
            )?;
            let (position, first) = required("step", steps.first())?;
            let report = match first.governance() {
                Some(GovernanceCommand::Task(study, task)) => {
                    self.watch_task(&job, *position, study, task).await?
                }
                _ => self.execute(&steps).await?,
            };
            let must_retry = report.as_ref().is_some_and(|report| !report.finished);
            if report.is_some() && !(must_retry && report == job.current) {
                self.advance([*position], report).await?;
            }
            failures = if must_retry { failures + 1 } else { 0 };
            if must_retry {
                self.node.parts.env.sleep(RETRY.delay(failures)).await;
            }
        }
        Ok(())
    }

    fn running_job(&self) -> Result<Option<v1::Job>, Error> {
        let job = jobs::get(self.node.view()?.as_ref(), &self.id)?;
        Ok(job.filter(|job| job.state() == JobState::Running && is_leader(&self.node)))
    }

    async fn advance(
        &self,
        positions: impl IntoIterator<Item = u32>,
        report: Option<v1::StepReport>,
    ) -> Result<Vec<Outcome>, RequestError> {
        let to_command = |position| {
            GovernanceCommand::AdvanceJob(v1::AdvanceJob {
                id: self.id.clone(),
                position,
                report: report.clone(),
            })
            .into()
        };
        let replica = self.node.replica()?;
        let proposal = Proposal::new(replica.origin(), positions.into_iter().map(to_command));
        let submit = |proposal| replica.propose_local(proposal);
        replica.submit_after_packs(proposal, submit).await
    }

    /// Executes a prefix of `steps`. Returns a report if the first one was rejected.
    async fn execute(&self, steps: &[(u32, Command)]) -> Result<Option<v1::StepReport>, Error> {
        let count = steps
            .iter()
            .take_while(|(_, step)| {
                matches!(
                    step.governance(),
                    None | Some(GovernanceCommand::Revert(..) | GovernanceCommand::Expunge(_))
                )
            })
            .count();
        let positions = Vec::from_iter(steps[..count.max(1)].iter().map(|(position, _)| *position));
        let outcomes = self.advance(positions, None).await?;
        let Some(Outcome::Rejected(rejection)) = outcomes.first() else {
            return Ok(None);
        };
        let error = rejection_to_error(rejection);
        let is_temporary = match rejection {
            Rejection::DeletionsSuspended(_) | Rejection::TrashFull(_) => true,
            Rejection::Retained(_) => self.awaits_assessment(&steps[0].1)?,
            _ => error.class == Class::Retry,
        };
        Ok(Some(failure(error, is_temporary)))
    }

    /// Returns whether the study of a retained `step` is protected only until the rules have been evaluated.
    fn awaits_assessment(&self, step: &Command) -> Result<bool, Error> {
        let scope = match (step, step.governance()) {
            (Command::Delete { key, .. }, _) => &ObjectScope::containing(key),
            (
                _,
                Some(
                    GovernanceCommand::Purge(study)
                    | GovernanceCommand::Remove(Removal { study, .. }),
                ),
            ) => study,
            _ => return Ok(false),
        };
        Ok(scope.study().is_some()
            && retention::active_protection(self.node.view()?.as_ref(), scope)?.is_none())
    }

    /// Performs a task and records its progress. Abandons it if the job stops running.
    async fn watch_task(
        &self,
        job: &v1::Job,
        position: u32,
        study: &ObjectScope,
        task: &job_task::Kind,
    ) -> Result<Option<v1::StepReport>, Error> {
        let progress = Mutex::new(v1::StepReport::default());
        let lock = || progress.lock();
        let on_progress = |done_instances, total_instances| {
            *lock() = v1::StepReport {
                done_instances,
                total_instances,
                ..v1::StepReport::default()
            }
        };
        let mut work = pin!(self.perform(job, study, task, &on_progress));
        let mut recorded = v1::StepReport::default();
        loop {
            let result = timeout(self.node.parts.env.as_ref(), POLL_INTERVAL, &mut work).await;
            let latest = lock().clone();
            match result {
                Some(Ok(())) => {
                    return Ok(Some(v1::StepReport {
                        finished: true,
                        ..latest
                    }));
                }
                Some(Err(Error(error))) => {
                    let is_temporary = matches!(
                        error.class,
                        Class::Retry | Class::Unknown | Class::Exhausted
                    );
                    return Ok(Some(v1::StepReport {
                        done_instances: latest.done_instances,
                        ..failure(error, is_temporary)
                    }));
                }
                None if self.running_job()?.is_none() => return Ok(None),
                None if latest == recorded => {}
                None => {
                    self.advance([position], Some(latest.clone())).await?;
                    recorded = latest;
                }
            }
        }
    }

    async fn perform(
        &self,
        job: &v1::Job,
        scope: &ObjectScope,
        task: &job_task::Kind,
        on_progress: &(dyn Fn(u32, u32) + Sync),
    ) -> Result<(), Error> {
        let study = JobStudy {
            job_id: &job.id,
            tenant: &scope.tenant,
            uid: required("study", scope.study())?,
        };
        if self.node.policy().is_blocked(&job.requested_by) {
            return Err(rejection_to_error(&Rejection::Blocked(job.requested_by.clone())).into());
        }
        match task {
            job_task::Kind::Send(task) => {
                send::run(&self.node, job, scope, task, on_progress).await
            }
            job_task::Kind::Move(task) => {
                let target: Option<Uid> = parse_optional_text("target", &task.target)?;
                for uid in [study.uid, target.as_ref().unwrap_or(study.uid)] {
                    let changes = self
                        .identity_changes(JobStudy { uid, ..study }, WallMillis(job.started_millis))
                        .await?;
                    if changes.affects_patient() {
                        let message =
                            format!("the patient of study {uid} has changed since the plan");
                        return Err(RequestError::new(
                            Class::Reject,
                            ErrorCode::AmbiguousPatient,
                            message,
                        )
                        .into());
                    }
                }
                Ok(self
                    .editor()?
                    .move_instances(study, task, on_progress)
                    .await?)
            }
            job_task::Kind::UndoIdentityMillis(time) => {
                self.undo_identity(job, study, WallMillis(*time)).await
            }
        }
    }

    async fn undo_identity(
        &self,
        job: &v1::Job,
        study: JobStudy<'_>,
        time: WallMillis,
    ) -> Result<(), Error> {
        let changes = self.identity_changes(study, time).await?;
        let mut commands = Vec::new();
        for patient in changes.patients {
            let undo = patient.undo.ok_or_else(|| {
                InvalidField::new("as_of", "precedes the recorded history of the patient")
            })?;
            commands.push(identity_command(
                study.tenant,
                IdentityChange::ChangePatients {
                    changes: vec![undo],
                    reason: bytes::Bytes::new(),
                },
            ));
        }
        match changes.correction {
            Some(change) if change.previous_version.is_some() => commands
                .push(GovernanceCommand::Revert(change.key, RestorePoint::Time(time)).into()),
            Some(change) => {
                let reason = format!("restored as of {}", Date(time));
                self.editor()?
                    .clear_correction(study, change.highest_version, &reason)
                    .await?;
            }
            None => {}
        }
        if !commands.is_empty() {
            self.node
                .propose(parse("origin", job.origin.clone())?, commands)
                .await?;
        }
        Ok(())
    }

    async fn identity_changes(
        &self,
        study: JobStudy<'_>,
        time: WallMillis,
    ) -> Result<IdentityChanges, Error> {
        let scope = ObjectScope::for_study(study.tenant, study.uid.clone());
        let keyring = self.node.parts.keys.for_read();
        self.node
            .scan(move |view| {
                let objects = history::differences(view, &scope, &[], time)?.changes;
                Comparison {
                    view,
                    keyring,
                    time,
                }
                .identity_changes(&scope, &objects)
            })
            .await
    }

    fn editor(&self) -> Result<&dyn StudyEditor, RequestError> {
        self.editor.as_deref().ok_or_else(|| {
            RequestError::new(
                Class::Reject,
                ErrorCode::Unsupported,
                "this node cannot write to studies",
            )
        })
    }
}

fn is_leader(node: &LocalNode) -> bool {
    node.replica()
        .map(|replica| replica.status())
        .is_ok_and(|status| status.current_leader() == Some(status.node))
}

fn failure(error: RequestError, is_temporary: bool) -> v1::StepReport {
    v1::StepReport {
        finished: !is_temporary,
        error_code: error.code.to_string(),
        error: error.message,
        ..v1::StepReport::default()
    }
}
