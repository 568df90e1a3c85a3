//! Keeps the certificate, the CAs and the keys of an enrolled host current.
//!
//! A host regularly sends its state to a storage node, and installs what is newer in the response.
//! Its key stays the same, so this needs no leader. A host whose `ca.pem` has no signature of the
//! root key, as on Kubernetes, only renews its certificate.
//!
//! # Invariants
//!
//! - CAs are replaced only by a later version with the signature of the same root key.
//! - Keys are accepted only from a holder of a trusted host CA, or from an operator.
//! - The keyring keeps its key provider.
//! - Each file is replaced atomically. A crash between two files leaves a state that the next
//!   exchange completes, because a node accepts both the old and the new certificate for it.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, chown},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use pacsvault_keys::{Keyring, KeyringFile, SignedTrust, bundle::Bundle};
use pacsvault_model::{ids::Digest, wire::v1};
use pacsvault_runtime::{
    files::{self, IfExists},
    wall_now,
};
use pacsvault_security::{
    Credentials, Error as SecurityError, Expiry, Identity, Role, TrustStore,
    identity::{Chain, has_host_authority, is_request, key_digest, parse_chain},
    pki::{HOST_CA_FILE, HostAuthority, IssuedCertificate, split_pem_blocks},
};
use parking_lot::Mutex;
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use crate::enrollment;

const EXCHANGE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a process with a valid certificate waits for an update before it starts without one.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The validity of a certificate that a storage node signs for itself at startup.
const RESTART_LIFETIME: Duration = Duration::from_secs(86_400);

/// Keeps an operator's update from being overwritten with the result of a concurrent exchange.
static INSTALLATION: Mutex<()> = Mutex::new(());

/// The files of one host.
#[derive(Clone)]
pub struct Renewal {
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub keyring: Option<PathBuf>,
}

/// The loaded credentials and keys of a process, and the addresses of the nodes.
pub struct Process {
    pub endpoints: Vec<String>,
    pub credentials: Arc<Credentials>,
    pub keyring: Option<Arc<Keyring>>,
}

impl Renewal {
    /// Updates the files before a process loads them. A storage node whose certificate has expired
    /// signs its own, so that a whole cluster can start. Any other node with a certificate request
    /// waits until the cluster has admitted its key.
    ///
    /// # Errors
    ///
    /// Fails if the certificate has expired and no node renews it. Loading the files reports any other
    /// defect.
    pub async fn ensure_current(&self, endpoints: &[String]) -> io::Result<()> {
        let Some(chain) = self.enrolled_chain() else {
            return Ok(());
        };
        let is_expired = self
            .load()
            .is_err_and(|error| matches!(error.downcast(), Ok(SecurityError::NotValidNow { .. })));
        if (is_expired || is_request(&chain))
            && let Ok(authority) = HostAuthority::open(&self.ca)
            && let Ok(identity) = Identity::from_certificate(&chain[0])
            && identity.role == Role::Node
        {
            let renewed =
                authority.certify(&identity, &chain[0], None, wall_now(), RESTART_LIFETIME);
            replace(
                &self.certificate,
                &renewed.map_err(io::Error::other)?,
                0o644,
            )?;
        }
        if let Ok(credentials) = self.load() {
            if SignedTrust::parse(credentials.ca_pem()).is_some() {
                let _ = timeout(STARTUP_TIMEOUT, self.update_and_confirm(endpoints)).await;
            }
            return Ok(());
        }
        loop {
            match self.update_and_confirm(endpoints).await {
                Err(error) if is_request(&chain) => {
                    tracing::info!(%error, "waiting for the first certificate")
                }
                Err(error) if is_expired => return Err(error),
                Ok(()) | Err(_) => return Ok(()),
            }
            sleep(EXCHANGE_INTERVAL).await;
        }
    }

    /// Repeats the exchange until `process` returns `None`.
    pub async fn run(self, process: impl Fn() -> Option<Process>) {
        let mut has_renewed = false;
        let mut logged_error = None;
        for round in 0_usize.. {
            sleep(EXCHANGE_INTERVAL).await;
            let Some(Process {
                mut endpoints,
                credentials,
                keyring,
            }) = process()
            else {
                return;
            };
            if self.enrolled_chain().is_none() {
                continue;
            }
            // Any one node can be outdated.
            let first = round % endpoints.len().max(1);
            endpoints.rotate_left(first);
            let result = self
                .exchange(&endpoints, Some(&credentials), keyring, !has_renewed)
                .await;
            has_renewed |= result.is_ok();
            let error = result.err().map(|error| error.to_string());
            if let Some(error) = error.as_ref().filter(|_| error != logged_error) {
                tracing::warn!(%error, "cannot renew the certificate or the keys; will retry");
            }
            logged_error = error;
        }
    }

