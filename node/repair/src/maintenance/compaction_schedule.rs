//! Decides when the segments of a volume are compacted.
//!
//! A volume has one log, so the shards of packs share segments with those of new instances, which
//! are deleted minutes later. Compaction appends its copies to the same log. If it processed each
//! segment as early as possible, the copies would be mixed with new instances again, and would be
//! copied many times. Segments are therefore compacted in batches, whose copies fill segments of
//! their own.
//!
//! A volume is *quiet* if the size of its live shards has hardly changed for [`QUIET_AFTER`]. A
//! segment is *settled* if the volume is quiet, or if the segment is finished and none of its
//! shards has been deleted for [`SETTLED_AFTER`]. A segment that is mostly live may be full of
//! instances that wait to be packed, so it must also be unchanged for [`MOSTLY_LIVE_SETTLED_AFTER`],
//! unless the volume is short of space, or is quiet and has little data to copy.
//!
//! # Invariants
//!
//! - The schedule performs no I/O and takes the time as an argument.
//! - Only settled segments are selected, so shards that are about to be deleted are rarely copied.
//! - The settled space that waits for a batch is less than [`BATCH_SEGMENTS`] segments, regardless
//!   of the size of the volume.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_volume::CompactionCandidate;

/// A batch starts when it would reclaim the space of this many segments.
const BATCH_SEGMENTS: u64 = 8;
/// A batch also starts when it would reclaim this percentage of the live bytes or of the free
/// space, whichever is less.
const BATCH_PERCENT: u64 = 10;
/// A smaller batch starts when one of its segments has been unchanged for this long.
const WAIT_MAX: Duration = Duration::from_secs(6 * 3_600);
const QUIET_AFTER: Duration = Duration::from_secs(3);
const SETTLED_AFTER: Duration = Duration::from_secs(30);
/// This exceeds the longest time for which the default settings postpone packing an instance.
const MOSTLY_LIVE_SETTLED_AFTER: Duration = Duration::from_secs(40 * 60);
/// Smaller amounts, such as the writes of health probes, neither start a batch nor keep a volume
/// from being quiet. The limit is a quarter of a segment if that is less.
const NEGLIGIBLE_BYTES: u64 = 512 << 10;

/// The state of a volume at one time.
pub(super) struct VolumeSample {
    pub(super) live_bytes: u64,
    /// The space that client writes can still use.
    pub(super) free_bytes: u64,
    pub(super) candidates: Vec<CompactionCandidate>,
}

/// A size, and the time at which it was first observed.
#[derive(Clone, Copy)]
struct Observation {
    bytes: u64,
    since: Duration,
}

/// The recent history of one volume.
pub(super) struct CompactionSchedule {
    segment_bytes: u64,
    live: Observation,
    /// The reclaimable space of each candidate, by sequence number.
    reclaimable: BTreeMap<u64, Observation>,
}

impl CompactionSchedule {
    pub(super) fn new(segment_bytes: u64, now: Duration) -> Self {
        Self {
            segment_bytes,
            live: Observation {
                bytes: 0,
                since: now,
            },
            reclaimable: BTreeMap::new(),
        }
    }

    /// Records `sample`, and returns the sequence numbers of the segments to compact now.
    pub(super) fn select(&mut self, now: Duration, sample: &VolumeSample) -> Vec<u64> {
        if self.is_significant(sample.live_bytes.abs_diff(self.live.bytes)) {
            self.live = Observation {
                bytes: sample.live_bytes,
                since: now,
            };
        }
        let full_batch_bytes = BATCH_SEGMENTS * self.segment_bytes;
        let is_quiet = self.is_quiet(now);
        let is_eager = sample.free_bytes < full_batch_bytes
            || (is_quiet && sample.live_bytes < full_batch_bytes);
        let previous = std::mem::take(&mut self.reclaimable);
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        let mut is_overdue = false;
        for candidate in &sample.candidates {
            let bytes = candidate.reclaimable_bytes;
            let since = previous
                .get(&candidate.sequence)
                .filter(|observed| observed.bytes == bytes)
                .map_or(now, |observed| observed.since);
            self.reclaimable
                .insert(candidate.sequence, Observation { bytes, since });
            let unchanged_for = now.saturating_sub(since);
            let is_mostly_live = candidate.live_bytes > bytes;
            if is_mostly_live && !is_eager && unchanged_for < MOSTLY_LIVE_SETTLED_AFTER {
                continue;
            }
            if is_quiet || (!candidate.is_active && unchanged_for >= SETTLED_AFTER) {
                batch.push(candidate.sequence);
                batch_bytes += bytes;
                is_overdue |= unchanged_for >= WAIT_MAX;
            }
        }
        let share_bytes = sample.live_bytes.min(sample.free_bytes) / 100 * BATCH_PERCENT;
        let is_large = batch_bytes >= share_bytes.min(full_batch_bytes);
        if self.is_significant(batch_bytes) && (is_large || is_overdue) {
            batch
        } else {
            Vec::new()
        }
    }

