//! Manages the certificates of a running node. Reloads them on SIGHUP or when their files change,
//! and monitors their expiry.
//!
//! # Invariants
//!
//! A reload updates the TLS server, the TLS client and the signer together, or updates none of
//! them.

use std::{sync::Arc, time::Duration};

use pacsvault_ports::peer::Warning;
use pacsvault_runtime::wall_now;
use pacsvault_security::{CertificateKind, Credentials, expiry, identity::key_digest};
use pacsvault_service::Node;
use pacsvault_transport::{CertificateSigner, ServerTls, TonicPeer};
use parking_lot::RwLock;
use tokio::signal::unix::Signal;

use crate::{config::Config, credentials};

/// How often to check the certificate files for changes. Some environments, such as Kubernetes,
/// replace the files without sending a signal.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The current credentials and the components that use them.
pub struct CertificateManager {
    current: RwLock<Arc<Credentials>>,
    tls: Arc<ServerTls>,
    peer: Arc<TonicPeer>,
    signer: Arc<CertificateSigner>,
}

impl CertificateManager {
    /// Creates a manager. `tls`, `peer` and `signer` must have been created from `current`.
    pub fn new(
        current: Arc<Credentials>,
        tls: Arc<ServerTls>,
        peer: Arc<TonicPeer>,
        signer: Arc<CertificateSigner>,
    ) -> Arc<Self> {
        Arc::new(Self {
            current: RwLock::new(current),
            tls,
            peer,
            signer,
        })
    }

    pub(crate) fn current(&self) -> Arc<Credentials> {
        self.current.read().clone()
    }

    /// Returns warnings about certificates that have expired or will expire soon.
    pub fn warnings(&self) -> Vec<Warning> {
        expiry::warnings(&self.current(), wall_now())
    }

    /// Returns true if this node's certificate has expired, in which case peers reject it.
    pub fn is_expired(&self) -> bool {
        expiry::is_expired(&self.current(), wall_now())
    }

    /// Updates the gauges of the certificate expiry times.
    #[allow(
        clippy::cast_precision_loss,
        reason = "seconds since 1970 fit into a floating point number"
    )]
    pub fn update_gauges(&self) {
        let expirations = self.current().expiries();
        for (label, kind) in [
            ("node", CertificateKind::Own),
            ("ca", CertificateKind::Authority),
        ] {
            if let Some(earliest) = expirations
                .iter()
                .filter(|expiration| expiration.0 == kind)
                .map(|(_, expiration)| expiration.at.0 / 1000)
                .min()
            {
                metrics::gauge!("pacsvault_certificate_not_after_timestamp_seconds", "certificate" => label)
                    .set(earliest as f64);
            }
        }
    }

    fn reload(&self, credentials: Arc<Credentials>) -> anyhow::Result<()> {
        let current_cluster = self.current().cluster();
        let new_cluster = credentials.cluster();
        anyhow::ensure!(
            current_cluster == new_cluster,
            "the new certificates belong to cluster {new_cluster}, but this node belongs to \
             cluster {current_cluster}; use `pacsvault security pki rotate-ca` to replace the CA"
        );
        // The two fallible steps come first. They reject the same inputs, so the second cannot fail
        // after the first has succeeded.
        self.signer.reload(&credentials)?;
        self.tls.reload(&credentials)?;
        self.peer.reload(credentials.clone());
        *self.current.write() = credentials;
        Ok(())
    }

    /// Passes the key of the current certificate to `node`, which registers it in the catalog.
    pub fn publish_key(&self, node: &Node) {
        // The certificate was parsed when it was loaded, so this does not fail.
        if let Ok(key) = key_digest(self.current().chain()) {
            node.set_certificate_key(key);
        }
    }

    /// Reloads the certificates on SIGHUP and whenever their files change. If the new files are
    /// invalid, the current certificates remain in use.
    pub async fn watch_files(
        self: Arc<Self>,
        mut hangups: Signal,
        config: Config,
        node: Arc<Node>,
    ) {
        let mut previous = read_tls_files(&config);
        loop {
            self.publish_key(&node);
            let signaled = tokio::select! {
                Some(()) = hangups.recv() => true,
                () = tokio::time::sleep(FILE_POLL_INTERVAL) => false,
            };
            let contents = read_tls_files(&config);
            if !signaled && contents == previous {
                continue;
            }
            previous = contents;
            match credentials::load(&config).and_then(|credentials| self.reload(credentials)) {
                Ok(()) => tracing::info!("certificates reloaded"),
                Err(error) => {
                    tracing::error!(
                        "cannot reload the certificates; the previous ones remain in use: \
                         {error:#}"
                    )
                }
            }
        }
    }
}

/// Returns the contents of the TLS files, with `None` for each file that cannot be read.
fn read_tls_files(config: &Config) -> [Option<Vec<u8>>; 3] {
    [&config.tls.ca, &config.tls.cert, &config.tls.key].map(|path| std::fs::read(path).ok())
}

#[cfg(test)]
mod tests {
    use pacsvault_security::{Authority, Role, pki::CertificateRequest};

    use super::*;

    fn issue_credentials(authority: &Authority) -> Arc<Credentials> {
        let request = CertificateRequest {
            role: Role::Node,
            name: "a1",
            hosts: &[],
            now: wall_now(),
            days: 90,
        };
        let certificate = authority
            .certify(&request)
            .expect("the CA issues the certificate");
        let loaded = Credentials::from_pem(
            authority.certificate_pem(),
            &certificate.certificate_pem,
            &certificate.key_pem,
            wall_now(),
        );
        Arc::new(loaded.expect("the certificate matches its key and CA"))
    }

    #[test]
    fn reload_rejects_certificates_of_another_cluster() {
        let cluster_ca = Authority::generate(wall_now());
        let foreign_ca = Authority::generate(wall_now());
        let cluster_ca = cluster_ca.expect("the CA can be generated");
        let foreign_ca = foreign_ca.expect("the CA can be generated");
        let current = issue_credentials(&cluster_ca);
        let tls = ServerTls::new(&current).expect("the credentials are valid");
        let signer = Arc::new(CertificateSigner::new(&current).expect("the credentials are valid"));
        let manager = CertificateManager::new(
            current.clone(),
            tls,
            Arc::new(TonicPeer::new(current.clone())),
            signer,
        );
        let error = manager
            .reload(issue_credentials(&foreign_ca))
            .expect_err("certificates of another cluster are rejected")
            .to_string();
        assert!(
            error.contains("pacsvault security pki rotate-ca"),
            "{error}"
        );
        assert!(Arc::ptr_eq(&manager.current(), &current));
        let renewed = issue_credentials(&cluster_ca);
        manager
            .reload(renewed.clone())
            .expect("a renewed certificate is accepted");
        assert!(Arc::ptr_eq(&manager.current(), &renewed));
    }
}
