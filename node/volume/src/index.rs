//! The in-memory index: the location of each shard, and the reasons why each segment must still be
//! kept.
//!
//! # Invariants
//!
//! - A segment's `live_records` equals the number of index entries that point into it.
//! - Every obsolete record on disk has an *invalidator* for as long as its segment exists: either a
//!   tombstone that names its location, or a later record of the same shard. If the invalidator is
//!   in a different segment than the obsolete record, it is counted in the `invalidators` of the
//!   segment that contains the invalidator. A segment is not reused while its `invalidators` map
//!   has entries. An invalidator therefore never disappears before the record that it invalidates,
//!   and a deleted or superseded record never reappears.
//! - A superseded record is listed in `superseded` until a tombstone for it is durable or its
//!   segment is freed. The later record does not name the location of the record that it
//!   supersedes, so a tombstone is still needed. A record that recovery cannot read is not tracked
//!   at all. If a later recovery can read it again, it may reappear as a copy that the catalog does
//!   not reference, and garbage collection removes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pacsvault_model::{
    ids::{ShardIndex, StripeIndex, WriteId},
    shard::ShardId,
};
use pacsvault_ports::disk::DiskFile;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::{
    checkpoint::{Change, Changes, Checkpoint},
    format::{RECORD_ALIGN, RecordStamp, SegmentHeader, Tombstone},
    location::{Location, ShardKey},
    segment_metadata::MetadataCopy,
};

/// A segment that is at least half live is compacted only if this many bytes are reclaimable. It
/// far exceeds the padding that compaction adds to its batches.
const RECLAIMABLE_BYTES_MIN: u64 = 64 << 10;

/// A segment is a candidate for compaction once obsolete shards are this percentage of its shards
/// by size. This bounds both the space that is never reclaimed and the cost of reclaiming the rest.
const CANDIDATE_OBSOLETE_PERCENT: u64 = 10;

/// The checkpoint of the newest segment is saved again only after the segment has grown by this
/// multiple of the checkpoint's size. This limits the additional writes to about 3%.
const RESAVE_FACTOR: u64 = 32;

/// The index table and its lock, which is the last in the lock order and is never held during I/O.
pub(crate) struct Index(RwLock<IndexTable>);

impl Index {
    pub(crate) fn new(table: IndexTable) -> Self {
        Self(RwLock::new(table))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, IndexTable> {
        self.0.read()
    }

    /// Locks the table for reading if that is possible without blocking.
    pub(crate) fn try_read(&self) -> Option<RwLockReadGuard<'_, IndexTable>> {
        self.0.try_read()
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, IndexTable> {
        self.0.write()
    }
}

/// The reason for compacting a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CompactionReason {
    /// More than half of the segment is reclaimable.
    MostlyObsolete,
    /// At least a quarter of the segment is reclaimable, and the volume is nearly full.
    LowFreeSpace,
    /// The segment may contain erased shards.
    Condemned,
    /// The user of the volume selected the segment from the candidates.
    Requested,
}

/// A segment that is worth compacting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactionCandidate {
    pub sequence: u64,
    /// The amount by which compacting the segment would increase the free space.
    pub reclaimable_bytes: u64,
    /// The size of the shards that compaction would copy.
    pub live_bytes: u64,
    /// Whether records are still being appended to the segment.
    pub is_active: bool,
}

