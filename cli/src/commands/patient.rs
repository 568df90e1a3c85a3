//! The `patient` commands.

use pacsvault_cli_args::Patient;
use pacsvault_model::{
    catalog::command::Govern,
    ids::{Extent, Uid},
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::json;

use super::{
    audit::history,
    shared::{
        destructive::{deletions, destroy},
        erasure::prove_erased,
        retention_status::{about, of_patient, standings},
    },
    study::correct,
};
use crate::{
    context::Context,
    failure::Failure,
    output::{dry_run, show},
    resolve::object::extent,
};

/// Actions by which somebody learns something of a patient.
const LOOKING: [&str; 7] = ["search", "list", "read", "export", "emergency", "share", "revoke-share"];

pub async fn run(context: &Context, command: Patient) -> Result<(), Failure> {
    match command {
        Patient::Merge(args) => correct::merge(context, args).await,
        Patient::Erase { verify, .. } if !verify.is_empty() => check_erased(context, verify).await,
        Patient::Erase { patient, study, yes, .. } => erase(context, patient, &study, yes).await,
        Patient::AccessReport { patient } => access_report(context, patient).await,
    }
}

async fn check_erased(context: &Context, studies: Vec<Uid>) -> Result<(), Failure> {
    let client = context.connect()?;
    let studies = studies.into_iter().map(|study| Extent::of_study(&client.config().tenant, study));
    prove_erased(context, &client, &Vec::from_iter(studies)).await
}

async fn erase(context: &Context, patient: Option<String>, studies: &[String], yes: bool) -> Result<(), Failure> {
    let client = context.connect()?;
    let mut all = if let Some(patient) = patient { of_patient(&client, patient).await? } else { Vec::new() };
    for one in all.iter_mut().filter(|one| one.multiple_patients) {
        "the study also contains data of another patient; use `pacsvault patient erase --study UID` to erase all of it"
            .clone_into(&mut one.retention_reason);
    }
    for study in studies {
        all.extend(standings(&client, about(&extent(&client, study)?)).await?);
    }
    let row = |it: &v1::RetentionStatus| json!({"study": it.scope, "objects": it.objects, "trashed": it.trashed, "blocked_by": it.retention_reason});
    show(context.out, &["study", "objects", "trashed", "blocked_by"], all.iter().map(row));
    if !yes {
        return dry_run(context.out);
    }
    let (mut commands, mut erased) = (Vec::new(), Vec::new());
    for one in all.iter().filter(|one| one.retention_reason.is_empty()) {
        let study = extent(&client, &one.scope)?;
        commands.extend(deletions(&client, &one.scope).await?);
        commands.push(Govern::Erase(study.clone()).into());
        erased.push(study);
    }
    destroy(context, &client, &commands).await?;
    prove_erased(context, &client, &erased).await?;
    match all.len() - erased.len() {
        0 => Ok(()),
        left => Err(Failure::failed(
            ErrorCode::ErasureIncomplete,
            format!("cannot erase {left} of {} studies; the output lists what blocks each one", all.len()),
        )),
    }
}

async fn access_report(context: &Context, patient: String) -> Result<(), Failure> {
    let (client, mut all) = (context.connect()?, Vec::new());
    for study in of_patient(&client, patient).await? {
        all.extend(history(context, &client, study.scope).await?);
    }
    all.retain(|one| LOOKING.iter().any(|action| one["action"] == *action));
    all.sort_by_key(|one| one["number"].as_u64());
    show(context.out, &["time", "actor", "action", "denied", "resource", "reason", "detail"], all);
    Ok(())
}
