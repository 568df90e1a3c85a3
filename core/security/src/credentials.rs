//! The certificate, private key and trusted CAs of this process.
//!
//! A cluster normally has one CA, and has two during a CA rotation (see [`TrustStore`]).
//!
//! # Invariants
//!
//! - Every [`Credentials`] value is consistent: the key matches the certificate, the chain verified
//!   against one of the CAs when it was loaded, and the certificate and the CAs belong to the same
//!   cluster.
//! - Credentials are immutable. To reload them, load a new value and replace the `Arc`s of the
//!   configurations that were built from the old one.

use std::{fmt, fs, path::Path, sync::Arc};

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use pacsvault_model::{
    ids::{ClusterId, Date, WallMillis},
    wire::v1,
};
use rustls::RootCertStore;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor, UnixTime, pem::PemObject};
use webpki::{EndEntityCert, KeyUsage};

use crate::{
    Error, Expiry, Identity, Role, endorsement,
    identity::{self, extract_public_key, has_host_authority},
};

/// The paths of the PEM files that contain a process's credentials.
#[derive(Debug, Clone, Copy)]
pub struct CredentialPaths<'a> {
    /// One or more CA certificates of the cluster.
    pub ca: &'a Path,
    /// The process's certificate, followed by any intermediate certificates.
    pub certificate: &'a Path,
    /// The private key of the certificate.
    pub key: &'a Path,
}

/// A validated certificate chain with its private key, its identity and the trusted CAs.
pub struct Credentials {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
    pub(crate) roots: Arc<RootCertStore>,
    trust: Arc<TrustStore>,
    identity: Identity,
    ca_pem: String,
}

impl Credentials {
    /// Loads and validates the credentials.
    ///
    /// # Errors
    ///
    /// - [`Error::ReadFile`] or [`Error::Malformed`] if a file cannot be read or parsed.
    /// - [`Error::KeyMismatch`] if the key does not match the certificate.
    /// - [`Error::NotValidNow`], [`Error::Untrusted`] or [`Error::ClusterMismatch`] if the chain
    ///   does not verify at `now`.
    /// - [`Error::Identity`] or [`Error::UnknownRole`] if the certificate has no valid identity.
    pub fn load(paths: CredentialPaths<'_>, now: WallMillis) -> Result<Self, Error> {
        let read = |path: &Path| {
            fs::read_to_string(path).map_err(|source| Error::ReadFile {
                path: path.to_owned(),
                source,
            })
        };
        let ca = read(paths.ca)?;
        let certificate = read(paths.certificate)?;
        let key = read(paths.key)?;
        Self::validate(&ca, &certificate, &key, paths.display_names(), now)
    }

    /// Validates credentials that are given as PEM text.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Credentials::load`], except [`Error::ReadFile`].
    pub fn from_pem(
        ca: &str,
        certificate: &str,
        key: &str,
        now: WallMillis,
    ) -> Result<Self, Error> {
        let names = ["the CA certificate", "the certificate", "the private key"].map(str::to_owned);
        Self::validate(ca, certificate, key, names, now)
    }

    /// Checks that the credentials belong to a node.
    ///
    /// # Errors
    ///
    /// Returns [`Error::WrongRole`] for any other role.
    pub fn expect_node(self) -> Result<Self, Error> {
        match self.identity.role {
            Role::Node => Ok(self),
            found => Err(Error::WrongRole {
                purpose: "running a node",
                needed: "node",
                found,
            }),
        }
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Returns the process's certificate, followed by any intermediates. Signed receipts include
    /// this chain.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    pub fn trust(&self) -> &Arc<TrustStore> {
        &self.trust
    }

    /// Returns the earliest expiry in the process's own chain, followed by the expiry of each CA
    /// certificate.
    pub fn expiries(&self) -> Vec<(CertificateKind, Expiry)> {
        let own_expiry = Expiry::of_chain(&self.chain);
        let authorities = self
            .trust
            .expiries
            .iter()
            .map(|expiry| (CertificateKind::Authority, *expiry));
        own_expiry
            .map(|expiry| (CertificateKind::Own, expiry))
            .into_iter()
            .chain(authorities)
            .collect()
    }

