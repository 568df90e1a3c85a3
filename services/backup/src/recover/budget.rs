//! Bounds the memory of a copy, so that it processes many small studies or a few large ones at a time.

use tokio::sync::{Semaphore, SemaphorePermit};

/// The number of metadata files that are being read, or wait for room for their versions.
const METADATA_READS_MAX: usize = 16;
/// The number of versions that are being copied. The metadata of each takes a few KiB.
const VERSIONS_MAX: u32 = 16_384;
/// The total size of the writes in progress.
const TOTAL_WRITE_MIB: usize = 64;
/// Content is streamed, so a larger write needs no more memory than one of this size.
const WRITE_MIB_MAX: u32 = 16;

/// Permits must be acquired in the order of the methods.
pub(super) struct Budget {
    /// The number of files of a pack that are read concurrently, to hide the latency of the repository.
    pub read_ahead_files: usize,
    metadata_reads: Semaphore,
    versions: Semaphore,
    writes: Semaphore,
    write_mib: Semaphore,
}

impl Budget {
    pub fn new(jobs: usize) -> Self {
        Self {
            read_ahead_files: 4,
            metadata_reads: Semaphore::new(METADATA_READS_MAX),
            versions: Semaphore::new(VERSIONS_MAX as usize),
            writes: Semaphore::new(jobs),
            write_mib: Semaphore::new(TOTAL_WRITE_MIB),
        }
    }

    /// Returns a budget with which a single study can use the whole bandwidth of the repository.
    pub fn for_requests(jobs: usize) -> Self {
        Self {
            read_ahead_files: 64,
            ..Self::new(jobs)
        }
    }

    pub async fn admit_metadata_read(&self) -> SemaphorePermit<'_> {
        acquire(&self.metadata_reads, 1, 1).await
    }

    pub async fn admit_versions(&self, count: usize) -> SemaphorePermit<'_> {
        acquire(&self.versions, count as u64, VERSIONS_MAX).await
    }

    pub async fn admit_write(&self, size_bytes: u64) -> [SemaphorePermit<'_>; 2] {
        [
            acquire(&self.writes, 1, 1).await,
            acquire(&self.write_mib, size_bytes >> 20, WRITE_MIB_MAX).await,
        ]
    }
}

async fn acquire(semaphore: &Semaphore, count: u64, count_max: u32) -> SemaphorePermit<'_> {
    let count = u32::try_from(count).unwrap_or(u32::MAX).clamp(1, count_max);
    semaphore
        .acquire_many(count)
        .await
        .expect("the semaphore is never closed")
}
