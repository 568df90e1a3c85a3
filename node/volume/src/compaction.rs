//! Compaction copies the live records of a mostly obsolete segment to the active segment, so that
//! its file can be freed.
//!
//! Compaction proceeds in bounded steps. The segment that is being compacted is called the source.
//! Compaction first copies the live records, and then the tombstones (deletion records) that the
//! segment contains for records in other segments. The segment is then obsolete, and the recycler
//! frees it. If the segment must be kept, because it contains a corrupt record or because the
//! process stopped before compaction finished, tombstones are written for the originals of the
//! copied records.
//!
//! # Invariants
//!
//! - *A shard is never lost.* The original remains valid until its copy is durable, and no
//!   tombstone for it is written before the sync of the copy has returned. The tombstone must not
//!   even be in the same batch: recovery keeps each complete record of a torn batch individually,
//!   so the tombstone could survive without the copy.
//! - *A superseded record never reappears.* Once synced, the copy is the invalidator of the
//!   original (see `index`), because it is a later record of the same shard. The copy is counted in
//!   the `invalidators` of its segment. That segment is therefore not reused until the original's
//!   segment file has been durably renamed or removed. By the same rule, a segment with a tombstone
//!   for the copy is not reused before the segment with the copy. At any time, the records of a
//!   shard on disk, read in log order, therefore end with its latest write or deletion. A durable
//!   tombstone for the original replaces the copy as the invalidator.
//! - *A tombstone is copied before it is dropped.* A segment is freed only when each of its
//!   invalidators has been durably copied or no longer has a record to invalidate. An unreadable
//!   invalidator is never subtracted from the count, so its segment is kept until the segment with
//!   the invalidated record has been freed.
//! - *A corrupt record is neither copied nor dropped.* The checksums and the digest of each record
//!   are verified. If verification fails, the shard is reported, and the segment is kept until the
//!   shard is rewritten or deleted.
//! - *A concurrent deletion or replacement takes effect.* A copy is planned only after all earlier
//!   writes have finished, and only if the shard is still where it was read. A deletion waits for
//!   copies that are in flight.
//! - *Compaction terminates.* It writes less than a segment for each segment that it frees: a step
//!   copies records as one batch with at most one sector of padding, the size limit of a step is at
//!   least 64 KiB, and the unused end of a filled segment is smaller than one record. A segment
//!   that is more than half live is compacted only if the volume is nearly full, at least a quarter
//!   of the segment is reclaimable, and no record exceeds an eighth of it. In a segment that
//!   compaction has just filled, less than a quarter is reclaimable, so that segment is not chosen
//!   again until more of its records become obsolete. The exceptions are a segment that a sweep has
//!   condemned (see `sweep`) and one whose compaction was requested. Each is compacted once, however
//!   much of it is live.
//!
//! The client and repair reserves keep an entire segment free for compaction, unless the volume is
//! very small (see `capacity`). Compaction in turn leaves a quarter of a segment free for
//! deletions.

use std::{collections::VecDeque, sync::Arc};

use pacsvault_model::{
    ids::{LogIndex, VolumeId},
    shard::ShardId,
};
use pacsvault_ports::disk::DiskFile;
use parking_lot::Mutex;

use crate::{
    capacity::Capacity,
    error::Error,
    format::{RecordBody, Tombstone},
    health::Health,
    index::{CompactionReason, Index},
    location::Location,
    operation::OpOutcome,
    reader::ShardReader,
    record_cursor::{RecordCursor, read_payload},
    recycler::SegmentRecycler,
    segment_log::SegmentLog,
    writer::{BatchWriter, TOMBSTONES_MAX, WriteRequest},
};

/// The requested size of a step is clamped to this minimum and to `STEP_BYTES_MAX`.
const STEP_BYTES_MIN: u64 = 64 << 10;
const STEP_BYTES_MAX: u64 = 64 << 20;
/// Writers wait for the batch of a step, and tiny records cost time regardless of their size.
const STEP_RECORDS_MAX: usize = 512;
/// The number of index entries that are scanned per lock acquisition, which takes about a
/// millisecond.
const SCAN_ENTRIES_MAX: usize = 1 << 14;
/// The number of record headers that one step reads while it searches for tombstones.
const SCAN_RECORDS_MAX: usize = 1 << 13;

/// The result of one compaction step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactionProgress {
    /// The number of shards that were moved to another segment.
    pub moved_shards: u64,
    /// The total size of the moved records.
    pub moved_bytes: u64,
    /// The number of segments that became spares or were returned to the file system.
    pub freed_segments: u64,
    /// Shards that were not moved because they are corrupt or unreadable. The caller should report
    /// them for repair.
    pub corrupt_shards: Vec<ShardId>,
    /// Whether another step has work to do.
    pub has_more_work: bool,
}

