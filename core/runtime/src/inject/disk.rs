//! A [`Disk`] wrapper that injects delays and sync failures.
//!
//! # Invariants
//!
//! - A delay occurs before its operation. `list_files`, `len`, `space` and `detect_path_change`
//!   only query metadata and are never delayed.
//! - `read_cached` always returns `None`, because it must not block and so could not be delayed.
//! - A sync that is made to fail does not reach the underlying disk. Every other operation except
//!   `read_cached` reaches it exactly once.

use std::{io, sync::Arc};

use bytes::Bytes;
use pacsvault_ports::disk::{Disk, DiskFile, DiskSpace};

use super::Faults;

pub(super) struct FaultyDisk {
    faults: Arc<Faults>,
    inner: Arc<dyn Disk>,
}

struct FaultyFile {
    faults: Arc<Faults>,
    inner: Arc<dyn DiskFile>,
}

impl FaultyDisk {
    pub(super) fn new(faults: Arc<Faults>, inner: Arc<dyn Disk>) -> Self {
        Self { faults, inner }
    }

    fn wrap_file(&self, inner: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(FaultyFile {
            faults: self.faults.clone(),
            inner,
        })
    }
}

impl Disk for FaultyDisk {
    fn create(&self, name: &str, len_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.faults.delay();
        Ok(self.wrap_file(self.inner.create(name, len_bytes)?))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.faults.delay();
        Ok(self.wrap_file(self.inner.open(name)?))
    }

    fn list_files(&self) -> io::Result<Vec<String>> {
        self.inner.list_files()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.faults.delay();
        self.inner.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.faults.delay();
        self.inner.remove(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.faults.delay();
        self.faults.check_sync_failure()?;
        self.inner.sync_dir()
    }

    fn space(&self) -> io::Result<DiskSpace> {
        self.inner.space()
    }

    fn detect_path_change(&self) -> Option<String> {
        self.inner.detect_path_change()
    }
}

impl DiskFile for FaultyFile {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.faults.delay();
        self.inner.read_at(offset, buffer)
    }

    fn read_at_uncached(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.faults.delay();
        self.inner.read_at_uncached(offset, buffer)
    }

    fn read_direct(&self, offset: u64, len_bytes: usize) -> Option<Bytes> {
        self.faults.delay();
        self.inner.read_direct(offset, len_bytes)
    }

    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        self.faults.delay();
        self.inner.write_at(offset, parts)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.faults.delay();
        self.faults.check_sync_failure()?;
        self.inner.sync_data()
    }

    fn punch_hole(&self, offset: u64, len_bytes: u64) -> io::Result<()> {
        self.faults.delay();
        self.inner.punch_hole(offset, len_bytes)
    }

    fn hole_bytes(&self) -> io::Result<u64> {
        self.inner.hole_bytes()
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }
}
