//! Builds the HTTP responses of the console, with the security headers that every response needs.

use axum::{
    body::Body,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use pacsvault_ports::peer::{Class, RequestError};
use serde_json::{Value, json};

/// Allows scripts, styles, images, requests and form submissions only for this origin, and forbids
/// embedding the page in a frame.
pub(super) const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Builds a response with the console's security headers.
///
/// The connection is not reused, because the operations endpoint closes connections after a few
/// seconds even if a request is in progress.
pub(super) fn build_response(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Body>,
) -> Response {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // With `no-referrer`, a browser would withhold the origin of the sign-in form.
        (header::REFERRER_POLICY, "same-origin"),
        (header::CACHE_CONTROL, "no-store"),
        (header::CONNECTION, "close"),
    ];
    (status, headers, body.into()).into_response()
}

/// Builds a JSON response. An error is rendered as `{"error": …}`, the format that the CLI uses.
pub(super) fn json_response(result: Result<Value, RequestError>) -> Response {
    let (status, value) = match result {
        Ok(value) => (StatusCode::OK, value),
        Err(error) => {
            let status = match error.class {
                _ if error.is_denial() => StatusCode::FORBIDDEN,
                Class::NotFound => StatusCode::NOT_FOUND,
                Class::Reject => StatusCode::BAD_REQUEST,
                Class::Retry | Class::Unknown | Class::Exhausted => StatusCode::SERVICE_UNAVAILABLE,
                Class::Corrupt | Class::Bug => StatusCode::INTERNAL_SERVER_ERROR,
            };
            (
                status,
                json!({"error": {"code": error.code, "message": error.message}}),
            )
        }
    };
    build_response(status, "application/json", value.to_string())
}
