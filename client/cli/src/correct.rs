//! `correct` and `merge`: who the patient of a study is, and what else of it counts in place of what its images say.

use std::collections::BTreeSet;

use pacsvault_client::correct::{PATIENT_ID, reason, said};
use pacsvault_dicom::{correction::is_correctable, keyword, searched_by_name};
use pacsvault_model::{
    catalog::{SealedInstance, command::Attribute},
    documents::MEANT_PATIENTS,
};
use serde_json::{Map, Value, json};

use super::{
    Context,
    args::{Correct, Merge},
    failure::Failure,
    output::{counted, remark, table, time_text},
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

/// What a further correction begins with: all that counts now, for the images that it counts for, or else for those `of` these patients.
fn carried_on(mut present: Vec<Attribute>, of: &[String]) -> Result<Vec<Attribute>, Failure> {
    let value = |tag| present.iter().find(|it| it.tag == tag).map(|it| it.value.clone());
    let mut meant: BTreeSet<String> = of.iter().cloned().collect();
    if let Some(before) = value(MEANT_PATIENTS) {
        // Images that came with the corrected ID are of that patient, too.
        let corrected = value(PATIENT_ID).filter(|id| !id.is_empty());
        let all: BTreeSet<String> = before.split('\\').map(str::to_owned).chain(corrected).collect();
        if !meant.is_subset(&all) {
            return Err(Failure::usage(format!(
                "a study has one correction, and this one's is for the images of {all:?}"
            ))
            .hint("`--back-to 0` takes it back; then correct anew"));
        }
        meant = all;
    }
    present.retain(|attribute| attribute.tag != MEANT_PATIENTS);
    if !meant.is_empty() {
        present.push(Attribute { tag: MEANT_PATIENTS, value: Vec::from_iter(meant).join("\\") });
    }
    Ok(present)
}

fn show(context: &Context, history: &[SealedInstance]) {
    let mut rows = Vec::new();
    for sealed in history {
        let mut all = said(sealed);
        let meant = all.iter().find(|it| it.tag == MEANT_PATIENTS).map(|it| it.value.clone());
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
            meant.unwrap_or_default(),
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
        None => carried_on(known.last().map(said).unwrap_or_default(), &args.of)?,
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
    let is_clear = patients.len() == 1 || right.is_empty() || right.iter().any(|it| it.tag == MEANT_PATIENTS);
    if !is_clear || args.of.iter().any(|id| !patients.contains(id)) {
        return Err(Failure::usage(format!("the images of this study have the patient IDs {patients:?}"))
            .hint("say whose images are meant: --of ID, once for each"));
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
        for study in &merged.left_alone {
            remark(format!(
                "note: study {study} was left alone: it has images of another patient, too; `pacsvault correct {study} --of ID` corrects it"
            ));
        }
        merged.studies.len()
    };
    let value = json!({"from": args.from, "into": args.into, "undone": args.undo, "studies": changed});
    context.out.either(&value, || match (changed, args.undo) {
        (0, false) => format!("there is no study of a patient with the ID {}", args.from),
        (0, true) => format!("no study of {} came from {}", args.into, args.from),
        (_, false) => format!("{} of {} now belong to {}", counted(changed, "study"), args.from, args.into),
        (_, true) => format!("{} belong to {} again", counted(changed, "study"), args.from),
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_further_correction_is_for_the_same_patient_and_no_other() {
        let with = |meant: &str| {
            [(PATIENT_ID, "2"), (MEANT_PATIENTS, meant)]
                .map(|(tag, value)| Attribute { tag, value: value.to_owned() })
                .to_vec()
        };
        assert_eq!(carried_on(with("1"), &[]).ok(), Some(with("1\\2")));
        assert!(carried_on(with("1"), &["3".to_owned()]).is_err());
    }
}
