//! A sweep removes the bytes of erased shards from the files of a volume.
//!
//! Deleting a shard only writes a tombstone. The record, whose label contains the wrapped key of
//! the object, remains in its segment. After the segment has been freed, the record remains in the
//! spare file, and then in the unused end, or *tail*, of the segment that reuses the file. A sweep
//! therefore has three phases:
//!
//! 1. **Inspect.** It reads the header of each record that is not live, and *condemns* the segments
//!    that contain an erased record or bytes that it cannot identify.
//! 2. **Evacuate.** Compaction copies the live records out of the condemned segments and frees
//!    them.
//! 3. **Clear.** It removes the spares that were once segments, and zeroes the tails of the
//!    segments that were made from such spares.
//!
//! # Invariants
//!
//! - A sweep never deletes a shard. The caller deletes the erased shards first, and a wrong answer
//!   about a record can only cause or omit a compaction.
//! - A sweep never writes to a sector that contains a record of the segment's log. Zeroing a record
//!   in place would be cheaper, but records share sectors, so a torn write could damage a live
//!   shard.
//! - A tail is located and zeroed under the writer lock, so the file can be neither appended to nor
//!   reused in the meantime.
//! - The progress exists only in memory. After a restart, every spare and every tail counts as
//!   containing old records, and the sweep starts again.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_model::shard::{ShardHeader, ShardId};
use pacsvault_ports::disk::{Disk, DiskFile};

use crate::{
    checkpoint::{Change, Checkpoint},
    compaction::{Compactor, SegmentIo},
    crash,
    error::Error,
    format::{
        HEADER_BYTES_MAX, Identity, RECORDS_START, Record, RecordBody, SECTOR_BYTES, align,
        parse_name, to_usize,
    },
    health::Health,
    index::Index,
    segment_log::WriterState,
    zero_fill::write_zeros,
};

/// The number of bytes that one step copies or zeroes. Writers wait for about 10 ms meanwhile.
const STEP_BYTES: u64 = 4 << 20;

/// Returns whether a shard that is no longer on the volume belongs to an erased study. It must
/// return `true` if it cannot tell.
pub type ErasedFilter = Box<dyn Fn(&ShardHeader) -> bool + Send>;

/// The progress of one sweep. Pass it to [`crate::Store::sweep_step`] until that call finishes it.
pub struct Sweep {
    is_erased: ErasedFilter,
    phase: Phase,
    /// The run of the volume to which `phase` refers.
    run_id: Option<u64>,
}

impl Sweep {
    /// Starts a sweep for the shards that `is_erased` selects and that have already been deleted.
    pub fn new(is_erased: ErasedFilter) -> Self {
        Self {
            is_erased,
            phase: Phase::Start,
            run_id: None,
        }
    }

    /// Starts again if the volume has been reopened since the last step.
    pub(crate) fn bind(&mut self, run_id: u64) {
        if self.run_id.replace(run_id) != Some(run_id) {
            self.phase = Phase::Start;
        }
    }
}

#[derive(Clone, Copy)]
enum Phase {
    Start,
    /// The segments from `next` to `last` have not been inspected yet. Later segments were started
    /// after the erased shards had been deleted.
    Inspect {
        next: u64,
        last: u64,
    },
    Evacuate,
    /// The tail of segment `sequence` is clear up to `offset`.
    Clear {
        sequence: u64,
        offset: u64,
    },
}

/// The result of one step of a sweep.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SweepStep {
    /// The step only read from the disk, and more steps follow.
    Read,
    /// The step wrote to the disk, and more steps follow.
    Wrote {
        /// The shards that could not be moved. The caller should report them for repair.
        corrupt_shards: Vec<ShardId>,
    },
    /// No file of the volume contains an erased shard.
    Finished,
    /// The sweep has ended, but this many segments may still contain erased shards. They are
    /// damaged or contain a corrupt live shard, so they cannot be freed.
    Blocked { segments: usize },
}

