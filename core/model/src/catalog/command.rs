//! The commands that can change the catalog, and their outcomes.

use bytes::Bytes;

use crate::{
    catalog::{
        audit::Accessed,
        buckets::{Change, Put},
        history::Point,
        recovery,
        reports::Report,
        retention::Pseudonym,
        shares::Share,
        staged::{Settle, Stage},
        tiering,
    },
    encoding::v1,
    ids::{
        ClusterId, Digest, Extent, Incarnation, LogIndex, NodeId, NodeName, ObjectKey, ProfileName, ShardIndex,
        SiteName, Span, StripeIndex, Tenant, Uid, VersionNumber, VolumeId, WallMillis, WriteId,
    },
    layout::{NodeState, Profile, Roles, VolumeState},
    policy::Policy,
    shard::ShardId,
};

pub use super::record::{CommitRecord, CommittedVersion, Deletion, Moved, StripeRecord};
pub use crate::attribute::Attribute;

/// The highest cluster version that this build supports. [`Command::version`] never exceeds it.
///
/// After a release, increase this number for every change that a replica of that release would not read or apply
/// identically, and keep the old behavior until the layout's `format` reaches the new number.
pub const COMMANDS_VERSION: u32 = 1;

/// The cluster version that [`Command::InitCluster`] establishes.
pub const INITIAL_CLUSTER_VERSION: u32 = 1;

/// A change to the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// First command of a cluster: its identity and profiles.
    InitCluster {
        /// From the certificate authority.
        cluster: ClusterId,
        /// At least the default one.
        profiles: Vec<Profile>,
        /// Profile of writes that name none.
        default_profile: ProfileName,
    },
    /// A node asks to be part of the cluster. Same name and incarnation again: answers the same id, updates the address.
    JoinNode(JoinNode),
    /// Changes whether a node counts.
    SetNodeState {
        /// Which node.
        node: NodeId,
        /// Into which state.
        state: NodeState,
    },
    /// Adds a formatted volume to a node of the cluster.
    AddVolume {
        /// Owner.
        node: NodeId,
        /// Its identity.
        volume: VolumeId,
        /// Bytes it may hold.
        capacity_bytes: u64,
    },
    /// Changes whether a volume counts. From `Fenced` only [`Command::UnfenceVolume`] leads away.
    SetVolumeState {
        /// Which volume.
        volume: VolumeId,
        /// Into which state.
        state: VolumeState,
    },
    /// Adds or replaces a profile; refused when its contract cannot hold on the present layout.
    SetProfile {
        /// The profile; its version is set by `apply`.
        profile: Profile,
        /// Make it the default of writes that name none.
        make_default: bool,
    },
    /// Makes a written instance true and visible.
    Commit(Box<CommitRecord>),
    /// Deletes one version, or all versions, of a key: into the trash, where its tenant has one.
    Delete {
        /// Which key.
        key: ObjectKey,
        /// Only this version; all when absent.
        version: Option<VersionNumber>,
    },
    /// The proposer's state digest after `index`; a replica that remembers another digest has diverged and stops.
    CompareDigest {
        /// Digest is of the state after this entry.
        index: LogIndex,
        /// The proposer's rolling state digest.
        digest: Digest,
    },
    /// Puts a version of commands and formats in force; refused while a member does not understand it.
    Activate {
        /// From then on; going back is refused, repeating it changes nothing.
        version: u32,
    },
    /// Makes new holders of shards true, whose bytes are durable there.
    Relocate(Relocate),
    /// The owner of `volume` found these shards missing or damaged on it: they count as absent until repaired.
    /// Shards that the catalog does not place there are skipped.
    ReportDamage {
        /// Where.
        volume: VolumeId,
        /// Which.
        shards: Vec<ShardId>,
    },
    /// A stripe cannot be repaired for now: it is remembered with the reason and blocks nothing.
    Quarantine {
        /// Of which instance.
        instance: WriteId,
        /// Which stripe.
        stripe: StripeIndex,
        /// For people.
        reason: String,
    },
    /// Forgets all quarantined stripes, so that they are tried again.
    RetryQuarantined,
    /// Gives a live version another encoding of the same content.
    Replace(Box<Replace>),
    /// The profile that a study's instances are to have; background re-encoding brings it about. `None` leaves
    /// them as they are.
    SetStudyProfile {
        /// Owner.
        tenant: Tenant,
        /// Which study.
        study: Uid,
        /// A profile of the layout.
        profile: Option<ProfileName>,
    },
    /// Begins or ends emptying a node or a volume; refused, with the arithmetic, when a profile could not keep
    /// its contract without it.
    SetDrain {
        /// What.
        target: DrainTarget,
        /// Begin or end.
        draining: bool,
    },
    /// Lets a fenced volume return, on an operator's word: it is away until its node has proven that it takes writes
    /// and holds what the catalog counts there.
    UnfenceVolume {
        /// Which.
        volume: VolumeId,
    },
    /// Lets one node be stopped on purpose; refused while another one may be.
    GrantLease {
        /// Which node.
        node: NodeId,
        /// When its present process began.
        began: WallMillis,
        /// For how long, in milliseconds of catalog time.
        lasts_ms: u64,
    },
    /// Ends this lease, because its node is back. Changes nothing when there is another one by now.
    EndLease(Lease),
    /// Gives something another encryption with a newer key of its tenant.
    Rewrap(Rewrap),
    /// A seal whose shards are still under way ([`super::staged`]). Answered with the record that it is to be.
    Stage(Box<Stage>),
    /// Makes a staged seal a version, or forgets it.
    Settle(Settle),
    /// Access, audit and retention.
    Govern(Box<Govern>),
    /// A seal as S3 means it.
    Put(Box<Put>),
    /// A change of a bucket, or of something in it.
    Bucket(Box<Change>),
}

