//! Applies corrections, which override the patient and study attributes of stored instances.
//!
//! A correction is a list of attributes. It may include the pseudo-attribute `TARGET_PATIENT_IDS`,
//! which restricts it to the instances of the listed patients.

use std::collections::BTreeSet;

use pacsvault_model::{catalog::command::Attribute, documents::TARGET_PATIENT_IDS};

use crate::{
    attributes::{Level, lookup_indexed},
    patient::patient_label,
    tags,
};

/// Returns whether a correction may set this attribute. All indexed patient and study attributes
/// are correctable, except the Study Instance UID.
pub fn is_correctable(tag: u32) -> bool {
    tag != tags::STUDY_INSTANCE_UID
        && lookup_indexed(tag).is_some_and(|attribute| attribute.level == Level::Study)
}

/// Returns the [`patient_label`] of each patient that a correction applies to, or `None` if it
/// applies to all patients.
pub fn parse_target_patients(correction: &[Attribute]) -> Option<BTreeSet<String>> {
    let list = correction
        .iter()
        .find(|attribute| attribute.tag == TARGET_PATIENT_IDS)?;
    Some(list.value.split('\\').map(str::to_owned).collect())
}

/// Restricts a correction to the instances of `patients`.
pub fn set_target_patients(correction: &mut Vec<Attribute>, patients: BTreeSet<String>) {
    correction.retain(|attribute| attribute.tag != TARGET_PATIENT_IDS);
    correction.push(Attribute {
        tag: TARGET_PATIENT_IDS,
        value: Vec::from_iter(patients).join("\\"),
    });
}

/// Returns the attributes of `correction` that apply to an instance. The result is empty if the
/// correction does not target the instance's patient, because applying it would merge two patients.
pub fn applicable_to_instance(instance: &[Attribute], correction: &[Attribute]) -> Vec<Attribute> {
    let is_targeted = parse_target_patients(correction)
        .is_none_or(|patients| patients.contains(&patient_label(instance)));
    correction
        .iter()
        .filter(|attribute| is_targeted && is_correctable(attribute.tag))
        .cloned()
        .collect()
}

/// Applies `correction` to `attributes`, and sorts the result by tag. A corrected attribute with an
/// empty value removes the original attribute.
pub fn correct(attributes: &mut Vec<Attribute>, correction: &[Attribute]) {
    for corrected in applicable_to_instance(attributes, correction) {
        attributes.retain(|attribute| attribute.tag != corrected.tag);
        if !corrected.value.is_empty() {
            attributes.push(corrected);
        }
    }
    attributes.sort_by_key(|attribute| attribute.tag);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attribute_list(pairs: &[(u32, &str)]) -> Vec<Attribute> {
        pairs
            .iter()
            .map(|(tag, value)| Attribute {
                tag: *tag,
                value: (*value).to_owned(),
            })
            .collect()
    }

    #[test]
    fn correction_changes_only_correctable_attributes() {
        let mut attributes = attribute_list(&[
            (tags::MODALITY, "CT"),
            (tags::PATIENT_NAME, "Doe"),
            (tags::PATIENT_ID, "1"),
            (tags::STUDY_INSTANCE_UID, "1.2"),
        ]);
        let correction = attribute_list(&[
            (tags::PATIENT_ID, "2"),
            (tags::PATIENT_NAME, ""),
            (tags::MODALITY, "MR"),
            (tags::STUDY_INSTANCE_UID, "1.3"),
        ]);
        correct(&mut attributes, &correction);
        assert_eq!(
            attributes,
            attribute_list(&[
                (tags::MODALITY, "CT"),
                (tags::PATIENT_ID, "2"),
                (tags::STUDY_INSTANCE_UID, "1.2")
            ])
        );
    }

    #[test]
    fn correction_applies_only_to_its_target_patients() {
        let name = tags::PATIENT_NAME;
        let id = tags::PATIENT_ID;
        let issuer = tags::ISSUER_OF_PATIENT_ID;
        let correction = attribute_list(&[(id, "2"), (TARGET_PATIENT_IDS, "13\\1@North\\Doe")]);
        let applies = |pairs: &[(u32, &str)]| {
            !applicable_to_instance(&attribute_list(pairs), &correction).is_empty()
        };
        assert!(applies(&[(id, "13")]));
        assert!(applies(&[(id, "1"), (issuer, "North")]));
        assert!(applies(&[(name, "Doe")]));
        assert!(!applies(&[(id, "2")]));
        assert!(!applies(&[(id, "1"), (issuer, "South")]));
        assert!(!applies(&[(name, "Roe")]));
    }
}
