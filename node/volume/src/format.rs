//! The on-disk format of a volume.
//!
//! A volume consists of an identity file and segment files. The segments form one append-only log
//! of records. The directory also contains spare files (see `spare`), state files (see
//! `state_file`) and checkpoints (see `checkpoint`), but no guarantee about stored shards depends
//! on them.
//!
//! A *run* lasts from opening the volume until closing it or crashing, and is identified by 64
//! random bits. A *mark* is the record with which a new run continues the log. It lists the *void*
//! records, which failed verification (normally because a crash tore them) and which recovery must
//! ignore. A *batch* is the set of records that one sync covers.
//!
//! # Invariants
//!
//! - Each header, and the identity, begins with a magic number, carries a format version and ends
//!   with a CRC32C of all its preceding bytes.
//! - A segment's sequence number is never reused on a volume. Each record contains its volume,
//!   segment and offset, so a record from an earlier use of a recycled file is never mistaken for a
//!   current one.
//! - Each record contains the ID of the run that wrote it. Recovery accepts a run ID only from the
//!   start of the segment, or from a mark that itself carries the previous run ID. Neither the torn
//!   tail of an earlier run nor client data that imitates a record can therefore enter the log.
//! - A batch begins on a 4 KiB boundary and is padded to one, so an append never touches a sector
//!   that contains an acknowledged record.
//!
//! # Layout
//!
//! Offsets and sizes are in bytes. Integers are little-endian. Reserved bytes are written as zero
//! and ignored when read.
//!
//! The identity file, `volume.id`, is padded with zeros to 4096 bytes:
//!
//! ```text
//! offset size field
//!      0    8 magic "PVSVOLID"
//!      8    2 format version
//!     10    1 length of the node name
//!     11    5 reserved
//!     16   16 cluster ID
//!     32   16 volume ID
//!     48   16 incarnation of the node that formatted the volume
//!     64   64 node name
//!    128  124 reserved
//!    252    4 CRC32C of bytes 0..252
//! ```
//!
//! A segment, `seg-<sequence number, 16 hex digits>.pvs`, has two copies of its header, at offsets
//! 0 and 4096. Its records start at offset 8192. The segment header is:
//!
//! ```text
//! offset size field
//!      0    8 magic "PVSSEGMT"
//!      8    2 format version
//!     10    6 reserved
//!     16   16 volume ID
//!     32   16 cluster ID
//!     48    8 sequence number
//!     56    8 run ID
//!     64    8 newest batch that was durable when the segment was started
//!     72   52 reserved
//!    124    4 CRC32C of bytes 0..124
//! ```
//!
//! A record starts at a multiple of 512:
//!
//! ```text
//! offset size field
//!      0    8 magic "PVSRECRD"
//!      8    2 format version
//!     10    1 kind
//!     11    1 data shards (k)
//!     12    1 parity shards (m)
//!     13    1 shard index
//!     14    1 number of digests in the Merkle path (D)
//!     15    1 reserved
//!     16    4 header size (H)
//!     20    4 number of chunk checksums (C)
//!     24    8 span: total size of header, payload and padding
//!     32   16 volume ID
//!     48    8 segment sequence number
//!     56    8 offset in the segment
//!     64    8 run ID
//!     72    8 batch
//!     80    8 newest batch known to be durable when the record was written
//!     88   16 write ID
//!    104    4 stripe index
//!    108    4 label size (L)
//!    112    8 shard: stripe size; tombstones: authorizing log index; mark: next run ID
//!    120    8 payload size
//!    128   32 BLAKE3 digest of the shard
//!    160   32 reserved (encryption, encoding)
//!    192 32*D Merkle path
//!         4*C CRC32C of each 64 KiB chunk of the payload
//!           L label
//!    H-4    4 CRC32C of bytes 0..H-4
//!      H      payload, followed by zeros up to the span
//! ```
//!
//! | Kind | Record | Payload |
//! |---|---|---|
//! | 1 | Shard | The shard data |
//! | 2 | Tombstones | 40 bytes each: write ID (16), stripe index (4), shard index (1), reserved (3), segment (8), offset (8) |
//! | 3 | Mark, written twice | 16 bytes for each void record: segment (8), offset (8) |
//! | 4 | End of segment | None |
//!
//! A record is *superseded* when a later record stores the same shard. Tombstones for superseded
//! records have a log index of 0, because they do not delete a shard.

