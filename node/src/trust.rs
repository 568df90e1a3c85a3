//! The certificates of a running node: read again on SIGHUP and when their files change, and watched for their end.
//!
//! **Invariants.** All that shows, trusts or signs with them changes together, or not at all.

use std::{
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use pacsvault_ports::peer::Warning;
use pacsvault_runtime::wall_now;
use pacsvault_security::{Credentials, Whose, expiry};
use pacsvault_transport::{CertificateSigner, ServerTls, TonicPeer};
use tokio::signal::unix::Signal;

use crate::{config::Config, credentials};

/// How often to look whether the files changed. Whoever puts new ones there may have no way to send a signal, as in Kubernetes.
const LOOK_EVERY: Duration = Duration::from_secs(30);

/// The certificates in use, and who uses them.
pub struct Trust {
    present: RwLock<Arc<Credentials>>,
    tls: Arc<ServerTls>,
    peer: Arc<TonicPeer>,
    signer: Arc<CertificateSigner>,
}

impl Trust {
    /// All that was made with `present`.
    pub fn new(
        present: Arc<Credentials>,
        tls: Arc<ServerTls>,
        peer: Arc<TonicPeer>,
        signer: Arc<CertificateSigner>,
    ) -> Arc<Self> {
        Arc::new(Self { present: RwLock::new(present), tls, peer, signer })
    }

    fn present(&self) -> Arc<Credentials> {
        self.present.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// What an operator must renew.
    pub fn warnings(&self) -> Vec<Warning> {
        expiry::warnings(&self.present(), wall_now())
    }

    /// True when nobody accepts this node's certificate any more.
    pub fn ended(&self) -> bool {
        expiry::ended(&self.present(), wall_now())
    }

    /// When the certificates end, as gauges.
    #[allow(clippy::cast_precision_loss, reason = "seconds since 1970 fit into a floating point number")]
    pub fn observe(&self) {
        let ends = self.present().ends();
        for (label, whose) in [("node", Whose::Own), ("ca", Whose::Authority)] {
            if let Some(first) = ends.iter().filter(|end| end.0 == whose).map(|(_, end)| end.at.0 / 1000).min() {
                metrics::gauge!("pacsvault_certificate_not_after_timestamp_seconds", "certificate" => label)
                    .set(first as f64);
            }
        }
    }

    fn reload(&self, fresh: Arc<Credentials>) -> anyhow::Result<()> {
        let (ours, theirs) = (self.present().cluster(), fresh.cluster());
        anyhow::ensure!(
            ours == theirs,
            "the new certificates belong to cluster {theirs}, but this node belongs to cluster {ours}; use `pacsvault \
             pki rotate-ca` to replace the CA, because `pacsvault pki init` creates a different cluster"
        );
        // The two that can refuse come first; both refuse the same.
        self.signer.reload(&fresh)?;
        self.tls.reload(&fresh)?;
        self.peer.reload(fresh.clone());
        *self.present.write().unwrap_or_else(PoisonError::into_inner) = fresh;
        Ok(())
    }

    /// Reads the certificate files again on SIGHUP, and when they changed, and uses them from then on. Bad files change nothing.
    pub async fn follow_files(self: Arc<Self>, mut hangups: Signal, config: Config) {
        let mut seen = content(&config);
        loop {
            let told = tokio::select! {
                Some(()) = hangups.recv() => true,
                () = tokio::time::sleep(LOOK_EVERY) => false,
            };
            let now = content(&config);
            if !told && now == seen {
                continue;
            }
            seen = now;
            match credentials::load(&config).and_then(|fresh| self.reload(fresh)) {
                Ok(()) => tracing::info!("certificates reloaded"),
                Err(error) => {
                    tracing::error!("cannot reload the certificates; the previous ones remain in use: {error:#}")
                }
            }
        }
    }
}

/// What the certificate files hold; `None` for those that cannot be read.
fn content(config: &Config) -> [Option<Vec<u8>>; 3] {
    [&config.tls.ca, &config.tls.cert, &config.tls.key].map(|path| std::fs::read(path).ok())
}

#[cfg(test)]
mod tests {
    use pacsvault_security::{Authority, Role, pki::Request};

    use super::*;

    fn issued(by: &Authority) -> Arc<Credentials> {
        let request = Request { role: Role::Node, name: "a1", hosts: &[], now: wall_now(), days: 90 };
        let made = by.certify(&request).expect("a valid request");
        let loaded = Credentials::from_pem(by.certificate_pem(), &made.certificate_pem, &made.key_pem, wall_now());
        Arc::new(loaded.expect("fits together"))
    }

    #[test]
    fn certificates_of_another_cluster_are_not_taken_over() {
        let (ours, theirs) = (Authority::draw(wall_now()), Authority::draw(wall_now()));
        let (ours, theirs) = (ours.expect("randomness"), theirs.expect("randomness"));
        let present = issued(&ours);
        let tls = ServerTls::new(&present).expect("a node's");
        let signer = Arc::new(CertificateSigner::new(&present).expect("a node's"));
        let trust = Trust::new(present.clone(), tls, Arc::new(TonicPeer::new(present.clone())), signer);
        let refused = trust.reload(issued(&theirs)).expect_err("another cluster").to_string();
        assert!(refused.contains("pacsvault pki rotate-ca"), "{refused}");
        assert!(Arc::ptr_eq(&trust.present(), &present));
        let renewed = issued(&ours);
        trust.reload(renewed.clone()).expect("the same cluster");
        assert!(Arc::ptr_eq(&trust.present(), &renewed));
    }
}
