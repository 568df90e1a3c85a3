//! Errors from key management, encryption and decryption.

use std::{io, path::PathBuf, sync::Arc};

use pacsvault_model::ids::Tenant;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

/// An error from key management, encryption or decryption.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The ciphertext was modified, belongs to a different object, or was encrypted with a
    /// different key.
    #[error(
        "decryption failed: the data was modified, or was encrypted for a different object or \
         with a different key"
    )]
    DecryptionFailed,
    /// The keyring lacks a required key generation, typically because it predates a key rotation.
    #[error("key generation {number} is required, but {}", explain_missing(*.number, *.newest))]
    MissingGeneration {
        /// The required generation.
        number: u32,
        /// The newest generation in this keyring.
        newest: u32,
    },
    /// The keyring is restricted to other tenants.
    #[error(
        "this keyring has no keys for tenant {tenant}; if this process should serve that tenant, \
         include it in `pacsvault security key restrict` and install the new keyring"
    )]
    MissingTenant { tenant: Tenant },
    /// The operation needs the keys of all tenants, but the keyring is restricted.
    #[error(
        "the keyring is restricted to named tenants, which is sufficient only for gateways and \
         applications; use the cluster's complete keyring.toml"
    )]
    Restricted,
    /// The object's attributes exceed the catalog's size limit.
    #[error(
        "the object's attributes are {length} bytes long, which exceeds the limit of {limit} bytes"
    )]
    AttributesTooLong {
        /// The size of the attributes in bytes.
        length: usize,
        /// The maximum size in bytes.
        limit: usize,
    },
    /// The keyring was not derived from the given root key.
    #[error("the root key does not match the keyring; use the recovery shares of this cluster")]
    RootKeyMismatch,
    /// The keyring names another root key than the catalog.
    #[error(
        "the keyring is not signed by this cluster's root key; install the cluster's keyring.toml"
    )]
    ForeignRootKey,
    /// A key file cannot be read.
    #[error("cannot read {path}: {source}")]
    Read {
        path: PathBuf,
        source: Arc<io::Error>,
    },
    /// A key file cannot be written.
    #[error("cannot write {path}: {source}")]
    Write {
        path: PathBuf,
        source: Arc<io::Error>,
    },
    /// A file does not contain a valid keyring or root key.
    #[error("cannot load {path}: {reason}")]
    Malformed { path: PathBuf, reason: String },
    /// The key provider is unreachable or rejected the request.
    #[error("key provider error: {reason}")]
    Provider {
        /// The operation that failed and its cause.
        reason: String,
    },
    /// Recovery shares cannot be created, or do not reconstruct the root key.
    #[error("{reason}")]
    Shares { reason: String },
}

/// A newer keyring helps only if the missing generation is later than those in this keyring.
fn explain_missing(number: u32, newest: u32) -> String {
    if number < newest {
        return format!(
            "it has been retired from this keyring; recreate the keyring from the recovery shares \
             with `pacsvault security key import --generations {newest}`"
        );
    }
    format!(
        "the newest generation in this keyring is {newest}; install the latest keyring.toml for \
         this process"
    )
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}

impl From<Error> for RequestError {
    fn from(error: Error) -> Self {
        let (class, code) = match &error {
            Error::DecryptionFailed => (Class::Corrupt, ErrorCode::DecryptionFailed),
            Error::AttributesTooLong { .. } => (Class::Reject, ErrorCode::InvalidArgument),
            Error::MissingTenant { .. } | Error::Restricted => {
                (Class::Reject, ErrorCode::KeysUnavailable)
            }
            _ => (Class::Retry, ErrorCode::KeysUnavailable),
        };
        Self::new(class, code, error.to_string())
    }
}
