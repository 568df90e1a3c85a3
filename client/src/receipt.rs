//! Offline verification of receipts.
//!
//! A receipt is a signed statement that the cluster has durably stored one version of an object.
//! [`verify`] needs only the receipt and the cluster's CA certificate.

use pacsvault_model::receipt::Receipt;
use pacsvault_security::{Identity, SignedReceipt, signature::ReceiptClaim, verify_receipt};

/// The reason that a receipt is not valid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The data is not a signed receipt, or its signature or certificate is not trusted.
    #[error(transparent)]
    Trust(#[from] pacsvault_security::Error),
    /// The signed payload cannot be decoded as a receipt.
    #[error("cannot decode the receipt payload: {0}")]
    Payload(String),
}

/// Decodes a signed receipt **without checking its signature**. Use [`verify`] before relying on
/// the contents.
///
/// # Errors
/// Fails if `file` is not a well-formed signed receipt.
pub fn decode_unverified(file: &[u8]) -> Result<(SignedReceipt, Receipt), Error> {
    let signed = SignedReceipt::decode(file)?;
    let receipt =
        Receipt::decode(&signed.payload).map_err(|error| Error::Payload(error.to_string()))?;
    Ok((signed, receipt))
}

/// Verifies a signed receipt against a CA certificate in PEM format, and returns the receipt and
/// its signer.
///
/// Success means that a node or gateway of the cluster signed the receipt with a certificate that
/// was valid at the time stated in it. It does not show that the object is still stored. The caller
/// should also compare the receipt's key and digest with the expected values.
///
/// # Errors
/// Fails if the receipt is malformed or its signature is not trusted.
pub fn verify(file: &[u8], ca_pem: &str) -> Result<(Receipt, Identity), Error> {
    let (signed, receipt) = decode_unverified(file)?;
    let claim = ReceiptClaim {
        cluster: receipt.cluster,
        coordinator: &receipt.coordinator,
        time: receipt.signed_at(),
    };
    let identity = verify_receipt(&signed, ca_pem, claim)?;
    Ok((receipt, identity))
}
