//! Queries for the retention status of studies and buckets that are selected by name or by patient.

use pacsvault_cli_args::retention::ScopeSelection;
use pacsvault_client::Client;
use pacsvault_model::wire::v1;
use pacsvault_ports::peer::ErrorCode;

use crate::{failure::Failure, resolve::object::parse_scope};

/// Returns a request for the retention status of a tenant, study or bucket.
pub fn retention_request(scope: &impl ToString) -> v1::ExplainRetentionRequest {
    v1::ExplainRetentionRequest {
        scope: scope.to_string(),
        ..v1::ExplainRetentionRequest::default()
    }
}

/// Returns the statuses from all pages of the response to `request`.
pub async fn fetch_statuses(
    client: &Client,
    request: v1::ExplainRetentionRequest,
) -> Result<Vec<v1::RetentionStatus>, Failure> {
    let mut statuses = Vec::new();
    client
        .governance()
        .explain_retention(request, |status| statuses.push(status))
        .await?;
    Ok(statuses)
}

/// Returns the status of each study of `patient` in the client's tenant, including the studies of
/// merged patients.
pub async fn fetch_patient_statuses(
    client: &Client,
    patient: String,
) -> Result<Vec<v1::RetentionStatus>, Failure> {
    // A request with an empty patient ID would select every study of the tenant.
    if patient.trim().is_empty() {
        return Err(Failure::usage("--patient must not be empty"));
    }
    fetch_statuses(
        client,
        v1::ExplainRetentionRequest {
            patient,
            describe_patients: true,
            ..retention_request(&client.config().tenant)
        },
    )
    .await
}

/// Returns the status of the studies and buckets that are selected by name or by patient. Fails if
/// one that is selected by name has no objects, not even in the trash.
pub async fn fetch_selected_statuses(
    client: &Client,
    selection: ScopeSelection,
) -> Result<Vec<v1::RetentionStatus>, Failure> {
    if let Some(patient) = selection.patient {
        return fetch_patient_statuses(client, patient).await;
    }
    let mut statuses = Vec::new();
    for name in &selection.names {
        statuses
            .extend(fetch_statuses(client, retention_request(&parse_scope(client, name)?)).await?);
    }
    match statuses
        .iter()
        .find(|status| status.objects + status.trashed == 0)
    {
        Some(status) => Err(Failure::new(
            ErrorCode::NotFound,
            format!("no objects found in {}", status.scope),
        )),
        None => Ok(statuses),
    }
}
