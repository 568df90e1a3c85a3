//! Computes the search results of one study from the attributes of its instances.
//!
//! As in the search database, a study with instances of two patients has separate rows for each.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_dicom::{
    Level, Patient, attribute_value, lookup_searchable, query::Condition, tags, transfer_syntax,
};
use pacsvault_model::{catalog::command::Attribute, study_view::replace};
use pacsvault_ports::peer::FindLevel;

use crate::queued::identifies_patient;

/// The attributes of an instance or of a search result, sorted by tag.
pub type Row = Vec<Attribute>;

/// Returns a row for each entity at `level` that has an instance which satisfies all `conditions`.
/// The outgoing view must already have been applied to `instances`.
pub fn matching_rows(instances: Vec<Row>, level: FindLevel, conditions: &[Condition]) -> Vec<Row> {
    let unique_tag = match level {
        FindLevel::Patient | FindLevel::Study => tags::STUDY_INSTANCE_UID,
        FindLevel::Series => tags::SERIES_INSTANCE_UID,
        FindLevel::Instance => tags::SOP_INSTANCE_UID,
    };
    let mut rows = Vec::new();
    for mut group in group_by_patient(instances) {
        add_computed_attributes(&mut group);
        let mut seen = BTreeSet::new();
        for mut row in group {
            let is_match = conditions
                .iter()
                .all(|condition| condition.accepts(|tag| attribute_value(&row, tag)));
            if is_match && seen.insert(attribute_value(&row, unique_tag).to_owned()) {
                row.retain(|attribute| is_returned_at(level, attribute.tag));
                rows.push(row);
            }
        }
    }
    rows
}

fn is_returned_at(level: FindLevel, tag: u32) -> bool {
    let lowest = match level {
        FindLevel::Patient => return identifies_patient(tag),
        FindLevel::Study => Level::Study,
        FindLevel::Series => Level::Series,
        FindLevel::Instance => Level::Instance,
    };
    lookup_searchable(tag).is_some_and(|attribute| attribute.level <= lowest)
}

fn group_by_patient(instances: Vec<Row>) -> Vec<Vec<Row>> {
    let mut groups: Vec<(BTreeSet<Patient>, Vec<Row>)> = Vec::new();
    for instance in instances {
        let patient = Patient::from_attributes(&instance);
        let differs = |other: &Patient| patient.as_ref().is_some_and(|own| own.differs_from(other));
        let position = groups
            .iter()
            .position(|(patients, _)| !patients.iter().any(differs));
        let position = position.unwrap_or(groups.len());
        if position == groups.len() {
            groups.push(Default::default());
        }
        let (patients, members) = &mut groups[position];
        patients.extend(patient);
        members.push(instance);
    }
    groups.into_iter().map(|(_, members)| members).collect()
}

fn add_computed_attributes(instances: &mut [Row]) {
    let modalities = distinct_values(instances, tags::MODALITY);
    let classes = distinct_values(instances, tags::SOP_CLASS_UID);
    let instance_count = instances.len();
    let mut series_sizes: BTreeMap<String, usize> = BTreeMap::new();
    for instance in instances.iter() {
        let series = attribute_value(instance, tags::SERIES_INSTANCE_UID);
        *series_sizes.entry(series.to_owned()).or_default() += 1;
    }
    for instance in instances {
        let series_size = series_sizes[attribute_value(instance, tags::SERIES_INSTANCE_UID)];
        let syntax = attribute_value(instance, tags::TRANSFER_SYNTAX_UID);
        let syntaxes = transfer_syntax::available(syntax).join("\\");
        let computed = [
            (tags::MODALITIES_IN_STUDY, modalities.clone()),
            (tags::SOP_CLASSES_IN_STUDY, classes.clone()),
            (tags::AVAILABLE_TRANSFER_SYNTAX_UID, syntaxes),
            // Only the search database knows the labels, and an instance must not supply them.
            (tags::STUDY_LABELS, String::new()),
            (tags::OPEN_CONFLICTS, String::new()),
            (
                tags::NUMBER_OF_STUDY_RELATED_SERIES,
                series_sizes.len().to_string(),
            ),
            (
                tags::NUMBER_OF_STUDY_RELATED_INSTANCES,
                instance_count.to_string(),
            ),
            (
                tags::NUMBER_OF_SERIES_RELATED_INSTANCES,
                series_size.to_string(),
            ),
        ];
        replace(
            instance,
            &computed.map(|(tag, value)| Attribute { tag, value }),
        );
    }
}

fn distinct_values(instances: &[Row], tag: u32) -> String {
    /// The list is copied into every instance, so a sender must not be able to choose its length.
    const VALUES_MAX: usize = 16;
    let values: BTreeSet<&str> = instances
        .iter()
        .map(|instance| attribute_value(instance, tag))
        .filter(|value| !value.is_empty())
        .collect();
    Vec::from_iter(values.into_iter().take(VALUES_MAX)).join("\\")
}

#[cfg(test)]
mod tests {
    use pacsvault_dicom::query::parse_conditions;

    use super::*;

    fn row(values: &[(u32, &str)]) -> Row {
        let to_attribute = |(tag, value): &(u32, &str)| Attribute {
            tag: *tag,
            value: (*value).to_owned(),
        };
        values.iter().map(to_attribute).collect()
    }

    /// Searches a study with two patients, and returns the value of `tag` in each result.
    fn search(level: FindLevel, filters: &[(u32, &str)], tag: u32) -> Vec<String> {
        let instances = [
            ("A", "CT", "1.1", "1.1.1"),
            ("A", "CT", "1.1", "1.1.2"),
            ("A", "SR", "1.2", "1.2.1"),
            ("B", "CT", "1.1", "1.1.3"),
        ];
        let instances = instances.map(|(patient, modality, series, instance)| {
            row(&[
                (tags::SOP_INSTANCE_UID, instance),
                (tags::MODALITY, modality),
                (tags::PATIENT_ID, patient),
                (tags::STUDY_INSTANCE_UID, "1"),
                (tags::SERIES_INSTANCE_UID, series),
            ])
        });
        let conditions = parse_conditions(&row(filters), false).expect("valid keys");
        let rows = matching_rows(instances.into(), level, &conditions);
        rows.iter()
            .map(|row| attribute_value(row, tag).to_owned())
            .collect()
    }

    #[test]
    fn each_patient_of_a_study_has_separate_rows() {
        let study_size = tags::NUMBER_OF_STUDY_RELATED_INSTANCES;
        assert_eq!(search(FindLevel::Study, &[], study_size), ["3", "1"]);
        let series_size = tags::NUMBER_OF_SERIES_RELATED_INSTANCES;
        assert_eq!(search(FindLevel::Series, &[], series_size), ["2", "1", "1"]);
    }

    #[test]
    fn study_row_describes_the_whole_study() {
        let filters = [(tags::MODALITIES_IN_STUDY, "SR")];
        let values = |tag| search(FindLevel::Study, &filters, tag);
        assert_eq!(values(tags::MODALITIES_IN_STUDY), ["CT\\SR"]);
        assert_eq!(values(tags::SERIES_INSTANCE_UID), [""]);
    }
}
