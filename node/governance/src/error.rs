//! The error type of this crate.

use pacsvault_model::{catalog, wire::InvalidField};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

/// Wraps a [`RequestError`], so that `?` can convert the errors of other crates into one.
pub struct Error(pub RequestError);

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        Self(error)
    }
}

impl From<catalog::Error> for Error {
    fn from(error: catalog::Error) -> Self {
        // After a failure of the store, such as a corrupt block, the client can repeat the request
        // on another node. The handler may already have proposed a command.
        let class = if matches!(error, catalog::Error::View(_)) {
            Class::Unknown
        } else {
            Class::Bug
        };
        Self(RequestError::new(
            class,
            ErrorCode::CatalogReadFailed,
            format!("cannot read this node's catalog: {error}"),
        ))
    }
}

impl From<InvalidField> for Error {
    fn from(invalid: InvalidField) -> Self {
        Self(RequestError::new(
            Class::Reject,
            ErrorCode::InvalidArgument,
            invalid.to_string(),
        ))
    }
}

impl From<pacsvault_keys::Error> for Error {
    fn from(error: pacsvault_keys::Error) -> Self {
        Self(error.into())
    }
}

impl From<pacsvault_patients::Error> for Error {
    fn from(error: pacsvault_patients::Error) -> Self {
        match error {
            pacsvault_patients::Error::Catalog(error) => error.into(),
            pacsvault_patients::Error::Keys(error) => error.into(),
            pacsvault_patients::Error::Invalid(invalid) => invalid.into(),
            pacsvault_patients::Error::Ambiguous(text) => Self(RequestError::new(
                Class::Reject,
                ErrorCode::AmbiguousPatient,
                text,
            )),
        }
    }
}

impl From<pacsvault_authz::Error> for Error {
    fn from(error: pacsvault_authz::Error) -> Self {
        Self(error.into())
    }
}

pub fn denied(text: impl Into<String>) -> Error {
    pacsvault_authz::Error::denied(text).into()
}

/// Returns `cause` if its code is `NotMember` or `PermissionDenied`, and otherwise `replacement`.
/// If the code of `cause` is `NoLeader`, the returned replacement has that code too.
pub fn replace_unless_permanent(cause: RequestError, replacement: RequestError) -> RequestError {
    match cause.code {
        ErrorCode::NotMember | ErrorCode::PermissionDenied => cause,
        ErrorCode::NoLeader => RequestError {
            code: cause.code,
            ..replacement
        },
        _ => replacement,
    }
}
