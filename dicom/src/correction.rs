//! What was corrected of a study, in place of what its images say.

use std::collections::BTreeSet;

use pacsvault_model::{catalog::command::Attribute, documents::MEANT_PATIENTS};

use crate::{
    attributes::{Level, indexed},
    patient::patient_label,
    tags,
};

/// Whether a correction can say this: all that describes a patient or a study, but for the study's UID.
pub fn is_correctable(tag: u32) -> bool {
    tag != tags::STUDY_INSTANCE_UID && indexed(tag).is_some_and(|attribute| attribute.level == Level::Study)
}

/// The patients whose images a correction is meant for, each as [`patient_label`] calls them; `None`: all.
pub fn meant(correction: &[Attribute]) -> Option<BTreeSet<String>> {
    let list = correction.iter().find(|attribute| attribute.tag == MEANT_PATIENTS)?;
    Some(list.value.split('\\').map(str::to_owned).collect())
}

/// Makes a correction one for the images of these patients.
pub fn mean(correction: &mut Vec<Attribute>, patients: BTreeSet<String>) {
    correction.retain(|attribute| attribute.tag != MEANT_PATIENTS);
    correction.push(Attribute { tag: MEANT_PATIENTS, value: Vec::from_iter(patients).join("\\") });
}

/// What of `correction` counts for an image. Nothing, if it is of a patient whom nobody meant: that would merge two patients.
pub fn for_image(image: &[Attribute], correction: &[Attribute]) -> Vec<Attribute> {
    let is_meant = meant(correction).is_none_or(|meant| meant.contains(&patient_label(image)));
    correction.iter().filter(|right| is_meant && is_correctable(right.tag)).cloned().collect()
}

/// `attributes` with those of `correction` in their place. One without a value takes the image's away.
pub fn correct(attributes: &mut Vec<Attribute>, correction: &[Attribute]) {
    for right in for_image(attributes, correction) {
        attributes.retain(|attribute| attribute.tag != right.tag);
        if !right.value.is_empty() {
            attributes.push(right);
        }
    }
    attributes.sort_by_key(|attribute| attribute.tag);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_correction_replaces_and_removes_what_it_may() {
        let of = |all: &[(u32, &str)]| -> Vec<Attribute> {
            all.iter().map(|(tag, value)| Attribute { tag: *tag, value: (*value).to_owned() }).collect()
        };
        let mut attributes = of(&[
            (tags::MODALITY, "CT"),
            (tags::PATIENT_NAME, "Doe"),
            (tags::PATIENT_ID, "1"),
            (tags::STUDY_INSTANCE_UID, "1.2"),
        ]);
        correct(
            &mut attributes,
            &of(&[
                (tags::PATIENT_ID, "2"),
                (tags::PATIENT_NAME, ""),
                (tags::MODALITY, "MR"),
                (tags::STUDY_INSTANCE_UID, "1.3"),
            ]),
        );
        assert_eq!(
            attributes,
            of(&[(tags::MODALITY, "CT"), (tags::PATIENT_ID, "2"), (tags::STUDY_INSTANCE_UID, "1.2")])
        );

        let (name, id, issuer) = (tags::PATIENT_NAME, tags::PATIENT_ID, tags::ISSUER_OF_PATIENT_ID);
        let correction = of(&[(id, "2"), (MEANT_PATIENTS, "13\\1@North\\Doe")]);
        let counts = |image: &[(u32, &str)]| !for_image(&of(image), &correction).is_empty();
        assert!(counts(&[(id, "13")]) && counts(&[(id, "1"), (issuer, "North")]) && counts(&[(name, "Doe")]));
        assert!(!counts(&[(id, "2")]) && !counts(&[(id, "1"), (issuer, "South")]) && !counts(&[(name, "Roe")]));
    }
}
