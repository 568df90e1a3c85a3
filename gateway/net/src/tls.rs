//! TLS configuration for all endpoints. As BCP 195 recommends, it allows TLS 1.2 with forward secrecy and TLS 1.3.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tokio_rustls::rustls::{
    ClientConfig, RootCertStore, ServerConfig,
    crypto::{CryptoProvider, aws_lc_rs},
    server::WebPkiClientVerifier,
};

/// The certificate of an endpoint, and the authorities that its clients must present a certificate from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    /// The certificate chain in PEM format.
    pub cert: PathBuf,
    /// The private key in PEM format.
    pub key: PathBuf,
    /// If set, clients must present a certificate that one of these authorities issued.
    pub client_ca: Option<PathBuf>,
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    read.map_err(|error| format!("cannot read certificates from {}: {error}", path.display()))
}

fn roots(path: &Path) -> Result<Arc<RootCertStore>, String> {
    let mut roots = RootCertStore::empty();
    for certificate in chain(path)? {
        roots.add(certificate).map_err(|error| format!("invalid CA certificate in {}: {error}", path.display()))?;
    }
    Ok(Arc::new(roots))
}

fn key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_file(path)
        .map_err(|error| format!("cannot read the private key from {}: {error}", path.display()))
}

/// For a port of ours; `protocols` are those that HTTP names. The files are read for every connection, so that a renewed certificate is
/// used without being told.
///
/// # Errors
/// The files do not fit; in words for people.
pub fn server(tls: &Tls, protocols: &[&[u8]]) -> Result<Arc<ServerConfig>, String> {
    let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?;
    let builder = match &tls.client_ca {
        None => builder.with_no_client_auth(),
        Some(path) => {
            let verifier = WebPkiClientVerifier::builder_with_provider(roots(path)?, provider()).build();
            builder.with_client_cert_verifier(
                verifier.map_err(|error| format!("cannot use the client CA {}: {error}", path.display()))?,
            )
        }
    };
    let config = builder.with_single_cert(chain(&tls.cert)?, key(&tls.key)?);
    let mut config = config
        .map_err(|error| format!("cannot use the certificate {} with its private key: {error}", tls.cert.display()))?;
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(Arc::new(config))
}

/// Returns the configuration for connections to a peer whose certificate one of `authorities` issued. Without
/// authorities, the connection is unencrypted and the result is `None`.
///
/// # Errors
/// The files do not fit; in words for people.
pub fn client(own: Option<&Tls>, authorities: Option<&Path>) -> Result<Option<Arc<ClientConfig>>, String> {
    let Some(authorities) = authorities else { return Ok(None) };
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?.with_root_certificates(roots(authorities)?);
    let config = match own {
        None => builder.with_no_client_auth(),
        Some(tls) => {
            let config = builder.with_client_auth_cert(chain(&tls.cert)?, key(&tls.key)?);
            config.map_err(|error| {
                format!("cannot use the certificate {} with its private key: {error}", tls.cert.display())
            })?
        }
    };
    Ok(Some(Arc::new(config)))
}
