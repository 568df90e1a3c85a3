//! Queries, and the validation of their results for both protocols.

use std::collections::{BTreeSet, HashSet};

use pacsvault_dicom::tags;
use pacsvault_model::ids::Uid;

/// Longer values are truncated.
pub(crate) const VALUE_BYTES_MAX: usize = 1 << 10;
/// The maximum encoded size of one match.
pub(crate) const MATCH_BYTES_MAX: usize = 256 << 10;
/// The maximum size of the rows of one result.
const RESULT_BYTES_MAX: usize = 64 << 20;

/// The level of a query, with the unique keys of the levels above it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    Studies,
    Series {
        study_uid: String,
    },
    Instances {
        study_uid: String,
        series_uid: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    pub scope: Scope,
    /// The matching keys, in the syntax of `SPEC: PS3.4 §C.2.2.2`. An archive may ignore them.
    pub filters: Vec<(u32, String)>,
    /// The text attributes to return in addition to the unique keys and the matching keys.
    pub returned: Vec<u32>,
    /// The number of matches after which the query is canceled.
    pub matches_max: usize,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Matches {
    /// One row for each value of the unique key, which is a valid [`Uid`].
    pub rows: Vec<Row>,
    /// Whether there is evidence of omitted matches. Some archives omit matches without any.
    pub is_truncated: bool,
    /// The number of matches that were malformed, had no valid unique key or were out of scope.
    pub invalid_count: u64,
    /// The matches that had the unique key of an earlier one. They count toward the result limit of
    /// the archive, and may describe different entities.
    pub repeated_rows: Vec<Row>,
}

/// The attributes of one match, without padding and control characters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Row(Vec<(u32, String)>);

/// Builds the result of a query in bounded memory.
pub(crate) struct Collector<'a> {
    query: &'a Query,
    pub matches: Matches,
    /// The number of matches that the archive has sent, including invalid and repeated ones.
    pub received_count: usize,
    keys: HashSet<String>,
    size_bytes: usize,
}

impl Scope {
    pub(crate) fn level_name(&self) -> &'static str {
        match self {
            Self::Studies => "STUDY",
            Self::Series { .. } => "SERIES",
            Self::Instances { .. } => "IMAGE",
        }
    }

    pub(crate) fn unique_tag(&self) -> u32 {
        match self {
            Self::Studies => tags::STUDY_INSTANCE_UID,
            Self::Series { .. } => tags::SERIES_INSTANCE_UID,
            Self::Instances { .. } => tags::SOP_INSTANCE_UID,
        }
    }

    pub(crate) fn parent_keys(&self) -> Vec<(u32, &str)> {
        match self {
            Self::Studies => Vec::new(),
            Self::Series { study_uid } => vec![(tags::STUDY_INSTANCE_UID, study_uid.as_str())],
            Self::Instances {
                study_uid,
                series_uid,
            } => vec![
                (tags::STUDY_INSTANCE_UID, study_uid.as_str()),
                (tags::SERIES_INSTANCE_UID, series_uid.as_str()),
            ],
        }
    }

    /// Returns whether every parent key is a single UID.
    pub(crate) fn is_valid(&self) -> bool {
        self.parent_keys().iter().all(|(_, uid)| is_uid(uid))
    }

    fn contains(&self, row: &Row) -> bool {
        let key = row.value(self.unique_tag());
        // Many archives do not repeat the keys of the higher levels.
        let agrees = |(tag, uid): (u32, &str)| row.value(tag).is_empty() || row.value(tag) == uid;
        is_uid(key) && self.parent_keys().into_iter().all(agrees)
    }
}

impl Query {
    /// Returns a query for every match in `scope`, with only the unique keys.
    pub fn new(scope: Scope, matches_max: usize) -> Self {
        Self {
            scope,
            filters: Vec::new(),
            returned: Vec::new(),
            matches_max,
        }
    }

