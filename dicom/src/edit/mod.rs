//! Applies the changes that the outgoing view has computed to a file, and documents them in the
//! Original Attributes Sequence (`SPEC: PS3.3 §C.12.1.1.9`).

mod elements;
mod file;

use std::collections::BTreeMap;

use chrono::{DateTime, Datelike, Timelike};
pub use file::FileEditor;

use crate::{
    attribute::Attribute,
    dataset::{DataSet, Element},
    patient::DEMOGRAPHIC_TAGS,
    tags,
};

/// The value of Modifying System (0400,0563).
pub const MODIFYING_SYSTEM: &str = "pacsvault";

/// The attributes outside group 0010 that describe the patient or the visit (`SPEC: PS3.3 §C.7.1.1,
/// §C.7.2.2`), as inclusive ranges.
const OTHER_PATIENT_TAGS: [(u32, u32); 4] = [
    // Admitting Diagnoses Description and Code Sequence.
    (0x0008_1080, 0x0008_1084),
    // Referenced Patient Sequence.
    (0x0008_1120, 0x0008_1120),
    // Reason for Visit and its Code Sequence.
    (0x0032_1066, 0x0032_1067),
    // The admission, the service episode and the state of the patient.
    (0x0038_0001, 0x0038_ffff),
];

/// The attributes that can be empty but must be present (`SPEC: PS3.3 §C.7.1.1, §C.7.2.1`).
const REQUIRED_TAGS: [u32; 6] = [
    tags::STUDY_DATE,
    tags::STUDY_TIME,
    tags::ACCESSION_NUMBER,
    tags::REFERRING_PHYSICIAN_NAME,
    tags::PATIENT_ID,
    tags::STUDY_ID,
];

/// Returns whether a top-level attribute belongs to the Patient module or the Patient Study module.
pub fn describes_patient(tag: u32) -> bool {
    // Anatomical Orientation Type (0010,2210) is needed to interpret the images.
    (tag >> 16 == 0x0010 && tag != 0x0010_2210)
        || OTHER_PATIENT_TAGS
            .iter()
            .any(|(first, last)| (*first..=*last).contains(&tag))
}

/// The Reason for the Attribute Modification (0400,0565).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The archive has replaced values with those of the patient's record, or has added an issuer.
    Coerce,
    /// A person has replaced incorrect values.
    Correct,
}

impl Reason {
    /// Returns the defined term.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Coerce => "COERCE",
            Self::Correct => "CORRECT",
        }
    }
}

/// The changes that turn a stored instance into the instance that other systems receive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit {
    /// The new values of top-level attributes. If they include the SOP Instance UID, they must also
    /// include the SOP Class UID, because the File Meta Information is then written again.
    pub values: Vec<Attribute>,
    /// Whether all attributes that describe the patient are removed before `values` are set.
    pub replaces_patient: bool,
    /// Replacements for the UIDs in all other attributes, at any depth. They keep the references
    /// between instances intact when the instances are copied with new UIDs.
    pub new_uids: BTreeMap<String, String>,
    pub reason: Reason,
    /// The time of the modification, in milliseconds since 1970-01-01 UTC. It does not depend on
    /// the time of the request, so repeated requests return the same bytes.
    pub time_ms: u64,
    /// Whether the Original Attributes Sequence names the changed attributes without their values.
    pub withholds_original_values: bool,
}

impl Edit {
    /// Returns whether the edit replaces or removes the top-level attribute `tag`.
    pub fn affects(&self, tag: u32) -> bool {
        let is_set = |tag: u32| self.values.iter().any(|value| value.tag == tag);
        // The qualifiers describe the issuer of the original ID.
        let is_stale_qualifier = tag == tags::ISSUER_OF_PATIENT_ID_QUALIFIERS_SEQUENCE
            && is_set(tags::PATIENT_ID)
            && is_set(tags::ISSUER_OF_PATIENT_ID);
        is_set(tag) || is_stale_qualifier || (self.replaces_patient && describes_patient(tag))
    }

    /// Returns the attributes that the edit adds. An optional attribute with an empty value is only
    /// removed.
    pub fn added_values(&self) -> Vec<Attribute> {
        let is_added = |value: &&Attribute| {
            !value.value.is_empty()
                || REQUIRED_TAGS.contains(&value.tag)
                || DEMOGRAPHIC_TAGS.contains(&value.tag)
        };
        self.values.iter().filter(is_added).cloned().collect()
    }

    /// Returns the attributes of the new item of the Original Attributes Sequence, other than its
    /// Modified Attributes Sequence.
    pub fn provenance(&self) -> [Attribute; 4] {
        let time = DateTime::from_timestamp_millis(self.time_ms.cast_signed()).unwrap_or_default();
        let digits = format!(
            "{:04}{:02}{:02}{:02}{:02}{:02}",
            time.year(),
            time.month(),
            time.day(),
            time.hour(),
            time.minute(),
            time.second()
        );
        let values = [
            (tags::ATTRIBUTE_MODIFICATION_DATE_TIME, digits + "+0000"),
            (tags::MODIFYING_SYSTEM, MODIFYING_SYSTEM.to_owned()),
            (tags::SOURCE_OF_PREVIOUS_VALUES, String::new()),
            (
                tags::REASON_FOR_THE_ATTRIBUTE_MODIFICATION,
                self.reason.as_str().to_owned(),
            ),
        ];
        values.map(|(tag, value)| Attribute { tag, value })
    }

    /// Returns the new item of the Original Attributes Sequence, given the removed elements.
    fn original_attributes(&self, removed: Vec<Element>) -> DataSet {
        let mut modified = DataSet::default();
        if !self.withholds_original_values {
            modified.elements = removed;
        }
        // An attribute that was absent is recorded with an empty value.
        for Attribute { tag, .. } in &self.values {
            if modified.get(*tag).is_none() {
                modified.push_text(*tag, "", "");
            }
        }
        let mut item = DataSet::default();
        item.push_items(tags::MODIFIED_ATTRIBUTES_SEQUENCE, vec![modified]);
        for Attribute { tag, value } in self.provenance() {
            item.push_text(tag, &value, "");
        }
        item
    }
}

/// The reason why an [`Edit`] cannot be applied to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    #[error(
        "cannot apply the patient and study corrections: the stored instance is malformed; use \
         `pacsvault study get --original` to retrieve the file as stored"
    )]
    Malformed,
    #[error(
        "cannot apply the patient and study corrections: an attribute that must be changed is too \
         large; use `pacsvault study get --original` to retrieve the file as stored"
    )]
    TooLarge,
}
