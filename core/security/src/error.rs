//! Errors from loading, issuing and verifying certificates, keys and signatures.

use std::{io, path::PathBuf};

use pacsvault_authz::certificate::Role;
use pacsvault_model::ids::{ClusterId, Date};

/// A certificate, key or signature error. Retrying does not help until a file, a certificate or the
/// peer changes.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A certificate or key file cannot be read.
    #[error("cannot read {path} (check the path in the configuration)")]
    ReadFile {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A certificate or key file cannot be written.
    #[error("cannot write {path}")]
    WriteFile {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The target file already exists. Keys and certificates are never overwritten.
    #[error(
        "{path} already exists and will not be overwritten; choose a different directory, or move \
         the file if it is not in use"
    )]
    Exists { path: PathBuf },
    /// A file or message cannot be parsed.
    #[error("cannot load {what}: {reason}")]
    Malformed {
        /// The file or field that is malformed.
        what: String,
        reason: String,
    },
    /// A certificate does not contain exactly one valid identity URI.
    #[error(
        "the certificate must contain exactly one URI of the form \
         pacsvault://<cluster>/<role>/<name>, but {found}"
    )]
    Identity {
        /// A description of the URIs that the certificate contains.
        found: String,
    },
    /// A certificate has a role that this version does not support.
    #[error(
        "the certificate has unknown role {role:?}; reissue it with the role node, gateway, \
         operator, auditor or backup, or upgrade this binary"
    )]
    UnknownRole { role: String },
    /// A certificate belongs to a different cluster.
    #[error(
        "the certificate belongs to cluster {found}, not to cluster {expected}; use a certificate \
         and a CA from the same cluster"
    )]
    ClusterMismatch {
        expected: ClusterId,
        found: ClusterId,
    },
    /// A certificate's role does not permit the operation.
    #[error("{purpose} requires a {needed} certificate, but this certificate has the role {found}")]
    WrongRole {
        /// The operation that was attempted.
        purpose: &'static str,
        /// The roles that permit the operation, formatted for the error message.
        needed: &'static str,
        /// The role in the certificate.
        found: Role,
    },
    /// A certificate has the expected role but a different name.
    #[error("expected a certificate for {expected:?}, but got one for {found:?}")]
    WrongName { expected: String, found: String },
    /// A certificate was not signed by a trusted CA, or was modified.
    #[error(
        "the certificate is not signed by this cluster's CA ({reason}); check that ca.pem belongs \
         to this cluster"
    )]
    Untrusted { reason: String },
    /// A certificate is outside its validity period.
    #[error(
        "the certificate {problem} (checked at {at}); issue a new certificate, or correct the \
         clock"
    )]
    NotValidNow {
        /// "expired" or "is not yet valid".
        problem: &'static str,
        /// The time used for the check.
        at: Date,
    },
    /// The private key does not match the certificate.
    #[error(
        "the private key does not match the certificate; check both paths in the configuration"
    )]
    KeyMismatch,
    /// The `ca.pem` in a directory contains no certificate that matches its `ca.key`.
    #[error(
        "ca.key and ca.pem in {dir} belong to different CAs; if the CA was rotated with \
         `pacsvault security pki init --replace`, specify the directory of the new CA"
    )]
    CaKeyMismatch { dir: PathBuf },
    /// A name, host or validity period cannot be used in a certificate.
    #[error("cannot use {text:?} in a certificate: {reason}")]
    InvalidParameter {
        /// The rejected value.
        text: String,
        /// The rule that the value violates.
        reason: String,
    },
    /// The cryptographic library failed to create a key, a certificate or a TLS configuration.
    #[error("cannot {step}: {reason}")]
    Crypto {
        /// The operation that failed.
        step: &'static str,
        reason: String,
    },
    /// The peer sent no certificate.
    #[error(
        "the peer did not present a certificate; connect with a certificate issued for this \
         cluster"
    )]
    NoCertificate,
    /// A receipt's signature does not match its payload and certificate.
    #[error(
        "the receipt signature is invalid: the receipt was modified or was signed with a \
         different key"
    )]
    BadSignature,
    /// A signed receipt has an unsupported format version.
    #[error(
        "unsupported signed receipt format {found} (this version supports format {known}); \
         upgrade this binary"
    )]
    UnknownFormat {
        /// The format version of the receipt.
        found: u32,
        /// The format version that this binary supports.
        known: u32,
    },
}
