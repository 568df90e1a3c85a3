//! The file system interface of the shard store: one flat directory on one disk, with explicit
//! durability.
//!
//! # Invariants
//!
//! Every implementation provides these guarantees, and callers can rely on them:
//!
//! - Written bytes are durable only after a later [`DiskFile::sync_data`] on the same file has
//!   returned `Ok`.
//! - The creation, renaming or removal of a file is durable only after a later [`Disk::sync_dir`]
//!   has returned `Ok`.
//! - After a failed sync, or any other error caused by the storage medium, the state of the file is
//!   unknown. The caller must not retry. Opening the file again discards the data that the failed
//!   sync left only in memory, so the caller can then recover as after a crash.
//! - An error caused by the process or its environment (a lack of file descriptors, memory,
//!   permissions or free space) does not create, rename or remove any file. A write that fails in
//!   this way changes at most the range that was to be written.

use std::{io, sync::Arc};

use bytes::Bytes;

/// An open file in a [`Disk`]. All methods except [`DiskFile::read_cached`] block.
pub trait DiskFile: Send + Sync {
    /// Fills `buffer` with the bytes at `offset`. Fails with `UnexpectedEof` if the file is too
    /// short.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    /// Reads like [`DiskFile::read_at`], but bypasses the page cache where the operating system
    /// allows it and leaves no copy there. Use this to verify the data on the device. The read
    /// reflects all synced writes.
    fn read_at_uncached(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_at(offset, buffer)
    }
    /// Reads directly from the device, without copying and without using the page cache. Returns
    /// `None` if direct I/O is unavailable or fails. The caller then uses [`DiskFile::read_at`],
    /// which reports any error.
    fn read_direct(&self, _offset: u64, _len_bytes: usize) -> Option<Bytes> {
        None
    }
    /// Returns the bytes if all of them are in the page cache. This method does not block.
    fn read_cached(&self, _offset: u64, _len_bytes: usize) -> Option<Bytes> {
        None
    }
    /// Writes `parts` consecutively, starting at `offset`. The data is not durable until
    /// [`DiskFile::sync_data`].
    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()>;
    /// Makes everything written to this file durable (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;
    /// Returns the blocks of a range to the file system, without changing the length of the file.
    /// The range then reads as zeros, and a later write to it can fail for lack of space. After a
    /// crash, any part of it may have its old contents again. Does nothing if the file system does
    /// not support holes.
    fn punch_hole(&self, _offset: u64, _len_bytes: u64) -> io::Result<()> {
        Ok(())
    }
    /// Returns the number of bytes of the file for which no blocks are allocated.
    fn hole_bytes(&self) -> io::Result<u64> {
        Ok(0)
    }
    /// Returns whether the file has been deleted or truncated while it was open. Writes and syncs
    /// then still succeed, but a restart would not find their data.
    fn is_destroyed(&self) -> bool;
    /// Returns the length of the file in bytes.
    fn len(&self) -> io::Result<u64>;
    fn is_empty(&self) -> io::Result<bool> {
        self.len().map(|len| len == 0)
    }
}

/// The total and free space of the file system that contains a [`Disk`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    pub total_bytes: u64,
    /// The space that is available to an unprivileged process.
    pub free_bytes: u64,
    /// Identifies the file system among those of this host, if it is known.
    pub file_system: Option<u64>,
}

/// A data directory. File names must not contain `/`. All methods block.
pub trait Disk: Send + Sync {
    /// Creates the file `name` and allocates `len_bytes` for it, which read as zeros. Fails if the
    /// file exists or there is not enough free space. The name and length are durable only after
    /// both [`DiskFile::sync_data`] and [`Disk::sync_dir`].
    fn create(&self, name: &str, len_bytes: u64) -> io::Result<Arc<dyn DiskFile>>;
    /// Opens `name` for reading and writing. Fails with `NotFound` if the file does not exist.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Returns all file names in sorted order.
    fn list_files(&self) -> io::Result<Vec<String>>;
    /// Renames a file atomically, replacing `to` if it exists. The change is durable after
    /// [`Disk::sync_dir`].
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file. The change is durable after [`Disk::sync_dir`].
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes all creations, renames and removals durable (fsync of the directory).
    fn sync_dir(&self) -> io::Result<()>;
    /// Returns the total and free space of the file system.
    fn space(&self) -> io::Result<DiskSpace>;
    /// Checks whether the directory has been unmounted, moved or hidden by another mount since it
    /// was opened. If it has, the method returns a description of the original path and of the
    /// change. All other methods continue to use the original directory.
    fn detect_path_change(&self) -> Option<String> {
        None
    }
}
