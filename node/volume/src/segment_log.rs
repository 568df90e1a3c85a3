//! The end of the log: the active segment, the switch to the next segment, and the locks that order writes and syncs.
//!
//! **Invariants.**
//! - The name of a file determines whether it is a segment. The header is durable before the file receives that name.
//! - No record is written to a segment before its name is durable. If the directory sync fails, the next write repeats
//!   it. The rename is never reverted.
//! - The writer lock is taken before the sync lock, and neither can be taken once the volume is poisoned.
//!
//! **Failed writes.** A write that fails because of a resource shortage or a full disk may have partly reached the file.
//! The operations in that batch have been reported as failed, but their records may be on disk, either complete or
//! torn. No operation is acknowledged, and no later batch is written, until that range has been durably zeroed.
//! Otherwise recovery would trust a torn copy of a shard as soon as a later batch declared all earlier batches durable,
//! and the copy would supersede the intact original. A failed deletion could also take effect at the next start, after
//! its shard had been acknowledged again.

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
        Body, RECORDS_START, Record, SECTOR_BYTES, SegmentHeader, VOID_BYTES, align, header_bytes, segment_name,
        to_usize,
    },
    health::Health,
    index::{Index, Segment},
    spare::{Spare, SpareAllocator},
    zero_fill::clear,
};

/// The identifiers that this run of the volume writes into segment headers and records.
#[derive(Clone, Copy)]
pub(crate) struct LogIdentity {
    pub(crate) cluster: ClusterId,
    pub(crate) volume: VolumeId,
    pub(crate) life: u64,
}

/// The segment to which records are appended.
pub(crate) struct ActiveSegment {
    pub(crate) sequence: u64,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) offset: u64,
    pub(crate) len: u64,
    /// Whether the name of the file is durable. No record is written until it is.
    pub(crate) named: bool,
    /// The end of the range, starting at `offset`, that a failed batch may have written. The segment is clean if this
    /// does not exceed `offset`.
    pub(crate) dirty_until: u64,
}

/// The mark with which the first batch of this run must begin.
pub(crate) struct PendingMark {
    /// The previous run, whose identifier the mark carries.
    pub(crate) previous_life: u64,
    /// The newest batch that recovery found to be durable.
    pub(crate) proven_batch: u64,
    /// The segment and offset of each torn record.
    pub(crate) voids: Vec<(u64, u64)>,
}

/// The state that the writer lock protects.
pub(crate) struct WriterState {
    pub(crate) active: Option<ActiveSegment>,
    /// The number of the next segment or spare file.
    pub(crate) next_number: u64,
    /// The newest batch number that has been used.
    pub(crate) batch: u64,
    pub(crate) mark: Option<PendingMark>,
    pub(crate) spares: Vec<Spare>,
    /// Whether a spare is being created in the background.
    pub(crate) preparing: bool,
}

impl WriterState {
    /// Returns the space needed for both copies of the pending mark, or zero if no mark is pending.
    pub(crate) fn mark_bytes(&self) -> u64 {
        self.mark.as_ref().map_or(0, |mark| {
            let payload = mark.voids.len() * VOID_BYTES;
            let header = header_bytes(0, payload.div_ceil(CHUNK_BYTES), 0);
            2 * align((header + payload) as u64, SECTOR_BYTES)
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
    /// Taken for a batch before the next batch can be written, and held until the batch is synced and indexed, so that
    /// syncs happen in order.
    sync: Mutex<()>,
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
            durable_batch: AtomicU64::new(writer.batch),
            writer: Mutex::new(writer),
            sync: Mutex::new(()),
        }
    }

    /// Takes the writer lock, unless the volume is poisoned. A panic under the lock poisons the volume.
    pub(crate) fn lock_writer(&self) -> Result<MutexGuard<'_, WriterState>, Error> {
        let writer = self.writer.lock().map_err(|_| self.health.poison_in_memory("the volume writer panicked"))?;
        self.health.check_poison()?;
        Ok(writer)
    }

