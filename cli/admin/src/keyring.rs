//! Creates, rotates and recovers the keyring and the root key of a cluster.
//!
//! **Invariants.** Key files are written atomically, and the root key never replaces an existing file. A key
//! generation is retired only when no stored data uses it and the recovery shares can recreate it.

use std::{
    fs,
    io::{self, Read},
    path::{Path, PathBuf},
};

use pacsvault_client::Client;
use pacsvault_files::Taken;
use pacsvault_keys::{
    Guarded, Keyring, RootKey,
    file::{KEYRING, ROOT_KEY},
    shares,
};
use pacsvault_model::ids::{ClusterId, WallMillis};
use pacsvault_runtime::wall_now;
use pacsvault_security::credentials::Trust;
use pacsvault_view::text::path_text;

use crate::error::Error;

/// The result of [`retire`].
#[derive(Debug)]
pub struct Retirement {
    /// The generations that were removed from the keyring.
    pub retired: Vec<u32>,
    /// The generation that encrypts new data.
    pub active: u32,
}

/// A new set of recovery shares for the root key. The shares are secret, so this type does not implement `Debug`.
pub struct ShareExport {
    /// The encoded shares.
    pub lines: Vec<String>,
    /// The same shares, each with instructions for its holder.
    pub texts: Vec<String>,
    path: PathBuf,
    guarded: Guarded,
}

impl ShareExport {
    /// Splits the root key of the keyring at `path` into `count` shares, any `threshold` of which can recover it.
    pub fn new(path: &Path, count: u8, threshold: u8) -> Result<Self, Error> {
        let guarded = load(path)?;
        let keyring = &guarded.keyring;
        let root = load_root_key(path)?;
        // Reject the root key of another cluster now. Otherwise, the mistake would be found only during a recovery.
        keyring.clone().with_generations(&root, 1, WallMillis(0))?;
        let lines = shares::split(&root, keyring.cluster, count, threshold)?;
        let text = |(number, line): (usize, &String)| {
            format!(
                "pacsvault cluster {}: recovery share {number} of {count}\nAny {threshold} shares can recover all \
                 encryption keys: pacsvault key import --keyring keyring.toml FILE...\nKeep this share secret, and store \
                 it separately from the other shares.\n\n{line}\n",
                keyring.cluster
            )
        };
        let texts: Vec<String> = (1..).zip(&lines).map(text).collect();
        Ok(Self { lines, texts, path: path.to_owned(), guarded })
    }

    /// Writes each share to its own file in `dir`. An existing file is never replaced.
    pub fn write_files(&self, dir: &Path) -> Result<(), Error> {
        fs::create_dir_all(dir).map_err(|error| Error::file("create the directory", dir, error))?;
        for (text, number) in self.texts.iter().zip(1..) {
            let file = dir.join(format!("share-{number}.txt"));
            pacsvault_files::write(&file, text.as_bytes(), 0o600, Taken::Keep)
                .map_err(|error| Error::file("write", &file, error))?;
        }
        Ok(())
    }

    /// Records the export in the keyring. Call this only after the shares were written or printed successfully,
    /// because it clears the warning that the keys cannot be recovered.
    pub fn record_delivery(mut self) -> Result<(), Error> {
        self.guarded.keyring.exported = Some(wall_now());
        Ok(self.guarded.save(&self.path, Taken::Replace)?)
    }
}

/// Rejects a directory that already contains keys, because they may be the only means to decrypt stored data.
pub fn check_absent(dir: &Path) -> Result<(), Error> {
    let existing = [KEYRING, ROOT_KEY].map(|name| dir.join(name)).into_iter().find(|path| path.exists());
    existing.map_or(Ok(()), |path| Err(Error::KeysExist(path)))
}

/// Creates the root key and the first keyring of a cluster in `dir`.
pub fn create(dir: &Path, cluster: ClusterId) -> Result<(), Error> {
    let root = RootKey::draw();
    root.save(&dir.join(ROOT_KEY))?;
    let keyring = Keyring::first(cluster, &root);
    Ok(Guarded { keyring, provider: None }.save(&dir.join(KEYRING), Taken::Keep)?)
}

