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
pub struct HttpError {
    pub status: StatusCode,
    pub message: String,
}

impl HttpError {
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
        }
    }
}

impl From<RequestError> for HttpError {
    fn from(error: RequestError) -> Self {
        let status = match error.class {
            Class::Reject if error.code == ErrorCode::PermissionDenied => StatusCode::FORBIDDEN,
            Class::Reject if error.is_denial() => StatusCode::UNAUTHORIZED,
            Class::NotFound => StatusCode::NOT_FOUND,
            Class::Reject => StatusCode::BAD_REQUEST,
            Class::Retry | Class::Unknown | Class::Exhausted => StatusCode::SERVICE_UNAVAILABLE,
            Class::Corrupt | Class::Bug => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, format!("{} [{}]", error.message, error.code))
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let body = json!({"error": self.message}).to_string();
        let challenge = (self.status == StatusCode::UNAUTHORIZED)
            .then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
        (
            self.status,
            challenge,
            [(header::CONTENT_TYPE, "application/json")],
            body,
        )
            .into_response()
    }
}

/// Returns the URL under which the client reaches this gateway, up to and including `/dicom-web`.
pub fn base_url(headers: &HeaderMap) -> String {
    let header_value = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let host = header_value("x-forwarded-host")
        .or_else(|| header_value("host"))
        .unwrap_or("localhost");
    // Some clients omit the port from the `Host` header.
    let lacks_port = header_value("x-forwarded-host").is_none()
        && (host == "localhost" || host.parse::<Ipv4Addr>().is_ok());
    let port = header_value("x-pacsvault-port")
        .filter(|_| lacks_port)
        .map(|port| format!(":{port}"))
        .unwrap_or_default();
    let scheme = header_value("x-forwarded-proto")
        .or_else(|| header_value("x-pacsvault-scheme"))
        .unwrap_or("http");
    format!("{scheme}://{host}{port}/dicom-web")
}

/// Adds a `Warning` header to a successful response (`SPEC: PS3.18 §8.4.2`).
pub fn add_warning(response: &mut Response, message: &str) {
    if let Ok(warning) = format!("299 pacsvault \"{message}\"").parse() {
        response.headers_mut().append(header::WARNING, warning);
    }
}