    /// Returns the CA certificates as the PEM text from which they were loaded.
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// Returns the TLS private key in the form that [`crate::Signer`] needs.
    pub(crate) fn key_pair(&self) -> Result<EcdsaKeyPair, Error> {
        parse_key_pair(&self.key, "the private key")
    }

    /// Parses and validates the PEM texts. `source_names` identifies the CA, the certificate and
    /// the key in error messages.
    fn validate(
        ca: &str,
        certificate: &str,
        key: &str,
        source_names: [String; 3],
        now: WallMillis,
    ) -> Result<Self, Error> {
        let [ca_name, certificate_name, key_name] = source_names;
        let malformed = |source_name: &String, reason: String| Error::Malformed {
            what: source_name.clone(),
            reason,
        };
        let trust = TrustStore::parse(ca, &ca_name)?;
        let chain = CertificateDer::pem_slice_iter(certificate.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| malformed(&certificate_name, error.to_string()))?;
        let leaf = chain
            .first()
            .ok_or_else(|| malformed(&certificate_name, "no certificate found".to_owned()))?;
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
            .map_err(|error| malformed(&key_name, error.to_string()))?;
        let parsed_key = parse_key_pair(&key, &key_name)?;
        if extract_public_key(leaf)? != parsed_key.public_key().as_ref() {
            return Err(Error::KeyMismatch);
        }
        let identity = trust.verify(&chain, now)?;
        let roots = RootCertStore {
            roots: trust.anchors.clone(),
        };
        Ok(Self {
            chain,
            key,
            roots: Arc::new(roots),
            trust: Arc::new(trust),
            identity,
            ca_pem: ca.to_owned(),
        })
    }
}

impl fmt::Debug for Credentials {
    /// Omits the private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl CredentialPaths<'_> {
    fn display_names(self) -> [String; 3] {
        [self.ca, self.certificate, self.key].map(|path| path.display().to_string())
    }
}

/// Distinguishes a process's own certificate from the CA certificates that it trusts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateKind {
    /// The process's certificate or one of its intermediates.
    Own,
    /// A CA certificate of the cluster.
    Authority,
}

/// The maximum number of trusted CAs: the current CA and its predecessors.
const AUTHORITIES_MAX: usize = 8;

/// The CAs of one cluster. A certificate of that cluster is trusted if any of them signed it.
#[derive(Debug)]
pub struct TrustStore {
    pub(crate) cluster: ClusterId,
    anchors: Vec<TrustAnchor<'static>>,
    expiries: Vec<Expiry>,
}

impl TrustStore {
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Parses one or more CA certificates in PEM format. `source_name` identifies the input in
    /// error messages.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Malformed`] for invalid input, and [`Error::ClusterMismatch`] if the CAs
    /// belong to different clusters.
    pub fn parse(pem: &str, source_name: &str) -> Result<Self, Error> {
        let malformed = |reason: String| Error::Malformed {
            what: source_name.to_owned(),
            reason,
        };
        let certificates =
            CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
        let certificates = certificates.map_err(|error| malformed(error.to_string()))?;
        let first = certificates
            .first()
            .ok_or_else(|| malformed("no certificate found".to_owned()))?;
        if certificates.len() > AUTHORITIES_MAX {
            return Err(malformed(format!(
                "it contains {} CA certificates, which exceeds the limit of {AUTHORITIES_MAX}",
                certificates.len()
            )));
        }
        let mut trust = Self {
            cluster: identity::authority_cluster(first)?,
            anchors: Vec::new(),
            expiries: Vec::new(),
        };
        for der in &certificates {
            let found = identity::authority_cluster(der)?;
            if found != trust.cluster {
                return Err(Error::ClusterMismatch {
                    expected: trust.cluster,
                    found,
                });
            }
            let anchor = webpki::anchor_from_trusted_cert(der)
                .map_err(|error| malformed(error.to_string()))?;
            trust.anchors.push(anchor.to_owned());
            trust.expiries.push(Expiry::from_certificate(der)?);
        }
        Ok(trust)
    }

