//! Whom images show: whether two of them show the same patient.

use pacsvault_model::{catalog::command::Attribute, ids::Digest};

use crate::tags;

/// What people call the patient of an image: `ID`, `ID@ISSUER`, or the name where it has no ID.
pub fn patient_label(attributes: &[Attribute]) -> String {
    let value =
        |tag: u32| attributes.iter().find(|attribute| attribute.tag == tag).map_or("", |attribute| &attribute.value);
    let label = match (value(tags::PATIENT_ID), value(tags::ISSUER_OF_PATIENT_ID)) {
        ("", _) => value(tags::PATIENT_NAME).to_owned(),
        (id, "") => id.to_owned(),
        (id, issuer) => format!("{id}@{issuer}"),
    };
    // That stands between several of them.
    label.replace('\\', "/")
}

/// Whom an image shows, in a form that can only be compared.
#[derive(Debug, Clone, Default)]
pub struct Patient {
    id: Option<Digest>,
    issuer: Option<Digest>,
    name: Option<Digest>,
}

impl Patient {
    /// By the attributes of an image; `None` when it names nobody.
    pub fn of(attributes: &[Attribute]) -> Option<Self> {
        // Letter case, blanks and the separators of name components differ between devices.
        let value = |tag: u32| {
            let value = &attributes.iter().find(|attribute| attribute.tag == tag)?.value;
            let letters = value.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase);
            let plain: String = letters.collect();
            (!plain.is_empty()).then(|| Digest::of(plain.as_bytes()))
        };
        let patient = Self {
            id: value(tags::PATIENT_ID),
            issuer: value(tags::ISSUER_OF_PATIENT_ID),
            name: value(tags::PATIENT_NAME),
        };
        (patient.id.is_some() || patient.name.is_some()).then_some(patient)
    }

    /// True when it is certain to be another one. The ID decides, together with its issuer; names are written in many ways and stand in
    /// for it only where it is missing.
    pub fn is_not(&self, other: &Self) -> bool {
        let differ =
            |one: Option<Digest>, other: Option<Digest>| one.zip(other).is_some_and(|(one, other)| one != other);
        match (self.id, other.id) {
            (Some(id), Some(other_id)) => id != other_id || differ(self.issuer, other.issuer),
            _ => differ(self.name, other.name),
        }
    }
}
