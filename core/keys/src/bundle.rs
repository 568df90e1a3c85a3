//! The bundle: the keyring and a few small files, such as the CA's key, in one text that only the root key opens. So the shares on paper
//! open it, and it needs no secret of its own.
//!
//! The text has a line `pacsvault-bundle-1 CLUSTER`, and behind it lines of digits: TOML, encrypted as `message` does it.
//!
//! **Invariants.** The keyring in it has no provider: that may be lost with everything else. Names of files have no folder, and hide nothing.

use std::collections::BTreeMap;

use pacsvault_model::ids::{ClusterId, WallMillis};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{
    Error, Keyring, RootKey,
    file::Secrets,
    hex,
    message::{decrypt, encrypt},
};

const BEGINNING: &str = "pacsvault-bundle-1";
/// Bytes in a line.
const LINE_BYTES: usize = 48;

/// What a bundle holds.
pub struct Bundle {
    /// The cluster's keys.
    pub keyring: Keyring,
    /// Texts by the names of their files.
    pub files: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
struct Inside {
    exported_millis: Option<u64>,
    secrets: Secrets,
    files: BTreeMap<String, String>,
}

/// Whether a file in a bundle may be called so.
pub fn is_name(name: &str) -> bool {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    is_plain && (1..=100).contains(&name.len()) && !name.starts_with('.')
}

/// The cluster of a bundle, and what is encrypted; `None` when the text is no bundle.
fn parts(text: &str) -> Option<(ClusterId, Vec<u8>)> {
    let mut lines = text.lines().map(str::trim).skip_while(|line| !line.starts_with(BEGINNING));
    let cluster = lines.next()?.strip_prefix(BEGINNING)?.trim().parse().ok()?;
    Some((cluster, hex::decode(&lines.collect::<String>())?))
}

/// Whose bundle a text is; `None` when it is none.
pub fn cluster_of(text: &str) -> Option<ClusterId> {
    parts(text).map(|(cluster, _)| cluster)
}

impl Bundle {
    /// The text, which tells nothing but the cluster's id.
    ///
    /// # Errors
    /// [`Error::OtherRoot`].
    pub fn close(&self, root: &RootKey) -> Result<String, Error> {
        self.keyring.clone().with_generations(root, 1, WallMillis(0))?;
        let (cluster, exported_millis) = (self.keyring.cluster, self.keyring.exported.map(|at| at.0));
        let inside = Inside { exported_millis, secrets: Secrets::from(&self.keyring), files: self.files.clone() };
        let text = Zeroizing::new(toml::to_string(&inside).map_err(|_| Error::Refused)?);
        let encrypted = encrypt(&root.0.derive("bundle", &[]), &cluster.0, text.as_bytes());
        let lines: Vec<String> = encrypted.chunks(LINE_BYTES).map(hex::encode).collect();
        Ok(format!(
            "Encrypted backup of the keys and certificates of a pacsvault cluster. To restore it with the recovery \
             shares, run:\npacsvault key restore THIS-FILE --out pki SHARE...\n\n{BEGINNING} {cluster}\n{}\n",
            lines.join("\n")
        ))
    }

    /// What [`Bundle::close`] was given.
    ///
    /// # Errors
    /// [`Error::Refused`]: it is damaged, or of another root key.
    pub fn open(text: &str, root: &RootKey) -> Result<Self, Error> {
        let (cluster, encrypted) = parts(text).ok_or(Error::Refused)?;
        let text = Zeroizing::new(decrypt(&root.0.derive("bundle", &[]), &cluster.0, &encrypted)?);
        let inside = std::str::from_utf8(&text).ok().and_then(|text| toml::from_str::<Inside>(text).ok());
        let inside = inside.filter(|it| it.files.keys().all(|name| is_name(name))).ok_or(Error::Refused)?;
        let keyring = inside.secrets.keyring(cluster, inside.exported_millis.map(WallMillis)).ok_or(Error::Refused)?;
        Ok(Self { keyring, files: inside.files })
    }
}
