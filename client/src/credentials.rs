//! Reloads the certificates of a running client, so that they can be renewed without a restart.
//!
//! The transport and the receipt signer switch to new certificates together. The files are ignored
//! if they are inconsistent, for example while they are being replaced, or if they belong to
//! another identity or cluster.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{ErrorCode, Warning},
};
use pacsvault_runtime::wall_now;
use pacsvault_security::{Credentials, Error, credentials::CredentialPaths};
use pacsvault_transport::{CertificateSigner, TonicPeer};
use parking_lot::RwLock;

use crate::config::Config;

/// The interval between checks of the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Reads and validates the certificate files named in `config`.
pub fn load(config: &Config) -> Result<Arc<Credentials>, Error> {
    let files = CredentialPaths {
        ca: &config.ca,
        certificate: &config.cert,
        key: &config.key,
    };
    Credentials::load(files, wall_now()).map(Arc::new)
}

/// The current credentials and the components that use them.
pub struct CredentialStore {
    pub config: Arc<Config>,
    pub current: RwLock<Arc<Credentials>>,
    pub peer: Arc<TonicPeer>,
    /// `None` if nodes sign the receipts.
    pub signer: Option<Arc<CertificateSigner>>,
    /// The reason why the last reload failed, if it did.
    pub reload_error: RwLock<Option<String>>,
}

impl CredentialStore {
    /// Returns the current credentials.
    pub fn current(&self) -> Arc<Credentials> {
        self.current.read().clone()
    }

    /// Returns a warning if the files on disk cannot replace the current credentials.
    pub fn reload_warning(&self) -> Option<Warning> {
        let error = self.reload_error.read().clone()?;
        Some(Warning::new(
            ErrorCode::InvalidConfig,
            format!("the certificate files cannot be loaded: {error}"),
            "correct the files; the previous certificates remain in use until a restart",
        ))
    }

    /// Reloads the files, and returns whether the credentials changed.
    fn reload(&self) -> Result<bool, Error> {
        let current = self.current();
        let loaded = load(&self.config)?;
        if (loaded.chain(), loaded.ca_pem()) == (current.chain(), current.ca_pem()) {
            return Ok(false);
        }
        if loaded.cluster() != current.cluster() {
            return Err(Error::ClusterMismatch {
                expected: current.cluster(),
                found: loaded.cluster(),
            });
        }
        if loaded.identity() != current.identity() {
            let [expected, found] =
                [&current, &loaded].map(|credentials| credentials.identity().to_string());
            return Err(Error::WrongName { expected, found });
        }
        // Only the signer can fail to reload. It is updated first, so that a failure leaves the
        // transport unchanged.
        self.signer
            .iter()
            .try_for_each(|signer| signer.reload(&loaded))?;
        self.peer.reload(loaded.clone());
        *self.current.write() = loaded;
        Ok(true)
    }
}

/// Reloads the files periodically until the client is dropped.
pub async fn reload_periodically(store: Weak<CredentialStore>, env: SharedEnv) {
    let mut last_logged = None;
    loop {
        env.sleep(RELOAD_INTERVAL).await;
        let Some(store) = store.upgrade() else { return };
        let reload = move || {
            let result = store.reload();
            let error = result.as_ref().err().map(ToString::to_string);
            *store.reload_error.write() = error;
            result
        };
        match blocking(env.as_ref(), reload).await {
            Some(Ok(false)) => last_logged = None,
            Some(Ok(true)) => tracing::info!("certificates reloaded"),
            // Log a repeated error only once. Compare its kind, because its message can contain the
            // current time.
            Some(Err(error)) if last_logged != Some(std::mem::discriminant(&error)) => {
                last_logged = Some(std::mem::discriminant(&error));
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

    use pacsvault_security::{Authority, Role, pki::CertificateRequest};

    use super::*;
    use crate::config::Settings;

    #[tokio::test]
    async fn reload_accepts_only_consistent_files_for_same_identity() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        let old = Authority::create(&path("old"), wall_now()).expect("a CA");
        let new = old
            .create_successor(&path("new"), wall_now())
            .expect("the next CA");
        let write_files = |ca: &str, issuer: &Authority, name: &str| {
            let request = CertificateRequest {
                role: Role::Gateway,
                name,
                hosts: &[],
                now: wall_now(),
                days: 90,
            };
            let issued = issuer.certify(&request).expect("a valid request");
            for (file, text) in [
                ("ca.pem", ca),
                ("cert.pem", &issued.certificate_pem),
                ("key.pem", &issued.key_pem),
            ] {
                fs::write(path(file), text).expect("written");
            }
        };
        write_files(old.certificate_pem(), &old, "main");
        let settings = Settings {
            endpoints: Some(vec!["127.0.0.1:1".to_owned()]),
            ca: Some(path("ca.pem")),
            cert: Some(path("cert.pem")),
            key: Some(path("key.pem")),
            ..Settings::default()
        };
        let config = Arc::new(Config::try_from(settings).expect("complete"));
        let initial = load(&config).expect("the files are consistent");
        let peer = Arc::new(TonicPeer::new(initial.clone()));
        let signer = Some(Arc::new(
            CertificateSigner::new(&initial).expect("a gateway can sign receipts"),
        ));
        let store = CredentialStore {
            config,
            current: RwLock::new(initial.clone()),
            peer,
            signer,
            reload_error: RwLock::default(),
        };
        assert!(!store.reload().expect("readable"), "nothing has changed");
        // Only the CA certificate has been replaced so far.
        fs::write(path("ca.pem"), new.certificate_pem()).expect("written");
        assert!(store.reload().is_err());
        write_files(new.certificate_pem(), &new, "other");
        assert!(
            store.reload().is_err(),
            "the certificate belongs to another gateway"
        );
        assert!(Arc::ptr_eq(&store.current(), &initial));
        write_files(new.certificate_pem(), &new, "main");
        assert!(store.reload().expect("the files are consistent"));
        assert_eq!(store.current().ca_pem(), new.certificate_pem());
        assert!(!store.reload().expect("readable"));
    }
}
