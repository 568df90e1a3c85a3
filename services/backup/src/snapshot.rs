//! Reads a snapshot in a repository as a tree of directories and files.
//!
//! # Invariants
//!
//! Every returned byte has been authenticated with the repository key. The caller must use the
//! digests in the snapshot's metadata to verify that the content matches what the cluster stored.

use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, Read},
    sync::{Arc, Mutex, PoisonError},
    vec,
};

use bytes::{Buf, Bytes};
use rustic_core::{
    DataId, IndexedFullStatus, TreeId,
    repofile::{BlobType, Node},
};

use crate::{Error, entry::SnapshotEntry, metadata};

/// The number of cached directories, enough for the paths of all files that are read concurrently.
const CACHED_DIRS_MAX: usize = 64;

pub(crate) type IndexedRepository = rustic_core::Repository<IndexedFullStatus>;
type DirEntries = Arc<BTreeMap<String, Node>>;

/// An open snapshot, which is cheap to clone. Paths are relative to its root and have no leading
/// slash.
#[derive(Clone)]
pub struct Snapshot {
    entry: SnapshotEntry,
    root: TreeId,
    repository: Arc<IndexedRepository>,
    /// An LRU cache of directories, most recently used first.
    dir_cache: Arc<Mutex<VecDeque<(TreeId, DirEntries)>>>,
}

/// Reads a file in a snapshot, fetching its blobs on demand. Corruption is reported as an error of
/// kind `InvalidData`.
pub struct FileReader {
    repository: Arc<IndexedRepository>,
    path: String,
    blobs: vec::IntoIter<DataId>,
    chunk: Bytes,
}

impl Snapshot {
    pub(crate) fn new(
        entry: SnapshotEntry,
        root: TreeId,
        repository: Arc<IndexedRepository>,
    ) -> Self {
        Self {
            entry,
            root,
            repository,
            dir_cache: Arc::default(),
        }
    }

    /// Returns the ID, time and description of the snapshot.
    pub fn entry(&self) -> &SnapshotEntry {
        &self.entry
    }

    /// Returns the sorted names in a directory, or an empty list if it does not exist.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if a directory cannot be read.
    pub fn list(&self, dir: &str) -> Result<Vec<String>, Error> {
        Ok(self
            .resolve_dir(dir)?
            .map(|names| names.keys().cloned().collect())
            .unwrap_or_default())
    }

    /// Returns the size of a file in bytes, or `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if a directory cannot be read.
    pub fn size(&self, path: &str) -> Result<Option<u64>, Error> {
        Ok(self
            .node(path)?
            .filter(Node::is_file)
            .map(|node| node.meta.size))
    }

    /// Opens a file for reading.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if the file does not exist or a directory cannot be read.
    pub fn open(&self, path: &str) -> Result<FileReader, Error> {
        let missing = || {
            Error::Corrupt(format!(
                "{path} is missing from snapshot {}",
                self.entry.short_id()
            ))
        };
        let blobs = self
            .node(path)?
            .filter(Node::is_file)
            .and_then(|node| node.content)
            .ok_or_else(missing)?;
        Ok(FileReader {
            repository: self.repository.clone(),
            path: path.to_owned(),
            blobs: blobs.into_iter(),
            chunk: Bytes::new(),
        })
    }

    pub(crate) fn node(&self, path: &str) -> Result<Option<Node>, Error> {
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok(self
            .resolve_dir(dir)?
            .and_then(|names| names.get(name).cloned()))
    }

    fn resolve_dir(&self, path: &str) -> Result<Option<DirEntries>, Error> {
        let mut dir = self.load_tree(self.root)?;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let Some(id) = dir.get(name).and_then(|node| node.subtree) else {
                return Ok(None);
            };
            dir = self.load_tree(id)?;
        }
        Ok(Some(dir))
    }

    fn load_tree(&self, id: TreeId) -> Result<DirEntries, Error> {
        let mut cache = self
            .dir_cache
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let dir = match cache
            .iter()
            .position(|(cached_id, _)| *cached_id == id)
            .and_then(|index| cache.remove(index))
        {
            Some((_, dir)) => dir,
            None => {
                let nodes = self
                    .repository
                    .get_tree(&id)
                    .map_err(Error::reading("a directory in the snapshot"))?
                    .nodes;
                Arc::new(
                    nodes
                        .into_iter()
                        .map(|node| (node.name().to_string_lossy().into_owned(), node))
                        .collect(),
                )
            }
        };
        cache.push_front((id, dir.clone()));
        cache.truncate(CACHED_DIRS_MAX);
        Ok(dir)
    }
}

impl metadata::SnapshotFiles for Snapshot {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let names = self
            .resolve_dir(dir)
            .map_err(io::Error::other)?
            .ok_or(io::ErrorKind::NotFound)?;
        Ok(names.keys().cloned().collect())
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>> {
        self.size(path)
            .map_err(io::Error::other)?
            .ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(
            Snapshot::open(self, path).map_err(io::Error::other)?,
        ))
    }
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(id) = self.blobs.as_slice().first() else {
                return Ok(0);
            };
            let blob = self
                .repository
                .get_blob_cached(&(**id).into(), BlobType::Data)
                .map_err(Error::reading(&self.path));
            self.chunk = blob.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            self.blobs.next();
        }
        let count = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}
