//! The checkpoint file of a segment, which lists the changes that the segment's records made to the index.
//!
//! Without checkpoints, recovery reads the header of every record, which costs one read for each large record. Segments
//! are append-only, so a summary of the beginning of a segment stays valid for as long as the segment exists. Recovery
//! therefore loads the checkpoint of each segment and scans only the records after it.
//!
//! **Why each segment has its own checkpoint.** Later deletions, moves and rewrites are records in later segments, and
//! recovery applies them afterward as usual. The checkpoint of a finished segment is therefore never stale and never
//! rewritten. A checkpoint of the entire index would be rewritten repeatedly, however little had changed, and would
//! have to be reconciled with segments that were freed or written since, even by a release that does not know about
//! checkpoints. With this design a clean shutdown writes nothing, and `kill -9` costs no more than a clean shutdown.
//!
//! **Invariants.**
//! - A checkpoint is a cache. It is used only if it is intact, belongs to this volume, matches the segment header, and
//!   its last record is still at the recorded offset. Otherwise the segment is scanned from the start. No release
//!   modifies anything before the newest record, and segment numbers are never reused.
//! - A checkpoint lists, in log order, only records that are durable and final. None is saved while a mark that names
//!   void records is pending.
//! - A segment in which recovery found corruption has no checkpoint. Every recovery scans it and reports the corruption.
//!
//! The changes of the newest segment are kept in memory, at a cost of 32 bytes for each record.
//!
//! `index-<sequence of the segment, 16 hex digits>.pvs`:
//! ```text
//!   0  8 magic "PVSINDEX"    8 2 version   10 6 reserved
//!  16 256 the identity of the volume, as its file begins     272 128 the head of the segment, as the segment begins
//! 400 32 the last record: offset 8, life 8, batch 8, newest batch known durable 8      432 4 bytes of the marks that follow (M)
//! 436  M marks: 8 offset, 4 bytes (B), B the mark as it lies in the segment
//!      changes of 32 bytes: shard 21 (instance 16, stripe 4, shard 1, big endian), kind 1, span 2, segment 4, offset 4, both in
//!      units of 512; kinds: 1 the shard lies here; 2 its record here counts no more (span 0)
//!      4 CRC32C of all before
//! ```

use std::io;

use pacsvault_model::{checksum::crc32c, shard::ShardId};
use pacsvault_ports::disk::Disk;

use crate::{
    atomic_file::replace_file,
    format::{Identity, SegmentHeader, Stamp, parse_name, to_usize},
    location::{Key, Location},
    segment_metadata::MetadataCopy,
};

const MAGIC: &[u8; 8] = b"PVSINDEX";
const VERSION: u16 = 1;
const IDENTITY_BYTES: usize = 256;
const HEAD_BYTES: usize = 128;
const CHANGE_BYTES: usize = 32;
const STORED: u8 = 1;
const DELETED: u8 = 2;

/// File name of the checkpoint of segment `sequence`.
pub(crate) fn checkpoint_name(sequence: u64) -> String {
    format!("index-{sequence:016x}.pvs")
}

/// The segment that a file of this name is the checkpoint of.
pub(crate) fn checkpoint_of(name: &str) -> Option<u64> {
    parse_name(name, "index-")
}

/// What a record did to the index.
pub(crate) enum Change {
    /// The shard lies here.
    Stored(ShardId, Location),
    /// The record of the shard here counts no more.
    Deleted(ShardId, Location),
}

/// Changes in the order of their records, as a checkpoint has them.
#[derive(Clone, Default)]
pub(crate) struct Changes(Vec<u8>);