const WROTE: SweepStep = SweepStep::Wrote {
    corrupt_shards: Vec::new(),
};

/// Executes the steps of sweeps.
pub(crate) struct Sweeper {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) identity: Identity,
    pub(crate) health: Arc<Health>,
    pub(crate) index: Arc<Index>,
    pub(crate) io: SegmentIo,
}

impl Sweeper {
    pub(crate) fn step(
        &self,
        sweep: &mut Sweep,
        compactor: &Compactor,
    ) -> Result<SweepStep, Error> {
        self.health.check_poison()?;
        match sweep.phase {
            Phase::Start => {
                self.io.write_pending_mark()?;
                let table = self.index.read();
                let last = table.segments.keys().next_back().copied().unwrap_or(0);
                sweep.phase = Phase::Inspect { next: 0, last };
                Ok(SweepStep::Read)
            }
            Phase::Inspect { next, last } => {
                let found = self
                    .index
                    .read()
                    .segments
                    .range(next..)
                    .next()
                    .map(|(sequence, _)| *sequence);
                let Some(sequence) = found.filter(|sequence| *sequence <= last) else {
                    sweep.phase = Phase::Evacuate;
                    return Ok(SweepStep::Read);
                };
                if !self.is_free_of_erased(sequence, &sweep.is_erased) {
                    self.condemn(sequence)?;
                }
                sweep.phase = Phase::Inspect {
                    next: sequence + 1,
                    last,
                };
                Ok(SweepStep::Read)
            }
            Phase::Evacuate => {
                if self.index.read().condemned_victim(u64::MAX).is_some() {
                    let corrupt_shards = compactor.step(STEP_BYTES)?.corrupt_shards;
                    return Ok(SweepStep::Wrote { corrupt_shards });
                }
                // An emptied segment is kept until its copies of other records have tombstones.
                self.io.writer.tombstone_all_superseded()?;
                self.io.recycler.reclaim()?;
                sweep.phase = Phase::Clear {
                    sequence: 0,
                    offset: 0,
                };
                Ok(WROTE)
            }
            Phase::Clear { sequence, offset } => self.clear(sweep, sequence, offset),
        }
    }

    /// Returns whether the log of a segment consists only of live shards, deleted shards that were
    /// not erased, tombstones and marks.
    fn is_free_of_erased(&self, sequence: u64, is_erased: &ErasedFilter) -> bool {
        let (file, len, last_offset) = {
            let table = self.index.read();
            let Some(segment) = table.segments.get(&sequence) else {
                return true;
            };
            if segment.is_damaged {
                return false;
            }
            let Some(last_record) = segment.last_record else {
                return true;
            };
            (segment.file.clone(), segment.len, last_record.offset)
        };
        let live_spans = self.live_spans(sequence);
        let mut offset = RECORDS_START;
        while offset <= last_offset {
            if let Some(span_bytes) = live_spans.get(&offset) {
                offset += span_bytes;
                continue;
            }
            let Some(record) = self.read_record(&*file, len, sequence, offset) else {
                return false;
            };
            if let RecordBody::Shard(header) = &record.body {
                let location = self.index.read().find(header.id);
                let is_live = location.is_some_and(|location| {
                    location.sequence() == sequence && location.offset() == offset
                });
                if !is_live && is_erased(header) {
                    return false;
                }
            }
            offset += record.span_bytes;
        }
        // A batch ends on a sector boundary unless a crash tore it, in which case the rest of the
        // sector can contain a part of any record.
        offset.is_multiple_of(SECTOR_BYTES)
    }

