//! Implements the coordinator's [`ReceiptSigner`] with the private key of a certificate.

use std::sync::Arc;

use pacsvault_coordinator::ReceiptSigner;
use pacsvault_model::shard::ShardId;
use pacsvault_security::{Credentials, Error, Signer};
use parking_lot::RwLock;

/// Signs receipts with the key of this process's certificate. The key can be replaced at run time.
pub struct CertificateSigner(RwLock<Arc<Signer>>);

impl CertificateSigner {
    /// Creates a signer that uses the key of `credentials`.
    ///
    /// # Errors
    ///
    /// Fails if the credentials cannot be used to sign receipts.
    pub fn new(credentials: &Credentials) -> Result<Self, Error> {
        Ok(Self(RwLock::new(Arc::new(Signer::new(credentials)?))))
    }

    /// Uses the key of `credentials` for all future signatures.
    ///
    /// # Errors
    ///
    /// Fails like [`CertificateSigner::new`]. The previous key then remains in use.
    pub fn reload(&self, credentials: &Credentials) -> Result<(), Error> {
        let next = Arc::new(Signer::new(credentials)?);
        *self.0.write() = next;
        Ok(())
    }

    /// Returns the current signer.
    pub fn signer(&self) -> Arc<Signer> {
        self.0.read().clone()
    }
}

impl ReceiptSigner for CertificateSigner {
    fn name(&self) -> String {
        self.signer().identity().name.clone()
    }

    fn sign(&self, payload: &[u8]) -> Result<Vec<u8>, String> {
        Ok(self.signer().sign_receipt(payload.to_vec()).encode())
    }

    fn sign_relay_permit(&self, shard: ShardId) -> Vec<u8> {
        self.signer().sign_relay_permit(shard)
    }
}
