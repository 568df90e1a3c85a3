//! The `conflict` commands, which review the evidence that the patient of a study may be wrong.

use pacsvault_cli_args::{Conflict, Keep};
use pacsvault_client::curation::{
    conflicts::{Acceptance, find, meaning, statements_title},
    patient::{summary_of, with_patient, with_patients},
    pending,
};
use pacsvault_dicom::Patient;
use pacsvault_model::{
    catalog::{CommittedVersion, identity::conflict_kind_name},
    wire::v1::{self, ConflictKind},
};
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Output, eprint_line, print_records, report_done, report_dry_run, time_text},
};

pub async fn run(context: &Context, command: Conflict) -> Result<(), Failure> {
    let client = context.connect()?;
    let tenant = &client.config().tenant;
    let out = context.out;
    match command {
        Conflict::List => {
            let mut conflicts = client.patients().conflicts(tenant).await?;
            conflicts.sort_by_key(|conflict| conflict.since_millis);
            print_records(
                out,
                &["conflict", "kind", "since", "studies", "patients"],
                conflicts.iter().map(|conflict| list_row(out, conflict)),
            );
            if !out.json && !conflicts.is_empty() {
                eprint_line(
                    "\nRun `pacsvault patient conflict show CONFLICT` to see how to resolve one.",
                );
            }
            Ok(())
        }
        Conflict::Show { id } => {
            let conflict = find(&client, id).await?;
            let versions = match pending::versions(&client, &conflict).await {
                Err(error) if error.is_denial() => Vec::new(),
                result => result?,
            };
            print_conflict(out, &conflict, &versions);
            if !out.json {
                out.print_line("\nTo resolve the conflict:");
                for (cause, command) in remedies(&conflict) {
                    out.print_line(format!("- If {cause}:\n    {command}"));
                }
            }
            Ok(())
        }
        Conflict::Accept { id, keep, yes } => {
            let plan =
                Acceptance::plan(&client, id, keep.map(|keep| keep == Keep::Pending)).await?;
            print_conflict(out, &plan.conflict, &plan.pending_versions);
            for warning in &plan.warnings {
                eprint_line(format!("warning: {warning}"));
            }
            if !yes {
                return report_dry_run(out);
            }
            let bar = out.count_bar(plan.pending_versions.len() as u64);
            plan.execute(&client, || bar.inc(1)).await?;
            bar.finish_and_clear();
            report_done(out, format!("\nAccepted conflict {id}."))
        }
    }
}

fn summary_row(conflict: &v1::Conflict) -> Value {
    json!({
        "conflict": conflict.id,
        "kind": conflict_kind_name(conflict.kind()),
        "since": time_text(conflict.since_millis),
    })
}

fn list_row(out: Output, conflict: &v1::Conflict) -> Value {
    let mut patients = Vec::new();
    for patient in conflict.studies.iter().flat_map(|study| &study.patients) {
        if !patients.contains(patient) {
            patients.push(patient.clone());
        }
    }
    let mut row = summary_row(conflict);
    row["studies"] = conflict.studies.len().into();
    with_patients(row, &patients, out.json)
}

fn print_conflict(out: Output, conflict: &v1::Conflict, pending: &[CommittedVersion]) {
    let pending_rows = pending.iter().map(|version| {
        let key = version.key().to_string();
        let row = json!({"pending_version": key, "sender": version.origin.sender()});
        with_patient(
            row,
            &summary_of(Patient::from_attributes(version.attributes()).as_ref()),
        )
    });
    let statement_rows = conflict
        .statements
        .iter()
        .map(|patient| with_patient(json!({}), patient));
    let unknown = [v1::PatientSummary::default()];
    let mut rows = Vec::new();
    for study in &conflict.studies {
        let patients = if study.patients.is_empty() {
            &unknown
        } else {
            &study.patients[..]
        };
        let to_row = |patient| with_patient(json!({"study": study.scope}), patient);
        rows.extend(patients.iter().map(to_row));
    }
    if out.json {
        let to_json = |(cause, command)| json!({"cause": cause, "command": command});
        let mut report = summary_row(conflict);
        report["studies"] = rows.into();
        report["statements"] = statement_rows.collect();
        report["pending_versions"] = pending_rows.collect();
        report["remedies"] = remedies(conflict).into_iter().map(to_json).collect();
        return out.print_json(&report);
    }
    out.print_line(format!(
        "Conflict {} ({}), found at {}\n{}\n",
        conflict.id,
        conflict_kind_name(conflict.kind()),
        time_text(conflict.since_millis),
        meaning(conflict.kind())
    ));
    print_records(
        out,
        &["study", "patient", "name", "birth_date", "sex"],
        rows,
    );
    if !conflict.statements.is_empty() {
        out.print_line(format!("\n{}:", statements_title(conflict.kind())));
        print_records(
            out,
            &["patient", "name", "birth_date", "sex"],
            statement_rows,
        );
    }
    if !pending.is_empty() {
        out.print_line("");
        print_records(
            out,
            &[
                "pending_version",
                "sender",
                "patient",
                "name",
                "birth_date",
                "sex",
            ],
            pending_rows,
        );
    }
}

