//! Loads the node's TLS credentials.

use std::sync::Arc;

use pacsvault_runtime::wall_now;
use pacsvault_security::{Credentials, credentials::Files};

use crate::config::Config;

/// Loads the certificate and key, and checks that the certificate belongs to the configured node.
///
/// Validity is checked against the system clock, which fault injection does not shift. rustls always checks peers
/// against that clock, so a shifted clock would make a node consider its own certificate expired while every peer
/// accepts it. No real clock error has that effect.
pub fn load(config: &Config) -> anyhow::Result<Arc<Credentials>> {
    let files = Files { ca: &config.tls.ca, certificate: &config.tls.cert, key: &config.tls.key };
    let credentials = Credentials::load(files, wall_now()).and_then(Credentials::expect_node)?;
    anyhow::ensure!(
        credentials.identity().name == config.name.as_str(),
        "certificate {} is for node {}, but the configuration is for node {}; use the certificate of {}",
        config.tls.cert.display(),
        credentials.identity().name,
        config.name,
        config.name
    );
    Ok(Arc::new(credentials))
}