    pub(super) fn is_quiet(&self, now: Duration) -> bool {
        now.saturating_sub(self.live.since) >= QUIET_AFTER
    }

    pub(super) fn is_significant(&self, bytes: u64) -> bool {
        bytes >= NEGLIGIBLE_BYTES.min(self.segment_bytes / 4)
    }

    /// Returns whether two full batches are waiting, which shows that compaction is too slow.
    pub(super) fn is_behind(&self, reclaimable_bytes: u64) -> bool {
        reclaimable_bytes >= 2 * BATCH_SEGMENTS * self.segment_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;
    const TIB: u64 = 1 << 40;

    /// Returns a sample with `count` equal candidates, of which the last is the active segment.
    fn sample(live_bytes: u64, count: u64, reclaimable_bytes: u64) -> VolumeSample {
        let candidates = (1..=count).map(|sequence| CompactionCandidate {
            sequence,
            reclaimable_bytes,
            live_bytes: live_bytes.min(GIB - reclaimable_bytes),
            is_active: sequence == count,
        });
        VolumeSample {
            live_bytes,
            free_bytes: TIB,
            candidates: candidates.collect(),
        }
    }

    /// Samples a volume every second for a day. Returns the time and the length of the first batch.
    fn first_batch(sample_at: impl Fn(u64) -> VolumeSample) -> Option<(Duration, usize)> {
        let mut schedule = CompactionSchedule::new(GIB, Duration::ZERO);
        (0..86_400).find_map(|second| {
            let now = Duration::from_secs(second);
            let batch = schedule.select(now, &sample_at(second));
            (!batch.is_empty()).then_some((now, batch.len()))
        })
    }

    #[test]
    fn active_segment_of_quiet_volume_is_compacted() {
        let batch = first_batch(|second| sample(30 * MIB + second * 4_096, 1, 75 * MIB));
        assert_eq!(batch, Some((QUIET_AFTER, 1)));
    }

    #[test]
    fn large_volume_is_compacted_during_continuous_ingest() {
        let batch = first_batch(|second| sample(18 * TIB + second * MIB, 17, GIB / 2));
        assert_eq!(batch, Some((SETTLED_AFTER, 16)));
    }

    #[test]
    fn mostly_live_segments_wait_for_their_instances_to_be_packed() {
        let batch = first_batch(|_| sample(18 * TIB, 64, GIB / 8));
        assert_eq!(batch, Some((MOSTLY_LIVE_SETTLED_AFTER, 64)));
    }

    #[test]
    fn small_batch_waits_for_a_limited_time() {
        let batch = first_batch(|second| sample(18 * TIB + second * MIB, 3, GIB / 2));
        assert_eq!(batch, Some((WAIT_MAX, 2)));
    }

    #[test]
    fn segment_is_not_selected_while_its_shards_are_being_deleted() {
        let batch = first_batch(|second| {
            let deleted_bytes = second.min(100) * 4 * MIB;
            sample(GIB - deleted_bytes, 2, deleted_bytes)
        });
        assert_eq!(batch, Some((Duration::from_secs(100) + QUIET_AFTER, 2)));
    }

    #[test]
    fn negligible_space_is_not_reclaimed() {
        assert_eq!(first_batch(|_| sample(0, 1, 8_192)), None);
    }
}
