//! Signed receipts: evidence of an acknowledged write that can be verified with only the cluster's
//! CA certificate.
//!
//! # Format
//!
//! A `*.receipt` file is one protobuf message:
//!
//! | Tag | Field | Type | Contents |
//! |---|---|---|---|
//! | 1 | `format` | `uint32` | The format version, currently 1 |
//! | 2 | `payload` | `bytes` | The encoded receipt |
//! | 3 | `signature` | `bytes` | An ASN.1 ECDSA signature |
//! | 4 | `chain` | `repeated bytes` | DER certificates, the signer's first |
//!
//! The signature is ECDSA P-256 with SHA-256 over `"pacsvault receipt v1\0"` followed by the
//! payload. The same key also signs TLS handshakes, and the prefix ensures that neither kind of
//! signature is valid as the other.
//!
//! # Invariants
//!
//! A receipt verifies only if a node or gateway of the expected cluster signed exactly these bytes.
//! The signer's name must match the coordinator in the receipt, and its certificate must have been
//! valid at the time in the receipt.

use std::sync::Arc;

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_ASN1, EcdsaKeyPair, UnparsedPublicKey},
};
use pacsvault_model::ids::{ClusterId, WallMillis};
use prost::Message;
use rustls_pki_types::CertificateDer;

use crate::{Credentials, Error, Identity, credentials::TrustStore, identity::extract_public_key};

/// The format version of receipt files.
pub const FORMAT_VERSION: u32 = 1;
/// The maximum length of a certificate chain. The built-in CA issues chains of one certificate, but
/// an external CA may add intermediates.
pub const CHAIN_MAX: usize = 8;

const DOMAIN_PREFIX: &[u8] = b"pacsvault receipt v1\0";

/// Signs receipts with the key of this process's certificate.
pub struct Signer {
    key: EcdsaKeyPair,
    identity: Identity,
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) trust: Arc<TrustStore>,
}

impl Signer {
    /// Creates a signer that uses the private key of `credentials`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::WrongRole`] unless the credentials belong to a node or gateway, and
    /// [`Error::Malformed`] if the key is unusable.
    pub fn new(credentials: &Credentials) -> Result<Self, Error> {
        check_signer_role(credentials.identity())?;
        Self::for_any_role(credentials)
    }

    /// Creates a signer for a statement whose verification accepts other roles.
    pub(crate) fn for_any_role(credentials: &Credentials) -> Result<Self, Error> {
        let identity = credentials.identity().clone();
        Ok(Self {
            key: credentials.key_pair()?,
            identity,
            chain: credentials.chain().to_vec(),
            trust: credentials.trust().clone(),
        })
    }

    /// Returns the signer's identity. Its name must be used as
    /// [`pacsvault_model::receipt::Receipt::coordinator`].
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the signature of an encoded receipt.
    pub fn sign(&self, payload: &[u8]) -> Vec<u8> {
        self.sign_prefixed(&with_domain_prefix(payload))
    }

    /// Signs `message`, which must already start with a domain separation prefix.
    pub(crate) fn sign_prefixed(&self, message: &[u8]) -> Vec<u8> {
        let signature = self.key.sign(&SystemRandom::new(), message);
        signature
            .expect("signing with a checked key fails only without memory or randomness")
            .as_ref()
            .to_vec()
    }

    /// Signs an encoded receipt and attaches the certificate chain.
    pub fn sign_receipt(&self, payload: Vec<u8>) -> SignedReceipt {
        let chain = self
            .chain
            .iter()
            .map(|certificate| certificate.to_vec())
            .collect();
        SignedReceipt {
            signature: self.sign(&payload),
            payload,
            chain,
        }
    }
}

/// An encoded receipt with its signature and certificate chain. It must not be trusted until
/// [`verify_receipt`] succeeds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedReceipt {
    /// The encoded receipt.
    pub payload: Vec<u8>,
    /// The signature that [`Signer::sign`] returned for `payload`.
    pub signature: Vec<u8>,
    /// The DER certificates, starting with the signer's.
    pub chain: Vec<Vec<u8>>,
}

/// The protobuf message in a `*.receipt` file. See the module documentation.
#[derive(Clone, PartialEq, Message)]
struct Wire {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(bytes = "vec", tag = "2")]
    payload: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    signature: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "4")]
    chain: Vec<Vec<u8>>,
}