    /// Returns the offset and the span of the live records that the checkpoint of a segment lists.
    /// The result only saves reading their headers, so it may be incomplete.
    fn live_spans(&self, sequence: u64) -> BTreeMap<u64, u64> {
        let known = self
            .index
            .read()
            .segments
            .get(&sequence)
            .map(|segment| (segment.changes.clone(), segment.header, segment.len));
        let changes = match known {
            Some((Some(changes), _, _)) => Some(changes),
            Some((None, Some(header), len)) => {
                let loaded = Checkpoint::load(&*self.disk, &self.identity, header, len);
                loaded.ok().flatten().map(|checkpoint| checkpoint.changes)
            }
            Some((None, None, _)) | None => None,
        };
        let mut spans = BTreeMap::new();
        for change in changes.iter().flat_map(|changes| changes.iter()) {
            if let Change::Stored(id, location) = change
                && location.span_bytes() > 0
                && location.sequence() == sequence
                && self.index.read().find(id) == Some(location)
            {
                spans.insert(location.offset(), location.span_bytes());
            }
        }
        spans
    }

    /// Reads the header of the record at `offset`, if a valid record of this segment starts there.
    fn read_record(
        &self,
        file: &dyn DiskFile,
        len: u64,
        sequence: u64,
        offset: u64,
    ) -> Option<Record> {
        let available_bytes = len.checked_sub(offset)?;
        let mut bytes = vec![0; to_usize(available_bytes.min(HEADER_BYTES_MAX as u64))];
        file.read_at(offset, &mut bytes).ok()?;
        Record::decode(&bytes).ok().filter(|record| {
            record.stamp.volume == self.identity.volume
                && record.stamp.sequence == sequence
                && record.stamp.offset == offset
                && record.span_bytes <= available_bytes
        })
    }

    /// Makes compaction free a segment, however much of it is live.
    fn condemn(&self, sequence: u64) -> Result<(), Error> {
        let mut writer = self.io.log.lock_clean_writer()?;
        if active_offset(&writer, sequence).is_some() {
            self.io.log.end_active_segment(&mut writer)?;
        }
        if let Some(segment) = self.index.write().segments.get_mut(&sequence) {
            segment.is_condemned = true;
            segment.skipped_at_live_records = None;
        }
        Ok(())
    }

    /// Removes the reused spares and zeroes the next part of a tail, or ends the sweep if nothing
    /// remains to be cleared.
    fn clear(
        &self,
        sweep: &mut Sweep,
        previous: u64,
        cleared_until: u64,
    ) -> Result<SweepStep, Error> {
        self.io.recycler.reclaim()?;
        self.io.recycler.remove_reused_spares()?;
        let writer = self.io.log.lock_clean_writer()?;
        let uncleared = self
            .index
            .read()
            .segments
            .iter()
            .find_map(|(sequence, segment)| {
                let needs_clearing =
                    segment.has_old_tail && !segment.is_condemned && !segment.is_damaged;
                needs_clearing.then(|| (*sequence, segment.file.clone(), segment.len))
            });
        let Some((sequence, file, len)) = uncleared else {
            return self.finish(&writer);
        };
        let Some(tail_start) = self.tail_start(&writer, sequence, &*file, len) else {
            drop(writer);
            self.condemn(sequence)?;
            sweep.phase = Phase::Evacuate;
            return Ok(SweepStep::Read);
        };
        let resume_at = if sequence == previous {
            cleared_until
        } else {
            0
        };
        let start = tail_start.max(resume_at).min(len);
        let end = len.min(start + STEP_BYTES);
        let is_clear = is_zeroed(&*file, start, to_usize(end - start));
        if !is_clear || end == len {
            // The kernel reports a write error to only one sync, so the sync lock is held to keep
            // the sync of a batch from receiving the error of this write.
            let _sync_guard = self.io.log.lock_sync()?;
            if !is_clear {
                // CRASH(volume.sweep.1): any subset of the zeros may be durable. They follow the
                // last record of the segment and its end record, and they share no sector with
                // either.
                crash::point("volume.sweep.1");
                write_zeros(&*file, start..end).map_err(|error| {
                    self.health
                        .record_error("clear the end of a segment", error)
                })?;
            }
            // CRASH(volume.sweep.2): the old bytes may remain. The next run clears the tail again.
            crash::point("volume.sweep.2");
            file.sync_data()
                .map_err(|error| self.health.poison("sync the end of a segment", error))?;
        }
        if end == len
            && let Some(segment) = self.index.write().segments.get_mut(&sequence)
        {
            segment.has_old_tail = false;
        }
        sweep.phase = Phase::Clear {
            sequence,
            offset: end,
        };
        Ok(if is_clear { SweepStep::Read } else { WROTE })
    }

