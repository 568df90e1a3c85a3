//! Creates, restricts, rotates and recovers the keyring and the root key of a cluster.
//!
//! # Invariants
//!
//! - Key files are written atomically, and the root key never replaces an existing file.
//! - A key generation is retired only when no stored data or access key uses it and the recovery
//!   shares can recreate it.
//! - A restricted keyring never replaces a complete one.

use std::{
    fs,
    io::{self, Read},
    ops::Range,
    path::{Path, PathBuf},
};

use pacsvault_client::Client;
use pacsvault_keys::{
    Keyring, KeyringFile, RootKey,
    file::{KEYRING_FILE, ROOT_KEY_FILE},
    shares,
    signature::Statement,
};
use pacsvault_model::{
    catalog::command::GovernanceCommand,
    ids::{ClusterId, Tenant},
    text::list_text,
    wire::v1,
};
use pacsvault_runtime::{files::IfExists, wall_now};
use pacsvault_security::credentials::TrustStore;
use pacsvault_view::text::path_text;

use crate::error::Error;

/// The maximum number of processes that an error names.
const NAMED_PROCESSES_MAX: usize = 10;

/// The result of [`retire`].
#[derive(Debug)]
pub struct Retirement {
    /// The generations that were removed from the keyring.
    pub retired: Vec<u32>,
    /// The generation that encrypts new data.
    pub active: u32,
}

/// A new set of recovery shares for the root key. The shares are secret, so this type does not
/// implement `Debug`.
pub struct ShareExport {
    /// The encoded shares.
    pub lines: Vec<String>,
    /// The same shares, each with instructions for its holder.
    pub texts: Vec<String>,
    path: PathBuf,
    keyring_file: KeyringFile,
}

impl ShareExport {
    /// Splits the root key of the keyring at `path` into `count` shares, any `threshold` of which
    /// can recover it.
    ///
    /// # Errors
    ///
    /// Fails if the keyring or the root key cannot be loaded, if they do not belong together, or if
    /// the key cannot be split with these parameters.
    pub fn new(path: &Path, count: u8, threshold: u8) -> Result<Self, Error> {
        let keyring_file = load(path)?;
        let keyring = &keyring_file.keyring;
        let root_key = load_root_key(path)?;
        // Reject a root key that belongs to another cluster before it is split. Otherwise, the
        // mistake would be found only during a recovery.
        keyring.clone().with_generations(&root_key, 1)?;
        let lines = shares::split(&root_key, keyring.cluster, count, threshold)?;
        let format_share = |(number, line): (usize, &String)| {
            format!(
                "pacsvault cluster {}: recovery share {number} of {count}\nAny {threshold} shares \
                 can recover all encryption keys: pacsvault security key import --keyring keyring.toml \
                 FILE...\nKeep this share secret, and store it separately from the other \
                 shares.\n\n{line}\n",
                keyring.cluster
            )
        };
        let texts: Vec<String> = (1..).zip(&lines).map(format_share).collect();
        Ok(Self {
            lines,
            texts,
            path: path.to_owned(),
            keyring_file,
        })
    }

    /// Writes each share to its own file in `dir`. An existing file is never replaced.
    pub fn write_files(&self, dir: &Path) -> Result<(), Error> {
        fs::create_dir_all(dir).map_err(|error| Error::file("create the directory", dir, error))?;
        for (text, number) in self.texts.iter().zip(1..) {
            let file = dir.join(format!("share-{number}.txt"));
            pacsvault_runtime::files::write(&file, text.as_bytes(), 0o600, IfExists::Fail)
                .map_err(|error| Error::file("write", &file, error))?;
        }
        Ok(())
    }

    /// Records the export in the keyring. Call this only after the shares were written or printed
    /// successfully, because it clears the warning that the keys cannot be recovered.
    pub fn record_delivery(mut self) -> Result<(), Error> {
        self.keyring_file.keyring.exported_at = Some(wall_now());
        Ok(self.keyring_file.save(&self.path, IfExists::Replace)?)
    }
}