/// Returns the possible causes of `conflict`, each with its command. If the conflict concerns only
/// one study, the commands name it.
fn remedies(conflict: &v1::Conflict) -> Vec<(&'static str, String)> {
    let study = match &conflict.studies[..] {
        [study] => study.scope.rsplit('/').next(),
        _ => None,
    };
    let complete = |(cause, command): &(&'static str, &str)| {
        (
            *cause,
            command.replace("STUDY_UID", study.unwrap_or("STUDY_UID")),
        )
    };
    let mut remedies = Vec::from_iter(corrections(conflict.kind()).iter().map(complete));
    let accept = format!("pacsvault patient conflict accept {} --yes", conflict.id);
    if conflict.kind() == ConflictKind::PendingVersion {
        remedies.push((
            "the pending versions are correct",
            format!("{accept} --use pending"),
        ));
        remedies.push((
            "the current versions are correct",
            format!("{accept} --use current"),
        ));
    } else if conflict.kind() == ConflictKind::Demographics {
        remedies.push(("the images do show this patient", accept));
    } else if conflict.kind() != ConflictKind::Merge {
        remedies.push(("the data is correct as it is", accept));
    }
    remedies
}

/// Returns each possible cause of a conflict, and the command that corrects it.
fn corrections(kind: ConflictKind) -> &'static [(&'static str, &'static str)] {
    match kind {
        ConflictKind::MixedStudy => &[
            (
                "the images show two people",
                "pacsvault study split STUDY_UID --patient ID",
            ),
            (
                "the images show one person, and some have the ID of another",
                "pacsvault study correct STUDY_UID --original-patient WRONG_ID PatientID=ID --reason TEXT",
            ),
            (
                "both IDs belong to the same person",
                "pacsvault patient merge SOURCE TARGET",
            ),
        ],
        ConflictKind::Demographics => &[
            (
                "a study belongs to another person",
                "pacsvault study correct STUDY_UID PatientID=ID --reason TEXT",
            ),
            (
                "two institutions use the ID for different people",
                "pacsvault study correct STUDY_UID IssuerOfPatientID=ISSUER --reason TEXT",
            ),
            (
                "one study contains both people (correct the new study afterward)",
                "pacsvault study split STUDY_UID --series SERIES_UID",
            ),
            (
                "the name has changed, or one value was mistyped",
                "pacsvault patient update ID PatientName=NAME",
            ),
        ],
        ConflictKind::Merge => &[
            (
                "the merge was wrong (then check the studies of TARGET since the merge)",
                "pacsvault patient merge SOURCE TARGET --undo",
            ),
            (
                "the ID now belongs to another person (for each earlier study; then undo the merge, and make any waiting one)",
                "pacsvault study correct STUDY_UID PatientID=TARGET --reason TEXT",
            ),
            (
                "both IDs still belong to the same person",
                "pacsvault patient merge SOURCE TARGET",
            ),
        ],
        ConflictKind::OtherId => &[
            (
                "the ID was mistyped",
                "pacsvault study correct STUDY_UID PatientID=ID --reason TEXT",
            ),
            (
                "both IDs belong to the same person",
                "pacsvault patient merge SOURCE TARGET",
            ),
        ],
        ConflictKind::PendingVersion => &[(
            "you want to compare the files",
            "pacsvault study get STUDY_UID --original",
        )],
        ConflictKind::DuplicateInstance => &[
            (
                "one study is an outdated copy under the wrong patient",
                "pacsvault study reject STUDY_UID --series SERIES_UID --reason-code incorrect-worklist-entry",
            ),
            (
                "both IDs belong to the same person",
                "pacsvault patient merge SOURCE TARGET",
            ),
        ],
        ConflictKind::ErasedStudy => &[(
            "the erasure still applies (first remove the study from the system that sent it)",
            "pacsvault patient erase --study STUDY_UID",
        )],
        ConflictKind::Unspecified => &[],
    }
}
