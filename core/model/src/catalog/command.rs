//! The commands that can change the catalog, and their outcomes.

use bytes::Bytes;

use crate::{
    catalog::{
        audit::{AccessEvent, JournalEntry},
        buckets::{BucketChange, Put},
        expunge::Expunge,
        gateways::GatewayName,
        history::RestorePoint,
        identity::IdentityCommand,
        open_pack::{OpenPackCommand, OpenPackId},
        pack::PackCommand,
        recovery,
        removal::{Removal, RemovalMode},
        reports::Report,
        retention::Pseudonym,
        shares::Share,
        tiering,
    },
    config::ConfigChange,
    encoding::v1,
    ids::{
        ClusterId, Digest, DisplayDuration, Incarnation, LogIndex, NodeId, NodeName, ObjectKey,
        ObjectScope, ProfileName, ShardIndex, SiteName, StripeIndex, StudyLabel, Tenant, Uid,
        VersionNumber, VolumeId, WallMillis, WriteId,
    },
    layout::{NodeState, Profile, Roles, VolumeState},
    policy::Policy,
    shard::ShardId,
};

pub use super::record::{
    CommitRecord, CommittedVersion, Deletion, Relocation, Section, StripeRecord,
};
pub use pacsvault_dicom::Attribute;

/// The highest cluster version that this build supports. [`Command::version`] never exceeds it.
///
/// Increase this number for any change that would make this build read or apply a command
/// differently from the last release. Keep the old behavior until the active cluster version
/// reaches the new number.
pub const COMMANDS_VERSION: u32 = 1;

/// The cluster version that [`Command::InitCluster`] establishes.
pub const INITIAL_CLUSTER_VERSION: u32 = 1;

