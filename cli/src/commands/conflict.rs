//! The `conflict` commands, which review the evidence that the patient of a study may be wrong.

use pacsvault_admin::identity::pending;
use pacsvault_cli_args::{Conflict, Keep};
use pacsvault_client::Client;
use pacsvault_dicom::Patient;
use pacsvault_model::{
    catalog::{
        CommittedVersion,
        identity::{ConflictId, conflict_kind_name},
    },
    wire::v1::{self, ConflictKind},
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::shared::patient::{summary_of, with_patient, with_patients};
use crate::{
    context::Context,
    failure::Failure,
    output::{Output, eprint_line, print_records, report_done, report_dry_run, time_text},
};

/// The meaning of a type of conflict, and its remedies.
struct Advice {
    meaning: &'static str,
    /// Each possible cause, and the command that corrects it.
    remedies: &'static [(&'static str, &'static str)],
}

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
                eprint_line("\nRun `pacsvault conflict show CONFLICT` to see how to resolve one.");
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
            let conflict = find(&client, id).await?;
            if keep.is_some() != (conflict.kind() == ConflictKind::PendingVersion) {
                let message = "--use must be given for pending versions, and only for them";
                let hint = format!("run `pacsvault conflict show {id}` to see the choices");
                return Err(Failure::usage(message).with_hint(hint));
            }
            let versions = pending::versions(&client, &conflict).await?;
            print_conflict(out, &conflict, &versions);
            if keep == Some(Keep::Pending) {
                for key in pending::check_promotion(&client, &versions).await? {
                    eprint_line(format!(
                        "warning: {key} stays visible, because its pending version is in another \
                         series; remove it with `pacsvault object delete`"
                    ));
                }
            }
            if !yes {
                return report_dry_run(out);
            }
            if keep == Some(Keep::Pending) {
                let bar = out.bytes_bar(
                    versions
                        .iter()
                        .map(|version| version.commit.size_bytes)
                        .sum(),
                );
                for version in &versions {
                    pending::promote(&client, version).await?;
                    bar.inc(version.commit.size_bytes);
                }
                bar.finish_and_clear();
            }
            client.patients().accept_conflict(tenant, id).await?;
            report_done(out, format!("\nAccepted conflict {id}."))
        }
    }
}

async fn find(client: &Client, id: ConflictId) -> Result<v1::Conflict, Failure> {
    let id = id.to_string();
    let conflicts = client.patients().conflicts(&client.config().tenant).await?;
    let found = conflicts.into_iter().find(|conflict| conflict.id == id);
    found.ok_or_else(|| {
        let message = format!("conflict {id} is not open; it may have been resolved or accepted");
        Failure::new(ErrorCode::NotFound, message)
            .with_hint("run `pacsvault conflict list` to list the open conflicts")
    })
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
        report["pending_versions"] = pending_rows.collect();
        report["remedies"] = remedies(conflict).into_iter().map(to_json).collect();
        return out.print_json(&report);
    }
    out.print_line(format!(
        "Conflict {} ({}), found at {}\n{}\n",
        conflict.id,
        conflict_kind_name(conflict.kind()),
        time_text(conflict.since_millis),
        advice(conflict.kind()).meaning
    ));
    print_records(
        out,
        &["study", "patient", "name", "birth_date", "sex"],
        rows,
    );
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
    let mut remedies = Vec::from_iter(advice(conflict.kind()).remedies.iter().map(complete));
    let accept = format!("pacsvault conflict accept {} --yes", conflict.id);
    if conflict.kind() == ConflictKind::PendingVersion {
        remedies.push((
            "the pending versions are correct",
            format!("{accept} --use pending"),
        ));
        remedies.push((
            "the current versions are correct",
            format!("{accept} --use current"),
        ));
    } else {
        remedies.push(("the data is correct as it is", accept));
    }
    remedies
}

fn advice(kind: ConflictKind) -> Advice {
    match kind {
        ConflictKind::MixedStudy => Advice {
            meaning: "One study contains instances of several patients.",
            remedies: &[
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
        },
        ConflictKind::Demographics => Advice {
            meaning: "Instances with the same patient ID have different names, birth dates or sexes.",
            remedies: &[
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
                (
                    "it is one person, but both the name and the birth date of a study are wrong",
                    "pacsvault study correct STUDY_UID PatientName=NAME PatientBirthDate=DATE --reason TEXT",
                ),
            ],
        },
        ConflictKind::Name => Advice {
            meaning: "Instances with the same patient ID, birth date and sex have different names.",
            remedies: &[
                (
                    "the name has changed or is spelled differently",
                    "pacsvault patient update ID PatientName=NAME",
                ),
                (
                    "a study belongs to another person, such as a twin",
                    "pacsvault study correct STUDY_UID PatientID=ID --reason TEXT",
                ),
            ],
        },
        ConflictKind::PendingVersion => Advice {
            meaning: "Instances were sent again with other content. Readers still receive the current versions.",
            remedies: &[(
                "you want to compare the files",
                "pacsvault study get STUDY_UID --original",
            )],
        },
        ConflictKind::DuplicateInstance => Advice {
            meaning: "The same SOP Instance UID is stored under different patients.",
            remedies: &[
                (
                    "one study is an outdated copy under the wrong patient",
                    "pacsvault study reject STUDY_UID --series SERIES_UID --reason-code incorrect-worklist-entry",
                ),
                (
                    "both IDs belong to the same person",
                    "pacsvault patient merge SOURCE TARGET",
                ),
            ],
        },
        ConflictKind::ErasedStudy => Advice {
            meaning: "A study was stored again after it had been erased.",
            remedies: &[(
                "the erasure still applies (first remove the study from the system that sent it)",
                "pacsvault patient erase --study STUDY_UID",
            )],
        },
        ConflictKind::Unspecified => Advice {
            meaning: "This version of the pacsvault command does not know this type of conflict.",
            remedies: &[],
        },
    }
}
