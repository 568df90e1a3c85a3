//! The `patient merge` and `patient update` commands, which store standing rules.

use pacsvault_cli_args::{Merge, PatientChange, PatientUpdate};
use pacsvault_client::Client;
use pacsvault_dicom::DEMOGRAPHIC_TAGS;
use pacsvault_dicom::Demographics;
use pacsvault_model::wire::v1::{self, change_patient_request::Change};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::lookup::unknown_patient;
use crate::{
    commands::shared::patient::{label_text, parse_values, with_patient},
    context::Context,
    failure::Failure,
    output::{eprint_line, print_records, report_done, report_dry_run},
};

const PLAN_FIELDS: [&str; 6] = ["role", "patient", "name", "birth_date", "sex", "studies"];

/// Merges a patient into another, or undoes such a merge. Without `--yes`, only shows both.
pub async fn merge(context: &Context, args: Merge) -> Result<(), Failure> {
    let client = context.connect()?;
    let change = |target: &str| {
        if args.undo {
            Change::UnmergeFrom(target.to_owned())
        } else {
            Change::MergeInto(target.to_owned())
        }
    };
    let request = v1::ChangePatientRequest {
        change: Some(change(&args.into)),
        ..dry_run_request(&client, &args.from, &args.values, &args.confirmation)?
    };
    let plan = client.patients().change(request.clone()).await?;
    let source = describe(&client, &plan.patient).await?;
    let target = describe(&client, &plan.target).await?;
    // The plan shows the demographics that the studies of the source have without the merge.
    let source_demographics = if source.survivor == source.patient {
        &source.presented
    } else {
        &source.received
    };
    let mut rows = plan_rows("source", &source, source_demographics);
    rows.extend(plan_rows("target", &target, &target.presented));
    print_records(context.out, &PLAN_FIELDS, rows);
    let source_label = label_text(&plan.patient);
    let target_label = label_text(&plan.target);
    if !plan.changed {
        let state = if args.undo { "not" } else { "already" };
        let message = format!("\nPatient {source_label} is {state} merged into {target_label}.");
        return report_done(context.out, message);
    }
    if !args.undo && !context.out.json {
        warn_about_demographics(&source, &target, args.values.is_empty());
    }
    if !args.confirmation.yes {
        return report_dry_run(context.out);
    }
    // The exact labels select the patients in the plan, even if another issuer has appeared since.
    let confirmed = v1::ChangePatientRequest {
        patient: plan.patient,
        change: Some(change(&plan.target)),
        dry_run: false,
        ..request
    };
    client.patients().change(confirmed).await?;
    let message = if args.undo {
        format!("\nUndid the merge of patient {source_label} into {target_label}.")
    } else {
        format!("\nMerged patient {source_label} into {target_label}.")
    };
    report_done(context.out, message)
}

fn warn_about_demographics(
    source: &v1::PatientDescription,
    target: &v1::PatientDescription,
    copies_demographics: bool,
) {
    let has_other_birth_date = source.presented.iter().map(Demographics::from).any(|own| {
        let mut others = target.presented.iter().map(Demographics::from);
        others.any(|other| own.has_other_birth_date(&other))
    });
    if has_other_birth_date {
        eprint_line("warning: the birth dates differ; check that both IDs belong to one person");
    }
    if copies_demographics && target.studies.is_empty() && !source.studies.is_empty() {
        eprint_line(
            "warning: the target has no studies, so the source keeps its name, birth date and sex; \
             to change them, add PatientName=NAME and other values, or run `pacsvault patient \
             update` later",
        );
    }
}

/// Updates the demographics of a patient, or undoes all updates. Without `--yes`, only shows them.
pub async fn update(context: &Context, args: PatientUpdate) -> Result<(), Failure> {
    let client = context.connect()?;
    let change = if args.undo {
        Change::Reset(true)
    } else {
        Change::Update(true)
    };
    let request = v1::ChangePatientRequest {
        change: Some(change),
        ..dry_run_request(&client, &args.patient, &args.values, &args.confirmation)?
    };
    let plan = client.patients().change(request.clone()).await?;
    let patient = describe(&client, &plan.patient).await?;
    if patient.survivor != patient.patient && !args.undo {
        let message = "cannot update the patient: it has been merged into another one";
        return Err(Failure::new(ErrorCode::InvalidArgument, message)
            .with_hint("update the surviving patient, which `pacsvault patient show` names"));
    }
    if !plan.changed && patient.studies.is_empty() && patient.history.is_empty() {
        return Err(unknown_patient());
    }
    let new_demographics = if args.undo {
        patient.received.clone()
    } else {
        let mut updated = patient.presented.clone();
        for summary in &mut updated {
            apply_values(summary, &request.demographics);
        }
        updated.dedup();
        updated
    };
    let mut rows = plan_rows("current", &patient, &patient.presented);
    rows.extend(plan_rows("new", &patient, &new_demographics));
    print_records(context.out, &PLAN_FIELDS, rows);
    let label = label_text(&plan.patient);
    if !plan.changed {
        let message = format!("\nPatient {label} already has these demographics.");
        return report_done(context.out, message);
    }
    if !args.confirmation.yes {
        return report_dry_run(context.out);
    }
    let confirmed = v1::ChangePatientRequest {
        patient: plan.patient,
        dry_run: false,
        ..request
    };
    client.patients().change(confirmed).await?;
    report_done(context.out, format!("\nUpdated patient {label}."))
}

fn apply_values(summary: &mut v1::PatientSummary, values: &[v1::Attribute]) {
    let fields = [&mut summary.name, &mut summary.birth_date, &mut summary.sex];
    for (tag, field) in DEMOGRAPHIC_TAGS.into_iter().zip(fields) {
        if let Some(value) = values.iter().find(|value| value.tag == tag) {
            field.clone_from(&value.value);
        }
    }
}

/// Returns a request that validates a change. The caller must set the type of change.
fn dry_run_request(
    client: &Client,
    patient: &str,
    terms: &[String],
    confirmation: &PatientChange,
) -> Result<v1::ChangePatientRequest, Failure> {
    let values = parse_values(
        terms,
        |tag| DEMOGRAPHIC_TAGS.contains(&tag),
        "specify PatientName, PatientBirthDate or PatientSex; to change the ID of a patient, use \
         `pacsvault patient merge OLD NEW`",
    )?;
    Ok(v1::ChangePatientRequest {
        tenant: client.config().tenant.to_string(),
        patient: patient.to_owned(),
        demographics: values.iter().map(Into::into).collect(),
        reason: confirmation.reason.clone().unwrap_or_default(),
        dry_run: true,
        ..v1::ChangePatientRequest::default()
    })
}

async fn describe(client: &Client, label: &str) -> Result<v1::PatientDescription, Failure> {
    let tenant = &client.config().tenant;
    Ok(client.patients().describe(tenant, label).await?)
}

/// Returns one row for each of `demographics`, or a single row if there are none.
fn plan_rows(
    role: &str,
    patient: &v1::PatientDescription,
    demographics: &[v1::PatientSummary],
) -> Vec<Value> {
    let unknown = [v1::PatientSummary::default()];
    let demographics = if demographics.is_empty() {
        &unknown
    } else {
        demographics
    };
    let to_row = |summary: &v1::PatientSummary| {
        let summary = v1::PatientSummary {
            patient: patient.patient.clone(),
            ..summary.clone()
        };
        with_patient(
            json!({"role": role, "studies": patient.studies.len()}),
            &summary,
        )
    };
    demographics.iter().map(to_row).collect()
}
