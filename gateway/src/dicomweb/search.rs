//! QIDO-RS: searches for studies, series and instances (`SPEC: PS3.18 §10.6`).

use std::collections::{BTreeSet, HashMap};

use axum::{
    extract::{Path, RawQuery, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use futures::{StreamExt, future::try_join_all, stream};
use pacsvault_dicom::{
    Level, Vr, json as dicom_json, lookup_searchable, lookup_searchable_by_name, tags,
};
use pacsvault_gateway_net::budget::Reservation;
use pacsvault_model::catalog::command::Attribute;
use pacsvault_ports::peer::{Class, ErrorCode, FindLevel, RequestError};
use serde_json::{Map, Value, json};

use super::{
    media::accepted_media,
    metadata,
    multipart::{self, Part},
    response::{HttpError, add_warning, base_url},
    state::WebState,
    url::{instance_url, parse_query},
};
use crate::{
    gateway::{attribute_value, search_request},
    listing,
};

/// The number of results in a response if the request has no `limit`.
const DEFAULT_LIMIT: usize = 1_000;
/// The maximum number of results in a response.
const LIMIT_MAX: usize = 10_000;
/// The number of results whose `includefield` attributes are read concurrently.
const INCLUDE_FIELD_CONCURRENCY: usize = 4;
/// The maximum number of `includefield` attributes. Any further ones are reported as ignored.
const INCLUDE_FIELDS_MAX: usize = 256;

/// Searches for studies.
pub async fn studies(
    state: State<WebState>,
    path: Path<HashMap<String, String>>,
    query: RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    run_search(
        &state,
        &path,
        query.0.as_deref(),
        &headers,
        FindLevel::Study,
    )
    .await
}

/// Searches for series, in all studies or in one study.
pub async fn series(
    state: State<WebState>,
    path: Path<HashMap<String, String>>,
    query: RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    run_search(
        &state,
        &path,
        query.0.as_deref(),
        &headers,
        FindLevel::Series,
    )
    .await
}

/// Searches for instances, in all studies, in one study or in one series.
pub async fn instances(
    state: State<WebState>,
    path: Path<HashMap<String, String>>,
    query: RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    run_search(
        &state,
        &path,
        query.0.as_deref(),
        &headers,
        FindLevel::Instance,
    )
    .await
}

/// The parsed parameters of a search.
#[derive(Default)]
pub struct SearchParameters {
    filters: Vec<Attribute>,
    fuzzy: bool,
    limit: Option<usize>,
    offset: u64,
    /// The `includefield` attributes that the search index does not return.
    extra_tags: Vec<u32>,
    /// The names of unsupported parameters, which are reported in a `Warning` header.
    ignored_parameters: Vec<String>,
}

pub fn parse_search_parameters(
    path: &HashMap<String, String>,
    query: &[(String, String)],
    level: FindLevel,
) -> SearchParameters {
    let mut parameters = SearchParameters::default();
    for (name, tag) in [
        ("study", tags::STUDY_INSTANCE_UID),
        ("series", tags::SERIES_INSTANCE_UID),
    ] {
        parameters
            .filters
            .extend(path.get(name).map(|uid| Attribute {
                tag,
                value: uid.clone(),
            }));
    }
    for (name, text) in query {
        match name.as_str() {
            "limit" => parameters.limit = text.parse().ok(),
            "offset" => parameters.offset = text.parse().unwrap_or_default(),
            "fuzzymatching" => parameters.fuzzy = text == "true",
            "accept" => {}
            // Record only the attributes that results at this level do not already contain.
            "includefield" => {
                for name in text.split(',').filter(|name| *name != "all") {
                    match parse_tag(name) {
                        Some(tag) if is_returned_by_default(tag, level) => {}
                        Some(tag) if parameters.extra_tags.len() < INCLUDE_FIELDS_MAX => {
                            parameters.extra_tags.push(tag);
                        }
                        _ => parameters
                            .ignored_parameters
                            .push(name.chars().filter(char::is_ascii_graphic).collect()),
                    }
                }
            }
            _ => {
                let key = lookup_searchable_by_name(name).filter(|key| {
                    key.level != Level::Instance
                        || level == FindLevel::Instance
                        || key.tag == tags::SOP_INSTANCE_UID
                });
                match key {
                    Some(key) => {
                        // QIDO-RS separates list values with commas, whereas DICOM uses
                        // backslashes.
                        let is_list = matches!(key.vr, Vr::Ui | Vr::Cs);
                        let value = if is_list {
                            text.replace(',', "\\")
                        } else {
                            text.clone()
                        };
                        parameters.filters.push(Attribute {
                            tag: key.tag,
                            value,
                        });
                    }
                    None => parameters
                        .ignored_parameters
                        .push(name.chars().filter(char::is_ascii_graphic).collect()),
                }
            }
        }
    }
    parameters
}

/// Returns whether search results at `level` already contain an attribute. At study level,
/// Modalities in Study substitutes for Modality.
fn is_returned_by_default(tag: u32, level: FindLevel) -> bool {
    let deepest_level = match level {
        FindLevel::Patient | FindLevel::Study => Level::Study,
        FindLevel::Series => Level::Series,
        FindLevel::Instance => Level::Instance,
    };
    tag == tags::MODALITY
        || lookup_searchable(tag).is_some_and(|attribute| attribute.level <= deepest_level)
}

/// Parses a keyword or a hexadecimal tag. For a path into a sequence, returns the tag of the
/// sequence.
fn parse_tag(name: &str) -> Option<u32> {
    let name = name.split('.').next()?.trim();
    tags::parse(name)
}

/// Reads the attributes `tags` of a result from the series index. For a study or a series, the
/// values come from its first instance. Also returns the reservation for the values.
async fn read_extra_attributes(
    state: &WebState,
    row: &[Attribute],
    tags: &[u32],
    base: &str,
) -> Result<(Map<String, Value>, Reservation), RequestError> {
    let mut attributes: Map<String, Value> =
        tags.iter().map(|tag| dicom_json::empty(*tag)).collect();
    if tags.is_empty() {
        return Ok((attributes, Reservation::empty()));
    }
    let gateway = &state.gateway;
    let tenant = state.gateway.config().default_peer.tenant.clone();
    let instance_row = match attribute_value(row, tags::SOP_INSTANCE_UID) {
        "" => {
            let filters = row
                .iter()
                .filter(|attribute| {
                    [
                        tags::PATIENT_ID,
                        tags::STUDY_INSTANCE_UID,
                        tags::SERIES_INSTANCE_UID,
                    ]
                    .contains(&attribute.tag)
                })
                .cloned()
                .collect();
            gateway
                .find(&tenant, FindLevel::Instance, filters, 1)
                .await?
                .rows
                .pop()
                .unwrap_or_default()
        }
        _ => row.to_vec(),
    };
    let [study, series, instance] = [
        tags::STUDY_INSTANCE_UID,
        tags::SERIES_INSTANCE_UID,
        tags::SOP_INSTANCE_UID,
    ]
    .map(|tag| attribute_value(&instance_row, tag));
    let Ok(key) = format!("{tenant}/{study}/{series}/{instance}").parse() else {
        return Ok((attributes, Reservation::empty()));
    };
    let names: BTreeSet<String> = attributes.keys().cloned().collect();
    let select = async {
        let version = gateway.client.lookup(&key, None).await?;
        let bulk_data_url = format!("{}/bulkdata", instance_url(base, &version));
        let entry = gateway.index.entry(&version).await?;
        metadata::select(&entry, &names, &bulk_data_url).await
    };
    match select.await {
        Ok((selected, memory)) => {
            attributes.extend(selected);
            Ok((attributes, memory))
        }
        // The instance was deleted after the search, or is not valid DICOM.
        Err(error)
            if matches!(error.class, Class::NotFound | Class::Reject)
                && error.code != ErrorCode::ObjectTooLarge =>
        {
            Ok((attributes, Reservation::empty()))
        }
        Err(error) => Err(error),
    }
}

async fn run_search(
    state: &WebState,
    path: &HashMap<String, String>,
    query: Option<&str>,
    headers: &HeaderMap,
    level: FindLevel,
) -> Result<Response, HttpError> {
    let query = parse_query(query);
    let parameters = parse_search_parameters(path, &query, level);
    let limit = parameters.limit.unwrap_or(DEFAULT_LIMIT).min(LIMIT_MAX);
    let tenant = state.gateway.config().default_peer.tenant.clone();
    let mut request = search_request(&tenant, level, parameters.filters, limit.max(1));
    request.fuzzy = parameters.fuzzy;
    request.skip_rows = parameters.offset;
    let wants_xml = accepted_media(headers, &query)[0].content_type() == "application/dicom+xml";
    // Each result is encoded immediately, because its JSON values are many times larger.
    let mut rows: Vec<String> = Vec::new();
    let mut memory = Reservation::empty();
    let base = base_url(headers);
    while rows.len() < limit {
        let (page, _page_memory) = listing::search(&state.gateway.client, request.clone()).await?;
        for batch in page.rows.chunks(INCLUDE_FIELD_CONCURRENCY) {
            let extras = try_join_all(
                batch
                    .iter()
                    .map(|row| read_extra_attributes(state, row, &parameters.extra_tags, &base)),
            )
            .await?;
            for (row, (mut attributes, _row_memory)) in batch.iter().zip(extras) {
                attributes.extend(row_to_json(row, level, &base));
                let mut text = if wants_xml {
                    dicom_json::xml(&attributes)
                } else {
                    Value::Object(attributes).to_string()
                };
                text.shrink_to_fit();
                // The text is copied once, into the response.
                memory.grow_by(2 * text.len() as u64).await?;
                rows.push(text);
            }
        }
        request.page_token = page.next_page_token;
        // On later pages, the page token accounts for any rows that remain to be skipped.
        request.skip_rows = 0;
        if request.page_token.is_empty() {
            break;
        }
    }
    let has_more = !request.page_token.is_empty() || rows.len() > limit;
    rows.truncate(limit);
    let mut response = if wants_xml {
        let parts = rows.into_iter().map(move |xml| {
            Ok(Part {
                content_type: "application/dicom+xml".to_owned(),
                location: base.clone(),
                content: stream::iter([Ok(Bytes::from(xml))]).boxed(),
            })
        });
        multipart::response("application/dicom+xml", stream::iter(parts))
    } else {
        let mut text =
            String::with_capacity(rows.iter().map(|row| row.len() + 1).sum::<usize>() + 2);
        text.push('[');
        for (index, row) in rows.into_iter().enumerate() {
            if index > 0 {
                text.push(',');
            }
            text.push_str(&row);
        }
        text.push(']');
        let content_type = [(header::CONTENT_TYPE, "application/dicom+json")];
        (StatusCode::OK, content_type, text).into_response()
    };
    memory.shrink_to(memory.bytes() / 2);
    memory.keep_for_request();
    if !parameters.ignored_parameters.is_empty() {
        add_warning(
            &mut response,
            &format!(
                "unsupported parameters were ignored: {}",
                parameters.ignored_parameters.join(" ")
            ),
        );
    }
    if has_more {
        add_warning(
            &mut response,
            "there are additional results that can be requested",
        );
    }
    Ok(response)
}

/// Returns the attributes that a result must contain even if they are empty (`SPEC: PS3.18
/// §10.6.3.3`).
fn required_tags(level: FindLevel) -> &'static [u32] {
    match level {
        FindLevel::Patient | FindLevel::Study => &[
            tags::STUDY_DATE,
            tags::STUDY_TIME,
            tags::ACCESSION_NUMBER,
            tags::MODALITIES_IN_STUDY,
            tags::REFERRING_PHYSICIAN_NAME,
            tags::PATIENT_NAME,
            tags::PATIENT_ID,
            tags::PATIENT_BIRTH_DATE,
            tags::PATIENT_SEX,
            tags::STUDY_ID,
        ],
        FindLevel::Series => &[
            tags::MODALITY,
            tags::SERIES_DESCRIPTION,
            tags::SERIES_NUMBER,
            tags::PERFORMED_PROCEDURE_STEP_START_DATE,
        ],
        FindLevel::Instance => &[tags::SOP_CLASS_UID, tags::INSTANCE_NUMBER],
    }
}

/// Converts a search result to DICOM JSON, and adds its Retrieve URL.
fn row_to_json(row: &[Attribute], level: FindLevel, base: &str) -> Map<String, Value> {
    let mut attributes: Map<String, Value> = required_tags(level)
        .iter()
        .map(|tag| dicom_json::empty(*tag))
        .collect();
    // Group 0002 is File Meta Information, which does not belong in a data set.
    attributes.extend(
        row.iter()
            .filter(|attribute| attribute.tag >> 16 != 2 && !attribute.value.is_empty())
            .map(dicom_json::attribute),
    );
    let mut url = format!(
        "{base}/studies/{}",
        attribute_value(row, tags::STUDY_INSTANCE_UID)
    );
    if level != FindLevel::Study {
        url += &format!(
            "/series/{}",
            attribute_value(row, tags::SERIES_INSTANCE_UID)
        );
    }
    if level == FindLevel::Instance {
        url += &format!(
            "/instances/{}",
            attribute_value(row, tags::SOP_INSTANCE_UID)
        );
    }
    if level == FindLevel::Instance {
        let stored_syntax = attribute_value(row, tags::TRANSFER_SYNTAX_UID);
        attributes.extend([dicom_json::available_transfer_syntaxes(stored_syntax)]);
    }
    attributes.insert(
        dicom_json::tag_key(tags::RETRIEVE_URL),
        json!({"vr": "UR", "Value": [url]}),
    );
    attributes.insert(
        dicom_json::tag_key(tags::SPECIFIC_CHARACTER_SET),
        json!({"vr": "CS", "Value": ["ISO_IR 192"]}),
    );
    attributes.insert(
        dicom_json::tag_key(tags::INSTANCE_AVAILABILITY),
        json!({"vr": "CS", "Value": ["ONLINE"]}),
    );
    attributes
}
