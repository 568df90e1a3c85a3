//! The read-only FHIR R4 endpoint. The ID of an `ImagingStudy` is its Study Instance UID.

use axum::{
    Router,
    extract::{Path, RawQuery, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use pacsvault_net::budget;
use serde_json::{Value, json};

use super::{
    fhir_query::{AFTER, IdentifierSystems, Query, check_general_parameter},
    fhir_resources::{Server, is_valid_id, operation_outcome, without_empty_elements},
    selection::{Literal, Row, Selection, Selector, series_of, study_uid},
};
use crate::{
    dicomweb::{
        response::{HttpError, base_url, not_acceptable},
        state::WebState,
        url::{parameter, parse_query},
    },
    isolation::Staleness,
    listing::rows_bytes,
};

/// The memory of the JSON values that describe a study, without its series.
const STUDY_MEMORY_BYTES: u64 = 24 << 10;
/// The memory of the JSON values that describe a series, relative to the size of its search result.
const SERIES_EXPANSION: u64 = 6;

pub fn routes() -> Router<WebState> {
    Router::new()
        .route("/fhir/metadata", get(capabilities))
        .route("/fhir/ImagingStudy", get(search))
        .route("/fhir/ImagingStudy/_search", post(search))
        .route("/fhir/ImagingStudy/{id}", get(read))
}

/// Returns an `OperationOutcome`. An error has no message if no handler accepted the request.
pub fn error_response(status: StatusCode, message: Option<&str>) -> Response {
    let code = match status {
        _ if message.is_none() => "not-supported",
        StatusCode::UNAUTHORIZED => "login",
        StatusCode::FORBIDDEN => "forbidden",
        StatusCode::NOT_FOUND | StatusCode::GONE => "not-found",
        StatusCode::NOT_ACCEPTABLE => "not-supported",
        StatusCode::CONFLICT => "multiple-matches",
        StatusCode::TOO_MANY_REQUESTS => "throttled",
        StatusCode::SERVICE_UNAVAILABLE => "transient",
        _ if status.is_client_error() => "invalid",
        _ => "exception",
    };
    let message = message.unwrap_or(
        "the request is not supported; this server only reads and searches ImagingStudy resources",
    );
    (status, respond(&operation_outcome("error", code, message))).into_response()
}

async fn capabilities(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    check_format(&headers, &parse_query(query.as_deref()))?;
    Ok(respond(&server(&state, &headers).capability_statement()))
}

async fn read(
    State(state): State<WebState>,
    Path(id): Path<String>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let parameters = parse_query(query.as_deref());
    check_format(&headers, &parameters)?;
    for (name, _) in &parameters {
        check_general_parameter(name)?;
    }
    let not_found = || {
        HttpError::new(
            StatusCode::NOT_FOUND,
            "no study has this Study Instance UID",
        )
    };
    if !is_valid_id(&id) {
        return Err(not_found());
    }
    let selector = Selector {
        study_uids: vec![Literal::parse("id", &id)?],
        ..Selector::default()
    };
    let selection = select_current(&state, &selector).await?;
    let resources = describe(&state, &server(&state, &headers), &selection.studies).await?;
    resources.first().map(respond).ok_or_else(not_found)
}

async fn search(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
    form: String,
) -> Result<Response, HttpError> {
    let mut parameters = parse_query(query.as_deref());
    parameters.extend(parse_query(Some(&form)));
    check_format(&headers, &parameters)?;
    let server = server(&state, &headers);
    let query = Query::parse(&parameters, &server.systems)?;
    let selection = select_current(&state, &query.selector).await?;
    let mut warnings = selection.warnings();
    let (studies, malformed): (Vec<Row>, Vec<Row>) = selection
        .studies
        .into_iter()
        .partition(|study| is_valid_id(study_uid(study)));
    if !malformed.is_empty() {
        warnings.push("studies with malformed UIDs are omitted; find them with QIDO-RS".to_owned());
    }
    let remaining = studies_after(&studies, query.after.as_deref())?;
    let page = &remaining[..remaining.len().min(query.page_size)];

    let mut links = vec![search_link("self", &server, &parameters)];
    if let Some(last) = page.last().filter(|_| page.len() < remaining.len()) {
        parameters.retain(|(name, _)| name != AFTER);
        parameters.push((AFTER.to_owned(), study_uid(last).to_owned()));
        links.push(search_link("next", &server, &parameters));
    }
    let mut entries = Vec::new();
    let resources = describe(&state, &server, page).await?;
    for (study, resource) in page.iter().zip(resources) {
        let url = format!("{}/ImagingStudy/{}", server.fhir_url, study_uid(study));
        entries.push(json!({"fullUrl": url, "resource": resource, "search": {"mode": "match"}}));
    }
    for warning in warnings {
        let outcome = operation_outcome("warning", "suppressed", &warning);
        entries.push(json!({"resource": outcome, "search": {"mode": "outcome"}}));
    }
    Ok(respond(&without_empty_elements(json!({
        "resourceType": "Bundle",
        "type": "searchset",
        "total": studies.len(),
        "link": links,
        "entry": entries,
    }))))
}

/// Fails in an isolated site, which may have missed a correction. The web application shows a warning
/// in that case, but a FHIR client could store the result without showing one.
async fn select_current(state: &WebState, selector: &Selector) -> Result<Selection, HttpError> {
    let staleness = Staleness::begin(&state.gateway.client);
    let selection = selector.select(&state.gateway).await?;
    if staleness.is_stale() {
        return Err(HttpError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "cannot confirm the patient of a study while this site is isolated; retry later, or \
             use a gateway in another site",
        ));
    }
    Ok(selection)
}

/// Returns the studies that follow the one with the UID `after`. Unlike an offset, that position
/// does not move when a study arrives between two pages.
fn studies_after<'a>(studies: &'a [Row], after: Option<&str>) -> Result<&'a [Row], HttpError> {
    let Some(after) = after else {
        return Ok(studies);
    };
    match studies.iter().position(|study| study_uid(study) == after) {
        Some(index) => Ok(&studies[index + 1..]),
        None => Err(HttpError::new(
            StatusCode::GONE,
            "the results have changed since the previous page; repeat the search",
        )),
    }
}