    /// Takes the writer lock if that is possible without blocking. Does not check whether the volume is poisoned.
    pub(crate) fn try_lock_writer(&self) -> Option<MutexGuard<'_, WriterState>> {
        self.writer.try_lock().ok()
    }

    /// Takes the writer lock and rolls back any failed batch.
    ///
    /// # Errors
    /// Fails like [`Self::lock_writer`], and with [`Error::Lacking`] or [`Error::Full`] while the rollback is impossible.
    pub(crate) fn lock_clean_writer(&self) -> Result<MutexGuard<'_, WriterState>, Error> {
        let mut writer = self.lock_writer()?;
        self.roll_back_failed_batch(&mut writer)?;
        Ok(writer)
    }

    /// Takes the sync lock, unless the volume is poisoned.
    pub(crate) fn lock_sync(&self) -> Result<MutexGuard<'_, ()>, Error> {
        let sync = self.sync.lock().map_err(|_| self.health.poison_in_memory("the volume writer panicked"))?;
        self.health.check_poison()?;
        Ok(sync)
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
        let Some(active) = writer.active.as_mut().filter(|active| active.offset < active.dirty_until) else {
            return Ok(());
        };
        // No sync of a batch takes the answer that is ours.
        let sync = self.lock_sync()?;
        // CRASH(volume.undo.1): records of the refused batch may be whole, and then count: a shard that nobody named, a deletion that
        // an entry allowed. Nothing that was answered since contradicts them, for nothing was.
        crash::point("volume.undo.1");
        let undone = clear(&*active.file, active.offset..active.dirty_until);
        undone.map_err(|error| self.health.record_error("undo a failed write", error))?;
        // CRASH(volume.undo.2): as before the first of the zeros.
        crash::point("volume.undo.2");
        active.file.sync_data().map_err(|error| self.health.poison("sync after undoing a failed write", error))?;
        active.dirty_until = active.offset;
        drop(sync);
        Ok(())
    }

    /// Returns false while a failed batch may still be on disk, or if the writer lock is held.
    pub(crate) fn is_clean(&self) -> bool {
        let writer = self.writer.try_lock();
        writer.is_ok_and(|writer| writer.active.as_ref().is_none_or(|active| active.dirty_until <= active.offset))
    }

    /// Measures, records and returns the free space: the rest of the active segment, the spares, and the entire segments
    /// that can still be created.
    pub(crate) fn measure_free_space(&self, writer: &WriterState) -> Result<u64, Error> {
        let space = self.disk.space().map_err(|error| self.health.record_error("measure the free space", error))?;
        let files: u64 = self.index.read().segments.values().map(|segment| segment.len).sum();
        let spares: u64 = writer.spares.iter().map(|spare| spare.len).sum();
        let rest = writer.active.as_ref().map_or(0, |active| active.len.saturating_sub(active.offset));
        let growth = space.free_bytes.min(self.capacity.total_bytes().saturating_sub(files + spares));
        let room = rest + spares + growth / self.capacity.segment_bytes() * self.capacity.segment_bytes();
        self.capacity.set_free_bytes(room);
        Ok(room)
    }

    /// Ensures that the active segment has a durable name and enough space for the pending mark, a record of
    /// `span_bytes` and an end record.
    pub(crate) fn reserve(&self, writer: &mut WriterState, span_bytes: u64) -> Result<(), Error> {
        let need = writer.mark_bytes() + align(span_bytes, SECTOR_BYTES) + SECTOR_BYTES;
        if writer.active.as_ref().is_none_or(|active| active.offset + need > active.len) {
            self.roll(writer, need)?;
        }
        self.sync_segment_name(writer)
    }

    /// Ends the active segment and starts one with space for `need` bytes of records. The new name is not yet synced.
    /// A failure that does not poison the volume leaves the log unchanged and keeps the spare for the next attempt.
    fn roll(&self, writer: &mut WriterState, need: u64) -> Result<(), Error> {
        let len = self.capacity.segment_bytes().max(align(RECORDS_START + need, SECTOR_BYTES));
        let at = writer.spares.iter().position(|spare| spare.len >= RECORDS_START + need);
        let spare = match at {
            Some(at) => writer.spares.remove(at),
            None => {
                let number = writer.next_number;
                writer.next_number += 1;
                self.allocator.create_spare(number, len)?
            }
        };
        // The batch before holds this lock until it is synced.
        let sync = self.lock_sync()?;
        let sequence = writer.next_number;
        writer.next_number += 1;
        let header = SegmentHeader {
            volume: self.identity.volume,
            cluster: self.identity.cluster,
            sequence,
            life: self.identity.life,
            durable_batch: match &writer.mark {
                Some(mark) => mark.proven_batch,
                None => self.durable_batch(),
            },
        };
        if let Err(error) = self.name_segment(&spare, &header) {
            writer.spares.push(spare);
            return Err(error);
        }
        if let Some(active) = writer.active.take() {
            self.end_segment(writer, &active)?;
        }
        // A new segment of this life needs no proof of it; a mark that names void records is due all the same.
        if let Some(mark) = &mut writer.mark {
            mark.previous_life = self.identity.life;
            if mark.voids.is_empty() {
                writer.mark = None;
            }
        }
        let mut segment = Segment::new(spare.file.clone(), spare.len);
        segment.head = Some(header);
        self.index.write().segments.insert(sequence, segment);
        if at.is_none() {
            writer.preparing = false;
        }
        let (file, len) = (spare.file, spare.len);
        writer.active =
            Some(ActiveSegment { sequence, file, offset: RECORDS_START, len, named: false, dirty_until: 0 });
        drop(sync);
        Ok(())
    }

    /// Turns a spare into the segment that `header` describes.
    fn name_segment(&self, spare: &Spare, header: &SegmentHeader) -> Result<(), Error> {
        // CRASH(volume.segment.3): the header of a spare may be torn. It is a spare by name, and nobody reads it.
        crash::point("volume.segment.3");
        spare
            .file
            .write_at(0, &[&header.encode()])
            .map_err(|error| self.health.record_error("write a segment header", error))?;
        spare.file.sync_data().map_err(|error| self.health.poison("sync a segment header", error))?;
        // CRASH(volume.segment.4): a whole header under the name of a spare, or of a segment without records.
        crash::point("volume.segment.4");
        let name = segment_name(header.sequence);
        self.disk.rename(&spare.name, &name).map_err(|error| self.health.record_error("rename a new segment", error))
    }

    /// Makes the name of the active segment durable, if it is not already.
    fn sync_segment_name(&self, writer: &mut WriterState) -> Result<(), Error> {
        let Some(active) = writer.active.as_mut().filter(|active| !active.named) else { return Ok(()) };
        // CRASH(volume.segment.5): the name may vanish, but no record is written before it is durable.
        crash::point("volume.segment.5");
        self.disk
            .sync_names()
            .map_err(|error| self.health.record_error("sync the directory entry of a new segment", error))?;
        active.named = true;
        Ok(())
    }

    /// Writes the end record of a segment. It is not synced, because without it recovery only searches the rest of the
    /// segment and finds nothing.
    fn end_segment(&self, writer: &WriterState, active: &ActiveSegment) -> Result<(), Error> {
        if active.offset + SECTOR_BYTES > active.len {
            return Ok(());
        }
        let mut end = Record::new(self.identity.volume, Body::End, 0, Vec::new());
        end.span_bytes = active.len - active.offset;
        end.stamp.sequence = active.sequence;
        end.stamp.offset = active.offset;
        end.stamp.batch = writer.batch;
        // While a mark is due this life may not claim more than recovery proved: torn records are not void yet.
        (end.stamp.life, end.stamp.durable_batch) = match &writer.mark {
            Some(mark) => (mark.previous_life, mark.proven_batch),
            None => (self.identity.life, self.durable_batch()),
        };
        let mut sector = end.encode();
        sector.resize(to_usize(SECTOR_BYTES), 0);
        // CRASH(volume.segment.6): the end record may be missing or torn: then recovery searches on.
        crash::point("volume.segment.6");
        match active
            .file
            .write_at(active.offset, &[&sector])
            .map_err(|error| self.health.record_error("write the end record of a segment", error))
        {
            Err(Error::Full { .. } | Error::Lacking { .. }) => Ok(()),
            other => other,
        }
    }

    /// Takes the writer lock even if the volume is poisoned.
    #[cfg(test)]
    pub(crate) fn inspect_writer(&self) -> MutexGuard<'_, WriterState> {
        self.writer.lock().expect("the writer has not panicked")
    }
}
