//! Verifies segment headers and marks while the volume is in use, and rewrites corrupt copies.
//!
//! Recovery accepts the records of a segment because the segment header, or a later mark, names the
//! run that wrote them (`format` defines marks and runs). Headers and marks are stored twice, but
//! normal operation never reads them. One copy could become corrupt, and the other a year later.
//! The next recovery would then find none of the records that follow, even though all of them are
//! intact and were verified the day before. Scrubbing therefore checks headers and marks as well as
//! shards.
//!
//! # Invariants
//!
//! - A repair writes the contents that this run originally wrote, or that recovery read. It never
//!   updates a field to its current value.
//! - A copy is modified only after the previous repair has been synced, so a crash can tear at most
//!   one copy.
//! - A repair holds the writer lock, so the file cannot be reused for another segment until the
//!   sync has returned.

use std::sync::Arc;

use pacsvault_model::ids::VolumeId;
use pacsvault_ports::disk::DiskFile;

use crate::{
    crash,
    error::Error,
    format::{SECTOR_BYTES, to_usize},
    health::Health,
    index::Index,
    segment_log::SegmentLog,
    segment_metadata::{MetadataCopy, MetadataKind},
};

/// Repairs the headers and marks of a volume's segments.
pub(crate) struct MetadataRepairer {
    volume: VolumeId,
    health: Arc<Health>,
    index: Arc<Index>,
    log: Arc<SegmentLog>,
}

impl MetadataRepairer {
    pub(crate) fn new(
        volume: VolumeId,
        health: Arc<Health>,
        index: Arc<Index>,
        log: Arc<SegmentLog>,
    ) -> Self {
        Self {
            volume,
            health,
            index,
            log,
        }
    }

    /// Checks every segment and returns the number of copies that were rewritten.
    pub(crate) fn repair_all(&self) -> Result<u64, Error> {
        self.health.check_poison()?;
        let sequences: Vec<u64> = self.index.read().segments.keys().copied().collect();
        let mut repaired = 0;
        for sequence in sequences {
            let is_corrupt = self
                .expected_copies(sequence)
                .is_some_and(|(file, copies)| copies.iter().any(|copy| !copy.is_intact(&*file)));
            if is_corrupt {
                repaired += self.repair_segment(sequence)?;
            }
        }
        Ok(repaired)
    }

    /// Returns the file of a segment and the expected contents of its headers and marks.
    fn expected_copies(&self, sequence: u64) -> Option<(Arc<dyn DiskFile>, Vec<MetadataCopy>)> {
        let table = self.index.read();
        let segment = table.segments.get(&sequence)?;
        let header = segment.header.map(|header| header.encode());
        let header_sectors = header
            .iter()
            .flat_map(|encoded| encoded.chunks(to_usize(SECTOR_BYTES)).zip(0_u64..));
        let header_copies = header_sectors.map(|(sector, copy_index)| MetadataCopy {
            offset: copy_index * SECTOR_BYTES,
            bytes: sector.into(),
            kind: MetadataKind::Header,
        });
        Some((
            segment.file.clone(),
            header_copies.chain(segment.marks.iter().cloned()).collect(),
        ))
    }

    fn repair_segment(&self, sequence: u64) -> Result<u64, Error> {
        // The writer lock prevents the segment from being freed. The kernel reports a write error
        // to only one sync, so the sync lock is held to keep the sync of a batch from receiving the
        // error of this write.
        let writer = self.log.lock_writer()?;
        let sync_guard = self.log.lock_sync()?;
        let Some((file, copies)) = self.expected_copies(sequence) else {
            return Ok(0);
        };
        let mut repaired = 0;
        for copy in copies.iter().filter(|copy| !copy.is_intact(&*file)) {
            // CRASH(volume.repair.1): this copy may be torn, but it was already corrupt. The other
            // copy is unchanged.
            crash::point("volume.repair.1");
            let written = file.write_at(copy.offset, &[&copy.bytes]);
            written.map_err(|error| self.health.record_error("rewrite segment metadata", error))?;
            file.sync_data()
                .map_err(|error| self.health.poison("sync segment metadata", error))?;
            if copy.kind == MetadataKind::Header {
                pacsvault_model::sometimes!("recovery: segment header rewritten");
            } else {
                pacsvault_model::sometimes!("recovery: segment mark rewritten");
            }
            let volume = self.volume;
            tracing::warn!(%volume, segment = sequence, kind = ?copy.kind, offset = copy.offset, "repaired corrupt segment metadata");
            repaired += 1;
        }
        drop((sync_guard, writer));
        Ok(repaired)
    }
}