/// The segment that is being compacted.
struct SourceSegment {
    sequence: u64,
    file: Arc<dyn DiskFile>,
    len: u64,
    /// The live records that remain to be copied, ordered by offset.
    pending: VecDeque<(ShardId, Location)>,
    tombstone_scan: Option<TombstoneScan>,
}

/// The progress of copying the tombstones out of a segment.
struct TombstoneScan {
    cursor: RecordCursor,
    /// Whether the cursor has reached the end of the segment.
    is_finished: bool,
    /// Tombstones that were found but not yet copied, grouped by the log index that authorized
    /// them.
    pending: VecDeque<(LogIndex, Vec<Tombstone>)>,
}

/// The components through which compaction reads, writes and frees segments.
#[derive(Clone)]
pub(crate) struct SegmentIo {
    pub(crate) reader: Arc<ShardReader>,
    pub(crate) writer: Arc<BatchWriter>,
    pub(crate) log: Arc<SegmentLog>,
    pub(crate) recycler: Arc<SegmentRecycler>,
}

impl SegmentIo {
    /// Writes the mark with which this run continues the log, if no write has done so yet. Ending
    /// the active segment would otherwise separate the mark from the torn records that it declares
    /// void.
    pub(crate) fn write_pending_mark(&self) -> Result<(), Error> {
        if self.log.lock_clean_writer()?.pending_mark.is_none() {
            return Ok(());
        }
        let empty_record = WriteRequest::TombstoneSuperseded {
            tombstones: Vec::new(),
        };
        let results = self.writer.write_internal(vec![empty_record]);
        results.into_iter().try_for_each(|result| result.map(drop))
    }
}

/// Compacts one segment at a time.
pub(crate) struct Compactor {
    volume: VolumeId,
    health: Arc<Health>,
    index: Arc<Index>,
    capacity: Arc<Capacity>,
    io: SegmentIo,
    /// The segment that is being compacted. The lock is held for an entire step, so that steps do
    /// not overlap.
    source: Mutex<Option<SourceSegment>>,
}

impl Compactor {
    pub(crate) fn new(
        volume: VolumeId,
        health: Arc<Health>,
        index: Arc<Index>,
        capacity: Arc<Capacity>,
        io: SegmentIo,
    ) -> Self {
        Self {
            volume,
            health,
            index,
            capacity,
            io,
            source: Mutex::default(),
        }
    }

    /// Makes the following steps compact the given segments. The active segment is ended first, or
    /// is left alone if losing its unused end for a while would make the volume nearly full.
    pub(crate) fn request(&self, sequences: &[u64]) -> Result<(), Error> {
        if sequences.is_empty() {
            return Ok(());
        }
        self.io.write_pending_mark()?;
        let mut writer = self.io.log.lock_clean_writer()?;
        let active_sequence = writer.active.as_ref().map(|active| active.sequence);
        for sequence in sequences {
            if active_sequence == Some(*sequence) {
                let free_bytes = self.io.log.measure_free_space(&writer)?;
                let remaining_bytes = free_bytes.saturating_sub(self.capacity.segment_bytes());
                if self.capacity.is_nearly_full(remaining_bytes) {
                    continue;
                }
                self.io.log.end_active_segment(&mut writer)?;
            }
            if let Some(segment) = self.index.write().segments.get_mut(sequence) {
                segment.is_compaction_requested = true;
            }
        }
        Ok(())
    }

    /// Copies about `bytes_max` bytes out of the source segment, first choosing a segment if
    /// necessary.
    pub(crate) fn step(&self, bytes_max: u64) -> Result<CompactionProgress, Error> {
        let mut current_source = self.source.lock();
        self.health.check_poison()?;
        let mut progress = CompactionProgress {
            freed_segments: self.io.recycler.reclaim()?,
            ..CompactionProgress::default()
        };
        if current_source.is_none() {
            // An earlier run may have left superseded records without tombstones.
            self.io.writer.tombstone_all_superseded()?;
            *current_source = self.choose_source()?;
        }
        let Some(mut source) = current_source.take() else {
            return Ok(progress);
        };
        // If copying fails, the next step chooses a source again. No progress needs to be kept, and
        // if free space was insufficient, the live records of another segment may fit.
        self.copy_live_records(
            &mut source,
            bytes_max.clamp(STEP_BYTES_MIN, STEP_BYTES_MAX),
            &mut progress,
        )?;
        if source.pending.is_empty() {
            // Often the segment has no tombstones that are still needed, and it can be freed now.
            progress.freed_segments += self.io.recycler.reclaim()?;
            match self.copy_tombstones(&mut source) {
                Ok(false) => *current_source = Some(source),
                Ok(true) => {
                    progress.freed_segments += self.io.recycler.reclaim()?;
                    self.skip_segment(source.sequence);
                    self.io.writer.tombstone_all_superseded()?;
                }
                Err(error) => {
                    *current_source = Some(source);
                    return Err(error);
                }
            }
        } else {
            *current_source = Some(source);
        }
        progress.has_more_work = current_source.is_some() || self.find_source()?.is_some();
        Ok(progress)
    }

