//! Reads a snapshot in a repository as a tree of directories and files.
//!
//! # Invariants
//!
//! Every returned byte has been authenticated with the repository key. The caller must use the
//! digests in the snapshot's metadata to verify that the content matches what the cluster stored.

use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, Read},
    sync::Arc,
    vec,
};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use rustic_core::{
    FileType, TreeId,
    repofile::{Node, SnapshotFile},
};

use crate::{
    Error,
    entry::SnapshotEntry,
    manifest::Part,
    metadata,
    read_plan::{self, Blob},
    restic::Indexed,
};

/// The number of cached directories, enough for the paths of all files that are read concurrently.
const CACHED_DIRS_MAX: usize = 256;
/// The number of entries in all cached directories, apart from those of the most recent ones.
const CACHED_ENTRIES_MAX: usize = 1 << 16;
const CACHED_DIRS_MIN: usize = 16;

type DirEntries = Arc<BTreeMap<String, Node>>;
type DirCache = VecDeque<(TreeId, Arc<CachedDir>)>;
/// Its lock ensures that a directory is fetched once, without blocking the readers of others.
type CachedDir = Mutex<Option<DirEntries>>;

/// An open snapshot of the root or of a part, which is cheap to clone. Paths have no leading slash.
#[derive(Clone)]
pub struct Snapshot {
    entry: SnapshotEntry,
    root: TreeId,
    indexed: Arc<Indexed>,
    /// An LRU cache of directories, most recently used first.
    dir_cache: Arc<Mutex<DirCache>>,
    /// The blobs of the files whose reads have been planned, until each file is opened.
    planned_files: Arc<Mutex<BTreeMap<String, Vec<Blob>>>>,
}

/// Reads a file in a snapshot, fetching its blobs on demand. Corruption is reported as an error of
/// kind `InvalidData`.
pub struct FileReader {
    indexed: Arc<Indexed>,
    path: String,
    blobs: vec::IntoIter<Blob>,
    chunk: Bytes,
}

impl Snapshot {
    pub(crate) fn new(entry: SnapshotEntry, root: TreeId, indexed: Arc<Indexed>) -> Self {
        Self {
            entry,
            root,
            indexed,
            dir_cache: Arc::default(),
            planned_files: Arc::default(),
        }
    }

    /// Opens the snapshot with the full ID `id`. Its entry contains only the ID.
    pub(crate) fn load(indexed: &Arc<Indexed>, id: &str) -> Result<Self, Error> {
        let path = format!("{}/{id}", indexed.restic.path(FileType::Snapshot));
        let file = id
            .parse()
            .and_then(|id| indexed.repository.get_file::<SnapshotFile>(&id))
            .map_err(Error::reading(&path))?;
        let entry = SnapshotEntry {
            id: id.to_owned(),
            ..SnapshotEntry::default()
        };
        Ok(Self::new(entry, file.tree, indexed.clone()))
    }

    /// Opens the content that this snapshot has in `part`, and loads the index of that part.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if the part or its snapshot is missing or unreadable.
    pub fn part(&self, part: &Part) -> Result<Self, Error> {
        self.load_part(part.number, part.snapshot_id())
    }

    fn load_part(&self, number: u32, id: &str) -> Result<Self, Error> {
        Self::load(&self.indexed.restic.part(number).open_indexed()?, id)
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
        let ids = self
            .node(path)?
            .filter(Node::is_file)
            .and_then(|node| node.content)
            .ok_or_else(missing)?;
        let planned = self.planned_files.lock().remove(path);
        let blobs = planned.unwrap_or_else(|| ids.into_iter().map(Blob::unplanned).collect());
        Ok(FileReader {
            indexed: self.indexed.clone(),
            path: path.to_owned(),
            blobs: blobs.into_iter(),
            chunk: Bytes::new(),
        })
    }

    /// Returns the same snapshot, prepared for reading `paths` once and in about this order. An
    /// unreadable file is reported when it is opened.
    pub(crate) fn with_read_plan(&self, paths: &[String]) -> Self {
        let blobs_of = |path: &String| Some((path.clone(), self.node(path).ok()??.content?));
        let files = read_plan::plan(&self.indexed, paths.iter().filter_map(blobs_of).collect());
        Self {
            planned_files: Arc::new(Mutex::new(files)),
            ..self.clone()
        }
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
        let mut cache = self.dir_cache.lock();
        let position = cache.iter().position(|(cached_id, _)| *cached_id == id);
        let slot = position
            .and_then(|position| cache.remove(position))
            .map_or_else(Arc::default, |(_, slot)| slot);
        cache.push_front((id, slot.clone()));
        if position.is_none() {
            let mut entries = 0;
            let fitting = cache
                .iter()
                .take_while(|(_, slot)| {
                    entries += slot
                        .try_lock()
                        .map_or(0, |dir| dir.as_ref().map_or(0, |dir| dir.len()));
                    entries <= CACHED_ENTRIES_MAX
                })
                .count();
            cache.truncate(fitting.clamp(CACHED_DIRS_MIN, CACHED_DIRS_MAX));
        }
        drop(cache);
        let mut cached = slot.lock();
        if let Some(dir) = cached.as_ref() {
            return Ok(dir.clone());
        }
        let tree = self
            .indexed
            .repository
            .get_tree(&id)
            .map_err(Error::reading("a directory in the snapshot"))?;
        let named = tree
            .nodes
            .into_iter()
            .map(|node| (node.name().to_string_lossy().into_owned(), node));
        Ok(cached.insert(Arc::new(named.collect())).clone())
    }
}

impl metadata::SnapshotFiles for Snapshot {
    fn open_part(
        &self,
        number: u32,
        snapshot_id: &str,
    ) -> io::Result<Arc<dyn metadata::SnapshotFiles>> {
        Ok(Arc::new(
            self.load_part(number, snapshot_id)
                .map_err(io::Error::other)?,
        ))
    }

    fn read_concurrency(&self) -> usize {
        self.indexed.restic.read_concurrency()
    }

    fn for_reading(self: Arc<Self>, paths: &[String]) -> Arc<dyn metadata::SnapshotFiles> {
        Arc::new(self.with_read_plan(paths))
    }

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
            let Some(blob) = self.blobs.as_slice().first() else {
                return Ok(0);
            };
            let blob = blob.read(&self.indexed).map_err(Error::reading(&self.path));
            self.chunk = blob.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            self.blobs.next();
        }
        let count = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}
