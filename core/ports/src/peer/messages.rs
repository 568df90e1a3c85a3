//! The validated request and response types of the RPCs. Plain reports use the generated protobuf
//! types instead.

use bytes::Bytes;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    codes::ErrorCode,
    health::{SpaceLimits, report::ScrubStatus},
    ids::{
        ClusterId, Digest, Incarnation, LogIndex, NodeId, NodeName, ObjectKey, SiteName, Tenant,
        Term, Uid, VersionNumber, VolumeId, WallMillis,
    },
    layout::VolumeState,
    shard::{ShardHeader, ShardId},
    text::{MESSAGE_TEXT_BYTES_MAX, shorten},
};

/// A request to write one shard durably.
#[derive(Debug, Clone)]
pub struct PutShard {
    /// The destination volume on the receiving node.
    pub volume: VolumeId,
    pub header: ShardHeader,
    /// The shard's content, which is `header.shard_bytes()` long.
    pub data: Bytes,
    /// Whether the write is part of a repair, which has its own limit on the use of space.
    /// Only nodes can set this.
    pub repair: bool,
    /// Whether the write is background work, which does not count as client load.
    pub background: bool,
}

/// A request to read a shard or a byte range of it.
#[derive(Debug, Clone)]
pub struct GetShard {
    /// The volume on the receiving node that stores the shard.
    pub volume: VolumeId,
    pub id: ShardId,
    /// The offset of the first byte to read.
    pub offset_bytes: u64,
    /// The number of bytes to read. The read stops at the end of the shard.
    pub len_bytes: u64,
    /// Whether the read is for repair or re-encoding. No client waits for such a read, so other
    /// background work does not need to yield to it.
    pub background: bool,
    /// Whether the receiving node must read the shard from the node of `volume`, which the caller
    /// cannot reach.
    pub relay: bool,
    /// The reader's signature of `id`, without which a witness cannot relay the read.
    pub permit: Bytes,
}

/// Several small reads in one call.
#[derive(Debug, Clone)]
pub struct GetShards(pub Vec<GetShard>);

impl GetShards {
    pub const READS_MAX: usize = 32;
    /// The most that the reads can request together.
    pub const BYTES_MAX: u64 = 512 << 10;

    /// Returns whether `reads` are within the limits of one call.
    pub fn fits<'a>(reads: impl Iterator<Item = &'a GetShard> + Clone) -> bool {
        let lengths = reads.map(|get| get.len_bytes);
        lengths.clone().count() <= Self::READS_MAX
            && lengths.fold(0, u64::saturating_add) <= Self::BYTES_MAX
    }
}

/// A request to check a range of a shard without returning it.
#[derive(Debug, Clone)]
pub struct CheckShard(pub GetShard);

/// A range of a shard that the volume has verified against its chunk checksums. It contains at least
/// the requested range. A volume returns complete chunks, and a node sends only the requested bytes.
#[derive(Debug, Clone)]
pub struct ShardData {
    pub header: ShardHeader,
    /// The offset of `data` in the shard.
    pub offset_bytes: u64,
    pub data: Bytes,
}

impl ShardData {
    /// Removes the bytes that are outside the range of `len_bytes` at `offset_bytes` of the shard.
    #[must_use]
    pub fn trimmed(mut self, offset_bytes: u64, len_bytes: u64) -> Self {
        let position = |offset: u64| {
            usize::try_from(offset.saturating_sub(self.offset_bytes))
                .unwrap_or(usize::MAX)
                .min(self.data.len())
        };
        let start = position(offset_bytes);
        let end = position(offset_bytes.saturating_add(len_bytes));
        self.offset_bytes += start as u64;
        self.data = self.data.slice(start..end);
        self
    }
}

/// The consistency requirement for a catalog read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// Reads from a replica that has applied at least this log index. Index 0 accepts any replica
    /// state. A lookup that finds nothing is retried as `Linearizable`.
    AtLeast(LogIndex),
    /// Reads a state that includes every write committed before the request started.
    Linearizable,
    /// Reads the state at the given catalog time, with the same consistency as `Linearizable`.
    AsOf(WallMillis),
    /// Reads the local replica as it is, without waiting for open packs or confirming a miss.
    /// Only the guard of an isolated node uses this. It cannot be requested over the network.
    Local,
}

impl Freshness {
    /// Returns the requested time for a point-in-time read, or `None` otherwise.
    pub fn as_of(self) -> Option<WallMillis> {
        if let Self::AsOf(time) = self {
            Some(time)
        } else {
            None
        }
    }

