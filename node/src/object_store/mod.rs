//! Opens the volume of an object store node.
//!
//! The identity file records the volume under the location of its bucket, like that of a disk under
//! its path. A bucket that has lost its volume is therefore never formatted again, and a node that
//! has started once can start while its provider is unreachable.

pub mod config;
mod s3;

use std::{fs, path::Path, sync::Arc};

use anyhow::Context;
use pacsvault_keys::{Keys, object_store::ObjectStoreKey};
use pacsvault_object_volume::ObjectVolume;
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, RequestError},
};
use pacsvault_service::LocalVolume;

use self::{config::ObjectStoreConfig, s3::S3Store};
use crate::identity::IdentityFile;

/// What to do if the prefix contains no volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfUnused {
    Create,
    Fail,
}

/// Opens the volume in the configured bucket.
///
/// # Errors
///
/// Fails if the key is unavailable, or if this node has not used the bucket before and cannot use it
/// now.
pub async fn open(
    config: &ObjectStoreConfig,
    keys: &Keys,
    identity: &IdentityFile,
    env: &SharedEnv,
    if_unused: IfUnused,
) -> anyhow::Result<LocalVolume> {
    let key = load_key(config, keys)?;
    let store = Arc::new(S3Store::new(config.clone())?);
    let location = config.location();
    let id =
        match identity.volume_at(Path::new(&location))? {
            Some(id) => id,
            None => {
                if if_unused == IfUnused::Fail {
                    let found =
                        ObjectVolume::find(store.clone(), &key, &config.options, env.clone()).await;
                    found.with_context(|| format!("cannot read {location}"))?.with_context(|| {
                    format!("{location} does not contain a volume; check the bucket and the prefix")
                })?;
                }
                let found = ObjectVolume::find_or_create(
                    store.clone(),
                    &key,
                    &config.options,
                    identity.incarnation()?,
                    env.clone(),
                );
                let id = found.await.map_err(|failure| {
                    let message = format!("cannot open the volume at {location}: {failure}");
                    RequestError::new(Class::Reject, failure.kind.code(), message)
                })?;
                identity.record_volume(Path::new(&location), id)?;
                id
            }
        };
    tracing::info!(volume = %id, %location, "volume opened");
    let volume = ObjectVolume::open(id, store, key, config.options.clone(), env.clone());
    Ok(LocalVolume {
        volume: Arc::new(volume),
        capacity_bytes: config.options.capacity_bytes,
    })
}

fn load_key(config: &ObjectStoreConfig, keys: &Keys) -> anyhow::Result<ObjectStoreKey> {
    let Some(path) = &config.key_file else {
        let keyring = keys
            .for_read()
            .context("an object store node needs a keyring or object_store.key_file")?;
        return Ok(ObjectStoreKey::derive(&keyring)?);
    };
    let text =
        fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    ObjectStoreKey::from_text(&text).with_context(|| {
        format!(
            "{} is not a key from `pacsvault security key object-store`",
            path.display()
        )
    })
}
