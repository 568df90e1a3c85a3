//! The `study correct` command, which overrides attributes without modifying the stored files.

use pacsvault_cli_args::Correct;
use pacsvault_client::{
    correction::{corrected_attributes, reason},
    curation::correction::CorrectableStudy,
};
use pacsvault_dicom::{
    correction::{is_correctable, parse_target_patients},
    keyword,
};
use pacsvault_model::catalog::{CommittedVersion, command::Attribute};
use serde_json::{Map, Value, json};

use crate::{
    commands::shared::assignment,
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
        None => {
            let correction = study
                .plan(&client, &args.values, &args.original_patients)
                .await?;
            assignment::check(&correction.assignment, true, args.force)?;
            if let Some(warning) = correction.warning {
                eprint_line(format!("warning: {warning}"));
            }
            correction.attributes
        }
    };
    client
        .corrections()
        .correct(&args.study, attributes, reason_text)
        .await?;
    print_corrections(context, &client.corrections().history(&args.study).await?);
    Ok(())
}