    /// Returns the first sector of a segment that follows all of its records, or `None` if its last
    /// record is unreadable. The caller holds the writer lock, so the index includes every batch.
    fn tail_start(
        &self,
        writer: &WriterState,
        sequence: u64,
        file: &dyn DiskFile,
        len: u64,
    ) -> Option<u64> {
        if let Some(offset) = active_offset(writer, sequence) {
            return Some(offset);
        }
        let last_record = self.index.read().segments.get(&sequence)?.last_record;
        let log_end = match last_record {
            Some(stamp) => {
                let record = self.read_record(file, len, sequence, stamp.offset)?;
                align(stamp.offset + record.span_bytes, SECTOR_BYTES)
            }
            None => RECORDS_START,
        };
        match self
            .read_record(file, len, sequence, log_end)
            .map(|record| record.body)
        {
            None => Some(log_end),
            Some(RecordBody::End) => Some(log_end + SECTOR_BYTES),
            // The segment continues beyond the records that this run knows.
            Some(
                RecordBody::Shard(_) | RecordBody::Tombstones { .. } | RecordBody::Mark { .. },
            ) => None,
        }
    }

    /// Ends the sweep, unless a spare that was once a segment still exists. Such a spare may have
    /// been freed just now, or another thread may be removing it.
    fn finish(&self, writer: &WriterState) -> Result<SweepStep, Error> {
        let names = self.disk.list_files().map_err(|error| {
            self.health
                .record_error("list the files of the volume", error)
        })?;
        let is_new = |name: &String| {
            writer
                .spares
                .iter()
                .any(|spare| spare.name == *name && !spare.is_reused)
        };
        if !names
            .iter()
            .filter(|name| parse_name(name, "spare-").is_some())
            .all(is_new)
        {
            return Ok(WROTE);
        }
        // CRASH(volume.sweep.3): a removed spare may reappear. The sweep has not been reported as
        // finished, so the next run repeats it.
        crash::point("volume.sweep.3");
        self.disk.sync_dir().map_err(|error| {
            self.health
                .record_error("sync the removal of swept files", error)
        })?;
        let table = self.index.read();
        let segments = table
            .segments
            .values()
            .filter(|segment| segment.is_condemned)
            .count();
        Ok(if segments == 0 {
            SweepStep::Finished
        } else {
            SweepStep::Blocked { segments }
        })
    }
}

/// Returns the offset of the next batch if `sequence` is the active segment.
fn active_offset(writer: &WriterState, sequence: u64) -> Option<u64> {
    let active = writer.active.as_ref()?;
    (active.sequence == sequence).then_some(active.offset)
}

/// Returns whether a range is readable and contains only zeros on the device.
fn is_zeroed(file: &dyn DiskFile, offset: u64, len: usize) -> bool {
    let all_zero = |bytes: &[u8]| {
        let zeros = [0; 4096];
        bytes
            .chunks(zeros.len())
            .all(|chunk| *chunk == zeros[..chunk.len()])
    };
    if len == 0 {
        return true;
    }
    if let Some(bytes) = file.read_direct(offset, len) {
        return all_zero(&bytes);
    }
    let mut bytes = vec![0; len];
    file.read_at_uncached(offset, &mut bytes).is_ok() && all_zero(&bytes)
}
