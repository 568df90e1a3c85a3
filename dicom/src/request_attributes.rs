//! Indexes the Request Attributes Sequence, which names the orders that a series fulfills (`SPEC:
//! PS3.3 §10.6`).
//!
//! The catalog stores a flat list of attributes. Each indexed attribute of the sequence is
//! therefore stored under its own tag, with one value for each item. The values at the same
//! position belong to the same item:
//!
//! ```text
//! ScheduledProcedureStepID = "\S2"      The first item has no step ID.
//! RequestedProcedureID     = "P1\P2"
//! ```

pub use crate::attributes::ITEM_TAGS;
use crate::{
    attribute::Attribute,
    matching::AttributeMatcher,
    selected_attributes::{Key, Value, Values},
    tags,
};

/// Selects the indexed attributes of the sequence.
pub(crate) const SEQUENCE_KEY: Key = Key {
    tag: tags::REQUEST_ATTRIBUTES_SEQUENCE,
    item_keys: &[item_key(ITEM_TAGS[0]), item_key(ITEM_TAGS[1])],
};

/// The indexed values of one item, in the order of [`ITEM_TAGS`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct RequestItem<'a>([&'a str; ITEM_TAGS.len()]);

impl<'a> RequestItem<'a> {
    /// Returns the value of an attribute, or an empty string if the item does not contain it.
    pub fn value(&self, tag: u32) -> &'a str {
        let position = ITEM_TAGS.iter().position(|item_tag| *item_tag == tag);
        position.map_or("", |position| self.0[position])
    }

    /// Returns whether the item satisfies all `matchers`.
    pub fn matches(&self, matchers: &[(u32, AttributeMatcher)]) -> bool {
        matchers
            .iter()
            .all(|(tag, matcher)| matcher.accepts(self.value(*tag)))
    }
}

const fn item_key(tag: u32) -> Key {
    Key {
        tag,
        item_keys: &[],
    }
}

/// Reconstructs the items of the sequence. `value_of` returns the stored value of a tag.
pub fn items<'a>(value_of: impl Fn(u32) -> &'a str) -> Vec<RequestItem<'a>> {
    let mut columns = ITEM_TAGS.map(|tag| value_of(tag).split_terminator('\\'));
    let next_item = || {
        let values = columns.each_mut().map(Iterator::next);
        let has_item = values.iter().any(Option::is_some);
        has_item.then(|| RequestItem(values.map(Option::unwrap_or_default)))
    };
    std::iter::from_fn(next_item).collect()
}

/// Converts the items of a sequence to attributes with at most `bytes_max` bytes each. Items are
/// omitted if they are repeated, have no indexed value, or do not fit.
pub(crate) fn flatten(sequence: &[Values], bytes_max: usize) -> Vec<Attribute> {
    let mut kept: Vec<RequestItem<'_>> = Vec::new();
    let mut size_bytes = 0;
    for values in sequence {
        let item = RequestItem(ITEM_TAGS.map(|tag| match values.get(&tag) {
            Some(Value::Text(text)) => text.split('\\').next().unwrap_or_default().trim(),
            Some(Value::Items(_)) | None => "",
        }));
        let longest_bytes = item.0.map(str::len).into_iter().max().unwrap_or_default();
        if longest_bytes > 0 && size_bytes + longest_bytes <= bytes_max && !kept.contains(&item) {
            size_bytes += longest_bytes + 1;
            kept.push(item);
        }
    }
    let to_attribute = |tag: u32| {
        let values: Vec<&str> = kept.iter().map(|item| item.value(tag)).collect();
        let value = values.join("\\").trim_end_matches('\\').to_owned();
        (!value.is_empty()).then_some(Attribute { tag, value })
    };
    ITEM_TAGS.into_iter().filter_map(to_attribute).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Encoding, dataset::DataSet};

    fn data_set(values: &[(u32, &str)]) -> DataSet {
        let mut data_set = DataSet::default();
        for (tag, value) in values {
            data_set.push_text(*tag, value, "");
        }
        data_set
    }

    /// Returns the indexed values of [`ITEM_TAGS`] for an instance with these items.
    fn indexed_values(sequence: Vec<DataSet>, encoding: Encoding) -> [String; 2] {
        let mut instance = data_set(&[
            (tags::SOP_INSTANCE_UID, "1.1"),
            (tags::STUDY_INSTANCE_UID, "1.2"),
            (tags::SERIES_INSTANCE_UID, "1.3"),
            (tags::SCHEDULED_PROCEDURE_STEP_ID, "TOP LEVEL"),
        ]);
        instance.push_items(tags::REQUEST_ATTRIBUTES_SEQUENCE, sequence);
        let bytes = instance.write(encoding);
        let header = crate::read(&bytes[..], bytes.len() as u64).expect("a valid instance");
        assert_eq!(header.study.as_str(), "1.2");
        assert!(
            header
                .attributes
                .is_sorted_by_key(|attribute| attribute.tag)
        );
        ITEM_TAGS.map(|tag| {
            let found = header.attributes.iter().find(|found| found.tag == tag);
            found.map(|found| found.value.clone()).unwrap_or_default()
        })
    }

    #[test]
    fn values_of_an_item_keep_their_position() {
        for encoding in [Encoding::IMPLICIT_LITTLE, Encoding::EXPLICIT_LITTLE] {
            let sequence = vec![
                data_set(&[(tags::REQUESTED_PROCEDURE_ID, "P1\\EXTRA")]),
                data_set(&[(tags::STUDY_INSTANCE_UID, "9.9")]),
                data_set(&[
                    (tags::REQUESTED_PROCEDURE_ID, "P2"),
                    (tags::SCHEDULED_PROCEDURE_STEP_ID, "S2"),
                ]),
            ];
            assert_eq!(indexed_values(sequence, encoding), ["\\S2", "P1\\P2"]);
        }
    }

    #[test]
    fn long_sequence_is_truncated_between_items() {
        let item = |number| data_set(&[(tags::REQUESTED_PROCEDURE_ID, &format!("{number:016}"))]);
        let sequence = (0..5_000).map(item).collect();
        let [_, procedures] = indexed_values(sequence, Encoding::EXPLICIT_LITTLE);
        assert_eq!(procedures.split('\\').count(), 29);
        assert!(procedures.split('\\').all(|value| value.len() == 16));
    }
}
