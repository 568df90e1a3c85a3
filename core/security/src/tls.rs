//! Configurations for mutual TLS 1.3 that check the peer's identity during the handshake.
//!
//! # Invariants
//!
//! - A handshake completes only between members of the same cluster. Each side verifies the peer's
//!   chain against its CAs, and checks the cluster in the peer's identity.
//! - A client completes a handshake only with a node, and only with the expected node if the client
//!   specified one.
//!
//! Host names are not verified. Nodes are reached by IP address and through port forwarding and
//! proxies, and the identity in the certificate is more specific than a DNS name.
//!
//! Session resumption is disabled. A resumed session does not exchange certificates, so a peer could
//! keep resuming it after its certificate has expired.

use std::{fmt, sync::Arc};

use pacsvault_model::ids::{ClusterId, WallMillis};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, OtherError,
    RootCertStore, ServerConfig, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature},
    server::{
        NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    version::TLS13,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::{Credentials, Error, Identity, Role, TrustStore};

/// The ALPN identifier of HTTP/2, the only supported application protocol.
pub const ALPN_H2: &[u8] = b"h2";
/// A placeholder for APIs that require a server name. It is sent in the handshake but is never
/// verified.
pub const SERVER_NAME: &str = "node.pacsvault.internal";

/// Builds the configuration for accepting connections.
///
/// Clients must present a certificate of the same cluster, with any role. Services authorize each
/// request with [`crate::peer_identity`].
///
/// # Errors
///
/// Returns [`Error::WrongRole`] unless the credentials belong to a node, and [`Error::Crypto`] if
/// rustls rejects the configuration.
pub fn server_config(credentials: &Credentials) -> Result<Arc<ServerConfig>, Error> {
    if credentials.identity().role != Role::Node {
        let found = credentials.identity().role;
        return Err(Error::WrongRole {
            purpose: "accepting connections",
            needed: "node",
            found,
        });
    }
    let provider = provider();
    let chain_verifier =
        WebPkiClientVerifier::builder_with_provider(credentials.roots.clone(), provider.clone())
            .build()
            .map_err(|error| config_error(&error))?;
    let verifier = Arc::new(MemberVerifier {
        chain_verifier,
        trust: credentials.trust().clone(),
    });
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| config_error(&error))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(credentials.chain.clone(), credentials.key.clone_key())
        .map_err(|error| config_error(&error))?;
    config.alpn_protocols = vec![ALPN_H2.to_vec()];
    config.ignore_client_order = true;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// Builds the configuration for connecting to a node of the cluster. If `expected` is set, the node
/// must have that name.
///
/// # Errors
///
/// Returns [`Error::Crypto`] if rustls rejects the configuration.
pub fn client_config(
    credentials: &Credentials,
    expected: Option<&str>,
) -> Result<Arc<ClientConfig>, Error> {
    let provider = provider();
    let verifier = NodeVerifier {
        roots: credentials.roots.clone(),
        algorithms: provider.signature_verification_algorithms,
        cluster: credentials.cluster(),
        expected_name: expected.map(str::to_owned),
    };
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| config_error(&error))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_client_auth_cert(credentials.chain.clone(), credentials.key.clone_key())
        .map_err(|error| config_error(&error))?;
    config.alpn_protocols = vec![ALPN_H2.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Returns the cryptographic provider for all TLS connections.
///
/// AES-128-GCM is preferred because it has fewer rounds than AES-256-GCM and is therefore faster.
/// The integrity of shards is also protected by their own 256-bit digests. ChaCha20 remains
/// available for processors without AES instructions.
pub fn provider() -> Arc<CryptoProvider> {
    use aws_lc_rs::cipher_suite;
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites = vec![
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    Arc::new(provider)
}

/// Returns a message for operators if `error` means that the peer has no certificate, has an
/// untrusted certificate or the wrong identity, or does not use TLS. Returns `None` for other
/// errors, including an expired certificate.
pub fn rejection_reason(error: &rustls::Error) -> Option<String> {
    match error {
        rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(inner))) => {
            Some(inner.to_string())
        }
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer
            | CertificateError::BadSignature
            | CertificateError::InvalidPurpose,
        ) => Some(
            Error::Untrusted {
                reason: error.to_string(),
            }
            .to_string(),
        ),
        rustls::Error::NoCertificatesPresented => Some(Error::NoCertificate.to_string()),
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => Some(
            "the server does not use TLS; check that the address is a node's gRPC port and not \
             its `ops_listen` port or another service"
                .to_owned(),
        ),
        _ => None,
    }
}

/// Verifies a server's certificate chain, cluster, role and, optionally, name.
struct NodeVerifier {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
    cluster: ClusterId,
    expected_name: Option<String>,
}

impl NodeVerifier {
    fn check_identity(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let identity = Identity::from_certificate(certificate)?.expect_cluster(self.cluster)?;
        if identity.role != Role::Node {
            return Err(Error::WrongRole {
                purpose: "acting as a server",
                needed: "node",
                found: identity.role,
            });
        }
        match &self.expected_name {
            Some(expected) if *expected != identity.name => Err(Error::WrongName {
                expected: expected.clone(),
                found: identity.name,
            }),
            _ => Ok(()),
        }
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.algorithms.all;
        // Both checks must pass. The identity is checked first because its errors are more
        // specific.
        self.check_identity(end_entity).map_err(certificate_error)?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(tls12_unsupported())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl fmt::Debug for NodeVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeVerifier")
            .field("cluster", &self.cluster)
            .field("expected", &self.expected_name)
            .finish_non_exhaustive()
    }
}

/// Verifies a client's certificate chain and cluster, and checks that its role is known.
#[derive(Debug)]
struct MemberVerifier {
    chain_verifier: Arc<dyn ClientCertVerifier>,
    trust: Arc<TrustStore>,
}

impl ClientCertVerifier for MemberVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.trust
            .identify(end_entity, intermediates, WallMillis(now.as_secs() * 1000))
            .map_err(certificate_error)?;
        self.chain_verifier
            .verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(tls12_unsupported())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chain_verifier
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain_verifier.supported_verify_schemes()
    }
}

fn certificate_error(error: Error) -> rustls::Error {
    CertificateError::Other(OtherError(Arc::new(error))).into()
}

/// Returns the error for a TLS 1.2 signature. TLS 1.2 is never negotiated, so such a signature is a
/// protocol violation.
pub(crate) fn tls12_unsupported() -> rustls::Error {
    rustls::Error::General("TLS 1.2 is not supported".to_owned())
}

pub(crate) fn config_error(error: &dyn fmt::Display) -> Error {
    Error::Crypto {
        step: "create the TLS configuration",
        reason: error.to_string(),
    }
}
