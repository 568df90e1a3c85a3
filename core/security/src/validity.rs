//! The expiry time of a certificate, and the time from which processes warn about it.

use std::time::Duration;

use pacsvault_model::ids::WallMillis;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::Error;

/// How long before its end a certificate is to be renewed, at most.
const TOLD_BEFORE: Duration = Duration::from_secs(30 * 86_400);

/// The end of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    /// The last moment of its validity.
    pub at: WallMillis,
    /// From when on its end is told: 30 days before, or when a third of its validity is left. So one that is renewed every
    /// few weeks is told of only when that fails.
    pub told_from: WallMillis,
}

impl Expiry {
    /// The end of the certificate `der`.
    pub(crate) fn of(der: &[u8]) -> Result<Self, Error> {
        let malformed = |reason: String| Error::Malformed { what: "the certificate".to_owned(), reason };
        let (_, certificate) = X509Certificate::from_der(der).map_err(|error| malformed(error.to_string()))?;
        let seconds = |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or_default();
        let (start, end) = (seconds(certificate.validity().not_before), seconds(certificate.validity().not_after));
        let told_before = TOLD_BEFORE.as_secs().min(end.saturating_sub(start) / 3);
        let millis = |seconds: u64| WallMillis(seconds.saturating_mul(1000));
        Ok(Self { at: millis(end), told_from: millis(end - told_before) })
    }

    /// True when it is to be renewed, and when it has ended.
    pub fn is_told(self, now: WallMillis) -> bool {
        now >= self.told_from
    }
}
