//! Jobs, and the requests that await two-person approval.

use axum::{
    extract::{Path, RawQuery, State},
    http::StatusCode,
};
use pacsvault_client::{
    approvals::{affected_studies, describe_command},
    jobs,
};
use pacsvault_model::{
    catalog::{Command, approval, command::GovernanceCommand, jobs::kind_name},
    ids::Digest,
    wire::v1::{self, JobState},
};
use pacsvault_view::text::time_text;
use pacsvault_web::response::Json;
use serde::Deserialize;
use serde_json::{Value, json};

use super::change::{
    Change, Outcome, PAGE_ROWS, PATIENT_COLUMNS, Plan, describe_study, done, page, parse,
};
use crate::dicomweb::{response::HttpError, state::WebState};

/// Returns one page of the jobs, newest first.
pub async fn list(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
) -> Result<Json, HttpError> {
    let request = v1::ListJobsRequest {
        tenant: state.gateway.tenant().to_string(),
        id: String::new(),
    };
    let mut jobs = state.gateway.client.call(request).await?.jobs;
    jobs.reverse();
    Ok(Json(page(query.as_deref(), jobs.iter().map(jobs::row))))
}

pub async fn cancel(
    State(state): State<WebState>,
    Path(id): Path<String>,
    Change(_, confirmation): Change<Value>,
) -> Outcome {
    let client = &state.gateway.client;
    let job = jobs::fetch(client, &id).await?;
    confirmation.require(Plan {
        summary: format!(
            "Cancel the {} job of {}. Its completed steps are not undone.",
            kind_name(job.kind()),
            job.requested_by
        ),
        ..Plan::default()
    })?;
    let command =
        GovernanceCommand::SetJobState(state.gateway.tenant().clone(), id, JobState::Canceled);
    client.governance().execute(&[command.into()]).await?;
    Ok(done("Canceled the job."))
}

fn steps_of(request: &v1::ApprovalRequest) -> Result<Vec<Command>, HttpError> {
    let commands = approval::commands(request)
        .map_err(|error| HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(commands.iter().flat_map(Command::steps).cloned().collect())
}

pub async fn approvals(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
) -> Result<Json, HttpError> {
    let overview = state.gateway.client.governance().overview().await?;
    let policy = overview.policy.unwrap_or_default();
    let mut rows = Vec::new();
    for request in &overview.requests {
        let steps = steps_of(request)?;
        rows.push(json!({
            "request": approval::digest(request).to_string(),
            "requested_by": request.requested_by,
            "expires_at": time_text(request.until_millis),
            "operations": steps.len(),
            "first_operation": steps.first().map(|step| describe_command(step, &policy).join("; ")),
        }));
    }
    Ok(Json(page(query.as_deref(), rows.into_iter())))
}

#[derive(Deserialize)]
pub struct Decision {
    approve: bool,
}

pub async fn decide(
    State(state): State<WebState>,
    Path(digest): Path<String>,
    Change(Decision { approve }, confirmation): Change<Decision>,
) -> Outcome {
    let client = &state.gateway.client;
    let digest: Digest = parse(&digest)?;
    let overview = client.governance().overview().await?;
    let request = overview
        .requests
        .iter()
        .find(|request| approval::digest(request) == digest);
    let request = request
        .ok_or_else(|| HttpError::new(StatusCode::NOT_FOUND, "the request is not pending"))?;
    let policy = overview.policy.unwrap_or_default();
    let steps = steps_of(request)?;
    let scopes = affected_studies(&steps);
    let (verb, command, message) = if approve {
        (
            "Approve and execute",
            GovernanceCommand::Approve(digest),
            "Approved the request.",
        )
    } else {
        (
            "Decline",
            GovernanceCommand::Decline(digest),
            "Declined the request.",
        )
    };
    let mut plan = Plan {
        summary: format!("{verb} this request of {}.", request.requested_by),
        columns: PATIENT_COLUMNS,
        details: steps
            .iter()
            .flat_map(|step| describe_command(step, &policy))
            .collect(),
        ..Plan::default()
    };
    for scope in scopes.iter().take(PAGE_ROWS) {
        plan.rows.extend(describe_study(client, scope).await?);
    }
    if scopes.len() > PAGE_ROWS {
        plan.warnings.push(format!(
            "the table has only {PAGE_ROWS} of {} studies",
            scopes.len()
        ));
    }
    confirmation.require(plan)?;
    client.governance().execute(&[command.into()]).await?;
    Ok(done(message))
}
