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
    json as dicom_json,
    request_attributes::{self, ITEM_TAGS, RequestItem},
    tags,
};
use pacsvault_model::study_view::REVIEW_NOTICE;
use pacsvault_model::{catalog::command::Attribute, ids::ObjectKey};
use pacsvault_net::budget::Reservation;
use pacsvault_ports::peer::{Class, ErrorCode, Find, FindLevel, RequestError};
use pacsvault_web::response::Json;
use serde_json::{Map, Value, json};

use super::{
    media::accepted_media,
    metadata,
    multipart::{self, Part},
    response::{HttpError, add_warning, base_url},
    search_parameters::SearchParameters,
    state::WebState,
    url::{instance_url, parse_query},
};
use crate::{
    gateway::attribute_value,
    listing,
    search::{Search, has_open_conflict},
};

/// The number of results whose `includefield` attributes are read concurrently.
const INCLUDE_FIELD_CONCURRENCY: usize = 4;
/// The Private Creator of [`tags::STUDY_LABELS`].
const PRIVATE_CREATOR: &str = "PACSVAULT";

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

/// Returns the number of studies that a search finds.
pub async fn count(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
) -> Result<Json, HttpError> {
    let parameters = SearchParameters::parse(
        &HashMap::new(),
        &parse_query(query.as_deref()),
        FindLevel::Study,
    )?;
    let mut request = Find::new(
        state.gateway.tenant(),
        FindLevel::Study,
        parameters.filters,
        1,
    );
    request.fuzzy = parameters.fuzzy;
    request.count = true;
    let (page, _memory) = listing::search(&state.gateway.client, request).await?;
    Ok(Json(json!({"count": page.total})))
}

/// Returns whether the client prefers XML to JSON.
///
/// # Errors
///
/// Returns 406 (Not Acceptable) if the client accepts neither.
fn prefers_xml(headers: &HeaderMap, query: &[(String, String)]) -> Result<bool, HttpError> {
    for range in accepted_media(headers, query) {
        let accepts_xml = range.accepts("application/dicom+xml");
        let accepts_json =
            range.accepts("application/dicom+json") || range.accepts("application/json");
        // Only XML has a multipart form.
        if accepts_xml || accepts_json {
            return Ok(accepts_xml && (!accepts_json || range.requires_multipart()));
        }
    }
    Err(HttpError::new(
        StatusCode::NOT_ACCEPTABLE,
        "search results are available only as application/dicom+json or as multipart/related; \
         type=\"application/dicom+xml\"",
    ))
}

/// Reads the attributes `tags` of a result from the instance index. For a study or a series, the
/// values come from its first instance. Also returns the reservation for the values.
async fn read_extra_attributes(
    state: &WebState,
    row: &[Attribute],
    tags: &BTreeSet<u32>,
    base: &str,
) -> Result<(Map<String, Value>, Reservation), RequestError> {
    let mut attributes: Map<String, Value> =
        tags.iter().map(|tag| dicom_json::empty(*tag)).collect();
    if tags.is_empty() {
        return Ok((attributes, Reservation::empty()));
    }
    let gateway = &state.gateway;
    let tenant = state.gateway.tenant().clone();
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
            let query = Find::new(&tenant, FindLevel::Instance, filters, 1);
            let mut search = Search::new(&gateway.client, query);
            let (rows, _memory) = search.next_page().await?;
            rows.into_iter().next().unwrap_or_default()
        }
        _ => row.to_vec(),
    };
    let [study, series, instance] = [
        tags::STUDY_INSTANCE_UID,
        tags::SERIES_INSTANCE_UID,
        tags::SOP_INSTANCE_UID,
    ]
    .map(|tag| attribute_value(&instance_row, tag));
    let Ok(key) = format!("{tenant}/{study}/{series}/{instance}").parse::<ObjectKey>() else {
        return Ok((attributes, Reservation::empty()));
    };
    let names: BTreeSet<String> = attributes.keys().cloned().collect();
    let select = async {
        let Some(study) = key.study() else {
            return Ok((Map::new(), Reservation::empty()));
        };
        let (version, view) = listing::instance_with_view(&gateway.client, &key, study).await?;
        let bulk_data_url = format!("{}/bulkdata", instance_url(base, &version));
        let entry = gateway.index.entry(&version).await?;
        metadata::select(&entry, view.edit(&version).as_ref(), &names, &bulk_data_url).await
    };
    match select.await {
        Ok((selected, memory)) => {
            attributes.extend(selected);
            Ok((attributes, memory))
        }
        // An isolated site can find studies that it cannot read.
        Err(error) if error.code == ErrorCode::NotAvailableLocally => {
            Ok((attributes, Reservation::empty()))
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
    let parameters = SearchParameters::parse(path, &query, level)?;
    let limit = parameters.limit;
    let tenant = state.gateway.tenant().clone();
    let mut request = Find::new(&tenant, level, parameters.filters, limit.max(1));
    request.fuzzy = parameters.fuzzy;
    request.order = parameters.order;
    request.skip_rows = parameters.offset;
    let wants_xml = prefers_xml(headers, &query)?;
    // Each result is encoded immediately, because its JSON values are many times larger.
    let mut rows: Vec<String> = Vec::new();
    let mut memory = Reservation::empty();
    let base = base_url(headers);
    let mut search = Search::new(&state.gateway.client, request);
    let mut has_more = false;
    let mut has_conflict = false;
    while rows.len() < limit && search.has_more() {
        let (mut page, _page_memory) = search.next_page().await?;
        has_more = rows.len() + page.len() > limit;
        page.truncate(limit - rows.len());
        has_conflict |= has_open_conflict(&page);
        for row in &mut page {
            row.retain(|attribute| parameters.includes_arrival || attribute.tag != tags::ARRIVAL);
        }
        for batch in page.chunks(INCLUDE_FIELD_CONCURRENCY) {
            let extras = try_join_all(
                batch
                    .iter()
                    .map(|row| read_extra_attributes(state, row, &parameters.extra_tags, &base)),
            )
            .await?;
            for (row, (extra_attributes, _row_memory)) in batch.iter().zip(extras) {
                let mut attributes = row_to_json(row, level, &base);
                for (name, value) in extra_attributes {
                    if value.get("Value").is_some() || !attributes.contains_key(&name) {
                        attributes.insert(name, value);
                    }
                }
                for (name, value) in parameters
                    .indexed_tags
                    .iter()
                    .map(|tag| dicom_json::empty(*tag))
                {
                    attributes.entry(name).or_insert(value);
                }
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
    }
    has_more |= limit > 0 && search.has_more();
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
    if !parameters.ignored_names.is_empty() {
        add_warning(
            &mut response,
            &format!(
                "unsupported parameters were ignored: {}",
                parameters.ignored_names.join(" ")
            ),
        );
    }
    if has_conflict {
        add_warning(&mut response, REVIEW_NOTICE);
    }
    if has_more {
        add_warning(
            &mut response,
            "there are additional results that can be requested",
        );
    }
    Ok(response)
}

/// Returns the attributes of `level` that a result must contain even if they are empty (`SPEC:
/// PS3.18 §10.6.3.3`).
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
            tags::PERFORMED_PROCEDURE_STEP_START_TIME,
        ],
        FindLevel::Instance => &[tags::SOP_CLASS_UID, tags::INSTANCE_NUMBER],
    }
}

