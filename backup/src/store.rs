//! The files of a repository, by their paths within it; and a folder that holds them.
//!
//! **Invariants.** A file appears whole or not at all. In a folder it is durable when [`Store::add`] returns, and never replaced.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, Write},
    ops::Range,
    os::unix::fs::{DirBuilderExt, FileExt},
    path::{Path, PathBuf},
    time::SystemTime,
};

use bytes::Bytes;
use pacsvault_files::{Draft, Taken, sync_folder_of};
use pacsvault_ports::crash;

/// A file as it is listed.
pub struct Stored {
    /// Without its folder.
    pub name: String,
    pub size_bytes: u64,
    /// When it was written, by the clock of what stores it.
    pub time: Option<SystemTime>,
}

/// What holds the files of a repository.
pub trait Store: Send + Sync + 'static {
    /// Makes a folder, where there are such things.
    fn make(&self, folder: &str) -> io::Result<()>;
    /// The files in `folder` and below. None, if there is no such folder.
    fn list(&self, folder: &str) -> io::Result<Vec<Stored>>;
    /// The size of a file, if it is there.
    fn size(&self, path: &str) -> io::Result<Option<u64>>;
    /// A file, or a part of it.
    fn read(&self, path: &str, part: Option<Range<u64>>) -> io::Result<Bytes>;
    /// Adds a file of these pieces.
    fn add(&self, path: &str, pieces: Vec<Bytes>) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &str) -> io::Result<()>;
}

/// A repository in a folder of this machine.
pub struct Folder(pub PathBuf);

impl Store for Folder {
    fn make(&self, folder: &str) -> io::Result<()> {
        make_folder(&self.0.join(folder))
    }

    fn list(&self, folder: &str) -> io::Result<Vec<Stored>> {
        let (mut found, mut folders) = (Vec::new(), vec![self.0.join(folder)]);
        while let Some(folder) = folders.pop() {
            for entry in present(fs::read_dir(folder))?.into_iter().flatten() {
                let entry = entry?;
                // Another run may have given its draft a name since.
                let Some(about) = present(entry.metadata())? else { continue };
                if about.is_dir() {
                    folders.push(entry.path());
                } else {
                    let name = entry.file_name().to_string_lossy().into_owned();
                    found.push(Stored { name, size_bytes: about.len(), time: about.modified().ok() });
                }
            }
        }
        Ok(found)
    }

    fn size(&self, path: &str) -> io::Result<Option<u64>> {
        Ok(present(fs::metadata(self.0.join(path)))?.map(|about| about.len()))
    }

    fn read(&self, path: &str, part: Option<Range<u64>>) -> io::Result<Bytes> {
        let Some(part) = part else { return Ok(fs::read(self.0.join(path))?.into()) };
        let mut bytes = vec![0; usize::try_from(part.end - part.start).map_err(io::Error::other)?];
        File::open(self.0.join(path))?.read_exact_at(&mut bytes, part.start)?;
        Ok(bytes.into())
    }

    fn add(&self, path: &str, pieces: Vec<Bytes>) -> io::Result<()> {
        let path = self.0.join(path);
        path.parent().map_or(Ok(()), make_folder)?;
        let mut draft = Draft::beside(&path, 0o400)?;
        pieces.iter().try_for_each(|piece| draft.write_all(piece))?;
        draft.publish(&path, Taken::Keep)?;
        // CRASH(backup.1): the file is whole, and its name may vanish. Nothing names it yet: an index is added after its packs, and
        // a snapshot after its indexes.
        crash::point("backup.1");
        sync_folder_of(&path)
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let path = self.0.join(path);
        fs::remove_file(&path)?;
        // CRASH(backup.2): the file may come back. What it names is removed only afterwards: snapshots, then indexes, then packs.
        crash::point("backup.2");
        sync_folder_of(&path)
    }
}

/// Makes a private folder, and those above it, with names that survive power loss.
pub fn make_folder(folder: &Path) -> io::Result<()> {
    if folder.as_os_str().is_empty() || folder.is_dir() {
        return Ok(());
    }
    folder.parent().map_or(Ok(()), make_folder)?;
    match DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if !folder.is_dir() => Err(error),
        _ => sync_folder_of(folder),
    }
}

fn present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
