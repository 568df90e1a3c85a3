//! Converts between [`RequestError`] and the gRPC status.
//!
//! # Invariants
//!
//! - Every error survives a round trip through [`status_from_error`] and [`error_from_status`]
//!   unchanged, except that a very long message is truncated. The class and code travel in
//!   `google.rpc.ErrorInfo`, so they are never inferred from the gRPC code.
//! - A status without our `ErrorInfo` comes from a proxy, the HTTP/2 layer or other software. It
//!   never gets class `Retry`, which promises that the request had no effect, unless the request
//!   was certainly not sent.
//! - The headers and trailers of a response pass through `remove_malformed_details` before tonic
//!   reads a status from them.

use std::{collections::HashMap, time::Duration};

use http::{HeaderMap, HeaderName};
use pacsvault_model::wire::InvalidField;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use tonic::{Code, Status, metadata::MetadataMap};
use tonic_types::{ErrorDetails, FieldViolation, StatusExt};

use crate::metadata::truncate_error_text;

/// The `ErrorInfo.domain` of all our errors.
pub const DOMAIN: &str = "pacsvault";
/// The key of the error class in `ErrorInfo.metadata`.
const CLASS_KEY: &str = "class";
/// The header that contains the details of a status in Base64.
const DETAILS_HEADER: &str = "grpc-status-details-bin";

/// The representation of one error class in gRPC.
struct ClassMapping {
    class: Class,
    code: Code,
    /// The name of the class on the wire and in metrics.
    name: &'static str,
    /// The suggested delay before a retry, or `None` if a retry cannot succeed.
    retry_delay: Option<Duration>,
}

const CLASS_TABLE: [ClassMapping; 7] = [
    ClassMapping {
        class: Class::Retry,
        code: Code::Unavailable,
        name: "retry",
        retry_delay: Some(Duration::from_millis(50)),
    },
    ClassMapping {
        class: Class::Unknown,
        code: Code::Unknown,
        name: "unknown",
        retry_delay: Some(Duration::from_millis(50)),
    },
    ClassMapping {
        class: Class::Reject,
        code: Code::FailedPrecondition,
        name: "reject",
        retry_delay: None,
    },
    ClassMapping {
        class: Class::NotFound,
        code: Code::NotFound,
        name: "not-found",
        retry_delay: None,
    },
    ClassMapping {
        class: Class::Corrupt,
        code: Code::DataLoss,
        name: "corrupt",
        retry_delay: None,
    },
    ClassMapping {
        class: Class::Exhausted,
        code: Code::ResourceExhausted,
        name: "exhausted",
        retry_delay: Some(Duration::from_millis(500)),
    },
    ClassMapping {
        class: Class::Bug,
        code: Code::Internal,
        name: "bug",
        retry_delay: None,
    },
];

/// Errors of class `Reject` for which gRPC has a more specific code than `FAILED_PRECONDITION`.
const SPECIFIC_CODES: [(ErrorCode, Code); 9] = [
    (ErrorCode::InvalidDicom, Code::InvalidArgument),
    (ErrorCode::Unauthenticated, Code::Unauthenticated),
    (ErrorCode::MfaRequired, Code::Unauthenticated),
    (ErrorCode::InvalidArgument, Code::InvalidArgument),
    (ErrorCode::SizeMismatch, Code::InvalidArgument),
    (ErrorCode::DigestMismatch, Code::InvalidArgument),
    (ErrorCode::PermissionDenied, Code::PermissionDenied),
    (ErrorCode::RequestTooLarge, Code::OutOfRange),
    (ErrorCode::Unsupported, Code::Unimplemented),
];

/// The reason why an incoming call failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request was denied or could not be executed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The request is malformed.
    #[error(transparent)]
    Invalid(#[from] InvalidField),
}

/// Returns the `PV-INVALID-ARGUMENT` error for a malformed field.
pub fn invalid_argument(invalid: &InvalidField) -> RequestError {
    RequestError::new(
        Class::Reject,
        ErrorCode::InvalidArgument,
        invalid.to_string(),
    )
}

