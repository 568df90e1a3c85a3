//! The Identifiers of requests and responses (`SPEC: PS3.4 §C.4.1.1.3`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use pacsvault_dicom::{Encoding, dataset::DataSet, parser::strict, tags};

use crate::query::{Query, Row, Scope};

const UTF_8: &str = "ISO_IR 192";

pub(super) fn for_query(query: &Query) -> DataSet {
    let mut keys: BTreeMap<u32, &str> = query.tags().into_iter().map(|tag| (tag, "")).collect();
    keys.extend(
        query
            .filters
            .iter()
            .map(|(tag, value)| (*tag, value.as_str())),
    );
    build(&query.scope, keys)
}

pub(super) fn for_retrieval(scope: &Scope, uid: &str) -> DataSet {
    build(scope, BTreeMap::from([(scope.unique_tag(), uid)]))
}

fn build<'a>(scope: &'a Scope, mut keys: BTreeMap<u32, &'a str>) -> DataSet {
    keys.extend(scope.parent_keys());
    keys.insert(tags::QUERY_RETRIEVE_LEVEL, scope.level_name());
    // Old archives reject UTF-8, so it is declared only if it is needed.
    if !keys.values().all(|value| value.is_ascii()) {
        keys.insert(tags::SPECIFIC_CHARACTER_SET, UTF_8);
    }
    let mut identifier = DataSet::default();
    for (tag, value) in keys {
        identifier.push_bytes(tag, value);
    }
    identifier
}

/// Returns the `requested` attributes of a match, or `None` if it is malformed.
pub(crate) fn decode(bytes: &Bytes, encoding: Encoding, requested: &BTreeSet<u32>) -> Option<Row> {
    let identifier = strict::parse(bytes, encoding).ok()?;
    let charset = identifier.charset();
    let attributes = requested.iter().map(|&tag| {
        let is_person_name = &tags::vr_of(tag) == b"PN";
        let (text, _) = charset.decode(identifier.bytes(tag), is_person_name);
        (tag, text)
    });
    Some(attributes.collect())
}
