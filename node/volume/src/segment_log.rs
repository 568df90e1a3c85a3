//! The end of the log: the active segment, the switch to the next segment, and the locks that order
//! writes and syncs.
//!
//! The `format` module defines *run*, *mark*, *void* and *batch*. A *spare* is a preallocated file
//! that can become a segment. A *poisoned* volume has failed and rejects writes (see `health`).
//!
//! # Invariants
//!
//! - The name of a file determines whether it is a segment. The header is durable before the file
//!   receives that name.
//! - No record is written to a segment before its name is durable. If the directory sync fails, the
//!   next write repeats the sync. The rename is never reverted.
//! - The writer lock is taken before the sync lock, and the methods that wait for these locks fail
//!   once the volume is poisoned.
//!
//! # Failed writes
//!
//! A write that fails because of a resource shortage or a full disk may have partly reached the
//! file. The operations in that batch have been reported as failed, but their records may be on
//! disk, either complete or torn. No operation is acknowledged, and no later batch is written,
//! until that range has been durably zeroed. Otherwise recovery would trust a torn copy of a shard
//! as soon as a later batch declared all earlier batches durable, and the copy would supersede the
//! intact original. A failed deletion could also take effect at the next start, even though a later
//! put of the same shard had been acknowledged.

use std::sync::{
    Arc, Mutex, MutexGuard,
    atomic::{AtomicU64, Ordering},
};

use pacsvault_model::{
    ids::{ClusterId, VolumeId},
    limits::CHUNK_BYTES,
};
use pacsvault_ports::disk::{Disk, DiskFile};

use crate::{
    capacity::Capacity,
    crash,
    error::Error,
    format::{
        RECORDS_START, Record, RecordBody, SECTOR_BYTES, SegmentHeader, VOID_BYTES, align,
        header_bytes, segment_name, to_usize,
    },
    health::Health,
    index::{Index, Segment},
    spare::{Spare, SpareAllocator},
    zero_fill::clear_range,
};

/// The identifiers that this run of the volume writes into segment headers and records.
#[derive(Clone, Copy)]
pub(crate) struct LogIdentity {
    pub(crate) cluster: ClusterId,
    pub(crate) volume: VolumeId,
    pub(crate) run_id: u64,
}

/// The segment to which records are appended.
pub(crate) struct ActiveSegment {
    pub(crate) sequence: u64,
    pub(crate) file: Arc<dyn DiskFile>,
    /// The byte offset at which the next batch is written.
    pub(crate) offset: u64,
    pub(crate) len: u64,
    /// Whether the name of the file is durable. No record is written until it is.
    pub(crate) is_name_durable: bool,
    /// The end of the range, starting at `offset`, that a failed batch may have written. The
    /// segment is clean if this does not exceed `offset`.
    pub(crate) dirty_until: u64,
}

/// The mark with which the first batch of this run must begin.
pub(crate) struct PendingMark {
    /// The previous run, whose identifier the mark carries.
    pub(crate) previous_run_id: u64,
    /// The newest batch that recovery found to be durable.
    pub(crate) confirmed_batch: u64,
    /// The segment and offset of each torn record.
    pub(crate) voids: Vec<(u64, u64)>,
}

/// The state that the writer lock protects.
pub(crate) struct WriterState {
    pub(crate) active: Option<ActiveSegment>,
    /// The number of the next segment or spare file.
    pub(crate) next_file_number: u64,
    /// The newest batch number that has been used.
    pub(crate) newest_batch: u64,
    pub(crate) pending_mark: Option<PendingMark>,
    pub(crate) spares: Vec<Spare>,
    /// Whether a spare is being created in the background. It stays set if that attempt found the
    /// disk full, which prevents further attempts until the log has had to create a spare
    /// itself.
    pub(crate) is_preparing_spare: bool,
}

impl WriterState {
    /// Returns the size of the holes in the active segment and the spares.
    fn hole_bytes(&self) -> std::io::Result<u64> {
        let active = self.active.iter().map(|active| &active.file);
        let spares = self.spares.iter().map(|spare| &spare.file);
        active.chain(spares).map(|file| file.hole_bytes()).sum()
    }

