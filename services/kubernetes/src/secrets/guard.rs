//! Rejects changes to the Secret `pacsvault-keys` that would disconnect pods or make data
//! unreadable, such as a skipped step of a rotation or the restore of an outdated backup.

use pacsvault_admin::kubernetes::{CA_ENTRY, CERTIFICATE_ENTRY, KEY_ENTRY};
use pacsvault_keys::{Keyring, file::KEYRING_FILE};
use pacsvault_model::ids::WallMillis;
use pacsvault_security::{Credentials, TrustStore};

use super::{
    keys::{ClusterKeys, read_keyring},
    object::Secret,
};
use crate::Error;

/// Checks that an existing Secret belongs to the same cluster as the keys.
pub fn check_cluster(secret: &Secret, keys: &ClusterKeys) -> Result<(), Error> {
    let Some(ca_pem) = secret.entries.get(CA_ENTRY) else {
        return Ok(());
    };
    let object = format!("the Secret {}", secret.name());
    let found = TrustStore::parse(ca_pem, &object)?.cluster();
    if found == keys.authority.cluster() {
        return Ok(());
    }
    Err(Error::OtherCluster {
        object,
        found: found.to_string(),
        expected: keys.authority.cluster().to_string(),
    })
}

/// Checks that pods with the old and the new Secrets trust each other, because they receive a
/// change at different times. The operator's Secret represents the old ones, because it is saved last.
pub fn check_ca_change(
    operator: &Secret,
    source: &Secret,
    keys: &ClusterKeys,
    now: WallMillis,
) -> Result<(), Error> {
    let Some(old_ca) = operator.entries.get(CA_ENTRY) else {
        return Ok(());
    };
    let new_ca = source.require(CA_ENTRY)?;
    let compact = |pem: &str| pem.split_whitespace().collect::<String>();
    if !compact(old_ca).contains(&compact(keys.authority.certificate_pem())) {
        return Err(source.unusable(
            "the nodes do not trust the CA of its ca.key; first combine the previous ca.key with \
             a ca.pem that contains both CAs",
        ));
    }
    if let Some(certificate) = operator.entries.get(CERTIFICATE_ENTRY)
        && let Some(key) = operator.entries.get(KEY_ENTRY)
        && Credentials::from_pem(new_ca, certificate, key, now).is_err()
        && Credentials::from_pem(old_ca, certificate, key, now).is_ok()
    {
        return Err(source.unusable(
            "its ca.pem lacks the CA of the current certificates; first combine the new ca.key \
             with a ca.pem that contains both CAs",
        ));
    }
    Ok(())
}

/// Checks that the new keyring removes only retired generations, and restores older ones only if
/// the cluster needs them.
pub async fn check_keyring_change(
    nodes: &Secret,
    source: &Secret,
    keys: &ClusterKeys,
    oldest_generation: impl Future<Output = Option<u32>>,
) -> Result<(), Error> {
    if !nodes.entries.contains_key(KEYRING_FILE) {
        return Ok(());
    }
    let old = &read_keyring(nodes)?;
    let new = &keys.keyring;
    let reject = |problem: &str| {
        Err(source.unusable(format!(
            "its keyring.toml {problem}; replace it with the one in the Secret pacsvault-nodes"
        )))
    };
    if common_keys(old, new) != common_keys(new, old) {
        return reject("has different keys than the nodes");
    }
    if old.generations.keys().eq(new.generations.keys()) {
        return Ok(());
    }
    let oldest_generation = oldest_generation.await;
    // A rewind can undo a retirement.
    let old_first = old.generations.keys().min();
    if new.generations.keys().min() < old_first
        && oldest_generation.is_none_or(|oldest| Some(&oldest) >= old_first)
    {
        return reject("contains a retired key generation");
    }
    let removed = old
        .generations
        .keys()
        .filter(|number| !new.generations.contains_key(number));
    if let Some(number) = removed.max()
        && oldest_generation.is_none_or(|oldest| *number >= oldest)
    {
        return reject(&format!(
            "lacks generation {number}, which the cluster has not reported as retired"
        ));
    }
    Ok(())
}

/// Returns the naming keys of `keyring` and the generations that `other` also has, without times.
fn common_keys(keyring: &Keyring, other: &Keyring) -> Keyring {
    let mut common = keyring.clone();
    common.exported_at = None;
    common
        .generations
        .retain(|number, _| other.generations.contains_key(number));
    common
}
