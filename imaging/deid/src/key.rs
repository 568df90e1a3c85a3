//! The secret from which a project's pseudonyms, UIDs and date offsets are derived.
//!
//! A key file contains 64 hexadecimal digits. The key is independent of the cluster's keyring, so
//! rotating the encryption keys does not change any pseudonym.

use std::{
    fmt,
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use pacsvault_runtime::files::IfExists;
use zeroize::Zeroizing;

const FILE_BYTES_MAX: u64 = 1024;

/// A project's secret. Its holder can test whether a pseudonym belongs to a known patient.
#[derive(Clone)]
pub struct ProjectKey(Zeroizing<[u8; 32]>);

/// The reason why a key file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot read the project key {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "cannot use {} as a project key: expected 64 hexadecimal digits; create a key with \
         `pacsvault exchange research create-key`",
        path.display()
    )]
    Invalid { path: PathBuf },
}

impl ProjectKey {
    /// Uses `bytes`, which must be random, as a key.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// Writes a new random key to a file that only its owner can read.
    ///
    /// # Errors
    /// Fails if the file exists or cannot be written.
    pub fn create_file(path: &Path) -> io::Result<()> {
        let digits = blake3::Hash::from_bytes(rand::random()).to_hex();
        let text = Zeroizing::new(format!("{digits}\n"));
        pacsvault_runtime::files::write(path, text.as_bytes(), 0o600, IfExists::Fail)
    }

    /// Reads a key file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not contain a key.
    pub fn load(path: &Path) -> Result<Self, KeyError> {
        let mut text = Zeroizing::new(Vec::new());
        File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut text))
            .map_err(|source| KeyError::Read {
                path: path.to_owned(),
                source,
            })?;
        let key = blake3::Hash::from_hex(text.trim_ascii()).map_err(|_| KeyError::Invalid {
            path: path.to_owned(),
        })?;
        Ok(Self::from_bytes(*key.as_bytes()))
    }

    /// Returns the keyed hash of `value` for one purpose. The result must never change, because
    /// later exports must match earlier ones.
    pub(crate) fn derive(&self, purpose: &str, value: &[u8]) -> u128 {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher.update(purpose.as_bytes());
        hasher.update(&[0]);
        hasher.update(value);
        let mut bytes = [0; 16];
        hasher.finalize_xof().fill(&mut bytes);
        u128::from_be_bytes(bytes)
    }
}

impl fmt::Debug for ProjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProjectKey <redacted>")
    }
}