use bytes::Bytes;
use pacsvault_model::{
    checksum::crc32c,
    ids::{
        ClusterId, Digest, Incarnation, LogIndex, NodeName, ShardIndex, StripeIndex, VolumeId,
        WriteId,
    },
    layout::profile::Code,
    limits::{CHUNK_BYTES, LABEL_BYTES_MAX, SHARDS_MAX},
    shard::{ShardHeader, ShardId},
};

/// The name of the identity file.
pub const IDENTITY_NAME: &str = "volume.id";
/// The alignment of records, in bytes.
pub const RECORD_ALIGN: u64 = 512;
/// The alignment of batches. Disks are assumed to write a sector of this size atomically.
pub const SECTOR_BYTES: u64 = 4096;
/// The offset of the first record in a segment.
pub const RECORDS_START: u64 = 2 * SECTOR_BYTES;
/// The maximum size of a record header. In addition to the label, it has 192 fixed bytes, 8 digests
/// (256 bytes, for 2^8 shards), 257 chunk checksums (1028 bytes, for 16 MiB and a remainder) and a
/// 4-byte CRC.
pub const HEADER_BYTES_MAX: usize = 1480 + LABEL_BYTES_MAX;
/// The encoded size of one tombstone.
pub const TOMBSTONE_BYTES: usize = 40;
/// The encoded size of one void record in the payload of a mark.
pub const VOID_BYTES: usize = 16;

const VERSION: u16 = 1;
const IDENTITY_MAGIC: &[u8; 8] = b"PVSVOLID";
const SEGMENT_MAGIC: &[u8; 8] = b"PVSSEGMT";
/// The first bytes of every record.
pub const RECORD_MAGIC: &[u8; 8] = b"PVSRECRD";
const IDENTITY_CRC_OFFSET: usize = 252;
const SEGMENT_CRC_OFFSET: usize = 124;
const FIXED_BYTES: usize = 192;
const MERKLE_PATH_MAX: usize = 8;
const CHUNKS_MAX: usize = 257;

/// Identifies a volume and its owner. It is written once, when the directory is formatted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub cluster: ClusterId,
    pub node: NodeName,
    /// The incarnation of the node that formatted the volume.
    pub incarnation: Incarnation,
    pub volume: VolumeId,
}

/// The header at the start of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    pub volume: VolumeId,
    pub cluster: ClusterId,
    /// The position of the segment in the log. A sequence number is never reused.
    pub sequence: u64,
    /// The run that started the segment.
    pub run_id: u64,
    /// The newest batch that was durable when the segment was started.
    pub durable_batch: u64,
}

/// Identifies where and when a record was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordStamp {
    pub volume: VolumeId,
    /// The sequence number of the segment.
    pub sequence: u64,
    /// The byte offset of the record in the segment.
    pub offset: u64,
    /// The run that wrote the record. A mark carries the ID of the previous run.
    pub run_id: u64,
    /// The batch that contains the record. The batches of a volume are numbered consecutively
    /// from 1.
    pub batch: u64,
    /// The newest batch that was known to be durable when the record was written.
    pub durable_batch: u64,
}

/// The kind of a record, and the header fields that are specific to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecordBody {
    /// A shard, whose data is the payload.
    Shard(ShardHeader),
    /// Invalidates earlier records. The payload is a list of [`Tombstone`]s.
    Tombstones {
        /// The Raft log entry that authorizes the deletion.
        authority: LogIndex,
    },
    /// Starts the records of a new run. The payload lists the earlier records that are void.
    Mark {
        /// The ID of the new run.
        next_run_id: u64,
    },
    /// The last record of a segment.
    End,
}

/// The header of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub stamp: RecordStamp,
    /// The distance from the start of this record to the next one, including padding.
    pub span_bytes: u64,
    /// The encoded size of the header, which the payload follows directly.
    pub header_bytes: usize,
    pub payload_bytes: u64,
    /// The CRC32C of each chunk of the payload. Every kind of record has these checksums.
    pub chunk_crcs: Vec<u32>,
    pub body: RecordBody,
}

/// Invalidates the record at one location.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tombstone {
    pub id: ShardId,
    /// The segment that contains the record.
    pub sequence: u64,
    /// The byte offset of the record in that segment.
    pub offset: u64,
}

/// Rounds `bytes` up to a multiple of `unit`.
pub fn align(bytes: u64, unit: u64) -> u64 {
    bytes.div_ceil(unit) * unit
}

