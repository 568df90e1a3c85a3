//! The address and the credentials of a remote archive.

use std::{path::PathBuf, sync::Arc, time::Duration};

use pacsvault_net::tls::{self, TlsSettings};
use tokio_rustls::rustls::ClientConfig;

use crate::error::RemoteError;

/// The PEM files for TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// The certificate authorities of the archive. Without them, DIMSE is unencrypted and HTTPS
    /// uses the authorities of the operating system.
    pub ca: Option<PathBuf>,
    /// The certificate that this side presents. It requires `key` and `ca`.
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DimseSettings {
    /// The address in the form `HOST:PORT`.
    pub address: String,
    /// The AE title of the archive.
    pub called_ae_title: String,
    /// The AE title of this side, which is also the Move Destination.
    pub calling_ae_title: String,
    pub tls: TlsOptions,
    /// How long a request may make no progress.
    pub timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebSettings {
    /// The URL under which the `studies` resource is located.
    pub base_url: String,
    /// A file with the value of the `Authorization` header. It is read for every request, so that
    /// another process can renew a token.
    pub authorization_file: Option<PathBuf>,
    pub tls: TlsOptions,
    /// How long a request may make no progress.
    pub timeout: Duration,
}

impl TlsOptions {
    /// Returns the certificate of this side, if it has one.
    pub(crate) fn identity(&self) -> Result<Option<TlsSettings>, RemoteError> {
        match (&self.cert, &self.key, &self.ca) {
            (None, None, _) => Ok(None),
            (Some(cert), Some(key), Some(ca)) => Ok(Some(TlsSettings {
                cert: cert.clone(),
                key: key.clone(),
                client_ca: Some(ca.clone()),
            })),
            _ => Err(RemoteError::settings(
                "the TLS settings are incomplete; specify the certificate, its private key and \
                 the CA certificate of the archive",
            )),
        }
    }

    pub(crate) fn client_config(&self) -> Result<Option<Arc<ClientConfig>>, RemoteError> {
        let read = |path: &PathBuf| {
            std::fs::read(path).map_err(|error| {
                RemoteError::Settings(format!(
                    "cannot read certificates from {}: {error}",
                    path.display()
                ))
            })
        };
        let authorities = self.ca.as_ref().map(read).transpose()?;
        tls::client_config(self.identity()?.as_ref(), authorities.as_deref())
            .map_err(RemoteError::Settings)
    }
}
