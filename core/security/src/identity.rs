//! The identity in a certificate.
//!
//! The functions in this module only parse certificates. Callers must verify the chain before they
//! trust an identity.
//!
//! # Invariants
//!
//! - An [`Identity`] is read from exactly one subject alternative name of the form
//!   `pacsvault://<cluster>/<role>/<name>`, where the cluster is 32 hexadecimal digits. URIs with
//!   other schemes, DNS names and IP addresses do not affect the identity.
//! - A CA certificate contains `pacsvault://<cluster>` instead, so it can never be accepted as a
//!   member's certificate.

use std::{fmt, net::IpAddr};

use pacsvault_authz::certificate::Role;
use pacsvault_model::{
    ids::{ClusterId, Digest, NodeName},
    origin::Principal,
};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use x509_parser::{
    extensions::GeneralName,
    prelude::{FromDer, X509Certificate},
};

use crate::Error;

const SCHEME: &str = "pacsvault://";
/// Marks an intermediate CA that is valid only for nodes, gateways and endorsed keys. X.509 name
/// constraints cannot express that, because they do not cover the path of a URI.
pub(crate) const HOST_AUTHORITY_URI: &str = "pacsvault://host-ca";

/// The cluster, role and name that a certificate states.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity {
    pub cluster: ClusterId,
    /// The role, which determines the holder's permissions.
    pub role: Role,
    /// The holder's name, which is a DNS label.
    pub name: String,
}

impl Identity {
    /// Creates an identity.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidParameter`] if `name` is not a DNS label.
    pub fn new(cluster: ClusterId, role: Role, name: &str) -> Result<Self, Error> {
        let parsed = name.parse::<NodeName>();
        parsed.map_err(|error| Error::InvalidParameter {
            text: name.to_owned(),
            reason: error.to_string(),
        })?;
        Ok(Self {
            cluster,
            role,
            name: name.to_owned(),
        })
    }

    /// Reads the identity from a DER certificate without verifying its signature.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Identity`] unless there is exactly one valid identity URI,
    /// [`Error::UnknownRole`] for an unsupported role, and [`Error::Malformed`] if the certificate
    /// cannot be parsed.
    pub fn from_certificate(der: &[u8]) -> Result<Self, Error> {
        let uris = pacsvault_uris(der)?;
        match uris.as_slice() {
            [uri] => Self::parse(uri),
            [] => Err(Error::Identity {
                found: "it has none".to_owned(),
            }),
            several => Err(Error::Identity {
                found: format!("it has {}", several.len()),
            }),
        }
    }

    /// Returns the URI that represents this identity in a certificate.
    pub fn uri(&self) -> String {
        format!("{SCHEME}{}/{}/{}", self.cluster, self.role, self.name)
    }

    /// Returns the principal that the catalog records for this identity, or `None` for a node with
    /// an invalid name.
    pub fn principal(&self) -> Option<Principal> {
        match self.role {
            Role::Node => self.name.parse().ok().map(Principal::Node),
            Role::Gateway => Some(Principal::Gateway(self.name.clone())),
            Role::Operator => Some(Principal::Operator(self.name.clone())),
            Role::Auditor => Some(Principal::Auditor(self.name.clone())),
            Role::Backup => Some(Principal::Backup(self.name.clone())),
        }
    }

    /// Checks that the identity belongs to the cluster `expected`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::ClusterMismatch`] if it belongs to a different cluster.
    pub fn expect_cluster(self, expected: ClusterId) -> Result<Self, Error> {
        if self.cluster == expected {
            Ok(self)
        } else {
            Err(Error::ClusterMismatch {
                expected,
                found: self.cluster,
            })
        }
    }

    fn parse(uri: &str) -> Result<Self, Error> {
        let invalid = || Error::Identity {
            found: format!("it has {:?}", uri.chars().take(120).collect::<String>()),
        };
        let path = uri.strip_prefix(SCHEME).ok_or_else(invalid)?;
        let parts: Vec<&str> = path.split('/').collect();
        let [cluster, role, name] = parts[..] else {
            return Err(invalid());
        };
        let cluster = cluster.parse().map_err(|_| invalid())?;
        let role = Role::from_name(role).ok_or_else(|| Error::UnknownRole {
            role: role.chars().take(40).collect(),
        })?;
        Self::new(cluster, role, name).map_err(|_| invalid())
    }
}

impl fmt::Display for Identity {
    /// Formats the identity as `role/name`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.role, self.name)
    }
}

