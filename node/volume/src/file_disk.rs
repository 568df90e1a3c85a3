//! A directory of a real file system as [`Disk`].
//!
//! **Invariants.**
//! - Everything goes through one handle of the directory, held from the start: what is mounted or put at its path later is never
//!   written to, and a disk that is detached goes on being written to or fails.
//! - One process per directory: the lock file is held exclusively while the [`FileDisk`] or any of its files lives.
//! - Opening a file writes back and then drops what the kernel caches of it, so that recovery reads what the device holds,
//!   not what a failed sync of an earlier process left in memory.
//! - With direct writes, whole-sector writes go past the page cache from an aligned buffer; all others go through it.
//!   The kernel keeps the two coherent, and direct reads with both.
//! - An uncached read drops the pages before it reads, so that they come from the device, and after it, so that a scrub does
//!   not push out what clients read.

use std::{
    fs::File,
    io::{self, IoSlice, IoSliceMut},
    num::NonZeroU64,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;
use pacsvault_files::Lock;
use pacsvault_ports::disk::{Disk, DiskFile, Space};
use rustix::{
    fs::{Advice, AtFlags, Dir, FallocateFlags, FileType, Mode, OFlags},
    io::ReadWriteFlags,
};

use crate::{
    directory::Place,
    io_error::{Blame, located},
};

const LOCK_NAME: &str = "volume.lock";
/// What direct reads and writes must be aligned to, in memory and in the file.
const DIRECT_ALIGN: usize = 4096;
/// Buffers kept for direct writes, each as large as the largest write so far: one per writing lane.
const BUFFERS_MAX: usize = 2;
/// Longest chunk of one direct write: 1 MiB keeps the copy within the second-level cache.
const DIRECT_BYTES_MAX: usize = 1 << 20;
/// The kernel takes at most so many parts at once.
const PARTS_MAX: usize = 1024;

/// How to use the directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileDiskOptions {
    /// Write whole sectors, and read what is not worth caching, past the page cache, where the file system allows it.
    pub direct: bool,
}

impl Default for FileDiskOptions {
    fn default() -> Self {
        Self { direct: true }
    }
}

struct Shared {
    place: Place,
    options: FileDiskOptions,
    _lock: Lock,
    buffers: Mutex<Vec<Vec<u8>>>,
}

/// The directory.
pub struct FileDisk {
    shared: Arc<Shared>,
}

struct OpenFile {
    shared: Arc<Shared>,
    file: File,
    direct: Option<File>,
}

fn during(step: &str, path: &Path) -> impl FnOnce(rustix::io::Errno) -> io::Error {
    move |error| located(format!("{step} {}", path.display()), error.into())
}

impl FileDisk {
    /// Takes a directory, which is created if absent.
    /// # Errors
    /// When it cannot be made or opened; `WouldBlock` when another process has it.
    pub fn open(path: &Path, options: FileDiskOptions) -> io::Result<Self> {
        std::fs::create_dir_all(path).map_err(|error| located(format!("create {}", path.display()), error))?;
        let place = Place::open(path)?;
        let lock_path = path.join(LOCK_NAME);
        let lock = open_at(place.directory(), LOCK_NAME, OFlags::CREATE | OFlags::WRONLY)
            .map_err(during("open", &lock_path))?;
        let lock = Lock::take(lock).map_err(|error| {
            located(
                format!("the volume is in use by another process: cannot lock {}", lock_path.display()),
                error.into(),
            )
        })?;
        let shared = Shared { place, options, _lock: lock, buffers: Mutex::default() };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Where a file was when the directory was opened, for people.
    fn path(&self, name: &str) -> PathBuf {
        self.shared.place.path().join(name)
    }

    fn handle(&self, name: &str, file: File) -> io::Result<Arc<dyn DiskFile>> {
        let open = || open_at(self.shared.place.directory(), name, OFlags::RDWR | OFlags::DIRECT);
        let direct = match self.shared.options.direct.then(open).transpose() {
            Ok(direct) => direct,
            Err(error) => match Blame::of(&error.into()) {
                Blame::Lack(_) => return Err(during("open", &self.path(name))(error)),
                // Some file systems have no direct writes; the page cache is right there, if slower.
                Blame::Room | Blame::Medium => None,
            },
        };
        Ok(Arc::new(OpenFile { shared: self.shared.clone(), file, direct }))
    }
}

/// Opens a file of the directory; one that is made is for its owner to write and for others as the umask says.
fn open_at(directory: &File, name: &str, flags: OFlags) -> rustix::io::Result<File> {
    let mode = Mode::from_raw_mode(0o666);
    rustix::fs::openat(directory, name, flags | OFlags::CLOEXEC, mode).map(File::from)
}

impl Disk for FileDisk {
    fn create(&self, name: &str, len_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.path(name);
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL;
        let file = open_at(self.shared.place.directory(), name, flags).map_err(during("create", &path))?;
        if len_bytes > 0 {
            match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, len_bytes) {
                Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => rustix::fs::ftruncate(&file, len_bytes),
                other => other,
            }
            .map_err(during("allocate", &path))?;
        }
        self.handle(name, file)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.path(name);
        let file = open_at(self.shared.place.directory(), name, OFlags::RDWR).map_err(during("open", &path))?;
        rustix::fs::fdatasync(&file).map_err(during("sync", &path))?;
        if let Err(error) = rustix::fs::fadvise(&file, 0, None, Advice::DontNeed) {
            tracing::warn!(path = %path.display(), %error, "cannot drop cached pages");
        }
        self.handle(name, file)
    }

