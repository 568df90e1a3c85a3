//! Size and time limits that apply across the system, each with the reason for its value.

pub use pacsvault_dicom::ATTRIBUTES_BYTES_MAX;

use crate::ids::ObjectKey;

/// The maximum size of a stripe in bytes.
///
/// With 4 data shards, each shard has 4 MiB, which is one sequential disk write of a few
/// milliseconds. With a 4+2 code, 16 clients that each buffer one encoded stripe use 16 × 16 MiB ×
/// 1.5 = 384 MiB.
pub const STRIPE_BYTES_MAX: u64 = 16 << 20;
/// The maximum number of members in a pack. It bounds the work of one catalog command.
pub const PACK_MEMBERS_MAX: usize = 2_048;
/// The content size in bytes at which writers end a pack. It bounds the cost of rewriting the pack
/// after a member is purged. A larger instance gets a pack of its own.
pub const PACK_CONTENT_BYTES_MAX: u64 = 512 << 20;
/// The compressed size from which an object is not packed. Its shards are then large enough to be
/// read and repaired efficiently, so a copy would cost bandwidth and save nothing.
pub const STANDALONE_BYTES_MIN: u64 = 4 << 20;
/// The maximum number of stripes in one object. 65,536 × 16 MiB = 1 TiB, two orders of magnitude
/// more than the largest whole-slide image that we have seen.
pub const STRIPES_MAX: u32 = 65_536;
/// The maximum size of an object before compression, which keeps sums of sizes from overflowing.
pub const OBJECT_BYTES_MAX: u64 = 1 << 40;
/// The percentage of each volume's capacity that client writes must leave free, so that work
/// that frees space can continue on a full cluster.
pub const VOLUME_RESERVE_PERCENT: u64 = 10;
/// The additional percentage that repair, drains and rebalancing must leave free, so that they never
/// use the last space for new images.
pub const INGEST_RESERVE_PERCENT: u64 = 5;
/// The number of bytes covered by one stored CRC32C. A range read verifies at most 64 KiB of extra
/// data at each end.
pub const CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of shards in one stripe. GF(2⁸) allows 256, but a limit of 32 keeps the
/// evaluation of failure scenarios within microseconds.
pub const SHARDS_MAX: usize = 32;
/// The maximum size in bytes of a message on any port: the largest possible shard (16 MiB with `k =
/// 1`) plus 1 MiB of headers.
pub const MESSAGE_BYTES_MAX: usize = (16 << 20) + (1 << 20);
/// How long after its start a write can still be committed, in milliseconds (24 hours). A longer
/// window delays the garbage collection of orphaned shards, and a shorter window rejects slow
/// uploads.
pub const WRITE_WINDOW_MILLIS: u64 = 24 * 3_600_000;
/// The time within which a relocation (a move of shards to new volumes) must be committed. It is
/// measured from when the repair worker starts to write the shards, in milliseconds of catalog time
/// (2 minutes).
///
/// Writing one stripe takes less than a minute, and the remaining time covers a leader election. A
/// longer window delays the garbage collection of stale copies.
pub const RELOCATE_WINDOW_MILLIS: u64 = 120_000;
/// The duration of a disruption lease in milliseconds (15 minutes), after which another node may
/// stop.
///
/// A reboot or a container image pull takes a few minutes. With a longer lease, a node that never
/// returns would delay the next planned stop for longer.
pub const LEASE_MILLIS: u64 = 15 * 60_000;
/// The maximum length of a media type in bytes. RFC 6838 allows 127 + 1 + 127.
pub const MEDIA_TYPE_BYTES_MAX: usize = 255;
/// The maximum encrypted size in bytes of the details of an instance or document. The details are
/// its encrypted metadata: a digest, a document name of up to 255 bytes and a few numbers. The
/// details must fit in a shard label.
pub const DETAILS_BYTES_MAX: usize = 1 << 10;
/// The maximum size in bytes of the attributes of a correction, which is enough to name 60,000
/// instances.
pub const CORRECTION_ATTRIBUTES_BYTES_MAX: usize = 768 << 10;

/// The maximum number of commands in one log entry. At about 600 bytes per command, a full entry
/// has about 300 KiB and needs one fsync.
pub const COMMANDS_PER_ENTRY_MAX: usize = 512;
/// The maximum number of rows in one page of a listing.
pub const LIST_ROWS_MAX: usize = 1_000;

/// How long after requesting the view of a study a gateway may use it to serve frames. A node waits
/// longer than this before it acknowledges a rejection.
pub const VIEW_LEASE_MILLIS: u64 = 400;
/// The maximum size in bytes of the label in a shard header. A label contains a key of up to 1.1
/// KiB, the details (see `details_bytes_max`), a few short names and, if they fit, the shared study
/// and series attributes.
pub const LABEL_BYTES_MAX: usize = 4 << 10;
/// The maximum combined size in bytes of the name and details of an object in a bucket. S3 allows a
/// name of 1 KiB and 2 KiB of metadata. The rest of a label needs at most 700 bytes.
const NAME_AND_DETAILS_BYTES_MAX: usize = LABEL_BYTES_MAX - 768;

/// Returns the maximum size in bytes of the encrypted details of the object with this key.
pub fn details_bytes_max(key: &ObjectKey) -> usize {
    key.object_name().map_or(DETAILS_BYTES_MAX, |name| {
        NAME_AND_DETAILS_BYTES_MAX - name.as_str().len()
    })
}
