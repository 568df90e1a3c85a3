//! What can be wrong with certificates, keys and signatures, and what to do about it.

use std::{io, path::PathBuf};

use pacsvault_authz::certificate::Role;
use pacsvault_model::ids::{ClusterId, Date};

/// Why trust was refused. Retrying cannot help: a file, a certificate or a peer must change.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A certificate or key file cannot be read.
    #[error("cannot read {path} (check the path in the configuration, or create the file with `pacsvault pki issue`)")]
    ReadFile {
        /// Which.
        path: PathBuf,
        /// The system's reason.
        #[source]
        source: io::Error,
    },
    /// A certificate or key file cannot be written.
    #[error("cannot write {path}")]
    WriteFile {
        /// Which.
        path: PathBuf,
        /// The system's reason.
        #[source]
        source: io::Error,
    },
    /// A file that would have to be replaced. Keys and certificates are never overwritten.
    #[error(
        "{path} already exists and will not be overwritten; choose a different directory, or move the file if it is \
         not in use"
    )]
    Exists {
        /// Which.
        path: PathBuf,
    },
    /// A file or message holds no readable certificate or key.
    #[error("cannot load {what}: {reason}")]
    Malformed {
        /// Which file or field.
        what: String,
        /// The parser's words.
        reason: String,
    },
    /// A certificate does not name exactly one cluster, role and name.
    #[error(
        "the certificate must contain exactly one URI of the form pacsvault://<cluster>/<role>/<name>, but {found}; \
         issue a certificate with `pacsvault pki issue`"
    )]
    Identity {
        /// What it holds instead.
        found: String,
    },
    /// A certificate names a role this version does not know.
    #[error(
        "the certificate has unknown role {role:?}; reissue it with the role node, gateway, operator, auditor or \
         backup, or upgrade this binary"
    )]
    UnknownRole {
        /// The role as written.
        role: String,
    },
    /// A certificate of another cluster.
    #[error(
        "the certificate belongs to cluster {found}, not to cluster {expected}; use a certificate and a CA from the \
         same cluster"
    )]
    OtherCluster {
        /// Ours.
        expected: ClusterId,
        /// Theirs.
        found: ClusterId,
    },
    /// A certificate whose role does not fit what it is used for.
    #[error("{purpose} requires a {needed} certificate, but this certificate has the role {found}")]
    WrongRole {
        /// What was to be done.
        purpose: &'static str,
        /// Roles that may, as text.
        needed: &'static str,
        /// The role it has.
        found: Role,
    },
    /// The right role, another name.
    #[error("expected a certificate for {expected:?}, but got one for {found:?}")]
    WrongName {
        /// Who it should be.
        expected: String,
        /// Who it is.
        found: String,
    },
    /// Not signed by this authority, or altered.
    #[error("the certificate is not signed by this cluster's CA ({reason}); check that ca.pem belongs to this cluster")]
    Untrusted {
        /// The verifier's words.
        reason: String,
    },
    /// Outside its validity.
    #[error("the certificate {problem} (checked at {at}); issue a new certificate, or correct the clock")]
    NotValidNow {
        /// "expired" or "is not yet valid".
        problem: &'static str,
        /// The time used for the check.
        at: Date,
    },
    /// The key file belongs to another certificate.
    #[error(
        "the private key does not match the certificate; use the two files that were created by the same `pacsvault \
         pki issue`"
    )]
    KeyMismatch,
    /// A folder whose `ca.pem` has no certificate of its `ca.key`.
    #[error(
        "ca.key and ca.pem in {dir} belong to different CAs; if the CA was rotated with `pacsvault pki rotate-ca`, \
         specify the directory of the new CA"
    )]
    OtherAuthority {
        /// Which.
        dir: PathBuf,
    },
    /// A host that is neither a DNS name nor an IP address, or a name that breaks its alphabet.
    #[error("cannot use {text:?} in a certificate: {reason}")]
    Name {
        /// The text as given.
        text: String,
        /// Which rule it breaks.
        reason: String,
    },
    /// The cryptographic library refused to make a key, a certificate or TLS settings.
    #[error("cannot {step}: {reason}")]
    Crypto {
        /// What was being done.
        step: &'static str,
        /// The library's words.
        reason: String,
    },
    /// The peer sent no certificate.
    #[error("the peer did not present a certificate; connect with a certificate issued for this cluster")]
    NoCertificate,
    /// The signature is not by this certificate over these bytes.
    #[error("the receipt signature is invalid: the receipt was modified or was signed with a different key")]
    BadSignature,
    /// A signed receipt of a later format.
    #[error("unsupported signed receipt format {found} (this version supports format {known}); upgrade this binary")]
    UnknownFormat {
        /// Theirs.
        found: u32,
        /// Ours.
        known: u32,
    },
}
