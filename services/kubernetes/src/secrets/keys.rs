//! The Secret `pacsvault-keys`, which contains the files that `pacsvault security pki init` creates.
//!
//! The key libraries work with files, so this module uses private temporary directories. The chart
//! keeps them in memory.

use std::{fs, path::Path};

use pacsvault_admin::{key_bundle::CA_KEY_FILE, keyring, kubernetes::CA_ENTRY};
use pacsvault_keys::{
    Keyring, KeyringFile,
    file::{KEYRING_FILE, ROOT_KEY_FILE},
};
use pacsvault_model::ids::WallMillis;
use pacsvault_runtime::files::IfExists;
use pacsvault_security::Authority;
use tempfile::TempDir;

use super::object::Secret;
use crate::Error;

pub const KEYS_SECRET: &str = "pacsvault-keys";

/// A CA and a complete keyring of the same cluster.
pub struct ClusterKeys {
    pub authority: Authority,
    pub keyring: Keyring,
    /// Contains the CA and the keyring, but not the root key.
    pub dir: TempDir,
}

impl ClusterKeys {
    pub fn open(secret: &Secret) -> Result<Self, Error> {
        let dir = temporary_dir()?;
        for name in [CA_ENTRY, CA_KEY_FILE, KEYRING_FILE] {
            write_file(&dir.path().join(name), secret.require(name)?)?;
        }
        let authority =
            Authority::open(dir.path()).map_err(|error| secret.unusable(error.to_string()))?;
        let keyring = read_keyring(secret)?;
        if keyring.cluster != authority.cluster() || keyring.tenants().is_some() {
            return Err(secret
                .unusable("keyring.toml is not the complete keyring of the cluster in ca.pem"));
        }
        Ok(Self {
            authority,
            keyring,
            dir,
        })
    }
}

/// Generates the keys of a new cluster.
pub fn generate(now: WallMillis) -> Result<Secret, Error> {
    let dir = temporary_dir()?;
    let authority = Authority::create(dir.path(), now)?;
    keyring::create(dir.path(), authority.cluster())?;
    let mut secret = Secret::new(KEYS_SECRET);
    for name in [CA_ENTRY, CA_KEY_FILE, KEYRING_FILE, ROOT_KEY_FILE] {
        secret
            .entries
            .insert(name.to_owned(), read_file(&dir.path().join(name))?);
    }
    Ok(secret)
}

/// Parses the keyring in any Secret.
pub fn read_keyring(secret: &Secret) -> Result<Keyring, Error> {
    let dir = temporary_dir()?;
    let path = dir.path().join(KEYRING_FILE);
    write_file(&path, secret.require(KEYRING_FILE)?)?;
    let file = KeyringFile::load(&path).map_err(|error| secret.unusable(error.to_string()))?;
    if file.provider.is_some() {
        return Err(secret.unusable(
            "the controller does not support key providers; create the Secrets with `pacsvault security pki \
             secrets`, and set secrets.generate=false",
        ));
    }
    Ok(file.keyring)
}

/// Replaces the keyring in a Secret.
pub fn write_keyring(secret: &mut Secret, keyring: Keyring) -> Result<(), Error> {
    let dir = temporary_dir()?;
    let path = dir.path().join(KEYRING_FILE);
    let file = KeyringFile {
        keyring,
        provider: None,
    };
    file.save(&path, IfExists::Fail)?;
    secret
        .entries
        .insert(KEYRING_FILE.to_owned(), read_file(&path)?);
    Ok(())
}

/// Writes a private file atomically, unless it already has this content.
pub fn write_file(path: &Path, text: &str) -> Result<(), Error> {
    if read_file(path).is_ok_and(|existing| existing == text) {
        return Ok(());
    }
    pacsvault_runtime::files::write(path, text.as_bytes(), 0o600, IfExists::Replace)
        .map_err(Error::io(format!("write {}", path.display())))
}

pub fn read_file(path: &Path) -> Result<String, Error> {
    fs::read_to_string(path).map_err(Error::io(format!("read {}", path.display())))
}

fn temporary_dir() -> Result<TempDir, Error> {
    tempfile::tempdir().map_err(Error::io("create a temporary directory"))
}
