//! One snapshot, read as folders and files.
//!
//! **Invariants.** Every byte that is given out was authenticated with the repository's key. That it is what the vault had is for
//! the caller to check, by the digests of the facts.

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

use crate::{Error, entry::Entry, facts};

/// Folders that stay in memory: the ways to the files that are read at one time.
const FOLDERS_KEPT: usize = 64;

pub(crate) type Indexed = rustic_core::Repository<IndexedFullStatus>;
type Folder = Arc<BTreeMap<String, Node>>;

/// One snapshot. Paths count from its root, without a slash in front. Cheap to clone.
#[derive(Clone)]
pub struct Snapshot {
    entry: Entry,
    root: TreeId,
    indexed: Arc<Indexed>,
    recent: Arc<Mutex<VecDeque<(TreeId, Folder)>>>,
}

/// A file of a snapshot, read as it is asked for. Damage is an error of kind `InvalidData`.
pub struct Reader {
    indexed: Arc<Indexed>,
    path: String,
    blobs: vec::IntoIter<DataId>,
    piece: Bytes,
}

impl Snapshot {
    pub(crate) fn new(entry: Entry, root: TreeId, indexed: Arc<Indexed>) -> Self {
        Self { entry, root, indexed, recent: Arc::default() }
    }

    /// Its id and time, and what it says of itself.
    pub fn entry(&self) -> &Entry {
        &self.entry
    }

    /// The names in a folder, in order. None, if there is no such folder.
    ///
    /// # Errors
    /// [`Error::Damaged`].
    pub fn list(&self, folder: &str) -> Result<Vec<String>, Error> {
        Ok(self.folder(folder)?.map(|names| names.keys().cloned().collect()).unwrap_or_default())
    }

    /// The size of a file, if it is there.
    ///
    /// # Errors
    /// [`Error::Damaged`].
    pub fn size(&self, path: &str) -> Result<Option<u64>, Error> {
        Ok(self.node(path)?.filter(Node::is_file).map(|node| node.meta.size))
    }

    /// Begins to read a file.
    ///
    /// # Errors
    /// [`Error::Damaged`], also if there is no such file.
    pub fn open(&self, path: &str) -> Result<Reader, Error> {
        let missing = || Error::Damaged(format!("{path} is missing from snapshot {}", self.entry.short_id()));
        let blobs = self.node(path)?.filter(Node::is_file).and_then(|node| node.content).ok_or_else(missing)?;
        Ok(Reader {
            indexed: self.indexed.clone(),
            path: path.to_owned(),
            blobs: blobs.into_iter(),
            piece: Bytes::new(),
        })
    }

    pub(crate) fn node(&self, path: &str) -> Result<Option<Node>, Error> {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok(self.folder(folder)?.and_then(|names| names.get(name).cloned()))
    }

    fn folder(&self, path: &str) -> Result<Option<Folder>, Error> {
        let mut folder = self.tree(self.root)?;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            let Some(id) = folder.get(name).and_then(|node| node.subtree) else { return Ok(None) };
            folder = self.tree(id)?;
        }
        Ok(Some(folder))
    }

    fn tree(&self, id: TreeId) -> Result<Folder, Error> {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        let folder = match recent.iter().position(|(known, _)| *known == id).and_then(|at| recent.remove(at)) {
            Some((_, folder)) => folder,
            None => {
                let nodes = self.indexed.get_tree(&id).map_err(Error::reading("a directory in the snapshot"))?.nodes;
                Arc::new(nodes.into_iter().map(|node| (node.name().to_string_lossy().into_owned(), node)).collect())
            }
        };
        recent.push_front((id, folder.clone()));
        recent.truncate(FOLDERS_KEPT);
        Ok(folder)
    }
}

impl facts::Snapshot for Snapshot {
    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        let names = self.folder(folder).map_err(io::Error::other)?.ok_or(io::ErrorKind::NotFound)?;
        Ok(names.keys().cloned().collect())
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>> {
        self.size(path).map_err(io::Error::other)?.ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::new(Snapshot::open(self, path).map_err(io::Error::other)?))
    }
}

impl Read for Reader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let Some(id) = self.blobs.as_slice().first() else { return Ok(0) };
            let blob = self.indexed.get_blob_cached(&(**id).into(), BlobType::Data).map_err(Error::reading(&self.path));
            self.piece = blob.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            self.blobs.next();
        }
        let count = into.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut into[..count]);
        Ok(count)
    }
}
