//! The in-memory keyring of a running process.
//!
//! The keyring file is reloaded periodically, because key rotation replaces it and a key provider
//! can revoke access to it.
//!
//! # Invariants
//!
//! - While the file cannot be loaded, the cached keyring remains available for reads until a reload
//!   fails more than [`MAX_STALENESS`] after the first failure. Writes are rejected after the third
//!   consecutive failure. Disabling the key at the provider therefore stops writes after about a
//!   minute and reads after about an hour.
//! - The cached keyring is never replaced by one whose newest generation is older.
//! - After [`Keys::pin`], the cache never contains a keyring of another root key.
//! - The cache of a node never contains a restricted keyring, because a node evaluates the
//!   retention rules and maintains the search index of every tenant.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use pacsvault_model::ids::{ClusterId, Date, WallMillis};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{Class, ErrorCode, RequestError, Warning},
};
use parking_lot::RwLock;

use crate::{Error, Keyring, KeyringFile, signature::PublicKey};

/// The interval between two reloads of the keyring file.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(20);
/// How long the cached keyring remains available for reads while the file cannot be loaded.
pub const MAX_STALENESS: Duration = Duration::from_secs(3_600);
/// The number of consecutive failed reloads that do not yet stop writes. This lets a provider
/// restart without an outage.
const TOLERATED_RELOAD_FAILURES: u32 = 2;

#[derive(Default)]
struct CacheState {
    keyring: Option<Arc<Keyring>>,
    pinned_key: Option<PublicKey>,
    /// The highest argument of [`Keys::activate`].
    activated: u32,
    /// Whether the file ends before the newest generation of `keyring`, which means that an older
    /// file was restored.
    is_file_outdated: bool,
    /// The current run of failed reloads, or `None` if the last reload succeeded.
    reload_failures: Option<ReloadFailures>,
}

/// A run of consecutive failed reloads.
struct ReloadFailures {
    count: u32,
    /// The time of the first failure.
    since: WallMillis,
    last_error: String,
}

/// The tenants that a keyring must cover.
#[derive(Clone, Copy)]
enum Coverage {
    AnyTenants,
    AllTenants,
}

/// A cache of the cluster's keyring. See the module documentation for its behavior when a reload
/// fails.
pub struct Keys {
    path: Option<PathBuf>,
    /// Whether the process may run without a keyring file.
    is_optional: bool,
    coverage: Coverage,
    state: RwLock<CacheState>,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keys")
    }
}

impl Keys {
    /// Returns a cache without a keyring. Every request for keys fails.
    pub fn none() -> Arc<Self> {
        Arc::new(Self {
            path: None,
            is_optional: true,
            coverage: Coverage::AnyTenants,
            state: RwLock::default(),
        })
    }

    /// Returns a cache that always contains `keyring` and is never reloaded.
    pub fn fixed(keyring: Keyring) -> Arc<Self> {
        let state = CacheState {
            keyring: Some(Arc::new(keyring)),
            ..CacheState::default()
        };
        Arc::new(Self {
            path: None,
            is_optional: false,
            coverage: Coverage::AnyTenants,
            state: RwLock::new(state),
        })
    }

    /// Loads the complete keyring at `path` if the file exists. Otherwise, the cache is empty until
    /// a reload finds the file.
    ///
    /// # Errors
    ///
    /// If the file exists, returns the errors of [`Keys::load_complete`].
    pub fn load_optional(
        path: &Path,
        cluster: ClusterId,
        now: WallMillis,
    ) -> Result<Arc<Self>, Error> {
        if path.exists() {
            return Self::load_complete(path, cluster, now);
        }
        Ok(Arc::new(Self {
            path: Some(path.to_owned()),
            is_optional: true,
            coverage: Coverage::AllTenants,
            state: RwLock::default(),
        }))
    }

    /// Loads the keyring at `path`.
    ///
    /// A provider failure is not an error: the cache is then empty until [`Keys::reload`] succeeds.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, is not a keyring, or belongs to a different cluster.
    pub fn load(path: &Path, cluster: ClusterId, now: WallMillis) -> Result<Arc<Self>, Error> {
        Self::load_with(path, cluster, now, Coverage::AnyTenants)
    }

    /// Like [`Keys::load`], but rejects a restricted keyring, both now and in every reload.
    ///
    /// # Errors
    ///
    /// Fails like [`Keys::load`], or with [`Error::Restricted`].
    pub fn load_complete(
        path: &Path,
        cluster: ClusterId,
        now: WallMillis,
    ) -> Result<Arc<Self>, Error> {
        Self::load_with(path, cluster, now, Coverage::AllTenants)
    }