/// Rejects a directory that already contains keys, because they may be the only means to decrypt
/// stored data.
pub fn check_absent(dir: &Path) -> Result<(), Error> {
    let existing = [KEYRING_FILE, ROOT_KEY_FILE]
        .map(|name| dir.join(name))
        .into_iter()
        .find(|path| path.exists());
    existing.map_or(Ok(()), |path| Err(Error::KeysExist(path)))
}

/// Creates the root key and the first keyring of a cluster in `dir`.
pub fn create(dir: &Path, cluster: ClusterId) -> Result<(), Error> {
    let root_key = RootKey::generate();
    root_key.save(&dir.join(ROOT_KEY_FILE))?;
    let keyring = Keyring::initial(cluster, &root_key);
    Ok(KeyringFile {
        keyring,
        provider: None,
    }
    .save(&dir.join(KEYRING_FILE), IfExists::Fail)?)
}

/// Loads the keyring at `path`.
pub fn load(path: &Path) -> Result<KeyringFile, Error> {
    KeyringFile::load(path).map_err(Error::LoadKeyring)
}

/// Writes a keyring with only the keys of `tenants` to `out`, and returns it.
///
/// The file is protected by the same key provider as the keyring at `path`.
///
/// # Errors
///
/// Returns [`Error::NotARestrictedKeyring`] if `out` exists and is anything other than a restricted
/// keyring of the same cluster. Also fails if a keyring cannot be loaded or saved.
pub fn restrict(path: &Path, tenants: &[Tenant], out: &Path) -> Result<KeyringFile, Error> {
    let source = load(path)?;
    let keyring = source.keyring.restrict_to(tenants)?;
    let if_exists = if out.exists() {
        let existing = KeyringFile::load(out)?;
        if existing.keyring.tenants().is_none() || existing.keyring.cluster != keyring.cluster {
            return Err(Error::NotARestrictedKeyring(out.to_owned()));
        }
        IfExists::Replace
    } else {
        IfExists::Fail
    };
    let restricted = KeyringFile {
        keyring,
        provider: source.provider,
    };
    restricted.save(out, if_exists)?;
    Ok(restricted)
}

/// Loads the root key that is stored next to the keyring at `path`.
pub fn load_root_key(path: &Path) -> Result<RootKey, Error> {
    RootKey::load(&path.with_file_name(ROOT_KEY_FILE)).map_err(Error::LoadRootKey)
}

/// Reads the root key of `cluster` from files that contain its recovery shares. The name `-` means
/// standard input.
pub(crate) fn read_root_key(files: &[PathBuf], cluster: ClusterId) -> Result<RootKey, Error> {
    let mut texts = Vec::new();
    for file in files {
        let mut contents = String::new();
        let result = if file.as_os_str() == "-" {
            io::stdin().read_to_string(&mut contents)
        } else {
            fs::File::open(file).and_then(|mut file| file.read_to_string(&mut contents))
        };
        result.map_err(|error| Error::file("read", file, error))?;
        texts.push(contents);
    }
    // A single file may contain the root key itself instead of a share.
    let parsed_key = match texts.as_slice() {
        [text] if RootKey::parse(text).is_some() => RootKey::parse(text),
        _ => None,
    };
    let root_key = parsed_key.map_or_else(
        || shares::combine(cluster, texts.iter().map(String::as_str)),
        Ok,
    );
    root_key.map_err(Error::CombineShares)
}

/// Makes `administrators` the only access administrators, on the authority of the recovery shares in
/// `files`, and replaces all join tokens with `tokens`. The client's certificate needs no role.
pub async fn reset_policy(
    client: &Client,
    files: &[PathBuf],
    administrators: Vec<String>,
    tokens: Vec<v1::JoinTokenRecord>,
) -> Result<(), Error> {
    let cluster = client.credentials().cluster();
    let root_key = read_root_key(files, cluster)?;
    let mut reset = v1::ResetPolicy {
        administrators,
        tokens,
        signed_millis: wall_now().0,
        ..v1::ResetPolicy::default()
    };
    reset.signature = root_key
        .sign(&Statement::policy_reset(cluster, &reset))
        .into();
    let commands = [GovernanceCommand::ResetPolicy(reset).into()];
    Ok(client.governance().execute(&commands).await?)
}