impl Command {
    /// Returns the cluster version that must be active before this command can enter the log.
    pub fn version(&self) -> u32 {
        match self {
            // The command that raises the cluster version must be valid at every version.
            Self::Activate { .. } => 0,
            Self::InitCluster { .. }
            | Self::JoinNode(_)
            | Self::AddVolume { .. }
            | Self::SetProfile { .. }
            | Self::Delete { .. }
            | Self::CompareDigest { .. }
            | Self::SetNodeState { .. }
            | Self::SetVolumeState { .. }
            | Self::Relocate(_)
            | Self::ReportDamage { .. }
            | Self::Quarantine { .. }
            | Self::RetryQuarantined
            | Self::SetStudyProfile { .. }
            | Self::SetDrain { .. }
            | Self::UnfenceVolume { .. }
            | Self::GrantLease { .. }
            | Self::EndLease(_)
            | Self::Rewrap(_)
            | Self::Commit(_)
            | Self::Stage(_)
            | Self::Settle(_)
            | Self::Replace(_)
            | Self::Put(_)
            | Self::Bucket(_) => 1,
            Self::Govern(govern) => govern.version(),
        }
    }

    /// Returns the command that raises a new cluster to [`COMMANDS_VERSION`], or `None` if it starts at that version.
    pub fn activate_newest_version() -> Option<Self> {
        (COMMANDS_VERSION > INITIAL_CLUSTER_VERSION).then_some(Self::Activate { version: COMMANDS_VERSION })
    }
}

/// What is to be emptied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DrainTarget {
    /// All volumes of a node.
    Node(NodeId),
    /// One volume.
    Volume(VolumeId),
}

/// New holders for shards of one stripe: a compare-and-swap on its record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relocate {
    /// Of which instance.
    pub instance: WriteId,
    /// Which stripe.
    pub stripe: StripeIndex,
    /// Placement that the mover saw; refused when it is another by now.
    pub expected: Vec<VolumeId>,
    /// Persisted bits that the mover saw; refused when they are others by now.
    pub persisted: u32,
    /// Shards that are durable on new holders, or again on their old ones; each shard once.
    pub moves: Vec<(ShardIndex, VolumeId)>,
    /// Catalog time after which it is refused: at most [`RELOCATE_WINDOW_MILLIS`](crate::limits::RELOCATE_WINDOW_MILLIS) after the
    /// catalog time that the mover read *before* it asked a new holder to write. Thereby a holder knows when a copy that is
    /// named nowhere can no longer become named, and may be swept.
    pub not_after: WallMillis,
}

/// Another encoding of the content of a live version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replace {
    /// The new encoding: key, size, digest, media type and attributes equal those of the record replaced; it
    /// keeps the contract of its profile, or the command is refused.
    pub seal: CommitRecord,
    /// Version of the key.
    pub version: VersionNumber,
    /// The attempt whose record it replaces; refused when it is another by now.
    pub replaces: WriteId,
}

/// What is encrypted with a key of its tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wrapped {
    /// The key of a content.
    Key(WriteId),
    /// Attributes that instances share.
    Shared(SharedName),
}

