//! Saves index checkpoints while the volume is in use: when a segment is finished, and periodically
//! for the newest segment, at intervals of at least 128 MiB of appended records. The `checkpoint`
//! module describes the files.
//!
//! # Invariants
//!
//! A checkpoint is captured under the writer lock, and only if no mark (see `format`) is waiting to
//! be written, so it lists only records that are durable and final. It is written without that
//! lock, so appends continue.

use std::sync::Arc;

use pacsvault_ports::disk::Disk;
use parking_lot::Mutex;

use crate::{
    checkpoint::Checkpoint, error::Error, format::Identity, health::Health, index::Index,
    segment_log::SegmentLog,
};

/// The newest segment gets a checkpoint each time it has grown by this many bytes, or less often if
/// its records are small (see `RESAVE_FACTOR` in `index`). With records of 128 KiB, recovery then
/// has to scan about a thousand records at most.
pub(crate) const UNSAVED_BYTES_MAX: u64 = 128 << 20;

/// Saves the checkpoints that are due.
pub(crate) struct Checkpointer {
    disk: Arc<dyn Disk>,
    identity: Identity,
    health: Arc<Health>,
    index: Arc<Index>,
    log: Arc<SegmentLog>,
    /// Serializes the replacement of checkpoints and state files.
    replace_lock: Arc<Mutex<()>>,
}

impl Checkpointer {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        identity: Identity,
        health: Arc<Health>,
        index: Arc<Index>,
        log: Arc<SegmentLog>,
        replace_lock: Arc<Mutex<()>>,
    ) -> Self {
        Self {
            disk,
            identity,
            health,
            index,
            log,
            replace_lock,
        }
    }

    /// Returns true if a segment needs a checkpoint.
    pub(crate) fn is_due(&self) -> bool {
        self.index
            .read()
            .segment_needing_checkpoint(UNSAVED_BYTES_MAX)
            .is_some()
            && !self.health.is_poisoned()
    }

    /// Saves the missing checkpoints of finished segments, and the checkpoint of the newest segment
    /// if it has grown by at least `unsaved_bytes` and by the multiple of its checkpoint size that
    /// `index` requires. Does nothing if another thread is replacing a file.
    pub(crate) fn save(&self, unsaved_bytes: u64) -> Result<(), Error> {
        let Some(_replace_guard) = self.replace_lock.try_lock() else {
            return Ok(());
        };
        while let Some(checkpoint) = self.next_checkpoint(unsaved_bytes)? {
            match checkpoint.save(&*self.disk, &self.identity) {
                Ok(()) => {}
                Err(error) => match self.health.record_error("save a segment checkpoint", error) {
                    error @ (Error::Full { .. } | Error::ResourceExhausted { .. }) => {
                        tracing::info!(volume = %self.identity.volume, %error, "cannot save a segment checkpoint; continuing without it");
                    }
                    error => return Err(error),
                },
            }
        }
        Ok(())
    }

    fn next_checkpoint(&self, unsaved_bytes: u64) -> Result<Option<Checkpoint>, Error> {
        // While the writer lock is held, every batch has been synced and applied to the index.
        let writer = self.log.lock_writer()?;
        if writer.pending_mark.is_some() {
            return Ok(None);
        }
        let mut table = self.index.write();
        let due_segment = table.segment_needing_checkpoint(unsaved_bytes);
        Ok(due_segment.and_then(|sequence| table.take_checkpoint(sequence)))
    }
}
