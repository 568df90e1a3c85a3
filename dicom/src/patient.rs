//! Identifies the patient of an instance, and determines whether two instances belong to different
//! patients.

use pacsvault_model::{catalog::command::Attribute, ids::Digest};

use crate::tags;

/// Returns a readable label for the patient of an instance: `ID`, `ID@ISSUER`, or the name if there
/// is no ID.
pub fn patient_label(attributes: &[Attribute]) -> String {
    let value = |tag: u32| {
        attributes
            .iter()
            .find(|attribute| attribute.tag == tag)
            .map_or("", |attribute| &attribute.value)
    };
    let label = match (value(tags::PATIENT_ID), value(tags::ISSUER_OF_PATIENT_ID)) {
        ("", _) => value(tags::PATIENT_NAME).to_owned(),
        (id, "") => id.to_owned(),
        (id, issuer) => format!("{id}@{issuer}"),
    };
    // The backslash separates labels in a list, so a label must not contain one.
    label.replace('\\', "/")
}

/// The identity of a patient. It holds only digests, so it can be compared but not displayed.
#[derive(Debug, Clone, Default)]
pub struct Patient {
    id: Option<Digest>,
    issuer: Option<Digest>,
    name: Option<Digest>,
}

impl Patient {
    /// Extracts the patient from the attributes of an instance. Returns `None` if there is neither
    /// an ID nor a name.
    pub fn from_attributes(attributes: &[Attribute]) -> Option<Self> {
        let value = |tag: u32| {
            attributes
                .iter()
                .find(|attribute| attribute.tag == tag)
                .map_or("", |attribute| attribute.value.trim_matches(' '))
        };
        let digest = |text: &str| (!text.is_empty()).then(|| Digest::of(text.as_bytes()));
        // Identifiers are compared exactly (`SPEC: PS3.4 §C.2.2.2.1`). In names, ignore case, spaces
        // and punctuation, which differ between modalities.
        let normalized_name: String = value(tags::PATIENT_NAME)
            .chars()
            .filter(|c| c.is_alphanumeric())
            .flat_map(char::to_lowercase)
            .collect();
        let patient = Self {
            id: digest(value(tags::PATIENT_ID)),
            issuer: digest(value(tags::ISSUER_OF_PATIENT_ID)),
            name: digest(&normalized_name),
        };
        (patient.id.is_some() || patient.name.is_some()).then_some(patient)
    }

    /// Returns whether the patient has a Patient ID, and not only a name.
    pub fn has_id(&self) -> bool {
        self.id.is_some()
    }

    /// Returns whether the two patients are known to differ. If both have an ID, the IDs are
    /// compared, and also the issuers if both have one. Names are spelled inconsistently, so they
    /// are compared only if an ID is missing.
    pub fn differs_from(&self, other: &Self) -> bool {
        let differ = |left: Option<Digest>, right: Option<Digest>| {
            left.zip(right).is_some_and(|(left, right)| left != right)
        };
        match (self.id, other.id) {
            (Some(id), Some(other_id)) => id != other_id || differ(self.issuer, other.issuer),
            _ => differ(self.name, other.name),
        }
    }
}
