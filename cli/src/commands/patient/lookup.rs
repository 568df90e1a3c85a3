//! Looks up the patient that a command names.

use pacsvault_client::Client;
use pacsvault_model::wire::v1;
use pacsvault_ports::peer::ErrorCode;

use crate::failure::Failure;

/// Describes the patient under which the studies of the patient `label` are presented.
pub(super) async fn describe_survivor(
    client: &Client,
    label: &str,
) -> Result<v1::PatientDescription, Failure> {
    let tenant = &client.config().tenant;
    let patient = client.patients().describe(tenant, label).await?;
    if patient.survivor != patient.patient {
        return Ok(client
            .patients()
            .describe(tenant, &patient.survivor)
            .await?);
    }
    if patient.studies.is_empty() && patient.history.is_empty() && patient.aliases.is_empty() {
        return Err(unknown_patient());
    }
    Ok(patient)
}

pub(super) fn unknown_patient() -> Failure {
    Failure::new(ErrorCode::NotFound, "no study found for this patient")
        .with_hint("search by name with `pacsvault find`, and check the issuer and --tenant")
}
