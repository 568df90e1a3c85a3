//! Verifies segment headers and marks while the volume is in use, and rewrites corrupt copies.
//!
//! Recovery accepts the records of a segment because the segment header, or a later mark, names the run that wrote
//! them. Headers and marks are stored twice, but normal operation never reads them. One copy could become corrupt, and
//! the other a year later. The next recovery would then find none of the records that follow, even though all of them
//! are intact and were verified the day before. Scrubbing therefore checks headers and marks as well as shards.
//!
//! **Invariants.**
//! - A repair writes the original contents, or the contents that recovery read. It never writes newer information.
//! - A copy is modified only after the previous repair has been synced, so at most one copy is in flux at a time.
//! - A repair holds the writer lock, so the file cannot be reused for another segment until the sync has returned.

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
    pub(crate) fn new(volume: VolumeId, health: Arc<Health>, index: Arc<Index>, log: Arc<SegmentLog>) -> Self {
        Self { volume, health, index, log }
    }

    /// Checks every segment and returns the number of copies that were rewritten.
    pub(crate) fn repair_all(&self) -> Result<u64, Error> {
        self.health.check_poison()?;
        let sequences: Vec<u64> = self.index.read().segments.keys().copied().collect();
        let mut repaired = 0;
        for sequence in sequences {
            let is_corrupt = self
                .expected_copies(sequence)
                .is_some_and(|(file, copies)| copies.iter().any(|one| !one.is_intact(&*file)));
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
        let head = segment.head.map(|head| head.encode());
        let copies = head.iter().flat_map(|both| both.chunks(to_usize(SECTOR_BYTES)).zip(0_u64..));
        let heads = copies.map(|(one, copy)| MetadataCopy {
            offset: copy * SECTOR_BYTES,
            bytes: one.into(),
            kind: MetadataKind::Header,
        });
        Some((segment.file.clone(), heads.chain(segment.marks.iter().cloned()).collect()))
    }

    fn repair_segment(&self, sequence: u64) -> Result<u64, Error> {
        // Nobody frees the segment meanwhile, and no sync of a batch takes the answer that is ours.
        let writer = self.log.lock_writer()?;
        let sync = self.log.lock_sync()?;
        let Some((file, copies)) = self.expected_copies(sequence) else { return Ok(0) };
        let mut repaired = 0;
        for copy in copies.iter().filter(|copy| !copy.is_intact(&*file)) {
            // CRASH(volume.mend.1): this copy may be torn, as it was before; the other is what it was.
            crash::point("volume.mend.1");
            let written = file.write_at(copy.offset, &[&copy.bytes]);
            written.map_err(|error| self.health.record_error("rewrite segment metadata", error))?;
            file.sync_data().map_err(|error| self.health.poison("sync segment metadata", error))?;
            if copy.kind == MetadataKind::Header {
                pacsvault_model::sometimes!("recovery: head of a segment written anew");
            } else {
                pacsvault_model::sometimes!("recovery: mark in a segment written anew");
            }
            let volume = self.volume;
            tracing::warn!(%volume, segment = sequence, kind = ?copy.kind, offset = copy.offset, "repaired corrupt segment metadata");
            repaired += 1;
        }
        drop((sync, writer));
        Ok(repaired)
    }
}
