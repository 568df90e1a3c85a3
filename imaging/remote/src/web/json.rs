//! Parses responses in the DICOM JSON model (`SPEC: PS3.18 Annex F`).

use std::collections::BTreeSet;

use pacsvault_dicom::tags;
use pacsvault_dimse::command::status;
use serde_json::{Value, value::RawValue};

use crate::{
    file::Stored,
    query::{MATCH_BYTES_MAX, Row},
};

const WARNING_REASON: u32 = 0x0008_1196;
const NAME_GROUPS: [&str; 3] = ["Alphabetic", "Ideographic", "Phonetic"];

/// Splits a QIDO-RS response into its matches. They are parsed one at a time, because parsed JSON
/// is many times larger than its text.
pub(crate) fn split_matches(body: &[u8]) -> Option<Vec<&RawValue>> {
    serde_json::from_slice(body).ok()
}

/// Returns the `requested` attributes of a match, or `None` if it is malformed or too large.
pub(crate) fn parse_match(text: &RawValue, requested: &BTreeSet<u32>) -> Option<Row> {
    if text.get().len() > MATCH_BYTES_MAX {
        return None;
    }
    let data_set: Value = serde_json::from_str(text.get()).ok()?;
    let attributes = requested.iter().map(|&tag| {
        let texts: Vec<String> = values(&data_set, tag).iter().map(to_text).collect();
        (tag, texts.join("\\"))
    });
    Some(attributes.collect())
}

/// Returns the confirmation or the Failure Reason in the response to a STOW-RS request with one
/// instance, or `None` if the response has neither.
pub(crate) fn parse_store_response(body: &[u8]) -> Option<Result<Stored, u16>> {
    let response: Value = serde_json::from_slice(body).ok()?;
    // Some archives wrap the data set in an array.
    let response = response.get(0).unwrap_or(&response);
    for sequence in [tags::FAILED_SOP_SEQUENCE, tags::OTHER_FAILURES_SEQUENCE] {
        if let Some(item) = values(response, sequence).first() {
            let reason = number(item, tags::FAILURE_REASON);
            return Some(Err(reason.unwrap_or(status::PROCESSING_FAILURE)));
        }
    }
    let item = values(response, tags::REFERENCED_SOP_SEQUENCE).first()?;
    Some(Ok(Stored {
        warning: number(item, WARNING_REASON),
    }))
}

fn values(data_set: &Value, tag: u32) -> &[Value] {
    let attribute = data_set
        .get(format!("{tag:08X}"))
        .or_else(|| data_set.get(format!("{tag:08x}")));
    let values = attribute.and_then(|attribute| attribute["Value"].as_array());
    values.map(Vec::as_slice).unwrap_or_default()
}

fn number(data_set: &Value, tag: u32) -> Option<u16> {
    to_text(values(data_set, tag).first()?).parse().ok()
}

fn to_text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        Value::Object(_) => {
            let groups = NAME_GROUPS.map(|group| value[group].as_str().unwrap_or_default());
            groups.join("=").trim_end_matches('=').to_owned()
        }
        Value::Null | Value::Bool(_) | Value::Array(_) => String::new(),
    }
}