    /// Returns the sequence number of the next segment to compact, and the reason for choosing it.
    fn find_source(&self) -> Result<Option<(u64, CompactionReason)>, Error> {
        let writer = self.io.log.lock_writer()?;
        let active_sequence = writer
            .active
            .as_ref()
            .map_or(u64::MAX, |active| active.sequence);
        let is_nearly_full = self
            .capacity
            .is_nearly_full(self.io.log.measure_free_space(&writer)?);
        Ok(self
            .index
            .read()
            .compaction_victim(active_sequence, is_nearly_full))
    }

    fn choose_source(&self) -> Result<Option<SourceSegment>, Error> {
        while let Some((sequence, reason)) = self.find_source()? {
            let mut pending = self.live_records(sequence);
            let longest_span_bytes = pending
                .iter()
                .map(|(_, location)| location.span_bytes())
                .max()
                .unwrap_or(0);
            let Some((file, len)) = self.segment_file(sequence) else {
                continue;
            };
            if reason == CompactionReason::LowFreeSpace && longest_span_bytes > len / 8 {
                self.skip_segment(sequence);
                continue;
            }
            pending.sort_unstable_by_key(|(_, location)| location.offset());
            return Ok(Some(SourceSegment {
                sequence,
                file,
                len,
                pending: pending.into(),
                tombstone_scan: None,
            }));
        }
        Ok(None)
    }

    fn segment_file(&self, sequence: u64) -> Option<(Arc<dyn DiskFile>, u64)> {
        self.index
            .read()
            .segments
            .get(&sequence)
            .map(|segment| (segment.file.clone(), segment.len))
    }

    /// Lists the live records of a finished segment. Records are never added to such a segment, and
    /// `copy_live_records` skips those that are deleted or moved in the meantime.
    fn live_records(&self, sequence: u64) -> Vec<(ShardId, Location)> {
        let mut locations = Vec::new();
        let mut after = None;
        loop {
            let (found, next) =
                self.index
                    .read()
                    .scan_live_records(sequence, after, SCAN_ENTRIES_MAX);
            locations.extend(found);
            after = next;
            if after.is_none() {
                return locations;
            }
        }
    }

    /// Copies live records with a total size of at most `bytes_max`, or a single record if it is
    /// larger.
    fn copy_live_records(
        &self,
        source: &mut SourceSegment,
        bytes_max: u64,
        progress: &mut CompactionProgress,
    ) -> Result<(), Error> {
        let mut copy_requests = Vec::new();
        let mut spans = Vec::new();
        let mut batch_bytes = 0;
        while let Some(&(id, location)) = source.pending.front() {
            let is_too_large = batch_bytes > 0 && batch_bytes + location.span_bytes() > bytes_max;
            if is_too_large || spans.len() == STEP_RECORDS_MAX {
                break;
            }
            source.pending.pop_front();
            let has_moved = || self.index.read().find(id) != Some(location);
            if has_moved() {
                continue;
            }
            match self.io.reader.read_verified(id, location, &*source.file) {
                Ok((header, data)) => {
                    batch_bytes += location.span_bytes();
                    spans.push(location.span_bytes());
                    copy_requests.push(WriteRequest::Copy {
                        header,
                        data,
                        from: location,
                    });
                }
                // The shard was deleted or replaced during the read, and the file may have been
                // reused.
                Err(_) if has_moved() => {}
                // A resource shortage does not indicate that the shard is corrupt.
                Err(error @ Error::ResourceExhausted { .. }) => return Err(error),
                Err(error) => {
                    tracing::warn!(volume = %self.volume, shard = %id, %error, "compaction skipped a corrupt shard");
                    progress.corrupt_shards.push(id);
                }
            }
        }
        let mut last_error = None;
        for (result, span) in self
            .io
            .writer
            .write_internal(copy_requests)
            .into_iter()
            .zip(spans)
        {
            match result {
                Ok(OpOutcome::Stored(_)) => {
                    progress.moved_shards += 1;
                    progress.moved_bytes += span;
                }
                Ok(OpOutcome::Deleted(_)) => {}
                Err(error) => last_error = Some(error),
            }
        }
        last_error.map_or(Ok(()), Err)
    }