    /// Returns the space needed for both copies of the pending mark, or zero if no mark is pending.
    pub(crate) fn mark_bytes(&self) -> u64 {
        self.pending_mark.as_ref().map_or(0, |mark| {
            let payload_bytes = mark.voids.len() * VOID_BYTES;
            let mark_header_bytes = header_bytes(0, payload_bytes.div_ceil(CHUNK_BYTES), 0);
            2 * align((mark_header_bytes + payload_bytes) as u64, SECTOR_BYTES)
        })
    }
}

/// The end of a volume's log.
pub(crate) struct SegmentLog {
    disk: Arc<dyn Disk>,
    identity: LogIdentity,
    health: Arc<Health>,
    index: Arc<Index>,
    capacity: Arc<Capacity>,
    allocator: Arc<SpareAllocator>,
    writer: Mutex<WriterState>,
    /// Orders the syncs. It is taken under the writer lock after a batch has been written, and is
    /// held until that batch is synced and indexed.
    sync_lock: Mutex<()>,
    /// The newest batch that is known to be durable.
    durable_batch: AtomicU64,
}

impl SegmentLog {
    /// Continues the log from the state that recovery found.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        identity: LogIdentity,
        writer: WriterState,
        health: Arc<Health>,
        index: Arc<Index>,
        capacity: Arc<Capacity>,
        allocator: Arc<SpareAllocator>,
    ) -> Self {
        Self {
            disk,
            identity,
            health,
            index,
            capacity,
            allocator,
            durable_batch: AtomicU64::new(writer.newest_batch),
            writer: Mutex::new(writer),
            sync_lock: Mutex::new(()),
        }
    }

    /// Takes the writer lock, unless the volume is poisoned. A panic under the lock poisons the
    /// volume.
    pub(crate) fn lock_writer(&self) -> Result<MutexGuard<'_, WriterState>, Error> {
        let writer = self
            .writer
            .lock()
            .map_err(|_| self.health.poison_in_memory("the volume writer panicked"))?;
        self.health.check_poison()?;
        Ok(writer)
    }

    /// Takes the writer lock if that is possible without blocking. Does not check whether the
    /// volume is poisoned.
    pub(crate) fn try_lock_writer(&self) -> Option<MutexGuard<'_, WriterState>> {
        self.writer.try_lock().ok()
    }

    /// Takes the writer lock and rolls back any failed batch.
    ///
    /// # Errors
    /// Fails like [`Self::lock_writer`], and with [`Error::ResourceExhausted`] or [`Error::Full`]
    /// while the rollback is impossible.
    pub(crate) fn lock_clean_writer(&self) -> Result<MutexGuard<'_, WriterState>, Error> {
        let mut writer = self.lock_writer()?;
        self.roll_back_failed_batch(&mut writer)?;
        Ok(writer)
    }

    /// Takes the sync lock, unless the volume is poisoned.
    pub(crate) fn lock_sync(&self) -> Result<MutexGuard<'_, ()>, Error> {
        let sync_guard = self
            .sync_lock
            .lock()
            .map_err(|_| self.health.poison_in_memory("the volume writer panicked"))?;
        self.health.check_poison()?;
        Ok(sync_guard)
    }

    /// Returns the newest batch that is known to be durable.
    pub(crate) fn durable_batch(&self) -> u64 {
        self.durable_batch.load(Ordering::Acquire)
    }

    /// Records that batch `number` has been synced. The caller holds the sync lock.
    pub(crate) fn set_durable_batch(&self, number: u64) {
        self.durable_batch.store(number, Ordering::Release);
    }

    /// Durably zeroes the range that a failed batch may have written.
    pub(crate) fn roll_back_failed_batch(&self, writer: &mut WriterState) -> Result<(), Error> {
        let Some(active) = writer
            .active
            .as_mut()
            .filter(|active| active.offset < active.dirty_until)
        else {
            return Ok(());
        };
        // The kernel reports a write error to only one sync, so the sync lock is held to keep the
        // sync of a batch from receiving the error of this write.
        let sync_guard = self.lock_sync()?;
        // CRASH(volume.undo.1): records of the failed batch may be complete, and recovery then
        // applies them. Each is either a shard that was never acknowledged or a deletion that a log
        // entry authorized. No acknowledgment contradicts them, because nothing has been
        // acknowledged since the failure.
        crash::point("volume.undo.1");
        let zeroed = clear_range(&*active.file, active.offset..active.dirty_until);
        zeroed.map_err(|error| self.health.record_error("undo a failed write", error))?;
        // CRASH(volume.undo.2): any subset of the zeros may be durable. The argument for
        // volume.undo.1 applies.
        crash::point("volume.undo.2");
        active.file.sync_data().map_err(|error| {
            self.health
                .poison("sync after undoing a failed write", error)
        })?;
        active.dirty_until = active.offset;
        drop(sync_guard);
        Ok(())
    }

    /// Returns false while a failed batch may still be on disk, or if the writer lock is held.
    pub(crate) fn is_clean(&self) -> bool {
        let writer = self.writer.try_lock();
        writer.is_ok_and(|writer| {
            writer
                .active
                .as_ref()
                .is_none_or(|active| active.dirty_until <= active.offset)
        })
    }

    /// Measures, records and returns the free space: the rest of the active segment, the spares,
    /// and the full-size segments that can still be created.
    pub(crate) fn measure_free_space(&self, writer: &WriterState) -> Result<u64, Error> {
        let space = self
            .disk
            .space()
            .map_err(|error| self.health.record_error("measure the free space", error))?;
        let segment_file_bytes: u64 = self
            .index
            .read()
            .segments
            .values()
            .map(|segment| segment.len)
            .sum();
        let spare_bytes: u64 = writer.spares.iter().map(|spare| spare.len).sum();
        let active_free_bytes = writer
            .active
            .as_ref()
            .map_or(0, |active| active.len.saturating_sub(active.offset));
        // Filling a hole takes space from the file system, so that space must not be counted twice.
        let hole_bytes = writer
            .hole_bytes()
            .map_err(|error| self.health.record_error("measure the free space", error))?
            .min(active_free_bytes + spare_bytes);
        let unfillable_bytes = hole_bytes.saturating_sub(space.free_bytes);
        let growth_bytes = space.free_bytes.saturating_sub(hole_bytes).min(
            self.capacity
                .total_bytes()
                .saturating_sub(segment_file_bytes + spare_bytes),
        );
        let free_bytes = active_free_bytes + spare_bytes - unfillable_bytes
            + growth_bytes / self.capacity.segment_bytes() * self.capacity.segment_bytes();
        self.capacity.set_free_bytes(free_bytes);
        self.capacity.record_disk_space(space);
        Ok(free_bytes)
    }

    /// Ensures that the active segment has a durable name and enough space for the pending mark, a
    /// record of `span_bytes` and an end record.
    pub(crate) fn reserve(&self, writer: &mut WriterState, span_bytes: u64) -> Result<(), Error> {
        let needed_bytes = writer.mark_bytes() + align(span_bytes, SECTOR_BYTES) + SECTOR_BYTES;
        if writer
            .active
            .as_ref()
            .is_none_or(|active| active.offset + needed_bytes > active.len)
        {
            self.start_next_segment(writer, needed_bytes)?;
        }
        self.sync_segment_name(writer)
    }

    /// Ends the active segment although it has space left, so that it can be compacted. The caller
    /// has rolled back any failed batch.
    pub(crate) fn end_active_segment(&self, writer: &mut WriterState) -> Result<(), Error> {
        let needed_bytes = writer.mark_bytes() + 2 * SECTOR_BYTES;
        self.start_next_segment(writer, needed_bytes)?;
        self.sync_segment_name(writer)
    }

    /// Ends the active segment and starts one with space for `needed_bytes` of records. The new
    /// name is not yet synced. A failure that does not poison the volume leaves the log unchanged
    /// and keeps the spare for the next attempt.
    fn start_next_segment(&self, writer: &mut WriterState, needed_bytes: u64) -> Result<(), Error> {
        let len = self
            .capacity
            .segment_bytes()
            .max(align(RECORDS_START + needed_bytes, SECTOR_BYTES));
        let spare_index = writer
            .spares
            .iter()
            .position(|spare| spare.len >= RECORDS_START + needed_bytes);
        let spare = match spare_index {
            Some(spare_index) => writer.spares.remove(spare_index),
            None => {
                let number = writer.next_file_number;
                writer.next_file_number += 1;
                self.allocator.create_spare(number, len)?
            }
        };
        // The previous batch holds this lock until it is synced.
        let sync_guard = self.lock_sync()?;
        let sequence = writer.next_file_number;
        writer.next_file_number += 1;
        let header = SegmentHeader {
            volume: self.identity.volume,
            cluster: self.identity.cluster,
            sequence,
            run_id: self.identity.run_id,
            durable_batch: match &writer.pending_mark {
                Some(mark) => mark.confirmed_batch,
                None => self.durable_batch(),
            },
        };
        if let Err(error) = self.convert_spare_to_segment(&spare, &header) {
            writer.spares.push(spare);
            return Err(error);
        }
        if let Some(active) = writer.active.take() {
            self.end_segment(writer, &active)?;
        }
        // The new segment header identifies this run, so a mark is only needed if it lists void
        // records.
        if let Some(mark) = &mut writer.pending_mark {
            mark.previous_run_id = self.identity.run_id;
            if mark.voids.is_empty() {
                writer.pending_mark = None;
            }
        }
        let mut segment = Segment::new(spare.file.clone(), spare.len);
        segment.header = Some(header);
        segment.has_old_tail = spare.is_reused;
        self.index.write().segments.insert(sequence, segment);
        if spare_index.is_none() {
            writer.is_preparing_spare = false;
        }
        let file = spare.file;
        let len = spare.len;
        writer.active = Some(ActiveSegment {
            sequence,
            file,
            offset: RECORDS_START,
            len,
            is_name_durable: false,
            dirty_until: 0,
        });
        drop(sync_guard);
        Ok(())
    }

    /// Turns a spare into the segment that `header` describes.
    fn convert_spare_to_segment(&self, spare: &Spare, header: &SegmentHeader) -> Result<(), Error> {
        // CRASH(volume.segment.3): the header may be torn. The file is still named as a spare, so
        // recovery does not read it.
        crash::point("volume.segment.3");
        spare
            .file
            .write_at(0, &[&header.encode()])
            .map_err(|error| self.health.record_error("write a segment header", error))?;
        spare
            .file
            .sync_data()
            .map_err(|error| self.health.poison("sync a segment header", error))?;
        // CRASH(volume.segment.4): the header is complete. The file is either a spare or a segment
        // without records.
        crash::point("volume.segment.4");
        let name = segment_name(header.sequence);
        self.disk
            .rename(&spare.name, &name)
            .map_err(|error| self.health.record_error("rename a new segment", error))
    }

    /// Makes the name of the active segment durable, if it is not already.
    fn sync_segment_name(&self, writer: &mut WriterState) -> Result<(), Error> {
        let Some(active) = writer
            .active
            .as_mut()
            .filter(|active| !active.is_name_durable)
        else {
            return Ok(());
        };
        // CRASH(volume.segment.5): the rename may be lost, but no record is written before it is
        // durable.
        crash::point("volume.segment.5");
        self.disk.sync_dir().map_err(|error| {
            self.health
                .record_error("sync the directory entry of a new segment", error)
        })?;
        active.is_name_durable = true;
        Ok(())
    }

    /// Writes the end record of a segment. The record is not synced, because its loss is harmless:
    /// recovery then searches the rest of the segment and finds no records.
    fn end_segment(&self, writer: &WriterState, active: &ActiveSegment) -> Result<(), Error> {
        if active.offset + SECTOR_BYTES > active.len {
            return Ok(());
        }
        let mut end = Record::new(self.identity.volume, RecordBody::End, 0, Vec::new());
        end.span_bytes = active.len - active.offset;
        end.stamp.sequence = active.sequence;
        end.stamp.offset = active.offset;
        end.stamp.batch = writer.newest_batch;
        // While a mark is pending, the torn records have not been declared void yet. This run must
        // therefore not declare more batches durable than recovery confirmed.
        (end.stamp.run_id, end.stamp.durable_batch) = match &writer.pending_mark {
            Some(mark) => (mark.previous_run_id, mark.confirmed_batch),
            None => (self.identity.run_id, self.durable_batch()),
        };
        let mut sector = end.encode();
        sector.resize(to_usize(SECTOR_BYTES), 0);
        // CRASH(volume.segment.6): the end record may be missing or torn. Recovery then searches
        // the rest of the segment.
        crash::point("volume.segment.6");
        match active
            .file
            .write_at(active.offset, &[&sector])
            .map_err(|error| {
                self.health
                    .record_error("write the end record of a segment", error)
            }) {
            Err(Error::Full { .. } | Error::ResourceExhausted { .. }) => Ok(()),
            other => other,
        }
    }

    /// Takes the writer lock even if the volume is poisoned.
    #[cfg(test)]
    pub(crate) fn inspect_writer(&self) -> MutexGuard<'_, WriterState> {
        self.writer.lock().expect("the writer has not panicked")
    }
}