    fn names(&self) -> io::Result<Vec<String>> {
        let (directory, path) = (self.shared.place.directory(), self.shared.place.path());
        let mut names = Vec::new();
        for entry in Dir::read_from(directory).map_err(during("list", path))? {
            let entry = entry.map_err(during("list", path))?;
            // Names that are not text are not ours.
            let Ok(name) = entry.file_name().to_str() else { continue };
            let kind = match entry.file_type() {
                FileType::Unknown => {
                    let stat = rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW);
                    FileType::from_raw_mode(stat.map_err(during("stat", &self.path(name)))?.st_mode)
                }
                known => known,
            };
            // Nor are directories such as lost+found.
            if kind == FileType::RegularFile && name != LOCK_NAME {
                names.push(name.to_owned());
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let directory = self.shared.place.directory();
        rustix::fs::renameat(directory, from, directory, to).map_err(during("rename", &self.path(from)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let removed = rustix::fs::unlinkat(self.shared.place.directory(), name, AtFlags::empty());
        removed.map_err(during("remove", &self.path(name)))
    }

    fn sync_names(&self) -> io::Result<()> {
        let synced = rustix::io::retry_on_intr(|| rustix::fs::fsync(self.shared.place.directory()));
        synced.map_err(during("sync directory", self.shared.place.path()))
    }

    fn space(&self) -> io::Result<Space> {
        let stat =
            rustix::fs::fstatvfs(self.shared.place.directory()).map_err(during("statvfs", self.shared.place.path()))?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(Space { total_bytes: bytes(stat.f_blocks), free_bytes: bytes(stat.f_bavail) })
    }

    fn displaced(&self) -> Option<String> {
        self.shared.place.displaced()
    }
}

impl OpenFile {
    fn write_cached(&self, mut offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        for group in parts.chunks(PARTS_MAX) {
            let mut slices: Vec<IoSlice<'_>> = group.iter().map(|part| IoSlice::new(part)).collect();
            let mut left = &mut slices[..];
            while !left.is_empty() {
                match rustix::io::pwritev(&self.file, left, offset) {
                    Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Ok(count) => {
                        offset += count as u64;
                        IoSlice::advance_slices(&mut left, count);
                    }
                    Err(rustix::io::Errno::INTR) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }

    /// Copies `parts` through an aligned buffer, piece by piece.
    fn write_direct(&self, direct: &File, mut offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let pool = || self.shared.buffers.lock().unwrap_or_else(PoisonError::into_inner);
        let mut buffer = pool().pop().unwrap_or_else(|| vec![0; DIRECT_BYTES_MAX + DIRECT_ALIGN]);
        let start = buffer.as_ptr().align_offset(DIRECT_ALIGN);
        let mut filled = 0;
        let mut result = Ok(());
        let total: usize = parts.iter().map(|part| part.len()).sum();
        let mut done = 0;
        'parts: for part in parts {
            let mut part = *part;
            while !part.is_empty() {
                let count = part.len().min(DIRECT_BYTES_MAX - filled);
                buffer[start + filled..start + filled + count].copy_from_slice(&part[..count]);
                part = &part[count..];
                filled += count;
                done += count;
                if filled == DIRECT_BYTES_MAX || done == total {
                    result = direct.write_all_at(&buffer[start..start + filled], offset);
                    if result.is_err() {
                        break 'parts;
                    }
                    offset += filled as u64;
                    filled = 0;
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
        // The kernel drops whole pages only, so the range is widened to pages; it drops no page that is not written back.
        let page = DIRECT_ALIGN as u64;
        let start = offset / page * page;
        let len = NonZeroU64::new((offset + buffer.len() as u64).next_multiple_of(page) - start);
        let drop_cached = || {
            // Refused by some file systems, which then read through their cache.
            let _ = rustix::fs::fadvise(&self.file, start, len, Advice::DontNeed);
        };
        drop_cached();
        self.file.read_exact_at(buffer, offset)?;
        drop_cached();
        Ok(())
    }

    fn read_direct(&self, offset: u64, len_bytes: usize) -> Option<Bytes> {
        let direct = self.direct.as_ref()?;
        let before = usize::try_from(offset % DIRECT_ALIGN as u64).expect("within a sector");
        let sectors_bytes = (before + len_bytes).next_multiple_of(DIRECT_ALIGN);
        let mut buffer = vec![0; sectors_bytes + DIRECT_ALIGN];
        let start = buffer.as_ptr().align_offset(DIRECT_ALIGN);
        let count = direct.read_at(&mut buffer[start..start + sectors_bytes], offset - before as u64).ok()?;
        (count >= before + len_bytes).then(|| Bytes::from(buffer).slice(start + before..start + before + len_bytes))
    }

    fn read_cached(&self, offset: u64, len_bytes: usize) -> Option<Bytes> {
        let mut bytes = vec![0; len_bytes];
        let read = rustix::io::preadv2(&self.file, &mut [IoSliceMut::new(&mut bytes)], offset, ReadWriteFlags::NOWAIT);
        (read == Ok(len_bytes)).then(|| bytes.into())
    }

    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let total: usize = parts.iter().map(|part| part.len()).sum();
        let whole = total.is_multiple_of(DIRECT_ALIGN) && offset.is_multiple_of(DIRECT_ALIGN as u64);
        match &self.direct {
            Some(direct) if whole && total > 0 => self.write_direct(direct, offset, parts),
            Some(_) | None => self.write_cached(offset, parts),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        rustix::io::retry_on_intr(|| rustix::fs::fdatasync(&self.file)).map_err(io::Error::from)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.metadata().map(|metadata| metadata.len())
    }
}
