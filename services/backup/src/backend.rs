//! Adapts a [`Store`] to the backend traits of `rustic_core`. The adapter maps restic's file IDs to
//! paths and enforces the access mode.
//!
//! # Invariants
//!
//! - Files are removed only in [`AccessMode::Prune`].
//! - A partial read returns exactly the requested length, or fails.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use parking_lot::Mutex;
use rustic_core::{
    ALL_FILE_TYPES, BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult,
    WriteBackend,
};

use crate::{parallel, store::Store};

/// The total size of the index files that are read ahead. The smallest ones come first.
const READ_AHEAD_BYTES_MAX: u64 = 128 << 20;

/// The operations that an open repository permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessMode {
    /// Files can be read and added.
    Append,
    /// Like `Append`, but snapshot files are discarded. The `rustic_core` archiver skips unreadable
    /// files and still writes a snapshot. This crate writes the snapshot file itself afterward, so
    /// that the file can record whether the backup is complete.
    Archive,
    /// Files can also be removed.
    Prune,
}

pub struct Backend {
    store: Arc<dyn Store>,
    /// The directory of the repository in the store.
    prefix: String,
    mode: AccessMode,
    /// The description of the first failed write.
    pub write_error: OnceLock<String>,
    /// The ID of the first snapshot that was written.
    pub written_snapshot: OnceLock<Id>,
    /// The index files that were read ahead, until the library requests them.
    index_files: Mutex<BTreeMap<Id, Bytes>>,
    /// The encrypted blobs that the library is about to request, by pack and offset.
    pub fetched_blobs: Mutex<BTreeMap<(Id, u32), Bytes>>,
    /// The snapshots that existed before the index was listed for pruning. A later snapshot refers to
    /// data that the index lacks, which the library would report as corruption.
    snapshots_before_index: OnceLock<Vec<(Id, u32)>>,
}

impl Backend {
    pub fn new(store: Arc<dyn Store>, prefix: &str, mode: AccessMode) -> Arc<Self> {
        Arc::new(Self {
            store,
            prefix: prefix.to_owned(),
            mode,
            write_error: OnceLock::new(),
            written_snapshot: OnceLock::new(),
            index_files: Mutex::default(),
            fetched_blobs: Mutex::default(),
            snapshots_before_index: OnceLock::new(),
        })
    }

    /// Every backup adds an index file, and the library reads all of them after listing them, but only
    /// one for each CPU at a time. After an error, it reads them itself and reports the cause.
    fn read_index_ahead(&self, mut files: Vec<(Id, u32)>) {
        files.sort_by_key(|(_, size_bytes)| *size_bytes);
        let mut total_bytes = 0;
        files.retain(|(_, size_bytes)| {
            total_bytes += u64::from(*size_bytes);
            total_bytes <= READ_AHEAD_BYTES_MAX
        });
        let read = |(id, _): &(Id, u32)| {
            let path = self.file_path(FileType::Index, id);
            self.store.read(&path, None).map(|bytes| (*id, bytes))
        };
        let contents = parallel::try_map(&files, self.store.read_concurrency(), read);
        *self.index_files.lock() = BTreeMap::from_iter(contents.unwrap_or_default());
    }

    fn dir(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Returns the path of a file in the repository (SPEC: restic's "References", Repository Layout).
    fn file_path(&self, kind: FileType, id: &Id) -> String {
        let dir = self.dir(kind.dirname());
        let id = id.to_hex();
        match kind {
            FileType::Config => dir,
            FileType::Pack => format!("{dir}/{}/{}", &id.as_str()[..2], id.as_str()),
            FileType::Index | FileType::Key | FileType::Snapshot => {
                format!("{dir}/{}", id.as_str())
            }
        }
    }
}

fn backend_error(path: &str) -> impl FnOnce(io::Error) -> Box<RusticError> {
    move |error| RusticError::new(ErrorKind::Backend, format!("{path}: {error}"))
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        "the repository".to_owned()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let name = &self.dir(kind.dirname());
        let saturate = |size_bytes| u32::try_from(size_bytes).unwrap_or(u32::MAX);
        if kind == FileType::Config {
            let size = self.store.size(name).map_err(backend_error(name))?;
            return Ok(Vec::from_iter(
                size.map(|size| (Id::default(), saturate(size))),
            ));
        }
        if kind == FileType::Snapshot
            && let Some(files) = self.snapshots_before_index.get()
        {
            return Ok(files.clone());
        }
        if kind == FileType::Index && self.mode == AccessMode::Prune {
            let snapshots = self.list_with_size(FileType::Snapshot)?;
            self.snapshots_before_index.get_or_init(|| snapshots);
        }
        let files = self.store.list(name).map_err(backend_error(name))?;
        let files = Vec::from_iter(
            files
                .iter()
                .filter_map(|file| Some((file.name.parse().ok()?, saturate(file.size_bytes)))),
        );
        if kind == FileType::Index {
            self.read_index_ahead(files.clone());
        }
        Ok(files)
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        if kind == FileType::Index
            && let Some(bytes) = self.index_files.lock().remove(id)
        {
            return Ok(bytes);
        }
        let path = self.file_path(kind, id);
        self.store.read(&path, None).map_err(backend_error(&path))
    }

    fn read_partial(
        &self,
        kind: FileType,
        id: &Id,
        _cacheable: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        if let Some(bytes) = self.fetched_blobs.lock().get(&(*id, offset))
            && bytes.len() == length as usize
        {
            return Ok(bytes.clone());
        }
        let path = self.file_path(kind, id);
        let offset = u64::from(offset);
        let length = u64::from(length);
        let bytes = self
            .store
            .read(&path, Some(offset..offset + length))
            .map_err(backend_error(&path))?;
        if bytes.len() as u64 == length {
            Ok(bytes)
        } else {
            Err(backend_error(&path)(io::ErrorKind::UnexpectedEof.into()))
        }
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        self.file_path(kind, id)
    }
}

impl WriteBackend for Backend {
    fn create(&self) -> RusticResult<()> {
        let mut dirs = ALL_FILE_TYPES
            .into_iter()
            .map(FileType::dirname)
            .chain(["locks"]);
        dirs.try_for_each(|dir| {
            self.store
                .create_dir(&self.dir(dir))
                .map_err(backend_error(dir))
        })
    }