/// A change to the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Sets the identity and profiles of a new cluster. This is the first command in the log.
    InitCluster {
        /// The cluster ID from the certificate authority.
        cluster: ClusterId,
        /// The initial profiles, which must include the default profile.
        profiles: Vec<Profile>,
        /// The profile for writes that do not specify one.
        default_profile: ProfileName,
    },
    /// Adds a node to the cluster. Repeating the command with the same name and incarnation returns
    /// the same node ID and updates the address.
    JoinNode(JoinNode),
    /// Changes the state of a node, which determines whether its shards are available.
    SetNodeState { node: NodeId, state: NodeState },
    /// Removes an empty node despite the risks that [`crate::layout::removal`] finds.
    ForceRemoveNode { node: NodeId },
    /// Fences a volume even if stored data or a profile depends on it.
    ForceFenceVolume { volume: VolumeId },
    /// Adds the size of all stripes, including parity, to the history of daily usage.
    RecordUsage { stored_bytes: u64 },
    /// Adds a formatted volume to a node.
    AddVolume {
        node: NodeId,
        volume: VolumeId,
        capacity_bytes: u64,
    },
    /// Changes the state of a volume. Only [`Command::UnfenceVolume`] ends an operator's fence.
    SetVolumeState {
        volume: VolumeId,
        state: VolumeState,
    },
    /// Adds or replaces a profile. The command is rejected if the current layout cannot meet the
    /// profile's durability target.
    SetProfile {
        /// The new profile. `apply` assigns its version.
        profile: Profile,
        /// Whether the profile becomes the default for writes that do not specify one.
        make_default: bool,
    },
    /// Commits a write whose shards are durable, which makes the object visible.
    Commit(Box<CommitRecord>),
    /// Deletes one version or all versions of an object. If the tenant has a trash, the versions
    /// are moved there.
    Delete {
        key: ObjectKey,
        /// The version to delete, or `None` for all versions.
        version: Option<VersionNumber>,
    },
    /// Compares the proposer's state digest with that of each replica. A replica that recorded a
    /// different digest has diverged and stops.
    CompareDigest {
        /// The log entry after which the digest was computed.
        index: LogIndex,
        /// The proposer's rolling state digest.
        digest: Digest,
    },
    /// Activates a cluster version. The command is rejected if any member does not support that
    /// version.
    Activate {
        /// The version to activate. A downgrade is rejected, and repeating the active version has
        /// no effect.
        version: u32,
    },
    /// Records new locations for shards, which must already be durable at those locations.
    Relocate(Relocate),
    /// Records that shards on `volume` are missing or corrupt, as reported by the volume's node.
    /// The shards are unavailable until they are repaired. Shards that the catalog does not place
    /// on this volume are ignored.
    ReportCorruption {
        volume: VolumeId,
        shards: Vec<ShardId>,
    },
    /// Records that a stripe cannot currently be repaired, so that it does not block other repairs.
    Quarantine {
        write_id: WriteId,
        stripe: StripeIndex,
        /// A human-readable explanation.
        reason: String,
    },
    /// Releases all stripes from quarantine, so that repair tries them again.
    RetryQuarantined,
    /// Replaces the encoding of a live version without changing its content.
    Replace(Box<Replace>),
    /// A change to the packs of a study or bucket.
    Pack(Box<PackCommand>),
    /// Sets the profile to which a study's instances are re-encoded in the background.
    SetStudyProfile {
        tenant: Tenant,
        study: Uid,
        /// A profile in the layout, or `None` to leave the instances as they are.
        profile: Option<ProfileName>,
    },
    /// Adds a label to a study, or removes it.
    SetLabel {
        study: ObjectScope,
        label: StudyLabel,
        is_present: bool,
    },
    /// Starts or cancels the drain of a node or volume. The command is rejected, with an
    /// explanation, if a profile could not meet its durability target without that node or volume.
    SetDrain {
        target: DrainTarget,
        /// `true` starts the drain, and `false` cancels it.
        draining: bool,
    },
    /// Returns a fenced volume to service at an operator's request. The volume stays down until its
    /// node has verified that it accepts writes and contains the shards that the catalog expects.
    UnfenceVolume { volume: VolumeId },
    /// Grants a disruption lease, which allows one node to stop for maintenance. The command is
    /// rejected while another node has the lease.
    GrantLease {
        node: NodeId,
        /// The start time of the node's current process.
        process_started_at: WallMillis,
        /// The duration of the lease in milliseconds of catalog time.
        duration_ms: u64,
    },
    /// Ends a disruption lease because its node has returned. It has no effect if a different lease
    /// is now active.
    EndLease(Lease),
    /// Re-encrypts a data key or shared attributes with a newer tenant key.
    Rewrap(Rewrap),
    /// Sets the oldest key generation that new objects can use. Earlier generations are retired.
    SetOldestKeyGeneration(u32),
    /// Lets new objects use this key generation, because every host has it.
    ActivateKeyGeneration(u32),
    /// Pauses or resumes automatic packing.
    SetPackingPaused(bool),
    /// Pauses or resumes repair, drains and rebalancing.
    SetRepairPaused(bool),
    /// Lets cluster time follow a jump of the voters' clocks, up to this time. The leader applies it
    /// to the timestamp of the entry.
    ConfirmTime(WallMillis),
    /// Adds a gateway to the registry, or updates its site.
    RegisterGateway {
        name: GatewayName,
        site: Option<SiteName>,
    },
    /// Removes a gateway from the registry, if it is registered.
    ForgetGateway(GatewayName),
    /// A change to an open pack.
    OpenPack(Box<OpenPackCommand>),
    /// A command for access control, auditing or retention.
    Governance(Box<GovernanceCommand>),
    /// A commit with S3 semantics.
    Put(Box<Put>),
    /// A change to a bucket or to an object in it.
    Bucket(Box<BucketChange>),
}

