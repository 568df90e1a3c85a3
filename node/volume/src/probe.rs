//! The file that a volume writes periodically, so that a stall is detected even while it is idle.
//!
//! The file is never read, so a crash can leave it in any state.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use pacsvault_ports::disk::{Disk, DiskFile};

use crate::{atomic_file::remove, health::Health, io_error::IoErrorCause};

const PROBE_NAME: &str = "volume.probe";
/// One sector, so that the probe uses direct I/O as shard writes do.
const PROBE_BYTES: usize = 4096;

/// The probe file of a volume.
pub(crate) struct ProbeFile {
    disk: Arc<dyn Disk>,
    health: Arc<Health>,
    file: OnceLock<Arc<dyn DiskFile>>,
}

impl ProbeFile {
    pub(crate) fn new(disk: Arc<dyn Disk>, health: Arc<Health>) -> Self {
        Self {
            disk,
            health,
            file: OnceLock::new(),
        }
    }

    /// Writes and syncs the file, unless the volume is poisoned. A media error poisons the volume.
    /// A lack of space or of another resource is left for the next shard write to report.
    pub(crate) fn write(&self) {
        if !self.health.is_poisoned()
            && let Err(error) = self.try_write()
            && IoErrorCause::classify(&error) == IoErrorCause::Media
        {
            self.health.poison("write the probe file", error);
        }
    }

    /// Writes and syncs a new file, even if the volume is poisoned. Does not use the handle of the
    /// previous file, which may have been opened before the disk failed.
    pub(crate) fn test_disk(&self) -> io::Result<()> {
        Self::new(self.disk.clone(), self.health.clone()).try_write()
    }

    fn try_write(&self) -> io::Result<()> {
        let file = match self.file.get() {
            Some(file) => file,
            None => {
                remove(&*self.disk, PROBE_NAME)?;
                let created = self.disk.create(PROBE_NAME, PROBE_BYTES as u64)?;
                self.file.get_or_init(|| created)
            }
        };
        file.write_at(0, &[&[0; PROBE_BYTES]])?;
        // A failed data sync is always classified as a media error.
        file.sync_data().map_err(io::Error::other)
    }
}
