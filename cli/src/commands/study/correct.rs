//! The `study correct` and `patient merge` commands, which override attributes without modifying the stored files.

use std::collections::BTreeSet;

use pacsvault_cli_args::{Correct, Merge};
use pacsvault_client::correction::{corrected_attributes, reason};
use pacsvault_dicom::{
    correction::{is_correctable, mean, meant},
    keyword, searched_by_name,
};
use pacsvault_model::catalog::{CommittedVersion, command::Attribute};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Map, Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Listing, Report, Row, remark, time_text},
};

/// What counted after version `number`: of 0, and of none that is known, nothing but the images.
fn after(history: &[CommittedVersion], number: u32) -> Result<Vec<Attribute>, Failure> {
    let found = history.iter().find(|sealed| sealed.version.0 == number);
    match (found, number) {
        (Some(found), _) => Ok(corrected_attributes(found)),
        (None, 0) => Ok(Vec::new()),
        (None, _) => Err(Failure::usage(format!("correction {number} does not exist for this study"))
            .hint("run `pacsvault study correct STUDY` to list the corrections")),
    }
}

/// Whose images a correction is for: those `of` the named patients, among all that are `shown`. It carries on one for those `before`.
fn whose(shown: BTreeSet<String>, before: &BTreeSet<String>, of: &[String]) -> Result<BTreeSet<String>, Failure> {
    let is_clear = of.is_empty() && (shown.len() == 1 || shown == *before);
    let meant = if is_clear { shown.clone() } else { of.iter().cloned().collect() };
    if meant.is_empty() || !meant.is_subset(&shown) {
        return Err(Failure::usage(format!(
            "cannot determine which instances to correct: the study's instances were stored with the patient IDs \
             {shown:?}"
        ))
        .hint("add --original-patient ID for each of these patient IDs that the correction applies to"));
    }
    if !before.is_subset(&meant) {
        return Err(Failure::usage(format!(
            "cannot correct the study: it can have only one active correction, and the current one applies to the \
             instances of {before:?}"
        ))
        .hint(
            "if these IDs belong to the same patient, specify each with --original-patient; otherwise remove the \
             current correction with `--revert-to 0`",
        ));
    }
    Ok(meant)
}

/// One correction of a study.
struct CorrectionRow<'a> {
    record: &'a CommittedVersion,
    attributes: Vec<Attribute>,
    original_patients: Vec<String>,
}

