//! Creates spare files, which later become segments.
//!
//! # Invariants
//!
//! A file receives its spare name only after it has been allocated and synced. The contents of a
//! spare are meaningless, and recovery never reads them.

use std::{io, sync::Arc};

use pacsvault_model::ids::VolumeId;
use pacsvault_ports::disk::{Disk, DiskFile};

use crate::{
    capacity::Capacity, crash, error::Error, format::spare_name, health::Health, index::Index,
    zero_fill::write_zeros,
};

/// An open file that can become a segment.
pub(crate) struct Spare {
    pub(crate) name: String,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) len: u64,
    /// Whether the file may have been a segment, and may therefore contain old records.
    pub(crate) is_reused: bool,
}

/// Creates spare files within the capacity of the volume.
pub(crate) struct SpareAllocator {
    disk: Arc<dyn Disk>,
    volume: VolumeId,
    /// Whether new files are filled with zeros.
    prewrite: bool,
    health: Arc<Health>,
    index: Arc<Index>,
    capacity: Arc<Capacity>,
}

impl SpareAllocator {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        volume: VolumeId,
        prewrite: bool,
        health: Arc<Health>,
        index: Arc<Index>,
        capacity: Arc<Capacity>,
    ) -> Self {
        Self {
            disk,
            volume,
            prewrite,
            health,
            index,
            capacity,
        }
    }

    /// Creates the spare file `number` with a size of `len` bytes.
    pub(crate) fn create_spare(&self, number: u64, len: u64) -> Result<Spare, Error> {
        let name = spare_name(number);
        let temp_name = format!("{name}.tmp");
        let used_bytes = self
            .index
            .read()
            .segments
            .values()
            .map(|segment| segment.len)
            .sum::<u64>();
        if used_bytes + len > self.capacity.total_bytes() {
            return Err(Error::Full {
                volume: self.volume,
                free_bytes: 0,
                reserve_bytes: 0,
            });
        }
        // CRASH(volume.segment.1): a temporary file of any length may remain. Recovery removes it.
        crash::point("volume.segment.1");
        let created = self.allocate_file(&temp_name, len).and_then(|file| {
            // CRASH(volume.segment.2): the file has either the temporary name or the spare name. It
            // contains no records in either case.
            crash::point("volume.segment.2");
            self.disk.rename(&temp_name, &name).map(|()| file)
        });
        let create_error = match created {
            Ok(file) => {
                self.health.clear_shortage();
                return Ok(Spare {
                    name,
                    file,
                    len,
                    is_reused: false,
                });
            }
            Err(error) => self.health.record_error("create a segment", error),
        };
        if let Error::Full { .. } = create_error {
            self.health.clear_shortage();
            tracing::warn!(volume = %self.volume, size_bytes = len, "not enough free space for a new segment");
        }
        if !self.health.is_poisoned() {
            // CRASH(volume.segment.7): the temporary file may remain. Recovery removes it.
            crash::point("volume.segment.7");
            match self.disk.remove(&temp_name) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    drop(self.health.record_error("remove a spare segment", error))
                }
                Ok(()) | Err(_) => {}
            }
        }
        Err(create_error)
    }

    fn allocate_file(&self, temp_name: &str, len: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.disk.create(temp_name, len)?;
        if self.prewrite {
            write_zeros(&*file, 0..len)?;
        }
        file.sync_data()?;
        Ok(file)
    }
}