    /// Scans the next part of the source segment and copies the tombstones that are still needed.
    /// Returns true if the scan is finished or there is nothing to scan.
    fn copy_tombstones(&self, source: &mut SourceSegment) -> Result<bool, Error> {
        let source_sequence = source.sequence;
        let Some(scan) = self.tombstone_scan(source) else {
            return Ok(true);
        };
        let mut records_read = 0;
        while records_read < SCAN_RECORDS_MAX && !scan.is_finished {
            let Some(record) = scan.cursor.next_record() else {
                scan.is_finished = true;
                break;
            };
            records_read += 1;
            let RecordBody::Tombstones { authority } = record.body else {
                continue;
            };
            pacsvault_model::sometimes!("recovery: tombstones of an emptied segment checked");
            // An unreadable tombstone record is not copied, so the segment is kept for the rest of
            // this run, unless the segments with the invalidated records are freed.
            let payload = read_payload(&**scan.cursor.file(), &record)
                .ok()
                .flatten()
                .unwrap_or_default();
            let table = self.index.read();
            let is_needed = |tombstone: &Tombstone| {
                let Tombstone {
                    id,
                    sequence,
                    offset,
                } = *tombstone;
                // If a tombstone's target is still live, recovery declared the tombstone void (see
                // `format`). Copying it would delete the live record.
                let is_target = |location: Location| {
                    location.sequence() == sequence && location.offset() == offset
                };
                sequence != record.stamp.sequence
                    && table.segments.contains_key(&sequence)
                    && !table.find(id).is_some_and(is_target)
            };
            let tombstones: Vec<Tombstone> =
                Tombstone::decode_all(&payload).filter(is_needed).collect();
            match scan.pending.back_mut() {
                _ if tombstones.is_empty() => {}
                Some((group_authority, group))
                    if *group_authority == authority
                        && group.len() + tombstones.len() <= TOMBSTONES_MAX =>
                {
                    group.extend(tombstones);
                }
                Some(_) | None => scan.pending.push_back((authority, tombstones)),
            }
        }
        let to_request =
            |(authority, tombstones): &(LogIndex, Vec<Tombstone>)| WriteRequest::CopyTombstones {
                tombstones: tombstones.clone(),
                authority: *authority,
                from: source_sequence,
            };
        let results = self
            .io
            .writer
            .write_internal(scan.pending.iter().map(to_request).collect());
        let succeeded: Vec<bool> = results.iter().map(Result::is_ok).collect();
        let mut written = succeeded.into_iter();
        scan.pending.retain(|_| !written.next().unwrap_or(false));
        results
            .into_iter()
            .find_map(Result::err)
            .map_or(Ok(()), Err)?;
        Ok(scan.is_finished)
    }

    /// Returns the tombstone scan of the source segment. Starts a scan if copying the tombstones
    /// can free the segment and no scan of it has been started since the volume was opened.
    fn tombstone_scan<'a>(&self, source: &'a mut SourceSegment) -> Option<&'a mut TombstoneScan> {
        if source.tombstone_scan.is_none() {
            let mut table = self.index.write();
            let segment = table.segments.get_mut(&source.sequence)?;
            // A segment that still contains corrupt shards cannot be freed, so its tombstones need
            // not be copied.
            if segment.live_records > 0
                || segment.invalidators.is_empty()
                || segment.tombstone_copy_started
            {
                return None;
            }
            segment.tombstone_copy_started = true;
            drop(table);
            let (cursor, durable_batch) = RecordCursor::open(
                self.volume,
                source.sequence,
                source.file.clone(),
                source.len,
            );
            // Without a valid segment header or first record, the run ID is unknown and no record
            // can be read.
            durable_batch?;
            source.tombstone_scan = Some(TombstoneScan {
                cursor,
                is_finished: false,
                pending: VecDeque::new(),
            });
        }
        source.tombstone_scan.as_mut()
    }

    /// Excludes a segment from compaction until it has fewer live records than now.
    fn skip_segment(&self, sequence: u64) {
        if let Some(segment) = self.index.write().segments.get_mut(&sequence) {
            segment.skipped_at_live_records = Some(segment.live_records);
        }
    }
}
