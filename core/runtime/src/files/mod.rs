//! Atomic file creation and replacement. A file appears under its name with its complete content,
//! or not at all.
//!
//! Content is written to a [`PendingFile`], synced, and then linked or renamed to its final path.
//!
//! # Invariants
//!
//! - Until it is published, a [`PendingFile`] has either no name or a unique random name. No other
//!   file in the directory is read, modified or removed, whatever its name.
//! - [`PendingFile::publish`] syncs the content before it assigns the final name.
//! - With [`IfExists::Fail`], no file is ever replaced, even if it is created concurrently. Some
//!   FUSE file systems have no atomic operation for this, and there the guarantee holds only within
//!   one process.
//!
//! # Temporary files
//!
//! An unnamed file (`O_TMPFILE`) disappears when its process exits. On file systems that do not
//! support unnamed files (NFS, FAT and some FUSE file systems), a hidden file with a fixed-length
//! name `.pacsvault-…` is used instead. An unnamed file also gets such a name briefly when it
//! replaces an existing file. A hidden file that is left behind by a killed process or a power loss
//! can be deleted safely.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write},
    os::{fd::AsRawFd, unix::fs::PermissionsExt},
    path::{Path, PathBuf},
};

use pacsvault_ports::crash;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use tempfile::{Builder, NamedTempFile, PersistError};

mod lock;

pub use lock::FileLock;

/// The prefix of temporary file names.
const TEMP_PREFIX: &str = ".pacsvault-";
/// The number of random alphanumeric characters after the prefix, which provide 71 bits of entropy.
const TEMP_RANDOM_CHARS: usize = 12;

/// Returns whether a file system is mounted at `dir`. A bind mount counts.
///
/// # Errors
///
/// Fails if `dir` or the mount table cannot be read.
pub fn is_mount_point(dir: &Path) -> io::Result<bool> {
    let escaped = fs::canonicalize(dir)?
        .to_string_lossy()
        .replace(' ', "\\040");
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    Ok(mounts
        .lines()
        .any(|mount| mount.split(' ').nth(1) == Some(&escaped)))
}

/// The action to take if the destination path already exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfExists {
    /// Replace the existing file atomically.
    Replace,
    /// Keep the existing file and fail with [`io::ErrorKind::AlreadyExists`].
    Fail,
}

/// A file that is being written and is not yet visible under its final name. Dropping it removes
/// the file.
#[derive(Debug)]
pub struct PendingFile(TempFile);

#[derive(Debug)]
enum TempFile {
    Unnamed(File),
    Named(NamedTempFile),
}

impl PendingFile {
    /// Creates an empty pending file in the parent directory of `path`, which must exist. Its
    /// permissions are `mode`, restricted by the umask.
    ///
    /// # Errors
    /// Fails if no file can be created in that directory.
    pub fn for_path(path: &Path, mode: u32) -> io::Result<Self> {
        // The error from creating an unnamed file can be ignored: the fallback either succeeds or
        // reports the cause.
        Self::unnamed(parent_dir(path), mode)
            .map_or_else(|| Self::named(parent_dir(path), mode), Ok)
    }

    fn unnamed(dir: &Path, mode: u32) -> Option<Self> {
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(dir, flags, Mode::from_raw_mode(mode)).ok()?);
        // Linking an unnamed file requires /proc, so check now that it is available.
        fs::metadata(proc_fd_path(&file)).ok()?;
        Some(Self(TempFile::Unnamed(file)))
    }

    fn named(dir: &Path, mode: u32) -> io::Result<Self> {
        Ok(Self(TempFile::Named(
            temp_name_builder()
                .permissions(Permissions::from_mode(mode))
                .tempfile_in(dir)?,
        )))
    }

    /// Syncs the content and makes the file visible at `path`, which must be in the same directory
    /// as the path given to [`PendingFile::for_path`]. The name is durable only after
    /// [`sync_parent_dir`].
    ///
    /// # Errors
    /// On failure, `path` is unchanged. The error contains the pending file, so that the caller can
    /// publish it under another name.
    pub fn publish(self, path: &Path, if_exists: IfExists) -> Result<(), PublishError> {
        // CRASH(files.1): the content may be incomplete, but the file has either no name or a
        // temporary name that no reader opens.
        crash::point("files.1");
        if let Err(error) = self.file().sync_all() {
            return Err(PublishError {
                error,
                pending: self,
            });
        }
        // CRASH(files.2): the content is complete and synced, and `path` is still unchanged.
        crash::point("files.2");
        match self.0 {
            TempFile::Unnamed(file) => {
                publish_unnamed(&file, path, if_exists).map_err(|error| PublishError {
                    error,
                    pending: Self(TempFile::Unnamed(file)),
                })
            }
            TempFile::Named(file) => {
                let persisted = match if_exists {
                    IfExists::Replace => file.persist(path),
                    IfExists::Fail => persist_new(file, path),
                };
                persisted.map(drop).map_err(|failure| PublishError {
                    error: failure.error,
                    pending: Self(TempFile::Named(failure.file)),
                })
            }
        }
    }

    fn file(&self) -> &File {
        match &self.0 {
            TempFile::Unnamed(file) => file,
            TempFile::Named(file) => file.as_file(),
        }
    }
}

