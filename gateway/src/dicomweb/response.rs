//! Error responses, warnings and the base URL of DICOMweb responses.

use std::net::Ipv4Addr;

use axum::{
    http::{HeaderMap, HeaderValue, StatusCode, header, uri::Authority},
    response::{IntoResponse, Response},
};
use pacsvault_net::budget::Exhausted;
use pacsvault_ports::peer::{ErrorCode, RequestError};
use pacsvault_security::{http_auth::HttpAuthError, http_request::RequestSource};
use pacsvault_web::response::{error_response, status_of};

use crate::{convert::ConvertError, unreadable};

/// The request header in which the middleware passes the base URL to the handlers.
const BASE_URL_HEADER: &str = "x-pacsvault-base-url";

/// An error response.
#[derive(Debug)]
pub struct HttpError {
    pub status: StatusCode,
    pub message: String,
    /// The error code, if a request to the cluster failed.
    pub code: Option<ErrorCode>,
}

impl HttpError {
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
            code: None,
        }
    }
}

impl From<RequestError> for HttpError {
    fn from(error: RequestError) -> Self {
        let error = pacsvault_client::gateway::for_client(error);
        Self {
            status: status_of(&error),
            message: format!("{} [{}]", error.message, error.code),
            code: Some(error.code),
        }
    }
}

impl From<HttpAuthError> for HttpError {
    fn from(error: HttpAuthError) -> Self {
        Self::new(error.status(), error.to_string())
    }
}

impl From<Exhausted> for HttpError {
    fn from(error: Exhausted) -> Self {
        RequestError::from(error).into()
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        error_response(self.status, self.message, self.code)
    }
}

pub fn bad_request(reason: impl Into<String>) -> HttpError {
    HttpError::new(StatusCode::BAD_REQUEST, reason)
}

pub fn not_acceptable(reason: impl Into<String>) -> HttpError {
    HttpError::new(StatusCode::NOT_ACCEPTABLE, reason)
}

/// Returns the response to a request whose `If-None-Match` header contains `etag`.
pub fn not_modified(headers: &HeaderMap, etag: &str) -> Option<Response> {
    let if_none_match = headers.get(header::IF_NONE_MATCH)?.to_str().ok()?;
    let response = || (StatusCode::NOT_MODIFIED, [(header::ETAG, etag)]).into_response();
    if_none_match
        .contains(etag.trim_start_matches("W/"))
        .then(response)
}

/// Determines the URL under which the client reaches this gateway, and stores it for [`base_url`].
/// This replaces any header of the same name that the client sent.
pub fn set_base_url(headers: &mut HeaderMap, source: &RequestSource, listen_port: u16) {
    let host = source.host.as_ref().map_or("localhost", Authority::as_str);
    // Some clients omit the port from the `Host` header.
    let lacks_port =
        !source.is_forwarded && (host == "localhost" || host.parse::<Ipv4Addr>().is_ok());
    let port = if lacks_port {
        format!(":{listen_port}")
    } else {
        String::new()
    };
    let url = format!("{}{port}/dicom-web", source.origin());
    let url = HeaderValue::from_str(&url).unwrap_or(HeaderValue::from_static("/dicom-web"));
    headers.insert(BASE_URL_HEADER, url);
}

/// Returns the URL under which the client reaches this gateway, up to and including `/dicom-web`.
pub fn base_url(headers: &HeaderMap) -> String {
    let url = headers.get(BASE_URL_HEADER).map(HeaderValue::as_bytes);
    String::from_utf8_lossy(url.unwrap_or_default()).into_owned()
}

/// Adds a `Warning` header to a response (`SPEC: PS3.18 §8.4.2`).
pub fn add_warning(response: &mut Response, message: &str) {
    if let Ok(warning) = format!("299 pacsvault \"{message}\"").parse() {
        response.headers_mut().append(header::WARNING, warning);
    }
}

pub fn conversion_failed(reason: ConvertError) -> HttpError {
    if let ConvertError::Read(error) = &reason
        && let Some(cause) = unreadable::cause(error)
    {
        return cause.into();
    }
    if reason.is_temporary() {
        return HttpError::new(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("cannot convert the instance: {reason}"),
        );
    }
    HttpError::new(
        StatusCode::NOT_ACCEPTABLE,
        format!(
            "cannot convert the instance to the requested format: {reason}; retrieve it in its \
             stored transfer syntax"
        ),
    )
}
