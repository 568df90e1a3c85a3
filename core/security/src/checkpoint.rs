//! Signed checkpoints of the audit log.
//!
//! A checkpoint is a node's signed statement of the number of records in the log and their Merkle
//! root. `docs/reference/audit-format.md` specifies the format.
//!
//! # Invariants
//!
//! A checkpoint verifies only if a node of the cluster signed it with a certificate that was valid
//! at the time stated in the checkpoint.

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use base64::{Engine, engine::general_purpose::STANDARD};
use pacsvault_model::ids::{Digest, WallMillis};
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use crate::{Error, Role, Signer, TrustStore, identity::extract_public_key};

/// A checkpoint of the audit log, with its signature and the signer's certificate chain.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Checkpoint {
    /// The ID of the cluster that owns the log.
    pub cluster: String,
    /// The number of records that the checkpoint covers.
    pub size: u64,
    /// The Merkle Tree Hash of those records, in hexadecimal.
    pub root: String,
    /// The signing time, in milliseconds since the Unix epoch.
    pub time_millis: u64,
    signature: String,
    chain: Vec<String>,
}

impl Checkpoint {
    /// Signs a checkpoint and returns it as one line of JSON.
    pub fn sign(signer: &Signer, size: u64, root: Digest, now: WallMillis) -> String {
        let cluster = signer.identity().cluster.to_string();
        let root = root.to_string();
        let chain = signer
            .chain
            .iter()
            .map(|der| STANDARD.encode(der))
            .collect();
        let mut checkpoint = Self {
            cluster,
            size,
            root,
            time_millis: now.0,
            signature: String::new(),
            chain,
        };
        checkpoint.signature =
            STANDARD.encode(signer.sign_prefixed(checkpoint.signed_text().as_bytes()));
        serde_json::to_string(&checkpoint).expect("strings and numbers always serialize")
    }

    /// Parses the output of [`Checkpoint::sign`] and verifies it offline against the CA
    /// certificates in `ca_pem`.
    ///
    /// # Errors
    ///
    /// Fails if the line is malformed, the signer is not a trusted node of the stated cluster, or
    /// the signature is invalid.
    pub fn verify(line: &str, ca_pem: &str) -> Result<Self, Error> {
        let malformed = |reason: String| Error::Malformed {
            what: "the audit checkpoint".to_owned(),
            reason,
        };
        let decode_base64 = |text: &String| {
            STANDARD
                .decode(text)
                .map_err(|error| malformed(error.to_string()))
        };
        let checkpoint: Self =
            serde_json::from_str(line).map_err(|error| malformed(error.to_string()))?;
        let chain = checkpoint
            .chain
            .iter()
            .map(|text| decode_base64(text).map(CertificateDer::from))
            .collect::<Result<Vec<_>, _>>()?;
        let public_key = extract_public_key(chain.first().ok_or(Error::NoCertificate)?)?;
        let signer = TrustStore::parse(ca_pem, "the CA certificate")?
            .verify(&chain, WallMillis(checkpoint.time_millis))?;
        if signer.role != Role::Node {
            return Err(Error::WrongRole {
                purpose: "signing audit checkpoints",
                needed: "node",
                found: signer.role,
            });
        }
        let verification = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, public_key).verify(
            checkpoint.signed_text().as_bytes(),
            &decode_base64(&checkpoint.signature)?,
        );
        let is_valid = verification.is_ok() && signer.cluster.to_string() == checkpoint.cluster;
        if is_valid {
            Ok(checkpoint)
        } else {
            Err(malformed(
                "the signature does not match its contents".to_owned(),
            ))
        }
    }

    fn signed_text(&self) -> String {
        format!(
            "pacsvault audit checkpoint v1\n{}\n{}\n{}\n{}\n",
            self.cluster, self.size, self.root, self.time_millis
        )
    }
}