/// Names attributes that instances of a study share.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SharedName {
    /// Owner.
    pub tenant: Tenant,
    /// Which study.
    pub study: Uid,
    /// Which of its.
    pub id: [u8; 8],
}

/// The same with another key: a compare-and-swap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rewrap {
    /// What.
    pub what: Wrapped,
    /// As it is now; refused when it is another by then.
    pub before: Bytes,
    /// As it is to be.
    pub after: Bytes,
}

/// What a node says of itself when it asks to join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinNode {
    /// From its certificate.
    pub name: NodeName,
    /// This life of its data directory.
    pub incarnation: Incarnation,
    /// Failure domain.
    pub site: SiteName,
    /// `host:port` for peers and clients.
    pub address: String,
    /// What it does.
    pub roles: Roles,
    /// Formatted volumes with their capacities in bytes.
    pub volumes: Vec<(VolumeId, u64)>,
    /// Highest command and format version it understands.
    pub version: u32,
}

/// Why `apply` refused a command. Each is final for this proposal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The cluster was already initialised, or not yet.
    #[error("the cluster is {0}")]
    ClusterState(String),
    /// The same name is a member with another incarnation.
    #[error(
        "node {name} is already a member with a different data directory; mount or restore the original directory. If \
         it is permanently lost, run `pacsvault node remove {name} --lost` and then join this node as a new member"
    )]
    NameTaken {
        /// The name.
        name: NodeName,
        /// Its present holder.
        node: NodeId,
    },
    /// A node, volume or profile is unknown.
    #[error("{0} does not exist in this cluster")]
    Unknown(String),
    /// Not allowed in the present state.
    #[error("{0}")]
    NotAllowed(String),
    /// The contract cannot hold; carries the arithmetic.
    #[error("{0}")]
    Impossible(String),
    /// A volume of the placement has been fenced since. Place again and retry as a new attempt.
    #[error("volume {volume} was fenced after the shards were placed; retry the write")]
    Fenced {
        /// Which volume.
        volume: VolumeId,
    },
    /// The persisted set survives less than required.
    #[error("the stored shards of stripe {stripe} do not provide the required redundancy: {why}")]
    TooWeak {
        /// Index of the stripe.
        stripe: u32,
        /// The failure set that would lose it.
        why: String,
    },
    /// The attempt began too long ago.
    #[error(
        "the write has expired: according to the writer's clock, it started {} before the earliest start time that \
         the cluster accepts; retry the write, and if it fails again, correct the writer's clock",
        span(.began, .horizon)
    )]
    WindowClosed {
        /// Time in the instance id.
        began: u64,
        /// `catalog_time − write_window`.
        horizon: u64,
    },
    /// The attempt claims to begin so far in the future that nobody could sweep it.
    #[error(
        "the writer's clock is {} ahead of the cluster's clock; correct the writer's clock and retry the write",
        span(.now, .began)
    )]
    ClockAhead {
        /// Time in the instance id.
        began: u64,
        /// Catalog time.
        now: u64,
    },
    /// A seal contradicts itself or the catalog: a coordinator bug or an attack.
    #[error("malformed catalog update: {0}")]
    Malformed(String),
    /// Key or version not found.
    #[error("{0} not found")]
    NotFound(String),
    /// What the command was decided on has changed since. Look again and decide anew.
    #[error("{0} was modified concurrently")]
    Changed(String),
    /// A write of the same key is staged. Ask again when it is settled.
    #[error("another write to this key is being committed; nothing was changed; retry the request")]
    Unsettled,
    /// A legal hold forbids it.
    #[error("{0}")]
    Held(String),
    /// Retention forbids it.
    #[error("{0}")]
    Retained(String),
    /// A burst has stopped deleting in this tenant.
    #[error(
        "deletions in tenant {0} are suspended because the hourly deletion limit was reached; an operator can resume \
         them with `pacsvault trash resume --tenant {0}`"
    )]
    Stopped(String),
    /// The trash of this tenant is at its bound.
    #[error(
        "cannot delete: the trash of tenant {0} has reached its size limit; review it with `pacsvault trash list \
         --tenant {0}`"
    )]
    TrashFull(String),
    /// A condition of the request does not hold.
    #[error("{0}")]
    Unmet(String),
    /// It needs a second person.
    #[error("{0}")]
    Unapproved(String),
    /// This subject may do nothing.
    #[error("permission denied: {0} is blocked")]
    Revoked(String),
    /// The command is of a version that is not in force yet.
    #[error(
        "this operation requires cluster version {needed}, but version {present} stays active until every node is \
         upgraded; finish the upgrade (`pacsvault status` shows node versions) and retry"
    )]
    UpgradePending {
        /// Version of the command.
        needed: u32,
        /// Version in force.
        present: u32,
    },
}

