//! Open packs, whose members are acknowledged as soon as their shards are durable, and are committed
//! later in batches.
//!
//! Opening a pack fixes its study, its writer, its volumes and their
//! [epochs](crate::shard::DurableShard::epoch), and reserves quota. The write IDs of its members
//! follow from its ID. If the writer fails, or if a request needs the members, the pack is *sealed*.
//! The leader then asks the volumes for each possible member, and commits those that
//! [`decide_member`] keeps. See `docs/adr/0005-open-packs.md`.
//!
//! # Invariants
//!
//! - A member is acknowledged only if all of its shards are durable in the epochs of the pack.
//! - A volume changes its epoch before it reports a shard as missing. A member that recovery has
//!   found missing therefore was not acknowledged and never will be. This does not depend on clocks.
//! - While a pack is open, only its writer adds instances to its study, and no command changes which
//!   instances the study accepts. Nothing can therefore conflict with an acknowledged member.
//! - A pack is closed only after every acknowledged member has been committed or listed for review.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    catalog::record::CommitRecord,
    ids::{LogIndex, ObjectScope, VolumeId, WallMillis, WriteId},
    origin::Origin,
};

/// The quota that a pack reserves for the content of its members, in bytes.
pub const RESERVED_BYTES: u64 = 256 << 20;

/// The open pack of each study that has one.
pub type OpenPacks = Arc<BTreeMap<ObjectScope, Arc<OpenPack>>>;

/// Identifies an open pack. The write ID of a member consists of these bytes and the member's number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpenPackId(pub [u8; 15]);

impl OpenPackId {
    /// Returns the ID of the pack that would have `member` as a member.
    pub fn containing(member: WriteId) -> Self {
        let [id @ .., _] = member.0;
        Self(id)
    }

    /// Returns the write ID of a member.
    pub fn member(self, number: u8) -> WriteId {
        let mut bytes = [number; 16];
        bytes[..15].copy_from_slice(&self.0);
        WriteId(bytes)
    }
}

impl std::fmt::Display for OpenPackId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.member(0).fmt(f)
    }
}

/// What all members of a pack have in common.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Opening {
    pub id: OpenPackId,
    /// An earlier instance of the study, whose profile, key generations and volumes the members share.
    pub template: CommitRecord,
    /// The epoch of each of those volumes.
    pub epochs: Vec<u64>,
}

impl Opening {
    pub fn study(&self) -> ObjectScope {
        ObjectScope::containing(&self.template.key)
    }

    /// Returns the volume of each shard.
    pub fn volumes(&self) -> &[VolumeId] {
        let stripe = self.template.stripes.first();
        stripe.map_or(&[], |stripe| &stripe.placement)
    }

    /// Returns whether `commit` can be a member, however many of its shards are durable.
    pub fn admits(&self, commit: &CommitRecord) -> bool {
        let template = &self.template;
        OpenPackId::containing(commit.write_id) == self.id
            && commit.key.is_instance()
            && ObjectScope::containing(&commit.key) == self.study()
            && matches!(&commit.stripes[..], [stripe] if stripe.placement == self.volumes())
            && (&commit.profile, commit.profile_version, commit.strict)
                == (&template.profile, template.profile_version, template.strict)
            && commit.encryption.generations().min() == template.encryption.generations().min()
    }
}

/// A pack that may have acknowledged members that are not committed yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenPack {
    pub opening: Opening,
    /// The writer, which becomes the origin of every member.
    pub origin: Origin,
    /// The log entry that opened the pack.
    pub opened_at: LogIndex,
    /// The number of members that have been committed.
    pub member_count: u32,
    /// The part of [`RESERVED_BYTES`] that they have not used.
    pub reserved_bytes: u64,
    /// Whether a request waits for the leader to recover the pack.
    pub is_sealed: bool,
    /// The point of the rewind that has carried the pack over. Its members then enter the review list.
    pub rewound_to: Option<WallMillis>,
}

