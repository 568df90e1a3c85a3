//! QIDO-RS: search (`SPEC: PS3.18 §10.6`).

use std::collections::HashMap;

use axum::{
    extract::{Path, RawQuery, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use futures::future::try_join_all;
use pacsvault_dicom::{Level, Vr, json as dicom_json, searched, searched_by_name, tags};
use pacsvault_model::catalog::command::Attribute;
use pacsvault_ports::peer::{Class, FindLevel, RequestError};
use serde_json::{Map, Value, json};

use super::{
    media::accepted,
    response::{Failure, base, warn},
    state::Shared,
    url::{location, parameters},
};
use crate::gateway::{question, value};

/// Rows of an answer, if nothing else is asked for.
const ROWS: usize = 1_000;
/// Most rows of one answer.
const ROWS_MAX: usize = 10_000;
/// Rows at once for which attributes are read that searches do not keep.
const ROWS_AT_ONCE: usize = 4;

/// Studies.
pub async fn studies(
    shared: State<Shared>,
    path: Path<HashMap<String, String>>,
    query: RawQuery,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    find(&shared, &path, query.0.as_deref(), &headers, FindLevel::Study).await
}

/// Series, of all studies or of one.
pub async fn series(
    shared: State<Shared>,
    path: Path<HashMap<String, String>>,
    query: RawQuery,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    find(&shared, &path, query.0.as_deref(), &headers, FindLevel::Series).await
}

/// Instances, of everything, of a study or of a series.
pub async fn instances(
    shared: State<Shared>,
    path: Path<HashMap<String, String>>,
    query: RawQuery,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    find(&shared, &path, query.0.as_deref(), &headers, FindLevel::Instance).await
}

/// What is asked, and what was not understood of it.
#[derive(Default)]
struct Asked {
    wanted: Vec<Attribute>,
    fuzzy: bool,
    limit: Option<usize>,
    offset: u64,
    /// To be told, too, though searches do not keep them.
    included: Vec<u32>,
    passed_over: Vec<String>,
}

fn asked(path: &HashMap<String, String>, query: &[(String, String)], level: FindLevel) -> Asked {
    let mut asked = Asked::default();
    for (name, tag) in [("study", tags::STUDY_INSTANCE_UID), ("series", tags::SERIES_INSTANCE_UID)] {
        asked.wanted.extend(path.get(name).map(|uid| Attribute { tag, value: uid.clone() }));
    }
    for (name, text) in query {
        match name.as_str() {
            "limit" => asked.limit = text.parse().ok(),
            "offset" => asked.offset = text.parse().unwrap_or_default(),
            "fuzzymatching" => asked.fuzzy = text == "true",
            "accept" => {}
            // All that searches keep is told in any case.
            "includefield" => {
                for name in text.split(',').filter(|name| *name != "all") {
                    match tag_of(name) {
                        Some(tag) if is_in_rows(tag, level) => {}
                        Some(tag) => asked.included.push(tag),
                        None => asked.passed_over.push(name.chars().filter(char::is_ascii_graphic).collect()),
                    }
                }
            }
            _ => {
                let known = searched_by_name(name).filter(|known| {
                    known.level != Level::Instance
                        || level == FindLevel::Instance
                        || known.tag == tags::SOP_INSTANCE_UID
                });
                match known {
                    Some(known) => {
                        // Lists have commas here.
                        let is_list = matches!(known.vr, Vr::Ui | Vr::Cs);
                        let value = if is_list { text.replace(',', "\\") } else { text.clone() };
                        asked.wanted.push(Attribute { tag: known.tag, value });
                    }
                    None => asked.passed_over.push(name.chars().filter(char::is_ascii_graphic).collect()),
                }
            }
        }
    }
    asked
}

/// Whether rows of this level tell an attribute by themselves. The modalities of a study stand for that of its series.
fn is_in_rows(tag: u32, level: FindLevel) -> bool {
    let lowest = match level {
        FindLevel::Patient | FindLevel::Study => Level::Study,
        FindLevel::Series => Level::Series,
        FindLevel::Instance => Level::Instance,
    };
    tag == tags::MODALITY || searched(tag).is_some_and(|attribute| attribute.level <= lowest)
}

/// The attribute with this keyword or tag; of a path into a sequence, the sequence.
fn tag_of(name: &str) -> Option<u32> {
    let name = name.split('.').next()?.trim();
    tags::parse(name)
}

/// Attributes that searches do not keep, from the index of a series. For a study or a series its first image speaks.
async fn included(
    shared: &Shared,
    row: &[Attribute],
    tags: &[u32],
    base: &str,
) -> Result<Map<String, Value>, RequestError> {
    let mut told: Map<String, Value> = tags.iter().map(|tag| dicom_json::empty(*tag)).collect();
    if tags.is_empty() {
        return Ok(told);
    }
    let (gateway, tenant) = (&shared.gateway, shared.gateway.config().others.tenant.clone());
    let image = match value(row, tags::SOP_INSTANCE_UID) {
        "" => {
            let names = row
                .iter()
                .filter(|it| [tags::PATIENT_ID, tags::STUDY_INSTANCE_UID, tags::SERIES_INSTANCE_UID].contains(&it.tag))
                .cloned()
                .collect();
            gateway.find(&tenant, FindLevel::Instance, names, 1).await?.rows.pop().unwrap_or_default()
        }
        _ => row.to_vec(),
    };
    let [study, series, instance] =
        [tags::STUDY_INSTANCE_UID, tags::SERIES_INSTANCE_UID, tags::SOP_INSTANCE_UID].map(|tag| value(&image, tag));
    let Ok(key) = format!("{tenant}/{study}/{series}/{instance}").parse() else { return Ok(told) };
    let metadata = async {
        let sealed = gateway.client.lookup(&key, None).await?;
        let address = format!("{}/bulkdata", location(base, &sealed));
        Ok::<String, RequestError>(
            gateway.index.entry(&sealed).await?.metadata.get().replace(dicom_json::BULK, &address),
        )
    };
    let mut all: Map<String, Value> = match metadata.await {
        Ok(text) => serde_json::from_str(&text).unwrap_or_default(),
        // It was deleted meanwhile, or tells nothing to anybody.
        Err(fault) if matches!(fault.class, Class::NotFound | Class::Reject) => Map::new(),
        Err(fault) => return Err(fault),
    };
    all.retain(|name, _| told.contains_key(name));
    told.extend(all);
    Ok(told)
}

async fn find(
    shared: &Shared,
    path: &HashMap<String, String>,
    query: Option<&str>,
    headers: &HeaderMap,
    level: FindLevel,
) -> Result<Response, Failure> {
    let query = parameters(query);
    let asked = asked(path, &query, level);
    let limit = asked.limit.unwrap_or(ROWS).min(ROWS_MAX);
    let tenant = shared.gateway.config().others.tenant.clone();
    let mut find = question(&tenant, level, asked.wanted, limit.max(1));
    (find.fuzzy, find.skip_rows) = (asked.fuzzy, asked.offset);
    let (mut rows, base) = (Vec::new(), base(headers));
    while rows.len() < limit {
        let page = shared.gateway.client.search(find.clone()).await?;
        for some in page.rows.chunks(ROWS_AT_ONCE) {
            let more = try_join_all(some.iter().map(|row| included(shared, row, &asked.included, &base))).await?;
            for (row, mut all) in some.iter().zip(more) {
                all.extend(described(row, level, &base));
                rows.push(Value::Object(all));
            }
        }
        find.page_token = page.next_page_token;
        // From here on the token says what is still to be skipped.
        find.skip_rows = 0;
        if find.page_token.is_empty() {
            break;
        }
    }
    let is_cut = !find.page_token.is_empty() || rows.len() > limit;
    rows.truncate(limit);
    let mut response = if accepted(headers, &query)[0].content() == "application/dicom+xml" {
        let parts: Vec<_> = rows.iter().filter_map(Value::as_object).map(dicom_json::xml).collect();
        let parts = parts.into_iter().map(|xml| {
            Ok(super::multipart::Part {
                kind: "application/dicom+xml".to_owned(),
                location: base.clone(),
                content: Box::pin(futures::stream::iter([Ok(xml.into())])),
            })
        });
        super::multipart::response("application/dicom+xml", futures::stream::iter(parts.collect::<Vec<_>>()))
    } else {
        let kind = [(header::CONTENT_TYPE, "application/dicom+json")];
        (StatusCode::OK, kind, Value::Array(rows).to_string()).into_response()
    };
    if !asked.passed_over.is_empty() {
        warn(&mut response, &format!("unsupported parameters were ignored: {}", asked.passed_over.join(" ")));
    }
    if is_cut {
        warn(&mut response, "there are additional results that can be requested");
    }
    Ok(response)
}

/// Attributes that an answer has also when nothing is known of them (`SPEC: PS3.18 §10.6.3.3`).
fn required(level: FindLevel) -> &'static [u32] {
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
        FindLevel::Series => {
            &[tags::MODALITY, tags::SERIES_DESCRIPTION, tags::SERIES_NUMBER, tags::PERFORMED_PROCEDURE_STEP_START_DATE]
        }
        FindLevel::Instance => &[tags::SOP_CLASS_UID, tags::INSTANCE_NUMBER],
    }
}

/// A row, and where its images are.
fn described(row: &[Attribute], level: FindLevel, base: &str) -> Map<String, Value> {
    let mut all: Map<String, Value> = required(level).iter().map(|tag| dicom_json::empty(*tag)).collect();
    // Group 2 describes a file.
    all.extend(row.iter().filter(|it| it.tag >> 16 != 2 && !it.value.is_empty()).map(dicom_json::attribute));
    let mut address = format!("{base}/studies/{}", value(row, tags::STUDY_INSTANCE_UID));
    if level != FindLevel::Study {
        address += &format!("/series/{}", value(row, tags::SERIES_INSTANCE_UID));
    }
    if level == FindLevel::Instance {
        address += &format!("/instances/{}", value(row, tags::SOP_INSTANCE_UID));
    }
    all.insert(dicom_json::name(tags::RETRIEVE_URL), json!({"vr": "UR", "Value": [address]}));
    all.insert(dicom_json::name(tags::SPECIFIC_CHARACTER_SET), json!({"vr": "CS", "Value": ["ISO_IR 192"]}));
    all.insert(dicom_json::name(tags::INSTANCE_AVAILABILITY), json!({"vr": "CS", "Value": ["ONLINE"]}));
    all
}
