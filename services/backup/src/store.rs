//! The storage interface of a repository, and its implementation for a local directory.
//!
//! # Invariants
//!
//! - Files are added atomically.
//! - In a local directory, a file is durable when [`Store::add`] returns, and is never overwritten.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write},
    ops::Range,
    os::unix::fs::{DirBuilderExt, FileExt},
    path::{Path, PathBuf},
    time::SystemTime,
};

use bytes::Bytes;
use pacsvault_ports::crash;
use pacsvault_runtime::files::{IfExists, PendingFile, sync_parent_dir};

/// A directory can be on a network file system, and S3 can be far away.
pub const READ_CONCURRENCY: usize = 64;

/// An entry in a file listing.
pub struct StoredFile {
    /// The file name, without its directory.
    pub name: String,
    pub size_bytes: u64,
    /// The modification time, according to the storage backend.
    pub modified: Option<SystemTime>,
}

/// Stores the files of a repository. Paths are relative to the repository root.
pub trait Store: Send + Sync + 'static {
    /// Creates a directory, if the backend has directories.
    fn create_dir(&self, dir: &str) -> io::Result<()>;
    /// Lists the files in `dir` recursively. The list is empty if the directory does not exist.
    fn list(&self, dir: &str) -> io::Result<Vec<StoredFile>>;
    /// Returns the size of a file in bytes, or `None` if it does not exist.
    fn size(&self, path: &str) -> io::Result<Option<u64>>;
    /// Reads a file, or a byte range of it.
    fn read(&self, path: &str, range: Option<Range<u64>>) -> io::Result<Bytes>;
    /// Adds a file that consists of the concatenated `chunks`.
    fn add(&self, path: &str, chunks: Vec<Bytes>) -> io::Result<()>;
    fn remove(&self, path: &str) -> io::Result<()>;
    /// Returns how many small files should be read at once.
    fn read_concurrency(&self) -> usize {
        READ_CONCURRENCY
    }
}

/// A repository in a local directory.
pub struct LocalStore(pub PathBuf);

impl Store for LocalStore {
    fn create_dir(&self, dir: &str) -> io::Result<()> {
        create_private_dir(&self.0.join(dir))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<StoredFile>> {
        let mut files = Vec::new();
        let mut pending_dirs = vec![self.0.join(dir)];
        while let Some(dir) = pending_dirs.pop() {
            for entry in none_if_not_found(fs::read_dir(dir))?.into_iter().flatten() {
                let entry = entry?;
                // A concurrent run may have renamed its temporary file since the directory was
                // read.
                let Some(file_metadata) = none_if_not_found(entry.metadata())? else {
                    continue;
                };
                if file_metadata.is_dir() {
                    pending_dirs.push(entry.path());
                } else {
                    let name = entry.file_name().to_string_lossy().into_owned();
                    files.push(StoredFile {
                        name,
                        size_bytes: file_metadata.len(),
                        modified: file_metadata.modified().ok(),
                    });
                }
            }
        }
        Ok(files)
    }

    fn size(&self, path: &str) -> io::Result<Option<u64>> {
        Ok(none_if_not_found(fs::metadata(self.0.join(path)))?
            .map(|file_metadata| file_metadata.len()))
    }

    fn read(&self, path: &str, range: Option<Range<u64>>) -> io::Result<Bytes> {
        let Some(range) = range else {
            return Ok(fs::read(self.0.join(path))?.into());
        };
        let mut bytes =
            vec![0; usize::try_from(range.end - range.start).map_err(io::Error::other)?];
        File::open(self.0.join(path))?.read_exact_at(&mut bytes, range.start)?;
        Ok(bytes.into())
    }

    fn add(&self, path: &str, chunks: Vec<Bytes>) -> io::Result<()> {
        let path = self.0.join(path);
        path.parent().map_or(Ok(()), create_private_dir)?;
        let mut pending = PendingFile::for_path(&path, 0o400)?;
        chunks
            .iter()
            .try_for_each(|chunk| pending.write_all(chunk))?;
        pending.publish(&path, IfExists::Fail)?;
        // CRASH(backup.1): the file is complete, but its directory entry may be lost. Nothing
        // references it yet, because an index is added after its packs, and a snapshot after its
        // indexes.
        crash::point("backup.1");
        sync_parent_dir(&path)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let path = self.0.join(path);
        fs::remove_file(&path)?;
        // CRASH(backup.2): the file may reappear. The files that it references still exist, because
        // snapshots are removed before indexes, and indexes before packs.
        crash::point("backup.2");
        sync_parent_dir(&path)
    }
}

/// Creates a directory and its missing ancestors with mode 0700, and makes their directory entries
/// durable.
pub fn create_private_dir(dir: &Path) -> io::Result<()> {
    if dir.as_os_str().is_empty() || dir.is_dir() {
        return Ok(());
    }
    dir.parent().map_or(Ok(()), create_private_dir)?;
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if !dir.is_dir() => Err(error),
        _ => sync_parent_dir(dir),
    }
}

fn none_if_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
