//! The API of the web application's pages for PACS administrators.
//!
//! The handlers call the same procedures of `pacsvault-client` as the command line, on behalf of the
//! user. They contain no rules, and only convert between JSON and those procedures.

mod audit;
mod change;
mod dev;
mod import;
mod jobs;
mod modalities;
mod review;
mod studies;

use axum::{
    Extension, Router,
    extract::State,
    routing::{get, post},
};
use pacsvault_security::http_auth::WebRequest;
use pacsvault_web::response::Json;
use serde_json::json;

use super::{response::HttpError, state::WebState};

pub fn routes() -> Router<WebState> {
    Router::new()
        .route("/api/account", get(account))
        .route("/api/emergency", post(studies::request_emergency_access))
        .route("/api/studies/{study}/correct", post(studies::correct))
        .route("/api/studies/{study}/reject", post(studies::reject))
        .route("/api/studies/{study}/reinstate", post(studies::reinstate))
        .route("/api/studies/{study}/split", post(studies::split))
        .route("/api/studies/{study}/share", post(studies::share))
        .route(
            "/api/studies/{study}/stop-sharing",
            post(studies::stop_sharing),
        )
        .route("/api/studies/send", post(studies::send))
        .route("/api/studies/hold", post(studies::hold))
        .route("/api/studies/delete", post(studies::delete))
        .route("/api/studies/{study}/restore", post(studies::restore))
        .route(
            "/api/studies/{study}/pending/{id}",
            get(review::pending_thumbnail),
        )
        .route("/api/trash", get(studies::trash))
        .route("/api/holds", get(studies::holds))
        .route("/api/holds/release", post(studies::release))
        .route("/api/import/header", post(import::read_header))
        .route("/api/import/preview", post(import::preview))
        .route("/api/import/begin", post(import::begin))
        .route("/api/import/instance", post(import::store))
        .route("/api/conflicts", get(review::list))
        .route("/api/conflicts/{id}", get(review::show))
        .route("/api/conflicts/{id}/accept", post(review::accept))
        .route("/api/patients/merge", post(review::merge))
        .route("/api/peers", get(modalities::list).post(modalities::change))
        .route("/api/peers/echo", post(modalities::echo))
        .route("/api/jobs", get(jobs::list))
        .route("/api/jobs/{id}/cancel", post(jobs::cancel))
        .route("/api/approvals", get(jobs::approvals))
        .route("/api/approvals/{digest}", post(jobs::decide))
        .route("/api/audit", get(audit::list))
        .merge(dev::routes())
}

/// Describes the user, and the settings that the pages need.
async fn account(
    State(state): State<WebState>,
    Extension(request): Extension<WebRequest>,
) -> Result<Json, HttpError> {
    let tenant = state.gateway.tenant();
    let mut account = state.application.account(&request, Some(tenant)).await?;
    let config = state.gateway.config();
    let peers = config.peers.values();
    let destinations = peers.filter(|peer| peer.tenant == *tenant && peer.address.is_some());
    if account["allowed"]
        .as_array()
        .is_some_and(|allowed| allowed.contains(&json!("curate")))
    {
        account["destinations"] = destinations.map(|peer| peer.ae_title.as_str()).collect();
    }
    account["viewer_url"] = json!(config.web.viewer_url);
    Ok(Json(account))
}
