//! The checkpoint file of a segment, which lists the changes that the segment's records made to the
//! index.
//!
//! Without checkpoints, recovery reads the header of every record, which costs one read for each
//! large record. Segments are append-only, so a summary of the beginning of a segment stays valid
//! for as long as the segment exists. Recovery therefore loads the checkpoint of each segment and
//! scans only the records after it.
//!
//! # Why each segment has its own checkpoint
//!
//! Later deletions, moves and rewrites are records in later segments, and recovery applies them
//! afterward as usual. Once a checkpoint covers all of a finished segment, it is therefore never
//! stale and never rewritten. A checkpoint of the entire index would be rewritten repeatedly,
//! however little had changed. It would also have to be reconciled with the segments that were
//! freed or written after it was saved. With one checkpoint per segment, a clean shutdown writes
//! nothing, and recovery after `kill -9` takes no longer than after a clean shutdown.
//!
//! # Invariants
//!
//! - A checkpoint is a cache. It is used only if it is intact, belongs to this volume and matches
//!   the segment header, and if its last record is still at the recorded offset. Otherwise the
//!   segment is scanned from the start. These checks suffice because nothing before the newest
//!   record is ever modified, and segment numbers are never reused.
//! - A checkpoint lists, in log order, only records that are durable and final. No checkpoint is
//!   saved while a mark that lists void records is waiting to be written. A mark is the record with
//!   which a new run continues the log, and void records are the earlier records that recovery must
//!   ignore (see `format`).
//! - A segment in which recovery found corruption has no checkpoint. Every recovery scans it and
//!   reports the corruption.
//!
//! # Layout
//!
//! The changes of the newest segment are kept in memory, at a cost of 32 bytes for each record.
//!
//! The file is named `index-<segment sequence number, 16 hex digits>.pvs`. Offsets and sizes are in
//! bytes:
//! ```text
//! offset size field
//!      0    8 magic "PVSINDEX"
//!      8    2 format version
//!     10    6 reserved
//!     16  256 first bytes of the volume's identity file
//!    272  128 first bytes of the segment header
//!    400   32 last record: offset (8), run ID (8), batch (8), newest durable batch (8)
//!    432    4 total size of the marks (M)
//!    436    M marks, each: offset (8), size B (4), the mark as stored in the segment (B)
//!  436+M 32*n changes, each: shard key (21), kind (1), span (2), segment (4), offset (4)
//!  end-4    4 CRC32C of all preceding bytes
//! ```
//!
//! A shard key consists of the write ID (16), the big-endian stripe index (4) and the shard index
//! (1). The span (the total size of the record) and the offset of a change are in units of 512
//! bytes. Kind 1 means that the shard is stored at that location. Kind 2 means that the record at
//! that location is deleted. A change of kind 2 has a span of 0.

use std::io;

use pacsvault_model::{checksum::crc32c, shard::ShardId};
use pacsvault_ports::disk::Disk;

use crate::{
    atomic_file::replace_file,
    format::{Identity, RecordStamp, SegmentHeader, parse_name, to_usize},
    location::{Location, ShardKey},
    segment_metadata::MetadataCopy,
};

const MAGIC: &[u8; 8] = b"PVSINDEX";
const VERSION: u16 = 1;
const IDENTITY_BYTES: usize = 256;
const SEGMENT_HEADER_BYTES: usize = 128;
const CHANGE_BYTES: usize = 32;
const KIND_STORED: u8 = 1;
const KIND_DELETED: u8 = 2;

/// Returns the file name of the checkpoint of segment `sequence`.
pub(crate) fn checkpoint_name(sequence: u64) -> String {
    format!("index-{sequence:016x}.pvs")
}

/// Returns the segment sequence number if `name` is the name of a checkpoint file.
pub(crate) fn parse_checkpoint_name(name: &str) -> Option<u64> {
    parse_name(name, "index-")
}

/// The effect of a record on the index.
pub(crate) enum Change {
    /// The shard is stored at this location.
    Stored(ShardId, Location),
    /// The shard's record at this location is no longer valid.
    Deleted(ShardId, Location),
}

/// A list of changes in log order, encoded as in a checkpoint file.
#[derive(Clone, Default)]
pub(crate) struct Changes(Vec<u8>);

impl Changes {
    pub(crate) fn size_bytes(&self) -> u64 {
        self.0.len() as u64
    }

