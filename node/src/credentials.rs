//! Loads the node's TLS credentials.

use std::sync::Arc;

use pacsvault_runtime::wall_now;
use pacsvault_security::{Credentials, credentials::CredentialPaths};
use pacsvault_transport::enrollment::Renewal;

use crate::config::Config;

/// Loads the certificate and key, and checks that the certificate belongs to the configured node.
///
/// # Errors
///
/// Fails if the files do not contain valid node credentials, or if the certificate names another
/// node.
pub fn load(config: &Config) -> anyhow::Result<Arc<Credentials>> {
    let files = CredentialPaths {
        ca: &config.tls.ca,
        certificate: &config.tls.cert,
        key: &config.tls.key,
    };
    let credentials = Credentials::load(files, wall_now()).and_then(Credentials::expect_node)?;
    anyhow::ensure!(
        credentials.identity().name == config.name.as_str(),
        "certificate {} is for node {}, but the configuration is for node {}; use the certificate \
         of {}",
        config.tls.cert.display(),
        credentials.identity().name,
        config.name,
        config.name
    );
    Ok(Arc::new(credentials))
}

/// Returns the means to renew the certificate of an enrolled node.
pub fn renewal(config: &Config) -> Renewal {
    Renewal {
        ca: config.tls.ca.clone(),
        certificate: config.tls.cert.clone(),
        key: config.tls.key.clone(),
    }
}