    fn load_with(
        path: &Path,
        cluster: ClusterId,
        now: WallMillis,
        coverage: Coverage,
    ) -> Result<Arc<Self>, Error> {
        let state = match load_keyring(path, cluster, coverage) {
            Ok(keyring) => CacheState {
                keyring: Some(Arc::new(keyring)),
                ..CacheState::default()
            },
            Err(Error::Provider { reason }) => CacheState {
                reload_failures: Some(ReloadFailures {
                    count: 1,
                    since: now,
                    last_error: reason,
                }),
                ..CacheState::default()
            },
            Err(error) => return Err(error),
        };
        Ok(Arc::new(Self {
            path: Some(path.to_owned()),
            is_optional: false,
            coverage,
            state: RwLock::new(state),
        }))
    }

    /// Accepts only keyrings of the root key `key` from now on. The file alone cannot prove its
    /// authenticity, because an attacker who can edit it can also sign it with another key.
    pub fn pin(&self, key: PublicKey, now: WallMillis) {
        let mut state = self.state.write();
        state.pinned_key = Some(key);
        let foreign = state
            .keyring
            .take_if(|keyring| keyring.root_public_key != key);
        if foreign.is_some() {
            state.reload_failures = Some(ReloadFailures {
                count: 1,
                since: now,
                last_error: Error::ForeignRootKey.to_string(),
            });
        }
    }

    /// Lets new data use the generations up to `number`, which every host has.
    pub fn activate(&self, number: u32) {
        if self.state.read().activated >= number {
            return;
        }
        let mut state = self.state.write();
        let activated = number.max(state.activated);
        state.activated = activated;
        if let Some(keyring) = &mut state.keyring {
            Arc::make_mut(keyring).activated = activated;
        }
    }

    /// Reloads the keyring file. Blocks until the provider, if there is one, has responded.
    pub fn reload(&self, cluster: ClusterId, now: WallMillis) {
        let Some(path) = &self.path else { return };
        let loaded = load_keyring(path, cluster, self.coverage);
        let mut state = self.state.write();
        let loaded = loaded.and_then(|keyring| match state.pinned_key {
            Some(key) if key != keyring.root_public_key => Err(Error::ForeignRootKey),
            _ => Ok(keyring),
        });
        match loaded {
            Err(Error::Read { .. }) if self.is_optional && state.keyring.is_none() => {}
            Ok(mut keyring) => {
                keyring.activated = state.activated;
                let newest = keyring.newest_generation();
                state.is_file_outdated = state
                    .keyring
                    .as_ref()
                    .is_some_and(|cached| newest < cached.newest_generation());
                if !state.is_file_outdated && state.keyring.as_deref() != Some(&keyring) {
                    tracing::info!(newest, "keyring loaded");
                    state.keyring = Some(Arc::new(keyring));
                }
                state.reload_failures = None;
            }
            Err(error) => {
                let (failure_count, since) = state
                    .reload_failures
                    .as_ref()
                    .map_or((0, now), |failures| (failures.count, failures.since));
                if failure_count == 0 {
                    tracing::warn!(%error, "cannot load the keyring; reads will use the keys in memory for up to one hour");
                }
                state.reload_failures = Some(ReloadFailures {
                    count: failure_count.saturating_add(1),
                    since,
                    last_error: error.to_string(),
                });
                if now.0.saturating_sub(since.0)
                    > u64::try_from(MAX_STALENESS.as_millis()).unwrap_or(u64::MAX)
                {
                    state.keyring = None;
                }
            }
        }
    }

    /// Returns the keyring for decrypting data.
    ///
    /// # Errors
    ///
    /// Returns `PV-KEYS-UNAVAILABLE` if no keyring is cached.
    pub fn for_read(&self) -> Result<Arc<Keyring>, RequestError> {
        let state = self.state.read();
        state
            .keyring
            .clone()
            .ok_or_else(|| self.unavailable_error(&state))
    }

    /// Returns the keyring for encrypting data.
    ///
    /// # Errors
    ///
    /// Returns `PV-KEYS-UNAVAILABLE` if no keyring is cached, or if the last three reloads failed.
    pub fn for_write(&self) -> Result<Arc<Keyring>, RequestError> {
        let state = self.state.read();
        let within_tolerance = state
            .reload_failures
            .as_ref()
            .is_none_or(|failures| failures.count <= TOLERATED_RELOAD_FAILURES);
        state
            .keyring
            .clone()
            .filter(|_| within_tolerance)
            .ok_or_else(|| self.unavailable_error(&state))
    }

