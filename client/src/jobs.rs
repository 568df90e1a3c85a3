//! Plans, starts and describes jobs, which are the long operations that the leader runs.

use pacsvault_model::{
    catalog::{
        Command,
        approval::COMMANDS_MAX,
        command::GovernanceCommand,
        jobs::{kind_name, state_name},
    },
    ids::{ObjectScope, Uid},
    wire::{
        parse_all,
        v1::{self, JobKind, job_task},
    },
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use pacsvault_view::text::time_text;
use serde_json::{Value, json};

use crate::{client::Client, governance::invalid_argument};

/// All pages of a plan.
#[derive(Default)]
pub struct Plan {
    pub items: Vec<v1::PlanItem>,
    pub steps: Vec<Command>,
}

impl Plan {
    /// Fails with the reason of the first item that the job omits.
    ///
    /// # Errors
    /// Returns the error code of that reason.
    pub fn check_unblocked(&self) -> Result<(), RequestError> {
        match self.items.iter().find(|item| !item.blocked_by.is_empty()) {
            Some(item) => Err(reported_error(&item.blocked_code, item.blocked_by.clone())),
            None => Ok(()),
        }
    }

    pub fn statuses(&self) -> impl Iterator<Item = (&v1::RetentionStatus, &v1::PlanItem)> {
        self.items
            .iter()
            .filter_map(|item| Some((item.status.as_ref()?, item)))
    }

    /// Adds the plan of `request` for `scope`.
    ///
    /// # Errors
    /// Fails if the request is denied or no leader can be reached.
    pub async fn add(
        &mut self,
        client: &Client,
        mut request: v1::PlanJobRequest,
        scope: &impl ToString,
    ) -> Result<(), RequestError> {
        request.scope = scope.to_string();
        loop {
            let page = client.call(request.clone()).await?;
            self.items.extend(page.items);
            self.steps
                .append(&mut parse_all("steps", page.steps).map_err(invalid_argument)?);
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return Ok(());
            }
        }
    }
}

pub fn plan_request(kind: JobKind) -> v1::PlanJobRequest {
    v1::PlanJobRequest {
        kind: kind.into(),
        ..v1::PlanJobRequest::default()
    }
}

/// Returns the commands that start a job for every [`COMMANDS_MAX`] steps.
pub fn start_commands(client: &Client, kind: JobKind, steps: &[Command]) -> Vec<Command> {
    let start = |steps: &[Command]| {
        GovernanceCommand::StartJob {
            id: format!("{:012x}", client.env().random() >> 16),
            kind,
            steps: steps.to_vec(),
        }
        .into()
    };
    steps.chunks(COMMANDS_MAX).map(start).collect()
}

/// Returns a job of the client's tenant.
///
/// # Errors
/// Returns `PV-NOT-FOUND` if it does not exist.
pub async fn fetch(client: &Client, id: &str) -> Result<v1::Job, RequestError> {
    let tenant = &client.config().tenant;
    let request = v1::ListJobsRequest {
        tenant: tenant.to_string(),
        id: id.to_owned(),
    };
    let not_found = || {
        RequestError::new(
            Class::NotFound,
            ErrorCode::NotFound,
            format!("job {id} not found in tenant {tenant}"),
        )
    };
    client
        .call(request)
        .await?
        .jobs
        .pop()
        .filter(|job| job.id == id)
        .ok_or_else(not_found)
}

/// Returns the completed and the total work, in instances for the transfer of one study and otherwise in steps.
pub fn progress(job: &v1::Job) -> (u64, u64) {
    match &job.current {
        Some(report) if report.total_instances > 0 && job.done + job.remaining == 1 => {
            (report.done_instances.into(), report.total_instances.into())
        }
        _ => (job.done, job.done + job.remaining),
    }
}

/// Returns the error after which the current step is being retried.
pub fn obstacle(job: &v1::Job) -> Option<&v1::StepReport> {
    job.current
        .as_ref()
        .filter(|report| !report.finished && !report.error.is_empty())
}

/// Converts an error that a plan or a job has reported.
pub fn reported_error(code: &str, message: String) -> RequestError {
    let code = ErrorCode::from_name(code).unwrap_or(ErrorCode::Rejected);
    RequestError::new(Class::Reject, code, message)
}

pub fn errors(job: &v1::Job) -> impl Iterator<Item = &v1::StepReport> {
    job.failures.iter().chain(obstacle(job))
}

/// Returns a row of `pacsvault cluster job list --json`.
pub fn row(job: &v1::Job) -> Value {
    let (done, total) = progress(job);
    let describe =
        |report: &v1::StepReport| json!({"code": report.error_code, "message": report.error});
    json!({
        "job": job.id,
        "kind": kind_name(job.kind()),
        "state": state_name(job.state()),
        "done": (job.kind() != JobKind::Drain).then_some(done),
        "remaining": total.saturating_sub(done),
        "started": (job.started_millis > 0).then(|| time_text(job.started_millis)),
        "requested_by": job.requested_by,
        "approved_by": job.approved_by,
        "errors": Vec::from_iter(errors(job).map(describe)),
    })
}

/// Returns the step that sends `study` to `peer`, optionally `through` a specific gateway.
pub fn send_step(client: &Client, study: &Uid, peer: &str, through: Option<String>) -> Command {
    let config = client.config();
    let send = job_task::Send {
        peer: peer.to_owned(),
        gateway: through.unwrap_or_default(),
        site: config
            .site
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
    };
    GovernanceCommand::Task(
        ObjectScope::for_study(&config.tenant, study.clone()),
        job_task::Kind::Send(send),
    )
    .into()
}

/// Returns the step that moves `instances` of `study` to `target`, or else to a new study.
pub fn move_step(client: &Client, study: Uid, instances: &[Uid], target: Option<Uid>) -> Command {
    let task = job_task::Move {
        instances: instances.iter().map(Uid::to_string).collect(),
        target: target.map(|uid| uid.to_string()).unwrap_or_default(),
    };
    let scope = ObjectScope::for_study(&client.config().tenant, study);
    GovernanceCommand::Task(scope, job_task::Kind::Move(task)).into()
}
