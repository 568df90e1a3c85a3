//! Corrupts bytes in the segment files of a volume.
//!
//! # Invariants
//!
//! The volume's identity files are never corrupted, because the volume could not be opened without
//! them.

use pacsvault_model::limits::CHUNK_BYTES;
use pacsvault_ports::disk::Disk as _;
use pacsvault_simdisk::SimDisk;
use pacsvault_volume::format::{HEADER_BYTES_MAX, RECORDS_START, Record, RecordBody, SECTOR_BYTES};

use crate::{cluster::corruption::RecoveryMetadata, rng::SimRng, scenario::Fault};

/// The size of a segment header.
const HEADER_BYTES: u64 = 128;
/// The number of attempts to find an offset that has been written. Most of a segment is usually
/// unwritten.
const OFFSET_ATTEMPTS: usize = 8;
/// The size of the segment prefix that usually contains the written data.
pub(super) const WRITTEN_BYTES: u64 = 32 << 10;
/// `corrupt_segments` flips one bit at this interval within the first `CORRUPTED_PREFIX_BYTES` of
/// each segment.
const CORRUPTION_STRIDE_BYTES: usize = 700;
const CORRUPTED_PREFIX_BYTES: u64 = 64 << 10;

/// Flips bits at regular intervals in the written part of the first `CORRUPTED_PREFIX_BYTES` of
/// every segment, starting at offset `from`. Calls `before_flip` with each file name and offset.
/// Returns whether any bit was flipped.
pub(crate) fn corrupt_segments(
    disk: &SimDisk,
    from: u64,
    mut before_flip: impl FnMut(&str, u64),
) -> bool {
    let mut corrupted = false;
    for name in disk
        .list_files()
        .unwrap_or_default()
        .iter()
        .filter(|name| name.starts_with("seg-"))
    {
        let len = disk
            .open(name)
            .and_then(|file| file.len())
            .unwrap_or(0)
            .min(CORRUPTED_PREFIX_BYTES);
        for offset in (from..len)
            .step_by(CORRUPTION_STRIDE_BYTES)
            .filter(|offset| disk.is_written_at(name, *offset))
        {
            before_flip(name, offset);
            corrupted |= disk.flip_bit(name, offset, 3);
        }
    }
    corrupted
}

/// Flips a bit in the given chunk of every shard that has such a chunk.
pub(crate) fn corrupt_chunk(disk: &SimDisk, chunk: usize) -> std::io::Result<()> {
    for name in disk
        .list_files()?
        .iter()
        .filter(|name| name.starts_with("seg-"))
    {
        let file = disk.open(name)?;
        let mut header = [0; HEADER_BYTES_MAX];
        let mut offset = RECORDS_START;
        while file.read_at(offset, &mut header).is_ok()
            && let Ok(record) = Record::decode(&header)
        {
            if matches!(record.body, RecordBody::Shard(_)) && chunk < record.chunk_crcs.len() {
                disk.flip_bit(
                    name,
                    offset + (record.header_bytes + chunk * CHUNK_BYTES) as u64,
                    0,
                );
            }
            offset += record.span_bytes;
        }
    }
    Ok(())
}

/// Returns the recovery metadata that a fault of `kind` at `offset` would damage, if any.
pub(super) fn metadata_at(
    disk: &SimDisk,
    name: &str,
    offset: u64,
    kind: Fault,
) -> Option<RecoveryMetadata> {
    let sector = offset / SECTOR_BYTES;
    if offset < RECORDS_START {
        // A bit flip damages the header only if it falls within the header. The other faults affect
        // the entire sector.
        let hits_header = kind != Fault::BitRot || offset % SECTOR_BYTES < HEADER_BYTES;
        return hits_header.then(|| RecoveryMetadata::SegmentHeader(name.to_owned(), sector));
    }
    let mut bytes = vec![0; usize::try_from(SECTOR_BYTES).ok()?];
    disk.open(name)
        .ok()?
        .read_at(sector * SECTOR_BYTES, &mut bytes)
        .ok()?;
    matches!(Record::decode(&bytes).ok()?.body, RecordBody::Mark { .. })
        .then_some(RecoveryMetadata::Mark)
}

/// Calls `inject` for up to `max_count` random segment offsets, preferring offsets that have been
/// written. Returns whether any call succeeded.
pub(super) fn corrupt_random_sectors(
    disk: &SimDisk,
    rng: &mut SimRng,
    max_count: u64,
    mut inject: impl FnMut(&mut SimRng, &str, u64) -> bool,
) -> bool {
    let segments = disk.list_files().unwrap_or_default();
    let segments: Vec<String> = segments
        .into_iter()
        .filter(|name| !name.starts_with("volume."))
        .collect();
    if segments.is_empty() {
        return false;
    }
    let mut corrupted = false;
    for _ in 0..rng.range(1, max_count) {
        let name = rng.pick(&segments);
        let len = disk.open(name).and_then(|file| file.len()).unwrap_or(0);
        let mut draw_offset = || {
            if rng.chance(700) {
                rng.below(len.min(WRITTEN_BYTES))
            } else {
                rng.below(len)
            }
        };
        let first_offset = draw_offset();
        let is_written = |offset: &u64| disk.is_written_at(name, *offset);
        let offset = std::iter::once(first_offset)
            .chain((1..OFFSET_ATTEMPTS).map(|_| draw_offset()))
            .find(is_written)
            .unwrap_or(first_offset);
        corrupted |= inject(rng, name, offset);
    }
    corrupted
}
