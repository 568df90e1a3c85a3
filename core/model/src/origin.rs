//! The origin of a command: the caller and the request. The Raft log stores the origin of every
//! command.
//!
//! # Invariants
//!
//! - A [`Principal`] comes from the certificate of a connection, or from a node that forwards a
//!   request.
//! - A [`RequestId`] is used only for correlation and never affects a decision. Its restricted
//!   alphabet prevents log injection by the client that chooses it.

use std::{fmt, str::FromStr, sync::Arc};

use crate::ids::{Error, NodeName};

mod source;

pub use source::{Endpoint, Fingerprint, InvalidEndpoint, RELAYS_MAX, Source};

/// The maximum length of a request ID in bytes. It is sufficient for a UUID, or for a W3C trace ID
/// with its span ID.
pub const REQUEST_ID_BYTES_MAX: usize = 64;
/// The maximum length in bytes of the name of the user or system on whose behalf a principal acts.
pub const ON_BEHALF_OF_BYTES_MAX: usize = 255;
/// The prefix of subjects that identify users.
pub const USER_PREFIX: &str = "user/";

/// Returns whether [`Origin::on_behalf_of`] can name `subject` only after its token has been verified.
pub fn is_person(subject: &str) -> bool {
    subject.starts_with(USER_PREFIX) || subject.starts_with("operator/")
}

/// The identity that a client certificate authenticates.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Principal {
    /// A node of this cluster.
    Node(NodeName),
    /// A trusted writer that may coordinate and commit writes.
    Gateway(String),
    /// A person or tool that administers the cluster.
    Operator(String),
    /// A person or tool that reads the audit log.
    Auditor(String),
    /// A backup job, which copies content out of the cluster and reports the result.
    Backup(String),
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(name) => write!(f, "node/{name}"),
            Self::Gateway(name) => write!(f, "gateway/{name}"),
            Self::Operator(name) => write!(f, "operator/{name}"),
            Self::Auditor(name) => write!(f, "auditor/{name}"),
            Self::Backup(name) => write!(f, "backup/{name}"),
        }
    }
}

impl FromStr for Principal {
    type Err = Error;
    /// Parses text of the form `role/name`.
    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid_principal = || Error::Principal {
            text: text.chars().take(80).collect(),
        };
        let (role, name) = text.split_once('/').ok_or_else(invalid_principal)?;
        let name: NodeName = name.parse()?;
        match role {
            "node" => Ok(Self::Node(name)),
            "gateway" => Ok(Self::Gateway(name.to_string())),
            "operator" => Ok(Self::Operator(name.to_string())),
            "auditor" => Ok(Self::Auditor(name.to_string())),
            "backup" => Ok(Self::Backup(name.to_string())),
            _ => Err(invalid_principal()),
        }
    }
}

/// Identifies one request in the logs of all processes that handle it.
///
/// Invariant: an ID consists of 1 to [`REQUEST_ID_BYTES_MAX`] ASCII letters, digits, `-`, `_` or
/// `.`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestId(Arc<str>);

impl RequestId {
    /// The placeholder that replaces the ID of a version when it is packed. The original ID would
    /// add 8 bytes to each catalog entry. A version that is restored from a backup keeps the
    /// placeholder, although it is no longer in a pack.
    pub const PACKED: &'static str = "packed";

    /// The ID of the requests with which a disaster recovery copies content. It distinguishes them from
    /// the other requests of the same operator.
    pub const RECOVERY: &'static str = "recovery";

    /// Creates an ID from 64 random bits.
    pub fn new(random: u64) -> Self {
        Self(format!("{random:016x}").into())
    }

    /// Parses an ID supplied by a caller. Returns `None` if it is empty, is too long or contains a
    /// disallowed character.
    pub fn parse(text: &str) -> Option<Self> {
        let is_allowed =
            |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
        ((1..=REQUEST_ID_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed))
            .then(|| Self(text.into()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The caller and request that produced a command. Every proposal has an origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    pub principal: Principal,
    /// The user or system on whose behalf the principal acts, or an empty string if it acts for
    /// itself.
    ///
    /// A [person](is_person) requires a verified token. Any other value is a claim by the
    /// principal, which the cluster does not verify. The length is at most
    /// [`ON_BEHALF_OF_BYTES_MAX`] bytes.
    pub on_behalf_of: String,
    pub request: RequestId,
    /// The network path of the request, for the audit log.
    pub source: Source,
}

impl Origin {
    /// Creates the origin of a request that `principal` makes on its own behalf.
    pub fn new(principal: Principal, request: RequestId) -> Self {
        Self {
            principal,
            on_behalf_of: String::new(),
            request,
            source: Source::default(),
        }
    }

    /// Returns the origin in the form in which object versions store it. The network path is
    /// omitted, because the audit log already has it and only auditors should see it.
    #[must_use]
    pub fn without_source(&self) -> Self {
        Self {
            source: Source::default(),
            ..self.clone()
        }
    }

    /// Returns the subject to which quotas and rate limits apply: the client of the principal, such
    /// as an access key or an AE title, or the principal if it acts for itself.
    pub fn sender(&self) -> String {
        // Only a name of the form `KIND/NAME` was authorized as a client. Any other name is free
        // text.
        if self.on_behalf_of.contains('/') {
            self.on_behalf_of.clone()
        } else {
            self.principal.to_string()
        }
    }

    /// Returns the subject that is held responsible for a request. A gateway or a node is trusted to name
    /// its client, but any other certificate could use that to hide.
    pub fn responsible_subject(&self) -> String {
        match self.principal {
            Principal::Gateway(_) | Principal::Node(_) => self.sender(),
            Principal::Operator(_) | Principal::Auditor(_) | Principal::Backup(_) => {
                self.authenticated_subject()
            }
        }
    }

    /// Returns the authenticated subject: the user if there is one, and otherwise the certificate's
    /// principal.
    pub fn authenticated_subject(&self) -> String {
        if is_person(&self.on_behalf_of) {
            self.on_behalf_of.clone()
        } else {
            self.principal.to_string()
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.principal.fmt(f)?;
        if !self.on_behalf_of.is_empty() {
            write!(f, " on behalf of {}", self.on_behalf_of)?;
        }
        if self.request.as_str() != RequestId::PACKED {
            write!(f, " (request {})", self.request)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_ids_cannot_inject_log_lines() {
        for valid in [
            "7f3a",
            "0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
            "a_b.C",
        ] {
            assert_eq!(RequestId::parse(valid).expect(valid).as_str(), valid);
        }
        for invalid in [
            "",
            "a b",
            "a\nERROR",
            "é",
            "a\"b",
            &"a".repeat(REQUEST_ID_BYTES_MAX + 1),
        ] {
            assert_eq!(RequestId::parse(invalid), None, "{invalid:?}");
        }
    }

    #[test]
    fn principals_round_trip_through_text() {
        for text in [
            "node/a1",
            "gateway/main",
            "operator/alice",
            "auditor/eve",
            "backup/main",
        ] {
            assert_eq!(
                text.parse::<Principal>().expect("a principal").to_string(),
                text
            );
        }
    }

    #[test]
    fn malformed_principals_are_rejected() {
        for invalid in ["a1", "user/eve", "node/", "node/A 1", ""] {
            assert!(invalid.parse::<Principal>().is_err(), "{invalid:?}");
        }
    }
}
