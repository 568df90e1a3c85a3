//! Binds the AE title of a peer to the connections that may use it.
//!
//! An AE title is not a secret, so it identifies a peer only together with a property of the
//! connection: its source address or its client certificate.

use std::{io, net::IpAddr};

use pacsvault_model::config::Peer;
use pacsvault_model::networks::Networks;
use pacsvault_model::origin::{Endpoint, Fingerprint};
use pacsvault_net::{
    limiter::AdmissionHandle,
    proxy_protocol,
    tls::{self, TlsSettings},
};
use pacsvault_ports::auth_failures::Interface;
use pacsvault_security::client_certificate;
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

/// The properties of an incoming connection.
#[derive(Debug, Clone)]
pub struct Connection {
    /// The address of the client. Behind a trusted proxy, it is the address that the proxy
    /// reported.
    pub address: IpAddr,
    pub is_tls: bool,
    /// The client certificate that the TLS handshake verified.
    pub certificate: Option<ClientCertificate>,
}

/// A verified client certificate.
#[derive(Debug, Clone)]
pub struct ClientCertificate {
    pub fingerprint: Fingerprint,
    /// The DNS names or, if there are none, the common names.
    pub names: Vec<String>,
}

/// The condition of a peer record that a connection does not meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mismatch {
    Address,
    Certificate,
}

impl Connection {
    /// Determines the client of a new connection. Reads the PROXY protocol header if the connection
    /// comes from one of `trusted_proxies`.
    pub(crate) async fn accept(
        stream: &mut TcpStream,
        mut admission: AdmissionHandle,
        trusted_proxies: &Networks,
    ) -> io::Result<Self> {
        let mut address = stream.peer_addr()?.ip().to_canonical();
        if trusted_proxies.contains(address)
            && let Some(client) = proxy_protocol::read_header(stream).await?
        {
            address = client.ip().to_canonical();
            admission.reassign(address);
        }
        Ok(Self {
            address,
            is_tls: false,
            certificate: None,
        })
    }

    /// Performs the TLS handshake, and records the client certificate.
    pub(crate) async fn start_tls(
        &mut self,
        stream: TcpStream,
        settings: &TlsSettings,
        interface: Interface,
    ) -> io::Result<TlsStream<TcpStream>> {
        let tls_config = tls::server_config(settings, &[]).map_err(io::Error::other)?;
        let stream = tls::accept(tls_config, stream, interface, self.address).await?;
        let chain = stream.get_ref().1.peer_certificates();
        self.is_tls = true;
        self.certificate = chain
            .and_then(|chain| chain.first())
            .map(|leaf| ClientCertificate::from_der(leaf));
        Ok(stream)
    }

    /// Returns the description of the client for the audit log.
    pub fn endpoint(&self) -> Endpoint {
        Endpoint {
            address: Some(self.address),
            certificate: self
                .certificate
                .as_ref()
                .map(|certificate| certificate.fingerprint),
        }
    }

    /// Checks that the connection meets every condition that `peer` sets.
    ///
    /// # Errors
    ///
    /// Returns the first condition that is not met.
    pub fn check(&self, peer: &Peer) -> Result<(), Mismatch> {
        let addresses = &peer.source_addresses;
        if !addresses.is_empty() && !addresses.contains(self.address) {
            return Err(Mismatch::Address);
        }
        if !peer.requires_certificate() {
            return Ok(());
        }
        let certificate = self.certificate.as_ref().ok_or(Mismatch::Certificate)?;
        let has_name = peer.certificate_name.as_ref().is_none_or(|expected| {
            let mut names = certificate.names.iter();
            names.any(|name| name.eq_ignore_ascii_case(expected))
        });
        let fingerprints = &peer.certificate_sha256;
        let has_fingerprint =
            fingerprints.is_empty() || fingerprints.contains(&certificate.fingerprint);
        if has_name && has_fingerprint {
            Ok(())
        } else {
            Err(Mismatch::Certificate)
        }
    }
}

impl ClientCertificate {
    pub fn from_der(der: &[u8]) -> Self {
        Self {
            fingerprint: Fingerprint::of(der),
            names: client_certificate::names(der),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection(address: &str, certificate_name: Option<&str>) -> Connection {
        Connection {
            address: address.parse().expect("an address"),
            is_tls: certificate_name.is_some(),
            certificate: certificate_name.map(|name| ClientCertificate {
                fingerprint: Fingerprint::of(name.as_bytes()),
                names: vec![name.to_owned()],
            }),
        }
    }

    #[test]
    fn every_condition_must_be_met() {
        let binding = Peer {
            source_addresses: Networks::parse(&["10.1.7.0/24"]).expect("a network"),
            certificate_name: Some("ct1.example.org".to_owned()),
            ..Peer::default()
        };
        for (address, name, expected) in [
            ("10.1.7.11", Some("CT1.example.org"), Ok(())),
            ("10.1.8.11", Some("ct1.example.org"), Err(Mismatch::Address)),
            (
                "10.1.7.11",
                Some("mr2.example.org"),
                Err(Mismatch::Certificate),
            ),
            (
                "10.1.7.11",
                Some("*.example.org"),
                Err(Mismatch::Certificate),
            ),
            ("10.1.7.11", None, Err(Mismatch::Certificate)),
        ] {
            let result = connection(address, name).check(&binding);
            assert_eq!(result, expected, "{address} {name:?}");
        }
    }

    #[test]
    fn fingerprint_accepts_only_the_listed_certificates() {
        let binding = Peer {
            certificate_sha256: vec![Fingerprint::of(b"old"), Fingerprint::of(b"renewed")],
            ..Peer::default()
        };
        let check = |name| connection("10.1.7.11", name).check(&binding);
        assert_eq!(check(Some("renewed")), Ok(()));
        assert_eq!(check(Some("other")), Err(Mismatch::Certificate));
        assert_eq!(check(None), Err(Mismatch::Certificate));
    }
}
