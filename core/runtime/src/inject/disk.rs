//! A [`Disk`] wrapper that injects delays and sync failures.
//!
//! # Invariants
//!
//! - A delay occurs before its operation. `list_files`, `len`, `space` and `detect_path_change`
//!   only query metadata and are never delayed.
//! - `read_cached` always returns `None`, because it must not block and so could not be delayed.
//! - A sync that is made to fail does not reach the underlying disk. Every other operation except
//!   `read_cached` reaches it exactly once.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use pacsvault_ports::disk::{Disk, DiskFile, DiskSpace};

/// How often a delayed operation checks whether the delay has been reduced.
const DELAY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The disk faults that are active in this process.
#[derive(Debug, Default)]
pub(super) struct DiskFaults {
    pub delay_ms: AtomicU64,
    /// Whether the next sync fails.
    pub fail_next_sync: AtomicBool,
}

impl DiskFaults {
    /// Blocks for the configured disk delay. Reducing the delay also shortens waits that are in
    /// progress.
    fn delay(&self) {
        let started_at = Instant::now();
        loop {
            let delay = Duration::from_millis(self.delay_ms.load(Ordering::Relaxed));
            match delay
                .checked_sub(started_at.elapsed())
                .filter(|remaining| !remaining.is_zero())
            {
                Some(remaining) => thread::sleep(remaining.min(DELAY_CHECK_INTERVAL)),
                None => return,
            }
        }
    }

    /// Returns an error if a sync failure is pending, and clears it.
    pub(super) fn check_sync_failure(&self) -> io::Result<()> {
        if self.fail_next_sync.swap(false, Ordering::AcqRel) {
            tracing::warn!("injecting a sync failure");
            return Err(io::Error::other("injected sync failure"));
        }
        Ok(())
    }
}

pub(super) struct FaultyDisk {
    faults: Arc<DiskFaults>,
    inner: Arc<dyn Disk>,
}

struct FaultyFile {
    faults: Arc<DiskFaults>,
    inner: Arc<dyn DiskFile>,
}

impl FaultyDisk {
    pub(super) fn new(faults: Arc<DiskFaults>, inner: Arc<dyn Disk>) -> Self {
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

    fn is_destroyed(&self) -> bool {
        self.inner.is_destroyed()
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }
}