impl From<OpenPackCommand> for Command {
    fn from(command: OpenPackCommand) -> Self {
        Self::OpenPack(Box::new(command))
    }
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
            | Self::ForceRemoveNode { .. }
            | Self::ForceFenceVolume { .. }
            | Self::RecordUsage { .. }
            | Self::SetVolumeState { .. }
            | Self::Relocate(_)
            | Self::ReportCorruption { .. }
            | Self::Quarantine { .. }
            | Self::RetryQuarantined
            | Self::SetStudyProfile { .. }
            | Self::SetLabel { .. }
            | Self::SetDrain { .. }
            | Self::UnfenceVolume { .. }
            | Self::GrantLease { .. }
            | Self::EndLease(_)
            | Self::Rewrap(_)
            | Self::SetOldestKeyGeneration(_)
            | Self::ActivateKeyGeneration(_)
            | Self::SetPackingPaused(_)
            | Self::SetRepairPaused(_)
            | Self::ConfirmTime(_)
            | Self::RegisterGateway { .. }
            | Self::ForgetGateway(_)
            | Self::Commit(_)
            | Self::OpenPack(_)
            | Self::Replace(_)
            | Self::Pack(_)
            | Self::Put(_)
            | Self::Bucket(_) => 1,
            Self::Governance(command) => command.version(),
        }
    }

    /// Returns the governance command, if this is one.
    pub fn governance(&self) -> Option<&GovernanceCommand> {
        if let Self::Governance(command) = self {
            Some(command)
        } else {
            None
        }
    }

    /// Returns the steps of the job that this command starts, or else the command itself.
    pub fn steps(&self) -> &[Self] {
        if let Some(GovernanceCommand::StartJob { steps, .. }) = self.governance() {
            steps
        } else {
            std::slice::from_ref(self)
        }
    }

    /// Returns the command that raises a new cluster to [`COMMANDS_VERSION`], or `None` if it
    /// starts at that version.
    pub fn activate_newest_version() -> Option<Self> {
        (COMMANDS_VERSION > INITIAL_CLUSTER_VERSION).then_some(Self::Activate {
            version: COMMANDS_VERSION,
        })
    }
}

/// The node or volume to drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DrainTarget {
    /// All volumes of a node.
    Node(NodeId),
    Volume(VolumeId),
}

/// Records the locations of shards of one stripe that a repair worker has rebuilt or moved. It is a
/// compare-and-swap on the stripe's record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relocate {
    pub write_id: WriteId,
    pub stripe: StripeIndex,
    /// The placement that the worker read. The command is rejected if the placement has changed.
    pub expected: Vec<VolumeId>,
    /// The bitmask of persisted shards that the worker read. The command is rejected if the bitmask
    /// has changed.
    pub persisted: u32,
    /// The shards that are now durable, each with its volume, which may be its previous volume.
    /// Each shard appears at most once.
    pub moves: Vec<(ShardIndex, VolumeId)>,
    /// The catalog time after which the command is rejected.
    ///
    /// It is at most [`RELOCATE_WINDOW_MILLIS`](crate::limits::RELOCATE_WINDOW_MILLIS) after the
    /// catalog time that the worker read *before* it sent any shard to a new volume. After that
    /// window, no relocation can make the catalog refer to the new copy, so a node can safely
    /// garbage collect the copy if it is still unreferenced.
    pub not_after: WallMillis,
}

/// Replaces the encoding of a live version without changing its content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replace {
    /// The commit record of the new encoding. The command is rejected unless the key, size, digest,
    /// media type and attributes equal those of the replaced record, and the new encoding meets the
    /// durability target of its profile.
    pub commit: CommitRecord,
    /// The version to re-encode.
    pub version: VersionNumber,
    /// The write whose record is replaced. The command is rejected if the version now belongs to a
    /// different write.
    pub replaces: WriteId,
}

/// Identifies an item that is encrypted with a tenant key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WrappedItem {
    /// The data key of a write.
    Key(WriteId),
    /// Attributes that several instances share.
    Shared(SharedName),
}

/// Identifies a set of attributes that instances of a study share.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SharedName {
    pub tenant: Tenant,
    pub study: Uid,
    /// Distinguishes this set from the other sets of the study.
    pub id: [u8; 8],
}

/// Re-encrypts an item with a different tenant key, as a compare-and-swap on its ciphertext.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rewrap {
    pub item: WrappedItem,
    /// The current ciphertext. The command is rejected if the stored ciphertext differs.
    pub before: Bytes,
    /// The new ciphertext.
    pub after: Bytes,
}

/// The description that a node submits when it joins the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinNode {
    /// The name in the node's certificate.
    pub name: NodeName,
    /// The incarnation of the node's data directory.
    pub incarnation: Incarnation,
    pub site: SiteName,
    /// The `host:port` address at which peers and clients connect.
    pub address: String,
    pub roles: Roles,
    /// Formatted volumes with their capacities in bytes.
    pub volumes: Vec<(VolumeId, u64)>,
    /// The highest cluster version that the node supports.
    pub version: u32,
    /// The digest of the public key in the node's certificate. Removing the node revokes every key
    /// that it has registered. `None` registers no key.
    pub key: Option<Digest>,
}

