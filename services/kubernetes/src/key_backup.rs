//! Backs up the keys that the controller has generated.
//!
//! # Invariants
//!
//! The root key is removed from Kubernetes only after the operator has sent back a complete copy of
//! the keys. A successful export is not enough, because its output may never have reached a file.

use std::io::Read;

use pacsvault_keys::file::{KEYRING_FILE, ROOT_KEY_FILE};
use pacsvault_runtime::wall_now;
use serde_json::Value;

use crate::{
    Error,
    api::Api,
    secrets::{
        keys::{ClusterKeys, KEYS_SECRET, read_keyring, write_keyring},
        object::Secret,
    },
};

/// Kubernetes limits a Secret to 1 MiB before encoding.
const BACKUP_BYTES_MAX: u64 = 2 << 20;

/// An unencrypted copy of the keys.
pub struct Backup {
    /// A Secret that can be created in any namespace.
    pub manifest: Value,
    pub has_root_key: bool,
}

/// Returns a backup of the keys, and changes nothing.
///
/// # Errors
///
/// Fails if the keys are missing or invalid.
pub async fn export(api: &impl Api) -> Result<Backup, Error> {
    let mut copy = Secret::new(KEYS_SECRET);
    copy.entries = load_keys(api).await?.entries;
    Ok(Backup {
        manifest: copy.to_manifest(),
        has_root_key: copy.entries.contains_key(ROOT_KEY_FILE),
    })
}

/// Verifies a backup, records the export in the keyring and removes the root key. It is safe to
/// repeat this call.
///
/// # Errors
///
/// Fails without changing anything if the backup lacks any of the current keys.
pub async fn confirm(api: &impl Api, backup: impl Read) -> Result<(), Error> {
    let invalid = |error: Error| Error::InvalidBackup(error.to_string());
    let manifest = serde_json::from_reader(backup.take(BACKUP_BYTES_MAX))
        .map_err(|error| Error::InvalidBackup(format!("it is not valid JSON ({error})")))?;
    let backup = Secret::from_manifest(manifest).map_err(invalid)?;
    let mut secret = load_keys(api).await?;
    let mut keyring = read_keyring(&secret)?;
    let mut backup_keyring = read_keyring(&backup).map_err(invalid)?;
    backup_keyring.exported_at = keyring.exported_at;
    for (name, text) in &secret.entries {
        let is_equal = if name == KEYRING_FILE {
            backup_keyring == keyring
        } else {
            backup.entries.get(name) == Some(text)
        };
        if !is_equal {
            return Err(Error::InvalidBackup(format!(
                "it does not contain the current {name}"
            )));
        }
    }
    keyring.exported_at.get_or_insert_with(wall_now);
    write_keyring(&mut secret, keyring)?;
    secret.entries.remove(ROOT_KEY_FILE);
    secret.save(api).await
}

async fn load_keys(api: &impl Api) -> Result<Secret, Error> {
    let secret = Secret::load(api, KEYS_SECRET)
        .await?
        .ok_or(Error::MissingKeys)?;
    ClusterKeys::open(&secret)?;
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{api::fake::FakeApi, secrets::keys::generate};

    #[tokio::test]
    async fn confirmation_removes_the_root_key() -> Result<(), Error> {
        let api = FakeApi::default();
        generate(wall_now())?.save(&api).await?;
        let backup = export(&api).await?;
        assert!(backup.has_root_key);
        for _ in 0..2 {
            confirm(&api, backup.manifest.to_string().as_bytes()).await?;
            assert!(!export(&api).await?.has_root_key);
            assert!(read_keyring(&load_keys(&api).await?)?.exported_at.is_some());
        }
        Ok(())
    }

    #[tokio::test]
    async fn incomplete_backup_changes_nothing() -> Result<(), Error> {
        let api = FakeApi::default();
        generate(wall_now())?.save(&api).await?;
        let mut backups = vec![String::new(), "[]".to_owned()];
        for (name, foreign_text) in generate(wall_now())?.entries {
            let mut secret = load_keys(&api).await?;
            secret.entries.remove(&name);
            backups.push(secret.to_manifest().to_string());
            secret.entries.insert(name, foreign_text);
            backups.push(secret.to_manifest().to_string());
        }
        for backup in backups {
            let result = confirm(&api, backup.as_bytes()).await;
            assert!(matches!(result, Err(Error::InvalidBackup(_))));
        }
        assert_eq!(api.writes.get(), 1);
        Ok(())
    }
}
