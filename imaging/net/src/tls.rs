//! TLS configuration for all endpoints. As BCP 195 recommends, it allows TLS 1.2 with forward
//! secrecy and TLS 1.3.

use std::{
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use pacsvault_ports::auth_failures::{self, Interface, Reason};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio::net::TcpStream;
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        self, ClientConfig, RootCertStore, ServerConfig,
        crypto::{CryptoProvider, aws_lc_rs},
        server::WebPkiClientVerifier,
    },
    server::TlsStream,
};

/// The certificate of an endpoint, and the certificate authorities (CAs) that it trusts for client
/// certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsSettings {
    /// The certificate chain in PEM format.
    pub cert: PathBuf,
    /// The private key in PEM format.
    pub key: PathBuf,
    /// If set, clients must present a certificate that one of these authorities issued.
    pub client_ca: Option<PathBuf>,
}

fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// Reads the certificates in a PEM file.
///
/// # Errors
///
/// Returns a message for the operator if the file is unreadable or invalid.
pub fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates =
        CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    certificates
        .map_err(|error| format!("cannot read certificates from {}: {error}", path.display()))
}

fn load_root_store(path: &Path) -> Result<Arc<RootCertStore>, String> {
    let mut roots = RootCertStore::empty();
    for certificate in load_certificates(path)? {
        roots
            .add(certificate)
            .map_err(|error| format!("invalid CA certificate in {}: {error}", path.display()))?;
    }
    Ok(Arc::new(roots))
}

fn load_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_file(path).map_err(|error| {
        format!(
            "cannot read the private key from {}: {error}",
            path.display()
        )
    })
}

/// Returns the configuration for a listener that offers `alpn_protocols`.
///
/// Each call reads the files again. Listeners call this function for every connection, so a renewed
/// certificate takes effect without a reload.
///
/// # Errors
///
/// Returns a message for the operator if a file is unreadable or invalid, or if the key does not
/// match the certificate.
pub fn server_config(
    tls: &TlsSettings,
    alpn_protocols: &[&[u8]],
) -> Result<Arc<ServerConfig>, String> {
    let builder = ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?;
    let builder =
        match &tls.client_ca {
            None => builder.with_no_client_auth(),
            Some(path) => {
                let verifier = WebPkiClientVerifier::builder_with_provider(
                    load_root_store(path)?,
                    crypto_provider(),
                )
                .build();
                builder.with_client_cert_verifier(verifier.map_err(|error| {
                    format!("cannot use the client CA {}: {error}", path.display())
                })?)
            }
        };
    let config =
        builder.with_single_cert(load_certificates(&tls.cert)?, load_private_key(&tls.key)?);
    let mut config = config.map_err(|error| {
        format!(
            "cannot use the certificate {} with its private key: {error}",
            tls.cert.display()
        )
    })?;
    config.alpn_protocols = alpn_protocols
        .iter()
        .map(|protocol| protocol.to_vec())
        .collect();
    Ok(Arc::new(config))
}

/// Performs the handshake with the client at `address`, and records a missing or rejected client
/// certificate in the audit log.
///
/// # Errors
///
/// Fails if the handshake fails.
pub async fn accept(
    config: Arc<ServerConfig>,
    stream: TcpStream,
    interface: Interface,
    address: IpAddr,
) -> io::Result<TlsStream<TcpStream>> {
    let result = TlsAcceptor::from(config).accept(stream).await;
    if result.as_ref().is_err_and(is_certificate_failure) {
        auth_failures::report(interface, Reason::InvalidCertificate, Some(address), "");
    }
    result
}

/// Returns whether a handshake failed because of the client's certificate. Other failures, such as
/// those of a load balancer's health checks, are not attempts to authenticate.
fn is_certificate_failure(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(
        cause,
        Some(rustls::Error::NoCertificatesPresented | rustls::Error::InvalidCertificate(_))
    )
}

/// Returns the configuration for connections to a peer whose certificate one of `authorities`
/// issued. `identity` provides the client certificate, if any. Without authorities, the connection
/// is unencrypted and the result is `None`.
///
/// # Errors
///
/// Returns a message for the operator if a file is unreadable or invalid, or if the key does not
/// match the certificate.
pub fn client_config(
    identity: Option<&TlsSettings>,
    authorities: Option<&[u8]>,
) -> Result<Option<Arc<ClientConfig>>, String> {
    let Some(authorities) = authorities else {
        return Ok(None);
    };
    let mut roots = RootCertStore::empty();
    let (valid_count, _) =
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(authorities).flatten());
    if valid_count == 0 {
        return Err("the CA of the remote system has no valid PEM certificate".to_owned());
    }
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions();
    let builder = builder
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots);
    let config = match identity {
        None => builder.with_no_client_auth(),
        Some(tls) => {
            let config = builder
                .with_client_auth_cert(load_certificates(&tls.cert)?, load_private_key(&tls.key)?);
            config.map_err(|error| {
                format!(
                    "cannot use the certificate {} with its private key: {error}",
                    tls.cert.display()
                )
            })?
        }
    };
    Ok(Some(Arc::new(config)))
}