    /// Returns the tags of all attributes that a row can have.
    pub(crate) fn tags(&self) -> BTreeSet<u32> {
        let mut tags = BTreeSet::from([self.scope.unique_tag()]);
        tags.extend(self.scope.parent_keys().iter().map(|(tag, _)| *tag));
        tags.extend(self.filters.iter().map(|(tag, _)| *tag));
        tags.extend(&self.returned);
        tags
    }
}

impl Row {
    /// Returns the value of an attribute, or an empty string. Backslashes separate several values.
    pub fn value(&self, tag: u32) -> &str {
        let attribute = self.0.iter().find(|(candidate, _)| *candidate == tag);
        attribute.map_or("", |(_, value)| value.as_str())
    }

    fn size_bytes(&self) -> usize {
        self.0
            .iter()
            .map(|attribute| size_of_val(attribute) + attribute.1.len())
            .sum()
    }
}

impl FromIterator<(u32, String)> for Row {
    fn from_iter<I: IntoIterator<Item = (u32, String)>>(attributes: I) -> Self {
        let cleaned = attributes.into_iter().map(|(tag, value)| {
            let value =
                value[..value.floor_char_boundary(VALUE_BYTES_MAX)].replace(char::is_control, " ");
            (tag, value.trim_matches(' ').to_owned())
        });
        Self(cleaned.collect())
    }
}

impl<'a> Collector<'a> {
    pub fn new(query: &'a Query) -> Self {
        Self {
            query,
            matches: Matches::default(),
            received_count: 0,
            keys: HashSet::new(),
            size_bytes: 0,
        }
    }

    /// Adds a match, which is `None` if it was malformed. Returns false if the result is full.
    pub fn add(&mut self, row: Option<Row>) -> bool {
        if self.received_count >= self.query.matches_max || self.size_bytes >= RESULT_BYTES_MAX {
            self.matches.is_truncated = true;
            return false;
        }
        self.received_count += 1;
        let scope = &self.query.scope;
        let Some(row) = row.filter(|row| scope.contains(row)) else {
            self.matches.invalid_count += 1;
            return true;
        };
        self.size_bytes += row.size_bytes();
        if self.keys.insert(row.value(scope.unique_tag()).to_owned()) {
            self.matches.rows.push(row);
        } else {
            self.matches.repeated_rows.push(row);
        }
        true
    }
}

/// Returns whether `text` selects exactly one entity, both as a key and as a segment of a URL.
pub(crate) fn is_uid(text: &str) -> bool {
    text.parse::<Uid>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(study_uid: &str, series_uid: &str) -> Row {
        Row::from_iter([
            (tags::STUDY_INSTANCE_UID, study_uid.to_owned()),
            (tags::SERIES_INSTANCE_UID, series_uid.to_owned()),
        ])
    }

    #[test]
    fn unusable_matches_are_counted() {
        let query = Query::new(
            Scope::Series {
                study_uid: "1".to_owned(),
            },
            100,
        );
        let mut collector = Collector::new(&query);
        for uid in ["1.1\0", "", "*", "..", "1/../2", "1.2\\1.3"] {
            collector.add(Some(series("1", uid)));
        }
        collector.add(Some(series("2", "2.1")));
        collector.add(None);
        assert_eq!(collector.matches.rows, [series("1", "1.1")]);
        assert_eq!(collector.matches.invalid_count, 7);
    }

    #[test]
    fn repeated_matches_count_toward_the_limit() {
        let query = Query::new(Scope::Studies, 2);
        let mut collector = Collector::new(&query);
        assert!(collector.add(Some(series("1", ""))));
        assert!(collector.add(Some(series("1", ""))));
        assert!(!collector.matches.is_truncated);
        assert!(!collector.add(Some(series("1", ""))));
        assert!(collector.matches.is_truncated);
        assert_eq!(collector.matches.rows.len(), 1);
        assert_eq!(collector.matches.repeated_rows.len(), 1);
    }
}
