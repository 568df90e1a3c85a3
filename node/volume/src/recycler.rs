//! Frees obsolete segments and maintains the pool of spare files.
//!
//! # Invariants
//!
//! - A segment is freed by renaming its file to a spare. The tombstones for its records are kept
//!   until that rename is durable.
//! - At most [`SPARES_MAX`] spares are kept. The others are returned to the file system.
//! - The newest segment is never freed, so file numbers always increase, regardless of which files
//!   are removed.
//! - Trimming never affects a sector that contains a record of the log.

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
/// A volume is trimmed only if it has fewer segments than this, and its file system has space for
/// this many more. On a larger volume, the preallocated space is negligible. On a fuller file
/// system, it protects compaction from the other users of the disk.
const TRIM_SEGMENTS: u64 = 16;
/// The part of the active segment that trimming leaves allocated, so that tombstones can be written
/// even if the file system fills up.
const TRIM_KEPT_BYTES: u64 = 64 << 10;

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
        Self {
            disk,
            health,
            index,
            capacity,
            allocator,
            log,
        }
    }

    /// Measures the free space, rolls back a failed batch, and creates a spare if one is needed.
    /// If no spare is needed but a resource shortage is recorded, tests whether a file can be
    /// created again. Does nothing while a write is in progress.
    pub(crate) fn refresh_free_space(&self) -> Result<(), Error> {
        self.health.check_poison()?;
        // Skip the refresh if the lock is unavailable. A write in progress measures the free space
        // itself, and if a writer has panicked, the next write reports the panic.
        let Some(mut writer) = self.log.try_lock_writer() else {
            return Ok(());
        };
        self.log.measure_free_space(&writer)?;
        self.log.roll_back_failed_batch(&mut writer)?;
        if self.needs_spare(&writer) && !writer.is_preparing_spare {
            drop(writer);
            return self.prepare_spare();
        }
        if self.health.shortage().is_none() {
            return Ok(());
        }
        let number = writer.next_file_number;
        writer.next_file_number += 1;
        drop(writer);
        // An empty file needs no space, and the allocator clears the shortage if it can create the
        // file.
        let probe = self.allocator.create_spare(number, 0)?;
        self.remove_spares(vec![probe])
    }

    /// Returns true if [`Self::prepare_spare`] has work to do.
    pub(crate) fn wants_spare(&self) -> bool {
        let Some(writer) = self.log.try_lock_writer() else {
            return false;
        };
        self.needs_spare(&writer) && !writer.is_preparing_spare && !self.health.is_poisoned()
    }

    /// Creates a spare ahead of need, without blocking appends.
    pub(crate) fn prepare_spare(&self) -> Result<(), Error> {
        let number = {
            let mut writer = self.log.lock_writer()?;
            if writer.is_preparing_spare || !self.needs_spare(&writer) {
                return Ok(());
            }
            writer.is_preparing_spare = true;
            writer.next_file_number += 1;
            writer.next_file_number - 1
        };
        let created = self
            .allocator
            .create_spare(number, self.capacity.segment_bytes());
        let mut writer = self.log.lock_writer()?;
        // If the disk is full, `is_preparing_spare` stays set, so that no further attempt is made
        // until the log has created a segment itself.
        writer.is_preparing_spare = matches!(created, Err(Error::Full { .. }));
        writer.spares.push(created?);
        Ok(())
    }

    /// Turns obsolete segments into spares and removes surplus spares. Returns the number of
    /// segments freed.
    pub(crate) fn reclaim(&self) -> Result<u64, Error> {
        let mut writer = self.log.lock_writer()?;
        let mut freed = 0;
        let active_sequence = writer
            .active
            .as_ref()
            .map_or(u64::MAX, |active| active.sequence);
        loop {
            let Some(sequence) = self.index.read().obsolete_segment(active_sequence) else {
                break;
            };
            let name = spare_name(sequence);
            // CRASH(volume.reuse.1): the file is still a segment. Each of its records is deleted by
            // a durable tombstone or superseded by a durable copy.
            crash::point("volume.reuse.1");
            match self.disk.rename(&segment_name(sequence), &name) {
                // An earlier attempt renamed the file but failed to sync the directory.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                renamed => {
                    renamed.map_err(|error| self.health.record_error("free a segment", error))?
                }
            }
            // CRASH(volume.reuse.2): the file has either name. The tombstones for its records are
            // kept until the new name is durable, because only then can the segments that contain
            // them be freed.
            crash::point("volume.reuse.2");
            self.disk.sync_dir().map_err(|error| {
                self.health
                    .record_error("sync the directory entry of a freed segment", error)
            })?;
            let segment = self.index.write().take_segment(sequence);
            if let Some(segment) = segment {
                writer.spares.push(Spare {
                    name,
                    file: segment.file,
                    len: segment.len,
                    is_reused: true,
                });
            }
            freed += 1;
            // CRASH(volume.reuse.3): the checkpoint may remain or reappear. It then has no segment,
            // and recovery removes it.
            crash::point("volume.reuse.3");
            remove(&*self.disk, &checkpoint_name(sequence)).map_err(|error| {
                self.health
                    .record_error("remove a segment checkpoint", error)
            })?;
        }
        let surplus = self.take_surplus(&mut writer);
        if freed == 0 && surplus.is_empty() {
            return Ok(0);
        }
        drop(writer);
        self.remove_spares(surplus)?;
        self.log.measure_free_space(&*self.log.lock_writer()?)?;
        Ok(freed)
    }

    /// Removes the spares that may contain old records. New ones are created when they are needed.
    pub(crate) fn remove_reused_spares(&self) -> Result<(), Error> {
        let mut writer = self.log.lock_writer()?;
        let reused = writer
            .spares
            .extract_if(.., |spare| spare.is_reused)
            .collect();
        drop(writer);
        self.remove_spares(reused)
    }

    /// Returns the blocks of the spares and of the unused end of the active segment to the file
    /// system, if they are a large part of the volume's files. The files stay open and keep their
    /// length.
    pub(crate) fn trim(&self) -> Result<(), Error> {
        let writer = self.log.lock_clean_writer()?;
        let trim_error = |error| self.health.record_error("trim the unused space", error);
        let space = self.disk.space().map_err(trim_error)?;
        let segment_count = self.index.read().segments.len() as u64;
        if segment_count >= TRIM_SEGMENTS
            || space.free_bytes < TRIM_SEGMENTS * self.capacity.segment_bytes()
            || writer.pending_mark.is_some()
        {
            return Ok(());
        }
        let active = writer
            .active
            .iter()
            .map(|active| (&active.file, active.offset + TRIM_KEPT_BYTES, active.len));
        let spares = writer
            .spares
            .iter()
            .map(|spare| (&spare.file, 0, spare.len));
        for (file, start, end) in active.chain(spares).filter(|(_, start, end)| start < end) {
            // CRASH(volume.trim.1): any part of the range may be zeroed. It follows the last record
            // of the log, or belongs to a spare. A segment joins the spares only after its new name
            // is durable, and recovery never reads a spare. No sync is needed.
            crash::point("volume.trim.1");
            file.punch_hole(start, end - start).map_err(trim_error)?;
        }
        Ok(())
    }

    fn needs_spare(&self, writer: &WriterState) -> bool {
        writer.spares.is_empty()
            || (writer.spares.len() < SPARES_MAX && self.health.shortage().is_some())
    }

    /// Takes the spares that are too small, and those beyond [`SPARES_MAX`], out of the pool.
    fn take_surplus(&self, writer: &mut WriterState) -> Vec<Spare> {
        let mut kept = 0;
        let is_surplus = |spare: &mut Spare| {
            let keep = kept < SPARES_MAX && spare.len >= self.capacity.segment_bytes();
            kept += usize::from(keep);
            !keep
        };
        writer.spares.extract_if(.., is_surplus).collect()
    }

    /// Removes spare files. This does not block appends, because the files are no longer in the
    /// pool.
    fn remove_spares(&self, mut spares: Vec<Spare>) -> Result<(), Error> {
        if spares.is_empty() {
            return Ok(());
        }
        while let Some(spare) = spares.last() {
            // CRASH(volume.unlink.1): the spare may or may not exist. Recovery never reads records
            // from a spare.
            crash::point("volume.unlink.1");
            if let Err(error) = self
                .disk
                .remove(&spare.name)
                .map_err(|error| self.health.record_error("remove a spare segment", error))
            {
                // Return the spares to the pool, so that a later call removes them.
                self.log.lock_writer()?.spares.append(&mut spares);
                return Err(error);
            }
            spares.pop();
        }
        // CRASH(volume.unlink.2): removed spares may reappear, and are then used as spares again.
        crash::point("volume.unlink.2");
        self.disk.sync_dir().map_err(|error| {
            self.health
                .record_error("sync the removal of spare segments", error)
        })
    }
}
