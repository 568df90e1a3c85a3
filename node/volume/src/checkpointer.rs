//! Saves index checkpoints while the volume is in use: when a segment is finished, and after every 128 MiB that is
//! appended to the newest segment. The `checkpoint` module describes the files.
//!
//! **Invariant.** A checkpoint is captured under the writer lock, and only if no mark is pending, so it lists only
//! records that are durable and final. It is written without that lock, so appends continue.

use std::sync::{Arc, Mutex};

use pacsvault_ports::disk::Disk;

use crate::{
    checkpoint::Checkpoint, error::Error, format::Identity, health::Health, index::Index, segment_log::SegmentLog,
};

/// The newest segment gets a checkpoint after this many bytes, so recovery scans about a thousand records of 128 KiB.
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
        Self { disk, identity, health, index, log, replace_lock }
    }

    /// Returns true if a segment needs a checkpoint.
    pub(crate) fn is_due(&self) -> bool {
        self.index.read().lacks_checkpoint(UNSAVED_BYTES_MAX).is_some() && !self.health.is_poisoned()
    }

    /// Saves the missing checkpoints of finished segments, and the checkpoint of the newest segment if it has grown by
    /// `unsaved_bytes`. Does nothing if another thread is replacing a file.
    pub(crate) fn save(&self, unsaved_bytes: u64) -> Result<(), Error> {
        let Ok(_one_at_a_time) = self.replace_lock.try_lock() else { return Ok(()) };
        while let Some(checkpoint) = self.next_checkpoint(unsaved_bytes)? {
            match checkpoint.save(&*self.disk, &self.identity) {
                Ok(()) => {}
                Err(error) => match self.health.record_error("save a segment checkpoint", error) {
                    error @ (Error::Full { .. } | Error::Lacking { .. }) => {
                        tracing::info!(volume = %self.identity.volume, %error, "cannot save a segment checkpoint; continuing without it");
                    }
                    error => return Err(error),
                },
            }
        }
        Ok(())
    }

    fn next_checkpoint(&self, unsaved_bytes: u64) -> Result<Option<Checkpoint>, Error> {
        // Who has the writer's lock finds all batches synced, and all that they did in the table.
        let writer = self.log.lock_writer()?;
        if writer.mark.is_some() {
            return Ok(None);
        }
        let mut table = self.index.write();
        let lacking = table.lacks_checkpoint(unsaved_bytes);
        Ok(lacking.and_then(|sequence| table.checkpoint(sequence)))
    }
}
