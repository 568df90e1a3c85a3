//! Merges the attributes of a study's instances into database rows.
//!
//! # Invariants
//!
//! - A study that contains instances of two patients gets two rows, each with its own series and
//!   counts. A patient's images are therefore never found under another patient's name.
//! - If the instances of one patient disagree about an attribute, the largest group of instances
//!   that has the attribute determines its value.

use std::collections::BTreeMap;

use pacsvault_dicom::{Patient, correction::correct};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{command::Attribute, query::SeriesGroup},
    ids::{Tenant, Uid},
};

/// Attribute values by DICOM tag.
pub type Attributes = BTreeMap<u32, String>;

/// The part of a study that belongs to one patient.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct StudyRow {
    /// The study-level and patient-level attributes.
    pub attributes: Attributes,
    pub series: Vec<SeriesRow>,
}

/// The part of a series that belongs to one patient.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SeriesRow {
    /// The Series Instance UID.
    pub uid: String,
    /// The series-level attributes.
    pub attributes: Attributes,
    /// The number of instances.
    pub instances: u64,
}

/// Decrypts `groups` and merges them into the rows of a study. `correction` is applied to the
/// instances that it targets.
///
/// A group that cannot be decrypted is omitted, and a warning is logged. A writer therefore cannot
/// hide a study from searches by adding an instance with invalid ciphertext.
pub fn build_rows(
    keyring: &Keyring,
    tenant: &Tenant,
    study: &Uid,
    mut groups: Vec<SeriesGroup>,
    correction: &[Attribute],
) -> Vec<StudyRow> {
    groups.sort_by(|a, b| {
        b.instances
            .cmp(&a.instances)
            .then_with(|| a.series.cmp(&b.series))
    });
    let mut rows: Vec<(Option<Patient>, StudyRow)> = Vec::new();
    let mut decrypted: BTreeMap<&[u8], Vec<Attribute>> = BTreeMap::new();
    let mut first_error = None;
    'groups: for group in &groups {
        for encrypted in [&group.study_attributes, &group.series_attributes] {
            if decrypted.contains_key(&encrypted[..]) {
                continue;
            }
            match keyring.decrypt_shared_attributes(tenant, study, encrypted) {
                Ok(attributes) => {
                    decrypted.insert(encrypted, attributes);
                }
                Err(error) => {
                    first_error.get_or_insert(error);
                    continue 'groups;
                }
            }
        }
        let mut study_attributes = decrypted[&group.study_attributes[..]].clone();
        correct(&mut study_attributes, correction);
        let patient = Patient::from_attributes(&study_attributes);
        let is_same_patient = |(row_patient, _): &(Option<Patient>, _)| {
            !row_patient
                .as_ref()
                .zip(patient.as_ref())
                .is_some_and(|(a, b)| a.differs_from(b))
        };
        let index = find_or_push(&mut rows, is_same_patient, || {
            (patient.clone(), StudyRow::default())
        });
        let (row_patient, row) = &mut rows[index];
        *row_patient = row_patient.take().or(patient);
        insert_missing(&mut row.attributes, &study_attributes);
        let uid = group.series.as_str();
        let create = || SeriesRow {
            uid: uid.to_owned(),
            ..SeriesRow::default()
        };
        let index = find_or_push(&mut row.series, |series| series.uid == uid, create);
        let series = &mut row.series[index];
        series.instances += group.instances;
        insert_missing(
            &mut series.attributes,
            &decrypted[&group.series_attributes[..]],
        );
    }
    if let Some(error) = first_error {
        tracing::warn!(
            %study,
            %error,
            "cannot decrypt the attributes of some instances; searches by attribute will omit them"
        );
    }
    rows.into_iter().map(|(_, row)| row).collect()
}

/// Returns the index of the first item that satisfies `predicate`. If there is none, appends the
/// result of `create`.
fn find_or_push<T>(
    items: &mut Vec<T>,
    predicate: impl Fn(&T) -> bool,
    create: impl FnOnce() -> T,
) -> usize {
    items.iter().position(predicate).unwrap_or_else(|| {
        items.push(create());
        items.len() - 1
    })
}

fn insert_missing(merged: &mut Attributes, additional: &[Attribute]) {
    for Attribute { tag, value } in additional {
        merged.entry(*tag).or_insert_with(|| value.clone());
    }
}
