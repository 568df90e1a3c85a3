//! The client workload, and storage limits that are scaled down from production so that short runs
//! reach them.

use pacsvault_simdisk::SECTOR_BYTES;

use crate::rng::SimRng;

/// The capacity of a small volume, in segments.
const SMALL_VOLUME_SEGMENTS: u64 = 96;

/// The proportions of client operations.
#[derive(Debug, Clone)]
pub struct WorkloadMix {
    /// The relative frequencies of puts, gets, range reads, listings and deletes, in that order.
    pub weights: [u64; 5],
    /// The share of puts, per 1,000, that repeat content previously stored under the same key.
    pub repeat_per_mille: u64,
    /// The share of operations, per 1,000, that all use the same key (the hot key), to cause
    /// contention.
    pub hot_per_mille: u64,
    /// The share of operations, per 1,000, that use a study's documents.
    pub document_per_mille: u64,
    /// The share of puts, per 1,000, that use strict mode.
    pub strict_per_mille: u64,
    /// The share of writes with an unknown outcome, per 1,000, that are retried.
    pub retry_per_mille: u64,
    /// The relative frequencies of empty, small and large content, in that order.
    pub size_weights: [u64; 3],
    /// Longest pause of a client between two operations, in microseconds.
    pub max_pause_micros: u64,
}

/// Storage and Raft settings, many of them much smaller than in production.
#[derive(Debug, Clone)]
pub struct Tuning {
    /// The size of a segment file.
    pub segment_bytes: u64,
    /// The maximum number of entries in one replication message.
    pub payload_entries_max: u64,
    /// The maximum size of the in-memory cache of recent log entries.
    pub cache_bytes_max: usize,
    /// How long a proposal waits to be batched with others, in microseconds.
    pub linger_micros: u64,
    /// The interval between comparisons of replica digests, in milliseconds.
    pub digest_interval_millis: u64,
    /// The size of one chunk of a snapshot transfer.
    pub snapshot_chunk_bytes: u32,
    /// The capacity of each volume.
    pub capacity_bytes: u64,
    /// The unit in which unsynced writes are kept or lost in a power loss.
    pub torn_unit_bytes: usize,
}

impl WorkloadMix {
    /// Returns the default mix, which includes every kind of operation.
    pub fn standard() -> Self {
        Self {
            weights: [45, 30, 9, 8, 8],
            repeat_per_mille: 50,
            hot_per_mille: 100,
            document_per_mille: 100,
            strict_per_mille: 100,
            retry_per_mille: 700,
            size_weights: [1, 14, 5],
            max_pause_micros: 150_000,
        }
    }

    pub(super) fn draw(rng: &mut SimRng) -> Self {
        if rng.chance(300) {
            return Self::standard();
        }
        let mut weight =
            |standard: u64| *rng.pick(&[standard / 4 + 1, standard, standard, standard * 3]);
        let weights = [weight(45), weight(30), weight(9), weight(8), weight(8)];
        Self {
            weights,
            repeat_per_mille: *rng.pick(&[0, 50, 300]),
            hot_per_mille: *rng.pick(&[0, 100, 700]),
            document_per_mille: *rng.pick(&[0, 100, 400]),
            strict_per_mille: *rng.pick(&[0, 100, 500]),
            retry_per_mille: *rng.pick(&[0, 700, 1_000]),
            size_weights: *rng.pick(&[[1, 14, 5], [8, 8, 1], [1, 4, 15]]),
            max_pause_micros: *rng.pick(&[40_000, 150_000, 150_000, 400_000]),
        }
    }
}

impl Tuning {
    pub(super) fn draw(rng: &mut SimRng) -> Self {
        Self {
            segment_bytes: *rng.pick(&[64 << 10, 128 << 10, 256 << 10, 256 << 10, 1 << 20]),
            payload_entries_max: *rng.pick(&[1, 3, 64, 64]),
            cache_bytes_max: *rng.pick(&[1 << 10, 64 << 20, 64 << 20]),
            linger_micros: *rng.pick(&[0, 1_000, 1_000, 20_000]),
            digest_interval_millis: *rng.pick(&[2_000, 10_000, 30_000]),
            snapshot_chunk_bytes: 1 << 20,
            capacity_bytes: 64 << 20,
            torn_unit_bytes: SECTOR_BYTES,
        }
    }

    /// Draws the snapshot chunk size, the torn-write unit and the volume capacity, which `draw`
    /// leaves at their defaults. Returns whether the volumes are small enough for a run to make
    /// their utilization uneven.
    pub(super) fn draw_remaining(&mut self, rng: &mut SimRng, small_allowed: bool) -> bool {
        self.snapshot_chunk_bytes = *rng.pick(&[1 << 20, 16 << 10, 4 << 10, 1_000]);
        self.torn_unit_bytes = *rng.pick(&[SECTOR_BYTES, 512]);
        let small = rng.chance(300) && small_allowed;
        if small {
            self.capacity_bytes = self.segment_bytes * SMALL_VOLUME_SEGMENTS;
        }
        small
    }
}
