//! The `patient merge` and `patient update` commands, which store standing rules.

use pacsvault_cli_args::{Merge, PatientChange, PatientUpdate};
use pacsvault_client::{
    Client,
    curation::{
        assignment::Assignment,
        merge::MergePlan,
        patient::{label_text, parse_values, plan_rows},
    },
};
use pacsvault_dicom::{DEMOGRAPHIC_TAGS, Demographics};
use pacsvault_model::wire::v1::{self, change_patient_request::Change};

use super::lookup::unknown_patient;
use crate::{
    commands::shared::assignment,
    context::Context,
    failure::Failure,
    output::{eprint_line, print_records, report_done, report_dry_run},
};

const PLAN_FIELDS: [&str; 6] = ["role", "patient", "name", "birth_date", "sex", "studies"];

/// Merges a patient into another, or undoes such a merge. Without `--yes`, only shows both.
pub async fn merge(context: &Context, args: Merge) -> Result<(), Failure> {
    let client = context.connect()?;
    let request = dry_run_request(&client, &args.from, &args.values, &args.confirmation)?;
    let plan = MergePlan::new(&client, request, &args.into, args.undo).await?;
    print_records(context.out, &PLAN_FIELDS, plan.rows.clone());
    if plan.is_needed {
        for warning in plan.warnings.iter().filter(|_| !context.out.json) {
            eprint_line(format!("warning: {warning}"));
        }
        assignment::check(
            &plan.assignment,
            args.confirmation.yes,
            args.confirmation.force,
        )?;
        if !args.confirmation.yes {
            return report_dry_run(context.out);
        }
    }
    report_done(context.out, format!("\n{}", plan.execute(&client).await?))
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
    if patient.studies.is_empty() && patient.history.is_empty() {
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
    let current = patient
        .statements
        .last()
        .map(Demographics::from)
        .unwrap_or_default();
    let values = Vec::from_iter(request.demographics.iter().cloned().map(Into::into));
    let overrides_contradiction =
        !patient.is_unidentified && current.compare(&current.with(&values)).is_other_person();
    if overrides_contradiction {
        let difference = Assignment::new([current.clone()], &[current.with(&values)]);
        assignment::check(&difference, args.confirmation.yes, args.confirmation.force)?;
    }
    if !args.confirmation.yes {
        return report_dry_run(context.out);
    }
    let confirmed = v1::ChangePatientRequest {
        patient: plan.patient,
        dry_run: false,
        overrides_contradiction,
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
