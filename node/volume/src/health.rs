//! Tracks whether a volume accepts writes, and decides what an I/O error means for it.
//!
//! # Invariants
//!
//! - A media error or a failed data sync of a segment *poisons* the volume. The contents of the
//!   disk are then unknown, and a retry could falsely report success, so the volume rejects every
//!   write until it is reopened, which recovers it as after a crash.
//! - The deletion of a segment or of the identity file by another process also poisons the volume.
//!   It is then not reopened, because only its open files still allow repair to copy the shards.
//! - A full disk or a resource shortage fails only the current operation. The `io_error` module
//!   explains why this is safe.

use std::{
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use pacsvault_model::{ids::VolumeId, shard::ShardId};
use pacsvault_ports::disk::DiskFile;
use parking_lot::{Mutex, MutexGuard};

use crate::{
    error::Error,
    index::Index,
    io_error::{IoErrorCause, ResourceShortage},
};

/// The failure state of a volume.
pub(crate) struct Health {
    volume: VolumeId,
    identity_file: Arc<dyn DiskFile>,
    has_lost_files: AtomicBool,
    /// The first error that poisoned the volume.
    poison: OnceLock<Arc<str>>,
    /// The resource that the process or the host is known to lack, and the error message that
    /// revealed the shortage.
    shortage: Mutex<Option<(ResourceShortage, String)>>,
}

impl Health {
    pub(crate) fn new(volume: VolumeId, identity_file: Arc<dyn DiskFile>) -> Self {
        Self {
            volume,
            identity_file,
            has_lost_files: AtomicBool::new(false),
            poison: OnceLock::new(),
            shortage: Mutex::default(),
        }
    }

    /// Fails with [`Error::Poisoned`] if the volume is poisoned.
    pub(crate) fn check_poison(&self) -> Result<(), Error> {
        match self.poison.get() {
            None => Ok(()),
            Some(reason) => Err(Error::Poisoned {
                volume: self.volume,
                reason: reason.clone(),
            }),
        }
    }

    /// Poisons the volume and fails unless a restart would find the given segments.
    pub(crate) fn check_linked(&self, index: &Index, sequences: &[u64]) -> Result<(), Error> {
        let file_of = |sequence| Some(index.read().segments.get(sequence)?.file.clone());
        // The volume removes a segment from the index before it deletes the file itself.
        let is_deleted = |sequence| {
            file_of(sequence).is_some_and(|file| file.is_destroyed()) && file_of(sequence).is_some()
        };
        if self.identity_file.is_destroyed() || sequences.iter().any(is_deleted) {
            self.has_lost_files.store(true, Ordering::Relaxed);
            return Err(self.poison_in_memory(
                "its files were deleted or truncated; keep the node running until repair has finished",
            ));
        }
        Ok(())
    }

    /// Like [`Health::check_linked`], for the segment that contains a shard.
    pub(crate) fn check_shard_linked(&self, index: &Index, id: ShardId) -> Result<(), Error> {
        let sequence = index.read().find(id).map(|location| location.sequence());
        self.check_linked(index, sequence.as_slice())
    }

    pub(crate) fn has_lost_files(&self) -> bool {
        self.has_lost_files.load(Ordering::Relaxed)
    }

    pub(crate) fn is_poisoned(&self) -> bool {
        self.poison.get().is_some()
    }

    pub(crate) fn poison_reason(&self) -> Option<&str> {
        self.poison.get().map(|reason| &**reason)
    }

    /// Records the failure of a step, and returns the error for the caller. Only a media error
    /// poisons the volume. If the data sync of a segment fails, call `poison` instead.
    pub(crate) fn record_error(&self, step: &'static str, error: io::Error) -> Error {
        match IoErrorCause::classify(&error) {
            IoErrorCause::Media => self.poison(step, error),
            IoErrorCause::DiskFull => Error::Full {
                volume: self.volume,
                free_bytes: 0,
                reserve_bytes: 0,
            },
            IoErrorCause::Shortage(shortage) => {
                pacsvault_model::sometimes!(
                    "recovery: volume stayed in service after resource exhaustion"
                );
                let message = format!("cannot {step}: {error}");
                if self.lock_shortage().replace((shortage, message)).is_none() {
                    tracing::warn!(volume = %self.volume, operation = step, %error, "volume write failed because of a system limit or file permissions");
                }
                Error::ResourceExhausted {
                    step,
                    volume: self.volume,
                    shortage,
                    source: Arc::new(error),
                }
            }
        }
    }

    /// Poisons the volume after an I/O error.
    pub(crate) fn poison(&self, step: &'static str, source: io::Error) -> Error {
        let source = Arc::new(source);
        tracing::error!(volume = %self.volume, operation = step, error = %source, "volume rejects writes after an I/O error, until it has been reopened");
        pacsvault_model::sometimes!("recovery: volume poisoned by a failed write or sync");
        self.poison
            .get_or_init(|| format!("cannot {step}: {source}").into());
        Error::Write {
            step,
            volume: self.volume,
            source,
        }
    }

    /// Poisons the volume for a reason other than an I/O error.
    pub(crate) fn poison_in_memory(&self, reason: &str) -> Error {
        let reason = self.poison.get_or_init(|| reason.into()).clone();
        Error::Poisoned {
            volume: self.volume,
            reason,
        }
    }

    /// Returns the current resource shortage and the error message that revealed it.
    pub(crate) fn shortage(&self) -> Option<(ResourceShortage, String)> {
        self.lock_shortage().clone()
    }

    /// Records that the shortage has ended, because an attempt to create a file either succeeded or
    /// failed only for lack of disk space.
    pub(crate) fn clear_shortage(&self) {
        if self.lock_shortage().take().is_some() {
            tracing::info!(volume = %self.volume, "volume writes succeed again");
        }
    }

    fn lock_shortage(&self) -> MutexGuard<'_, Option<(ResourceShortage, String)>> {
        self.shortage.lock()
    }
}
