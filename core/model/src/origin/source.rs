//! The network path by which a request reached the leader.
//!
//! # Invariants
//!
//! - These values are only recorded. No authorization decision depends on them.
//! - Every value is an address, a digest or a node name, so a sender cannot use it to put free text
//!   into the audit log.

use core::net::IpAddr;
use std::{fmt, str::FromStr};

use sha2::{Digest as _, Sha256};

use crate::ids::{Digest, NodeName};

/// The maximum number of nodes that are recorded as relays of one request. A request passes through
/// at most a coordinating node, a relaying node and a follower.
pub const RELAYS_MAX: usize = 4;

/// The SHA-256 digest of a certificate in DER encoding, as `openssl x509 -fingerprint -sha256`
/// computes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    pub fn of(der: &[u8]) -> Self {
        Self(Sha256::digest(der).into())
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Digest(self.0).fmt(f)
    }
}

impl FromStr for Fingerprint {
    type Err = InvalidEndpoint;
    fn from_str(text: &str) -> Result<Self, InvalidEndpoint> {
        let digest: Digest = text.parse().map_err(|_| InvalidEndpoint)?;
        Ok(Self(digest.0))
    }
}

/// The error for text that does not describe an [`Endpoint`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected an IP address, optionally followed by a comma and the SHA-256 fingerprint of a \
     certificate"
)]
pub struct InvalidEndpoint;

/// The remote end of a connection. Its text form is `ADDRESS` or `ADDRESS,FINGERPRINT`, in which an
/// unknown address is empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Endpoint {
    pub address: Option<IpAddr>,
    /// The client certificate, if the connection uses mutual TLS.
    pub certificate: Option<Fingerprint>,
}

impl Endpoint {
    /// Describes a connection from `address`. `certificate` is the peer's own certificate in DER
    /// encoding.
    pub fn new(address: IpAddr, certificate: Option<&[u8]>) -> Self {
        Self {
            address: Some(address.to_canonical()),
            certificate: certificate.map(Fingerprint::of),
        }
    }

    /// Describes a connection without a client certificate.
    pub fn from_address(address: IpAddr) -> Self {
        Self::new(address, None)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(address) = self.address {
            write!(f, "{address}")?;
        }
        if let Some(certificate) = self.certificate {
            write!(f, ",{certificate}")?;
        }
        Ok(())
    }
}

impl FromStr for Endpoint {
    type Err = InvalidEndpoint;
    fn from_str(text: &str) -> Result<Self, InvalidEndpoint> {
        let (address, certificate) = match text.split_once(',') {
            Some((address, certificate)) => (address, Some(certificate.parse()?)),
            None => (text, None),
        };
        let address = match address {
            "" => None,
            address => Some(address.parse().map_err(|_| InvalidEndpoint)?),
        };
        Ok(Self {
            address,
            certificate,
        })
    }
}

/// Where a request came from. The default value describes work that a node starts itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Source {
    /// The principal's connection, as observed by the node that accepted it.
    pub connection: Endpoint,
    /// The client of a protocol front end, as reported by the principal.
    pub client: Endpoint,
    /// The nodes that passed the request on, in order, at most [`RELAYS_MAX`]. Each node is added
    /// by the node that received the request from it, so a sender cannot omit itself.
    pub relays: Vec<NodeName>,
    /// The OAuth client that holds the access token of the request, or an empty string.
    pub application: Box<str>,
}

impl Source {
    /// Records that `node` has passed the request on. If the list is full, the oldest entry is
    /// dropped, so that a sender cannot displace its own name by filling the list.
    pub fn add_relay(&mut self, node: &NodeName) {
        if self.relays.last() == Some(node) {
            return;
        }
        if self.relays.len() >= RELAYS_MAX {
            self.relays.remove(0);
        }
        self.relays.push(node.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_round_trip_through_text() {
        let address: IpAddr = "2001:db8::7".parse().expect("an address");
        let certificate_only = Endpoint {
            address: None,
            certificate: Some(Fingerprint::of(b"der")),
        };
        for endpoint in [
            Endpoint::default(),
            Endpoint::from_address(address),
            Endpoint::new(address, Some(b"der")),
            certificate_only,
        ] {
            assert_eq!(endpoint.to_string().parse(), Ok(endpoint));
        }
    }

    #[test]
    fn endpoints_cannot_contain_free_text() {
        for invalid in ["host", "10.0.0.7:104", "10.0.0.7,", "10.0.0.7,Doe^Jane"] {
            assert_eq!(invalid.parse::<Endpoint>(), Err(InvalidEndpoint));
        }
    }

    #[test]
    fn full_relay_list_still_names_the_last_sender() {
        let mut source = Source::default();
        for name in ["a1", "a2", "b1", "b2", "c1", "c1"] {
            source.add_relay(&name.parse().expect("a node name"));
        }
        let names: Vec<String> = source.relays.iter().map(ToString::to_string).collect();
        assert_eq!(names, ["a2", "b1", "b2", "c1"]);
    }
}