impl CallError {
    /// Returns the gRPC status for this error. The details of a malformed request name the invalid
    /// field.
    pub fn to_status(&self) -> Status {
        match self {
            Self::Request(error) => status_from_error(error),
            Self::Invalid(invalid) => {
                let error = invalid_argument(invalid);
                let mut details = error_details(&error);
                details.set_bad_request(vec![FieldViolation::new(
                    truncate_error_text(&invalid.field),
                    truncate_error_text(&invalid.reason),
                )]);
                Status::with_error_details(
                    grpc_code(&error),
                    truncate_error_text(&error.message),
                    details,
                )
            }
        }
    }
}

/// Converts `error` to a gRPC status.
pub fn status_from_error(error: &RequestError) -> Status {
    Status::with_error_details(
        grpc_code(error),
        truncate_error_text(&error.message),
        error_details(error),
    )
}

/// Removes status details that are not valid Base64, because tonic panics when it reads them.
pub(crate) fn remove_malformed_details(headers: &mut HeaderMap) {
    let Some(value) = headers.get(DETAILS_HEADER) else {
        return;
    };
    let header = (HeaderName::from_static(DETAILS_HEADER), value.clone());
    let metadata = MetadataMap::from_headers(HeaderMap::from_iter([header]));
    let details = metadata.get_bin(DETAILS_HEADER);
    if details.is_none_or(|details| details.to_bytes().is_err()) {
        headers.remove(DETAILS_HEADER);
    }
}

/// Returns the status in the headers or trailers of a response, if there is one.
pub(crate) fn read_status(mut headers: HeaderMap) -> Option<Status> {
    remove_malformed_details(&mut headers);
    Status::from_header_map(&headers)
}

/// Converts a gRPC status to an error. `sent` is whether the request may have reached the server.
///
/// An HTTP/2 stream reset can appear as `UNAVAILABLE`, `INTERNAL` or `RESOURCE_EXHAUSTED`. If the
/// request was sent and the status lacks our `ErrorInfo`, these codes therefore get class
/// `Unknown`.
pub fn error_from_status(status: &Status, sent: bool) -> RequestError {
    // The other details are not decoded. An extreme delay in `RetryInfo` overflows in prost-types.
    let info = status.get_details_error_info();
    if let Some(info) = info.filter(|info| info.domain == DOMAIN) {
        let class_row = info
            .metadata
            .get(CLASS_KEY)
            .and_then(|name| CLASS_TABLE.iter().find(|row| row.name == name));
        let class = class_row.map_or_else(|| class_from_code(status.code()), |row| row.class);
        let (code, message) = ErrorCode::from_wire(&info.reason, status.message().to_owned());
        return RequestError::new(class, code, message);
    }
    let class = match class_from_code(status.code()) {
        Class::Retry | Class::Exhausted | Class::Bug if sent => Class::Unknown,
        class => class,
    };
    RequestError::new(
        class,
        ErrorCode::Unrecognized,
        format!("{:?}: {}", status.code(), status.message()),
    )
}

/// Returns the name of `class` on the wire and in metrics.
pub fn class_name(class: Class) -> &'static str {
    table_row(class).name
}

fn table_row(class: Class) -> &'static ClassMapping {
    CLASS_TABLE
        .iter()
        .find(|row| row.class == class)
        .expect("the table has a row for every class")
}

fn grpc_code(error: &RequestError) -> Code {
    let specific = SPECIFIC_CODES
        .iter()
        .find(|(code, _)| error.class == Class::Reject && *code == error.code);
    specific.map_or(table_row(error.class).code, |(_, code)| *code)
}

fn error_details(error: &RequestError) -> ErrorDetails {
    let mapping = table_row(error.class);
    let metadata = HashMap::from([(CLASS_KEY.to_owned(), mapping.name.to_owned())]);
    let mut details = ErrorDetails::with_error_info(error.code.as_str(), DOMAIN, metadata);
    if mapping.retry_delay.is_some() {
        details.set_retry_info(mapping.retry_delay);
    }
    details
}