/// The time between two wall clocks' milliseconds, for people.
fn span(from: &u64, to: &u64) -> Span {
    Span(to.saturating_sub(*from))
}

/// What a command answered.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// Done, nothing to tell.
    Done,
    /// The node's id.
    Joined(NodeId),
    /// Sealed now, or found sealed by an earlier attempt (`first` is false).
    Sealed {
        /// The record.
        sealed: Box<CommittedVersion>,
        /// False when an earlier attempt with the same id or the same key and digest had sealed it.
        first: bool,
    },
    /// Marked as deleted, now or before.
    Deleted {
        /// Versions that this command marked; none when all were marked before.
        versions: Vec<VersionNumber>,
        /// Index of this command's entry: a state that has applied it does not show what was to be deleted.
        index: LogIndex,
    },
    /// Refused.
    Rejected(Rejection),
}

/// A change of access, audit or retention.
#[derive(Debug, Clone, PartialEq)]
pub enum Govern {
    /// Replaces the policy whose version it has.
    SetPolicy(Policy),
    /// Somebody is shown something, or was refused.
    Record(Accessed),
    /// What the rules say of a study.
    Retain {
        /// Which study.
        extent: Extent,
        /// As it was after this entry.
        seen: LogIndex,
        /// By which policy.
        policy_version: u64,
        /// Its patients and dates.
        found: v1::Retention,
    },
    /// Places the hold of this name, with an encrypted reason.
    Hold(Extent, String, Bytes),
    /// Ends the hold of this name.
    Release(Extent, String),
    /// Takes up to [`super::trash::VERSIONS_AT_ONCE`] versions out of the trash.
    Restore(Extent),
    /// Gives up as many now.
    Purge(Extent),
    /// Makes an earlier version the current one.
    Revert(ObjectKey, Point),
    /// Destroys the keys of a study that is deleted.
    Erase(Extent),
    /// Moves a study towards the cold tier, or back.
    Tier(Extent, tiering::Step),
    /// Lets a tenant delete again after a burst.
    Resume(Tenant),
    /// Lets the origin read this patient's studies, for an encrypted reason.
    Emergency(Tenant, Pseudonym, Bytes),
    /// Makes a share.
    Share(Box<Share>),
    /// Ends the share of this study with this id.
    Unshare(Extent, String),
    /// A step of a recovery from a backup.
    Recover(recovery::Step),
    /// How a backup, a verification, a drill or a medium has turned out.
    Report(Report),
    /// Asks for a second person's approval.
    Request(Vec<Command>),
    /// Carries out the request with this digest.
    Approve(Digest),
    /// Forgets it.
    Decline(Digest),
    /// So many milliseconds have passed since the retention clock showed this. Does what is due.
    Tick(WallMillis, u64),
}

impl Eq for Govern {}

impl Govern {
    /// Returns the cluster version that this command requires. See [`Command::version`].
    fn version(&self) -> u32 {
        match self {
            Self::Recover(step) => step.version(),
            Self::Request(commands) => commands.iter().map(Command::version).fold(1, u32::max),
            Self::SetPolicy(_)
            | Self::Record(_)
            | Self::Retain { .. }
            | Self::Hold(..)
            | Self::Release(..)
            | Self::Restore(_)
            | Self::Purge(_)
            | Self::Revert(..)
            | Self::Erase(_)
            | Self::Tier(..)
            | Self::Resume(_)
            | Self::Emergency(..)
            | Self::Share(_)
            | Self::Unshare(..)
            | Self::Report(_)
            | Self::Approve(_)
            | Self::Decline(_)
            | Self::Tick(..) => 1,
        }
    }
}

impl From<Govern> for Command {
    fn from(govern: Govern) -> Self {
        Self::Govern(Box::new(govern))
    }
}

/// Who may be stopped, and for how long that holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    /// Which node.
    pub node: NodeId,
    /// When the process began that is to be stopped, by its own clock: one that began at another time is its successor.
    pub began: WallMillis,
    /// Catalog time from which on it holds no more, whether the node is back or not.
    pub until: WallMillis,
}
