//! Key files: `recovery.key`, which contains the root key, and `keyring.toml`, which processes
//! load.
//!
//! `keyring.toml` contains its secrets either in plaintext or encrypted under a key that a
//! [`Provider`] wraps. In the second case, the file alone is not sufficient to decrypt any data.
//!
//! # Invariants
//!
//! - Both files are created with mode 0600 and become visible atomically.
//! - Saving `recovery.key` never overwrites an existing file.
//! - A complete keyring is loaded only if the root key that it names has signed every generation.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use pacsvault_model::ids::{ClusterId, Digest, Tenant, WallMillis};
use pacsvault_runtime::files::IfExists;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{
    Error, Keyring, RootKey, hex,
    keyring::Generation,
    message::{decrypt, encrypt},
    provider::Provider,
    secret::Secret,
    tenant_keys::TenantKeys,
};

/// The name of the root key file.
pub const ROOT_KEY_FILE: &str = "recovery.key";
/// The name of the keyring file, which is stored next to the cluster's CA certificate by default.
pub const KEYRING_FILE: &str = "keyring.toml";

const FORMAT_VERSION: u32 = 1;
const FILE_MODE: u32 = 0o600;
const HEADER_COMMENT: &str = "# Encryption keys of a pacsvault cluster. Anyone who can read this \
                              file can decrypt\n# the studies of every tenant that it covers. \
                              Protect it like a private key, and do not\n# store it on the disks \
                              that hold shards. See `pacsvault security key --help`.\n";

/// Returns the default keyring path, next to the CA certificate `ca`, if a file exists there.
pub fn find_keyring_next_to(ca: &Path) -> Option<PathBuf> {
    Some(ca.with_file_name(KEYRING_FILE)).filter(|path| path.is_file())
}

/// The on-disk format of `keyring.toml`. It has either `secrets`, or all of `encrypted`, `key` and
/// `provider`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct KeyringToml {
    format: u32,
    cluster: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    exported_millis: Option<u64>,
    /// `Secrets` serialized as TOML, encrypted with `key` and encoded as hexadecimal.
    #[serde(skip_serializing_if = "Option::is_none")]
    encrypted: Option<String>,
    /// The key that decrypts `encrypted`, wrapped by the provider.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    provider: Option<Provider>,
    #[serde(skip_serializing_if = "Option::is_none")]
    secrets: Option<Secrets>,
}

/// The secrets of a keyring in serializable form. Each secret is 64 hexadecimal digits.
#[derive(Serialize, Deserialize)]
pub(crate) struct Secrets {
    root_public_key: String,
    /// The naming key, or the tenant naming keys.
    names: StoredKeys,
    generations: Vec<StoredGeneration>,
}

#[derive(Serialize, Deserialize)]
struct StoredGeneration {
    number: u32,
    signature: String,
    /// The generation key, or the tenant keys.
    secret: StoredKeys,
}

/// One secret in a complete keyring, or a table of keys by tenant in a restricted keyring.
#[derive(Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "expected a secret, or a table of secrets by tenant"
)]
enum StoredKeys {
    All(String),
    Named(BTreeMap<String, String>),
}

impl From<&TenantKeys> for StoredKeys {
    fn from(keys: &TenantKeys) -> Self {
        match keys {
            TenantKeys::All(parent) => Self::All(hex::encode(parent.expose())),
            TenantKeys::Named(keys) => Self::Named(
                keys.iter()
                    .map(|(tenant, key)| (tenant.to_string(), hex::encode(key.expose())))
                    .collect(),
            ),
        }
    }
}

impl StoredKeys {
    fn parse(&self) -> Option<TenantKeys> {
        match self {
            Self::All(parent) => parse_secret(parent).map(TenantKeys::All),
            Self::Named(keys) => keys
                .iter()
                .map(|(tenant, key)| Some((tenant.parse::<Tenant>().ok()?, parse_secret(key)?)))
                .collect::<Option<_>>()
                .map(TenantKeys::Named),
        }
    }
}

