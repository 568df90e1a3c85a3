//! The validated request and response types of the RPCs. Plain reports use the generated protobuf types instead.

use bytes::Bytes;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    codes::ErrorCode,
    health::report::ScrubAge,
    ids::{
        ClusterId, Digest, Incarnation, LogIndex, NodeId, NodeName, ObjectKey, SiteName, Tenant, Term, Uid,
        VersionNumber, VolumeId, WallMillis,
    },
    layout::VolumeState,
    shard::{ShardHeader, ShardId},
};

/// Write one shard durably.
#[derive(Debug, Clone)]
pub struct PutShard {
    /// On which volume of the node.
    pub volume: VolumeId,
    /// Its header.
    pub header: ShardHeader,
    /// Its bytes, `header.shard_bytes()` of them.
    pub data: Bytes,
    /// Why: repair may use room that is kept back from new content. Nodes only.
    pub repair: bool,
}

/// Read one shard, whole or in part.
#[derive(Debug, Clone)]
pub struct GetShard {
    /// On which volume of the node.
    pub volume: VolumeId,
    /// Which shard.
    pub id: ShardId,
    /// First byte wanted.
    pub offset_bytes: u64,
    /// Bytes wanted; to the end of the shard at most.
    pub len_bytes: u64,
    /// Repair or re-encoding reads: no client waits for it, so background work need not yield to it.
    pub background: bool,
}

/// Bytes of a shard, verified by the volume against their chunk checksums. They begin at the chunk boundary at or
/// below the offset asked for, and end at the one at or above its end.
#[derive(Debug, Clone)]
pub struct ShardData {
    /// Header as recorded.
    pub header: ShardHeader,
    /// Offset of `data` in the shard; a multiple of `CHUNK_BYTES`.
    pub offset_bytes: u64,
    /// Whole chunks.
    pub data: Bytes,
}

/// The consistency requirement for a catalog read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// Reads from a replica that has applied at least this log index. Index 0 accepts any replica state. A lookup that
    /// finds nothing is retried as `Linearizable`.
    AtLeast(LogIndex),
    /// Reads a state that includes every write committed before the request started.
    Linearizable,
    /// Reads the state at the given catalog time, with the same consistency as `Linearizable`.
    AsOf(WallMillis),
}

impl Freshness {
    /// Returns the requested time for a point-in-time read, or `None` otherwise.
    pub fn as_of(self) -> Option<WallMillis> {
        if let Self::AsOf(time) = self { Some(time) } else { None }
    }

    /// Returns `self` for a point-in-time read, or `present` otherwise. Use this to keep a follow-up read at the same
    /// point in time as the original read.
    #[must_use]
    pub fn or(self, present: Self) -> Self {
        self.as_of().map_or(present, Self::AsOf)
    }
}

/// Find one sealed instance.
#[derive(Debug, Clone)]
pub struct Lookup {
    /// Key.
    pub key: ObjectKey,
    /// This version; the newest that is not deleted when absent.
    pub version: Option<VersionNumber>,
    /// How fresh.
    pub freshness: Freshness,
}

/// What a [`Lookup`] found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// `None`: not stored, or deleted.
    pub sealed: Option<Box<CommittedVersion>>,
    /// Index of the replica that answered.
    pub applied: LogIndex,
}

/// A request to list a tenant's objects, studies or buckets in key order.
#[derive(Debug, Clone)]
pub struct List {
    /// The tenant whose data is listed.
    pub tenant: Tenant,
    /// The objects or collections to list.
    pub scope: Scope,
    /// The continuation token from the previous page, or empty for the first page.
    pub page_token: Vec<u8>,
    /// The maximum number of rows to return, up to `LIST_ROWS_MAX`.
    pub rows_max: usize,
    /// The consistency requirement for the read.
    pub freshness: Freshness,
}

/// A page of a listing, its rows per study or bucket, and what can be listed.
pub use pacsvault_model::catalog::query::{CollectionRow, OutdatedPage, Page as ListPage, Scope};

/// Find instances by SOP Instance UID alone.
#[derive(Debug, Clone)]
pub struct Locate {
    /// Owner.
    pub tenant: Tenant,
    /// 1 to [`LIST_ROWS_MAX`](pacsvault_model::limits::LIST_ROWS_MAX) of them.
    pub instances: Vec<Uid>,
    /// How fresh.
    pub freshness: Freshness,
}

/// What a [`Locate`] found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Located {
    /// Newest versions: more than one of a UID that was given twice, none of one that is not stored.
    pub found: Vec<CommittedVersion>,
    /// So many UIDs, from the first one, were looked for.
    pub looked: usize,
}

/// The DICOM query level, which determines the entity that each result row represents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindLevel {
    /// One row per patient, identified by Patient ID and Issuer of Patient ID.
    Patient,
    /// One row per study. A study that contains instances of several patients has one row for each patient.
    Study,
    /// One row per series.
    Series,
    /// One row per instance.
    Instance,
}

