//! Fetches the plan of a job, starts the job and follows its progress.

use std::time::{Duration, Instant};

use pacsvault_client::{
    Client,
    jobs::{Plan, fetch, obstacle, progress, reported_error, start_commands},
};
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand, jobs::state_name},
    wire::v1::{self, JobKind, JobState},
};
use pacsvault_ports::peer::{Class, ErrorCode};
use serde_json::{Value, json};

use super::destructive::execute_or_request_approval;
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, eprint_line},
    resolve::object::{no_objects_failure, parse_scope},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long a command waits for a job that is blocked, or for a cluster that does not respond.
const PATIENCE: Duration = Duration::from_secs(60);

/// Plans `request` for the named studies and buckets, for `patient`, or else for the tenant.
pub async fn fetch_plan(
    client: &Client,
    mut request: v1::PlanJobRequest,
    names: &[String],
    patient: Option<String>,
) -> Result<Plan, Failure> {
    // An empty patient ID would select every study of the tenant.
    if patient
        .as_ref()
        .is_some_and(|patient| patient.trim().is_empty())
    {
        return Err(Failure::usage("--patient must not be empty"));
    }
    request.patient = patient.unwrap_or_default();
    let tenant = &client.config().tenant;
    let mut plan = Plan::default();
    if names.is_empty() {
        plan.add(client, request.clone(), tenant).await?;
    }
    for name in names {
        let scope = parse_scope(client, name)?;
        if scope.tenant != *tenant {
            return Err(
                Failure::usage(format!("{scope} belongs to a different tenant"))
                    .with_hint(format!("add --tenant {}", scope.tenant)),
            );
        }
        let item_count = plan.items.len();
        plan.add(client, request.clone(), &scope).await?;
        if plan.items.len() == item_count {
            let is_trash = matches!(request.kind(), JobKind::Restore | JobKind::Purge)
                && request.as_of_millis.is_none();
            return Err(no_objects_failure(&if is_trash {
                format!("the trash of {name}")
            } else {
                name.clone()
            }));
        }
    }
    Ok(plan)
}

/// Starts the jobs that execute `steps`, and waits until they have succeeded. If they require
/// two-person approval, requests it and fails instead.
pub async fn run(
    context: &Context,
    client: &Client,
    kind: JobKind,
    steps: &[Command],
) -> Result<Vec<v1::Job>, Failure> {
    let commands = start_commands(client, kind, steps);
    execute_or_request_approval(context, client, &commands).await?;
    follow_started(context, client, &commands).await
}

/// Waits until the jobs that `commands` have started have succeeded.
pub async fn follow_started(
    context: &Context,
    client: &Client,
    commands: &[Command],
) -> Result<Vec<v1::Job>, Failure> {
    let mut jobs = Vec::new();
    for command in commands {
        if let Some(GovernanceCommand::StartJob { id, .. }) = command.governance() {
            context.out.print_notice(&Started(id));
            jobs.push(wait(context, client, id, PATIENCE).await?);
        }
    }
    Ok(jobs)
}

/// Waits until a job has succeeded. Stops waiting after errors have prevented progress for `patience`.
pub async fn wait(
    context: &Context,
    client: &Client,
    id: &str,
    patience: Duration,
) -> Result<v1::Job, Failure> {
    let bar = context.out.count_bar(0);
    let mut healthy_at = Instant::now();
    let mut last_error = String::new();
    let job = loop {
        match fetch(client, id).await {
            Ok(job) if job.state() != JobState::Running => break job,
            Ok(job) => {
                let (done, total) = progress(&job);
                match obstacle(&job).filter(|_| done == bar.position()) {
                    None => healthy_at = Instant::now(),
                    Some(_) if healthy_at.elapsed() > patience => break job,
                    Some(report) if report.error != last_error && !context.out.json => {
                        bar.suspend(|| eprint_line(format!("waiting: {}", report.error)));
                        last_error.clone_from(&report.error);
                    }
                    Some(_) => {}
                }
                bar.set_length(total);
                bar.set_position(done);
            }
            Err(error) if error.class == Class::Retry && healthy_at.elapsed() < patience => {}
            Err(error) => {
                return Err(Failure::from(error).with_hint(
                    "a job does not depend on this command; see `pacsvault cluster job list`",
                ));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    bar.finish_and_clear();
    let (report, hint) = match job.state() {
        JobState::Succeeded => return Ok(job),
        JobState::Running => (
            obstacle(&job),
            format!("the job keeps trying; follow it with `pacsvault cluster job wait {id}`"),
        ),
        JobState::Failed => (
            job.failures.first(),
            format!(
                "retry with `pacsvault cluster job resume {id}`, or run `pacsvault cluster job cancel {id}`"
            ),
        ),
        JobState::Unspecified | JobState::Paused | JobState::Canceled => {
            (None, format!("see `pacsvault cluster job show {id}`"))
        }
    };
    let summary = format!(
        "job {id} {}, with {} of {} steps done",
        state_name(job.state()),
        job.done,
        job.done + job.remaining
    );
    let failure = match report {
        Some(report) => {
            reported_error(&report.error_code, format!("{summary}: {}", report.error)).into()
        }
        None => Failure::new(ErrorCode::JobIncomplete, summary),
    };
    Err(failure.with_hint(hint))
}

struct Started<'a>(&'a str);

impl Report for Started<'_> {
    fn json(&self) -> Value {
        json!({"job": self.0})
    }

    fn text(&self) -> String {
        format!(
            "Started job {}. It continues if this command is interrupted.",
            self.0
        )
    }
}
