//! The data that the study view of the web application needs in addition to DICOMweb.

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    extract::{Path, RawQuery, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use pacsvault_model::{ids::Uid, layout::Failures};
use pacsvault_ports::peer::ListScope;
use pacsvault_web::response::Json;
use serde_json::json;

use super::{response::HttpError, state::WebState, url::parse_query};

/// The maximum number of tags in one request for keywords.
const KEYWORDS_MAX: usize = 200;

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
    Ok(Json(json!(keywords)).into_response())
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
/// under the current layout, their senders and times of arrival, and the receipt of its last instance.
pub async fn placement(
    State(state): State<WebState>,
    Path(study): Path<String>,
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
    let mut senders = BTreeSet::new();
    let mut arrivals = BTreeSet::new();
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
            senders.insert(version.origin.sender());
            arrivals.insert(version.time.0);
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
        "senders": senders, "first_arrival_ms": arrivals.first(), "last_arrival_ms": arrivals.last(),
    });
    Ok(Json(body).into_response())
}
