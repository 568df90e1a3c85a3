//! Compares the patient and study attributes that two archives report for a study.
//!
//! Many archives apply corrections only to their database and send the original files, so a copy
//! with all instances can still name the wrong patient.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_dicom::{date_time::normalize_date_time, keyword, tags};

pub const COMPARED_TAGS: [u32; 7] = [
    tags::STUDY_DATE,
    tags::ACCESSION_NUMBER,
    tags::PATIENT_NAME,
    tags::PATIENT_ID,
    tags::ISSUER_OF_PATIENT_ID,
    tags::PATIENT_BIRTH_DATE,
    tags::PATIENT_SEX,
];

/// The keys that an archive need not return (`SPEC: PS3.4 §C.6.2.1.2`).
const OPTIONAL_TAGS: [u32; 3] = [
    tags::ISSUER_OF_PATIENT_ID,
    tags::PATIENT_BIRTH_DATE,
    tags::PATIENT_SEX,
];

/// The distinct, non-empty values of each compared attribute within one study.
#[derive(Default)]
pub struct StudyAttributes(BTreeMap<u32, BTreeSet<String>>);

impl StudyAttributes {
    /// Adds the values of one instance or one query result.
    pub fn add<'a>(&mut self, value_of: impl Fn(u32) -> &'a str) {
        for tag in COMPARED_TAGS {
            let value = normalize(tag, value_of(tag));
            if !value.is_empty() {
                self.0.entry(tag).or_default().insert(value);
            }
        }
    }

    /// Returns the keywords of the attributes whose values `destination` does not reproduce.
    pub fn differences(&self, destination: &Self) -> Vec<String> {
        let differing = self
            .0
            .iter()
            .filter(|(tag, values)| match destination.0.get(tag) {
                Some(copied) => copied != *values,
                None => !OPTIONAL_TAGS.contains(tag),
            });
        differing.map(|(tag, _)| keyword(*tag)).collect()
    }
}

/// Removes the differences in notation that archives introduce when they index a value.
fn normalize(tag: u32, value: &str) -> String {
    match tag {
        tags::STUDY_DATE | tags::PATIENT_BIRTH_DATE => normalize_date_time(value),
        tags::PATIENT_NAME => {
            let groups = value
                .split('=')
                .map(|group| group.trim_end_matches(['^', ' ']));
            let name = Vec::from_iter(groups).join("=");
            name.trim_end_matches('=').to_uppercase()
        }
        _ => value.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn differs(tag: u32, source: &str, destination: &[&str]) -> bool {
        let collect = |values: &[&str]| {
            let mut attributes = StudyAttributes::default();
            for value in values {
                attributes.add(|requested| if requested == tag { *value } else { "" });
            }
            attributes
        };
        !collect(&[source])
            .differences(&collect(destination))
            .is_empty()
    }

    #[test]
    fn notation_is_not_a_difference() {
        assert!(!differs(tags::PATIENT_NAME, "DOE^JANE", &["Doe^Jane^^^="]));
        assert!(!differs(tags::STUDY_DATE, "19990102", &["1999.01.02"]));
    }

    #[test]
    fn one_outdated_instance_is_a_difference() {
        assert!(differs(tags::PATIENT_ID, "7", &["7", "8"]));
    }

    #[test]
    fn destination_may_omit_only_optional_keys() {
        assert!(!differs(tags::PATIENT_SEX, "F", &[""]));
        assert!(differs(tags::ACCESSION_NUMBER, "A1", &[""]));
    }
}