    fn unavailable_error(&self, state: &CacheState) -> RequestError {
        let text = match (&state.reload_failures, &self.path) {
            (
                Some(ReloadFailures {
                    since,
                    last_error: reason,
                    ..
                }),
                _,
            ) => {
                format!(
                    "the request was not processed because the keyring has been unreadable since \
                     {}: {reason}",
                    Date(*since)
                )
            }
            (None, _) => "this process has no keyring; set `keyring` in its configuration to the \
                          cluster's keyring.toml, or use a node or gateway that has the keyring"
                .to_owned(),
        };
        RequestError::new(Class::Retry, ErrorCode::KeysUnavailable, text)
    }

    /// Returns the keyring problems that require action by an operator.
    pub fn warnings(&self) -> Vec<Warning> {
        let state = self.state.read();
        let mut warnings = Vec::new();
        if let Some(ReloadFailures {
            since,
            last_error: reason,
            ..
        }) = &state.reload_failures
        {
            let text = format!(
                "the keyring has been unreadable since {}: {reason}",
                Date(*since)
            );
            let action = "restore access to the keyring; writes are already rejected, and reads \
                          will fail after one hour";
            warnings.push(Warning::new(ErrorCode::KeysUnavailable, text, action));
        }
        if state.is_file_outdated {
            let text = "keyring.toml is older than the keyring in memory, which this process \
                        continues to use";
            let action = "install the latest keyring.toml; otherwise, recent studies will be \
                          unreadable after a restart";
            warnings.push(Warning::new(ErrorCode::KeysUnavailable, text, action));
        }
        if state
            .keyring
            .as_ref()
            .is_some_and(|keyring| keyring.exported_at.is_none())
        {
            warnings.push(Warning::new(
                ErrorCode::KeysNotExported,
                "the encryption keys have no recovery shares; if the key files are lost, every \
                 study becomes unreadable",
                "create recovery shares with `pacsvault security key export` and store them on paper, then \
                 distribute the updated keyring.toml to every process",
            ));
        }
        warnings
    }
}

/// Reloads the keyring every [`RELOAD_INTERVAL`] until `keys` is dropped.
pub async fn reload_keys_periodically(keys: Weak<Keys>, cluster: ClusterId, env: SharedEnv) {
    loop {
        env.sleep(RELOAD_INTERVAL).await;
        let Some(keys) = keys.upgrade() else { return };
        let now = env.wall();
        if blocking(env.as_ref(), move || keys.reload(cluster, now))
            .await
            .is_none()
        {
            return;
        }
    }
}

fn load_keyring(path: &Path, cluster: ClusterId, coverage: Coverage) -> Result<Keyring, Error> {
    let keyring = KeyringFile::load(path)?.keyring;
    match coverage {
        Coverage::AnyTenants => {}
        Coverage::AllTenants => keyring.check_complete()?,
    }
    if keyring.cluster == cluster {
        return Ok(keyring);
    }
    let reason = format!(
        "the keyring belongs to cluster {}, not to cluster {cluster}",
        keyring.cluster
    );
    Err(Error::Malformed {
        path: path.to_owned(),
        reason,
    })
}

#[cfg(test)]
mod tests {
    use pacsvault_runtime::files::IfExists;

    use super::*;
    use crate::{RootKey, file::KEYRING_FILE};

    const CLUSTER: ClusterId = ClusterId([7; 16]);

    fn minutes(count: u64) -> WallMillis {
        WallMillis(count * 60_000)
    }

    fn initial_keyring() -> Keyring {
        Keyring::initial(CLUSTER, &RootKey::new([1; 32]))
    }

    fn save(path: &Path, keyring: Keyring) {
        let file = KeyringFile {
            keyring,
            provider: None,
        };
        file.save(path, IfExists::Replace)
            .expect("save the keyring");
    }