/// The error returned when a [`PendingFile`] could not be published.
#[derive(Debug)]
pub struct PublishError {
    pub error: io::Error,
    /// The unpublished file, which can be published under another name.
    pub pending: PendingFile,
}

impl From<PublishError> for io::Error {
    fn from(failure: PublishError) -> Self {
        failure.error
    }
}

/// Moves `file` to `path` only if `path` does not exist, using a non-replacing rename or a hard
/// link.
fn persist_new(file: NamedTempFile, path: &Path) -> Result<File, PersistError> {
    file.persist_noclobber(path)
        .or_else(|failure| match failure.error.kind() {
            io::ErrorKind::AlreadyExists => Err(failure),
            // Some FUSE file systems support neither a non-replacing rename nor hard links. The
            // fallback also gives a better error on FAT, which has no hard links and reports an
            // invalid name only for a plain rename.
            _ => check_then_rename(failure.file, path),
        })
}

/// The fallback for `persist_new`: checks that `path` does not exist, and then renames. The mutex
/// makes the two steps atomic within this process only.
fn check_then_rename(file: NamedTempFile, path: &Path) -> Result<File, PersistError> {
    static RENAME_LOCK: Mutex<()> = Mutex::new(());
    let _guard = RENAME_LOCK.lock();
    if fs::symlink_metadata(path).is_ok() {
        return Err(PersistError {
            error: io::ErrorKind::AlreadyExists.into(),
            file,
        });
    }
    file.persist(path)
}

fn publish_unnamed(file: &File, path: &Path, if_exists: IfExists) -> io::Result<()> {
    match link(file, path) {
        Err(error)
            if error.kind() == io::ErrorKind::AlreadyExists && if_exists == IfExists::Replace =>
        {
            // A link cannot replace a file, so link to a temporary name and rename that over
            // `path`.
            let temp_path = temp_name_builder()
                .make_in(parent_dir(path), |name| link(file, name))?
                .into_temp_path();
            // CRASH(files.3): `path` is still unchanged. The complete file may be left under a
            // temporary name that no reader opens.
            crash::point("files.3");
            temp_path.persist(path).map_err(|error| error.error)
        }
        result => result,
    }
}

impl Write for PendingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file().flush()
    }
}

/// Writes `bytes` to `path` atomically. On success, both the content and the name survive a power
/// loss.
///
/// # Errors
/// On failure, either `path` is unchanged, or it contains the complete new content but the name may
/// not be durable.
pub fn write(path: &Path, bytes: &[u8], mode: u32, if_exists: IfExists) -> io::Result<()> {
    write_and_publish(PendingFile::for_path(path, mode)?, path, bytes, if_exists)
}

fn write_and_publish(
    mut pending: PendingFile,
    path: &Path,
    bytes: &[u8],
    if_exists: IfExists,
) -> io::Result<()> {
    pending.write_all(bytes)?;
    pending.publish(path, if_exists)?;
    // CRASH(files.4): a power loss may undo the new name. This is safe because the write has not
    // been acknowledged.
    crash::point("files.4");
    sync_parent_dir(path)
}

/// Syncs the parent directory of `path`, which makes the names in it durable.
///
/// # Errors
/// Fails if the directory cannot be opened or synced. The names may then not be durable.
pub fn sync_parent_dir(path: &Path) -> io::Result<()> {
    File::open(parent_dir(path))?.sync_all()
}

fn parent_dir(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

fn temp_name_builder() -> Builder<'static, 'static> {
    let mut builder = Builder::new();
    builder.prefix(TEMP_PREFIX).rand_bytes(TEMP_RANDOM_CHARS);
    builder
}

/// Returns the path through which an open, unnamed file can be linked.
fn proc_fd_path(file: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

fn link(file: &File, path: &Path) -> io::Result<()> {
    Ok(rustix::fs::linkat(
        CWD,
        proc_fd_path(file),
        CWD,
        path,
        AtFlags::SYMLINK_FOLLOW,
    )?)
}

#[cfg(test)]
mod tests;