    /// Verifies a certificate chain, leaf first, at the time `at`, and returns the identity in the
    /// leaf.
    ///
    /// # Errors
    ///
    /// Fails if the chain is empty, has no valid identity in this cluster, is not valid at that
    /// time, or does not lead to a trusted CA.
    pub fn verify(&self, chain: &[CertificateDer<'_>], at: WallMillis) -> Result<Identity, Error> {
        let (leaf, intermediates) = chain.split_first().ok_or(Error::NoCertificate)?;
        // Check the identity first, because a cluster mismatch is a more helpful error than an
        // unknown issuer.
        let identity = self.identify(leaf, intermediates, at)?;
        let to_error = |error: webpki::Error| match error {
            webpki::Error::CertExpired { .. } => Error::NotValidNow {
                problem: "expired",
                at: Date(at),
            },
            webpki::Error::CertNotValidYet { .. } => Error::NotValidNow {
                problem: "is not yet valid",
                at: Date(at),
            },
            other => Error::Untrusted {
                reason: other.to_string(),
            },
        };
        let time = UnixTime::since_unix_epoch(std::time::Duration::from_secs(at.0 / 1000));
        EndEntityCert::try_from(leaf)
            .and_then(|end_entity| {
                end_entity
                    .verify_for_usage(
                        webpki::ALL_VERIFICATION_ALGS,
                        &self.anchors,
                        intermediates,
                        time,
                        // Every role acts as a TLS client, whereas only nodes act as servers, so
                        // client authentication is the usage that all certificates have.
                        KeyUsage::client_auth(),
                        None,
                        None,
                    )
                    .map(|_path| ())
            })
            .map_err(to_error)?;
        Ok(identity)
    }

    /// Returns the identity in `leaf`, if it belongs to this cluster and `intermediates` may certify
    /// it. The caller must verify the path.
    pub(crate) fn identify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        at: WallMillis,
    ) -> Result<Identity, Error> {
        let identity = Identity::from_certificate(leaf)?.expect_cluster(self.cluster)?;
        if !endorsement::is_required(identity.role) || !has_host_authority(intermediates) {
            return Ok(identity);
        }
        let chain = [std::slice::from_ref(leaf), intermediates].concat();
        let endorsed =
            self.verify_endorsement(&endorsement::of_chain(&chain).unwrap_or_default(), at);
        if endorsed.ok() != Some((identity.clone(), extract_public_key(leaf)?)) {
            return Err(Error::Untrusted {
                reason: format!("no operator has endorsed the key of {identity}"),
            });
        }
        Ok(identity)
    }

    /// Returns the identity and the public key that `endorsement` proves. It stays valid after the
    /// certificate of its first operator has expired.
    ///
    /// # Errors
    ///
    /// Fails if a signature is invalid, or if no trusted CA has certified the first operator.
    pub fn verify_endorsement(
        &self,
        endorsement: &v1::Endorsement,
        at: WallMillis,
    ) -> Result<(Identity, Vec<u8>), Error> {
        let anchor = endorsement::to_chain(&endorsement.anchor);
        let expiry = Expiry::of_chain(&anchor).filter(|_| !has_host_authority(&anchor));
        let last_valid_at = expiry.ok_or(Error::NoCertificate)?.at.min(at);
        endorsement::follow_links(endorsement, self.verify(&anchor, last_valid_at)?)
    }
}

fn parse_key_pair(key: &PrivateKeyDer<'_>, source_name: &str) -> Result<EcdsaKeyPair, Error> {
    EcdsaKeyPair::from_private_key_der(&ECDSA_P256_SHA256_ASN1_SIGNING, key.secret_der())
        .or_else(|_| EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, key.secret_der()))
        .map_err(|error| Error::Malformed {
            what: source_name.to_owned(),
            reason: format!("an ECDSA P-256 key is required ({error})"),
        })
}