/// A request to search for patients, studies, series or instances by DICOM attributes.
#[derive(Debug, Clone)]
pub struct Find {
    /// The tenant whose data is searched.
    pub tenant: Tenant,
    /// The entity that each result row represents.
    pub level: FindLevel,
    /// The filters, in DICOM query matching syntax. A row must match all of them.
    pub filters: Vec<Attribute>,
    /// Whether to match person names by word prefix.
    pub fuzzy: bool,
    /// The tag to sort by, and whether the order is descending. The default is by study time, newest first.
    pub order: Option<(u32, bool)>,
    /// The number of matching rows to skip.
    pub skip_rows: u64,
    /// The continuation token from the previous page, or empty for the first page.
    pub page_token: Vec<u8>,
    /// The maximum number of rows to return, up to `LIST_ROWS_MAX`.
    pub page_size: usize,
    /// Whether to return the total number of matching rows in [`FoundPage::total`].
    pub count: bool,
    /// The consistency requirement for the read.
    pub freshness: Freshness,
}

/// One page of search results.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FoundPage {
    /// The attributes of each result row, ordered by tag.
    pub rows: Vec<Vec<Attribute>>,
    /// The token for the next page, or empty on the last page. Earlier pages may contain fewer rows than requested, or
    /// none.
    pub next_page_token: Vec<u8>,
    /// The total number of matching rows, if [`Find::count`] was set.
    pub total: Option<u64>,
}

/// What is encrypted with a key older than generation `newest`?
#[derive(Debug, Clone)]
pub struct FindOutdated {
    /// The present generation.
    pub newest: u32,
    /// Continue after this.
    pub after: Vec<u8>,
}

/// State of one volume as its node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeStatus {
    /// Which.
    pub volume: VolumeId,
    /// What the node would say of it.
    pub state: VolumeState,
    /// Why it is not `Up`; empty otherwise.
    pub reason: String,
    /// Shards held.
    pub shards: u64,
    /// Bytes in live records.
    pub used_bytes: u64,
    /// Bytes still free on its disk.
    pub free_bytes: u64,
    /// Bytes it may hold.
    pub capacity_bytes: u64,
    /// Age of its verification; empty from a store alone, filled in by its node.
    pub scrub: ScrubAge,
}

/// How the [`NodeStatus::binary_version`] of a node ends whose fault port is open: it does not behave as its version would.
pub const FAULTS_SUFFIX: &str = "+faults";

/// How one node sees itself and the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStatus {
    /// Its id; absent before it joined.
    pub node: Option<NodeId>,
    /// Its name.
    pub name: NodeName,
    /// Its site.
    pub site: SiteName,
    /// `host:port` that it tells others to dial.
    pub address: String,
    /// Version of its binary.
    pub binary_version: String,
    /// Which cluster its certificate names.
    pub cluster: ClusterId,
    /// Who leads, as far as it knows.
    pub leader: Option<NodeId>,
    /// Its term.
    pub term: Term,
    /// Last index in its log.
    pub last_log: LogIndex,
    /// Term of that entry.
    pub last_term: Term,
    /// Last index applied to its catalog.
    pub applied: LogIndex,
    /// Rolling digest of its catalog at `applied`.
    pub state_digest: Digest,
    /// Voters of the effective membership.
    pub voters: Vec<NodeId>,
    /// Learners of the effective membership.
    pub learners: Vec<NodeId>,
    /// Its volumes.
    pub volumes: Vec<VolumeStatus>,
    /// On what an operator must act, as it knows now.
    pub warnings: Vec<Warning>,
}

/// Something on which an operator must act. True at the moment it is told; nothing remembers it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// Stable code with a page in `docs/reference/errors/`, such as `PV-CLOCK-SKEW`.
    pub code: ErrorCode,
    /// What is wrong, with the names of what it concerns.
    pub message: String,
    /// What to do.
    pub action: String,
}

impl Warning {
    /// A warning.
    pub fn new(code: ErrorCode, message: impl Into<String>, action: impl Into<String>) -> Self {
        Self { code, message: message.into(), action: action.into() }
    }
}

/// Operator, to a node that is not a member: ask these nodes to be let in.
#[derive(Debug, Clone)]
pub struct JoinVia {
    /// Whom to ask.
    pub seeds: Vec<Target>,
}

/// Operator: make a new cluster of this node alone.
#[derive(Debug, Clone)]
pub struct InitCluster {
    /// Profiles of the new cluster, the default one first; empty for the built-in ones.
    pub profiles: Vec<pacsvault_model::layout::Profile>,
    /// What the operator's clock shows; absent when it is not to be compared.
    pub asked_at: Option<WallMillis>,
}

/// A node is a member now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Joined {
    /// Id given to the node.
    pub node: NodeId,
    /// Of the layout after joining.
    pub cluster: ClusterId,
    /// Echo of the incarnation that joined.
    pub incarnation: Incarnation,
}

/// Operator: hand leadership to another node.
#[derive(Debug, Clone, Copy)]
pub struct TransferLeader {
    /// To whom.
    pub to: NodeId,
}

/// Node or operator: prove these shards from the disk now.
#[derive(Debug, Clone)]
pub struct VerifyShards {
    /// On which volume of the node.
    pub volume: VolumeId,
    /// At most `LIST_ROWS_MAX` of them.
    pub shards: Vec<ShardId>,
}

/// What proving one shard from the disk found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShardProof {
    /// It is sound and belongs to the stripe with this root.
    Sound(Digest),
    /// It is not there, in this [epoch](pacsvault_model::shard::DurableShard::epoch) of the volume.
    Missing(u64),
    /// It is there and damaged: where, in words.
    Damaged(String),
}

/// Nothing to tell: it is done, or has begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Accepted;

/// Where a call goes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target {
    /// `host:port`.
    pub address: String,
    /// Name that the other side's certificate must carry; any node of the cluster when absent.
    pub name: Option<NodeName>,
}