/// The reason why `apply` rejected a command. A rejection is final for that proposal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The cluster is already initialized, or is not yet initialized.
    #[error("the cluster is {0}")]
    ClusterState(String),
    /// A member with the same name but a different incarnation exists.
    #[error(
        "node {name} is already a member with a different data directory; mount or restore the \
         original directory. If it is permanently lost, run `pacsvault node remove {name} --lost` \
         and then join this node as a new member"
    )]
    NameTaken {
        name: NodeName,
        /// The member that currently has the name.
        node: NodeId,
    },
    /// A node, volume or profile is unknown.
    #[error("{0} does not exist in this cluster")]
    Unknown(String),
    /// The command is not allowed in the current state.
    #[error("{0}")]
    NotAllowed(String),
    /// The durability target cannot be met. The message explains why.
    #[error("{0}")]
    TargetUnachievable(String),
    /// A volume was fenced after the shards were placed on it. The coordinator must retry with a
    /// new placement and a new write ID.
    #[error("volume {volume} was fenced after the shards were placed; retry the write")]
    Fenced { volume: VolumeId },
    /// The persisted shards tolerate fewer failures than required.
    #[error(
        "the stored shards of stripe {stripe} do not provide the required redundancy: {reason}"
    )]
    InsufficientRedundancy {
        /// The index of the stripe.
        stripe: u32,
        /// A description of the failures that would make the stripe unreadable.
        reason: String,
    },
    /// The write started too long ago to be committed.
    #[error(
        "the write has expired: according to the writer's clock, it started {} before the earliest start time that \
         the cluster accepts; retry the write, and if it fails again, correct the writer's clock",
        duration_between(.started_at_ms, .horizon_ms)
    )]
    WriteExpired {
        /// The time in the write ID.
        started_at_ms: u64,
        /// The earliest accepted start time, which is the catalog time minus `WRITE_WINDOW_MILLIS`.
        horizon_ms: u64,
    },
    /// The write's start time is too far ahead of the catalog time. Garbage collection frees
    /// uncommitted shards based on the start time of their write, so a start time in the future
    /// would delay their collection.
    #[error(
        "the writer's clock is {} ahead of the cluster's clock; retry the write, and \
         check the clocks with `pacsvault health`",
        duration_between(.now_ms, .started_at_ms)
    )]
    ClockAhead {
        /// The time in the write ID.
        started_at_ms: u64,
        /// The catalog time.
        now_ms: u64,
    },
    /// A commit record is inconsistent with itself or with the catalog, which indicates a
    /// coordinator bug or an attack.
    #[error("malformed catalog update: {0}")]
    Malformed(String),
    /// The key or version does not exist.
    #[error("{0} not found")]
    NotFound(String),
    /// The state on which the command was based has changed. The caller must read the state again
    /// before it retries.
    #[error("{0} was modified concurrently")]
    Changed(String),
    /// The command affects these open packs. They are now sealed, and the caller can retry after they
    /// have been closed.
    #[error("recent instances are still being committed; nothing was changed; retry the request")]
    CommitPending(Vec<OpenPackId>),
    /// A legal hold prevents the operation.
    #[error("{0}")]
    LegalHold(String),
    /// A retention period prevents the operation.
    #[error("{0}")]
    Retained(String),
    /// Deletions are suspended because an hourly limit was reached.
    #[error("{0}")]
    DeletionsSuspended(String),
    /// The trash of a tenant, or the sender's share of it, has reached its size limit.
    #[error("{0}")]
    TrashFull(String),
    /// A precondition of the request is not met.
    #[error("{0}")]
    PreconditionFailed(String),
    /// The write would replace the content of an object in a study, which is not allowed.
    #[error("{0}")]
    ReplacementDenied(String),
    /// A rejection note has withdrawn the instance for a reason that forbids storing it again.
    #[error("{0}")]
    InstanceRejected(String),
    /// The sender has reached its daily write quota.
    #[error("{0}")]
    QuotaExceeded(String),
    /// The write would exceed the hard limit of the tenant's storage quota.
    #[error("{0}")]
    StorageQuotaExceeded(String),
    /// The object is encrypted with this key generation, which has been retired.
    #[error(
        "cannot store the object: it is encrypted with key generation {0}, which has been retired; \
         install the current keyring on the gateway, client or node that encrypted it"
    )]
    KeyRetired(u32),
    /// The operation requires two-person approval.
    #[error("{0}")]
    ApprovalRequired(String),
    /// The subject is blocked from all operations.
    #[error("permission denied: {0} is blocked")]
    Blocked(String),
    /// The command requires a cluster version that is not yet active.
    #[error(
        "this operation requires cluster version {needed}, but version {present} stays active \
         until every node is upgraded; finish the upgrade (`pacsvault status` shows node \
         versions) and retry"
    )]
    UpgradePending {
        /// The cluster version that the command requires.
        needed: u32,
        /// The active cluster version.
        present: u32,
    },
}