impl SignedReceipt {
    /// Encodes the receipt in the `*.receipt` file format.
    pub fn encode(&self) -> Vec<u8> {
        let Self {
            payload,
            signature,
            chain,
        } = self.clone();
        Wire {
            format: FORMAT_VERSION,
            payload,
            signature,
            chain,
        }
        .encode_to_vec()
    }

    /// Decodes a `*.receipt` file without verifying it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Malformed`] for invalid input, and [`Error::UnknownFormat`] for an
    /// unsupported format version.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let malformed = |reason: String| Error::Malformed {
            what: "the signed receipt".to_owned(),
            reason,
        };
        let wire = Wire::decode(bytes).map_err(|error| malformed(error.to_string()))?;
        match wire.format {
            FORMAT_VERSION => {}
            0 => {
                return Err(malformed(
                    "it has no format number and may not be a receipt".to_owned(),
                ));
            }
            found => {
                return Err(Error::UnknownFormat {
                    found,
                    known: FORMAT_VERSION,
                });
            }
        }
        if wire.payload.is_empty() || wire.signature.is_empty() {
            return Err(malformed("the payload or signature is missing".to_owned()));
        }
        if wire.chain.is_empty() || wire.chain.len() > CHAIN_MAX {
            return Err(malformed(format!(
                "it contains {} certificates, expected 1 to {CHAIN_MAX}",
                wire.chain.len()
            )));
        }
        Ok(Self {
            payload: wire.payload,
            signature: wire.signature,
            chain: wire.chain,
        })
    }
}

/// The fields of a receipt that are checked against the signer's certificate.
///
/// Take the values from the decoded payload. If the caller knows which cluster it trusts, it should
/// use that ID for `cluster` instead.
#[derive(Debug, Clone, Copy)]
pub struct ReceiptClaim<'a> {
    /// The cluster that acknowledged the write.
    pub cluster: ClusterId,
    /// The name of the signer.
    pub coordinator: &'a str,
    /// The signing time.
    pub time: WallMillis,
}

/// Verifies a signed receipt offline and returns the signer's identity.
///
/// The chain is verified at the time in the receipt, not at the current time, because receipts must
/// remain valid for decades after the certificate has expired. An attacker who steals a key could
/// therefore backdate a forged receipt into the certificate's validity period. Such a forgery can
/// be detected in the cluster's log, which has the term and index of every genuine receipt.
///
/// # Errors
///
/// Returns [`Error::BadSignature`], [`Error::ClusterMismatch`], [`Error::WrongRole`],
/// [`Error::WrongName`], [`Error::NotValidNow`], [`Error::Untrusted`], or an error from parsing the
/// certificates. After any error, no part of the receipt can be trusted.
pub fn verify_receipt(
    signed: &SignedReceipt,
    ca_pem: &str,
    claim: ReceiptClaim<'_>,
) -> Result<Identity, Error> {
    let trust = TrustStore::parse(ca_pem, "the CA certificate")?;
    if trust.cluster != claim.cluster {
        return Err(Error::ClusterMismatch {
            expected: trust.cluster,
            found: claim.cluster,
        });
    }
    let chain: Vec<CertificateDer<'_>> = signed
        .chain
        .iter()
        .map(|der| CertificateDer::from(der.as_slice()))
        .collect();
    let identity = trust.verify(&chain, claim.time)?;
    check_signer_role(&identity)?;
    if identity.name != claim.coordinator {
        return Err(Error::WrongName {
            expected: claim.coordinator.to_owned(),
            found: identity.name,
        });
    }
    let leaf = signed.chain.first().ok_or(Error::NoCertificate)?;
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, extract_public_key(leaf)?)
        .verify(&with_domain_prefix(&signed.payload), &signed.signature)
        .map_err(|_| Error::BadSignature)?;
    Ok(identity)
}

fn check_signer_role(identity: &Identity) -> Result<(), Error> {
    if identity.role.may_sign_receipts() {
        return Ok(());
    }
    Err(Error::WrongRole {
        purpose: "signing receipts",
        needed: "node or gateway",
        found: identity.role,
    })
}

fn with_domain_prefix(payload: &[u8]) -> Vec<u8> {
    [DOMAIN_PREFIX, payload].concat()
}