/// Returns the identity of a TLS peer. `certificates` is the peer's chain, leaf first, which rustls
/// must already have verified.
///
/// # Errors
///
/// Returns [`Error::NoCertificate`], [`Error::ClusterMismatch`], or the errors of
/// [`Identity::from_certificate`].
pub fn peer_identity(
    certificates: &[CertificateDer<'_>],
    expected: ClusterId,
) -> Result<Identity, Error> {
    let leaf = certificates.first().ok_or(Error::NoCertificate)?;
    Identity::from_certificate(leaf)?.expect_cluster(expected)
}

/// Returns the digest of the public key in the first of `certificates`, which must be the holder's
/// own certificate. The catalog identifies the keys of a node by this digest.
///
/// # Errors
///
/// Returns [`Error::NoCertificate`] or [`Error::Malformed`].
pub fn key_digest(certificates: &[CertificateDer<'_>]) -> Result<Digest, Error> {
    let leaf = certificates.first().ok_or(Error::NoCertificate)?;
    Ok(Digest::of(&extract_public_key(leaf)?))
}

/// Returns whether one of `intermediates` is a host CA.
pub fn has_host_authority(intermediates: &[CertificateDer<'_>]) -> bool {
    intermediates.iter().any(|der| {
        pacsvault_uris(der).is_ok_and(|uris| uris.iter().any(|uri| *uri == HOST_AUTHORITY_URI))
    })
}

/// Returns whether `chain` is a self-signed certificate, which serves as a certificate request.
pub fn is_request(chain: &[CertificateDer<'_>]) -> bool {
    matches!(chain, [der] if webpki::EndEntityCert::try_from(der).is_ok_and(|parsed| parsed.issuer() == parsed.subject()))
}

/// Returns the URI that identifies a cluster in its CA certificate.
pub(crate) fn authority_uri(cluster: ClusterId) -> String {
    format!("{SCHEME}{cluster}")
}

/// Reads the cluster ID from a CA certificate.
pub(crate) fn authority_cluster(der: &[u8]) -> Result<ClusterId, Error> {
    let invalid = |reason: &str| Error::Malformed {
        what: "the CA certificate".to_owned(),
        reason: reason.to_owned(),
    };
    match pacsvault_uris(der)?.as_slice() {
        [uri] => uri
            .strip_prefix(SCHEME)
            .and_then(|cluster| cluster.parse().ok())
            .ok_or_else(|| {
                invalid(
                    "its URI is not of the form pacsvault://<cluster>; check that it is the CA \
                     certificate and not a node or client certificate",
                )
            }),
        _ => Err(invalid(
            "it must contain exactly one URI of the form pacsvault://<cluster>",
        )),
    }
}

/// Returns the DNS names and IP addresses in a certificate.
pub(crate) fn hosts(der: &[u8]) -> Result<Vec<String>, Error> {
    subject_alt_names(der, |name| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => <[u8; 4]>::try_from(*bytes)
            .map(IpAddr::from)
            .or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from))
            .ok()
            .map(|address| address.to_string()),
        _ => None,
    })
}

fn pacsvault_uris(der: &[u8]) -> Result<Vec<String>, Error> {
    subject_alt_names(der, |name| match name {
        GeneralName::URI(uri) if uri.starts_with(SCHEME) => Some((*uri).to_owned()),
        _ => None,
    })
}

/// Returns the rest of the first URI in a certificate that starts with `prefix`.
pub(crate) fn uri_with_prefix(der: &[u8], prefix: &str) -> Option<String> {
    let uris = subject_alt_names(der, |name| match name {
        GeneralName::URI(uri) => uri.strip_prefix(prefix).map(str::to_owned),
        _ => None,
    });
    uris.ok()?.into_iter().next()
}

/// Applies `select` to each subject alternative name of a certificate and collects the results.
fn subject_alt_names(
    der: &[u8],
    select: impl Fn(&GeneralName<'_>) -> Option<String>,
) -> Result<Vec<String>, Error> {
    let malformed = |reason: String| Error::Malformed {
        what: "the certificate".to_owned(),
        reason,
    };
    let (rest, certificate) =
        X509Certificate::from_der(der).map_err(|error| malformed(error.to_string()))?;
    if !rest.is_empty() {
        return Err(malformed(
            "unexpected data after the certificate".to_owned(),
        ));
    }
    let names = certificate
        .subject_alternative_name()
        .map_err(|error| malformed(error.to_string()))?;
    let names = names
        .map(|extension| extension.value.general_names.as_slice())
        .unwrap_or_default();
    Ok(names.iter().filter_map(select).collect())
}

/// Returns the raw public key of a certificate. For P-256, this is an uncompressed point.
///
/// # Errors
///
/// Returns [`Error::Malformed`] if the certificate cannot be parsed.
pub fn extract_public_key(der: &[u8]) -> Result<Vec<u8>, Error> {
    let malformed = |reason: String| Error::Malformed {
        what: "the certificate".to_owned(),
        reason,
    };
    let (_, certificate) =
        X509Certificate::from_der(der).map_err(|error| malformed(error.to_string()))?;
    Ok(certificate.public_key().subject_public_key.data.to_vec())
}

/// A certificate, followed by its intermediates.
pub type Chain = Vec<CertificateDer<'static>>;

/// Parses certificates in PEM format. The result is not empty.
///
/// # Errors
///
/// Returns [`Error::NoCertificate`] if there is no valid one.
pub fn parse_chain(pem: &str) -> Result<Chain, Error> {
    let chain: Chain = CertificateDer::pem_slice_iter(pem.as_bytes())
        .flatten()
        .collect();
    if chain.is_empty() {
        Err(Error::NoCertificate)
    } else {
        Ok(chain)
    }
}
