//! Loads the node's TLS credentials.

use std::sync::Arc;

use pacsvault_keys::file::find_keyring_next_to;
use pacsvault_runtime::wall_now;
use pacsvault_security::{Credentials, credentials::CredentialPaths};
use pacsvault_transport::renewal::Renewal;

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

/// Returns the files that the cluster keeps current on an enrolled node.
pub fn renewal(config: &Config) -> Renewal {
    Renewal {
        ca: config.tls.ca.clone(),
        certificate: config.tls.cert.clone(),
        key: config.tls.key.clone(),
        keyring: config
            .keyring
            .clone()
            .or_else(|| find_keyring_next_to(&config.tls.ca)),
    }
}
