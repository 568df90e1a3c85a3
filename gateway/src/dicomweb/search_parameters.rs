//! Parses the query parameters of a QIDO-RS request (`SPEC: PS3.18 §8.3.4`).
//!
//! # Invariants
//!
//! Every parameter takes effect, causes an error, or is listed in
//! [`SearchParameters::ignored_names`].

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    num::IntErrorKind,
};

use axum::http::StatusCode;
use pacsvault_dicom::{
    Vr, lookup_searchable_by_name,
    matching::is_universal,
    query::{combine_dates_and_times, parse_conditions},
    tags,
};
use pacsvault_model::catalog::command::Attribute;
use pacsvault_ports::peer::FindLevel;

use super::response::HttpError;
use crate::query_keys::{is_returned, matching_key, returned_keys};

/// The number of results in a response if the request has no `limit`.
const DEFAULT_LIMIT: usize = 1_000;
/// The maximum number of results in a response.
const LIMIT_MAX: usize = 10_000;
/// The maximum number of `includefield` attributes. Any further ones are reported as ignored.
const INCLUDE_FIELDS_MAX: usize = 256;
/// The maximum number of ignored parameters that a warning names. Proxies limit the size of a
/// header.
const IGNORED_NAMES_MAX: usize = 16;
/// The maximum length of one name in a warning.
const IGNORED_NAME_CHARS_MAX: usize = 100;

/// The parsed parameters of a search.
#[derive(Default)]
pub struct SearchParameters {
    pub filters: Vec<Attribute>,
    pub fuzzy: bool,
    /// The tag to sort by, and whether the order is descending.
    pub order: Option<(u32, bool)>,
    pub limit: usize,
    pub offset: u64,
    /// The requested attributes that the search index returns. A result contains them even if they
    /// are empty.
    pub indexed_tags: BTreeSet<u32>,
    /// The requested attributes that must be read from an instance.
    pub extra_tags: BTreeSet<u32>,
    /// Whether the time of arrival is requested by name. It is not a part of the study.
    pub includes_arrival: bool,
    /// The names of unsupported parameters, in a form that is safe for a `Warning` header.
    pub ignored_names: Vec<String>,
}

impl SearchParameters {
    /// Parses the UIDs in the `path` of a request, and its `query`.
    ///
    /// # Errors
    ///
    /// Returns 400 (Bad Request) if a supported parameter has an invalid value.
    pub fn parse(
        path: &HashMap<String, String>,
        query: &[(String, String)],
        level: FindLevel,
    ) -> Result<Self, HttpError> {
        let mut parameters = Self {
            limit: DEFAULT_LIMIT,
            ..Self::default()
        };
        // The values of a repeated key form a list.
        let mut keys: BTreeMap<u32, Vec<String>> = BTreeMap::new();
        for (name, text) in query {
            match name.as_str() {
                "limit" => {
                    let limit = usize::try_from(parse_count(name, text)?);
                    parameters.limit = limit.unwrap_or(LIMIT_MAX).min(LIMIT_MAX);
                }
                "offset" => parameters.offset = parse_count(name, text)?,
                "fuzzymatching" => parameters.fuzzy = parse_flag(name, text)?,
                "orderby" => {
                    let name = text.trim_start_matches('-');
                    let invalid =
                        || bad_request("invalid orderby: expected one attribute".to_owned());
                    parameters.order = Some((parse_tag(name).ok_or_else(invalid)?, name != text));
                }
                "accept" => {}
                "includefield" => {
                    for field in text.split(',').map(str::trim) {
                        parameters.include_field(field, level);
                    }
                }
                _ => match parse_key(name, text, level) {
                    Some(key) if is_universal(text) => {
                        parameters.include_if_indexed(key.tag, level);
                    }
                    Some(key) => keys.entry(key.tag).or_default().push(key.value),
                    // A key without a value matches everything, and only requests the attribute.
                    None if is_universal(text) => parameters.include_field(name, level),
                    None => parameters.ignore(name),
                },
            }
        }
        for (name, tag) in [
            ("study", tags::STUDY_INSTANCE_UID),
            ("series", tags::SERIES_INSTANCE_UID),
        ] {
            let value = path.get(name).cloned();
            let filter = value.map(|value| Attribute { tag, value });
            parameters.filters.extend(filter);
        }
        for (tag, mut values) in keys {
            values.dedup();
            let value = values.join("\\");
            parameters.filters.push(Attribute { tag, value });
        }
        // `SPEC: PS3.18 §8.3.4.1.1`
        combine_dates_and_times(&mut parameters.filters);
        parse_conditions(&parameters.filters, parameters.fuzzy)
            .map_err(|error| bad_request(error.to_string()))?;
        Ok(parameters)
    }

