//! Creates and restores key bundles. A key bundle is one small file with the keys and certificates of a cluster, which
//! the recovery shares decrypt.
//!
//! **Invariants.** A restore never replaces a file and can be repeated. The root key is never written to disk.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use pacsvault_files::Taken;
use pacsvault_keys::{
    Guarded,
    bundle::{Bundle, cluster_of, is_name},
    file::{KEYRING, ROOT_KEY},
};
use pacsvault_model::ids::ClusterId;
use pacsvault_security::{Authority, credentials::Trust};

use crate::{error::Error, keyring};

const CA: &str = "ca.pem";
/// The name of the file that contains the private key of the certificate authority.
pub const CA_KEY: &str = "ca.key";
const REPOSITORY: &str = "repository";
const PASSWORD: &str = "repository-password";
/// The size limit for each file. A bundle stores secrets, not data.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// The optional inputs of a key bundle.
pub struct Options<'a> {
    /// The files with the recovery shares. If there are none, the root key next to the keyring is used.
    pub shares: &'a [PathBuf],
    /// The location of the backup repository.
    pub repository: Option<&'a str>,
    /// The file with the password of the backup repository.
    pub password_file: Option<&'a Path>,
    /// Other files to include.
    pub extra_files: &'a [PathBuf],
}

/// A secret that disaster recovery needs but that the bundle does not contain.
#[derive(Debug, Clone, Copy)]
pub enum Omission {
    /// The private key of the certificate authority.
    CaKey,
    /// The password of the backup repository.
    RepositoryPassword,
}

/// The result of [`restore`].
#[derive(Debug)]
pub struct Restored {
    /// The cluster that the keys belong to.
    pub cluster: ClusterId,
    /// The names of the files in the bundle.
    pub names: Vec<String>,
}

/// Writes a bundle of the keyring at `path` and of the certificate authority next to it to `out`. The function then
/// decrypts the written file, and returns the names of the files in it.
pub fn create(
    path: &Path,
    out: &Path,
    options: &Options<'_>,
    on_omission: impl Fn(Omission),
) -> Result<Vec<String>, Error> {
    let keyring = keyring::load(path)?.keyring;
    if keyring.exported.is_none() {
        return Err(Error::BundleWithoutShares);
    }
    let root = match options.shares {
        [] => keyring::load_root_key(path)?,
        files => keyring::read_root_key(files, keyring.cluster)?,
    };
    let mut files = BTreeMap::from([(CA.to_owned(), read(&path.with_file_name(CA))?)]);
    if Trust::parse(&files[CA], CA)?.cluster() != keyring.cluster {
        return Err(Error::ClusterMismatch(path.to_owned()));
    }
    if path.with_file_name(CA_KEY).exists() {
        Authority::open(path.parent().unwrap_or(Path::new("")))?;
        files.insert(CA_KEY.to_owned(), read(&path.with_file_name(CA_KEY))?);
    } else {
        on_omission(Omission::CaKey);
    }
    if let Some(repository) = options.repository {
        // The bundle may be restored in a different directory, so a local path must be absolute.
        let location =
            fs::canonicalize(repository).map_or_else(|_| repository.to_owned(), |path| path.display().to_string());
        files.insert(REPOSITORY.to_owned(), format!("{location}\n"));
    }
    match options.password_file {
        Some(file) => drop(files.insert(PASSWORD.to_owned(), read(file)?)),
        None => on_omission(Omission::RepositoryPassword),
    }
    for file in options.extra_files {
        let name = file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if !is_name(name) || [KEYRING, ROOT_KEY].contains(&name) || files.insert(name.to_owned(), read(file)?).is_some()
        {
            return Err(Error::InvalidFileName(file.clone()));
        }
    }
    let bundle = Bundle { keyring, files };
    if out.exists() && cluster_of(&read(out)?) != Some(bundle.keyring.cluster) {
        return Err(Error::UnrelatedOutput(out.to_owned()));
    }
    pacsvault_files::write(out, bundle.close(&root)?.as_bytes(), 0o600, Taken::Replace)
        .map_err(|error| Error::file("write", out, error))?;
    Ok(names(&Bundle::open(&read(out)?, &root)?))
}

/// Decrypts the bundle at `path` with the recovery shares in `shares`, and writes its files to `dir`.
pub fn restore(path: &Path, dir: &Path, shares: &[PathBuf]) -> Result<Restored, Error> {
    let text = fs::read_to_string(path).map_err(|error| Error::file("read", path, error))?;
    let cluster = cluster_of(&text).ok_or_else(|| Error::NotABundle(path.to_owned()))?;
    let root = keyring::read_root_key(shares, cluster)?;
    let bundle = Bundle::open(&text, &root).map_err(|_| Error::CorruptBundle(path.to_owned()))?;
    let keyring = dir.join(KEYRING);
    let names = names(&bundle);
    let is_other = |name: &&String| match bundle.files.get(*name) {
        Some(text) => fs::read_to_string(dir.join(name)).ok().as_ref() != Some(text),
        None => !Guarded::load(&keyring).is_ok_and(|there| there.keyring == bundle.keyring),
    };
    if let Some(name) = names.iter().filter(|name| dir.join(name).exists()).find(is_other) {
        return Err(Error::RestoreConflict(dir.join(name)));
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| Error::file("create the directory", dir, error))?;
    for (name, text) in bundle.files.iter().filter(|(name, _)| !dir.join(name).exists()) {
        let (file, mode) = (dir.join(name), if name == CA { 0o644 } else { 0o600 });
        pacsvault_files::write(&file, text.as_bytes(), mode, Taken::Keep)
            .map_err(|error| Error::file("write", &file, error))?;
    }
    if !keyring.exists() {
        Guarded { keyring: bundle.keyring, provider: None }.save(&keyring, Taken::Keep)?;
    }
    Ok(Restored { cluster, names })
}

fn read(path: &Path) -> Result<String, Error> {
    if fs::metadata(path).is_ok_and(|metadata| metadata.len() > FILE_BYTES_MAX) {
        return Err(Error::FileTooLarge(path.to_owned()));
    }
    fs::read_to_string(path).map_err(|error| Error::file("read", path, error))
}

fn names(bundle: &Bundle) -> Vec<String> {
    [KEYRING.to_owned()].into_iter().chain(bundle.files.keys().cloned()).collect()
}
