//! The error that an authorization check returns.

/// The reason why a request is not authorized.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The requester is not allowed to perform the operation.
    #[error("permission denied: {0}")]
    Denied(String),
    /// The operation is allowed only after recent multi-factor authentication.
    #[error("{0}")]
    MfaRequired(String),
}

impl Error {
    /// Creates an [`Error::Denied`] with the given reason.
    pub fn denied(reason: impl Into<String>) -> Self {
        Self::Denied(reason.into())
    }
}