/// Parses a secret from 64 hexadecimal digits, reusing the parser of `Digest`.
fn parse_secret(text: &str) -> Option<Secret> {
    text.trim()
        .parse::<Digest>()
        .ok()
        .map(|Digest(bytes)| Secret::new(bytes))
}

impl From<&Keyring> for Secrets {
    fn from(keyring: &Keyring) -> Self {
        let to_stored = |(number, generation): (&u32, &Generation)| StoredGeneration {
            number: *number,
            signature: hex::encode(&generation.signature),
            secret: StoredKeys::from(&generation.keys),
        };
        Self {
            root_public_key: hex::encode(&keyring.root_public_key),
            names: StoredKeys::from(&keyring.naming_keys),
            generations: keyring.generations.iter().map(to_stored).collect(),
        }
    }
}

impl Secrets {
    /// Builds the keyring. Returns `None` if a secret is malformed, there is no generation, or a
    /// generation has the number 0 or does not cover the same tenants as the naming key.
    pub(crate) fn to_keyring(
        &self,
        cluster: ClusterId,
        exported_at: Option<WallMillis>,
    ) -> Option<Keyring> {
        let parse_generation = |stored: &StoredGeneration| {
            Some((
                stored.number,
                Generation {
                    keys: stored.secret.parse()?,
                    signature: hex::decode(&stored.signature)?,
                },
            ))
        };
        let generations: BTreeMap<u32, Generation> = self
            .generations
            .iter()
            .map(parse_generation)
            .collect::<Option<_>>()?;
        let naming_keys = self.names.parse()?;
        let is_valid = !generations.is_empty()
            && !generations.contains_key(&0)
            && generations
                .values()
                .all(|generation| generation.keys.tenants() == naming_keys.tenants());
        is_valid.then_some(Keyring {
            cluster,
            root_public_key: hex::decode(&self.root_public_key)?.try_into().ok()?,
            generations,
            activated: 0,
            exported_at,
            naming_keys,
        })
    }
}

/// The decrypted contents of a keyring file.
pub struct KeyringFile {
    pub keyring: Keyring,
    /// The provider that protects the file, or `None` if the file stores the secrets in plaintext.
    pub provider: Option<Provider>,
}