/// Returns the displayable duration between two wall-clock times in milliseconds.
fn duration_between(from: &u64, to: &u64) -> DisplayDuration {
    DisplayDuration(to.saturating_sub(*from))
}

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// The command succeeded and returns no data.
    Done,
    /// The node is a member with this ID.
    Joined(NodeId),
    /// The pack was opened by this log entry.
    Opened(LogIndex),
    /// The write was committed, either by this command or by an earlier one.
    Committed {
        version: Box<CommittedVersion>,
        /// `false` if an earlier command with the same write ID, or with the same key and digest,
        /// had already created the version.
        created: bool,
    },
    /// The versions are marked as deleted, either by this command or by an earlier one.
    Deleted {
        /// The versions that this command marked. The list is empty if all were already deleted.
        versions: Vec<VersionNumber>,
        /// The index of this command's log entry. A replica that has applied this entry no longer
        /// returns the deleted versions.
        index: LogIndex,
    },
    Rejected(Rejection),
}

/// A command for access control, auditing or retention.
#[derive(Debug, Clone, PartialEq)]
pub enum GovernanceCommand {
    /// Replaces the policy, provided that the given policy has the current version number.
    SetPolicy(Policy),
    /// Records the public key of the root key, unless one is already recorded.
    PinRootKey([u8; 32]),
    /// Replaces the access administrators on the authority of the root key.
    ResetPolicy(v1::ResetPolicy),
    /// Changes the cluster configuration.
    ChangeConfig(ConfigChange),
    /// Changes which hosts may join. It is validated when it is applied.
    Host(v1::host_command::Kind),
    /// Records a granted or denied access in the audit log.
    Record(AccessEvent),
    /// Adds an entry of the proposing node's audit journal to the audit log.
    MergeJournal(Box<JournalEntry>),
    /// Stores the result of evaluating the retention rules for a study.
    Retain {
        /// The study that was evaluated.
        scope: ObjectScope,
        /// The log index at which the study was evaluated.
        evaluated_at: LogIndex,
        /// The version of the policy that was evaluated.
        policy_version: u64,
        /// The study's patients and retention dates.
        retention: v1::Retention,
    },
    /// Places a legal hold, given its name and encrypted reason.
    Hold(ObjectScope, String, Bytes),
    /// Releases the legal hold with the given name.
    Release(ObjectScope, String),
    /// Restores a study, or up to [`super::trash::VERSIONS_PER_COMMAND_MAX`] versions of a bucket, from
    /// the trash.
    Restore(ObjectScope),
    /// Permanently removes the versions that `Restore` would restore.
    Purge(ObjectScope),
    /// Makes an earlier version the current version.
    Revert(ObjectKey, RestorePoint),
    /// Adds the revert of an instance to this version to the review list, which withholds its study.
    ReviewVersion(ObjectKey, VersionNumber),
    /// Returns the content of a study to this catalog time. Its latest correction stays current.
    RevertStudy(ObjectScope, WallMillis),
    /// Deletes, expunges or erases a study.
    Remove(Removal),
    /// Stores commands that the leader then executes one by one, in the name of the caller.
    StartJob {
        id: String,
        kind: v1::JobKind,
        steps: Vec<Command>,
    },
    /// Pauses, resumes or cancels the job with the given ID.
    SetJobState(Tenant, String, v1::JobState),
    /// Executes the next step of a job, or reports on it.
    AdvanceJob(v1::AdvanceJob),
    /// A step of a job that the leader performs on a study outside the state machine.
    Task(ObjectScope, v1::job_task::Kind),
    /// Permanently removes a version that was stored in error.
    Expunge(Expunge),
    /// Moves a study toward the cold tier.
    Tier(ObjectScope, tiering::TierTransition),
    /// Resumes deletions in a tenant after the rate limit suspended them.
    ResumeDeletions(Tenant),
    /// Marks the caller's following writes to a study as imported from another archive.
    BeginMigration {
        study: ObjectScope,
        acquired_at: Option<WallMillis>,
    },
    /// Grants the caller emergency access to a patient's studies, given an encrypted reason.
    Emergency(Tenant, Pseudonym, Bytes),
    /// Revokes the browser session or the ID token with this digest.
    EndSession(Digest),
    /// Creates a sign-in link whose secret has this digest.
    CreateSignIn(Digest),
    /// Exchanges a sign-in link for the session whose token has the digest `session`.
    RedeemSignIn { secret: [u8; 32], session: Digest },
    /// Ends a security warning.
    Acknowledge(v1::Alarm),
    /// Changes patient identities, rejects instances or closes a conflict.
    Identity(IdentityCommand),
    /// Creates a share link.
    Share(Box<Share>),
    /// Revokes a share link, given its study and ID.
    RevokeShare(ObjectScope, String),
    /// Performs one step of a disaster recovery from a backup.
    Recover(recovery::RecoveryStep),
    /// Records the result of a backup, verification, restore test or offline medium job.
    Report(Report),
    /// Submits commands for two-person approval.
    Request(Vec<Command>),
    /// Approves and executes the request with the given digest.
    Approve(Digest),
    /// Discards the request with the given digest.
    Decline(Digest),
    /// Replays or discards an item of the review list that a rewind has left.
    Decide { item: u64, replay: bool },
    /// Advances the retention clock from the given time by the given number of milliseconds, and
    /// performs the work that has become due, such as purging the trash. The retention clock is the
    /// time with which the catalog compares retention dates.
    Tick(WallMillis, u64),
}