impl Changes {
    pub(crate) fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    pub(crate) fn push(&mut self, change: Change) {
        let (kind, id, location) = match change {
            Change::Stored(id, location) => (STORED, id, location),
            Change::Deleted(id, location) => (DELETED, id, location),
        };
        self.0.extend_from_slice(&Key::from(id).0);
        self.0.push(kind);
        self.0.extend_from_slice(&location.encode());
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Change> {
        self.0.chunks_exact(CHANGE_BYTES).map(|bytes| {
            let (mut key, mut location) = ([0; 21], [0; 10]);
            key.copy_from_slice(&bytes[..21]);
            location.copy_from_slice(&bytes[22..]);
            let (id, location) = (Key(key).into(), Location::decode(location));
            if bytes[21] == STORED { Change::Stored(id, location) } else { Change::Deleted(id, location) }
        })
    }
}

/// The beginning of a segment, in short.
pub(crate) struct Checkpoint {
    pub(crate) head: SegmentHeader,
    /// The last record in it.
    pub(crate) last: Stamp,
    pub(crate) marks: Vec<MetadataCopy>,
    pub(crate) changes: Changes,
}

impl Checkpoint {
    fn encode(&self, identity: &Identity) -> Vec<u8> {
        let mut marks = Vec::new();
        self.marks.iter().for_each(|mark| mark.encode(&mut marks));
        let mut bytes = beginning(identity, &self.head);
        let Stamp { offset, life, batch, durable_batch, .. } = self.last;
        bytes.extend([offset, life, batch, durable_batch].into_iter().flat_map(u64::to_le_bytes));
        bytes.extend(u32::try_from(marks.len()).expect("a segment has few marks").to_le_bytes());
        bytes.extend(marks);
        bytes.extend_from_slice(&self.changes.0);
        bytes.extend(crc32c(&bytes).to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8], identity: &Identity, head: SegmentHeader) -> Result<Self, &'static str> {
        const SHORT: &str = "the file is truncated";
        let (bytes, crc) = bytes.split_last_chunk().ok_or(SHORT)?;
        if u32::from_le_bytes(*crc) != crc32c(bytes) {
            return Err("checksum mismatch");
        }
        let bytes = bytes.strip_prefix(&beginning(identity, &head)[..]);
        let bytes = bytes.ok_or("the file belongs to a different format version, volume or segment")?;
        let (last, bytes) = bytes.split_at_checked(32).ok_or(SHORT)?;
        let number = |at: usize| last[at..].first_chunk().map_or(0, |number| u64::from_le_bytes(*number));
        let SegmentHeader { volume, sequence, .. } = head;
        let (offset, life, batch, durable_batch) = (number(0), number(8), number(16), number(24));
        let last = Stamp { volume, sequence, offset, life, batch, durable_batch };
        let (marks_bytes, bytes) = bytes.split_first_chunk().ok_or(SHORT)?;
        let (mut rest, changes) =
            bytes.split_at_checked(to_usize(u32::from_le_bytes(*marks_bytes).into())).ok_or(SHORT)?;
        let mut marks = Vec::new();
        while !rest.is_empty() {
            marks.push(MetadataCopy::decode(&mut rest).ok_or(SHORT)?);
        }
        Ok(Self { head, last, marks, changes: Changes(changes.to_vec()) })
    }

    /// The checkpoint of the segment that begins with `head`, if there is one of at most `bytes_max` bytes. Whether its last record
    /// is there is for the caller to find out.
    /// # Errors
    /// Why it cannot be believed.
    pub(crate) fn load(
        disk: &dyn Disk,
        identity: &Identity,
        head: SegmentHeader,
        bytes_max: u64,
    ) -> Result<Option<Self>, &'static str> {
        let file = match disk.open(&checkpoint_name(head.sequence)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(|_| "cannot open the file")?,
        };
        let len = file.len().map_err(|_| "cannot get the file size")?;
        if len > bytes_max {
            return Err("the file is too large");
        }
        let mut bytes = vec![0; to_usize(len)];
        file.read_at(0, &mut bytes).map_err(|_| "cannot read the file")?;
        Self::decode(&bytes, identity, head).map(Some)
    }

    /// Saves it beside its segment.
    pub(crate) fn save(&self, disk: &dyn Disk, identity: &Identity) -> io::Result<()> {
        replace_file(disk, &checkpoint_name(self.head.sequence), &self.encode(identity))
    }
}

/// What tells of which segment a checkpoint is.
fn beginning(identity: &Identity, head: &SegmentHeader) -> Vec<u8> {
    let mut bytes = Vec::from(MAGIC);
    bytes.extend(VERSION.to_le_bytes());
    bytes.resize(16, 0);
    bytes.extend_from_slice(&identity.encode()[..IDENTITY_BYTES]);
    bytes.extend_from_slice(&head.encode()[..HEAD_BYTES]);
    bytes
}
