//! Converts cluster errors to S3 errors.

use http::{HeaderMap, HeaderValue, header};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use s3s::{S3Error, S3ErrorCode, S3Result};

/// Converts the result of a cluster request to an S3 result.
pub trait IntoS3Result<T>: Sized {
    /// Converts the result, and reports a "not found" error with `not_found_code`.
    fn into_s3_with_not_found(self, not_found_code: S3ErrorCode) -> S3Result<T>;

    /// Converts the result, and reports a "not found" error as `NoSuchKey`.
    fn into_s3(self) -> S3Result<T> {
        self.into_s3_with_not_found(S3ErrorCode::NoSuchKey)
    }
}

impl<T> IntoS3Result<T> for Result<T, RequestError> {
    fn into_s3_with_not_found(self, not_found_code: S3ErrorCode) -> S3Result<T> {
        self.map_err(|cause| {
            let cause = pacsvault_client::gateway::for_client(cause);
            let code = match (cause.class, cause.code) {
                (Class::NotFound, _) => not_found_code,
                (_, ErrorCode::PreconditionFailed) => S3ErrorCode::PreconditionFailed,
                (_, ErrorCode::ObjectTooLarge) => S3ErrorCode::EntityTooLarge,
                (_, ErrorCode::StorageQuotaExceeded) => S3ErrorCode::Custom("QuotaExceeded".into()),
                (_, ErrorCode::SizeMismatch) => S3ErrorCode::IncompleteBody,
                (
                    _,
                    ErrorCode::LegalHold
                    | ErrorCode::UnderRetention
                    | ErrorCode::TrashFull
                    | ErrorCode::QuotaExceeded
                    | ErrorCode::DeletionsSuspended
                    | ErrorCode::ApprovalRequired,
                ) => S3ErrorCode::AccessDenied,
                _ if cause.is_denial() => S3ErrorCode::AccessDenied,
                _ if cause.is_temporary_rejection() => S3ErrorCode::ServiceUnavailable,
                (Class::Retry | Class::Unknown, _) | (_, ErrorCode::WriteDeleted) => {
                    S3ErrorCode::ServiceUnavailable
                }
                (Class::Exhausted, _) => S3ErrorCode::SlowDown,
                (Class::Reject, _) => S3ErrorCode::InvalidRequest,
                (Class::Corrupt | Class::Bug, _) => S3ErrorCode::InternalError,
            };
            if code
                .status_code()
                .is_some_and(|status| status.is_server_error())
            {
                // The message is not logged, because it can contain an object name, which can
                // contain PHI.
                tracing::warn!(code = %cause.code, "S3 request failed");
            }
            let mut error =
                S3Error::with_message(code, format!("{} [{}]", cause.message, cause.code));
            if cause.code == ErrorCode::StorageQuotaExceeded {
                // Amazon S3 has no quotas. Ceph uses this code and status, which clients do not retry.
                error.set_status_code(http::StatusCode::FORBIDDEN);
            }
            error.set_source(Box::new(ClusterError(cause.code)));
            error
        })
    }
}

/// The source of an S3 error that was converted from an error of the cluster.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ClusterError(ErrorCode);

/// Returns the pacsvault error code behind `error`, or `None` if the gateway itself produced the
/// error.
pub fn cluster_error_code(error: &S3Error) -> Option<ErrorCode> {
    error
        .source()?
        .downcast_ref::<ClusterError>()
        .map(|source| source.0)
}

/// Returns an S3 error whose code `s3s` does not define.
pub fn custom_error(
    code: &'static str,
    status: http::StatusCode,
    message: &'static str,
) -> S3Error {
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message);
    error.set_status_code(status);
    error
}

/// Adds response headers to `error`.
pub fn with_headers<const N: usize>(
    mut error: S3Error,
    headers: [(header::HeaderName, String); N],
) -> S3Error {
    let all_headers = headers
        .into_iter()
        .chain([(header::CONTENT_TYPE, "application/xml".to_owned())]);
    error.set_headers(HeaderMap::from_iter(all_headers.filter_map(
        |(name, value)| Some((name, HeaderValue::try_from(value).ok()?)),
    )));
    error
}