impl OpenPack {
    /// Returns whether the study of the pack is `scope`, or belongs to that tenant.
    pub fn is_in(&self, scope: &ObjectScope) -> bool {
        let study = self.opening.study();
        study == *scope || ObjectScope::for_tenant(&study.tenant) == *scope
    }
}

/// A change to an open pack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpenPackCommand {
    /// Opens a pack. The outcome is [`super::Outcome::Opened`].
    Open(Opening),
    /// Commits a member, without checking quotas or durability again.
    Commit {
        commit: CommitRecord,
        /// Bit `i` is set if the volume of shard `i` did not respond during recovery. Such a shard does
        /// not contribute to durability, but reads and repair still check that volume.
        unreachable: u32,
    },
    /// Makes the leader recover a pack, if it is still open.
    Seal(OpenPackId),
    /// Closes the pack of a study. Only the leader can close a sealed pack.
    Close(ObjectScope, OpenPackId),
}

/// What recovery has learned about one shard of a possible member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ShardStatus {
    /// The shard is durable and passed verification.
    Durable,
    /// The shard was written but cannot be read.
    Corrupt,
    /// The shard never arrived. This is certain because the volume has been open, with its index in
    /// memory, since the pack was opened.
    Missing,
    /// The shard is absent, but the volume has been reopened. The shard may have been written and
    /// then lost by the disk.
    MissingAfterRestart,
    /// The volume did not respond.
    Unreachable,
    /// The volume did not respond, and its node has been down for so long that it counts as lost.
    NodeLost,
    /// The volume did not respond, and is fenced.
    Fenced,
}

impl ShardStatus {
    /// Classifies a shard of a pack with `pack_epoch` that is missing in `current_epoch`.
    ///
    /// A volume chooses a random 64-bit epoch when it is opened and only increments the epoch while
    /// it stays open. A difference between the two epochs that fits in 32 bits therefore shows,
    /// with high probability, that the volume has not been reopened.
    pub fn missing(pack_epoch: u64, current_epoch: u64) -> Self {
        if u32::try_from(current_epoch.wrapping_sub(pack_epoch)).is_ok() {
            Self::Missing
        } else {
            Self::MissingAfterRestart
        }
    }
}

/// What recovery does with a possible member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberDecision {
    /// The member may have been acknowledged, so it is committed.
    Keep {
        /// Bit `i` is set if shard `i` is durable.
        persisted: u32,
        /// Bit `i` is set if the volume of shard `i` did not respond.
        unreachable: u32,
    },
    /// The member was not acknowledged.
    Drop,
    /// The member may have been acknowledged, but every shard is corrupt or fenced.
    Lost,
}

/// Decides about a possible member of a sealed pack, given the status of each shard in shard order.
/// Returns `None` while too few volumes have responded.
///
/// Once the recovery `is_overdue`, one durable shard is enough to keep a member. Its version is then
/// reported like any other that has too few shards.
pub fn decide_member(
    shards: &[ShardStatus],
    data_shards: usize,
    is_overdue: bool,
) -> Option<MemberDecision> {
    let mask = |wanted| {
        let bits = shards.iter().rev();
        bits.fold(0, |mask, status| mask << 1 | u32::from(*status == wanted))
    };
    let count = |wanted| mask(wanted).count_ones() as usize;
    let durable_count = count(ShardStatus::Durable);
    let unreachable_count = count(ShardStatus::Unreachable);
    if count(ShardStatus::Missing) > 0
        || (count(ShardStatus::MissingAfterRestart) > 0
            && durable_count + unreachable_count < data_shards)
    {
        return Some(MemberDecision::Drop);
    }
    if durable_count == 0 {
        let may_return = unreachable_count + count(ShardStatus::NodeLost) > 0;
        return (!may_return).then_some(MemberDecision::Lost);
    }
    let keep = MemberDecision::Keep {
        persisted: mask(ShardStatus::Durable),
        unreachable: mask(ShardStatus::Unreachable)
            | mask(ShardStatus::NodeLost)
            | mask(ShardStatus::Fenced),
    };
    (durable_count >= data_shards || unreachable_count == 0 || is_overdue).then_some(keep)
}