/// Adds a key generation to the keyring at `path`, and returns its number. Without `shares`, the
/// root key must be next to the keyring.
///
/// # Errors
///
/// Fails if the keyring or the root key cannot be loaded, or if the keyring cannot be saved.
pub fn rotate(path: &Path, shares: &[PathBuf]) -> Result<u32, Error> {
    let KeyringFile { keyring, provider } = load(path)?;
    let root_key = match shares {
        [] => load_root_key(path)?,
        files => read_root_key(files, keyring.cluster)?,
    };
    let generation = keyring.newest_generation() + 1;
    let keyring = keyring.with_generations(&root_key, generation)?;
    KeyringFile { keyring, provider }.save(path, IfExists::Replace)?;
    Ok(generation)
}

/// Retires the generations that precede the active one, and removes them from the keyring at `path`
/// if there is one. The catalog then rejects new objects that use them, and enrolled hosts remove them
/// from their own keyrings.
///
/// # Errors
///
/// Unless `force` is set, returns [`Error::KeyringsNotCurrent`] if a node or gateway is not known to
/// use the active generation.
///
/// Returns [`Error::RetireWithoutShares`] if no recovery shares have been exported,
/// [`Error::GenerationInUse`] if stored data may still need an older generation, and
/// [`Error::OutdatedAccessKeys`] if an S3 secret needs one. Also fails if the keyring is
/// restricted, the cluster is unavailable or the keyring cannot be saved.
pub async fn retire(
    client: &Client,
    path: Option<&Path>,
    force: bool,
) -> Result<Retirement, Error> {
    let mut file = path.map(load).transpose()?;
    let report = client.admin().check_health().await?;
    let state = match &mut file {
        Some(KeyringFile { keyring, .. }) => {
            keyring.check_complete()?;
            if keyring.exported_at.is_none() {
                return Err(Error::RetireWithoutShares);
            }
            keyring.activated = client
                .coordinator()
                .linearizable_layout()
                .await?
                .key_generation;
            keyring.state()
        }
        None => node_keyring(&report)
            .ok_or_else(|| Error::KeyringsNotCurrent("no node has a keyring".to_owned()))?,
    };
    let active = state.active_generation;
    check_not_reverting(&report, active)?;
    if !force {
        check_processes(&report, active)?;
    }
    let retired = state.oldest_generation..active;
    check_unused(client, &retired).await?;
    client.admin().set_oldest_key_generation(active).await?;
    // A client may have used an old generation until the catalog began to reject it.
    check_unused(client, &retired).await?;
    if let Some((mut file, path)) = file.zip(path) {
        file.keyring
            .generations
            .retain(|number, _| *number >= active);
        file.save(path, IfExists::Replace)?;
    }
    Ok(Retirement {
        retired: retired.collect(),
        active,
    })
}

/// Returns the most recent keyring of any node.
pub fn node_keyring(report: &v1::HealthReport) -> Option<v1::KeyringState> {
    let nodes = report
        .keyrings
        .iter()
        .filter(|entry| entry.process.starts_with("node "));
    nodes
        .filter_map(|entry| entry.keyring)
        .max_by_key(|keyring| (keyring.newest_generation, keyring.active_generation))
}

/// Prevents an outdated keyring from undoing an earlier retirement, even with `force`. Only a limit
/// that is beyond every reported keyring can be lowered, because such a limit stops all writes.
fn check_not_reverting(report: &v1::HealthReport, active: u32) -> Result<(), Error> {
    let oldest = report.oldest_key_generation.unwrap_or(u32::MAX);
    let keyrings = report.keyrings.iter().filter_map(|entry| entry.keyring);
    let newest = keyrings.map(|keyring| keyring.newest_generation).max();
    if oldest <= active || (report.oldest_key_generation.is_some() && newest == Some(active)) {
        return Ok(());
    }
    Err(Error::KeyringsNotCurrent(format!(
        "generation {active} of this keyring may already be retired"
    )))
}