    /// Adds an attribute to the results. A path into a sequence selects the entire sequence.
    fn include_field(&mut self, name: &str, level: FindLevel) {
        if name.is_empty() {
            return;
        }
        if name == "all" {
            let tags = returned_keys(level).map(|key| key.sequence().unwrap_or(key.tag));
            self.indexed_tags.extend(tags);
            return;
        }
        let top_level_name = name.split('.').next().unwrap_or_default();
        match parse_tag(top_level_name) {
            // At the study level, Modalities in Study substitutes for Modality. Labels are always
            // returned, and must not be read from an instance.
            Some(
                tags::MODALITY
                | tags::STUDY_LABELS
                | tags::OPEN_CONFLICTS
                | tags::STUDY_LABELS_CREATOR,
            ) => {}
            Some(tags::ARRIVAL) => self.includes_arrival = true,
            // The index contains only some attributes of this sequence.
            Some(tag) if tag != tags::REQUEST_ATTRIBUTES_SEQUENCE && is_returned(tag, level) => {
                self.indexed_tags.insert(tag);
            }
            Some(tag) if self.extra_tags.len() < INCLUDE_FIELDS_MAX => {
                self.extra_tags.insert(tag);
            }
            _ => self.ignore(name),
        }
    }

    fn include_if_indexed(&mut self, tag: u32, level: FindLevel) {
        if is_returned(tag, level) {
            self.indexed_tags.insert(tag);
        }
    }

    fn ignore(&mut self, name: &str) {
        if self.ignored_names.len() < IGNORED_NAMES_MAX {
            let is_safe = |c: char| c.is_ascii_alphanumeric() || "._-(),".contains(c);
            let safe_chars = name.chars().map(|c| if is_safe(c) { c } else { '?' });
            self.ignored_names
                .push(safe_chars.take(IGNORED_NAME_CHARS_MAX).collect());
        }
    }
}

/// Converts a parameter to a filter. Returns `None` if a query at `level` cannot match it.
fn parse_key(name: &str, text: &str, level: FindLevel) -> Option<Attribute> {
    let (sequence, tag) = match name.split_once('.') {
        Some((sequence, name)) => (Some(parse_tag(sequence)?), parse_tag(name)?),
        None => (None, parse_tag(name)?),
    };
    if sequence.is_none() && tag == tags::TIMEZONE_OFFSET_FROM_UTC {
        // A plus sign that the client did not escape has been decoded as a space.
        let value = text.trim_end().replace(' ', "+");
        return Some(Attribute { tag, value });
    }
    // QIDO-RS separates the values of a list with commas, whereas DICOM uses backslashes. In free
    // text, a comma is part of the value.
    if sequence.is_none() && tag == tags::STUDY_LABELS {
        let value = text.replace(',', "\\");
        return Some(Attribute { tag, value });
    }
    let value = match matching_key(sequence, tag, level)?.vr {
        Vr::As | Vr::Cs | Vr::Is | Vr::Ui | Vr::Us => text.replace(',', "\\"),
        Vr::Da | Vr::Lo | Vr::Pn | Vr::Sh | Vr::Tm => text.to_owned(),
    };
    Some(Attribute { tag, value })
}

/// Parses a keyword or a hexadecimal tag. The keywords of query keys are case-insensitive.
fn parse_tag(name: &str) -> Option<u32> {
    let key = lookup_searchable_by_name(name);
    key.map(|key| key.tag).or_else(|| tags::parse(name))
}

fn parse_count(name: &str, text: &str) -> Result<u64, HttpError> {
    match text.parse::<u64>() {
        Ok(count) => Ok(count),
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => Ok(u64::MAX),
        Err(_) => Err(bad_request(format!(
            "invalid {name}: expected a non-negative integer"
        ))),
    }
}

fn parse_flag(name: &str, text: &str) -> Result<bool, HttpError> {
    let flag = text.to_ascii_lowercase().parse();
    flag.map_err(|_| bad_request(format!("invalid {name}: expected true or false")))
}

fn bad_request(message: String) -> HttpError {
    HttpError::new(StatusCode::BAD_REQUEST, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dicomweb::url::parse_query;

    fn parse(query: &str) -> Result<SearchParameters, HttpError> {
        SearchParameters::parse(&HashMap::new(), &parse_query(Some(query)), FindLevel::Study)
    }

    #[test]
    fn invalid_search_parameters_are_rejected() {
        for query in [
            "limit=-1",
            "limit=",
            "offset=ten",
            "fuzzymatching=yes",
            "orderby=-Nothing",
            "limit=0&StudyDate=2024-01-05",
            "StudyDate=20240101&StudyDate=20240102",
            "StudyDate=20240101&StudyTime=2200-0600",
            "TimezoneOffsetFromUTC=CET",
        ] {
            let status = parse(query).err().map(|error| error.status);
            assert_eq!(status, Some(StatusCode::BAD_REQUEST), "{query}");
        }
    }

    #[test]
    fn unsupported_search_parameters_are_reported() {
        let query = "PatientWeight=70&Rows=2&RequestedProcedureID=1&00400275.00080050=1&a%22b=1";
        let parameters = parse(query).expect("a valid query");
        assert!(parameters.filters.is_empty());
        assert_eq!(
            parameters.ignored_names.join(" "),
            "PatientWeight Rows RequestedProcedureID 00400275.00080050 a?b"
        );
    }
}