/// Converts a length within one record or buffer, which is far smaller than the address space.
pub(crate) fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).expect("records fit the address space")
}

/// Returns the file name of segment `sequence`.
pub fn segment_name(sequence: u64) -> String {
    format!("seg-{sequence:016x}.pvs")
}

/// Returns the file name of spare `number`. A spare is a file that is ready to become a segment.
pub fn spare_name(number: u64) -> String {
    format!("spare-{number:016x}.pvs")
}

/// Parses the number in a file name such as those from [`segment_name`] (prefix `seg-`) and
/// [`spare_name`] (prefix `spare-`).
pub fn parse_name(name: &str, prefix: &str) -> Option<u64> {
    let digits = name.strip_prefix(prefix)?.strip_suffix(".pvs")?;
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    if digits.len() != 16 || !digits.bytes().all(is_digit) {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}

/// Reads little-endian fields at fixed offsets. The caller must have checked the length of the
/// slice.
struct FieldReader<'a>(&'a [u8]);

impl FieldReader<'_> {
    fn bytes<const N: usize>(&self, position: usize) -> [u8; N] {
        let mut out = [0; N];
        out.copy_from_slice(&self.0[position..position + N]);
        out
    }
    fn u16(&self, position: usize) -> u16 {
        u16::from_le_bytes(self.bytes(position))
    }
    fn u32(&self, position: usize) -> u32 {
        u32::from_le_bytes(self.bytes(position))
    }
    fn u64(&self, position: usize) -> u64 {
        u64::from_le_bytes(self.bytes(position))
    }
}

/// Returns a zeroed buffer of `len` bytes that starts with `magic` and the format version.
fn new_header(len: usize, magic: &[u8; 8]) -> Vec<u8> {
    let mut bytes = vec![0; len];
    bytes[..8].copy_from_slice(magic);
    bytes[8..10].copy_from_slice(&VERSION.to_le_bytes());
    bytes
}

fn put_field(bytes: &mut [u8], position: usize, value: &[u8]) {
    bytes[position..position + value.len()].copy_from_slice(value);
}

/// Checks the length, magic number, checksum and format version of an encoded header.
fn check_header(bytes: &[u8], magic: &[u8; 8], crc_offset: usize) -> Result<(), &'static str> {
    if bytes.len() < crc_offset + 4 {
        return Err("the header is truncated");
    }
    if &bytes[..8] != magic {
        return Err("invalid magic number");
    }
    let reader = FieldReader(bytes);
    if reader.u32(crc_offset) != crc32c(&bytes[..crc_offset]) {
        return Err("checksum mismatch");
    }
    if reader.u16(8) != VERSION {
        return Err("unsupported format version");
    }
    Ok(())
}

impl Identity {
    /// Encodes the contents of the identity file, which are two copies, each padded to a sector.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = new_header(
            usize::try_from(SECTOR_BYTES).unwrap_or(4096),
            IDENTITY_MAGIC,
        );
        let name = self.node.as_str().as_bytes();
        bytes[10] = u8::try_from(name.len()).expect("names have at most 63 bytes");
        put_field(&mut bytes, 16, &self.cluster.0);
        put_field(&mut bytes, 32, &self.volume.0);
        put_field(&mut bytes, 48, &self.incarnation.0);
        put_field(&mut bytes, 64, name);
        let crc = crc32c(&bytes[..IDENTITY_CRC_OFFSET]);
        put_field(&mut bytes, IDENTITY_CRC_OFFSET, &crc.to_le_bytes());
        bytes.repeat(2)
    }

    /// Decodes the first intact copy in the contents of the identity file.
    ///
    /// # Errors
    ///
    /// Returns a description of the check that failed.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let second = bytes.get(to_usize(SECTOR_BYTES)..).unwrap_or_default();
        Self::decode_copy(bytes).or_else(|reason| Self::decode_copy(second).map_err(|_| reason))
    }

    fn decode_copy(bytes: &[u8]) -> Result<Self, &'static str> {
        check_header(bytes, IDENTITY_MAGIC, IDENTITY_CRC_OFFSET)?;
        let reader = FieldReader(bytes);
        let name = bytes
            .get(64..64 + usize::from(bytes[10]).min(64))
            .ok_or("the node name is too long")?;
        let name = std::str::from_utf8(name).map_err(|_| "the node name is not valid UTF-8")?;
        Ok(Self {
            cluster: ClusterId(reader.bytes(16)),
            volume: VolumeId(reader.bytes(32)),
            incarnation: Incarnation(reader.bytes(48)),
            node: name.parse().map_err(|_| "the node name is invalid")?,
        })
    }
}

