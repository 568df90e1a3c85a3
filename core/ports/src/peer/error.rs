//! The error type of all requests.

use pacsvault_model::{
    catalog::{Outcome, Rejection},
    codes::{Class, ErrorCode},
    text::{MESSAGE_TEXT_BYTES_MAX, shorten},
};

/// The error returned by a failed request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct RequestError {
    /// The error class, which determines how the caller should respond, such as whether to retry.
    pub class: Class,
    /// A stable error code, such as `PV-VOLUME-FULL`. Each code is documented in
    /// `docs/reference/errors/`.
    pub code: ErrorCode,
    /// A human-readable description of the failure and the next step.
    pub message: String,
}

impl RequestError {
    /// Creates an error with the given class, code and message. The message is shortened to
    /// [`MESSAGE_TEXT_BYTES_MAX`].
    pub fn new(class: Class, code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            class,
            code,
            message: shorten(message.into(), MESSAGE_TEXT_BYTES_MAX),
        }
    }

    /// Creates the error for work that was not done because the node is shutting down.
    pub fn shutting_down() -> Self {
        Self::new(
            Class::Retry,
            ErrorCode::ShuttingDown,
            "the node is shutting down",
        )
    }

    /// Returns whether the node could not be reached or did not respond.
    pub fn is_connection_failure(&self) -> bool {
        matches!(
            self.code,
            ErrorCode::ConnectionLost
                | ErrorCode::Timeout
                | ErrorCode::UntrustedCertificate
                | ErrorCode::NodeUnreachable
        )
    }

    /// Returns whether a write was rejected because of the state of the writer or the cluster, and
    /// not because of its content. The sender should keep the data and send it again later.
    pub fn is_temporary_rejection(&self) -> bool {
        self.class == Class::Reject
            && matches!(
                self.code,
                ErrorCode::CertificateExpired
                    | ErrorCode::ClockSkew
                    | ErrorCode::KeysUnavailable
                    | ErrorCode::NotMember
                    | ErrorCode::QuotaExceeded
                    | ErrorCode::StorageQuotaExceeded
                    | ErrorCode::TargetUnachievable
                    | ErrorCode::UntrustedCertificate
                    | ErrorCode::UpgradePending
                    | ErrorCode::WriteExpired
            )
    }

    /// Returns whether the request was denied because the caller lacks permission, is not
    /// authenticated, or must use multi-factor authentication.
    pub fn is_denial(&self) -> bool {
        self.class == Class::Reject
            && matches!(
                self.code,
                ErrorCode::PermissionDenied | ErrorCode::Unauthenticated | ErrorCode::MfaRequired
            )
    }
}

impl From<pacsvault_authz::Error> for RequestError {
    fn from(error: pacsvault_authz::Error) -> Self {
        let (class, code) = match error {
            pacsvault_authz::Error::Denied(_) => (Class::Reject, ErrorCode::PermissionDenied),
            pacsvault_authz::Error::MfaRequired(_) => (Class::Reject, ErrorCode::MfaRequired),
        };
        Self::new(class, code, error.to_string())
    }
}

/// Converts the catalog's rejection of a command into the error for the client that proposed it.
pub fn rejection_to_error(rejection: &Rejection) -> RequestError {
    let (class, code) = match rejection {
        Rejection::Fenced { .. } => (Class::Retry, ErrorCode::WriteFenced),
        Rejection::InsufficientRedundancy { .. } => {
            (Class::Retry, ErrorCode::InsufficientRedundancy)
        }
        Rejection::WriteExpired { .. } => (Class::Reject, ErrorCode::WriteExpired),
        Rejection::ClockAhead { .. } => (Class::Reject, ErrorCode::ClockSkew),
        Rejection::CommitPending(_) => (Class::Retry, ErrorCode::Unavailable),
        Rejection::NotFound(_) => (Class::NotFound, ErrorCode::NotFound),
        Rejection::Changed(_) => (Class::Retry, ErrorCode::Conflict),
        Rejection::UpgradePending { .. } => (Class::Reject, ErrorCode::UpgradePending),
        Rejection::TargetUnachievable(_) => (Class::Reject, ErrorCode::TargetUnachievable),
        Rejection::LegalHold(_) => (Class::Reject, ErrorCode::LegalHold),
        Rejection::Retained(_) => (Class::Reject, ErrorCode::UnderRetention),
        Rejection::PreconditionFailed(_) => (Class::Reject, ErrorCode::PreconditionFailed),
        Rejection::TrashFull(_) => (Class::Reject, ErrorCode::TrashFull),
        Rejection::ReplacementDenied(_) => (Class::Reject, ErrorCode::ReplacementDenied),
        Rejection::InstanceRejected(_) => (Class::Reject, ErrorCode::InstanceRejected),
        Rejection::KeyRetired(_) => (Class::Reject, ErrorCode::KeysUnavailable),
        Rejection::QuotaExceeded(_) => (Class::Reject, ErrorCode::QuotaExceeded),
        Rejection::StorageQuotaExceeded(_) => (Class::Reject, ErrorCode::StorageQuotaExceeded),
        Rejection::DeletionsSuspended(_) => (Class::Reject, ErrorCode::DeletionsSuspended),
        Rejection::ApprovalRequired(_) => (Class::Reject, ErrorCode::ApprovalRequired),
        Rejection::Blocked(_) => (Class::Reject, ErrorCode::PermissionDenied),
        _ => (Class::Reject, ErrorCode::Rejected),
    };
    RequestError::new(class, code, rejection.to_string())
}

/// Returns the first rejection among `outcomes` as an error.
///
/// # Errors
/// See [`rejection_to_error`].
pub fn check_outcomes(outcomes: &[Outcome]) -> Result<(), RequestError> {
    outcomes.iter().try_for_each(|outcome| {
        if let Outcome::Rejected(rejection) = outcome {
            Err(rejection_to_error(rejection))
        } else {
            Ok(())
        }
    })
}