/// Infers the error class from the gRPC code, for a status whose details name no known class.
fn class_from_code(code: Code) -> Class {
    match code {
        Code::Unavailable => Class::Retry,
        Code::Ok | Code::Unknown | Code::Aborted | Code::Cancelled | Code::DeadlineExceeded => {
            Class::Unknown
        }
        Code::NotFound => Class::NotFound,
        Code::DataLoss => Class::Corrupt,
        Code::ResourceExhausted => Class::Exhausted,
        Code::Internal => Class::Bug,
        Code::InvalidArgument
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Unauthenticated => Class::Reject,
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::catalog::Rejection;
    use pacsvault_ports::peer::rejection_to_error;
    use prost::Message;

    use super::*;

    #[test]
    fn errors_round_trip_through_status_headers() {
        for ClassMapping { class, .. } in CLASS_TABLE {
            for code in [
                ErrorCode::VolumeFull,
                ErrorCode::InvalidArgument,
                ErrorCode::PermissionDenied,
                ErrorCode::RequestTooLarge,
            ] {
                let error = RequestError::new(class, code, "volume 7 is full; add a disk — größer");
                let mut headers = http::HeaderMap::new();
                status_from_error(&error)
                    .add_header(&mut headers)
                    .expect("fits into headers");
                let status = read_status(headers).expect("a status");
                assert_eq!(error_from_status(&status, true), error);
            }
        }
    }

    #[test]
    fn status_details_with_invalid_base64_are_ignored() {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-status", http::HeaderValue::from_static("5"));
        headers.insert(DETAILS_HEADER, http::HeaderValue::from_static("!"));
        let status = read_status(headers).expect("a status");
        assert_eq!(status.code(), Code::NotFound);
        assert!(status.details().is_empty());
    }

    #[test]
    fn extreme_retry_delay_is_ignored() {
        let retry_info = tonic_types::pb::RetryInfo {
            retry_delay: Some(prost_types::Duration {
                seconds: i64::MIN,
                nanos: 0,
            }),
        };
        let details = tonic_types::pb::Status {
            details: vec![prost_types::Any {
                type_url: tonic_types::RetryInfo::TYPE_URL.to_owned(),
                value: retry_info.encode_to_vec(),
            }],
            ..Default::default()
        };
        let status = Status::with_details(Code::NotFound, "", details.encode_to_vec().into());
        assert_eq!(error_from_status(&status, true).class, Class::NotFound);
    }

    #[test]
    fn only_transient_rejections_are_retryable() {
        let changed = rejection_to_error(&Rejection::Changed("the stripe".to_owned()));
        assert_eq!(
            (changed.class, changed.code),
            (Class::Retry, ErrorCode::Conflict)
        );
        let pending = rejection_to_error(&Rejection::UpgradePending {
            needed: 2,
            present: 1,
        });
        assert_eq!(
            (pending.class, pending.code),
            (Class::Reject, ErrorCode::UpgradePending)
        );
        assert!(pending.message.contains("finish the upgrade"), "{pending}");
    }

    #[test]
    fn foreign_unavailable_after_sending_has_unknown_outcome() {
        let status = Status::unavailable("proxy");
        assert_eq!(error_from_status(&status, true).class, Class::Unknown);
        assert_eq!(error_from_status(&status, false).class, Class::Retry);
    }

    #[test]
    fn stream_reset_after_sending_has_unknown_outcome() {
        // These statuses result from HTTP/2 resets with `INTERNAL_ERROR`, `ENHANCE_YOUR_CALM` and
        // `CANCEL`.
        for status in [
            Status::internal("reset"),
            Status::resource_exhausted("reset"),
            Status::cancelled("reset"),
        ] {
            assert_eq!(
                error_from_status(&status, true).class,
                Class::Unknown,
                "{status:?}"
            );
        }
        assert_eq!(
            error_from_status(&Status::unimplemented("no such method"), true).class,
            Class::Reject
        );
    }

    #[test]
    fn status_details_name_the_malformed_field() {
        let status =
            CallError::from(InvalidField::new("study", "is empty").within("key")).to_status();
        assert_eq!(status.code(), Code::InvalidArgument);
        let violations = status
            .get_error_details()
            .bad_request()
            .expect("details")
            .field_violations
            .clone();
        assert_eq!(violations[0].field, "key.study");
    }
}