/// The in-memory state of a segment.
pub(crate) struct Segment {
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) len: u64,
    pub(crate) live_records: u64,
    pub(crate) live_bytes: u64,
    /// The size of the shard records that have been deleted or superseded.
    obsolete_bytes: u64,
    /// Whether the segment is to be compacted once, however much of it is live.
    pub(crate) is_compaction_requested: bool,
    /// The number of invalidators in this segment, keyed by the other segment that contains their
    /// targets. Only segments that still exist are listed.
    pub(crate) invalidators: BTreeMap<u64, u64>,
    /// Whether recovery failed to read part of the segment. Its contents are then not fully known,
    /// so it is never reused.
    pub(crate) is_damaged: bool,
    /// Whether a sweep has found that the segment may contain erased shards, so that it must be
    /// freed.
    pub(crate) is_condemned: bool,
    /// Whether the file may contain old bytes after the last record, either from its earlier use as
    /// another segment or from a torn batch.
    pub(crate) has_old_tail: bool,
    /// The number of live records when compaction last had to skip the segment, because records
    /// were corrupt or too large. Compaction tries again when fewer remain.
    pub(crate) skipped_at_live_records: Option<u64>,
    /// Whether compaction has started to copy the tombstones. This happens at most once per run,
    /// because a second pass could not determine which tombstones `invalidators` still counts.
    pub(crate) tombstone_copy_started: bool,
    /// The segment header, or `None` if recovery could not reconstruct it.
    pub(crate) header: Option<SegmentHeader>,
    /// The marks in this segment. Each run that wrote its first batch here adds two, and their
    /// total size is bounded by the size of the segment.
    pub(crate) marks: Vec<MetadataCopy>,
    pub(crate) last_record: Option<RecordStamp>,
    /// The index changes for the segment's checkpoint. `None` if the checkpoint is complete or must
    /// not be saved.
    pub(crate) changes: Option<Changes>,
    /// The offset of the last record that the saved checkpoint covers, or 0 if there is no
    /// checkpoint.
    pub(crate) checkpoint_offset: u64,
}

impl Segment {
    pub(crate) fn new(file: Arc<dyn DiskFile>, len: u64) -> Self {
        let invalidators = BTreeMap::new();
        let marks = Vec::new();
        Self {
            file,
            len,
            live_records: 0,
            live_bytes: 0,
            obsolete_bytes: 0,
            is_compaction_requested: false,
            invalidators,
            is_damaged: false,
            is_condemned: false,
            has_old_tail: true,
            skipped_at_live_records: None,
            tombstone_copy_started: false,
            header: None,
            marks,
            last_record: None,
            changes: Some(Changes::default()),
            checkpoint_offset: 0,
        }
    }

    /// Returns an upper bound on the bytes that compaction would write. It assumes that each
    /// tombstone needs its own 512-byte record.
    fn retained_bytes(&self) -> u64 {
        self.live_bytes + RECORD_ALIGN * self.invalidators.values().sum::<u64>()
    }

    /// Returns whether compaction skipped the segment and none of its records has become obsolete
    /// since.
    fn is_skipped(&self) -> bool {
        self.skipped_at_live_records
            .is_some_and(|previous_live| self.live_records >= previous_live)
    }

    /// Returns the space that compaction would gain, or `None` if the gain is too small or the
    /// segment cannot be freed.
    fn compaction_gain_bytes(&self, is_active: bool) -> Option<u64> {
        if self.is_damaged || self.is_skipped() {
            return None;
        }
        let unused_bytes = self.len.saturating_sub(self.retained_bytes());
        if !is_active && unused_bytes > self.len / 2 {
            return Some(unused_bytes);
        }
        // The unused end of the segment does not count, because the copies would leave one too.
        let shard_bytes = self.live_bytes + self.obsolete_bytes;
        (self.obsolete_bytes * 100 > shard_bytes * CANDIDATE_OBSOLETE_PERCENT)
            .then_some(self.obsolete_bytes)
    }

    fn record_change(&mut self, change: Change) {
        if let Some(changes) = &mut self.changes {
            changes.push(change);
        }
    }
}

/// A superseded record that no tombstone names yet.
#[derive(Debug, Clone, Copy)]
struct SupersededRecord {
    id: ShardId,
    /// The segment that contains the replacement. It is not reused while this entry exists.
    replacement_segment: u64,
}

/// The shard locations and the state of all segments.
#[derive(Default)]
pub(crate) struct IndexTable {
    locations: BTreeMap<ShardKey, Location>,
    pub(crate) segments: BTreeMap<u64, Segment>,
    /// Shards whose records are being written and are not yet durable.
    in_flight: BTreeSet<ShardKey>,
    /// Superseded records without a tombstone, keyed by segment and offset.
    superseded: BTreeMap<(u64, u64), SupersededRecord>,
}

impl IndexTable {
    pub(crate) fn find(&self, id: ShardId) -> Option<Location> {
        self.locations.get(&id.into()).copied()
    }

    /// Returns the location of a shard and the file of its segment.
    pub(crate) fn locate(&self, id: ShardId) -> Option<(Location, Arc<dyn DiskFile>)> {
        let location = self.find(id)?;
        let segment = self.segments.get(&location.sequence())?;
        Some((location, segment.file.clone()))
    }