impl KeyringFile {
    /// Reads a keyring file. If the file names a provider, this call blocks while the provider
    /// unwraps the file's key.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Read`] if the file cannot be read, [`Error::Malformed`] if it is invalid,
    /// and [`Error::Provider`] if the provider fails.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text = fs::read_to_string(path).map_err(|source| Error::Read {
            path: path.to_owned(),
            source: source.into(),
        })?;
        let text = Zeroizing::new(text);
        let malformed = |reason: &str| Error::Malformed {
            path: path.to_owned(),
            reason: reason.to_owned(),
        };
        let file: KeyringToml =
            toml::from_str(&text).map_err(|error| malformed(error.message()))?;
        if file.format != FORMAT_VERSION {
            return Err(malformed(&format!(
                "unsupported keyring format {}; upgrade this binary",
                file.format
            )));
        }
        let cluster: ClusterId = file
            .cluster
            .parse()
            .map_err(|_| malformed("the `cluster` field is not a valid cluster ID"))?;
        let (secrets, provider) = match (file.secrets, file.provider, file.encrypted.zip(file.key))
        {
            (Some(secrets), None, None) => (secrets, None),
            (None, Some(provider), Some((encrypted, key))) => {
                let key = provider.unwrap_key(&key)?;
                let encrypted = hex::decode(&encrypted)
                    .ok_or_else(|| malformed("the `encrypted` field is not valid hexadecimal"))?;
                let text = decrypt(&key, &cluster.0, &encrypted)
                    .map_err(|_| malformed("the `encrypted` field cannot be decrypted"))?;
                let text = Zeroizing::new(
                    String::from_utf8(text)
                        .map_err(|_| malformed("the decrypted secrets are not valid UTF-8"))?,
                );
                (
                    toml::from_str(&text).map_err(|error| malformed(error.message()))?,
                    Some(provider),
                )
            }
            _ => {
                return Err(malformed(
                    "expected either `secrets`, or `provider` together with `encrypted` and `key`",
                ));
            }
        };
        let keyring = secrets.to_keyring(cluster, file.exported_millis.map(WallMillis));
        let keyring = keyring.ok_or_else(|| {
            malformed(
                "each secret must be 64 hexadecimal digits, and each generation must cover the \
                 same tenants as `names`",
            )
        })?;
        if let Some(number) = keyring.find_forged_generation() {
            return Err(malformed(&format!(
                "generation {number} is not signed by the root key; install an unmodified keyring"
            )));
        }
        Ok(Self { keyring, provider })
    }

    /// Writes the keyring file atomically. `if_exists` determines whether an existing file is
    /// replaced.
    ///
    /// If there is a provider, this function checks before writing that the provider can unwrap the
    /// key that it has just wrapped.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Provider`] if the provider fails and [`Error::Malformed`] if serialization
    /// fails. An existing file is then unchanged. After [`Error::Write`], the file is either
    /// unchanged or has the complete new content, which may not survive a power loss.
    pub fn save(&self, path: &Path, if_exists: IfExists) -> Result<(), Error> {
        write_key_file(path, &self.to_text(path)?, if_exists)
    }

    /// Returns the contents of the file. `path` appears in error messages.
    ///
    /// # Errors
    ///
    /// Fails like [`KeyringFile::save`].
    pub fn to_text(&self, path: &Path) -> Result<Zeroizing<String>, Error> {
        let secrets = Secrets::from(&self.keyring);
        let cluster = self.keyring.cluster;
        let exported_millis = self.keyring.exported_at.map(|exported| exported.0);
        let mut file = KeyringToml {
            format: FORMAT_VERSION,
            cluster: cluster.to_string(),
            exported_millis,
            ..KeyringToml::default()
        };
        if let Some(provider) = &self.provider {
            let key = Secret::generate();
            let text = Zeroizing::new(toml::to_string(&secrets).unwrap_or_default());
            file.encrypted = Some(hex::encode(&encrypt(&key, &cluster.0, text.as_bytes())));
            let wrapped_key = provider.wrap_key(&key)?;
            if provider.unwrap_key(&wrapped_key)? != key {
                return Err(Error::Provider {
                    reason: "the provider did not return the original key in an encrypt and \
                             decrypt test"
                        .to_owned(),
                });
            }
            file.key = Some(wrapped_key);
            file.provider = Some(provider.clone());
        } else {
            file.secrets = Some(secrets);
        }
        let text = toml::to_string(&file).map_err(|error| Error::Malformed {
            path: path.to_owned(),
            reason: error.to_string(),
        })?;
        Ok(Zeroizing::new(format!("{HEADER_COMMENT}{text}")))
    }
}

impl RootKey {
    /// Reads `recovery.key`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Read`] if the file cannot be read, and [`Error::Malformed`] if it is not a
    /// root key.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text = fs::read_to_string(path).map_err(|source| Error::Read {
            path: path.to_owned(),
            source: source.into(),
        })?;
        Self::parse(&Zeroizing::new(text)).ok_or_else(|| Error::Malformed {
            path: path.to_owned(),
            reason: "expected 64 hexadecimal digits".to_owned(),
        })
    }

    /// Parses the contents of `recovery.key`. Returns `None` unless `text` is 64 hexadecimal
    /// digits.
    pub fn parse(text: &str) -> Option<Self> {
        parse_secret(text).map(Self)
    }

    /// Writes the root key to a new file.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Write`] if the file already exists or cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), Error> {
        write_key_file(
            path,
            &Zeroizing::new(format!("{}\n", hex::encode(self.0.expose()))),
            IfExists::Fail,
        )
    }
}

