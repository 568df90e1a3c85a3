//! Reloads the certificates of a running client, so that they can be renewed without a restart.
//!
//! The transport and the receipt signer switch to new certificates together. Files that are inconsistent, for example
//! while they are being replaced, or that belong to another identity or cluster are ignored.

use std::{
    sync::{Arc, PoisonError, RwLock, Weak},
    time::Duration,
};

use pacsvault_ports::env::{SharedEnv, blocking};
use pacsvault_runtime::wall_now;
use pacsvault_security::{Credentials, Error, credentials::Files};
use pacsvault_transport::{CertificateSigner, TonicPeer};

use crate::config::Config;

/// The interval between checks of the files.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// Reads and validates the certificate files named in `config`.
pub fn load(config: &Config) -> Result<Arc<Credentials>, Error> {
    let files = Files { ca: &config.ca, certificate: &config.cert, key: &config.key };
    Credentials::load(files, wall_now()).map(Arc::new)
}

/// The current credentials and the components that use them.
pub struct Trust {
    pub config: Arc<Config>,
    pub present: RwLock<Arc<Credentials>>,
    pub peer: Arc<TonicPeer>,
    /// `None` if nodes sign the receipts.
    pub signer: Option<Arc<CertificateSigner>>,
}

impl Trust {
    /// Returns the current credentials.
    pub fn present(&self) -> Arc<Credentials> {
        self.present.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reloads the files, and returns whether the credentials changed.
    fn look(&self) -> Result<bool, Error> {
        let (present, fresh) = (self.present(), load(&self.config)?);
        if (fresh.chain(), fresh.ca_pem()) == (present.chain(), present.ca_pem()) {
            return Ok(false);
        }
        if fresh.cluster() != present.cluster() {
            return Err(Error::OtherCluster { expected: present.cluster(), found: fresh.cluster() });
        }
        if fresh.identity() != present.identity() {
            let [expected, found] = [&present, &fresh].map(|one| one.identity().to_string());
            return Err(Error::WrongName { expected, found });
        }
        // The one that can refuse comes first.
        self.signer.iter().try_for_each(|signer| signer.reload(&fresh))?;
        self.peer.reload(fresh.clone());
        *self.present.write().unwrap_or_else(PoisonError::into_inner) = fresh;
        Ok(true)
    }
}

/// Reloads the files periodically until the client is dropped.
pub async fn follow(trust: Weak<Trust>, env: SharedEnv) {
    let mut told = None;
    loop {
        env.sleep(LOOK_EVERY).await;
        let Some(trust) = trust.upgrade() else { return };
        match blocking(env.as_ref(), move || trust.look()).await {
            Some(Ok(false)) => told = None,
            Some(Ok(true)) => tracing::info!("certificates reloaded"),
            // Each kind once: texts may tell the time.
            Some(Err(error)) if told != Some(std::mem::discriminant(&error)) => {
                told = Some(std::mem::discriminant(&error));
                tracing::warn!(%error, "cannot reload certificates; continuing with the previous certificates");
            }
            Some(Err(_)) => {}
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use pacsvault_security::{Authority, Role, pki::Request};

    use super::*;
    use crate::config::Settings;

    #[tokio::test]
    async fn a_running_client_follows_its_certificate_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        let old = Authority::create(&path("old"), wall_now()).expect("a CA");
        let new = old.follow(&path("new"), wall_now()).expect("the next CA");
        let put = |ca: &str, by: &Authority, name: &str| {
            let request = Request { role: Role::Gateway, name, hosts: &[], now: wall_now(), days: 90 };
            let made = by.certify(&request).expect("a valid request");
            for (file, text) in [("ca.pem", ca), ("cert.pem", &made.certificate_pem), ("key.pem", &made.key_pem)] {
                fs::write(path(file), text).expect("written");
            }
        };
        put(old.certificate_pem(), &old, "main");
        let settings = Settings {
            endpoints: Some(vec!["127.0.0.1:1".to_owned()]),
            ca: Some(path("ca.pem")),
            cert: Some(path("cert.pem")),
            key: Some(path("key.pem")),
            ..Settings::default()
        };
        let config = Arc::new(Config::try_from(settings).expect("complete"));
        let first = load(&config).expect("they fit together");
        let peer = Arc::new(TonicPeer::new(first.clone()));
        let signer = Some(Arc::new(CertificateSigner::new(&first).expect("a gateway's")));
        let trust = Trust { config, present: RwLock::new(first.clone()), peer, signer };
        assert!(!trust.look().expect("readable"), "nothing has changed");
        // Half replaced.
        fs::write(path("ca.pem"), new.certificate_pem()).expect("written");
        assert!(trust.look().is_err());
        put(new.certificate_pem(), &new, "other");
        assert!(trust.look().is_err(), "another gateway's");
        assert!(Arc::ptr_eq(&trust.present(), &first));
        put(new.certificate_pem(), &new, "main");
        assert!(trust.look().expect("they fit together"));
        assert_eq!(trust.present().ca_pem(), new.certificate_pem());
        assert!(!trust.look().expect("readable"));
    }
}
