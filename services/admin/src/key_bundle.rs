//! Creates and restores key bundles. A key bundle is one small encrypted file that contains the
//! keys and certificates of a cluster. The recovery shares decrypt it.
//!
//! # Invariants
//!
//! - A restore never replaces a file, and can be repeated.
//! - The root key is never written to disk.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use pacsvault_keys::{
    KeyringFile, RootKey,
    bundle::{Bundle, is_valid_file_name, parse_cluster_id},
    file::{KEYRING_FILE, ROOT_KEY_FILE},
};
use pacsvault_model::ids::ClusterId;
use pacsvault_runtime::files::IfExists;
use pacsvault_security::pki::{HOST_CA_FILE, split_pem_blocks};
use pacsvault_security::{Authority, credentials::TrustStore};

use crate::{error::Error, keyring};

pub(crate) const CA_CERTIFICATE_FILE: &str = "ca.pem";
/// The name of the file that contains the private key of the certificate authority.
pub const CA_KEY_FILE: &str = "ca.key";
const REPOSITORY_FILE: &str = "repository";
const PASSWORD_FILE: &str = "repository-password";
/// The size limit for each file. A bundle stores secrets, not data.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// The optional inputs of a key bundle.
pub struct Options<'a> {
    /// The files with the recovery shares. If there are none, the root key next to the keyring is
    /// used.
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

/// Returns the key bundle of the administration directory whose CA certificate is `ca`.
pub fn default_path(ca: &Path) -> PathBuf {
    let pki = ca.parent().unwrap_or(ca);
    pki.with_file_name("keys.bundle")
}

/// Bundles the keyring at `path` and the certificate authority next to it, and writes the bundle to
/// `out`. Whatever is missing there is kept from an existing bundle at `out`.
///
/// Returns the names of the files in the bundle, and calls `on_omission` for each secret that it
/// lacks.
///
/// # Errors
///
/// Fails if no recovery shares have been exported, if an input is unusable, or if `out` exists and
/// is not a bundle of this cluster.
pub fn create(
    path: &Path,
    out: &Path,
    options: &Options<'_>,
    on_omission: impl Fn(Omission),
) -> Result<Vec<String>, Error> {
    let ca_pem = read_limited(&path.with_file_name(CA_CERTIFICATE_FILE))?;
    let cluster = TrustStore::parse(&ca_pem, CA_CERTIFICATE_FILE)?.cluster();
    let local = (path.exists() || !out.exists()).then(|| keyring::load(path));
    let local = local.transpose()?.map(|file| file.keyring);
    if local
        .as_ref()
        .is_some_and(|keyring| keyring.exported_at.is_none())
    {
        return Err(Error::BundleWithoutShares);
    }
    if local
        .as_ref()
        .is_some_and(|keyring| keyring.cluster != cluster)
    {
        return Err(Error::ClusterMismatch(path.to_owned()));
    }
    if out.exists() && parse_cluster_id(&read_limited(out)?) != Some(cluster) {
        return Err(Error::UnrelatedOutput(out.to_owned()));
    }
    let root_key = match options.shares {
        [] => keyring::load_root_key(path)?,
        files => keyring::read_root_key(files, cluster)?,
    };
    let mut bundle = match (read(out, &root_key), local) {
        (Ok(previous), Some(keyring)) => Bundle {
            keyring,
            ..previous
        },
        (Err(_), Some(keyring)) => Bundle {
            keyring,
            files: BTreeMap::new(),
        },
        (_, None) => read_current(out, &root_key, &ca_pem)?,
    };
    let mut files = BTreeMap::from([(CA_CERTIFICATE_FILE.to_owned(), ca_pem)]);
    if path.with_file_name(CA_KEY_FILE).exists() {
        Authority::open(path.parent().unwrap_or(Path::new("")))?;
        files.insert(
            CA_KEY_FILE.to_owned(),
            read_limited(&path.with_file_name(CA_KEY_FILE))?,
        );
    }
    // The gateways that survive a disaster can renew their certificates only with the same host CA.
    let host_ca = path.with_file_name(HOST_CA_FILE);
    if host_ca.exists() {
        files.insert(HOST_CA_FILE.to_owned(), read_limited(&host_ca)?);
    }
    if let Some(repository) = options.repository {
        // The bundle may be restored in a different directory, so a local path must be absolute.
        let location = fs::canonicalize(repository)
            .map_or_else(|_| repository.to_owned(), |path| path.display().to_string());
        files.insert(REPOSITORY_FILE.to_owned(), format!("{location}\n"));
    }
    if let Some(file) = options.password_file {
        files.insert(PASSWORD_FILE.to_owned(), read_limited(file)?);
    }
    for file in options.extra_files {
        let name = file
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        if !is_valid_file_name(name)
            || [KEYRING_FILE, ROOT_KEY_FILE].contains(&name)
            || files.insert(name.to_owned(), read_limited(file)?).is_some()
        {
            return Err(Error::InvalidFileName(file.clone()));
        }
    }
    bundle.files.extend(files);
    for (name, omission) in [
        (CA_KEY_FILE, Omission::CaKey),
        (PASSWORD_FILE, Omission::RepositoryPassword),
    ] {
        if !bundle.files.contains_key(name) {
            on_omission(omission);
        }
    }
    write(out, &bundle, &root_key)?;
    Ok(file_names(&bundle))
}

