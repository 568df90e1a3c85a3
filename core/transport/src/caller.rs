//! The authenticated peer of a connection to the server.

use std::sync::Arc;

use pacsvault_model::ids::{ClusterId, Digest, WallMillis};
use pacsvault_ports::peer::{Class, ErrorCode, Method, RequestError, Service};
use pacsvault_security::{Error, Expiry, Identity, identity::key_digest, peer_identity};
use rustls::pki_types::{CertificateDer, UnixTime};

/// The properties of a verified client certificate.
pub struct Caller {
    pub identity: Arc<Identity>,
    /// The digest of the public key. Limits apply to the key and not to the identity, because a
    /// replacement can take the name of a removed node.
    pub key: Digest,
    expires_at: WallMillis,
}

impl Caller {
    /// Reads a chain that the TLS handshake has verified.
    pub fn from_chain(chain: &[CertificateDer<'_>], cluster: ClusterId) -> Result<Self, Error> {
        Ok(Self {
            identity: Arc::new(peer_identity(chain, cluster)?),
            key: key_digest(chain)?,
            expires_at: Expiry::of_chain(chain).ok_or(Error::NoCertificate)?.at,
        })
    }

    /// Fails if the certificate has expired since the handshake. The error has the same class and
    /// code as that of a handshake with an expired certificate.
    pub fn check_expiry(&self) -> Result<(), RequestError> {
        if certificate_time() <= self.expires_at {
            return Ok(());
        }
        let text = format!(
            "the request was not processed because the certificate of {} has expired; see \
             docs/runbooks/renew-certificates.md",
            self.identity
        );
        Err(RequestError::new(
            Class::Retry,
            ErrorCode::UntrustedCertificate,
            text,
        ))
    }

    pub fn is_revoked(&self, service: &dyn Service) -> bool {
        self.identity
            .principal()
            .is_some_and(|principal| service.is_revoked(&principal, self.key))
    }

    /// Fails if the key is revoked, unless `service` still accepts `method` from it.
    pub fn check_revocation(
        &self,
        service: &dyn Service,
        method: Option<Method>,
    ) -> Result<(), RequestError> {
        match self.identity.principal() {
            Some(principal) if service.is_revoked(&principal, self.key) => {
                service.admit_revoked(&principal, self.key, method)
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Returns the current time as a TLS handshake reads it, in whole seconds.
pub fn certificate_time() -> WallMillis {
    WallMillis(UnixTime::now().as_secs() * 1000)
}