impl Eq for GovernanceCommand {}

impl GovernanceCommand {
    /// Returns the command that erases a study only if all its objects have been deleted.
    pub fn erase_deleted(study: ObjectScope) -> Self {
        Self::Remove(Removal {
            study,
            mode: RemovalMode::Erase(None),
            contents: Some(Bytes::new()),
        })
    }

    /// Returns the cluster version that this command requires. See [`Command::version`].
    fn version(&self) -> u32 {
        match self {
            Self::Recover(step) => step.version(),
            Self::Request(commands)
            | Self::StartJob {
                steps: commands, ..
            } => commands.iter().map(Command::version).fold(1, u32::max),
            Self::SetPolicy(_)
            | Self::Record(_)
            | Self::PinRootKey(_)
            | Self::ResetPolicy(_)
            | Self::MergeJournal(_)
            | Self::Retain { .. }
            | Self::Hold(..)
            | Self::Release(..)
            | Self::Restore(_)
            | Self::Purge(_)
            | Self::Revert(..)
            | Self::ReviewVersion(..)
            | Self::RevertStudy(..)
            | Self::Remove(_)
            | Self::SetJobState(..)
            | Self::AdvanceJob(_)
            | Self::Task(..)
            | Self::Expunge(_)
            | Self::Tier(..)
            | Self::ResumeDeletions(_)
            | Self::ChangeConfig(_)
            | Self::Host(_)
            | Self::BeginMigration { .. }
            | Self::Emergency(..)
            | Self::EndSession(_)
            | Self::CreateSignIn(_)
            | Self::RedeemSignIn { .. }
            | Self::Acknowledge(_)
            | Self::Identity(_)
            | Self::Share(_)
            | Self::RevokeShare(..)
            | Self::Report(_)
            | Self::Approve(_)
            | Self::Decline(_)
            | Self::Decide { .. }
            | Self::Tick(..) => 1,
        }
    }
}

impl From<GovernanceCommand> for Command {
    fn from(command: GovernanceCommand) -> Self {
        Self::Governance(Box::new(command))
    }
}

/// A disruption lease, which allows one node to stop for maintenance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    pub node: NodeId,
    /// The start time of the process that may stop, by the node's own clock. A different start time
    /// shows that the node has restarted.
    pub process_started_at: WallMillis,
    /// The catalog time at which the lease expires, even if the node has not returned.
    pub until: WallMillis,
}