    /// Installs the CAs and the keys of `update` on a host that has loaded `keyring`, and returns
    /// whether a file has changed. The caller must have authenticated the sender. If the keys change,
    /// this blocks while a key provider responds.
    ///
    /// # Errors
    ///
    /// Fails if the keys cannot be decrypted, or if a file cannot be read or written.
    pub fn install(&self, update: &v1::HostUpdate, keyring: Option<&Keyring>) -> io::Result<bool> {
        let _guard = INSTALLATION.lock();
        let is_replaced = self.install_ca(&update.ca)?;
        let loaded = self.keyring.as_ref().zip(keyring);
        let Some((path, keyring)) = loaded.filter(|_| !update.secrets.is_empty()) else {
            return Ok(is_replaced);
        };
        let secrets = Bundle::decrypt_update(&update.secrets, keyring).map_err(io::Error::other)?;
        let ca = read(&self.ca)?;
        let is_current =
            |authority: &HostAuthority| authority.is_certified_by(first_ca(&ca), wall_now());
        if let Some(pem) = secrets.files.get(HOST_CA_FILE)
            && let Ok(installed) = HostAuthority::open(&self.ca)
            && installed.pem != *pem
            && !is_current(&installed)
            && is_current(&HostAuthority { pem: pem.clone() })
        {
            replace(&self.ca.with_file_name(HOST_CA_FILE), pem, 0o600)?;
        }
        let merge = |keyring: &Keyring| {
            let mut merged = keyring.clone();
            merged.merge(secrets.keyring.clone(), update.oldest_key_generation);
            (merged != *keyring).then_some(merged)
        };
        if merge(keyring).is_none() {
            return Ok(is_replaced);
        }
        let KeyringFile { keyring, provider } =
            KeyringFile::load(path).map_err(io::Error::other)?;
        let Some(keyring) = merge(&keyring) else {
            return Ok(is_replaced);
        };
        let text = KeyringFile { keyring, provider }.to_text(path);
        replace(path, &text.map_err(io::Error::other)?, 0o600)?;
        Ok(true)
    }

    fn install_ca(&self, text: &str) -> io::Result<bool> {
        let is_later = self.is_later_ca(text)?;
        if is_later {
            replace(&self.ca, text, 0o644)?;
        }
        Ok(is_later)
    }

    fn is_later_ca(&self, text: &str) -> io::Result<bool> {
        let current = SignedTrust::parse(&read(&self.ca)?);
        Ok(current.is_some_and(|current| current.is_replaced_by(text)))
    }

    /// Returns the host's chain, unless its certificate is renewed by other means.
    fn enrolled_chain(&self) -> Option<Chain> {
        let chain = parse_chain(&read(&self.certificate).ok()?).ok()?;
        let is_enrolled = has_host_authority(&chain[1..])
            || is_request(&chain)
            || SignedTrust::parse(&read(&self.ca).ok()?).is_some();
        is_enrolled.then_some(chain)
    }

    /// Runs the exchange for a process that has not loaded the files yet.
    async fn update_and_confirm(&self, endpoints: &[String]) -> io::Result<()> {
        let exchange = async || {
            // A keyring that cannot be read has its own warning, and must not prevent a renewal.
            let path = self.keyring.clone();
            let file = spawn_blocking(|| KeyringFile::load(&path?).ok()).await?;
            let keyring = file.map(|file| Arc::new(file.keyring));
            let credentials = self.load().ok();
            self.exchange(endpoints, credentials.as_ref(), keyring, false)
                .await
        };
        if exchange().await? {
            let _ = exchange().await;
        }
        Ok(())
    }

