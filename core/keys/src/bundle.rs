//! Key bundles: encrypted backups of the keyring and of small related files, such as the CA's
//! private key.
//!
//! The encryption key of a bundle is derived from the root key. The recovery shares are therefore
//! sufficient to decrypt a bundle, and there is no additional secret to keep.
//!
//! The updates that hosts receive are bundles too, but their key is derived from the naming keys.
//! Only a host that already has a keyring for the same tenants can read one.
//!
//! # Format
//!
//! A bundle is a text file with the header line `pacsvault-bundle-1 CLUSTER`, followed by lines of
//! hexadecimal digits. The digits encode a TOML document that is encrypted in the format of the
//! `message` module. Text before the header line is ignored.
//!
//! # Invariants
//!
//! - The bundled keyring does not depend on a key provider, because a disaster may also destroy the
//!   provider.
//! - The file names in a decrypted bundle have no directory component and do not start with a dot.

use std::collections::BTreeMap;

use pacsvault_model::ids::{ClusterId, WallMillis};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{
    Error, Keyring, RootKey, Secret,
    file::Secrets,
    hex,
    message::{decrypt, encrypt},
};

const HEADER_PREFIX: &str = "pacsvault-bundle-1";
/// Ciphertext bytes per line, before hexadecimal encoding.
const LINE_BYTES: usize = 48;

/// The decrypted contents of a key bundle.
pub struct Bundle {
    pub keyring: Keyring,
    /// The contents of the bundled files, by file name.
    pub files: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
struct BundlePayload {
    exported_millis: Option<u64>,
    secrets: Secrets,
    files: BTreeMap<String, String>,
}

/// Returns whether `name` is allowed as a file name in a bundle: 1 to 100 ASCII letters, digits,
/// `-`, `_` or `.`, without a leading dot.
pub fn is_valid_file_name(name: &str) -> bool {
    let has_valid_chars = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    has_valid_chars && (1..=100).contains(&name.len()) && !name.starts_with('.')
}

/// Splits a bundle into its cluster ID and its ciphertext. Returns `None` if `text` is not a
/// bundle.
fn parse_envelope(text: &str) -> Option<(ClusterId, Vec<u8>)> {
    let mut lines = text
        .lines()
        .map(str::trim)
        .skip_while(|line| !line.starts_with(HEADER_PREFIX));
    let cluster = lines
        .next()?
        .strip_prefix(HEADER_PREFIX)?
        .trim()
        .parse()
        .ok()?;
    Some((cluster, hex::decode(&lines.collect::<String>())?))
}

/// Returns the cluster ID in a bundle's header, or `None` if `text` is not a bundle.
pub fn parse_cluster_id(text: &str) -> Option<ClusterId> {
    parse_envelope(text).map(|(cluster, _)| cluster)
}

impl Bundle {
    /// Encrypts the bundle and formats it as text. Only the cluster ID is readable without the root
    /// key.
    ///
    /// # Errors
    ///
    /// Returns [`Error::RootKeyMismatch`] if the keyring was not derived from `root`.
    pub fn encrypt(&self, root: &RootKey) -> Result<String, Error> {
        // This call only checks that `root` matches the keyring.
        self.keyring.clone().with_generations(root, 1)?;
        let cluster = self.keyring.cluster;
        let encrypted = self.encrypt_with(&root.0.derive("bundle", &[]))?;
        let lines: Vec<String> = encrypted.chunks(LINE_BYTES).map(hex::encode).collect();
        Ok(format!(
            "Encrypted backup of the keys and certificates of a pacsvault cluster. To restore it \
             with the recovery shares, run:\npacsvault security key restore THIS-FILE --out pki \
             SHARE...\n\n{HEADER_PREFIX} {cluster}\n{}\n",
            lines.join("\n")
        ))
    }

    /// Decrypts the output of [`Bundle::encrypt`].
    ///
    /// # Errors
    ///
    /// Returns [`Error::DecryptionFailed`] if the bundle is corrupt or was encrypted with a
    /// different root key.
    pub fn decrypt(text: &str, root: &RootKey) -> Result<Self, Error> {
        let (cluster, encrypted) = parse_envelope(text).ok_or(Error::DecryptionFailed)?;
        Self::decrypt_with(&root.0.derive("bundle", &[]), cluster, &encrypted)
    }

    /// Encrypts the bundle for the hosts whose keyrings cover the same tenants.
    ///
    /// # Errors
    ///
    /// Fails if the bundle cannot be serialized.
    pub fn encrypt_update(&self) -> Result<Vec<u8>, Error> {
        self.encrypt_with(&self.keyring.naming_keys.derive("update"))
    }

    /// Decrypts the output of [`Bundle::encrypt_update`] on the host that has `keyring`.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DecryptionFailed`] if the update is corrupt or is for other tenants, and
    /// [`Error::ForeignRootKey`] if the root key has not signed its generations.
    pub fn decrypt_update(encrypted: &[u8], keyring: &Keyring) -> Result<Self, Error> {
        let key = keyring.naming_keys.derive("update");
        let update = Self::decrypt_with(&key, keyring.cluster, encrypted)?;
        if update.keyring.root_public_key != keyring.root_public_key
            || update.keyring.naming_keys != keyring.naming_keys
            || update.keyring.find_forged_generation().is_some()
        {
            return Err(Error::ForeignRootKey);
        }
        Ok(update)
    }

    fn encrypt_with(&self, key: &Secret) -> Result<Vec<u8>, Error> {
        let payload = BundlePayload {
            exported_millis: self.keyring.exported_at.map(|at| at.0),
            secrets: Secrets::from(&self.keyring),
            files: self.files.clone(),
        };
        let text = Zeroizing::new(toml::to_string(&payload).map_err(|_| Error::DecryptionFailed)?);
        Ok(encrypt(key, &self.keyring.cluster.0, text.as_bytes()))
    }

    fn decrypt_with(key: &Secret, cluster: ClusterId, encrypted: &[u8]) -> Result<Self, Error> {
        let text = Zeroizing::new(decrypt(key, &cluster.0, encrypted)?);
        let payload = std::str::from_utf8(&text)
            .ok()
            .and_then(|text| toml::from_str::<BundlePayload>(text).ok());
        let payload = payload
            .filter(|candidate| candidate.files.keys().all(|name| is_valid_file_name(name)))
            .ok_or(Error::DecryptionFailed)?;
        let keyring = payload
            .secrets
            .to_keyring(cluster, payload.exported_millis.map(WallMillis))
            .ok_or(Error::DecryptionFailed)?;
        Ok(Self {
            keyring,
            files: payload.files,
        })
    }
}
