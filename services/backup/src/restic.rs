//! Access to one restic repository: the root of a backup, or one of its parts.
//!
//! # Invariants
//!
//! - All parts have the master key of the root, so the password is hashed only once. They also have
//!   copies of the root's key files, which only restic needs.
//! - Parts are numbered from 1 without gaps, and are never removed.

use std::{collections::BTreeSet, io, sync::Arc};

use rustic_core::{
    ConfigOptions, Credentials, FileType, Id, IndexedFullStatus, KeyOptions, OpenStatus,
    RepositoryBackends, RepositoryOptions,
    repofile::{Chunker, SnapshotFile},
};

use crate::{
    Error,
    backend::{AccessMode, Backend},
    store::{Store, StoredFile},
};

/// The location and the master key of a restic repository.
#[derive(Clone)]
pub struct Restic {
    store: Arc<dyn Store>,
    key: Credentials,
    /// The directory in the store with a trailing slash, or empty for the root.
    prefix: String,
}

/// A restic repository whose index is in memory.
pub struct Indexed {
    pub restic: Restic,
    pub repository: rustic_core::Repository<IndexedFullStatus>,
    pub backend: Arc<Backend>,
}

impl Restic {
    pub fn root(store: Arc<dyn Store>, key: Credentials) -> Self {
        Self {
            store,
            key,
            prefix: String::new(),
        }
    }

    /// Tests the permission to delete, with a file that does not exist.
    pub fn denies_deletion(&self) -> bool {
        self.store
            .remove("data/deletion-probe")
            .is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    }

    pub fn read_concurrency(&self) -> usize {
        self.store.read_concurrency()
    }

    pub fn part(&self, number: u32) -> Self {
        Self {
            prefix: format!("parts/{number:06}/"),
            ..self.clone()
        }
    }

    /// Returns the lowest number after `number` that no part has.
    pub fn unused_part_after(&self, mut number: u32) -> Result<u32, Error> {
        while self.part(number + 1).exists()? {
            number += 1;
        }
        Ok(number + 1)
    }

    pub fn exists(&self) -> Result<bool, Error> {
        self.has_file(&self.path(FileType::Config))
    }

    pub fn has_snapshot(&self, id: &str) -> Result<bool, Error> {
        self.has_file(&format!("{}/{id}", self.path(FileType::Snapshot)))
    }

    /// Creates this part, unless it exists.
    pub fn create_part(&self, root: &Self) -> Result<(), Error> {
        if self.exists()? {
            return Ok(());
        }
        // The part exists once it has a configuration file, so the keys are written first.
        self.copy_keys(root)?;
        // Stored objects are never edited, so content-defined chunking would only cost CPU time.
        let config = ConfigOptions::default().set_chunker(Chunker::FixedSize);
        unopened(self.backend(AccessMode::Append))?
            .init(&self.key, &KeyOptions::default(), &config)
            .map_err(Error::repository("create a part of the repository"))?;
        Ok(())
    }

    /// Lists the files of one kind, except for temporary files.
    pub fn list(&self, kind: FileType) -> Result<Vec<StoredFile>, Error> {
        let dir = self.path(kind);
        let mut files = self.store.list(&dir).map_err(access_error(&dir))?;
        files.retain(|file| file.name.parse::<Id>().is_ok());
        Ok(files)
    }

    pub fn key_ids(&self) -> Result<BTreeSet<String>, Error> {
        Ok(self
            .list(FileType::Key)?
            .into_iter()
            .map(|file| file.name)
            .collect())
    }

    /// Makes this part accept all passwords of `root`.
    pub fn copy_keys(&self, root: &Self) -> Result<(), Error> {
        for id in root.key_ids()?.difference(&self.key_ids()?) {
            let path = self.key_path(id);
            self.store
                .read(&root.key_path(id), None)
                .and_then(|key| self.store.add(&path, vec![key]))
                .map_err(access_error(&path))?;
        }
        Ok(())
    }

    /// Makes this part accept exactly the passwords of `root`.
    pub fn replace_keys(&self, root: &Self) -> Result<(), Error> {
        let current = root.key_ids()?;
        self.copy_keys(root)?;
        for id in self.key_ids()?.difference(&current) {
            let path = self.key_path(id);
            self.store.remove(&path).map_err(access_error(&path))?;
        }
        Ok(())
    }

    pub fn open(
        &self,
        mode: AccessMode,
    ) -> Result<(rustic_core::Repository<OpenStatus>, Arc<Backend>), Error> {
        let backend = self.backend(mode);
        let repository = unopened(backend.clone())?
            .open(&self.key)
            .map_err(Error::reading(&self.path(FileType::Config)))?;
        Ok((repository, backend))
    }

    /// Opens the repository and loads its index. The caller must choose its snapshots first, so that
    /// the index covers all data that they reference.
    pub fn open_indexed(&self) -> Result<Arc<Indexed>, Error> {
        // A concurrent `forget` can replace the index files after they have been listed.
        self.load_index().or_else(|_| self.load_index())
    }

    fn load_index(&self) -> Result<Arc<Indexed>, Error> {
        let (repository, backend) = self.open(AccessMode::Archive)?;
        Ok(Arc::new(Indexed {
            restic: self.clone(),
            repository: repository
                .to_indexed()
                .map_err(Error::reading(&self.path(FileType::Index)))?,
            backend,
        }))
    }

    /// Writes a snapshot file, and returns its ID.
    pub fn save_snapshot(&self, mut file: SnapshotFile, cluster: &str) -> Result<String, Error> {
        cluster.clone_into(&mut file.hostname);
        file.program_version = concat!("pacsvault ", env!("CARGO_PKG_VERSION")).to_owned();
        file.tags.add("pacsvault".to_owned());
        // The archiver's summary omits the directories that were reused.
        file.summary = None;
        let (repository, backend) = self.open(AccessMode::Append)?;
        repository
            .save_snapshots(vec![file])
            .map_err(Error::repository("write the snapshot"))?;
        let id = backend
            .written_snapshot
            .get()
            .expect("the backend records the ID of a saved snapshot");
        Ok(id.to_hex().to_string())
    }

    /// Returns the path in the store of the files of one kind.
    pub fn path(&self, kind: FileType) -> String {
        format!("{}{}", self.prefix, kind.dirname())
    }

    fn has_file(&self, path: &str) -> Result<bool, Error> {
        Ok(self.store.size(path).map_err(access_error(path))?.is_some())
    }

    fn key_path(&self, id: &str) -> String {
        format!("{}/{id}", self.path(FileType::Key))
    }

    fn backend(&self, mode: AccessMode) -> Arc<Backend> {
        Backend::new(self.store.clone(), &self.prefix, mode)
    }
}

pub fn unopened(backend: Arc<Backend>) -> Result<rustic_core::Repository<()>, Error> {
    // A cache would hide corruption in the store, and would leave study identifiers on the local
    // disk.
    let options = RepositoryOptions::default().no_cache(true);
    rustic_core::Repository::new(&options, &RepositoryBackends::new(backend, None))
        .map_err(Error::repository("set up the repository backend"))
}

fn access_error(path: &str) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::Repository(format!("cannot access {path} in the repository: {error}"))
}
