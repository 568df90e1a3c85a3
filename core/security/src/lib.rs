//! Authentication: certificates, mutual TLS, OpenID Connect and signatures.
//!
//! # Invariants
//!
//! - The identity of a TLS peer comes only from its certificate, which must contain exactly one URI
//!   of the form `pacsvault://<cluster>/<role>/<name>`.
//! - A peer from a different cluster is rejected during the handshake, even if the same CA key
//!   signed its certificate.
//! - Private key files have mode 0600 and are written once. This crate never overwrites a file.
//! - The cryptographic provider is always passed explicitly. The process-wide rustls default is
//!   neither read nor set.
//! - Callers pass in the current time. Only [`oidc`] and rustls, during a handshake, read the clock
//!   themselves.
//!
//! # Modules
//!
//! - [`identity`]: the identity in a certificate.
//! - [`pki`]: the built-in certificate authority (CA).
//! - [`credentials`]: the certificate, private key and trusted CAs of this process.
//! - [`expiry`]: warnings about expiring certificates.
//! - [`tls`]: rustls configurations for mutual TLS.
//! - [`http_auth`]: authentication for the web interfaces.
//! - [`http_request`]: the parser for the HTTP headers that identify a client.
//! - [`oidc`]: sign-in and token verification with OpenID Connect.
//! - [`signature`]: signed receipts.
//! - [`checkpoint`]: signed checkpoints of the audit log.
//! - [`report_signature`]: signatures of migration reports.

pub mod checkpoint;
pub mod client_certificate;
pub mod credentials;
pub mod endorsement;
pub mod enrollment;
mod error;
pub mod expiry;
pub mod http_auth;
pub mod http_request;
pub mod identity;
pub mod oidc;
pub mod pki;
mod relay_permit;
pub mod report_signature;
pub mod signature;
pub mod tls;
mod validity;
pub mod weak_settings;

pub use credentials::{CertificateKind, Credentials, TrustStore};
pub use error::Error;
pub use identity::{Identity, peer_identity};
pub use pacsvault_authz::certificate::Role;
pub use pki::Authority;
pub use signature::{SignedReceipt, Signer, verify_receipt};
pub use validity::Expiry;