async fn describe(
    state: &WebState,
    server: &Server,
    studies: &[Row],
) -> Result<Vec<Value>, HttpError> {
    let series = series_of(&state.gateway, studies).await?;
    let memory_bytes: u64 = series
        .iter()
        .map(|rows| STUDY_MEMORY_BYTES + SERIES_EXPANSION * rows_bytes(rows))
        .sum();
    budget::reserve(memory_bytes).await?.keep_for_request();
    let pairs = studies.iter().zip(&series);
    Ok(pairs
        .map(|(study, series)| server.imaging_study(study, series))
        .collect())
}

fn server(state: &WebState, headers: &HeaderMap) -> Server {
    let dicomweb_url = base_url(headers);
    let origin = dicomweb_url.strip_suffix("/dicom-web").unwrap_or_default();
    let config = state.gateway.config();
    Server {
        fhir_url: format!("{origin}/fhir"),
        dicomweb_url,
        systems: IdentifierSystems(config.web.patient_id_systems.clone()),
    }
}

/// Checks that the client accepts JSON. The parameter `_format` overrides the `Accept` header.
fn check_format(headers: &HeaderMap, parameters: &[(String, String)]) -> Result<(), HttpError> {
    let accepted =
        parameter(parameters, "_format").or_else(|| headers.get(header::ACCEPT)?.to_str().ok());
    if accepted.is_none_or(|formats| formats.contains("json") || formats.contains("/*")) {
        return Ok(());
    }
    Err(not_acceptable(
        "FHIR resources are available only as application/fhir+json",
    ))
}

fn search_link(relation: &str, server: &Server, parameters: &[(String, String)]) -> Value {
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(parameters)
        .finish();
    json!({"relation": relation, "url": format!("{}/ImagingStudy?{query}", server.fhir_url)})
}

fn respond(resource: &Value) -> Response {
    let content_type = [(header::CONTENT_TYPE, "application/fhir+json; charset=utf-8")];
    (content_type, resource.to_string()).into_response()
}
