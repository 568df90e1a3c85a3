//! Builds the HTTP responses of the console, with the security headers that every response needs.

use axum::{
    body::Body,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use pacsvault_ports::peer::{Class, RequestError};
use serde_json::{Value, json};

/// Scripts, styles and data come from this very node; nobody frames a page, and forms go nowhere else.
pub(super) const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// An answer with what every page and datum of the console needs. Each has a connection of its own: those of this port end after some
/// seconds, whatever is under way.
pub(super) fn answer(status: StatusCode, kind: &'static str, body: impl Into<Body>) -> Response {
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
        (header::CONNECTION, "close"),
    ];
    (status, headers, body.into()).into_response()
}

/// JSON, or `{"error": …}` as the command line has it.
pub(super) fn found(result: Result<Value, RequestError>) -> Response {
    let (status, value) = match result {
        Ok(value) => (StatusCode::OK, value),
        Err(fault) => {
            let status = match fault.class {
                _ if fault.is_denial() => StatusCode::FORBIDDEN,
                Class::NotFound => StatusCode::NOT_FOUND,
                Class::Reject => StatusCode::BAD_REQUEST,
                Class::Retry | Class::Unknown | Class::Exhausted => StatusCode::SERVICE_UNAVAILABLE,
                Class::Corrupt | Class::Bug => StatusCode::INTERNAL_SERVER_ERROR,
            };
            (status, json!({"error": {"code": fault.code, "message": fault.message}}))
        }
    };
    answer(status, "application/json", value.to_string())
}