    /// Records the location of a shard. Any previous record of the shard becomes superseded.
    pub(crate) fn insert(&mut self, id: ShardId, location: Location) {
        if let Some(old) = self.locations.insert(id.into(), location) {
            self.decrement_live(old);
            self.mark_superseded(id, old, location.sequence());
        }
        if let Some(segment) = self.segments.get_mut(&location.sequence()) {
            segment.live_records += 1;
            segment.live_bytes += location.span_bytes();
            segment.record_change(Change::Stored(id, location));
        }
    }

    fn decrement_live(&mut self, location: Location) {
        if let Some(segment) = self.segments.get_mut(&location.sequence()) {
            segment.live_records -= 1;
            segment.live_bytes -= location.span_bytes();
            segment.obsolete_bytes += location.span_bytes();
        }
    }

    /// Records that the record at `old` was superseded by a record in `replacement_segment`. That
    /// later record is its only invalidator until a tombstone is written.
    fn mark_superseded(&mut self, id: ShardId, old: Location, replacement_segment: u64) {
        if !self.segments.contains_key(&old.sequence()) {
            return;
        }
        self.superseded.insert(
            (old.sequence(), old.offset()),
            SupersededRecord {
                id,
                replacement_segment,
            },
        );
        if replacement_segment != old.sequence()
            && let Some(segment) = self.segments.get_mut(&replacement_segment)
        {
            *segment.invalidators.entry(old.sequence()).or_default() += 1;
        }
    }

    /// Returns true if the record at this location was superseded and has no tombstone yet.
    pub(crate) fn needs_tombstone(&self, sequence: u64, offset: u64) -> bool {
        self.superseded.contains_key(&(sequence, offset))
    }

    /// Returns up to `limit` tombstones that still have to be written for superseded records.
    pub(crate) fn pending_tombstones(&self, limit: usize) -> Vec<Tombstone> {
        let tombstone =
            |(&(sequence, offset), record): (&(u64, u64), &SupersededRecord)| Tombstone {
                id: record.id,
                sequence,
                offset,
            };
        self.superseded.iter().take(limit).map(tombstone).collect()
    }

    /// Records that one invalidator in `source_segment` for a record in `target_segment` is no
    /// longer needed.
    pub(crate) fn release_invalidator(&mut self, source_segment: u64, target_segment: u64) {
        let Some(segment) = self.segments.get_mut(&source_segment) else {
            return;
        };
        if let Some(count) = segment.invalidators.get_mut(&target_segment) {
            *count -= 1;
            if *count == 0 {
                segment.invalidators.remove(&target_segment);
            }
        }
    }

    /// Applies a tombstone that is stored in `source_segment`. Returns true if it removed the shard
    /// from the index.
    pub(crate) fn apply_tombstone(
        &mut self,
        id: ShardId,
        sequence: u64,
        offset: u64,
        source_segment: u64,
    ) -> bool {
        // No record can exist outside the range of `Location`.
        let Some(location) = Location::new(sequence, offset, 0) else {
            return false;
        };
        if let Some(segment) = self.segments.get_mut(&source_segment) {
            segment.record_change(Change::Deleted(id, location));
        }
        if source_segment != sequence
            && self.segments.contains_key(&sequence)
            && let Some(segment) = self.segments.get_mut(&source_segment)
        {
            *segment.invalidators.entry(sequence).or_default() += 1;
        }
        if let Some(superseded) = self.superseded.remove(&(sequence, offset))
            && superseded.replacement_segment != sequence
        {
            self.release_invalidator(superseded.replacement_segment, sequence);
        }
        match self.find(id) {
            Some(location) if location.sequence() == sequence && location.offset() == offset => {
                self.locations.remove(&ShardKey::from(id));
                self.decrement_live(location);
                true
            }
            _ => false,
        }
    }

    /// Prevents a checkpoint of this segment. The next recovery then scans it again, and may find
    /// more or less corruption.
    pub(crate) fn disable_checkpoint(&mut self, sequence: u64) {
        if let Some(segment) = self.segments.get_mut(&sequence) {
            segment.changes = None;
        }
    }

