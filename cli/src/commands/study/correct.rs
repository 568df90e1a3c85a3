//! The `study correct` and `patient merge` commands, which override attributes without modifying
//! the stored files.

use std::collections::BTreeSet;

use pacsvault_cli_args::{Correct, Merge};
use pacsvault_client::correction::{corrected_attributes, reason};
use pacsvault_dicom::{
    correction::{is_correctable, parse_target_patients, set_target_patients},
    keyword, lookup_searchable_by_name,
};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    wire::v1,
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Map, Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Listing, Report, Row, eprint_line, time_text},
};

/// Returns the corrected attributes that were active after correction `number`. Number 0 stands for
/// the original state, in which no attribute is corrected.
fn attributes_after(history: &[CommittedVersion], number: u32) -> Result<Vec<Attribute>, Failure> {
    let correction = history.iter().find(|version| version.version.0 == number);
    match (correction, number) {
        (Some(correction), _) => Ok(corrected_attributes(correction)),
        (None, 0) => Ok(Vec::new()),
        (None, _) => Err(Failure::usage(format!(
            "correction {number} does not exist for this study"
        ))
        .with_hint("run `pacsvault study correct STUDY` to list the corrections")),
    }
}

/// Returns the original patient IDs whose instances a correction applies to.
///
/// `stored` contains the patient IDs with which the study's instances were stored, `previous` those
/// that the active correction applies to, and `requested` those given with `--original-patient`. A
/// study has only one active correction, so the result must include all of `previous`.
fn select_original_patients(
    stored: BTreeSet<String>,
    previous: &BTreeSet<String>,
    requested: &[String],
) -> Result<BTreeSet<String>, Failure> {
    let is_unambiguous = requested.is_empty() && (stored.len() == 1 || stored == *previous);
    let selected = if is_unambiguous {
        stored.clone()
    } else {
        requested.iter().cloned().collect()
    };
    if selected.is_empty() || !selected.is_subset(&stored) {
        return Err(Failure::usage(format!(
            "cannot determine which instances to correct: the study's instances were stored with \
             the patient IDs {stored:?}"
        ))
        .with_hint(
            "add --original-patient ID for each of these patient IDs that the correction applies \
             to",
        ));
    }
    if !previous.is_subset(&selected) {
        return Err(Failure::usage(format!(
            "cannot correct the study: it can have only one active correction, and the current \
             one applies to the instances of {previous:?}"
        ))
        .with_hint(
            "if these IDs belong to the same patient, specify each with --original-patient; \
             otherwise remove the current correction with `--revert-to 0`",
        ));
    }
    Ok(selected)
}

/// One correction of a study.
struct CorrectionRow<'a> {
    record: &'a CommittedVersion,
    attributes: Vec<Attribute>,
    original_patients: Vec<String>,
}

impl Row for CorrectionRow<'_> {
    fn json(&self) -> Value {
        let Self {
            record,
            attributes,
            original_patients,
        } = self;
        let attributes: Map<String, Value> = attributes
            .iter()
            .map(|attribute| (keyword(attribute.tag), attribute.value.as_str().into()))
            .collect();
        json!({
            "correction": record.version.0, "time_ms": record.time.0, "requested_by": record.origin.to_string(),
            "attributes": attributes, "reason": reason(record), "original_patients": original_patients,
        })
    }

    fn cells(&self) -> Vec<String> {
        let Self {
            record,
            attributes,
            original_patients,
        } = self;
        let values: Vec<String> = attributes
            .iter()
            .map(|attribute| format!("{}={}", keyword(attribute.tag), attribute.value))
            .collect();
        let values = if values.is_empty() {
            "(original values)".to_owned()
        } else {
            values.join(" ")
        };
        vec![
            record.version.to_string(),
            time_text(record.time.0),
            record.origin.to_string(),
            original_patients.join(", "),
            values,
            reason(record).to_owned(),
        ]
    }
}

fn print_corrections(context: &Context, history: &[CommittedVersion]) {
    let mut listing = Listing::new(context.out);
    for record in history {
        let mut attributes = corrected_attributes(record);
        let original_patients =
            Vec::from_iter(parse_target_patients(&attributes).unwrap_or_default());
        attributes.retain(|attribute| is_correctable(attribute.tag));
        listing.push(&CorrectionRow {
            record,
            attributes,
            original_patients,
        });
    }
    if listing.is_empty() {
        eprint_line("note: this study has no corrections");
    } else {
        listing.finish(&[
            "CORRECTION",
            "TIME",
            "REQUESTED BY",
            "ORIGINAL PATIENTS",
            "CORRECTED VALUES",
            "REASON",
        ]);
    }
}

