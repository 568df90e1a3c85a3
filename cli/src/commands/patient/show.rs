//! The `patient show` command.

use pacsvault_client::curation::patient::{label_text, with_patient};
use pacsvault_model::wire::v1;
use serde_json::{Value, json};

use super::lookup::describe_survivor;
use crate::commands::shared::study_names::with_study;
use crate::{
    commands::shared::retention_status::fetch_patient_statuses,
    context::Context,
    failure::Failure,
    output::{Output, print_records, time_text},
};

const DEMOGRAPHICS_FIELDS: [&str; 5] = ["state", "patient", "name", "birth_date", "sex"];
const STUDY_FIELDS: [&str; 7] = [
    "study",
    "patients",
    "study_date",
    "description",
    "objects",
    "trashed",
    "holds",
];
const HISTORY_FIELDS: [&str; 8] = [
    "time",
    "changed_by",
    "patient",
    "merged_into",
    "name",
    "birth_date",
    "sex",
    "reason",
];

/// Shows the surviving patient of `label`, together with all patients that are merged into it.
pub async fn run(context: &Context, label: &str) -> Result<(), Failure> {
    let client = context.connect()?;
    let out = context.out;
    let patient = describe_survivor(&client, label).await?;
    let statuses = fetch_patient_statuses(&client, patient.patient.clone()).await?;
    let mut history = history_rows(&patient);
    for alias in &patient.aliases {
        let tenant = &client.config().tenant;
        history.extend(history_rows(
            &client.patients().describe(tenant, alias).await?,
        ));
    }
    history.sort_by_key(|(time_ms, _)| *time_ms);
    let history = Vec::from_iter(history.into_iter().map(|(_, row)| row));
    let mut demographics = Vec::new();
    for (state, summaries) in [
        ("stated", &patient.statements),
        ("presented", &patient.presented),
        ("received", &patient.received),
    ] {
        let to_row = |summary| with_patient(json!({"state": state}), summary);
        demographics.extend(summaries.iter().map(to_row));
    }
    let studies = Vec::from_iter(statuses.iter().map(|status| study_row(out, status)));
    let label = label_text(&patient.patient);
    let aliases = Vec::from_iter(patient.aliases.iter().map(|alias| label_text(alias)));
    if out.json {
        out.print_json(&json!({
            "patient": label,
            "merged_patients": aliases,
            "conflicts": patient.conflicts,
            "demographics": demographics,
            "studies": studies,
            "history": history,
        }));
        return Ok(());
    }
    out.print_line(format!("Patient: {label}"));
    for (title, values) in [
        ("Merged patients", &aliases),
        ("Open conflicts", &patient.conflicts),
    ] {
        if !values.is_empty() {
            out.print_line(format!("{title}: {}", values.join(", ")));
        }
    }
    for (title, fields, rows) in [
        ("Demographics", &DEMOGRAPHICS_FIELDS[..], demographics),
        ("Studies", &STUDY_FIELDS, studies),
        ("Merges and updates", &HISTORY_FIELDS, history),
    ] {
        if !rows.is_empty() {
            out.print_line(format!("\n{title}:"));
            print_records(out, fields, rows);
        }
    }
    Ok(())
}

fn study_row(out: Output, status: &v1::RetentionStatus) -> Value {
    let row = json!({
        "study": status.scope,
        "objects": status.objects,
        "trashed": status.trashed,
        "holds": Vec::from_iter(status.holds.iter().map(|hold| &hold.name)),
    });
    with_study(row, status, out)
}

/// Returns the state of `patient` after each change, together with the time of the change.
fn history_rows(patient: &v1::PatientDescription) -> Vec<(u64, Value)> {
    let to_row = |entry: &v1::PatientHistoryEntry| {
        let row = json!({
            "time": time_text(entry.time_millis),
            "changed_by": entry.changed_by,
            "merged_into": label_text(&entry.merged_into),
            "reason": entry.reason,
        });
        let summary = v1::PatientSummary {
            patient: patient.patient.clone(),
            ..entry.demographics.clone().unwrap_or_default()
        };
        (entry.time_millis, with_patient(row, &summary))
    };
    patient.history.iter().map(to_row).collect()
}
