//! The `study correct` command, which overrides attributes without modifying the stored files.

use std::collections::BTreeSet;

use pacsvault_admin::identity::correction::CorrectableStudy;
use pacsvault_cli_args::Correct;
use pacsvault_client::{
    Client,
    correction::{corrected_attributes, reason},
};
use pacsvault_dicom::{
    PatientId,
    correction::{is_correctable, parse_target_patients},
    keyword, patient_label, tags,
};
use pacsvault_model::catalog::{CommittedVersion, command::Attribute};
use serde_json::{Map, Value, json};

use crate::{
    commands::shared::patient::parse_values,
    context::Context,
    failure::Failure,
    output::{Listing, Row, eprint_line, time_text},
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
        let resolve = |text: &String| resolve_label(&stored, text);
        requested.iter().map(resolve).collect()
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

/// Returns the label in `stored` that `text` names, which is a label, an ID that only one issuer
/// uses, or the name of a patient without an ID. Returns `text` if there is no such label.
fn resolve_label(stored: &BTreeSet<String>, text: &str) -> String {
    let wanted = PatientId::parse(text);
    let has_same_id = |label: &&String| {
        let pair = PatientId::parse(label).zip(wanted.as_ref());
        !text.contains('@') && pair.is_some_and(|(own, wanted)| own.id == wanted.id)
    };
    let name = Attribute {
        tag: tags::PATIENT_NAME,
        value: text.to_owned(),
    };
    let mut candidates = Vec::from_iter(wanted.iter().map(PatientId::to_string));
    if let [only] = Vec::from_iter(stored.iter().filter(has_same_id))[..] {
        candidates.push(only.clone());
    }
    candidates.push(patient_label(&[name]));
    let found = candidates.into_iter().find(|label| stored.contains(label));
    found.unwrap_or_else(|| text.to_owned())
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
    let study = CorrectableStudy::load(&client, &args.study).await?;
    let attributes = match args.revert_to {
        Some(number) => attributes_after(&history, number)?,
        None => new_correction(&client, &study, &args).await?,
    };
    client
        .corrections()
        .correct(&args.study, attributes, reason_text)
        .await?;
    print_corrections(context, &client.corrections().history(&args.study).await?);
    Ok(())
}

/// Returns the current correction of `study` with the values in `args` added.
async fn new_correction(
    client: &Client,
    study: &CorrectableStudy,
    args: &Correct,
) -> Result<Vec<Attribute>, Failure> {
    let values = parse_values(
        &args.values,
        is_correctable,
        "only patient and study attributes can be corrected, such as PatientName, PatientID, \
         StudyDate and AccessionNumber",
    )?;
    if values.is_empty() {
        return Err(Failure::usage(
            "specify at least one corrected value, for example PatientID=4711",
        ));
    }
    if args.original_patients.is_empty() && study.has_late_instances() {
        let message = "cannot determine which instances to correct: some arrived after the study was \
                       reassigned, and may show the former patient";
        let hint = "if they do, run `pacsvault study split` first; otherwise add --original-patient ID \
                    to reassign them too";
        return Err(Failure::usage(message).with_hint(hint));
    }
    let patients = select_original_patients(
        study.original_patients(),
        &study.corrected_patients(),
        &args.original_patients,
    )?;
    let correction = study.correction_with(client, &patients, &values).await?;
    if correction.removes_name {
        eprint_line(
            "warning: the correction leaves the study without a patient name; to add the \
             demographics, correct PatientName, PatientBirthDate and PatientSex",
        );
    }
    Ok(correction.attributes)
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
            select("A@North B @Doe", "", "A B@ Doe"),
            Some(id_set("A@North B @Doe"))
        );
        assert_eq!(select("A@North A@South", "", "A"), None);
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