/// Checks that every node and gateway either has no keyring or encrypts with generation `active`.
fn check_processes(report: &v1::HealthReport, active: u32) -> Result<(), Error> {
    let mut findings = Vec::new();
    match report.oldest_key_generation {
        None => findings.push("the list of gateways is unavailable".to_owned()),
        Some(oldest) if oldest > active => findings.push(format!(
            "generation {active} of this keyring is already retired"
        )),
        Some(_) => {}
    }
    for entry in &report.keyrings {
        let process = &entry.process;
        let generation = entry.keyring.map(|keyring| keyring.active_generation);
        if !entry.responding {
            findings.push(format!("{process} does not respond"));
        } else if let Some(number) = generation.filter(|number| *number != active) {
            findings.push(format!(
                "{process} uses generation {number} instead of {active}"
            ));
        }
    }
    if findings.is_empty() {
        return Ok(());
    }
    Err(Error::KeyringsNotCurrent(list_text(
        findings,
        NAMED_PROCESSES_MAX,
    )))
}

/// Checks that no stored data and no access key uses one of the generations `retired`.
async fn check_unused(client: &Client, retired: &Range<u32>) -> Result<(), Error> {
    let active = retired.end;
    let in_use = client.admin().keys_in_use().await?;
    if in_use.keys().any(|number| *number < active)
        || client.admin().has_shared_attributes_before(active).await?
    {
        return Err(Error::GenerationInUse);
    }
    let mut access_keys = client.admin().access_key_generations().await?;
    // A secret whose generation is already missing cannot be affected.
    access_keys.retain(|_, number| retired.contains(number));
    if !access_keys.is_empty() {
        return Err(Error::OutdatedAccessKeys(access_keys.into_keys().collect()));
    }
    Ok(())
}

/// Recovers the root key from the recovery shares in `files`, and returns the path of the file that
/// contains it.
///
/// If there is no keyring at `path`, this function recreates it with `generations` generations and
/// calls `on_recovered`.
///
/// # Errors
///
/// Fails if the shares do not yield a root key, if that key does not match an existing keyring, or
/// if a file cannot be read or written.
pub fn import(
    path: &Path,
    files: &[PathBuf],
    generations: u32,
    on_recovered: impl FnOnce(),
) -> Result<PathBuf, Error> {
    let existing = path.exists().then(|| KeyringFile::load(path)).transpose();
    let existing = existing.map_err(|source| Error::ExistingKeyring {
        path: path.to_owned(),
        source,
    })?;
    let cluster = match &existing {
        Some(existing) => existing.keyring.cluster,
        None => {
            let ca_path = path.with_file_name("ca.pem");
            let text = fs::read_to_string(&ca_path)
                .map_err(|error| Error::file("read", &ca_path, error))?;
            TrustStore::parse(&text, &path_text(&ca_path))?.cluster()
        }
    };
    let root_key = read_root_key(files, cluster)?;
    if let Some(existing) = existing {
        // This fails for the root key of a different cluster, or of an earlier cluster with the
        // same ID.
        existing.keyring.with_generations(&root_key, 1)?;
    } else {
        let mut keyring =
            Keyring::initial(cluster, &root_key).with_generations(&root_key, generations)?;
        keyring.exported_at = Some(wall_now());
        KeyringFile {
            keyring,
            provider: None,
        }
        .save(path, IfExists::Fail)?;
        on_recovered();
    }
    let root_key_path = path.with_file_name(ROOT_KEY_FILE);
    if !root_key_path.exists() {
        root_key.save(&root_key_path)?;
    }
    Ok(root_key_path)
}