/// Loads the keyring at `path`.
pub fn load(path: &Path) -> Result<Guarded, Error> {
    Guarded::load(path).map_err(Error::LoadKeyring)
}

/// Loads the root key that is stored next to the keyring at `path`.
pub fn load_root_key(path: &Path) -> Result<RootKey, Error> {
    RootKey::load(&path.with_file_name(ROOT_KEY)).map_err(Error::LoadRootKey)
}

/// Reads the root key of `cluster` from files that contain its recovery shares. The name `-` means standard input.
pub(crate) fn read_root_key(files: &[PathBuf], cluster: ClusterId) -> Result<RootKey, Error> {
    let mut texts = Vec::new();
    for file in files {
        let mut typed = String::new();
        let read = if file.as_os_str() == "-" {
            io::stdin().read_to_string(&mut typed)
        } else {
            fs::File::open(file).and_then(|mut file| file.read_to_string(&mut typed))
        };
        read.map_err(|error| Error::file("read", file, error))?;
        texts.push(typed);
    }
    // A single file may contain the root key itself instead of a share.
    let root = match texts.as_slice() {
        [text] if RootKey::parse(text).is_some() => RootKey::parse(text),
        _ => None,
    };
    let joined = root.map_or_else(|| shares::join(cluster, texts.iter().map(String::as_str)), Ok);
    joined.map_err(Error::JoinShares)
}

/// Adds a key generation that becomes active at `from` to the keyring at `path`, and returns its number.
pub fn rotate(path: &Path, from: WallMillis) -> Result<u32, Error> {
    let Guarded { keyring, provider } = load(path)?;
    let newest = keyring.generations.keys().next_back().copied().unwrap_or(0) + 1;
    let keyring = keyring.with_generations(&load_root_key(path)?, newest, from)?;
    Guarded { keyring, provider }.save(path, Taken::Replace)?;
    Ok(newest)
}

/// Removes the generations that precede the active one from `guarded`, and saves the result at `path`.
pub async fn retire(client: &Client, path: &Path, guarded: Guarded) -> Result<Retirement, Error> {
    let Guarded { mut keyring, provider } = guarded;
    if keyring.exported.is_none() {
        return Err(Error::RetireWithoutShares);
    }
    let active = keyring.present(wall_now());
    // Rewrapping visits every data key, including those of the records that instances share.
    let outdated = client.coordinator().rewrap(&|_| ()).await?;
    if outdated > 0 || client.admin().keys_in_use().await?.keys().any(|number| *number < active) {
        return Err(Error::GenerationInUse);
    }
    let kept = keyring.generations.split_off(&active);
    let retired = std::mem::replace(&mut keyring.generations, kept).into_keys().collect();
    Guarded { keyring, provider }.save(path, Taken::Replace)?;
    Ok(Retirement { retired, active })
}

/// Recovers the root key from the recovery shares in `files`, and returns the path of the file that contains it.
///
/// If there is no keyring at `path`, this function recreates it with `generations` generations and calls
/// `on_recovered`.
pub fn import(path: &Path, files: &[PathBuf], generations: u32, on_recovered: impl FnOnce()) -> Result<PathBuf, Error> {
    let present = path.exists().then(|| Guarded::load(path)).transpose();
    let present = present.map_err(|source| Error::ExistingKeyring { path: path.to_owned(), source })?;
    let cluster = match &present {
        Some(present) => present.keyring.cluster,
        None => {
            let ca = path.with_file_name("ca.pem");
            let text = fs::read_to_string(&ca).map_err(|error| Error::file("read", &ca, error))?;
            Trust::parse(&text, &path_text(&ca))?.cluster()
        }
    };
    let root = read_root_key(files, cluster)?;
    if let Some(present) = present {
        // This fails for the root key of a different cluster, or of an earlier cluster with the same ID.
        present.keyring.with_generations(&root, 1, WallMillis(0))?;
    } else {
        let mut keyring = Keyring::first(cluster, &root).with_generations(&root, generations, WallMillis(0))?;
        keyring.exported = Some(wall_now());
        Guarded { keyring, provider: None }.save(path, Taken::Keep)?;
        on_recovered();
    }
    let key = path.with_file_name(ROOT_KEY);
    if !key.exists() {
        root.save(&key)?;
    }
    Ok(key)
}
