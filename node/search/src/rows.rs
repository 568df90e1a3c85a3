//! Merges the attributes of a study's instances into database rows.
//!
//! # Invariants
//!
//! - A study that contains instances of two patients gets two rows, each with its own series and
//!   counts. A patient's images are therefore never found under another patient's name.
//! - Instances with the same Patient ID but conflicting demographics count as different patients.
//! - Instances without a Patient ID never join the rows of two different IDs into one.
//! - If the instances of one patient disagree about the name, the study date or the accession
//!   number, the instance that was stored first determines the value. A writer therefore cannot
//!   hide a study from searches by adding instances to it.
//! - In a study without such a disagreement, the largest group of instances that has an attribute
//!   determines its value.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use bytes::Bytes;
use pacsvault_dicom::{Patient, request_attributes::ITEM_TAGS, tags};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{Tenant, Uid, WallMillis},
    study_view::StudyView,
};
use pacsvault_patients::study::Group;

/// The maximum number of SOP classes that are indexed for one series.
const SERIES_CLASSES_MAX: usize = 16;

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

/// Decrypts `groups` and merges them into the rows of a study. The rows contain the attributes
/// that `view` presents. `precedence` is the result of
/// [`Study::precedence`](pacsvault_patients::study::Study::precedence).
///
/// A group that cannot be decrypted is omitted, and a warning is logged. A writer therefore cannot
/// hide a study from searches by adding an instance with invalid ciphertext.
pub fn build_rows(
    keyring: &Keyring,
    tenant: &Tenant,
    study: &Uid,
    groups: Vec<Group>,
    view: &StudyView,
    precedence: &BTreeMap<Bytes, WallMillis>,
) -> Vec<StudyRow> {
    let mut readable_groups = Vec::new();
    let mut decrypted: BTreeMap<&[u8], Vec<Attribute>> = BTreeMap::new();
    let mut first_error = None;
    'groups: for whole @ Group { stored: group, .. } in &groups {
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
        let study_attributes =
            view.with_patient_rule(whole.correct(view, &decrypted[&group.study_attributes[..]]));
        readable_groups.push(DecryptedGroup {
            series: group.series.as_str(),
            instances: group.instances,
            first_stored: precedence.get(&group.study_attributes).copied(),
            patient: Patient::from_attributes(&study_attributes),
            study_attributes,
            series_attributes: decrypted[&group.series_attributes[..]].clone(),
        });
    }
    if let Some(error) = first_error {
        tracing::warn!(
            %study,
            %error,
            "cannot decrypt the attributes of some instances; searches by attribute will omit them"
        );
    }
    merge_groups(readable_groups)
}

/// Instances of one series that have the same corrected attributes.
struct DecryptedGroup<'a> {
    series: &'a str,
    instances: u64,
    /// The time at which the study attributes were first stored, if it determines their precedence.
    first_stored: Option<WallMillis>,
    patient: Option<Patient>,
    study_attributes: Vec<Attribute>,
    series_attributes: Vec<Attribute>,
}

