//! A [`Store`] as the archiver sees it: restic's names of files, and what this use of the repository may do.
//!
//! **Invariants.** Nothing is removed unless the use is [`Use::Forget`]. A part that is read has the length that was asked for.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use rustic_core::{
    ALL_FILE_TYPES, BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend,
};

use crate::store::Store;

/// What a repository is opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// Reading and adding.
    Add,
    /// The same, but the snapshot is not written. The archiver leaves out what it cannot read and writes its snapshot all the same.
    /// Ours is written afterwards, and says what is missing.
    Archive,
    /// Removing, too.
    Forget,
}

pub struct Backend {
    store: Arc<dyn Store>,
    purpose: Use,
    /// Why the first file that could not be added was not.
    pub refused: OnceLock<String>,
    /// The first snapshot that was added.
    pub snapshot: OnceLock<Id>,
}

impl Backend {
    pub fn new(store: Arc<dyn Store>, purpose: Use) -> Arc<Self> {
        Arc::new(Self { store, purpose, refused: OnceLock::new(), snapshot: OnceLock::new() })
    }
}

/// SPEC: restic's "References", Repository Layout.
fn path_of(kind: FileType, id: &Id) -> String {
    let (folder, id) = (kind.dirname(), id.to_hex());
    match kind {
        FileType::Config => folder.to_owned(),
        FileType::Pack => format!("{folder}/{}/{}", &id.as_str()[..2], id.as_str()),
        FileType::Index | FileType::Key | FileType::Snapshot => format!("{folder}/{}", id.as_str()),
    }
}

fn failed(path: &str) -> impl FnOnce(io::Error) -> Box<RusticError> {
    move |error| RusticError::new(ErrorKind::Backend, format!("{path}: {error}"))
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        "the repository".to_owned()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let (name, short) = (kind.dirname(), |size_bytes| u32::try_from(size_bytes).unwrap_or(u32::MAX));
        if kind == FileType::Config {
            let size = self.store.size(name).map_err(failed(name))?;
            return Ok(Vec::from_iter(size.map(|size| (Id::default(), short(size)))));
        }
        let files = self.store.list(name).map_err(failed(name))?;
        Ok(files.iter().filter_map(|file| Some((file.name.parse().ok()?, short(file.size_bytes)))).collect())
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        let path = path_of(kind, id);
        self.store.read(&path, None).map_err(failed(&path))
    }

    fn read_partial(&self, kind: FileType, id: &Id, _cacheable: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        let (path, offset, length) = (path_of(kind, id), u64::from(offset), u64::from(length));
        let bytes = self.store.read(&path, Some(offset..offset + length)).map_err(failed(&path))?;
        if bytes.len() as u64 == length { Ok(bytes) } else { Err(failed(&path)(io::ErrorKind::UnexpectedEof.into())) }
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        path_of(kind, id)
    }
}

impl WriteBackend for Backend {
    fn create(&self) -> RusticResult<()> {
        let mut folders = ALL_FILE_TYPES.into_iter().map(FileType::dirname).chain(["locks"]);
        folders.try_for_each(|folder| self.store.make(folder).map_err(failed(folder)))
    }

    fn write_bytes(&self, kind: FileType, id: &Id, _cacheable: bool, content: BytesList) -> RusticResult<()> {
        if kind == FileType::Snapshot && self.purpose == Use::Archive {
            return Ok(());
        }
        let path = path_of(kind, id);
        let added = self.store.add(&path, content.into_vec());
        match &added {
            Err(error) => drop(self.refused.set(format!("{path}: {error}"))),
            Ok(()) if kind == FileType::Snapshot => drop(self.snapshot.set(*id)),
            Ok(()) => {}
        }
        added.map_err(failed(&path))
    }

    fn remove(&self, kind: FileType, id: &Id, _cacheable: bool) -> RusticResult<()> {
        let path = path_of(kind, id);
        match self.purpose {
            Use::Forget => self.store.remove(&path).map_err(failed(&path)),
            Use::Add | Use::Archive => {
                Err(failed(&path)(io::Error::other("only `pacsvault backup forget` can remove files")))
            }
        }
    }
}