    /// Returns a segment that needs a checkpoint: either a finished segment without a complete one,
    /// or the newest segment if it has grown enough. Since its last checkpoint, the newest segment
    /// must have grown by at least `unsaved_bytes` and by at least `RESAVE_FACTOR` times the size
    /// of its changes.
    pub(crate) fn segment_needing_checkpoint(&self, unsaved_bytes: u64) -> Option<u64> {
        let newest = *self.segments.last_key_value()?.0;
        let is_due = |(sequence, segment): &(&u64, &Segment)| {
            let (Some(last), Some(changes)) = (&segment.last_record, &segment.changes) else {
                return false;
            };
            let growth_bytes = last.offset - segment.checkpoint_offset;
            **sequence < newest
                || growth_bytes >= unsaved_bytes.max(RESAVE_FACTOR * changes.size_bytes())
        };
        self.segments
            .iter()
            .find(is_due)
            .map(|(sequence, _)| *sequence)
    }

    /// Builds the checkpoint of a segment and treats it as saved from now on. All records of the
    /// segment must be durable and final.
    pub(crate) fn take_checkpoint(&mut self, sequence: u64) -> Option<Checkpoint> {
        let is_newest = self
            .segments
            .last_key_value()
            .is_some_and(|(newest, _)| *newest == sequence);
        let segment = self.segments.get_mut(&sequence)?;
        let header = segment.header?;
        let last = segment.last_record?;
        let changes = if is_newest {
            segment.changes.clone()
        } else {
            segment.changes.take()
        }?;
        if last.offset == segment.checkpoint_offset {
            return None;
        }
        segment.checkpoint_offset = last.offset;
        Some(Checkpoint {
            header,
            last_record: last,
            marks: segment.marks.clone(),
            changes,
        })
    }

    /// Returns a segment before `active_sequence` that can be freed.
    pub(crate) fn obsolete_segment(&self, active_sequence: u64) -> Option<u64> {
        let is_obsolete = |segment: &Segment| {
            segment.live_records == 0 && segment.invalidators.is_empty() && !segment.is_damaged
        };
        self.segments
            .range(..active_sequence)
            .find(|(_, segment)| is_obsolete(segment))
            .map(|(sequence, _)| *sequence)
    }

    /// Returns the oldest condemned segment before segment `active` that compaction can try to
    /// free.
    pub(crate) fn condemned_victim(&self, active: u64) -> Option<u64> {
        self.segments
            .range(..active)
            .find(|(_, segment)| {
                segment.is_condemned && !segment.is_damaged && !segment.is_skipped()
            })
            .map(|(sequence, _)| *sequence)
    }

    /// Returns the segment before segment `active` that should be compacted next.
    ///
    /// Normally this is a condemned segment, or else the oldest segment that was requested or of
    /// which more than half is reclaimable. If the volume is nearly full, it is the segment with
    /// the most reclaimable space, and a quarter suffices if that is at least
    /// `RECLAIMABLE_BYTES_MIN`. Requests are then ignored and condemned segments come last, because
    /// copying them may not fit and would block the recovery of free space.
    pub(crate) fn compaction_victim(
        &self,
        active: u64,
        is_nearly_full: bool,
    ) -> Option<(u64, CompactionReason)> {
        let reclaimable_bytes =
            |segment: &Segment| segment.len.saturating_sub(segment.retained_bytes());
        let mut candidates = self
            .segments
            .range(..active)
            .filter_map(|(sequence, segment)| {
                let reason = if reclaimable_bytes(segment) > segment.len / 2 {
                    CompactionReason::MostlyObsolete
                } else if segment.is_condemned {
                    return None;
                } else if segment.is_compaction_requested && !is_nearly_full {
                    CompactionReason::Requested
                } else if is_nearly_full
                    && reclaimable_bytes(segment) >= RECLAIMABLE_BYTES_MIN.max(segment.len / 4)
                {
                    CompactionReason::LowFreeSpace
                } else {
                    return None;
                };
                (!segment.is_damaged && !segment.is_skipped()).then_some((
                    *sequence,
                    reason,
                    reclaimable_bytes(segment),
                ))
            });
        let found = if is_nearly_full {
            candidates.max_by_key(|(_, _, reclaimable_bytes)| *reclaimable_bytes)
        } else {
            candidates.next()
        };
        let found = found.map(|(sequence, reason, _)| (sequence, reason));
        let condemned = self
            .condemned_victim(active)
            .map(|sequence| (sequence, CompactionReason::Condemned));
        if is_nearly_full {
            found.or(condemned)
        } else {
            condemned.or(found)
        }
    }