    /// Confirms the loaded credentials and keys, and installs the response. Returns whether the CAs or
    /// the keys have changed.
    async fn exchange(
        &self,
        endpoints: &[String],
        credentials: Option<&Credentials>,
        keyring: Option<Arc<Keyring>>,
        must_renew: bool,
    ) -> io::Result<bool> {
        let host = IssuedCertificate {
            certificate_pem: read(&self.certificate)?,
            key_pem: read(&self.key)?,
        };
        let is_signed = SignedTrust::parse(&read(&self.ca)?).is_some();
        let keyring = keyring.filter(|_| is_signed);
        let tenants = keyring.as_deref().and_then(Keyring::tenants);
        let request = v1::EnrollRequest {
            state: Some(v1::HostState {
                trust_serial: credentials.and_then(trust_serial).unwrap_or(0),
                key_generation: keyring.as_deref().map_or(0, Keyring::newest_generation),
            }),
            tenants: tenants.iter().flatten().map(ToString::to_string).collect(),
            wants_keys: keyring.is_some(),
            ..Default::default()
        };
        // No secret is sent, so the server is authenticated only after it has named the new CAs.
        let accept = |response, server| self.accept(response, server, &host, must_renew);
        let (update, is_replaced) =
            enrollment::request(endpoints, &host, None, &request, accept).await?;
        let files = self.clone();
        Ok(
            spawn_blocking(move || files.install(&update, keyring.as_deref())).await??
                || is_replaced,
        )
    }

    /// Verifies a response, and installs its CAs and, if it is needed, its certificate. Returns the
    /// update, and whether the CAs have changed.
    fn accept(
        &self,
        response: v1::EnrollResponse,
        server: Digest,
        host: &IssuedCertificate,
        must_renew: bool,
    ) -> io::Result<(v1::HostUpdate, bool)> {
        let _guard = INSTALLATION.lock();
        let update = response.update.unwrap_or_default();
        let ca = if self.is_later_ca(&update.ca)? {
            update.ca.clone()
        } else {
            read(&self.ca)?
        };
        let verify =
            |certificate| Credentials::from_pem(&ca, certificate, &host.key_pem, wall_now());
        let renewed = verify(&response.certificate).map_err(io::Error::other)?;
        let chain = parse_chain(&host.certificate_pem).map_err(io::Error::other)?;
        let issuers = &renewed.chain()[1..];
        if Identity::from_certificate(&chain[0]).ok().as_ref() != Some(renewed.identity())
            || issuers.len() != 1
            || key_digest(issuers).ok() != Some(server)
        {
            return Err(io::Error::other(
                "the certificate has another identity or issuer",
            ));
        }
        let is_replaced = self.install_ca(&update.ca)?;
        // A certificate is not valid yet if it was issued while this host's clock was ahead.
        let is_due = must_renew
            || verify(&host.certificate_pem).is_err()
            || Expiry::of_chain(&chain).is_none_or(|expiry| expiry.renew_from <= wall_now());
        let has_new_issuer = if SignedTrust::parse(&ca).is_some() {
            !is_from_first_ca(&ca, &chain) && is_from_first_ca(&ca, renewed.chain())
        } else {
            chain[1..] != *issuers
        };
        if is_due || has_new_issuer {
            replace(&self.certificate, &response.certificate, 0o644)?;
            tracing::info!("certificate renewed");
        }
        Ok((update, is_replaced))
    }

    fn load(&self) -> io::Result<Credentials> {
        let [ca, certificate, key] =
            [&self.ca, &self.certificate, &self.key].map(|path| read(path));
        Credentials::from_pem(&ca?, &certificate?, &key?, wall_now()).map_err(io::Error::other)
    }
}

/// Returns the serial of the CAs in `credentials`, once the first of them has issued the certificate.
fn trust_serial(credentials: &Credentials) -> Option<u64> {
    let ca = credentials.ca_pem();
    let trust = SignedTrust::parse(ca).filter(|_| is_from_first_ca(ca, credentials.chain()));
    Some(trust?.record.serial)
}

/// Returns the CA that issues new certificates.
fn first_ca(ca_pem: &str) -> &str {
    split_pem_blocks(ca_pem).next().unwrap_or_default()
}

fn is_from_first_ca(ca_pem: &str, chain: &[rustls::pki_types::CertificateDer<'_>]) -> bool {
    TrustStore::parse(first_ca(ca_pem), "ca.pem")
        .is_ok_and(|trust| trust.verify(chain, wall_now()).is_ok())
}

fn read(path: &Path) -> io::Result<String> {
    fs::read_to_string(path)
        .map_err(|error| io::Error::other(format!("cannot read {}: {error}", path.display())))
}

/// Replaces a file and keeps its owner, because root may run a command with the files of a service.
fn replace(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let owner = fs::metadata(path)?;
    files::write(path, text.as_bytes(), mode, IfExists::Replace)
        .map_err(|error| io::Error::other(format!("cannot write {}: {error}", path.display())))?;
    // Only root can change the owner, and only root needs to.
    let _ = chown(path, Some(owner.uid()), Some(owner.gid()));
    Ok(())
}
