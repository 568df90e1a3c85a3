//! The `patient` commands, which show, merge, update and erase patients, and report who has accessed
//! their data.

mod change;
mod erase;
mod lookup;
mod show;

use pacsvault_cli_args::{ErasureWait, Patient};
use pacsvault_client::audit::DISCLOSURE_ACTIONS;
use pacsvault_model::ids::{ObjectScope, Uid};

use super::{
    audit::read_history,
    shared::{erasure::require_complete, retention_status::fetch_patient_statuses},
};
use crate::{context::Context, failure::Failure, output::print_records};

pub async fn run(context: &Context, command: Patient) -> Result<(), Failure> {
    match command {
        Patient::Show { patient } => show::run(context, &patient).await,
        Patient::Merge(args) => change::merge(context, args).await,
        Patient::Update(args) => change::update(context, args).await,
        Patient::Erase {
            patient,
            study,
            yes,
            wait,
        } => erase::run(context, patient, &study, yes, &wait).await,
        Patient::ErasureStatus { studies, wait } => erasure_status(context, studies, &wait).await,
        Patient::AccessReport { patient } => print_access_report(context, patient).await,
    }
}

async fn erasure_status(
    context: &Context,
    studies: Vec<Uid>,
    wait: &ErasureWait,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let studies = studies
        .into_iter()
        .map(|study| ObjectScope::for_study(&client.config().tenant, study));
    require_complete(context, &client, &Vec::from_iter(studies), wait).await
}

async fn print_access_report(context: &Context, patient: String) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut records = Vec::new();
    for study in fetch_patient_statuses(&client, patient).await? {
        records.extend(read_history(context, &client, study.scope).await?);
    }
    records.retain(|record| {
        DISCLOSURE_ACTIONS
            .iter()
            .any(|action| record["action"] == *action)
    });
    records.sort_by_key(|record| record["number"].as_u64());
    print_records(
        context.out,
        &[
            "time", "actor", "source", "action", "denied", "resource", "reason", "detail",
        ],
        records,
    );
    Ok(())
}