    /// Returns `self` for a point-in-time read, or `default` otherwise. Use this to keep a
    /// follow-up read at the same point in time as the original read.
    #[must_use]
    pub fn or(self, default: Self) -> Self {
        self.as_of().map_or(default, Self::AsOf)
    }
}

/// A request for one committed version of an object.
#[derive(Debug, Clone)]
pub struct Lookup {
    pub key: ObjectKey,
    /// The version to return, or `None` for the current version.
    pub version: Option<VersionNumber>,
    pub freshness: Freshness,
}

/// The result of a [`Lookup`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LookupResult {
    /// The version, or `None` if it does not exist or is deleted.
    pub committed: Option<Box<CommittedVersion>>,
    /// The last log index that the responding replica had applied.
    pub applied: LogIndex,
}

/// A request to list a tenant's objects, studies or buckets in key order.
#[derive(Debug, Clone)]
pub struct List {
    pub tenant: Tenant,
    /// The objects or collections to list.
    pub scope: ListScope,
    /// The continuation token from the previous page, or empty for the first page.
    pub page_token: Vec<u8>,
    /// The maximum number of rows to return, up to `LIST_ROWS_MAX`.
    pub rows_max: usize,
    pub freshness: Freshness,
}

/// The page, row and scope types of a listing.
pub use pacsvault_model::catalog::query::{
    CollectionRow, ListScope, OutdatedPage, Page as ListPage,
};

/// A request to find instances by SOP Instance UID when their study and series are unknown.
#[derive(Debug, Clone)]
pub struct Locate {
    pub tenant: Tenant,
    /// The SOP Instance UIDs. The list has 1 to
    /// [`LIST_ROWS_MAX`](pacsvault_model::limits::LIST_ROWS_MAX) entries.
    pub instances: Vec<Uid>,
    pub freshness: Freshness,
}

/// The result of a [`Locate`] request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocateResult {
    /// The current versions of the matching instances. An unknown UID has no result, and a UID that
    /// occurs in several series has several results.
    pub versions: Vec<CommittedVersion>,
    /// The number of UIDs that were processed, counted from the start of the request.
    pub processed_count: usize,
}

/// The DICOM query level, which determines the entity that each result row represents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindLevel {
    /// One row per patient, identified by Patient ID and Issuer of Patient ID.
    Patient,
    /// One row per study. A study that contains instances of several patients has one row for each
    /// patient.
    Study,
    /// One row per series.
    Series,
    /// One row per instance.
    Instance,
}

/// A request to search for patients, studies, series or instances by DICOM attributes.
#[derive(Debug, Clone)]
pub struct Find {
    pub tenant: Tenant,
    /// The entity that each result row represents.
    pub level: FindLevel,
    /// The filters, in DICOM query matching syntax. A row must match all of them.
    pub filters: Vec<Attribute>,
    /// Whether to match person names by word prefix.
    pub fuzzy: bool,
    /// The tag to sort by, and whether the order is descending. The default is by study time,
    /// newest first.
    pub order: Option<(u32, bool)>,
    /// The number of matching rows to skip.
    pub skip_rows: u64,
    /// The continuation token from the previous page, or empty for the first page.
    pub page_token: Vec<u8>,
    /// The maximum number of rows to return, up to `LIST_ROWS_MAX`.
    pub page_size: usize,
    /// Whether to return the total number of matching rows in [`FindPage::total`].
    pub count: bool,
    pub freshness: Freshness,
}

impl Find {
    /// Returns a linearizable search for a first page of up to `rows_max` rows, in the default order.
    pub fn new(
        tenant: &Tenant,
        level: FindLevel,
        filters: Vec<Attribute>,
        rows_max: usize,
    ) -> Self {
        Self {
            tenant: tenant.clone(),
            level,
            filters,
            fuzzy: false,
            order: None,
            skip_rows: 0,
            page_token: Vec::new(),
            page_size: rows_max.min(pacsvault_model::limits::LIST_ROWS_MAX),
            count: false,
            freshness: Freshness::Linearizable,
        }
    }
}

/// One page of search results.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FindPage {
    /// The attributes of each result row, ordered by tag.
    pub rows: Vec<Vec<Attribute>>,
    /// The token for the next page, or empty on the last page. Earlier pages may contain fewer rows
    /// than requested, or none.
    pub next_page_token: Vec<u8>,
    /// The total number of matching rows, if [`Find::count`] was set.
    pub total: Option<u64>,
}

/// A request to list the records that are encrypted with an older key generation.
#[derive(Debug, Clone)]
pub struct FindOutdated {
    /// The current key generation. Records of earlier generations are returned.
    pub current_generation: u32,
    /// The continuation token from the previous page, or empty for the first page.
    pub page_token: Vec<u8>,
}

