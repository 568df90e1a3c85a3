//! What an operator is told about certificates that end.
//!
//! **Invariants.** Everybody who uses a certificate says so from [`crate::Expiry::told_from`] on, and until it is replaced.

use pacsvault_model::ids::WallMillis;
use pacsvault_ports::peer::{ErrorCode, Warning};

use crate::{Credentials, Role, Whose};

/// A warning for each certificate of this process that has ended or ends soon.
pub fn warnings(credentials: &Credentials, now: WallMillis) -> Vec<Warning> {
    let told = credentials.ends().into_iter().filter(|(_, end)| end.is_told(now));
    told.map(|(whose, end)| warning(credentials, whose, end.at, now)).collect()
}

/// True when nobody trusts the certificate of this process any more.
pub fn ended(credentials: &Credentials, now: WallMillis) -> bool {
    credentials.ends().iter().any(|(whose, end)| *whose == Whose::Own && end.at < now)
}

fn warning(credentials: &Credentials, whose: Whose, end: WallMillis, now: WallMillis) -> Warning {
    let identity = credentials.identity();
    let (what, action) = match (whose, identity.role) {
        (Whose::Own, Role::Node) => (
            format!("the certificate of {identity}"),
            "renew it with `pacsvault pki renew`, replace the old files, and reload the node (`systemctl reload \
             pacsvault-node` or SIGHUP)",
        ),
        (Whose::Own, _) => {
            (format!("the certificate of {identity}"), "renew it with `pacsvault pki renew` and replace the old files")
        }
        (Whose::Authority, _) => (
            "a cluster CA certificate".to_owned(),
            "rotate the CA with `pacsvault pki rotate-ca`, or remove this certificate from ca.pem if the rotation is \
             complete; see docs/operations/certificates.md",
        ),
    };
    if end >= now {
        return Warning::new(
            ErrorCode::CertificateExpiring,
            format!("{what} expires in {}", span(end.0 - now.0)),
            action,
        );
    }
    let effect = match whose {
        Whose::Own => "peers reject it",
        Whose::Authority => "pacsvault still accepts the certificates that it signed, but other software does not",
    };
    // A code of its own: the log tells it anew, and an alert can tell an outage from a task.
    Warning::new(ErrorCode::CertificateExpired, format!("{what} expired {} ago; {effect}", span(now.0 - end.0)), action)
}

/// A length of time in its largest unit.
fn span(millis: u64) -> String {
    let minutes = millis / 60_000;
    match minutes {
        0..120 => format!("{minutes} min"),
        120..2_880 => format!("{} h", minutes / 60),
        _ => format!("{} days", minutes / 1_440),
    }
}
