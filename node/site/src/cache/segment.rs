//! The format of a segment, which is an append-only file with shards of one study.
//!
//! ```text
//! record = crc: u32 ‖ kind: u32 ‖ metadata length: u32 ‖ data length: u32 ‖ metadata ‖ data
//! ```
//!
//! Numbers are little-endian. The CRC32C covers everything between itself and the data. The first
//! record names the study. The metadata of a shard record is the shard's header, which contains the
//! checksums of the data. A sync record states that all records before it are durable. Shards after
//! the last sync record are ignored, so loading a segment does not need to read their data.

use std::{io, ops::Range};

use bytes::Bytes;
use pacsvault_model::{
    checksum::{crc32c, verify_chunks},
    ids::ObjectScope,
    limits::CHUNK_BYTES,
    shard::{ShardHeader, ShardId},
    wire::{decode_framed, encode_framed, v1},
};
use pacsvault_ports::{disk::DiskFile, peer::ShardData};

const SUFFIX: &str = ".cache";
const PREFIX_BYTES: usize = 16;
const METADATA_BYTES_MAX: usize = 64 << 10;

const STUDY: u32 = 1;
const SHARD: u32 = 2;
const SYNC: u32 = 3;

/// The position of a shard record in its segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) offset: u64,
    /// The length of the record without its data.
    pub(crate) head_bytes: usize,
}

/// The durable contents of a segment.
pub(crate) struct Scan {
    pub(crate) study: ObjectScope,
    pub(crate) shards: Vec<(ShardId, Extent)>,
    /// The end of the last sync record.
    pub(crate) valid_bytes: u64,
}

pub(crate) fn file_name(number: u64) -> String {
    format!("{number:016x}{SUFFIX}")
}

pub(crate) fn parse_file_name(name: &str) -> Option<u64> {
    let number = u64::from_str_radix(name.strip_suffix(SUFFIX)?, 16).ok()?;
    (file_name(number) == name).then_some(number)
}

pub(crate) fn study_record(study: &ObjectScope) -> Vec<u8> {
    encode(STUDY, study.to_string().as_bytes(), 0)
}

/// Returns the part of a shard record that precedes the data.
pub(crate) fn shard_head(shard: &ShardData) -> Vec<u8> {
    let metadata = encode_framed(&v1::ShardHeader::from(&shard.header));
    encode(SHARD, &metadata, shard.data.len())
}

pub(crate) fn sync_record() -> Vec<u8> {
    encode(SYNC, &[], 0)
}

/// Reads the records up to the first invalid one. Returns `None` if the study is unreadable.
pub(crate) fn scan(file: &dyn DiskFile) -> Option<Scan> {
    let first = read_head(file, 0)?;
    let study = std::str::from_utf8(metadata(&first, STUDY)?).ok()?;
    let mut scan = Scan {
        study: study.parse().ok()?,
        shards: Vec::new(),
        valid_bytes: 0,
    };
    let mut unsynced = Vec::new();
    let mut offset = first.len() as u64;
    while let Some(head) = read_head(file, offset) {
        let head_bytes = head.len();
        if let Some(header) = parse_header(&head) {
            unsynced.push((header.id, Extent { offset, head_bytes }));
        } else if metadata(&head, SYNC).is_some() {
            scan.shards.append(&mut unsynced);
            scan.valid_bytes = offset + head_bytes as u64;
        } else {
            break;
        }
        offset += head_bytes as u64 + u64::from(field(&head, 3)?);
    }
    Some(scan)
}

/// Reads and verifies `range` of a shard, using `read` to obtain the bytes at an offset of the
/// segment. Returns `None` if `read` does, or if the record is corrupt.
pub(crate) fn read_shard(
    read: impl Fn(u64, usize) -> Option<Bytes>,
    id: ShardId,
    extent: Extent,
    range: &Range<u64>,
) -> Option<ShardData> {
    let header = parse_header(&read(extent.offset, extent.head_bytes)?)?;
    if header.id != id {
        return None;
    }
    let chunk = CHUNK_BYTES as u64;
    let shard_bytes = header.shard_bytes();
    let start = range.start.min(shard_bytes) / chunk * chunk;
    let end = range
        .end
        .min(shard_bytes)
        .next_multiple_of(chunk)
        .min(shard_bytes);
    let len_bytes = usize::try_from(end - start).ok()?;
    let data = read(extent.offset + extent.head_bytes as u64 + start, len_bytes)?;
    let first_chunk = usize::try_from(start / chunk).ok()?;
    verify_chunks(&data, first_chunk, &header.chunk_crcs).ok()?;
    let shard = ShardData {
        header,
        offset_bytes: start,
        data,
    };
    Some(shard.trimmed(range.start, range.end - range.start))
}

pub(crate) fn read_exact(file: &dyn DiskFile, offset: u64, len_bytes: usize) -> io::Result<Bytes> {
    let mut buffer = vec![0; len_bytes];
    file.read_at(offset, &mut buffer)?;
    Ok(buffer.into())
}

fn encode(kind: u32, metadata: &[u8], data_bytes: usize) -> Vec<u8> {
    let mut head = vec![0; 4];
    head.extend(kind.to_le_bytes());
    for length in [metadata.len(), data_bytes] {
        let length = u32::try_from(length).expect("a shard is smaller than 4 GiB");
        head.extend(length.to_le_bytes());
    }
    head.extend_from_slice(metadata);
    let crc = crc32c(&head[4..]);
    head[..4].copy_from_slice(&crc.to_le_bytes());
    head
}

fn field(head: &[u8], index: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*head.get(4 * index..)?.first_chunk()?))
}

fn read_head(file: &dyn DiskFile, offset: u64) -> Option<Bytes> {
    let prefix = read_exact(file, offset, PREFIX_BYTES).ok()?;
    let metadata_bytes = field(&prefix, 2)? as usize;
    if metadata_bytes > METADATA_BYTES_MAX {
        return None;
    }
    read_exact(file, offset, PREFIX_BYTES + metadata_bytes).ok()
}

/// Returns the metadata of a record if the record is intact and has the given kind.
fn metadata(head: &[u8], kind: u32) -> Option<&[u8]> {
    let is_valid = field(head, 1)? == kind && field(head, 0)? == crc32c(&head[4..]);
    head.get(PREFIX_BYTES..).filter(|_| is_valid)
}

fn parse_header(head: &[u8]) -> Option<ShardHeader> {
    let message: v1::ShardHeader = decode_framed("cached shard", metadata(head, SHARD)?).ok()?;
    message.try_into().ok()
}
