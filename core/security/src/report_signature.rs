//! The signature of a migration report. `docs/reference/migration-report.md` specifies the format.
//!
//! # Invariants
//!
//! A signature verifies only if a gateway or an operator of the cluster made it with a certificate
//! that was valid at the time stated in the signature.

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use base64::{Engine, engine::general_purpose::STANDARD};
use pacsvault_model::ids::WallMillis;
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};

use crate::{
    Credentials, Error, Identity, Role, Signer, TrustStore, identity::extract_public_key,
    signature::CHAIN_MAX,
};

/// The digests of the two files of a report, in lowercase hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReportDigests {
    pub json_sha256: String,
    pub html_sha256: String,
}

/// The content of a signature file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReportSignature {
    digests: ReportDigests,
    time_millis: u64,
    signature: String,
    chain: Vec<String>,
}

impl ReportSignature {
    /// Signs `digests`, and returns the signature file.
    ///
    /// # Errors
    ///
    /// Fails if the private key is unusable.
    pub fn sign(
        credentials: &Credentials,
        digests: ReportDigests,
        now: WallMillis,
    ) -> Result<String, Error> {
        let signer = Signer::for_any_role(credentials)?;
        let signature = signer.sign_prefixed(signed_text(&digests, now).as_bytes());
        let file = Self {
            digests,
            time_millis: now.0,
            signature: STANDARD.encode(signature),
            chain: signer
                .chain
                .iter()
                .map(|der| STANDARD.encode(der))
                .collect(),
        };
        Ok(serde_json::to_string_pretty(&file).expect("strings and numbers always serialize"))
    }

    /// Verifies a signature file against the CA certificates in `ca_pem`. Returns the signer and
    /// the digests, which the caller must compare with the files.
    ///
    /// # Errors
    ///
    /// Fails if the file is malformed, the signer is not trusted, or the signature is invalid.
    pub fn verify(file: &[u8], ca_pem: &str) -> Result<(ReportDigests, Identity), Error> {
        let file: Self = serde_json::from_slice(file).map_err(malformed)?;
        if file.chain.len() > CHAIN_MAX {
            return Err(malformed("it has too many certificates"));
        }
        let mut chain = Vec::new();
        for text in &file.chain {
            chain.push(CertificateDer::from(
                STANDARD.decode(text).map_err(malformed)?,
            ));
        }
        let time = WallMillis(file.time_millis);
        let signer = TrustStore::parse(ca_pem, "the CA certificate")?.verify(&chain, time)?;
        check_signer(&signer)?;
        let public_key = extract_public_key(chain.first().ok_or(Error::NoCertificate)?)?;
        let signature = STANDARD.decode(&file.signature).map_err(malformed)?;
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, public_key)
            .verify(signed_text(&file.digests, time).as_bytes(), &signature)
            .map_err(|_| malformed("the signature does not match its contents"))?;
        Ok((file.digests, signer))
    }
}

/// Checks that a signature by `identity` would be accepted.
///
/// # Errors
///
/// Returns [`Error::WrongRole`] unless the identity is a gateway or an operator.
pub fn check_signer(identity: &Identity) -> Result<(), Error> {
    if matches!(identity.role, Role::Gateway | Role::Operator) {
        return Ok(());
    }
    Err(Error::WrongRole {
        purpose: "signing a migration report",
        needed: "gateway or operator",
        found: identity.role,
    })
}

fn signed_text(digests: &ReportDigests, time: WallMillis) -> String {
    format!(
        "pacsvault migration report v1\n{}\n{}\n{}\n",
        digests.json_sha256, digests.html_sha256, time.0
    )
}

fn malformed(reason: impl ToString) -> Error {
    Error::Malformed {
        what: "the signature file".to_owned(),
        reason: reason.to_string(),
    }
}
