//! Queries for the retention status of studies and buckets that are selected by name or by patient.

use pacsvault_cli_args::retention::Reach;
use pacsvault_client::Client;
use pacsvault_model::wire::v1;
use pacsvault_ports::peer::ErrorCode;

use crate::{failure::Failure, resolve::object::extent};

pub fn about(extent: &impl ToString) -> v1::ExplainRetentionRequest {
    v1::ExplainRetentionRequest { scope: extent.to_string(), ..v1::ExplainRetentionRequest::default() }
}

pub async fn standings(
    client: &Client,
    asked: v1::ExplainRetentionRequest,
) -> Result<Vec<v1::RetentionStatus>, Failure> {
    let mut all = Vec::new();
    client.governance().explain_retention(asked, |standing| all.push(standing)).await?;
    Ok(all)
}

pub async fn of_patient(client: &Client, patient: String) -> Result<Vec<v1::RetentionStatus>, Failure> {
    // Without a patient the question would be about all.
    if patient.trim().is_empty() {
        return Err(Failure::usage("--patient must not be empty"));
    }
    standings(client, v1::ExplainRetentionRequest { patient, ..about(&client.config().tenant) }).await
}

/// What is named, by itself or by its patient.
pub async fn reached(client: &Client, reach: Reach) -> Result<Vec<v1::RetentionStatus>, Failure> {
    if let Some(patient) = reach.patient {
        return of_patient(client, patient).await;
    }
    let mut all = Vec::new();
    for name in &reach.names {
        all.extend(standings(client, about(&extent(client, name)?)).await?);
    }
    match all.iter().find(|one| one.objects + one.trashed == 0) {
        Some(one) => Err(Failure::failed(ErrorCode::NotFound, format!("no objects found in {}", one.scope))),
        None => Ok(all),
    }
}