impl Row for CorrectionRow<'_> {
    fn json(&self) -> Value {
        let Self { record, attributes, original_patients } = self;
        let attributes: Map<String, Value> =
            attributes.iter().map(|it| (keyword(it.tag), it.value.as_str().into())).collect();
        json!({
            "correction": record.version.0, "time_ms": record.time.0, "requested_by": record.origin.to_string(),
            "attributes": attributes, "reason": reason(record), "original_patients": original_patients,
        })
    }

    fn cells(&self) -> Vec<String> {
        let Self { record, attributes, original_patients } = self;
        let values: Vec<String> = attributes.iter().map(|it| format!("{}={}", keyword(it.tag), it.value)).collect();
        let values = if values.is_empty() { "(original values)".to_owned() } else { values.join(" ") };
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

fn show(context: &Context, history: &[CommittedVersion]) {
    let mut listing = Listing::new(context.out);
    for record in history {
        let mut attributes = corrected_attributes(record);
        let original_patients = Vec::from_iter(meant(&attributes).unwrap_or_default());
        attributes.retain(|it| is_correctable(it.tag));
        listing.push(&CorrectionRow { record, attributes, original_patients });
    }
    if listing.is_empty() {
        remark("note: this study has no corrections");
    } else {
        listing.finish(&["CORRECTION", "TIME", "REQUESTED BY", "ORIGINAL PATIENTS", "CORRECTED VALUES", "REASON"]);
    }
}

/// Corrects a study, or shows what was corrected.
pub async fn correct(context: &Context, args: Correct) -> Result<(), Failure> {
    let client = context.connect()?;
    let known = client.corrections().history(&args.study).await?;
    let Some(why) = &args.why else {
        if args.terms.is_empty() && args.back_to.is_none() {
            show(context, &known);
            return Ok(());
        }
        return Err(Failure::usage("a correction requires a reason, which is stored with it")
            .hint("add --reason TEXT, for example --reason 'wrong patient ID entered at the modality'"));
    };
    let mut right = match args.back_to {
        Some(number) => after(&known, number)?,
        None if args.terms.is_empty() => {
            return Err(Failure::usage("specify at least one corrected value, for example PatientID=4711"));
        }
        None => known.last().map(corrected_attributes).unwrap_or_default(),
    };
    for term in &args.terms {
        let (name, value) = term
            .split_once('=')
            .ok_or_else(|| Failure::usage(format!("invalid correction {term}: expected ATTRIBUTE=VALUE")))?;
        let tag = searched_by_name(name).map(|it| it.tag).filter(|tag| is_correctable(*tag)).ok_or_else(|| {
            Failure::usage(format!("cannot correct {name}: it is not a correctable attribute")).hint(
                "only patient and study attributes can be corrected, such as PatientName, PatientID, StudyDate and \
                 AccessionNumber",
            )
        })?;
        right.retain(|attribute| attribute.tag != tag);
        right.push(Attribute { tag, value: value.to_owned() });
    }
    let patients = client.corrections().original_patients(&args.study).await?;
    if patients.is_empty() {
        return Err(Failure::failed(
            ErrorCode::NotFound,
            format!("cannot correct study {}: it has no DICOM instances", args.study),
        ));
    }
    if args.back_to.is_none() {
        let before = meant(&right).unwrap_or_default();
        mean(&mut right, whose(patients, &before, &args.of)?);
    }
    client.corrections().correct(&args.study, right, why).await?;
    show(context, &client.corrections().history(&args.study).await?);
    Ok(())
}

/// Gives all studies of one patient to another, or takes that back.
pub async fn merge(context: &Context, args: Merge) -> Result<(), Failure> {
    let client = context.connect()?;
    let changed = if args.undo {
        client.corrections().unmerge(&args.from, &args.into).await?.len()
    } else {
        let merged = client.corrections().merge(&args.from, &args.into).await?;
        if !merged.skipped.is_empty() {
            let left: Vec<&str> = merged.skipped.iter().map(|study| study.as_str()).collect();
            let text = format!(
                "cannot merge all studies ({} merged); these studies were skipped because they also contain instances \
                 of another patient: {}",
                merged.studies.len(),
                left.join(" ")
            );
            return Err(Failure::failed(ErrorCode::InvalidArgument, text).hint(
                "correct each skipped study with `pacsvault study correct STUDY --original-patient ID \
                 ATTRIBUTE=VALUE...`",
            ));
        }
        merged.studies.len()
    };
    context.out.print(&PatientMerge { from: &args.from, into: &args.into, undone: args.undo, studies: changed });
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
        let Self { from, into, undone, studies } = *self;
        match (studies, undone) {
            (0, false) => format!("No studies found for patient ID {from}."),
            (0, true) => format!("Patient {into} has no studies that were merged from patient {from}."),
            (_, false) => format!("Merged patient {from} into patient {into}. Studies updated: {studies}."),
            (_, true) => format!("Reverted the merge of patient {from}. Studies updated: {studies}."),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_further_correction_is_for_the_same_patient_and_no_other() {
        let all = |text: &str| text.split_whitespace().map(str::to_owned).collect::<BTreeSet<_>>();
        let asked = |shown, before, of| whose(all(shown), &all(before), &Vec::from_iter(all(of))).ok();
        assert_eq!([asked("A", "", ""), asked("A B", "A", "A")], [Some(all("A")), Some(all("A"))]);
        assert_eq!(
            [asked("A B", "", ""), asked("A B", "A", ""), asked("A B", "A", "B"), asked("A", "", "Z")],
            [const { None }; 4]
        );
    }
}