impl SegmentHeader {
    /// Encodes both copies of the header, each padded to a sector.
    pub fn encode(&self) -> Vec<u8> {
        let mut sector = new_header(usize::try_from(SECTOR_BYTES).unwrap_or(4096), SEGMENT_MAGIC);
        put_field(&mut sector, 16, &self.volume.0);
        put_field(&mut sector, 32, &self.cluster.0);
        put_field(&mut sector, 48, &self.sequence.to_le_bytes());
        put_field(&mut sector, 56, &self.run_id.to_le_bytes());
        put_field(&mut sector, 64, &self.durable_batch.to_le_bytes());
        let crc = crc32c(&sector[..SEGMENT_CRC_OFFSET]);
        put_field(&mut sector, SEGMENT_CRC_OFFSET, &crc.to_le_bytes());
        sector.repeat(2)
    }

    /// Decodes one copy of the header.
    ///
    /// # Errors
    ///
    /// Returns a description of the check that failed.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        check_header(bytes, SEGMENT_MAGIC, SEGMENT_CRC_OFFSET)?;
        let reader = FieldReader(bytes);
        Ok(Self {
            volume: VolumeId(reader.bytes(16)),
            cluster: ClusterId(reader.bytes(32)),
            sequence: reader.u64(48),
            run_id: reader.u64(56),
            durable_batch: reader.u64(64),
        })
    }
}

/// Returns the size of a record header with `path_len` Merkle digests, `checksum_count` chunk
/// checksums and a label of `label_bytes` bytes.
pub fn header_bytes(path_len: usize, checksum_count: usize, label_bytes: usize) -> usize {
    FIXED_BYTES + 32 * path_len + 4 * checksum_count + label_bytes + 4
}

/// Returns the number of checksummed chunks in a payload.
pub fn chunk_count(payload_bytes: u64) -> u64 {
    payload_bytes.div_ceil(CHUNK_BYTES as u64)
}

impl Record {
    /// Creates a record header with the smallest possible span. The stamp contains only the volume,
    /// so the caller must complete it before encoding the record.
    pub fn new(
        volume: VolumeId,
        body: RecordBody,
        payload_bytes: u64,
        chunk_crcs: Vec<u32>,
    ) -> Self {
        let (path_len, label_bytes) = if let RecordBody::Shard(header) = &body {
            (header.merkle_path.len(), header.label.len())
        } else {
            (0, 0)
        };
        let header_bytes = header_bytes(path_len, chunk_crcs.len(), label_bytes);
        let span_bytes = align(header_bytes as u64 + payload_bytes, RECORD_ALIGN);
        let stamp = RecordStamp {
            volume,
            sequence: 0,
            offset: 0,
            run_id: 0,
            batch: 0,
            durable_batch: 0,
        };
        Self {
            stamp,
            span_bytes,
            header_bytes,
            payload_bytes,
            chunk_crcs,
            body,
        }
    }

