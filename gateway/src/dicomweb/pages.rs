//! Serves the study browser: its embedded static files, and the routes outside DICOMweb that it
//! uses.

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    extract::{Path, RawQuery, State},
    http::{HeaderMap, StatusCode, header},
    response::{Html, IntoResponse, Response},
};
use pacsvault_model::{ids::Uid, layout::Failures};
use pacsvault_ports::peer::{ListScope, RequestError};
use pacsvault_security::http_auth::{HttpAuthError, with_error_message};
use serde_json::json;

use super::{response::HttpError, state::WebState, url::parse_query};

/// Allows scripts, styles and media only from this gateway, and forbids embedding a page in a frame.
/// A page can embed only the blobs that its own scripts create, which it does for PDF documents.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
                                       img-src 'self' blob: data:; media-src 'self' blob:; \
                                       frame-src blob:; connect-src 'self'; form-action 'self'; \
                                       base-uri 'none'; frame-ancestors 'none'";

/// Pairs the name of each file in `assets/` with its content.
macro_rules! embed {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("assets/", $name)))),*] };
}

/// The scripts and style sheets.
const ASSETS: &[(&str, &str)] = embed![
    "attributes.js",
    "browser.css",
    "browser.js",
    "conflicts.js",
    "controls.js",
    "dicom.js",
    "dom.js",
    "frames.js",
    "geometry.js",
    "grayscale.js",
    "http.js",
    "image-view.js",
    "link.js",
    "media.js",
    "patient.js",
    "report.js",
    "search.js",
    "share.js",
    "study.js",
    "tags.js",
    "viewer.css",
    "viewport.js",
];
/// The comment that marks the place of the study view in a page.
const VIEWER_PLACEHOLDER: &str = "<!-- viewer.html -->";
/// The maximum number of tags in one request for keywords.
const KEYWORDS_MAX: usize = 200;

pub const SIGN_IN_FORM: &str = include_str!("assets/sign-in.html");
pub const EMERGENCY_FORM: &str = include_str!("assets/emergency.html");

/// Returns `form` again, with the message and the HTTP status of `error`.
pub fn form_with_error(form: &str, error: RequestError) -> Response {
    let page = page(with_error_message(form, &error.message));
    (HttpError::from(error).status, page).into_response()
}

/// Returns an HTML response with the content security policy.
pub fn page(text: impl IntoResponse) -> Response {
    (
        [(header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY)],
        Html(text),
    )
        .into_response()
}

/// Returns a page that contains the study view, which the study browser and share links both use.
fn page_with_viewer(text: &str) -> Response {
    page(text.replace(VIEWER_PLACEHOLDER, include_str!("assets/viewer.html")))
}

pub async fn browser_page() -> Response {
    page_with_viewer(include_str!("assets/index.html"))
}

pub async fn share_page() -> Response {
    page_with_viewer(include_str!("assets/share.html"))
}

pub fn sign_in_page() -> Response {
    page(SIGN_IN_FORM)
}

pub fn sign_in_page_with_error(error: HttpAuthError) -> Response {
    let HttpError {
        status, message, ..
    } = error.into();
    (status, page(with_error_message(SIGN_IN_FORM, &message))).into_response()
}

pub async fn emergency_page() -> Response {
    page(EMERGENCY_FORM)
}

/// Serves an embedded script or style sheet.
pub async fn asset(Path(name): Path<String>) -> Response {
    let Some((_, text)) = ASSETS.iter().find(|(asset_name, _)| *asset_name == name) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let content_type = match name.rsplit_once('.') {
        Some((_, "css")) => "text/css",
        _ => "text/javascript",
    };
    ([(header::CONTENT_TYPE, content_type)], *text).into_response()
}

/// Returns the keywords of the comma-separated tags in the query parameter `tags`, for the attribute
/// view. Private and unknown tags are omitted.
pub async fn keywords(RawQuery(query): RawQuery) -> Result<Response, HttpError> {
    let query = parse_query(query.as_deref());
    let tags = query
        .iter()
        .filter(|(name, _)| name == "tags")
        .flat_map(|(_, list)| list.split(','));
    if tags.clone().count() > KEYWORDS_MAX {
        let message = format!("cannot look up more than {KEYWORDS_MAX} tags in one request");
        return Err(HttpError::new(StatusCode::BAD_REQUEST, message));
    }
    let lookup = |text: &str| pacsvault_dicom::tags::keyword(u32::from_str_radix(text, 16).ok()?);
    let keywords: BTreeMap<&str, &str> = tags.filter_map(|tag| Some((tag, lookup(tag)?))).collect();
    let content_type = [(header::CONTENT_TYPE, "application/json")];
    Ok((content_type, json!(keywords).to_string()).into_response())
}

