//! Entry points for the fuzz targets. Each returns whether its input was accepted.

use bytes::Bytes;
use pacsvault_dicom::{Encoding, tags};

use crate::{
    dimse::identifier,
    query::{Collector, Query, Row, Scope, VALUE_BYTES_MAX, is_uid},
    web::json,
};

const MATCHES_MAX: usize = 4;

pub fn find_response(input: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(input);
    let encodings = [Encoding::EXPLICIT_LITTLE, Encoding::IMPLICIT_LITTLE];
    check_rows(encodings.map(|encoding| identifier::decode(&bytes, encoding, &query().tags())))
}

pub fn qido_response(input: &[u8]) -> bool {
    let matches = json::split_matches(input).unwrap_or_default();
    check_rows(
        matches
            .iter()
            .map(|text| json::parse_match(text, &query().tags())),
    )
}

pub fn stow_response(input: &[u8]) -> bool {
    json::parse_store_response(input).is_some()
}

fn query() -> Query {
    Query {
        returned: vec![tags::PATIENT_NAME],
        ..Query::new(Scope::Studies, MATCHES_MAX)
    }
}

fn check_rows(rows: impl IntoIterator<Item = Option<Row>>) -> bool {
    let query = query();
    let mut collector = Collector::new(&query);
    for row in rows {
        collector.add(row);
    }
    let rows = collector.matches.rows;
    assert!(rows.len() <= MATCHES_MAX);
    for row in &rows {
        assert!(is_uid(row.value(tags::STUDY_INSTANCE_UID)));
        let name = row.value(tags::PATIENT_NAME);
        assert!(name.len() <= VALUE_BYTES_MAX);
        assert!(!name.contains(char::is_control));
    }
    !rows.is_empty()
}
