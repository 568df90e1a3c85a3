//! The JSON responses of the API. An error has the form `{"error": MESSAGE, "code": CODE}`.

use axum::{
    Extension,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use serde_json::{Value, json};

/// A response with a JSON body.
pub struct Json(pub Value);

impl IntoResponse for Json {
    fn into_response(self) -> Response {
        (
            [(header::CONTENT_TYPE, "application/json")],
            self.0.to_string(),
        )
            .into_response()
    }
}

/// The message of an error, as an extension of its response.
#[derive(Clone)]
pub struct ErrorMessage(pub String);

/// Returns the HTTP status of a failed request to the cluster.
pub fn status_of(error: &RequestError) -> StatusCode {
    match error.class {
        Class::Reject if error.code == ErrorCode::PermissionDenied => StatusCode::FORBIDDEN,
        Class::Reject if error.is_denial() => StatusCode::UNAUTHORIZED,
        Class::Reject if error.code == ErrorCode::RecoveryIncomplete => StatusCode::CONFLICT,
        Class::NotFound => StatusCode::NOT_FOUND,
        Class::Reject => StatusCode::BAD_REQUEST,
        Class::Retry | Class::Unknown | Class::Exhausted => StatusCode::SERVICE_UNAVAILABLE,
        Class::Corrupt | Class::Bug => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

pub fn error_response(status: StatusCode, message: String, code: Option<ErrorCode>) -> Response {
    let body = Json(json!({"error": message, "code": code}));
    let challenge =
        (status == StatusCode::UNAUTHORIZED).then_some([(header::WWW_AUTHENTICATE, "Bearer")]);
    (status, challenge, Extension(ErrorMessage(message)), body).into_response()
}

pub fn json_response(result: Result<Value, RequestError>) -> Response {
    match result {
        Ok(value) => Json(value).into_response(),
        Err(error) => {
            let message = format!("{} [{}]", error.message, error.code);
            error_response(status_of(&error), message, Some(error.code))
        }
    }
}
