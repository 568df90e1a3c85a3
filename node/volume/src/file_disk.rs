//! Implements [`Disk`] for a directory of a real file system.
//!
//! # Invariants
//!
//! - Every operation uses one directory handle, which is opened at the start. A file system or
//!   directory that later appears at the same path is never written to. If the disk is detached,
//!   writes either still reach it or fail.
//! - Only one process uses a directory. The lock file is locked exclusively for as long as the
//!   [`FileDisk`] or any of its files exists.
//! - Opening a file writes back and then drops its cached pages. Recovery therefore reads the
//!   contents of the device, and not pages that a failed sync of an earlier process left in memory.
//! - On a read-only file system, files are opened for reading, and every write to them fails.
//! - With direct I/O, sector-aligned writes bypass the page cache and use an aligned buffer. All
//!   other writes use the page cache. The kernel keeps both kinds of writes coherent with each
//!   other and with direct reads.
//! - An uncached read first drops the cached pages, so that the data comes from the device. It
//!   drops them again afterward, so that a scrub does not evict the data that clients read.

use std::{
    fs::File,
    io::{self, IoSlice, IoSliceMut},
    num::NonZeroU64,
    os::unix::fs::{FileExt, MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use pacsvault_ports::disk::{Disk, DiskFile, DiskSpace};
use pacsvault_runtime::files::FileLock;
use parking_lot::Mutex;
use rustix::{
    fs::{Advice, AtFlags, Dir, FallocateFlags, FileType, Mode, OFlags},
    io::{Errno, ReadWriteFlags},
};

use crate::{
    directory::OpenDirectory,
    io_error::{IoErrorCause, with_context},
};

const LOCK_NAME: &str = "volume.lock";
/// The alignment that direct I/O requires, both in memory and in the file.
const DIRECT_ALIGN: usize = 4096;
/// The number of aligned buffers that are kept for reuse by direct writes.
const BUFFERS_MAX: usize = 2;
/// The maximum size of one direct write. With 1 MiB, the copy stays within the L2 cache.
const DIRECT_BYTES_MAX: usize = 1 << 20;
/// The maximum number of buffers in one vectored write (`IOV_MAX`).
const PARTS_MAX: usize = 1024;
/// The unit in which `stat` counts the blocks of a file.
const STAT_BLOCK_BYTES: u64 = 512;

/// Settings for opening a [`FileDisk`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileDiskOptions {
    /// Whether sector-aligned writes and [`DiskFile::read_direct`] bypass the page cache, if the
    /// file system supports it.
    pub direct: bool,
}

impl Default for FileDiskOptions {
    fn default() -> Self {
        Self { direct: true }
    }
}

/// The state that a `FileDisk` shares with its open files. It keeps the directory locked.
struct Shared {
    dir: OpenDirectory,
    options: FileDiskOptions,
    _lock: FileLock,
    /// Idle buffers for direct writes.
    buffers: Mutex<Vec<Vec<u8>>>,
}

/// A [`Disk`] that stores its files in one directory.
pub struct FileDisk {
    shared: Arc<Shared>,
}

struct OpenFile {
    shared: Arc<Shared>,
    file: File,
    /// A second handle to the file, opened with `O_DIRECT`. It is `None` if direct I/O is disabled
    /// or unsupported.
    direct: Option<File>,
    /// The length of the file when it was opened. No operation shortens a file.
    initial_len: u64,
}

/// Returns a function that adds the failed step and the path to an error.
fn error_context(step: &str, path: &Path) -> impl FnOnce(Errno) -> io::Error {
    move |error| with_context(format!("{step} {}", path.display()), error.into())
}

impl FileDisk {
    /// Opens and locks a directory, creating it if necessary.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created or opened. The error kind is `WouldBlock` if
    /// another process holds the lock.
    pub fn open(path: &Path, options: FileDiskOptions) -> io::Result<Self> {
        std::fs::create_dir_all(path)
            .map_err(|error| with_context(format!("create {}", path.display()), error))?;
        let dir = OpenDirectory::open(path)?;
        let lock_path = path.join(LOCK_NAME);
        let lock = open_at(dir.directory(), LOCK_NAME, OFlags::CREATE | OFlags::WRONLY)
            .or_else(|error| open_if_read_only(dir.directory(), LOCK_NAME, error))
            .map_err(error_context("open", &lock_path))?;
        let lock = FileLock::try_acquire(lock).map_err(|error| {
            with_context(
                format!(
                    "the volume is in use by another process: cannot lock {}",
                    lock_path.display()
                ),
                error.into(),
            )
        })?;
        let shared = Shared {
            dir,
            options,
            _lock: lock,
            buffers: Mutex::default(),
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Returns the path of a file for use in messages. It is based on the original path of the
    /// directory.
    fn path(&self, name: &str) -> PathBuf {
        self.shared.dir.path().join(name)
    }

    fn wrap_file(&self, name: &str, file: File) -> io::Result<Arc<dyn DiskFile>> {
        let open = || {
            open_at(
                self.shared.dir.directory(),
                name,
                OFlags::RDWR | OFlags::DIRECT,
            )
        };
        let direct = match self.shared.options.direct.then(open).transpose() {
            Ok(direct) => direct,
            Err(error) => match IoErrorCause::classify(&error.into()) {
                IoErrorCause::Shortage(_) => {
                    return Err(error_context("open", &self.path(name))(error));
                }
                // Some file systems do not support direct I/O. Using the page cache is slower but
                // still correct.
                IoErrorCause::DiskFull | IoErrorCause::Media => None,
            },
        };
        Ok(Arc::new(OpenFile {
            shared: self.shared.clone(),
            initial_len: file.metadata()?.len(),
            file,
            direct,
        }))
    }
}

/// Opens a file in `directory`. A new file gets mode 0666, restricted by the umask.
fn open_at(directory: &File, name: &str, flags: OFlags) -> rustix::io::Result<File> {
    let mode = Mode::from_raw_mode(0o666);
    rustix::fs::openat(directory, name, flags | OFlags::CLOEXEC, mode).map(File::from)
}

/// Opens a file for reading if `error` shows that the file system is read-only.
fn open_if_read_only(directory: &File, name: &str, error: Errno) -> rustix::io::Result<File> {
    if error == Errno::ROFS {
        open_at(directory, name, OFlags::RDONLY)
    } else {
        Err(error)
    }
}

impl Disk for FileDisk {
    fn create(&self, name: &str, len_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.path(name);
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        let file = open_at(self.shared.dir.directory(), name, flags)
            .map_err(error_context("create", &path))?;
        if len_bytes > 0 {
            match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, len_bytes) {
                Err(Errno::OPNOTSUPP | Errno::NOSYS) => rustix::fs::ftruncate(&file, len_bytes),
                other => other,
            }
            .map_err(error_context("allocate", &path))?;
        }
        self.wrap_file(name, file)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.path(name);
        let directory = self.shared.dir.directory();
        let file = match open_at(directory, name, OFlags::RDWR) {
            Ok(file) => {
                rustix::fs::fdatasync(&file).map_err(error_context("sync", &path))?;
                file
            }
            Err(error) => {
                open_if_read_only(directory, name, error).map_err(error_context("open", &path))?
            }
        };
        if let Err(error) = rustix::fs::fadvise(&file, 0, None, Advice::DontNeed) {
            tracing::warn!(path = %path.display(), %error, "cannot drop cached pages");
        }
        self.wrap_file(name, file)
    }

    fn list_files(&self) -> io::Result<Vec<String>> {
        let directory = self.shared.dir.directory();
        let path = self.shared.dir.path();
        let mut names = Vec::new();
        for entry in Dir::read_from(directory).map_err(error_context("list", path))? {
            let entry = entry.map_err(error_context("list", path))?;
            // The volume only creates files whose names are valid UTF-8.
            let Ok(name) = entry.file_name().to_str() else {
                continue;
            };
            let kind = match entry.file_type() {
                FileType::Unknown => {
                    let stat = rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW);
                    FileType::from_raw_mode(
                        stat.map_err(error_context("stat", &self.path(name)))?
                            .st_mode,
                    )
                }
                file_type => file_type,
            };
            // Skip directories such as `lost+found`, and the lock file.
            if kind == FileType::RegularFile && name != LOCK_NAME {
                names.push(name.to_owned());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let directory = self.shared.dir.directory();
        rustix::fs::renameat(directory, from, directory, to)
            .map_err(error_context("rename", &self.path(from)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let removed = rustix::fs::unlinkat(self.shared.dir.directory(), name, AtFlags::empty());
        removed.map_err(error_context("remove", &self.path(name)))
    }

    fn sync_dir(&self) -> io::Result<()> {
        let synced = rustix::io::retry_on_intr(|| rustix::fs::fsync(self.shared.dir.directory()));
        synced.map_err(error_context("sync directory", self.shared.dir.path()))
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let stat = rustix::fs::fstatvfs(self.shared.dir.directory())
            .map_err(error_context("statvfs", self.shared.dir.path()))?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(DiskSpace {
            total_bytes: bytes(stat.f_blocks),
            free_bytes: bytes(stat.f_bavail),
            // Some file systems have no ID and report 0.
            file_system: (stat.f_fsid != 0).then_some(stat.f_fsid),
        })
    }

    fn detect_path_change(&self) -> Option<String> {
        self.shared.dir.path_mismatch()
    }
}

impl OpenFile {
    fn write_cached(&self, mut offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        for group in parts.chunks(PARTS_MAX) {
            let mut slices: Vec<IoSlice<'_>> =
                group.iter().map(|part| IoSlice::new(part)).collect();
            let mut remaining = &mut slices[..];
            while !remaining.is_empty() {
                match rustix::io::pwritev(&self.file, remaining, offset) {
                    Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Ok(count) => {
                        offset += count as u64;
                        IoSlice::advance_slices(&mut remaining, count);
                    }
                    Err(Errno::INTR) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }

    /// Writes `parts` by copying them through an aligned buffer of `DIRECT_BYTES_MAX` bytes.
    fn write_direct(&self, direct: &File, mut offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let pool = || self.shared.buffers.lock();
        let mut buffer = pool()
            .pop()
            .unwrap_or_else(|| vec![0; DIRECT_BYTES_MAX + DIRECT_ALIGN]);
        let start = buffer.as_ptr().align_offset(DIRECT_ALIGN);
        let mut buffered_bytes = 0;
        let mut result = Ok(());
        let total_bytes: usize = parts.iter().map(|part| part.len()).sum();
        let mut copied_bytes = 0;
        'parts: for part in parts {
            let mut part = *part;
            while !part.is_empty() {
                let count = part.len().min(DIRECT_BYTES_MAX - buffered_bytes);
                buffer[start + buffered_bytes..start + buffered_bytes + count]
                    .copy_from_slice(&part[..count]);
                part = &part[count..];
                buffered_bytes += count;
                copied_bytes += count;
                if buffered_bytes == DIRECT_BYTES_MAX || copied_bytes == total_bytes {
                    result = direct.write_all_at(&buffer[start..start + buffered_bytes], offset);
                    if result.is_err() {
                        break 'parts;
                    }
                    offset += buffered_bytes as u64;
                    buffered_bytes = 0;
                }
            }
        }
        let mut buffers = pool();
        if buffers.len() < BUFFERS_MAX {
            buffers.push(buffer);
        }
        result
    }
}

impl DiskFile for OpenFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn read_at_uncached(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        // The kernel drops only entire pages, so the range is widened to page boundaries. It never
        // drops a dirty page.
        let page = DIRECT_ALIGN as u64;
        let start = offset / page * page;
        let len = NonZeroU64::new((offset + buffer.len() as u64).next_multiple_of(page) - start);
        let drop_cached = || {
            // Some file systems reject this advice. The read then uses their cache.
            let _ = rustix::fs::fadvise(&self.file, start, len, Advice::DontNeed);
        };
        drop_cached();
        self.file.read_exact_at(buffer, offset)?;
        drop_cached();
        Ok(())
    }

    fn read_direct(&self, offset: u64, len_bytes: usize) -> Option<Bytes> {
        let direct = self.direct.as_ref()?;
        let leading_bytes = usize::try_from(offset % DIRECT_ALIGN as u64).expect("within a sector");
        let sectors_bytes = (leading_bytes + len_bytes).next_multiple_of(DIRECT_ALIGN);
        let mut buffer = vec![0; sectors_bytes + DIRECT_ALIGN];
        let start = buffer.as_ptr().align_offset(DIRECT_ALIGN);
        let count = direct
            .read_at(
                &mut buffer[start..start + sectors_bytes],
                offset - leading_bytes as u64,
            )
            .ok()?;
        (count >= leading_bytes + len_bytes).then(|| {
            Bytes::from(buffer).slice(start + leading_bytes..start + leading_bytes + len_bytes)
        })
    }

    fn read_cached(&self, offset: u64, len_bytes: usize) -> Option<Bytes> {
        let mut bytes = vec![0; len_bytes];
        let read = rustix::io::preadv2(
            &self.file,
            &mut [IoSliceMut::new(&mut bytes)],
            offset,
            ReadWriteFlags::NOWAIT,
        );
        (read == Ok(len_bytes)).then(|| bytes.into())
    }

    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let total_bytes: usize = parts.iter().map(|part| part.len()).sum();
        let is_aligned =
            total_bytes.is_multiple_of(DIRECT_ALIGN) && offset.is_multiple_of(DIRECT_ALIGN as u64);
        match &self.direct {
            Some(direct) if is_aligned && total_bytes > 0 => {
                self.write_direct(direct, offset, parts)
            }
            Some(_) | None => self.write_cached(offset, parts),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        rustix::io::retry_on_intr(|| rustix::fs::fdatasync(&self.file)).map_err(io::Error::from)
    }

    fn punch_hole(&self, offset: u64, len_bytes: u64) -> io::Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let punch = || rustix::fs::fallocate(&self.file, flags, offset, len_bytes);
        match rustix::io::retry_on_intr(punch) {
            Ok(()) | Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn hole_bytes(&self) -> io::Result<u64> {
        let metadata = self.file.metadata()?;
        let allocated_bytes = metadata.blocks().saturating_mul(STAT_BLOCK_BYTES);
        Ok(metadata.len().saturating_sub(allocated_bytes))
    }

    fn is_destroyed(&self) -> bool {
        self.file
            .metadata()
            .is_ok_and(|metadata| metadata.nlink() == 0 || metadata.len() < self.initial_len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.metadata().map(|metadata| metadata.len())
    }
}
