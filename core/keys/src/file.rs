//! Files of keys: `recovery.key` with the root key, and `keyring.toml`, which processes read.
//!
//! `keyring.toml` has the secrets in clear, or encrypted by a [`Provider`]: then the file alone opens nothing.
//!
//! **Invariants.** Both have mode 0600 from their first byte, and appear whole or not at all. `recovery.key` never takes the place of another
//! file.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use pacsvault_files::Taken;
use pacsvault_model::ids::{ClusterId, Digest, WallMillis};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{
    Error, Keyring, RootKey, hex,
    keyring::Generation,
    message::{decrypt, encrypt},
    provider::Provider,
    secret::Secret,
};

/// Name of the file with the root key.
pub const ROOT_KEY: &str = "recovery.key";
/// Name of the keyring, beside the cluster's CA certificate.
pub const KEYRING: &str = "keyring.toml";

const FORMAT: u32 = 1;
const MODE: u32 = 0o600;
const ABOUT: &str = "# Encryption keys of a pacsvault cluster. Anyone who can read this file can decrypt every \
                     study.\n# Protect it like a private key, and do not store it on the disks that hold shards.\n# \
                     See `pacsvault key --help`.\n";

/// Where a keyring is looked for when nobody says where: beside the cluster's CA certificate.
pub fn beside(ca: &Path) -> Option<PathBuf> {
    Some(ca.with_file_name(KEYRING)).filter(|path| path.is_file())
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    format: u32,
    cluster: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    exported_millis: Option<u64>,
    /// Digits: [`Secrets`] in TOML, encrypted with the key that follows.
    #[serde(skip_serializing_if = "Option::is_none")]
    encrypted: Option<String>,
    /// As the provider encrypted it.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    provider: Option<Provider>,
    #[serde(skip_serializing_if = "Option::is_none")]
    secrets: Option<Secrets>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Secrets {
    names: String,
    generations: Vec<Numbered>,
}

#[derive(Serialize, Deserialize)]
struct Numbered {
    number: u32,
    from_millis: u64,
    secret: String,
}

/// 32 secret bytes as 64 digits. A digest has the same form.
fn secret(text: &str) -> Option<Secret> {
    text.trim().parse::<Digest>().ok().map(|Digest(bytes)| Secret::new(bytes))
}

impl From<&Keyring> for Secrets {
    fn from(keyring: &Keyring) -> Self {
        let numbered = |(number, generation): (&u32, &Generation)| Numbered {
            number: *number,
            from_millis: generation.from.0,
            secret: hex::encode(generation.secret.expose()),
        };
        Self {
            names: hex::encode(keyring.names.expose()),
            generations: keyring.generations.iter().map(numbered).collect(),
        }
    }
}

impl Secrets {
    pub(crate) fn keyring(&self, cluster: ClusterId, exported: Option<WallMillis>) -> Option<Keyring> {
        let one = |it: &Numbered| {
            Some((it.number, Generation { secret: secret(&it.secret)?, from: WallMillis(it.from_millis) }))
        };
        let generations: BTreeMap<u32, Generation> = self.generations.iter().map(one).collect::<Option<_>>()?;
        let fine = !generations.is_empty() && !generations.contains_key(&0);
        fine.then_some(Keyring { cluster, generations, exported, names: secret(&self.names)? })
    }
}

/// A keyring with who guards it.
pub struct Guarded {
    /// The keys.
    pub keyring: Keyring,
    /// Encrypts them in the file; absent where they lie there in clear.
    pub provider: Option<Provider>,
}

impl Guarded {
    /// Reads a keyring. Asks its provider, if it has one.
    ///
    /// # Errors
    /// [`Error::Read`], [`Error::Malformed`], [`Error::Provider`].
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text =
            fs::read_to_string(path).map_err(|source| Error::Read { path: path.to_owned(), source: source.into() })?;
        let text = Zeroizing::new(text);
        let malformed = |reason: &str| Error::Malformed { path: path.to_owned(), reason: reason.to_owned() };
        let file: File = toml::from_str(&text).map_err(|error| malformed(error.message()))?;
        if file.format != FORMAT {
            return Err(malformed(&format!("unsupported keyring format {}; upgrade this binary", file.format)));
        }
        let cluster: ClusterId =
            file.cluster.parse().map_err(|_| malformed("the `cluster` field is not a valid cluster ID"))?;
        let (secrets, provider) = match (file.secrets, file.provider, file.encrypted.zip(file.key)) {
            (Some(secrets), None, None) => (secrets, None),
            (None, Some(provider), Some((encrypted, key))) => {
                let key = provider.decrypt(&key)?;
                let encrypted = hex::decode(&encrypted)
                    .ok_or_else(|| malformed("the `encrypted` field is not valid hexadecimal"))?;
                let text = decrypt(&key, &cluster.0, &encrypted)
                    .map_err(|_| malformed("the `encrypted` field cannot be decrypted"))?;
                let text = Zeroizing::new(
                    String::from_utf8(text).map_err(|_| malformed("the decrypted secrets are not valid UTF-8"))?,
                );
                (toml::from_str(&text).map_err(|error| malformed(error.message()))?, Some(provider))
            }
            _ => return Err(malformed("expected either `secrets`, or `provider` together with `encrypted` and `key`")),
        };
        let keyring = secrets.keyring(cluster, file.exported_millis.map(WallMillis));
        Ok(Self { keyring: keyring.ok_or_else(|| malformed("each secret must be 64 hexadecimal digits"))?, provider })
    }

    /// Writes it in the place of an older one, or only where there is none. Its provider must open again what it encrypted.
    ///
    /// # Errors
    /// [`Error::Write`], [`Error::Provider`]; then the file is as it was.
    pub fn save(&self, path: &Path, taken: Taken) -> Result<(), Error> {
        let secrets = Secrets::from(&self.keyring);
        let cluster = self.keyring.cluster;
        let exported_millis = self.keyring.exported.map(|exported| exported.0);
        let mut file = File { format: FORMAT, cluster: cluster.to_string(), exported_millis, ..File::default() };
        if let Some(provider) = &self.provider {
            let key = Secret::draw();
            let text = Zeroizing::new(toml::to_string(&secrets).unwrap_or_default());
            file.encrypted = Some(hex::encode(&encrypt(&key, &cluster.0, text.as_bytes())));
            let encrypted = provider.encrypt(&key)?;
            if provider.decrypt(&encrypted)? != key {
                return Err(Error::Provider {
                    reason: "the provider did not return the original key in an encrypt and decrypt test".to_owned(),
                });
            }
            file.key = Some(encrypted);
            file.provider = Some(provider.clone());
        } else {
            file.secrets = Some(secrets);
        }
        let text = toml::to_string(&file)
            .map_err(|error| Error::Malformed { path: path.to_owned(), reason: error.to_string() })?;
        write(path, &Zeroizing::new(format!("{ABOUT}{text}")), taken)
    }
}

