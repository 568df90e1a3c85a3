//! Operator warnings about expiring and expired certificates.
//!
//! # Invariants
//!
//! Every process that uses a certificate warns about it from [`crate::Expiry::warn_from`] until the
//! certificate is replaced.

use pacsvault_model::ids::WallMillis;
use pacsvault_ports::peer::{ErrorCode, Warning};

use crate::{CertificateKind, Credentials};

/// Returns a warning for each certificate of this process that has expired or will expire soon.
pub fn warnings(credentials: &Credentials, now: WallMillis) -> Vec<Warning> {
    let expiring = credentials
        .expiries()
        .into_iter()
        .filter(|(_, expiry)| expiry.needs_renewal(now));
    expiring
        .map(|(kind, expiry)| warning(credentials, kind, expiry.at, now))
        .collect()
}

/// Returns whether the process's own certificate has expired, in which case peers reject it.
pub fn is_expired(credentials: &Credentials, now: WallMillis) -> bool {
    credentials
        .expiries()
        .iter()
        .any(|(kind, expiry)| *kind == CertificateKind::Own && expiry.at < now)
}

fn warning(
    credentials: &Credentials,
    kind: CertificateKind,
    expires_at: WallMillis,
    now: WallMillis,
) -> Warning {
    let identity = credentials.identity();
    let (subject, action) = match kind {
        CertificateKind::Own => (
            format!("the certificate of {identity}"),
            "see docs/runbooks/renew-certificates.md",
        ),
        CertificateKind::Authority => (
            "a cluster CA certificate".to_owned(),
            "rotate the CA with `pacsvault security pki rotate-ca`, or remove this certificate from ca.pem \
             if the rotation is complete; see docs/operations/certificates.md",
        ),
    };
    if expires_at >= now {
        return Warning::new(
            ErrorCode::CertificateExpiring,
            format!(
                "{subject} expires in {}",
                format_duration(expires_at.0 - now.0)
            ),
            action,
        );
    }
    let effect = match kind {
        CertificateKind::Own => "peers reject it",
        CertificateKind::Authority => {
            "pacsvault still accepts the certificates that it signed, but other software does not"
        }
    };
    // An expired certificate has a different error code from an expiring one. This makes the log
    // report the expiry as a new warning, and lets alerts distinguish an outage from a pending
    // renewal.
    Warning::new(
        ErrorCode::CertificateExpired,
        format!(
            "{subject} expired {} ago; {effect}",
            format_duration(now.0 - expires_at.0)
        ),
        action,
    )
}

/// Formats a duration in minutes, hours or days.
fn format_duration(millis: u64) -> String {
    let minutes = millis / 60_000;
    match minutes {
        0..120 => format!("{minutes} min"),
        120..2_880 => format!("{} h", minutes / 60),
        _ => format!("{} days", minutes / 1_440),
    }
}
