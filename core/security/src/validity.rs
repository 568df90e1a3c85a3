//! The expiry time of a certificate, and the time from which processes warn about it.

use std::time::Duration;

use pacsvault_model::ids::WallMillis;
use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::Error;

/// Warnings start at most this long before a certificate expires.
const WARNING_PERIOD_MAX: Duration = Duration::from_secs(30 * 86_400);

/// The expiry time of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    /// The last moment at which the certificate is valid.
    pub at: WallMillis,
    /// The time at which warnings start: 30 days before expiry or when a third of the validity
    /// period remains, whichever is later. A short-lived certificate that is renewed automatically
    /// therefore causes a warning only if its renewal fails.
    pub warn_from: WallMillis,
    /// The time from which an enrolled host renews the certificate. It precedes `warn_from`.
    pub renew_from: WallMillis,
}

impl Expiry {
    /// Returns the earliest expiry in a certificate chain, or `None` if no certificate can be
    /// parsed.
    pub fn of_chain(chain: &[CertificateDer<'_>]) -> Option<Self> {
        chain
            .iter()
            .filter_map(|certificate| Self::from_certificate(certificate).ok())
            .min()
    }

    /// Reads the expiry time from a DER certificate.
    pub(crate) fn from_certificate(der: &[u8]) -> Result<Self, Error> {
        let malformed = |reason: String| Error::Malformed {
            what: "the certificate".to_owned(),
            reason,
        };
        let (_, certificate) =
            X509Certificate::from_der(der).map_err(|error| malformed(error.to_string()))?;
        let seconds =
            |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or_default();
        let not_before_s = seconds(certificate.validity().not_before);
        let not_after_s = seconds(certificate.validity().not_after);
        let warning_period_s = WARNING_PERIOD_MAX
            .as_secs()
            .min(not_after_s.saturating_sub(not_before_s) / 3);
        let millis = |seconds: u64| WallMillis(seconds.saturating_mul(1000));
        Ok(Self {
            at: millis(not_after_s),
            renew_from: millis(not_after_s - not_after_s.saturating_sub(not_before_s) * 2 / 5),
            warn_from: millis(not_after_s - warning_period_s),
        })
    }

    /// Returns whether the certificate is due for renewal or has expired.
    pub fn needs_renewal(self, now: WallMillis) -> bool {
        now >= self.warn_from
    }
}
