//! `correct` and `merge`: who the patient of a study is, and what else of it counts in place of what its images say.

use std::collections::BTreeSet;

use pacsvault_client::correct::{reason, said};
use pacsvault_dicom::{
    correction::{is_correctable, mean, meant},
    keyword, searched_by_name,
};
use pacsvault_model::catalog::{SealedInstance, command::Attribute};
use serde_json::{Map, Value, json};

use super::{
    Context,
    args::{Correct, Merge},
    failure::Failure,
    output::{remark, table, time_text},
};

/// What counted after version `number`: of 0, and of none that is known, nothing but the images.
fn after(history: &[SealedInstance], number: u32) -> Result<Vec<Attribute>, Failure> {
    let found = history.iter().find(|sealed| sealed.version.0 == number);
    match (found, number) {
        (Some(found), _) => Ok(said(found)),
        (None, 0) => Ok(Vec::new()),
        (None, _) => Err(Failure::usage(format!("there is no correction {number} of this study"))
            .hint("`pacsvault correct STUDY` lists them")),
    }
}

/// Whose images a correction is for: those `of` the named patients, among all that are `shown`. It carries on one for those `before`.
fn whose(shown: BTreeSet<String>, before: &BTreeSet<String>, of: &[String]) -> Result<BTreeSet<String>, Failure> {
    let is_clear = of.is_empty() && (shown.len() == 1 || shown == *before);
    let meant = if is_clear { shown.clone() } else { of.iter().cloned().collect() };
    if meant.is_empty() || !meant.is_subset(&shown) {
        return Err(Failure::usage(format!("the images of this study came as those of {shown:?}"))
            .hint("say which of these are meant: --of PATIENT, once for each"));
    }
    if !before.is_subset(&meant) {
        return Err(Failure::usage(format!(
            "a study has one correction, and this one's is for the images of {before:?}"
        ))
        .hint("if all are one patient, name each with --of; `--back-to 0` gives that correction up"));
    }
    Ok(meant)
}

fn show(context: &Context, history: &[SealedInstance]) {
    let mut rows = Vec::new();
    for sealed in history {
        let mut all = said(sealed);
        let meant = Vec::from_iter(meant(&all).unwrap_or_default());
        all.retain(|it| is_correctable(it.tag));
        if context.out.json {
            let attributes: Map<String, Value> =
                all.iter().map(|it| (keyword(it.tag), it.value.as_str().into())).collect();
            context.out.value(&json!({
                "correction": sealed.version.0, "time_ms": sealed.time.0, "asked_for_by": sealed.origin.to_string(), "attributes": attributes,
                "why": reason(sealed), "of": meant,
            }));
        }
        let all: Vec<String> = all.iter().map(|it| format!("{}={}", keyword(it.tag), it.value)).collect();
        let what = if all.is_empty() { "what the images say".to_owned() } else { all.join(" ") };
        let by = sealed.origin.to_string();
        rows.push(vec![
            sealed.version.to_string(),
            time_text(sealed.time.0),
            by,
            meant.join(", "),
            what,
            reason(sealed).to_owned(),
        ]);
    }
    if rows.is_empty() {
        remark("note: nothing was ever corrected: the images count");
    } else if !context.out.json {
        context.out.say(table(&["CORRECTION", "TIME", "ASKED FOR BY", "IMAGES OF", "WHAT COUNTS", "WHY"], &rows));
    }
}

/// Corrects a study, or shows what was corrected.
pub async fn correct(context: &Context, args: Correct) -> Result<(), Failure> {
    let client = context.connect()?;
    let known = client.corrections(&args.study).await?;
    let Some(why) = &args.why else {
        if args.terms.is_empty() && args.back_to.is_none() {
            show(context, &known);
            return Ok(());
        }
        return Err(
            Failure::usage("say why: it is kept with the correction").hint("add --why 'typing error at the CT'")
        );
    };
    let mut right = match args.back_to {
        Some(number) => after(&known, number)?,
        None if args.terms.is_empty() => return Err(Failure::usage("say what is right, as PatientID=4711")),
        None => known.last().map(said).unwrap_or_default(),
    };
    for term in &args.terms {
        let (name, value) =
            term.split_once('=').ok_or_else(|| Failure::usage(format!("{term} must read ATTRIBUTE=VALUE")))?;
        let tag = searched_by_name(name).map(|it| it.tag).filter(|tag| is_correctable(*tag)).ok_or_else(|| {
            Failure::usage(format!("{name} cannot be corrected")).hint(
                "what describes a patient or a study can, such as PatientName, PatientID, StudyDate or AccessionNumber",
            )
        })?;
        right.retain(|attribute| attribute.tag != tag);
        right.push(Attribute { tag, value: value.to_owned() });
    }
    let patients = client.patients_shown(&args.study).await?;
    if patients.is_empty() {
        return Err(Failure::failed("PV-NOT-FOUND", format!("no image is stored in study {}", args.study)));
    }
    if args.back_to.is_none() {
        let before = meant(&right).unwrap_or_default();
        mean(&mut right, whose(patients, &before, &args.of)?);
    }
    client.correct(&args.study, right, why).await?;
    show(context, &client.corrections(&args.study).await?);
    Ok(())
}

/// Gives all studies of one patient to another, or takes that back.
pub async fn merge(context: &Context, args: Merge) -> Result<(), Failure> {
    let client = context.connect()?;
    let changed = if args.undo {
        client.unmerge(&args.from, &args.into).await?.len()
    } else {
        let merged = client.merge(&args.from, &args.into).await?;
        if !merged.left_alone.is_empty() {
            let left: Vec<&str> = merged.left_alone.iter().map(|study| study.as_str()).collect();
            let text = format!(
                "studies merged: {}; left alone, for they have images of another patient, too: {}",
                merged.studies.len(),
                left.join(" ")
            );
            return Err(
                Failure::failed("PV-INVALID", text).hint("`pacsvault correct STUDY --of PATIENT …` corrects each")
            );
        }
        merged.studies.len()
    };
    let value = json!({"from": args.from, "into": args.into, "undone": args.undo, "studies": changed});
    context.out.either(&value, || match (changed, args.undo) {
        (0, false) => format!("there is no study of a patient with the ID {}", args.from),
        (0, true) => format!("no study of {} came from {}", args.into, args.from),
        (_, false) => format!("studies of {} that now belong to {}: {changed}", args.from, args.into),
        (_, true) => format!("studies that belong to {} again: {changed}", args.from),
    });
    Ok(())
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