    pub(crate) fn push(&mut self, change: Change) {
        let (kind, id, location) = match change {
            Change::Stored(id, location) => (KIND_STORED, id, location),
            Change::Deleted(id, location) => (KIND_DELETED, id, location),
        };
        self.0.extend_from_slice(&ShardKey::from(id).0);
        self.0.push(kind);
        self.0.extend_from_slice(&location.encode());
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Change> {
        self.0.as_chunks::<CHANGE_BYTES>().0.iter().map(|bytes| {
            let mut key = [0; 21];
            let mut location = [0; 10];
            key.copy_from_slice(&bytes[..21]);
            location.copy_from_slice(&bytes[22..]);
            let id = ShardKey(key).into();
            let location = Location::decode(location);
            if bytes[21] == KIND_STORED {
                Change::Stored(id, location)
            } else {
                Change::Deleted(id, location)
            }
        })
    }
}

/// A summary of a prefix of a segment.
pub(crate) struct Checkpoint {
    pub(crate) header: SegmentHeader,
    /// The last record that the checkpoint covers.
    pub(crate) last_record: RecordStamp,
    pub(crate) marks: Vec<MetadataCopy>,
    pub(crate) changes: Changes,
}

impl Checkpoint {
    fn encode(&self, identity: &Identity) -> Vec<u8> {
        let mut marks = Vec::new();
        self.marks.iter().for_each(|mark| mark.encode(&mut marks));
        let mut bytes = encode_prefix(identity, &self.header);
        let RecordStamp {
            offset,
            run_id,
            batch,
            durable_batch,
            ..
        } = self.last_record;
        bytes.extend(
            [offset, run_id, batch, durable_batch]
                .into_iter()
                .flat_map(u64::to_le_bytes),
        );
        bytes.extend(
            u32::try_from(marks.len())
                .expect("a segment has few marks")
                .to_le_bytes(),
        );
        bytes.extend(marks);
        bytes.extend_from_slice(&self.changes.0);
        bytes.extend(crc32c(&bytes).to_le_bytes());
        bytes
    }

    fn decode(
        bytes: &[u8],
        identity: &Identity,
        header: SegmentHeader,
    ) -> Result<Self, &'static str> {
        const TRUNCATED: &str = "the file is truncated";
        let (bytes, crc) = bytes.split_last_chunk().ok_or(TRUNCATED)?;
        if u32::from_le_bytes(*crc) != crc32c(bytes) {
            return Err("checksum mismatch");
        }
        let bytes = bytes.strip_prefix(&encode_prefix(identity, &header)[..]);
        let bytes =
            bytes.ok_or("the file belongs to a different format version, volume or segment")?;
        let (stamp_bytes, bytes) = bytes.split_at_checked(32).ok_or(TRUNCATED)?;
        let read_u64 = |position: usize| {
            stamp_bytes[position..]
                .first_chunk()
                .map_or(0, |field| u64::from_le_bytes(*field))
        };
        let last_record = RecordStamp {
            volume: header.volume,
            sequence: header.sequence,
            offset: read_u64(0),
            run_id: read_u64(8),
            batch: read_u64(16),
            durable_batch: read_u64(24),
        };
        let (marks_size, bytes) = bytes.split_first_chunk().ok_or(TRUNCATED)?;
        let (mut rest, changes) = bytes
            .split_at_checked(to_usize(u32::from_le_bytes(*marks_size).into()))
            .ok_or(TRUNCATED)?;
        let mut marks = Vec::new();
        while !rest.is_empty() {
            marks.push(MetadataCopy::decode(&mut rest).ok_or(TRUNCATED)?);
        }
        Ok(Self {
            header,
            last_record,
            marks,
            changes: Changes(changes.to_vec()),
        })
    }

    /// Loads the checkpoint of the segment with the given header, or returns `None` if the file
    /// does not exist. The caller must check that the checkpoint's last record is still in the
    /// segment.
    ///
    /// # Errors
    ///
    /// Returns the reason if the file is larger than `bytes_max`, unreadable or corrupt, or belongs
    /// to another segment.
    pub(crate) fn load(
        disk: &dyn Disk,
        identity: &Identity,
        header: SegmentHeader,
        bytes_max: u64,
    ) -> Result<Option<Self>, &'static str> {
        let file = match disk.open(&checkpoint_name(header.sequence)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|_| "cannot open the file")?,
        };
        let len = file.len().map_err(|_| "cannot get the file size")?;
        if len > bytes_max {
            return Err("the file is too large");
        }
        let mut bytes = vec![0; to_usize(len)];
        file.read_at(0, &mut bytes)
            .map_err(|_| "cannot read the file")?;
        Self::decode(&bytes, identity, header).map(Some)
    }

    /// Durably saves the checkpoint in the volume directory.
    pub(crate) fn save(&self, disk: &dyn Disk, identity: &Identity) -> io::Result<()> {
        replace_file(
            disk,
            &checkpoint_name(self.header.sequence),
            &self.encode(identity),
        )
    }
}

/// Encodes the start of a checkpoint file, which identifies the format version, the volume and the
/// segment.
fn encode_prefix(identity: &Identity, header: &SegmentHeader) -> Vec<u8> {
    let mut bytes = Vec::from(MAGIC);
    bytes.extend(VERSION.to_le_bytes());
    bytes.resize(16, 0);
    bytes.extend_from_slice(&identity.encode()[..IDENTITY_BYTES]);
    bytes.extend_from_slice(&header.encode()[..SEGMENT_HEADER_BYTES]);
    bytes
}