impl RootKey {
    /// Reads `recovery.key`.
    ///
    /// # Errors
    /// [`Error::Read`], [`Error::Malformed`].
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text =
            fs::read_to_string(path).map_err(|source| Error::Read { path: path.to_owned(), source: source.into() })?;
        let reason = || "expected 64 hexadecimal digits".to_owned();
        Self::parse(&Zeroizing::new(text)).ok_or_else(|| Error::Malformed { path: path.to_owned(), reason: reason() })
    }

    /// That in the text of a `recovery.key`; `None` when it is another text.
    pub fn parse(text: &str) -> Option<Self> {
        secret(text).map(Self)
    }

    /// Writes it; never in the place of another file.
    ///
    /// # Errors
    /// [`Error::Write`].
    pub fn save(&self, path: &Path) -> Result<(), Error> {
        write(path, &Zeroizing::new(format!("{}\n", hex::encode(self.0.expose()))), Taken::Keep)
    }
}

fn write(path: &Path, text: &str, taken: Taken) -> Result<(), Error> {
    let failed = |source: io::Error| Error::Write { path: PathBuf::from(path), source: source.into() };
    pacsvault_files::write(path, text.as_bytes(), MODE, taken).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyring_reads_back_what_was_written() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = RootKey::new([5; 32]);
        let keyring = Keyring::first(ClusterId([7; 16]), &root);
        let keyring = keyring.with_generations(&root, 3, WallMillis(9)).expect("of this root");
        let guarded = Guarded { keyring: Keyring { exported: Some(WallMillis(4)), ..keyring.clone() }, provider: None };
        let path = dir.path().join(KEYRING);
        guarded.save(&path, Taken::Replace).expect("written");
        assert!(guarded.save(&path, Taken::Keep).is_err());
        assert_eq!(Guarded::load(&path).expect("readable").keyring, guarded.keyring);
        root.save(&dir.path().join(ROOT_KEY)).expect("written");
        assert!(RootKey::load(&dir.path().join(ROOT_KEY)).expect("readable").0 == root.0);
        assert!(root.save(&dir.path().join(ROOT_KEY)).is_err(), "it is never replaced");
        let text = fs::read_to_string(&path).expect("there");
        fs::write(&path, text.replace("format = 1", "format = 2")).expect("written");
        assert!(Guarded::load(&path).err().expect("refused").to_string().contains("upgrade"));
    }
}
