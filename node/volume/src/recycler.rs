//! Frees obsolete segments and maintains the pool of spare files.
//!
//! **Invariants.**
//! - The name of a freed segment is durably gone before the tombstones that emptied it may be dropped.
//! - At most [`SPARES_MAX`] spares are kept. The others are returned to the file system.
//! - The newest segment is never freed, so file numbers always increase, regardless of which files are removed.

use std::{io, sync::Arc};

use pacsvault_ports::disk::Disk;

use crate::{
    atomic_file::remove,
    capacity::Capacity,
    checkpoint::checkpoint_name,
    crash,
    error::Error,
    format::{segment_name, spare_name},
    health::Health,
    index::Index,
    segment_log::{SegmentLog, WriterState},
    spare::{Spare, SpareAllocator},
};

/// The number of spares to keep: one for the next segment and one for concurrent compaction.
const SPARES_MAX: usize = 2;

/// Decides when spare files are created and removed, and turns obsolete segments into spares.
pub(crate) struct SegmentRecycler {
    disk: Arc<dyn Disk>,
    health: Arc<Health>,
    index: Arc<Index>,
    capacity: Arc<Capacity>,
    allocator: Arc<SpareAllocator>,
    log: Arc<SegmentLog>,
}

impl SegmentRecycler {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        health: Arc<Health>,
        index: Arc<Index>,
        capacity: Arc<Capacity>,
        allocator: Arc<SpareAllocator>,
        log: Arc<SegmentLog>,
    ) -> Self {
        Self { disk, health, index, capacity, allocator, log }
    }

    /// Measures the free space, rolls back a failed batch, and creates a spare if one is needed. During a resource
    /// shortage it otherwise tests whether a file can be created. Does nothing while a write is in progress.
    pub(crate) fn refresh_free_space(&self) -> Result<(), Error> {
        self.health.check_poison()?;
        // Every write begins with the same look; one that broke off is told by the next write.
        let Some(mut writer) = self.log.try_lock_writer() else { return Ok(()) };
        self.log.measure_free_space(&writer)?;
        self.log.roll_back_failed_batch(&mut writer)?;
        if self.needs_spare(&writer) && !writer.preparing {
            drop(writer);
            return self.prepare_spare();
        }
        if self.health.shortage().is_none() {
            return Ok(());
        }
        let number = writer.next_number;
        writer.next_number += 1;
        drop(writer);
        // An empty one takes no room, and its making ends the shortage.
        let trial = self.allocator.create_spare(number, 0)?;
        self.unlink(vec![trial])
    }

    /// Returns true if [`Self::prepare_spare`] has work to do.
    pub(crate) fn wants_spare(&self) -> bool {
        let Some(writer) = self.log.try_lock_writer() else { return false };
        self.needs_spare(&writer) && !writer.preparing && !self.health.is_poisoned()
    }

    /// Creates a spare ahead of need, without blocking appends.
    pub(crate) fn prepare_spare(&self) -> Result<(), Error> {
        let number = {
            let mut writer = self.log.lock_writer()?;
            if writer.preparing || !self.needs_spare(&writer) {
                return Ok(());
            }
            writer.preparing = true;
            writer.next_number += 1;
            writer.next_number - 1
        };
        let made = self.allocator.create_spare(number, self.capacity.segment_bytes());
        let mut writer = self.log.lock_writer()?;
        // Without room it stays marked as being made, so that nobody asks again before a segment is left or freed.
        writer.preparing = matches!(made, Err(Error::Full { .. }));
        writer.spares.push(made?);
        Ok(())
    }

    /// Turns obsolete segments into spares and removes surplus spares. Returns the number of segments freed.
    pub(crate) fn reclaim(&self) -> Result<u64, Error> {
        let mut writer = self.log.lock_writer()?;
        let mut freed = 0;
        let active = writer.active.as_ref().map_or(u64::MAX, |active| active.sequence);
        loop {
            let Some(sequence) = self.index.read().dead_segment(active) else { break };
            let name = spare_name(sequence);
            // CRASH(volume.reuse.1): still a segment, of records that durable tombstones delete or durable copies supersede.
            crash::point("volume.reuse.1");
            match self.disk.rename(&segment_name(sequence), &name) {
                // An earlier try came as far, and its sync was refused.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                renamed => renamed.map_err(|error| self.health.record_error("free a segment", error))?,
            }
            // CRASH(volume.reuse.2): by one name or the other. The tombstones stay until the new name is durable: only then
            // may the segments that hold them die.
            crash::point("volume.reuse.2");
            self.disk
                .sync_names()
                .map_err(|error| self.health.record_error("sync the directory entry of a freed segment", error))?;
            let segment = self.index.write().take_segment(sequence);
            if let Some(segment) = segment {
                writer.spares.push(Spare { name, file: segment.file, len: segment.len });
            }
            freed += 1;
            // CRASH(volume.reuse.3): the checkpoint may stay or come back. It is of no segment then, and opening removes it.
            crash::point("volume.reuse.3");
            remove(&*self.disk, &checkpoint_name(sequence))
                .map_err(|error| self.health.record_error("remove a segment checkpoint", error))?;
        }
        let surplus = self.take_surplus(&mut writer);
        if freed == 0 && surplus.is_empty() {
            return Ok(0);
        }
        drop(writer);
        self.unlink(surplus)?;
        self.log.measure_free_space(&*self.log.lock_writer()?)?;
        Ok(freed)
    }

    fn needs_spare(&self, writer: &WriterState) -> bool {
        writer.spares.is_empty() || (writer.spares.len() < SPARES_MAX && self.health.shortage().is_some())
    }

    /// Takes the spares that are too small, and those beyond [`SPARES_MAX`], out of the pool.
    fn take_surplus(&self, writer: &mut WriterState) -> Vec<Spare> {
        let mut kept = 0;
        let enough = |spare: &mut Spare| {
            let keep = kept < SPARES_MAX && spare.len >= self.capacity.segment_bytes();
            kept += usize::from(keep);
            !keep
        };
        writer.spares.extract_if(.., enough).collect()
    }

    /// Removes spare files. This does not block appends, because the files are no longer in the pool.
    fn unlink(&self, mut spares: Vec<Spare>) -> Result<(), Error> {
        if spares.is_empty() {
            return Ok(());
        }
        while let Some(spare) = spares.last() {
            // CRASH(volume.unlink.1): the spare may be there or gone; it holds no records by its name.
            crash::point("volume.unlink.1");
            if let Err(error) =
                self.disk.remove(&spare.name).map_err(|error| self.health.record_error("remove a spare segment", error))
            {
                // Their room is given back another time.
                self.log.lock_writer()?.spares.append(&mut spares);
                return Err(error);
            }
            spares.pop();
        }
        // CRASH(volume.unlink.2): removed spares may come back, and are spares again.
        crash::point("volume.unlink.2");
        self.disk.sync_names().map_err(|error| self.health.record_error("sync the removal of spare segments", error))
    }
}