    /// Encodes the header without padding.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = new_header(self.header_bytes, RECORD_MAGIC);
        bytes[10] = match self.body {
            RecordBody::Shard(_) => 1,
            RecordBody::Tombstones { .. } => 2,
            RecordBody::Mark { .. } => 3,
            RecordBody::End => 4,
        };
        let encode_u32 = |count: usize| {
            u32::try_from(count)
                .expect("headers are far below 4 GiB")
                .to_le_bytes()
        };
        put_field(&mut bytes, 16, &encode_u32(self.header_bytes));
        put_field(&mut bytes, 20, &encode_u32(self.chunk_crcs.len()));
        put_field(&mut bytes, 24, &self.span_bytes.to_le_bytes());
        put_field(&mut bytes, 32, &self.stamp.volume.0);
        put_field(&mut bytes, 48, &self.stamp.sequence.to_le_bytes());
        put_field(&mut bytes, 56, &self.stamp.offset.to_le_bytes());
        put_field(&mut bytes, 64, &self.stamp.run_id.to_le_bytes());
        put_field(&mut bytes, 72, &self.stamp.batch.to_le_bytes());
        put_field(&mut bytes, 80, &self.stamp.durable_batch.to_le_bytes());
        put_field(&mut bytes, 120, &self.payload_bytes.to_le_bytes());
        let mut position = FIXED_BYTES;
        match &self.body {
            RecordBody::Shard(header) => {
                let to_u8 =
                    |count: usize| u8::try_from(count).expect("codes have at most 32 shards");
                bytes[11] = to_u8(header.code.data());
                bytes[12] = to_u8(header.code.parity());
                bytes[13] = header.id.shard.0;
                bytes[14] = to_u8(header.merkle_path.len());
                put_field(&mut bytes, 88, &header.id.write_id.0);
                put_field(&mut bytes, 104, &header.id.stripe.0.to_le_bytes());
                put_field(&mut bytes, 108, &encode_u32(header.label.len()));
                put_field(&mut bytes, 112, &header.stripe_bytes.to_le_bytes());
                put_field(&mut bytes, 128, &header.digest.0);
                for digest in &header.merkle_path {
                    put_field(&mut bytes, position, &digest.0);
                    position += 32;
                }
            }
            RecordBody::Tombstones { authority } => {
                put_field(&mut bytes, 112, &authority.0.to_le_bytes())
            }
            RecordBody::Mark { next_run_id } => {
                put_field(&mut bytes, 112, &next_run_id.to_le_bytes())
            }
            RecordBody::End => {}
        }
        for crc in &self.chunk_crcs {
            put_field(&mut bytes, position, &crc.to_le_bytes());
            position += 4;
        }
        if let RecordBody::Shard(header) = &self.body {
            put_field(&mut bytes, position, &header.label);
            position += header.label.len();
        }
        let crc = crc32c(&bytes[..position]);
        put_field(&mut bytes, position, &crc.to_le_bytes());
        bytes
    }

    /// Decodes the header at the start of `bytes`, which need not include the payload.
    ///
    /// # Errors
    ///
    /// Returns a description of the check that failed.
    pub fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        if bytes.len() < FIXED_BYTES + 4 || &bytes[..8] != RECORD_MAGIC {
            return Err("no record header at this offset");
        }
        let reader = FieldReader(bytes);
        let path_len = usize::from(bytes[14]);
        let checksum_count = usize::try_from(reader.u32(20)).unwrap_or(usize::MAX);
        let label_bytes = usize::try_from(reader.u32(108)).unwrap_or(usize::MAX);
        if path_len > MERKLE_PATH_MAX
            || checksum_count > CHUNKS_MAX
            || label_bytes > LABEL_BYTES_MAX
        {
            return Err("a record length is out of range");
        }
        let len = header_bytes(path_len, checksum_count, label_bytes);
        check_header(bytes, RECORD_MAGIC, len - 4)?;
        let payload_bytes = reader.u64(120);
        let span_bytes = reader.u64(24);
        let min_span_bytes = (len as u64)
            .checked_add(payload_bytes)
            .ok_or("a record length is out of range")?;
        if reader.u32(16) as u64 != len as u64
            || chunk_count(payload_bytes) != checksum_count as u64
            || span_bytes < min_span_bytes
            || !span_bytes.is_multiple_of(RECORD_ALIGN)
        {
            return Err("the record lengths are inconsistent");
        }
        let crcs_offset = FIXED_BYTES + 32 * path_len;
        let chunk_crcs: Vec<u32> = (0..checksum_count)
            .map(|chunk| reader.u32(crcs_offset + 4 * chunk))
            .collect();
        let stamp = RecordStamp {
            volume: VolumeId(reader.bytes(32)),
            sequence: reader.u64(48),
            offset: reader.u64(56),
            run_id: reader.u64(64),
            batch: reader.u64(72),
            durable_batch: reader.u64(80),
        };
        let body = match bytes[10] {
            1 => {
                let label = Bytes::copy_from_slice(&bytes[len - 4 - label_bytes..len - 4]);
                RecordBody::Shard(decode_shard_header(
                    bytes,
                    path_len,
                    payload_bytes,
                    &chunk_crcs,
                    label,
                )?)
            }
            2 => RecordBody::Tombstones {
                authority: LogIndex(reader.u64(112)),
            },
            3 => RecordBody::Mark {
                next_run_id: reader.u64(112),
            },
            4 => RecordBody::End,
            _ => return Err("unknown record type"),
        };
        Ok(Self {
            stamp,
            span_bytes,
            header_bytes: len,
            payload_bytes,
            chunk_crcs,
            body,
        })
    }
}