fn write_key_file(path: &Path, text: &str, if_exists: IfExists) -> Result<(), Error> {
    let write_error = |source: io::Error| Error::Write {
        path: PathBuf::from(path),
        source: source.into(),
    };
    pacsvault_runtime::files::write(path, text.as_bytes(), FILE_MODE, if_exists)
        .map_err(write_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keyring_file_round_trips() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let path = dir.path().join(KEYRING_FILE);
        let saved = save_sample_keyring(&path);
        assert!(saved.save(&path, IfExists::Fail).is_err());
        assert_eq!(
            KeyringFile::load(&path).expect("load the keyring").keyring,
            saved.keyring
        );
    }

    #[test]
    fn restricted_keyring_file_contains_no_cluster_wide_secret() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let path = dir.path().join(KEYRING_FILE);
        let complete = save_sample_keyring(&path).keyring;
        let tenants = ["clinic", "main"].map(|name| name.parse().expect("a valid tenant name"));
        let restricted = KeyringFile {
            keyring: complete
                .restrict_to(&tenants)
                .expect("restrict the keyring"),
            provider: None,
        };
        restricted
            .save(&path, IfExists::Replace)
            .expect("save the keyring");
        let loaded = KeyringFile::load(&path).expect("load the keyring");
        assert_eq!(loaded.keyring, restricted.keyring);
        let text = fs::read_to_string(&path).expect("read the file");
        let generations = complete.generations.values().map(|entry| &entry.keys);
        for keys in generations.chain([&complete.naming_keys]) {
            let parent = keys.parent().expect("the keyring is complete");
            assert!(!text.contains(&hex::encode(parent.expose())));
        }
        fs::write(&path, text.replacen("clinic", "other", 1)).expect("write the file");
        assert!(KeyringFile::load(&path).is_err(), "the tenants differ");
    }

    #[test]
    fn root_key_is_saved_once_and_never_overwritten() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let path = dir.path().join(ROOT_KEY_FILE);
        let root = RootKey::new([5; 32]);
        root.save(&path).expect("save the root key");
        assert!(RootKey::load(&path).expect("load the root key").0 == root.0);
        assert!(root.save(&path).is_err(), "the root key was overwritten");
    }

    #[test]
    fn newer_keyring_format_is_rejected() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let path = dir.path().join(KEYRING_FILE);
        save_sample_keyring(&path);
        let text = fs::read_to_string(&path).expect("read the file");
        fs::write(&path, text.replace("format = 1", "format = 2")).expect("write the file");
        let error = KeyringFile::load(&path)
            .err()
            .expect("format 2 is unsupported");
        assert!(error.to_string().contains("upgrade"));
    }

    #[test]
    fn edited_keyring_is_rejected() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let path = dir.path().join(KEYRING_FILE);
        let keyring = save_sample_keyring(&path).keyring;
        let text = fs::read_to_string(&path).expect("read the file");
        let forged = "07".repeat(32);
        let replace = |keys: &TenantKeys| {
            let secret = keys.parent().expect("the keyring is complete");
            text.replace(&hex::encode(secret.expose()), &forged)
        };
        for edited in [
            format!(
                "{text}[[secrets.generations]]\nnumber = 4\nsignature = ''\n\
                 secret = '{forged}'"
            ),
            text.replace("number = 3", "number = 4"),
            replace(&keyring.generations[&2].keys),
            replace(&keyring.naming_keys),
        ] {
            fs::write(&path, edited).expect("write the file");
            let error = KeyringFile::load(&path)
                .err()
                .expect("the file is rejected");
            assert!(error.to_string().contains("not signed"), "{error}");
        }
    }

    fn save_sample_keyring(path: &Path) -> KeyringFile {
        let root = RootKey::new([5; 32]);
        let keyring = Keyring::initial(ClusterId([7; 16]), &root);
        let mut keyring = keyring
            .with_generations(&root, 3)
            .expect("the root key matches");
        keyring.exported_at = Some(WallMillis(4));
        let file = KeyringFile {
            keyring,
            provider: None,
        };
        file.save(path, IfExists::Replace)
            .expect("save the keyring");
        file
    }
}
