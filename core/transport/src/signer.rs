//! The coordinator's port for signing receipts, with the key of a certificate.

use std::sync::{Arc, PoisonError, RwLock};

use pacsvault_coordinator::ReceiptSigner;
use pacsvault_security::{Credentials, Error, Signer};

/// Signs with the key of this process's certificate, and with that of the next one when it is replaced.
pub struct CertificateSigner(RwLock<Arc<Signer>>);

impl CertificateSigner {
    /// Signs with the key of `credentials`.
    ///
    /// # Errors
    /// They may not sign receipts.
    pub fn new(credentials: &Credentials) -> Result<Self, Error> {
        Ok(Self(RwLock::new(Arc::new(Signer::new(credentials)?))))
    }

    /// Signs with another key from now on.
    ///
    /// # Errors
    /// As [`CertificateSigner::new`]; the old one stays in use.
    pub fn reload(&self, credentials: &Credentials) -> Result<(), Error> {
        let next = Arc::new(Signer::new(credentials)?);
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = next;
        Ok(())
    }

    /// The signer of now.
    pub fn signer(&self) -> Arc<Signer> {
        self.0.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl ReceiptSigner for CertificateSigner {
    fn name(&self) -> String {
        self.signer().identity().name.clone()
    }

    fn sign(&self, payload: &[u8]) -> Result<Vec<u8>, String> {
        Ok(self.signer().seal(payload.to_vec()).encode())
    }
}
