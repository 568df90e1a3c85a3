//! The change feed over HTTP. The gateway keeps no state, and the cluster authorizes and audits
//! each request.

use axum::{
    extract::{RawQuery, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use pacsvault_client::feed::{self, Position};
use pacsvault_ports::peer::{ErrorCode, RequestError};

use super::{
    response::{HttpError, bad_request},
    state::WebState,
    url::parse_query,
};

/// Returns one page of events. The query parameters are `cursor` and `limit`.
pub async fn read(
    State(state): State<WebState>,
    RawQuery(query): RawQuery,
) -> Result<Response, HttpError> {
    let mut position = Position::Oldest;
    let mut limit = 0;
    for (name, value) in parse_query(query.as_deref()) {
        match name.as_str() {
            "cursor" => position = Position::from(value.as_str()),
            "limit" => {
                limit = value.parse().map_err(|_| {
                    bad_request("cannot read the change feed: `limit` must be a number of events")
                })?;
            }
            // If a misspelled `cursor` were ignored, the consumer would never get past the first page.
            _ => {
                return Err(bad_request(
                    "cannot read the change feed: unknown parameter; use only `cursor` and `limit`",
                ));
            }
        }
    }
    let tenant = state.gateway.tenant().clone();
    let _page_memory = crate::listing::reserve_page().await?;
    let page = feed::read(&state.gateway.client, &tenant, &position, limit)
        .await
        .map_err(to_http_error)?;
    let body = serde_json::to_string(&page)
        .map_err(|error| HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

fn to_http_error(error: RequestError) -> HttpError {
    let mut response = HttpError::from(error);
    if response.code == Some(ErrorCode::CursorExpired) {
        response.status = StatusCode::GONE;
    }
    response
}