    /// Scans up to `limit` index entries after `after`, and returns the entries that point into
    /// segment `sequence`. Also returns the ID after which to continue, or `None` at the end of the
    /// index.
    pub(crate) fn scan_live_records(
        &self,
        sequence: u64,
        after: Option<ShardId>,
        limit: usize,
    ) -> (Vec<(ShardId, Location)>, Option<ShardId>) {
        use std::ops::Bound::{Excluded, Unbounded};
        let start_bound = after.map_or(Unbounded, |id| Excluded(ShardKey::from(id)));
        let mut found = Vec::new();
        let mut scanned = 0;
        let mut last = None;
        for (key, location) in self.locations.range((start_bound, Unbounded)).take(limit) {
            if location.sequence() == sequence {
                found.push(((*key).into(), *location));
            }
            scanned += 1;
            last = Some(*key);
        }
        (found, last.filter(|_| scanned == limit).map(ShardId::from))
    }

    /// Removes an obsolete segment. The invalidators of its records are then no longer needed.
    pub(crate) fn take_segment(&mut self, sequence: u64) -> Option<Segment> {
        while let Some((&location, _)) = self
            .superseded
            .range((sequence, 0)..=(sequence, u64::MAX))
            .next()
        {
            self.superseded.remove(&location);
        }
        for segment in self.segments.values_mut() {
            segment.invalidators.remove(&sequence);
        }
        self.segments.remove(&sequence)
    }

    /// Marks a shard as in flight. Returns false if it already was.
    pub(crate) fn begin_write(&mut self, id: ShardId) -> bool {
        self.in_flight.insert(id.into())
    }

    /// Clears the in-flight state of a shard, whether or not its write succeeded.
    pub(crate) fn end_write(&mut self, id: ShardId) {
        self.in_flight.remove(&id.into());
    }

    pub(crate) fn is_in_flight(&self, id: ShardId) -> bool {
        self.in_flight.contains(&id.into())
    }

    /// Returns up to `limit` shard IDs that follow `after`, in order.
    pub(crate) fn list(&self, after: Option<ShardId>, limit: usize) -> Vec<ShardId> {
        use std::ops::Bound::{Excluded, Unbounded};
        let start_bound = after.map_or(Unbounded, |id| Excluded(ShardKey::from(id)));
        self.locations
            .range((start_bound, Unbounded))
            .take(limit)
            .map(|(key, _)| (*key).into())
            .collect()
    }

    /// Returns the shards of one write, in order.
    pub(crate) fn shards_of(&self, write_id: WriteId) -> Vec<ShardId> {
        let first = ShardId {
            write_id,
            stripe: StripeIndex(0),
            shard: ShardIndex(0),
        };
        self.locations
            .range(ShardKey::from(first)..)
            .map(|(key, _)| ShardId::from(*key))
            .take_while(|id| id.write_id == write_id)
            .collect()
    }

    pub(crate) fn shard_count(&self) -> u64 {
        self.locations.len() as u64
    }

    /// Returns the segments that are worth compacting, oldest first.
    pub(crate) fn compaction_candidates(&self) -> impl Iterator<Item = CompactionCandidate> {
        let newest = self.segments.keys().next_back().copied();
        self.segments.iter().filter_map(move |(sequence, segment)| {
            let is_active = Some(*sequence) == newest;
            Some(CompactionCandidate {
                sequence: *sequence,
                reclaimable_bytes: segment.compaction_gain_bytes(is_active)?,
                live_bytes: segment.live_bytes,
                is_active,
            })
        })
    }

    /// Returns the space that compacting all candidates would gain.
    pub(crate) fn reclaimable_bytes(&self) -> u64 {
        self.compaction_candidates()
            .map(|candidate| candidate.reclaimable_bytes)
            .sum()
    }

    pub(crate) fn live_bytes(&self) -> u64 {
        self.segments
            .values()
            .map(|segment| segment.live_bytes)
            .sum()
    }
}