fn request_item_to_json(item: &RequestItem<'_>) -> Value {
    let to_member = |tag: u32| match item.value(tag) {
        "" => dicom_json::empty(tag),
        value => dicom_json::attribute(&Attribute {
            tag,
            value: value.to_owned(),
        }),
    };
    Value::Object(ITEM_TAGS.into_iter().map(to_member).collect())
}

/// Converts a search result to DICOM JSON, and adds its Retrieve URL.
pub fn row_to_json(row: &[Attribute], level: FindLevel, base: &str) -> Map<String, Value> {
    // A result also describes the entities that contain it.
    let levels: &[FindLevel] = match level {
        FindLevel::Patient | FindLevel::Study => &[FindLevel::Study],
        FindLevel::Series => &[FindLevel::Study, FindLevel::Series],
        FindLevel::Instance => &[FindLevel::Study, FindLevel::Series, FindLevel::Instance],
    };
    let mut attributes: Map<String, Value> = levels
        .iter()
        .flat_map(|level| required_tags(*level))
        .map(|tag| dicom_json::empty(*tag))
        .collect();
    // Group 0002 is File Meta Information, which does not belong in a data set.
    attributes.extend(
        row.iter()
            .filter(|attribute| attribute.tag >> 16 != 2 && !attribute.value.is_empty())
            .filter(|attribute| !ITEM_TAGS.contains(&attribute.tag))
            .map(dicom_json::attribute),
    );
    for tag in [tags::STUDY_LABELS, tags::OPEN_CONFLICTS, tags::ARRIVAL] {
        let values = attribute_value(row, tag);
        if values.is_empty() {
            continue;
        }
        attributes.insert(
            dicom_json::tag_key(tags::STUDY_LABELS_CREATOR),
            json!({"vr": "LO", "Value": [PRIVATE_CREATOR]}),
        );
        attributes.insert(
            dicom_json::tag_key(tag),
            json!({"vr": "LO", "Value": Vec::from_iter(values.split('\\'))}),
        );
    }
    let items = request_attributes::items(|tag| attribute_value(row, tag));
    if !items.is_empty() {
        let items: Vec<Value> = items.iter().map(request_item_to_json).collect();
        attributes.insert(
            dicom_json::tag_key(tags::REQUEST_ATTRIBUTES_SEQUENCE),
            json!({"vr": "SQ", "Value": items}),
        );
    }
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
    attributes.insert(
        dicom_json::tag_key(tags::RETRIEVE_URL),
        json!({"vr": "UR", "Value": [url]}),
    );
    attributes.insert(
        dicom_json::tag_key(tags::SPECIFIC_CHARACTER_SET),
        json!({"vr": "CS", "Value": ["ISO_IR 192"]}),
    );
    let availability = match attribute_value(row, tags::INSTANCE_AVAILABILITY) {
        "" => "ONLINE",
        other => other,
    };
    attributes.insert(
        dicom_json::tag_key(tags::INSTANCE_AVAILABILITY),
        json!({"vr": "CS", "Value": [availability]}),
    );
    attributes
}
