//! Tracks which volumes faults may have corrupted, and when, so that checks know which shards may
//! be missing.
//!
//! # Invariants
//!
//! Corruption of existing bytes does not affect shards written later, unless it hits metadata that
//! recovery needs to find them: a mark record (`RecordBody::Mark` in `pacsvault_volume::format`),
//! or both copies of a segment header. This module conservatively ignores that a scrub may have
//! repaired the metadata in time.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pacsvault_model::ids::{VolumeId, WriteId};

/// Metadata that recovery uses to find the records of a segment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecoveryMetadata {
    /// One copy (0 or 1) of the header of the named segment.
    SegmentHeader(String, u64),
    /// A mark record (`RecordBody::Mark` in `pacsvault_volume::format`).
    Mark,
}

/// The corruption that faults have caused during one run.
#[derive(Debug, Default)]
pub struct CorruptionTracker {
    corrupted_volumes: BTreeSet<VolumeId>,
    /// The time of the latest corruption, for volumes on which only existing bytes were corrupted.
    corrupted_at: BTreeMap<VolumeId, Duration>,
    corrupted_metadata: BTreeSet<(VolumeId, RecoveryMetadata)>,
    /// The start time of each write.
    write_start_times: BTreeMap<WriteId, Duration>,
    fault_count: u64,
}

impl CorruptionTracker {
    /// Treats every shard on `volume` as possibly corrupted, including shards that are written
    /// later.
    pub fn distrust(&mut self, volume: VolumeId) {
        self.corrupted_volumes.insert(volume);
        self.corrupted_at.remove(&volume);
    }

    /// Records that existing bytes on `volume` were corrupted. `metadata` lists the recovery
    /// metadata among those bytes.
    pub fn record_corruption(
        &mut self,
        now: Duration,
        volume: VolumeId,
        metadata: Vec<RecoveryMetadata>,
    ) {
        let mut metadata_lost = metadata.contains(&RecoveryMetadata::Mark);
        for item in metadata {
            if let RecoveryMetadata::SegmentHeader(segment, copy) = &item {
                metadata_lost |= self.corrupted_metadata.contains(&(
                    volume,
                    RecoveryMetadata::SegmentHeader(segment.clone(), 1 - copy),
                ));
            }
            self.corrupted_metadata.insert((volume, item));
        }
        if metadata_lost {
            return self.distrust(volume);
        }
        if self.corrupted_volumes.insert(volume) || self.corrupted_at.contains_key(&volume) {
            self.corrupted_at.insert(volume, now);
        }
    }

    /// Counts a disk fault that was injected or scheduled.
    pub fn count_fault(&mut self) {
        self.fault_count += 1;
    }

    /// Returns the number of disk faults so far.
    pub fn fault_count(&self) -> u64 {
        self.fault_count
    }

    /// Records the start of a write, unless it is already known.
    pub fn record_write_start(&mut self, now: Duration, write_id: WriteId) {
        self.write_start_times.entry(write_id).or_insert(now);
    }

    /// Returns whether a fault may have destroyed data on any volume.
    pub fn has_corruption(&self) -> bool {
        !self.corrupted_volumes.is_empty()
    }

    /// Returns whether a fault may have corrupted `volume`.
    pub fn is_corrupted(&self, volume: VolumeId) -> bool {
        self.corrupted_volumes.contains(&volume)
    }

    /// Returns whether a fault may have corrupted a shard of `write_id` on `volume`. Corruption
    /// that occurred before the write started does not count, unless the volume is distrusted (see
    /// `distrust`).
    pub fn may_affect_write(&self, volume: VolumeId, write_id: WriteId) -> bool {
        let started_after = |corrupted_at: &Duration| {
            self.write_start_times
                .get(&write_id)
                .is_some_and(|started_at| started_at > corrupted_at)
        };
        self.corrupted_volumes.contains(&volume)
            && !self.corrupted_at.get(&volume).is_some_and(started_after)
    }
}