/// Corrects a study, or lists its corrections if no change is given.
pub async fn correct(context: &Context, args: Correct) -> Result<(), Failure> {
    let client = context.connect()?;
    let history = client.corrections().history(&args.study).await?;
    let Some(reason_text) = &args.reason else {
        if args.values.is_empty() && args.revert_to.is_none() {
            print_corrections(context, &history);
            return Ok(());
        }
        return Err(
            Failure::usage("a correction requires a reason, which is stored with it").with_hint(
                "add --reason TEXT, for example --reason 'wrong patient ID entered at the \
                 modality'",
            ),
        );
    };
    let mut attributes = match args.revert_to {
        Some(number) => attributes_after(&history, number)?,
        None if args.values.is_empty() => {
            return Err(Failure::usage(
                "specify at least one corrected value, for example PatientID=4711",
            ));
        }
        None => history.last().map(corrected_attributes).unwrap_or_default(),
    };
    for term in &args.values {
        let (name, value) = term.split_once('=').ok_or_else(|| {
            Failure::usage(format!(
                "invalid correction {term}: expected ATTRIBUTE=VALUE"
            ))
        })?;
        let tag = lookup_searchable_by_name(name)
            .map(|attribute| attribute.tag)
            .filter(|tag| is_correctable(*tag))
            .ok_or_else(|| {
                Failure::usage(format!(
                    "cannot correct {name}: it is not a correctable attribute"
                ))
                .with_hint(
                    "only patient and study attributes can be corrected, such as PatientName, \
                     PatientID, StudyDate and AccessionNumber",
                )
            })?;
        attributes.retain(|attribute| attribute.tag != tag);
        attributes.push(Attribute {
            tag,
            value: value.to_owned(),
        });
    }
    let patients = client.corrections().original_patients(&args.study).await?;
    if patients.is_empty() {
        return Err(Failure::new(
            ErrorCode::NotFound,
            format!(
                "cannot correct study {}: it has no DICOM instances",
                args.study
            ),
        ));
    }
    if args.revert_to.is_none() {
        let previous = parse_target_patients(&attributes).unwrap_or_default();
        set_target_patients(
            &mut attributes,
            select_original_patients(patients, &previous, &args.original_patients)?,
        );
    }
    client
        .corrections()
        .correct(&args.study, attributes, reason_text)
        .await?;
    print_corrections(context, &client.corrections().history(&args.study).await?);
    Ok(())
}

/// Reassigns all studies of one patient to another patient, or reverts such a merge.
pub async fn merge(context: &Context, args: Merge) -> Result<(), Failure> {
    let client = context.connect()?;
    let change = if args.undo {
        v1::change_patient_request::Change::UnmergeFrom(args.into.clone())
    } else {
        v1::change_patient_request::Change::MergeInto(args.into.clone())
    };
    let tenant = &client.config().tenant;
    let request = v1::ChangePatientRequest {
        tenant: tenant.to_string(),
        patient: args.from.clone(),
        change: Some(change),
        ..v1::ChangePatientRequest::default()
    };
    let response = client.patients().change(request).await?;
    let patient = client
        .patients()
        .describe(tenant, &response.patient)
        .await?;
    let changed_count = patient.studies.len();
    context.out.print(&PatientMerge {
        from: &args.from,
        into: &args.into,
        undone: args.undo,
        studies: changed_count,
    });
    Ok(())
}

/// The result of merging two patients, or of reverting a merge.
struct PatientMerge<'a> {
    from: &'a str,
    into: &'a str,
    undone: bool,
    studies: usize,
}

impl Report for PatientMerge<'_> {
    fn json(&self) -> Value {
        json!({"from": self.from, "into": self.into, "undone": self.undone, "studies": self.studies})
    }

    fn text(&self) -> String {
        let Self {
            from,
            into,
            undone,
            studies,
        } = *self;
        match (studies, undone) {
            (0, false) => format!("No studies found for patient ID {from}."),
            (0, true) => {
                format!("Patient {into} has no studies that were merged from patient {from}.")
            }
            (_, false) => {
                format!("Merged patient {from} into patient {into}. Studies updated: {studies}.")
            }
            (_, true) => {
                format!("Reverted the merge of patient {from}. Studies updated: {studies}.")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_correction_must_cover_the_same_original_patients() {
        let id_set = |text: &str| {
            text.split_whitespace()
                .map(str::to_owned)
                .collect::<BTreeSet<_>>()
        };
        let select = |stored, previous, requested| {
            select_original_patients(
                id_set(stored),
                &id_set(previous),
                &Vec::from_iter(id_set(requested)),
            )
            .ok()
        };
        assert_eq!(
            [select("A", "", ""), select("A B", "A", "A")],
            [Some(id_set("A")), Some(id_set("A"))]
        );
        assert_eq!(
            [
                select("A B", "", ""),
                select("A B", "A", ""),
                select("A B", "A", "B"),
                select("A", "", "Z")
            ],
            [const { None }; 4]
        );
    }
}
