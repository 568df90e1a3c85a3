//! A read-only view of the patient identity conflicts that await review.
//!
//! The cluster authorizes and audits each request, and omits the demographics unless the user may
//! read the studies.

use axum::{
    extract::{RawQuery, State},
    http::header,
    response::{IntoResponse, Response},
};
use pacsvault_dicom::PatientId;
use pacsvault_model::{
    catalog::identity::{ConflictId, conflict_kind_name},
    wire::{copy_bytes, v1},
};
use serde_json::{Value, json};

use super::{
    pages,
    response::{HttpError, bad_request},
    state::WebState,
    url::parse_query,
};

pub async fn page() -> Response {
    pages::page(include_str!("assets/conflicts.html"))
}

/// Returns one page of conflicts. The query parameter `after` is the `next` value of the previous
/// page.
pub async fn list(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
) -> Result<Response, HttpError> {
    let mut request = v1::ListConflictsRequest {
        tenant: state.gateway.tenant().to_string(),
        ..v1::ListConflictsRequest::default()
    };
    let query = parse_query(query.as_deref());
    if let Some((_, after)) = query.iter().find(|(name, _)| name == "after") {
        let after: ConflictId = after.parse().map_err(bad_request)?;
        request.page_token = copy_bytes(&after.0);
    }
    let _page_memory = crate::listing::reserve_page().await?;
    let page: v1::ListConflictsResponse = state.gateway.client.call(request).await?;
    let next = page.next_page_token[..].try_into().ok().map(ConflictId);
    let body = json!({
        "conflicts": Vec::from_iter(page.conflicts.iter().map(conflict_to_json)),
        "next": next.map(|id| id.to_string()),
    });
    let content_type = [(header::CONTENT_TYPE, "application/json")];
    Ok((content_type, body.to_string()).into_response())
}

fn conflict_to_json(conflict: &v1::Conflict) -> Value {
    let study_to_json = |study: &v1::ConflictStudy| {
        json!({
            "uid": study.scope.rsplit('/').next(),
            "patients": Vec::from_iter(study.patients.iter().map(patient_to_json)),
        })
    };
    json!({
        "id": conflict.id,
        "kind": conflict_kind_name(conflict.kind()),
        "since_millis": conflict.since_millis,
        "studies": Vec::from_iter(conflict.studies.iter().map(study_to_json)),
    })
}

fn patient_to_json(summary: &v1::PatientSummary) -> Value {
    let identity = PatientId::parse(&summary.patient);
    json!({
        "id": identity.as_ref().map(|identity| &identity.id),
        "issuer": identity.as_ref().map(|identity| &identity.issuer),
        "name": summary.name,
        "birth_date": summary.birth_date,
        "sex": summary.sex,
    })
}
