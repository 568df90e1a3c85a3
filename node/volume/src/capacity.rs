//! Free space accounting, and the reserves that keep a nearly full volume able to recover space.
//!
//! As a volume fills up, repair stops adding shards first. Client writes stop next, then the
//! replacement of damaged records, and finally compaction.
//! Deletions are never rejected because of a reserve, since they need little space and free a lot.

use std::sync::atomic::{AtomicU64, Ordering};

use pacsvault_model::{
    health::SpaceLimits,
    limits::{INGEST_RESERVE_PERCENT, VOLUME_RESERVE_PERCENT},
};
use pacsvault_ports::disk::DiskSpace;
use parking_lot::Mutex;

use crate::{
    format::{SECTOR_BYTES, align},
    operation::Purpose,
    options::Options,
};

/// The replacement of a damaged record is rejected if it would leave less than this share of the
/// capacity free. The remainder is for compaction and deletions.
const REPLACEMENT_RESERVE_PERCENT: u64 = 3;
/// Client and repair writes must also leave this many segments free, so that compaction has a
/// segment to copy into. This reserve is capped at a quarter of the capacity. The free space
/// includes the rest of the active segment, so reserving two guarantees one entire segment.
const SEGMENTS_RESERVED: u64 = 2;
/// By default a segment is 1/64 of the capacity, so that a volume has many segments and can free
/// and reuse space in small units.
const SEGMENTS_PER_VOLUME: u64 = 64;
/// Below this size, creating a segment costs more than filling it.
const SEGMENT_BYTES_MIN: u64 = 4 << 20;
/// This size bounds the amount that one scan of a segment must read.
const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// The size limits and the free space of a volume.
pub(crate) struct Capacity {
    capacity_bytes: u64,
    segment_bytes: u64,
    /// The number of bytes that can still be written, as of the latest batch or measurement.
    free_bytes: AtomicU64,
    /// The free space at the time when a client write was last rejected because of the client
    /// reserve.
    rejected_at_bytes: AtomicU64,
    /// The latest measurement of the file system.
    disk_space: Mutex<Option<DiskSpace>>,
}

impl Capacity {
    /// Derives the limits from `options` and the size of the disk. The free space is zero until it
    /// is first measured.
    pub(crate) fn new(options: &Options, disk_bytes: u64) -> Self {
        let capacity_bytes = options.capacity_bytes.unwrap_or(disk_bytes).min(disk_bytes);
        Self {
            capacity_bytes,
            segment_bytes: choose_segment_bytes(options, capacity_bytes),
            free_bytes: AtomicU64::new(0),
            rejected_at_bytes: AtomicU64::new(0),
            disk_space: Mutex::new(None),
        }
    }

    /// Returns the number of bytes that the volume may use.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.capacity_bytes
    }

    /// Returns the size of new segments.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_free_bytes(&self, free_bytes: u64) {
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
    }

    pub(crate) fn record_disk_space(&self, space: DiskSpace) {
        *self.disk_space.lock() = Some(space);
    }

    /// Returns the limits on the use of the free space by client writes.
    pub(crate) fn limits(&self, reclaimable_bytes: u64) -> SpaceLimits {
        let space = *self.disk_space.lock();
        SpaceLimits {
            reserve_bytes: self.reserve_bytes(Purpose::Client),
            file_system: space.and_then(|space| space.file_system),
            file_system_free_bytes: space.map_or(0, |space| space.free_bytes),
            reclaimable_bytes,
            ..SpaceLimits::default()
        }
    }

    /// Records that a client write was rejected while `free_bytes` were free.
    pub(crate) fn record_client_rejection(&self, free_bytes: u64) {
        self.rejected_at_bytes.store(free_bytes, Ordering::Relaxed);
    }

    /// Returns the number of bytes that a write for `purpose` must leave free.
    pub(crate) fn reserve_bytes(&self, purpose: Purpose) -> u64 {
        let client_reserve_bytes = self.reserve_of(VOLUME_RESERVE_PERCENT);
        match purpose {
            Purpose::Client => client_reserve_bytes,
            Purpose::Repair => {
                client_reserve_bytes + self.capacity_bytes / 100 * INGEST_RESERVE_PERCENT
            }
        }
    }

    /// Returns the number of bytes that the replacement of a damaged record must leave free.
    /// Compaction can free the segment of that record only afterward.
    pub(crate) fn replacement_reserve_bytes(&self) -> u64 {
        self.reserve_of(REPLACEMENT_RESERVE_PERCENT)
    }

    fn reserve_of(&self, percent: u64) -> u64 {
        // The cap applies to small volumes, which cannot afford to keep two segments idle.
        let segment_reserve_bytes =
            (SEGMENTS_RESERVED * self.segment_bytes).min(self.capacity_bytes / 4);
        (self.capacity_bytes / 100 * percent).max(segment_reserve_bytes)
    }

    /// Returns the number of bytes that compaction must leave free, so that deletions have space
    /// for their tombstones.
    pub(crate) fn compaction_reserve_bytes(&self) -> u64 {
        self.segment_bytes / 4
    }

    /// Returns true if clients should write elsewhere: either the free space is below the client
    /// reserve, or a client write was rejected and the free space is no larger now than it was
    /// then.
    pub(crate) fn is_nearly_full(&self, free_bytes: u64) -> bool {
        free_bytes < self.reserve_bytes(Purpose::Client)
            || free_bytes <= self.rejected_at_bytes.load(Ordering::Relaxed)
    }
}

fn choose_segment_bytes(options: &Options, capacity_bytes: u64) -> u64 {
    let segment_bytes = options.segment_bytes.unwrap_or_else(|| {
        (capacity_bytes / SEGMENTS_PER_VOLUME).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX)
    });
    align(segment_bytes.max(8 * SECTOR_BYTES), SECTOR_BYTES)
}