fn merge_groups(mut groups: Vec<DecryptedGroup<'_>>) -> Vec<StudyRow> {
    // The groups that have a Patient ID come first. A row that started with only a name would
    // accept the groups of every ID with that name.
    groups.sort_by_key(|group| {
        let has_id = group.patient.as_ref().is_some_and(Patient::has_id);
        let size = Reverse(group.instances);
        (Reverse(has_id), group.first_stored, size, group.series)
    });
    let mut rows: Vec<(BTreeSet<Patient>, StudyRow)> = Vec::new();
    for mut group in groups {
        // A group is compared with all patients of a row. A group without demographics would
        // otherwise join the groups of two people.
        let is_same_patient = |(row_patients, _): &(BTreeSet<Patient>, _)| {
            let patient = group.patient.as_ref();
            patient.is_none_or(|own| !row_patients.iter().any(|other| own.differs_from(other)))
        };
        let index = find_or_push(&mut rows, is_same_patient, Default::default);
        let (row_patients, row) = &mut rows[index];
        if !group.patient.as_ref().is_some_and(Patient::has_id) {
            // An issuer without an ID would change the identity of the row's patient.
            let attributes = &mut group.study_attributes;
            attributes.retain(|attribute| attribute.tag != tags::ISSUER_OF_PATIENT_ID);
        }
        row_patients.extend(group.patient);
        insert_missing(&mut row.attributes, &group.study_attributes);
        let create = || SeriesRow {
            uid: group.series.to_owned(),
            ..SeriesRow::default()
        };
        let index = find_or_push(&mut row.series, |series| series.uid == group.series, create);
        let series = &mut row.series[index];
        series.instances += group.instances;
        merge_series_attributes(&mut series.attributes, &group.series_attributes);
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

/// Adds the attributes of another group to a series. The SOP Class UID becomes a list, so that a
/// search finds the instances of every class.
fn merge_series_attributes(merged: &mut Attributes, additional: &[Attribute]) {
    // The IDs of a request must come from one group, because they are paired by position.
    let has_request = ITEM_TAGS.iter().any(|tag| merged.contains_key(tag));
    for Attribute { tag, value } in additional {
        if has_request && ITEM_TAGS.contains(tag) {
            continue;
        }
        let list = merged.entry(*tag).or_insert_with(|| value.clone());
        if *tag == tags::SOP_CLASS_UID
            && list.split('\\').count() < SERIES_CLASSES_MAX
            && list.split('\\').all(|class| class != value)
        {
            *list = format!("{list}\\{value}");
        }
    }
}

fn insert_missing(merged: &mut Attributes, additional: &[Attribute]) {
    for Attribute { tag, value } in additional {
        merged.entry(*tag).or_insert_with(|| value.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group<'a>(series: &'a str, patient_id: &str, instances: u64) -> DecryptedGroup<'a> {
        let attribute = |tag, value: &str| Attribute {
            tag,
            value: value.to_owned(),
        };
        let mut study_attributes = vec![attribute(tags::PATIENT_NAME, "Doe^Ann")];
        if !patient_id.is_empty() {
            study_attributes.push(attribute(tags::PATIENT_ID, patient_id));
        }
        DecryptedGroup {
            series,
            instances,
            first_stored: None,
            patient: Patient::from_attributes(&study_attributes),
            study_attributes,
            series_attributes: Vec::new(),
        }
    }

    /// A writer adds larger series with no ID, another ID, or an ID that differs only in
    /// punctuation or case.
    #[test]
    fn added_series_cannot_move_a_series_to_another_patient_id() {
        let rows = merge_groups(vec![
            group("1.1", "A1-23", 1),
            group("1.2", "", 9),
            group("1.3", "B", 8),
            group("1.4", "A12-3", 7),
            group("1.5", "a1-23", 6),
        ]);
        let row = rows
            .iter()
            .find(|row| row.series.iter().any(|series| series.uid == "1.1"))
            .expect("every series has a row");
        assert_eq!(row.attributes[&tags::PATIENT_ID], "A1-23");
        assert_eq!(row.series.len(), 1);
    }

    /// Returns a group of one series whose study attributes are `values`.
    fn group_with<'a>(
        series: &'a str,
        instances: u64,
        values: &[(u32, &str)],
    ) -> DecryptedGroup<'a> {
        let to_attribute = |(tag, value): &(u32, &str)| Attribute {
            tag: *tag,
            value: (*value).to_owned(),
        };
        let study_attributes = Vec::from_iter(values.iter().map(to_attribute));
        DecryptedGroup {
            series,
            instances,
            first_stored: None,
            patient: Patient::from_attributes(&study_attributes),
            study_attributes,
            series_attributes: Vec::new(),
        }
    }

    /// A writer adds a series with only the Patient ID, and another with the ID and a different name.
    #[test]
    fn added_series_cannot_list_a_series_under_a_conflicting_name() {
        let id = (tags::PATIENT_ID, "1");
        let rows = merge_groups(vec![
            group("1.1", "1", 1),
            group_with("1.2", 9, &[id]),
            group_with("1.3", 8, &[id, (tags::PATIENT_NAME, "Roe^Bob")]),
        ]);
        assert_eq!(rows.len(), 2);
        assert_eq!(rows[1].attributes[&tags::PATIENT_NAME], "Doe^Ann");
        assert_eq!(rows[1].series[0].uid, "1.1");
    }

    /// A writer adds a series with the same ID and another issuer, and one with only an issuer.
    #[test]
    fn added_series_cannot_list_a_series_under_another_issuer() {
        let issuer = (tags::ISSUER_OF_PATIENT_ID, "Forged");
        let rows = merge_groups(vec![
            group("1.1", "1", 5),
            group_with("1.2", 4, &[(tags::PATIENT_ID, "1"), issuer]),
            group_with("1.3", 9, &[issuer]),
        ]);
        assert_eq!(rows.len(), 2);
        assert_eq!(rows[0].series[0].uid, "1.1");
        assert!(!rows[0].attributes.contains_key(&issuer.0));
    }

    #[test]
    fn added_series_cannot_change_the_date_of_a_study() {
        let stored_at = |millis, series, instances, date| DecryptedGroup {
            first_stored: Some(WallMillis(millis)),
            ..group_with(series, instances, &[(tags::STUDY_DATE, date)])
        };
        let rows = merge_groups(vec![
            stored_at(2, "1.1", 9, "19990101"),
            stored_at(1, "1.2", 1, "20240501"),
        ]);
        assert_eq!(rows.len(), 1);
        assert_eq!(rows[0].attributes[&tags::STUDY_DATE], "20240501");
    }
}
