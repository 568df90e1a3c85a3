//! The `job` commands, which follow and control long operations.

use std::time::Duration;

use pacsvault_cli_args::Job;
use pacsvault_client::{
    Client,
    jobs::{errors, fetch, row},
};
use pacsvault_model::{
    catalog::{command::GovernanceCommand, jobs::state_name},
    wire::v1::{self, JobKind, JobState},
};
use pacsvault_ports::peer::ErrorCode;

use super::shared::jobs::wait;
use crate::{
    context::Context,
    failure::Failure,
    output::{print_records, report_done},
};

const FIELDS: [&str; 8] = [
    "job",
    "kind",
    "state",
    "done",
    "remaining",
    "started",
    "requested_by",
    "approved_by",
];

pub async fn run(context: &Context, command: Job) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    match command {
        Job::List => {
            let request = v1::ListJobsRequest {
                tenant: client.config().tenant.to_string(),
                id: String::new(),
            };
            print_records(
                out,
                &FIELDS,
                client.call(request).await?.jobs.iter().map(row),
            );
            Ok(())
        }
        Job::Show { id } => {
            let job = fetch(&client, &id).await?;
            print_records(out, &FIELDS, [row(&job)]);
            for report in errors(&job).filter(|_| !out.json) {
                let label = if report.finished { "failed" } else { "waiting" };
                out.print_line(format!("{label}: {} [{}]", report.error, report.error_code));
            }
            Ok(())
        }
        Job::Wait { id, timeout } => {
            let ended = tokio::time::timeout(
                timeout.unwrap_or(Duration::MAX),
                wait(context, &client, &id, Duration::MAX),
            );
            ended.await.map_err(|_| {
                Failure::new(
                    ErrorCode::JobIncomplete,
                    format!("job {id} has not ended yet"),
                )
            })??;
            report_done(out, format!("Job {id} has succeeded."))
        }
        Job::Pause { id } => set_state(context, &client, id, JobState::Paused).await,
        Job::Resume { id } => set_state(context, &client, id, JobState::Running).await,
        Job::Cancel { id } => set_state(context, &client, id, JobState::Canceled).await,
    }
}

async fn set_state(
    context: &Context,
    client: &Client,
    id: String,
    state: JobState,
) -> Result<(), Failure> {
    let job = fetch(client, &id).await?;
    if job.tenant.is_empty() {
        let hint = if job.kind() == JobKind::Drain {
            "use `pacsvault storage repair pause`, `pacsvault node undrain` or `pacsvault node volume undrain`"
        } else {
            "a key rotation always runs to its end"
        };
        return Err(Failure::usage(format!("this command cannot control {id}")).with_hint(hint));
    }
    let mut message = format!("Job {id} is {}.", state_name(state));
    if job.kind() == JobKind::Move && state == JobState::Canceled {
        message.push_str(
            " To discard its copies, run `pacsvault study reinstate` with the same selection.",
        );
    }
    let command = GovernanceCommand::SetJobState(client.config().tenant.clone(), id, state);
    client.governance().execute(&[command.into()]).await?;
    report_done(context.out, message)
}
