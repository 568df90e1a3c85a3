//! The `patient` commands, which merge patients, erase their studies and report who has accessed
//! their data.

use pacsvault_cli_args::{ErasureWait, Patient};
use pacsvault_model::{
    catalog::command::GovernanceCommand,
    ids::{ObjectScope, Uid},
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::json;

use super::{
    audit::read_history,
    shared::{
        destructive::{execute_or_request_approval, study_delete_commands},
        erasure::{report_started, require_complete},
        retention_status::{fetch_patient_statuses, fetch_statuses, retention_request},
    },
    study::correct,
};
use crate::{
    context::Context,
    failure::Failure,
    output::{print_records, report_dry_run},
    resolve::object::parse_scope,
};

/// The audit actions that disclose a patient's data or control its disclosure.
const DISCLOSURE_ACTIONS: [&str; 7] = [
    "search",
    "list",
    "read",
    "export",
    "emergency",
    "share",
    "revoke-share",
];

pub async fn run(context: &Context, command: Patient) -> Result<(), Failure> {
    match command {
        Patient::Merge(args) => correct::merge(context, args).await,
        Patient::Erase {
            patient,
            study,
            yes,
            wait,
        } => erase(context, patient, &study, yes, &wait).await,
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

/// Erases the studies of `patient` and the studies in `studies`. Without `yes`, only lists them.
///
/// A study is skipped if a retention rule or legal hold protects it, or if it was selected by
/// patient and also contains data of another patient. The command then fails after it has erased
/// the other studies.
async fn erase(
    context: &Context,
    patient: Option<String>,
    studies: &[String],
    yes: bool,
    wait: &ErasureWait,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut statuses = if let Some(patient) = patient {
        fetch_patient_statuses(&client, patient).await?
    } else {
        Vec::new()
    };
    for status in statuses
        .iter_mut()
        .filter(|status| status.multiple_patients)
    {
        "the study also contains data of another patient; use `pacsvault patient erase --study \
         UID` to erase all of it"
            .clone_into(&mut status.retention_reason);
    }
    for study in studies {
        statuses.extend(
            fetch_statuses(&client, retention_request(&parse_scope(&client, study)?)).await?,
        );
    }
    let row = |status: &v1::RetentionStatus| {
        json!({
            "study": status.scope,
            "objects": status.objects,
            "trashed": status.trashed,
            "blocked_by": status.retention_reason,
        })
    };
    print_records(
        context.out,
        &["study", "objects", "trashed", "blocked_by"],
        statuses.iter().map(row),
    );
    if !yes {
        return report_dry_run(context.out);
    }
    let mut commands = Vec::new();
    let mut erased = Vec::new();
    for status in statuses
        .iter()
        .filter(|status| status.retention_reason.is_empty())
    {
        let study = parse_scope(&client, &status.scope)?;
        commands.extend(study_delete_commands(&client, &status.scope).await?);
        commands.push(GovernanceCommand::Erase(study.clone()).into());
        erased.push(study);
    }
    execute_or_request_approval(context, &client, &commands).await?;
    if wait.wait {
        require_complete(context, &client, &erased, wait).await?;
    } else {
        report_started(context, &client, &erased).await?;
    }
    match statuses.len() - erased.len() {
        0 => Ok(()),
        blocked_count => Err(Failure::new(
            ErrorCode::ErasureIncomplete,
            format!(
                "cannot erase {blocked_count} of {} studies; the output lists what blocks each one",
                statuses.len()
            ),
        )),
    }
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
