//! Limits: every bound in one place, each with the arithmetic that justifies it.

use crate::ids::ObjectKey;

/// Most content bytes in one stripe. 16 MiB / 4 data shards = 4 MiB per shard: one sequential disk write of a
/// few milliseconds, and sixteen clients hold 16 × 16 MiB × 1.5 = 384 MiB of stripes in memory at worst.
pub const STRIPE_BYTES_MAX: u64 = 16 << 20;
/// Most stripes in one instance: 65 536 × 16 MiB = 1 TiB, two orders above the largest whole-slide image seen.
pub const STRIPES_MAX: u32 = 65_536;
/// Bytes covered by one stored CRC32C. A range read verifies at most 64 KiB more than asked at each end.
pub const CHUNK_BYTES: usize = 64 << 10;
/// Most shards in one stripe. GF(2⁸) allows 256; 32 keeps every failure set enumerable in microseconds.
pub const SHARDS_MAX: usize = 32;
/// Largest message on any port: one shard of the widest stripe (`k = 1`: 16 MiB) and 1 MiB of headers.
pub const MESSAGE_BYTES_MAX: usize = (16 << 20) + (1 << 20);
/// How long after an attempt began it may still be sealed, in milliseconds (24 h). A longer window keeps orphans
/// longer; a shorter one refuses slow uploads.
pub const WRITE_WINDOW_MILLIS: u64 = 24 * 3_600_000;
/// How long after the catalog time at which a mover began to write a relocation may still be applied, in milliseconds (2 min): the
/// bytes of one stripe are written within a minute, and an election passes well within the rest. A longer window keeps stale
/// copies longer.
pub const RELOCATE_WINDOW_MILLIS: u64 = 120_000;
/// How long a node that was let go may be away before others may follow, in milliseconds (15 min): a machine reboots, or an image
/// is pulled, within some minutes. A longer time lets a node that never returns hold up the next planned stop for longer.
pub const LEASE_MILLIS: u64 = 15 * 60_000;
/// Longest media type, in bytes: RFC 6838 allows 127 + 1 + 127.
pub const MEDIA_TYPE_BYTES_MAX: usize = 255;
/// Most bytes of DICOM attributes that one instance keeps in the catalog.
pub const ATTRIBUTES_BYTES_MAX: usize = 16 << 10;
/// Most bytes of the details that an instance keeps for itself, encrypted: a digest, a document's name of 255 bytes, some numbers. They fit
/// into the label of each shard.
pub const DETAILS_BYTES_MAX: usize = 1 << 10;
/// Most commands in one log entry: 512 × ~600 bytes ≈ 300 KiB, one fsync.
pub const COMMANDS_PER_ENTRY_MAX: usize = 512;
/// Most rows in one page of a listing.
pub const LIST_ROWS_MAX: usize = 1_000;
/// Most bytes of the label in a shard's header: a key of at most 1.1 KiB, details of 1 KiB, some short names, and attributes that
/// instances share, if there is room.
pub const LABEL_BYTES_MAX: usize = 4 << 10;
/// Most bytes of the name and the details of an object in a bucket, together: S3 allows a name of 1 KiB and metadata of 2 KiB. All else
/// in a label has at most 700 bytes.
const NAME_AND_DETAILS_BYTES_MAX: usize = LABEL_BYTES_MAX - 768;

/// Most bytes of the details under this key, encrypted.
pub fn details_bytes_max(key: &ObjectKey) -> usize {
    key.object().map_or(DETAILS_BYTES_MAX, |name| NAME_AND_DETAILS_BYTES_MAX - name.as_str().len())
}