    /// Returns a temporary directory and the path of the initial keyring in it.
    fn saved_keyring() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let path = dir.path().join(KEYRING_FILE);
        save(&path, initial_keyring());
        (dir, path)
    }

    #[test]
    fn optional_keyring_is_loaded_when_it_appears() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let path = dir.path().join(KEYRING_FILE);
        let keys =
            Keys::load_optional(&path, CLUSTER, WallMillis(0)).expect("the file is optional");
        save(&path, initial_keyring());
        keys.reload(CLUSTER, WallMillis(1));
        assert!(keys.for_write().is_ok());
    }

    #[test]
    fn keyring_of_different_cluster_is_rejected() {
        let (_dir, path) = saved_keyring();
        assert!(Keys::load(&path, ClusterId([8; 16]), WallMillis(0)).is_err());
    }

    #[test]
    fn keyring_of_another_root_key_is_never_used() {
        let (_dir, path) = saved_keyring();
        let foreign = Keyring::initial(CLUSTER, &RootKey::new([2; 32]));
        save(&path, foreign.clone());
        let keys = Keys::load(&path, CLUSTER, minutes(0)).expect("load the keyring");
        keys.pin(initial_keyring().root_public_key, minutes(0));
        assert!(keys.for_read().is_err());
        for file in [initial_keyring(), foreign] {
            save(&path, file);
            keys.reload(CLUSTER, minutes(1));
            assert_eq!(
                *keys.for_write().expect("keys are cached"),
                initial_keyring()
            );
        }
        assert!(keys.warnings()[0].message.contains("root key"));
    }

    #[test]
    fn node_never_uses_restricted_keyring() {
        let (_dir, path) = saved_keyring();
        let keys = Keys::load_complete(&path, CLUSTER, WallMillis(0)).expect("load the keyring");
        let tenant = "main".parse().expect("a valid tenant name");
        let restricted = initial_keyring().restrict_to(&[tenant]);
        save(&path, restricted.expect("restrict the keyring"));
        keys.reload(CLUSTER, minutes(1));
        let cached = keys.for_read().expect("reads continue");
        assert_eq!(cached.tenants(), None);
        assert!(keys.warnings()[0].message.contains("restricted"));
        let error = Keys::load_complete(&path, CLUSTER, minutes(2)).err();
        assert_eq!(error, Some(Error::Restricted));
        assert!(Keys::load(&path, CLUSTER, minutes(2)).is_ok());
    }

    #[test]
    fn keyring_without_recovery_shares_causes_warning() {
        let (_dir, path) = saved_keyring();
        let keys = Keys::load(&path, CLUSTER, WallMillis(0)).expect("load the keyring");
        assert_eq!(keys.warnings()[0].code, ErrorCode::KeysNotExported);
    }

    #[test]
    fn unreadable_keyring_stops_writes_then_reads() {
        let (dir, path) = saved_keyring();
        let keys = Keys::load(&path, CLUSTER, WallMillis(0)).expect("load the keyring");
        let hidden = dir.path().join("hidden");
        std::fs::rename(&path, &hidden).expect("hide the file");
        keys.reload(CLUSTER, minutes(1));
        keys.reload(CLUSTER, minutes(2));
        assert!(keys.for_write().is_ok(), "two failures must be tolerated");
        keys.reload(CLUSTER, minutes(3));
        assert_eq!(
            keys.for_write().expect_err("writes are rejected").code,
            ErrorCode::KeysUnavailable
        );
        keys.reload(CLUSTER, minutes(60));
        assert!(keys.for_read().is_ok());
        keys.reload(CLUSTER, minutes(62));
        assert!(keys.for_read().is_err());
        std::fs::rename(&hidden, &path).expect("restore the file");
        keys.reload(CLUSTER, minutes(63));
        assert!(keys.for_read().is_ok() && keys.for_write().is_ok());
    }

    /// The process missed a rotation, and its only generation has since been retired.
    #[test]
    fn later_keyring_is_loaded_without_a_common_generation() {
        let (_dir, path) = saved_keyring();
        let keys = Keys::load(&path, CLUSTER, WallMillis(0)).expect("load the keyring");
        let mut later = initial_keyring()
            .with_generations(&RootKey::new([1; 32]), 2)
            .expect("the root key matches");
        later.generations.remove(&1);
        save(&path, later.clone());
        keys.reload(CLUSTER, minutes(2));
        assert_eq!(*keys.for_write().expect("writes continue"), later);
    }

    #[test]
    fn outdated_file_does_not_replace_rotated_keyring() {
        let (_dir, path) = saved_keyring();
        let keys = Keys::load(&path, CLUSTER, WallMillis(0)).expect("load the keyring");
        let rotated = initial_keyring().with_generations(&RootKey::new([1; 32]), 2);
        save(&path, rotated.expect("the root key matches"));
        keys.reload(CLUSTER, minutes(64));
        assert_eq!(keys.for_write().expect("a keyring").active_generation(), 1);
        keys.activate(2);
        save(&path, initial_keyring());
        keys.reload(CLUSTER, minutes(65));
        let cached = keys.for_write().expect("writes continue");
        assert_eq!(cached.active_generation(), 2);
        assert!(keys.warnings()[0].message.contains("older"));
    }
}