pub(crate) fn read(path: &Path, root_key: &RootKey) -> Result<Bundle, Error> {
    let text = fs::read_to_string(path).map_err(|error| Error::file("read", path, error))?;
    Bundle::decrypt(&text, root_key).map_err(|_| Error::CorruptBundle(path.to_owned()))
}

/// Reads a bundle that is about to be distributed again. `ca_pem` has the CAs that the cluster trusts.
pub(crate) fn read_current(path: &Path, root_key: &RootKey, ca_pem: &str) -> Result<Bundle, Error> {
    let bundle = read(path, root_key)?;
    let bundled = bundle.files.get(CA_CERTIFICATE_FILE);
    if bundled.is_some_and(|pem| !split_pem_blocks(pem).any(|ca| ca_pem.contains(ca))) {
        return Err(Error::OutdatedBundle(path.to_owned()));
    }
    Ok(bundle)
}

/// Replaces the file at `path`, and verifies that it can be decrypted.
pub(crate) fn write(path: &Path, bundle: &Bundle, root_key: &RootKey) -> Result<(), Error> {
    let text = bundle.encrypt(root_key)?;
    pacsvault_runtime::files::write(path, text.as_bytes(), 0o600, IfExists::Replace)
        .map_err(|error| Error::file("write", path, error))?;
    read(path, root_key).map(drop)
}

/// Decrypts the bundle at `path` with the recovery shares in `shares`, and writes its files to
/// `dir`.
///
/// # Errors
///
/// Fails if the bundle cannot be decrypted or a file cannot be written. If `dir` already has a
/// different file with one of the names, the function returns [`Error::RestoreConflict`] and writes
/// nothing.
pub fn restore(path: &Path, dir: &Path, shares: &[PathBuf]) -> Result<Restored, Error> {
    let text = fs::read_to_string(path).map_err(|error| Error::file("read", path, error))?;
    let cluster = parse_cluster_id(&text).ok_or_else(|| Error::NotABundle(path.to_owned()))?;
    let root_key = keyring::read_root_key(shares, cluster)?;
    let bundle = read(path, &root_key)?;
    let keyring_path = dir.join(KEYRING_FILE);
    let names = file_names(&bundle);
    let has_different_content = |name: &&String| match bundle.files.get(*name) {
        Some(text) => fs::read_to_string(dir.join(name)).ok().as_ref() != Some(text),
        None => !KeyringFile::load(&keyring_path)
            .is_ok_and(|existing| existing.keyring == bundle.keyring),
    };
    if let Some(name) = names
        .iter()
        .filter(|name| dir.join(name).exists())
        .find(has_different_content)
    {
        return Err(Error::RestoreConflict(dir.join(name)));
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .map_err(|error| Error::file("create the directory", dir, error))?;
    for (name, text) in bundle
        .files
        .iter()
        .filter(|(name, _)| !dir.join(name).exists())
    {
        let file = dir.join(name);
        let mode = if name == CA_CERTIFICATE_FILE {
            0o644
        } else {
            0o600
        };
        pacsvault_runtime::files::write(&file, text.as_bytes(), mode, IfExists::Fail)
            .map_err(|error| Error::file("write", &file, error))?;
    }
    if !keyring_path.exists() {
        KeyringFile {
            keyring: bundle.keyring,
            provider: None,
        }
        .save(&keyring_path, IfExists::Fail)?;
    }
    Ok(Restored { cluster, names })
}

/// Reads a text file of at most `FILE_BYTES_MAX` bytes.
fn read_limited(path: &Path) -> Result<String, Error> {
    if fs::metadata(path).is_ok_and(|metadata| metadata.len() > FILE_BYTES_MAX) {
        return Err(Error::FileTooLarge(path.to_owned()));
    }
    fs::read_to_string(path).map_err(|error| Error::file("read", path, error))
}

fn file_names(bundle: &Bundle) -> Vec<String> {
    [KEYRING_FILE.to_owned()]
        .into_iter()
        .chain(bundle.files.keys().cloned())
        .collect()
}