/// Describes a set of tolerated failures, for example as "any site and any 2 nodes".
fn describe_failures(failures: &Failures) -> String {
    let describe = |count: u8, noun: &str| match count {
        0 => None,
        1 => Some(format!("any {noun}")),
        _ => Some(format!("any {count} {noun}s")),
    };
    let parts: Vec<String> = [
        describe(failures.sites, "site"),
        describe(failures.nodes, "node"),
    ]
    .into_iter()
    .flatten()
    .collect();
    parts.join(" and ")
}

/// Returns the number of shards of a study in each site, the failures that its instances survive
/// under the current layout, and the receipt of its last instance.
pub async fn placement(
    State(state): State<WebState>,
    Path(study): Path<String>,
    _: HeaderMap,
) -> Result<Response, HttpError> {
    let study: Uid = study
        .parse()
        .map_err(|error| HttpError::new(StatusCode::BAD_REQUEST, format!("{error}")))?;
    let client = &state.gateway.client;
    let tenant = state.gateway.tenant().clone();
    // An isolated site cannot know the state of the shards, and must not sign a receipt for them.
    client.coordinator().isolation().check_connected()?;
    let layout = client.layout().await?;
    let mut shards_by_site: BTreeMap<String, u64> = BTreeMap::new();
    let mut instances_by_tolerance: BTreeMap<String, u64> = BTreeMap::new();
    let mut instance_count = 0_u64;
    let mut total_bytes = 0_u64;
    let mut degraded_count = 0_u64;
    let mut counted_writes = BTreeSet::new();
    let mut last_version = None;
    let mut page_token = Vec::new();
    let _page_memory = crate::listing::reserve_page().await?;
    loop {
        let page = client
            .list_in_tenant(&tenant, ListScope::Study(study.clone()), page_token)
            .await?;
        for version in page
            .versions
            .into_iter()
            .filter(|version| version.commit.key.is_instance())
        {
            let version = version.with_current_durability(&layout);
            instance_count += 1;
            total_bytes += version.commit.size_bytes;
            degraded_count += u64::from(version.degraded);
            let descriptions: Vec<String> = version
                .durability
                .iter()
                .map(describe_failures)
                .filter(|description| !description.is_empty())
                .collect();
            *instances_by_tolerance
                .entry(descriptions.join("; "))
                .or_default() += 1;
            // The members of a pack share its shards.
            let commit = &version.commit;
            let has_new_shards = counted_writes.insert(commit.write_id);
            let new_stripes = commit.stripes.iter().filter(|_| has_new_shards);
            for volume in new_stripes.flat_map(|stripe| &stripe.placement) {
                let node = layout
                    .volumes
                    .get(volume)
                    .and_then(|volume| layout.nodes.get(&volume.node));
                if let Some(node) = node {
                    *shards_by_site.entry(node.site.to_string()).or_default() += 1;
                }
            }
            last_version = Some(version);
        }
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    let receipt = match &last_version {
        Some(version) => Some(client.verification().issue_receipt(version).await?.0),
        None => {
            return Err(HttpError::new(
                StatusCode::NOT_FOUND,
                "the study has no stored instances",
            ));
        }
    };
    let receipt = receipt.map(|receipt| {
        json!({
            "image": receipt.key.to_string(), "digest": receipt.digest.to_string(), "signed_by": receipt.coordinator,
            "profile": receipt.profile.to_string(), "time": receipt.time.0,
        })
    });
    let body = json!({
        "images": instance_count, "bytes": total_bytes, "degraded": degraded_count, "shards_by_site": shards_by_site, "survives": instances_by_tolerance, "receipt": receipt,
    });
    Ok((
        [(header::CONTENT_TYPE, "application/json")],
        body.to_string(),
    )
        .into_response())
}
