//! Error responses, warnings and the base URL of DICOMweb responses.

use std::net::Ipv4Addr;

use axum::{
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use serde_json::json;

/// An error response.
#[derive(Debug)]
pub struct Failure {
    pub status: StatusCode,
    pub message: String,
}

impl Failure {
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }
}

impl From<RequestError> for Failure {
    fn from(fault: RequestError) -> Self {
        let status = match fault.class {
            Class::Reject if fault.code == ErrorCode::PermissionDenied => StatusCode::FORBIDDEN,
            Class::Reject if fault.is_denial() => StatusCode::UNAUTHORIZED,
            Class::NotFound => StatusCode::NOT_FOUND,
            Class::Reject => StatusCode::BAD_REQUEST,
            Class::Retry | Class::Unknown | Class::Exhausted => StatusCode::SERVICE_UNAVAILABLE,
            Class::Corrupt | Class::Bug => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, format!("{} [{}]", fault.message, fault.code))
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let body = json!({"error": self.message}).to_string();
        let challenge = (self.status == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        (self.status, challenge, [(header::CONTENT_TYPE, "application/json")], body).into_response()
    }
}

/// Returns the URL under which the client reaches this gateway, up to and including `/dicom-web`.
pub fn base(headers: &HeaderMap) -> String {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let host = text("x-forwarded-host").or_else(|| text("host")).unwrap_or("localhost");
    // Some clients leave out the port of an address.
    let is_bare = text("x-forwarded-host").is_none() && (host == "localhost" || host.parse::<Ipv4Addr>().is_ok());
    let port = text("x-pacsvault-port").filter(|_| is_bare).map(|port| format!(":{port}")).unwrap_or_default();
    let scheme = text("x-forwarded-proto").or_else(|| text("x-pacsvault-scheme")).unwrap_or("http");
    format!("{scheme}://{host}{port}/dicom-web")
}

/// Adds a `Warning` header to a successful response (`SPEC: PS3.18 §8.4.2`).
pub fn warn(response: &mut Response, text: &str) {
    if let Ok(warning) = format!("299 pacsvault \"{text}\"").parse() {
        response.headers_mut().append(header::WARNING, warning);
    }
}