fn decode_shard_header(
    bytes: &[u8],
    path_len: usize,
    payload_bytes: u64,
    crcs: &[u32],
    label: Bytes,
) -> Result<ShardHeader, &'static str> {
    let reader = FieldReader(bytes);
    let code = Code::new(bytes[11], bytes[12]).ok_or("invalid erasure code")?;
    let header = ShardHeader {
        id: ShardId {
            write_id: WriteId(reader.bytes(88)),
            stripe: StripeIndex(reader.u32(104)),
            shard: ShardIndex(bytes[13]),
        },
        code,
        stripe_bytes: reader.u64(112),
        digest: Digest(reader.bytes(128)),
        merkle_path: (0..path_len)
            .map(|level| Digest(reader.bytes(FIXED_BYTES + 32 * level)))
            .collect(),
        chunk_crcs: crcs.to_vec(),
        label,
    };
    check_shard(&header)?;
    if header.shard_bytes() != payload_bytes {
        return Err("the shard length does not match the payload length");
    }
    Ok(header)
}

/// Checks that `header` is consistent and fits the record format.
///
/// # Errors
///
/// Returns a description of the check that failed.
pub fn check_shard(header: &ShardHeader) -> Result<(), &'static str> {
    use pacsvault_model::limits::STRIPE_BYTES_MAX;
    if header.stripe_bytes > STRIPE_BYTES_MAX {
        return Err("the stripe is larger than 16 MiB");
    }
    let shard_count = header.code.data() + header.code.parity();
    if shard_count > SHARDS_MAX || usize::from(header.id.shard.0) >= shard_count {
        return Err("the shard index is out of range for the erasure code");
    }
    if header.merkle_path.len() > MERKLE_PATH_MAX {
        return Err("the Merkle path is too long");
    }
    if header.label.len() > LABEL_BYTES_MAX {
        return Err("the label is too long");
    }
    if chunk_count(header.shard_bytes()) != header.chunk_crcs.len() as u64 {
        return Err("the number of checksums does not match the number of 64 KiB chunks");
    }
    Ok(())
}

/// Performs the checks of [`check_shard`], and checks that `data` matches the header.
///
/// # Errors
///
/// Returns a description of the check that failed.
pub fn check_shard_data(header: &ShardHeader, data: &[u8]) -> Result<(), &'static str> {
    check_shard(header)?;
    if data.len() as u64 != header.shard_bytes() {
        return Err("the data length does not match the header");
    }
    pacsvault_model::checksum::verify_chunks(data, 0, &header.chunk_crcs)
        .map_err(|_| "checksum mismatch in a chunk")
}

impl Tombstone {
    /// Appends the encoded tombstone to a payload.
    pub fn encode(&self, payload: &mut Vec<u8>) {
        payload.extend_from_slice(&self.id.write_id.0);
        payload.extend_from_slice(&self.id.stripe.0.to_le_bytes());
        payload.extend_from_slice(&[self.id.shard.0, 0, 0, 0]);
        payload.extend_from_slice(&self.sequence.to_le_bytes());
        payload.extend_from_slice(&self.offset.to_le_bytes());
    }

    /// Decodes the payload of a tombstone record.
    pub fn decode_all(payload: &[u8]) -> impl Iterator<Item = Self> {
        payload
            .as_chunks::<TOMBSTONE_BYTES>()
            .0
            .iter()
            .map(|bytes| {
                let reader = FieldReader(bytes);
                Self {
                    id: ShardId {
                        write_id: WriteId(reader.bytes(0)),
                        stripe: StripeIndex(reader.u32(16)),
                        shard: ShardIndex(bytes[20]),
                    },
                    sequence: reader.u64(24),
                    offset: reader.u64(32),
                }
            })
    }
}

/// Encodes the payload of a mark from the segment and offset of each void record.
pub fn encode_voids(voids: &[(u64, u64)]) -> Vec<u8> {
    voids
        .iter()
        .flat_map(|(sequence, offset)| [sequence.to_le_bytes(), offset.to_le_bytes()])
        .flatten()
        .collect()
}

/// Decodes the payload of a mark into the segment and offset of each void record.
pub fn decode_voids(payload: &[u8]) -> impl Iterator<Item = (u64, u64)> {
    payload
        .as_chunks::<VOID_BYTES>()
        .0
        .iter()
        .map(|bytes| (FieldReader(bytes).u64(0), FieldReader(bytes).u64(8)))
}