    fn write_bytes(
        &self,
        kind: FileType,
        id: &Id,
        _cacheable: bool,
        content: BytesList,
    ) -> RusticResult<()> {
        if kind == FileType::Snapshot && self.mode == AccessMode::Archive {
            return Ok(());
        }
        let path = self.file_path(kind, id);
        let result = self.store.add(&path, content.into_vec());
        match &result {
            Err(error) => drop(self.write_error.set(format!("{path}: {error}"))),
            Ok(()) if kind == FileType::Snapshot => drop(self.written_snapshot.set(*id)),
            Ok(()) => {}
        }
        result.map_err(backend_error(&path))
    }

    fn remove(&self, kind: FileType, id: &Id, _cacheable: bool) -> RusticResult<()> {
        let path = self.file_path(kind, id);
        match self.mode {
            AccessMode::Prune => self.store.remove(&path).map_err(backend_error(&path)),
            AccessMode::Append | AccessMode::Archive => Err(backend_error(&path)(
                io::Error::other("only `pacsvault backup forget` can remove files"),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{ops::Range, time::Duration};

    use parking_lot::Condvar;

    use super::*;
    use crate::store::{LocalStore, READ_CONCURRENCY, StoredFile};

    /// A store whose reads complete only after [`READ_CONCURRENCY`] of them have started.
    struct DistantStore {
        local: LocalStore,
        started_count: Mutex<usize>,
        started: Condvar,
    }

    impl Store for DistantStore {
        fn create_dir(&self, dir: &str) -> io::Result<()> {
            self.local.create_dir(dir)
        }

        fn list(&self, dir: &str) -> io::Result<Vec<StoredFile>> {
            self.local.list(dir)
        }

        fn size(&self, path: &str) -> io::Result<Option<u64>> {
            self.local.size(path)
        }

        fn read(&self, path: &str, range: Option<Range<u64>>) -> io::Result<Bytes> {
            let mut count = self.started_count.lock();
            *count += 1;
            self.started.notify_all();
            let is_waiting = |count: &mut usize| *count < READ_CONCURRENCY;
            let timeout = Duration::from_secs(60);
            if self
                .started
                .wait_while_for(&mut count, is_waiting, timeout)
                .timed_out()
            {
                return Err(io::ErrorKind::TimedOut.into());
            }
            self.local.read(path, range)
        }

        fn add(&self, path: &str, chunks: Vec<Bytes>) -> io::Result<()> {
            self.local.add(path, chunks)
        }

        fn remove(&self, path: &str) -> io::Result<()> {
            self.local.remove(path)
        }
    }

    #[test]
    fn index_files_are_read_once_and_concurrently() {
        let dir = tempfile::tempdir().expect("a directory is created");
        let store = Arc::new(DistantStore {
            local: LocalStore(dir.path().to_owned()),
            started_count: Mutex::default(),
            started: Condvar::new(),
        });
        let backend = Backend::new(store.clone(), "", AccessMode::Append);
        let content_of = |id: &Id| Bytes::from(id.to_hex().to_string());
        let count = READ_CONCURRENCY + 10;
        for id in std::iter::repeat_with(Id::random).take(count) {
            let path = backend.file_path(FileType::Index, &id);
            store
                .add(&path, vec![content_of(&id)])
                .expect("the file is added");
        }
        for id in backend.list(FileType::Index).expect("the files are listed") {
            assert_eq!(
                backend.read_full(FileType::Index, &id).ok(),
                Some(content_of(&id))
            );
        }
        assert_eq!(*store.started_count.lock(), count);
    }
}