/// The status of a volume, as reported by its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeStatus {
    pub volume: VolumeId,
    /// The directory on its host. Empty for a bucket.
    pub path: String,
    /// The state that the node observes, which can differ from the state in the layout.
    pub state: VolumeState,
    /// The reason why the volume is not `Up`, or empty if it is.
    pub reason: String,
    /// The number of shards on the volume.
    pub shards: u64,
    /// The space used by live records.
    pub used_bytes: u64,
    /// The free space on the volume's disk.
    pub free_bytes: u64,
    pub limits: SpaceLimits,
    /// The maximum space that the volume can use.
    pub capacity_bytes: u64,
    /// How recently the shards were verified. The shard store leaves this empty, and the node fills
    /// it in.
    pub scrub: ScrubStatus,
}

/// One node's view of itself and of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node ID, or `None` if the node has not joined a cluster.
    pub node: Option<NodeId>,
    pub name: NodeName,
    pub site: SiteName,
    /// The `host:port` address that the node advertises.
    pub address: String,
    pub binary_version: String,
    /// The cluster ID in the node's certificate.
    pub cluster: ClusterId,
    /// The current leader, if the node knows of one.
    pub leader: Option<NodeId>,
    /// The node's current Raft term.
    pub term: Term,
    /// The index of the last entry in the node's Raft log.
    pub last_log: LogIndex,
    /// The term of the entry at `last_log`.
    pub last_term: Term,
    /// The index of the last entry applied to the node's catalog replica.
    pub applied: LogIndex,
    /// The rolling digest of the catalog at `applied`.
    pub state_digest: Digest,
    /// The voters in the latest Raft membership that the node knows of.
    pub voters: Vec<NodeId>,
    /// The learners in the latest Raft membership that the node knows of.
    pub learners: Vec<NodeId>,
    pub volumes: Vec<VolumeStatus>,
    /// The current conditions that need an operator's attention.
    pub warnings: Vec<Warning>,
}

/// A condition that needs an operator's attention. It describes the moment at which it is reported
/// and is not stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// A stable code, such as `PV-CLOCK-SKEW`. Each code is documented in `docs/reference/errors/`.
    pub code: ErrorCode,
    /// A description of the problem that names the affected components.
    pub message: String,
    /// The recommended action.
    pub action: String,
}

impl Warning {
    pub fn new(code: ErrorCode, message: impl Into<String>, action: impl Into<String>) -> Self {
        Self {
            code,
            message: shorten(message.into(), MESSAGE_TEXT_BYTES_MAX),
            action: action.into(),
        }
    }
}

/// An operator's request to create a cluster whose only member is the receiving node.
#[derive(Debug, Clone)]
pub struct InitCluster {
    /// The initial profiles, of which the first becomes the default. At least one is required.
    pub profiles: Vec<pacsvault_model::layout::Profile>,
    /// The time on the client's clock, or `None` to skip the comparison with the node's clock.
    pub client_time: Option<WallMillis>,
    /// Whether to start with the permissive development policy instead of denying by default.
    pub development_policy: bool,
}

/// Confirms that a node is a member of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JoinResult {
    pub node: NodeId,
    /// The ID of the cluster that the node joined.
    pub cluster: ClusterId,
    /// The incarnation of the node that joined, as given in its request.
    pub incarnation: Incarnation,
}

/// An operator's request to transfer leadership to another node.
#[derive(Debug, Clone, Copy)]
pub struct TransferLeader {
    /// The voter that should become the leader.
    pub to: NodeId,
}

/// A request from a node or an operator to read shards from disk and verify them immediately.
#[derive(Debug, Clone)]
pub struct VerifyShards {
    /// The volume on the receiving node that stores the shards.
    pub volume: VolumeId,
    /// The shards to verify. The list has 1 to `LIST_ROWS_MAX` entries.
    pub shards: Vec<ShardId>,
}

/// The result of reading one shard from disk and verifying it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShardVerification {
    /// The shard is intact and belongs to the stripe with this Merkle root.
    Valid(Digest),
    /// The volume does not contain the shard. The value is the volume's
    /// [epoch](pacsvault_model::shard::DurableShard::epoch).
    Missing(u64),
    /// The shard is corrupt. The value is a human-readable description.
    Corrupt(String),
}

/// An empty reply, which confirms that the operation has completed or started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Accepted;

/// The destination of an RPC.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target {
    /// The `host:port` address.
    pub address: String,
    /// The name that the server's certificate must contain, or `None` to accept any node of the
    /// cluster.
    pub name: Option<NodeName>,
}
