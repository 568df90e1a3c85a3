//! The records that describe a write and the version of an object that it becomes.
//!
//! A record states the durability that was promised at commit time, and later damage does not lower it.
//! [`CommittedVersion::now`] computes the current durability.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use crate::{
    attribute::Attribute,
    encoding::v1,
    encryption::{Details, Encryption, Salt, content_bytes},
    ids::{
        Digest, LayoutVersion, LogIndex, ObjectKey, ProfileName, ShardIndex, StripeIndex, Term, VersionNumber,
        VolumeId, WallMillis, WriteId,
    },
    layout::{
        DurabilityTarget, Failures, Layout,
        profile::Code,
        survival::{Held, common, covers, strongest},
    },
    origin::Origin,
    shard::{Label, ObjectLabel},
};

/// The size, checksum and shard placement of one stripe in a [`CommitRecord`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StripeRecord {
    /// The size of the encrypted stripe in bytes. See [`crate::encryption::content_bytes`].
    pub stripe_bytes: u64,
    /// The salt used to derive the stripe's encryption key from the content key.
    pub salt: Salt,
    /// The Merkle root of all `k + m` shard digests.
    pub shard_root: Digest,
    /// The volume of each of the `k + m` shards, in `ShardIndex` order. A degraded stripe may list a volume twice.
    pub placement: Vec<VolumeId>,
    /// A bitmask in which bit `i` is set if shard `i` is durable on `placement[i]`. Repair rebuilds the other shards.
    pub persisted: u32,
}

/// A request to commit a write whose shards have been stored, making it visible as a version of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitRecord {
    /// The ID of the write to commit.
    pub write_id: WriteId,
    /// The key of the object. For a document, a digest replaces the document name.
    pub key: ObjectKey,
    /// The size of the content in bytes.
    pub size_bytes: u64,
    /// A keyed hash of the object key and the content digest. It identifies identical content under the same object key
    /// without revealing the digest.
    pub content_id: Digest,
    /// The name of the storage profile that the coordinator used.
    pub profile: ProfileName,
    /// The version of the storage profile that the coordinator used.
    pub profile_version: u32,
    /// The erasure code used for the write. It must match the profile's code.
    pub code: Code,
    /// The version of the cluster layout used to place the shards.
    pub layout: LayoutVersion,
    /// The stripes, in content order. There is at least one, even if the content is empty.
    pub stripes: Vec<StripeRecord>,
    /// The media type of the content, such as `application/dicom`.
    pub media_type: String,
    /// The encryption parameters and the encrypted metadata.
    pub encryption: Encryption,
    /// Whether to reject the write if it does not meet the profile's durability target.
    pub strict: bool,
    /// The name of the coordinator, which is the subject of the certificate that signs the receipt.
    pub coordinator: String,
}

impl CommitRecord {
    /// Which bytes of the content each stripe has, in order. In a sound seal the last range ends at `size_bytes`.
    pub fn content_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.stripes.iter().scan(0_u64, |end, stripe| {
            let start = *end;
            *end = match self.encryption.compressed {
                Some(cut) => start.saturating_add(cut.get()).min(self.size_bytes),
                None => start.saturating_add(content_bytes(stripe.stripe_bytes)),
            };
            Some(start..*end)
        })
    }

    /// Whether its stripes have as much content as it says.
    pub fn adds_up(&self) -> bool {
        self.content_ranges().last().is_some_and(|last| last.end == self.size_bytes)
    }
}

/// What became of one stripe's shards after it was sealed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moved {
    /// Entry of the last relocation: the authority under which stale copies are swept.
    pub index: LogIndex,
    /// Where shards were before their last move, or where a staged seal placed them whose holder was not heard. Such a copy may be
    /// there, or not. At most one per shard.
    pub former: BTreeMap<ShardIndex, VolumeId>,
}

/// The entry that deleted a version, or replaced it by another encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deletion {
    /// The authority under which its shards are swept.
    pub index: LogIndex,
    /// Who asked for it.
    pub origin: Origin,
}

/// A committed version of an object, as stored in the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedVersion {
    /// The commit record of the write that created this version.
    pub commit: CommitRecord,
    /// The version number assigned by the catalog.
    pub version: VersionNumber,
    /// If this is a current version that was restored, the highest version number that may exist under the same key.
    pub highest: Option<VersionNumber>,
    /// The Object Lock settings and tags. They apply only to objects in a bucket.
    pub settings: v1::VersionSettings,
    /// The failure scenarios that the version tolerated at commit time, strongest first.
    pub durability: Vec<Failures>,
    /// Whether `durability` falls short of `durability_target`.
    pub degraded: bool,
    /// The durability target of the profile's latest version at commit time.
    pub durability_target: DurabilityTarget,
    /// The Raft term of the log entry that committed the write.
    pub term: Term,
    /// The Raft index of the log entry that committed the write.
    pub index: LogIndex,
    /// The catalog time of the commit.
    pub time: WallMillis,
    /// The origin of the write request.
    pub origin: Origin,
    /// Set if a logged deletion or replacement marked this version, allowing garbage collection of its shards.
    pub deleted: Option<Deletion>,
    /// The stripes that have been relocated since the commit.
    pub moved: BTreeMap<StripeIndex, Moved>,
    /// The decrypted metadata, or `None` if the record has not been decrypted.
    pub details: Option<Details>,
}

impl CommittedVersion {
    /// Returns the object key. A document's original name is included only if the record has been decrypted.
    pub fn key(&self) -> ObjectKey {
        let document = self.details.as_ref().and_then(|details| details.document.clone());
        document.map_or_else(|| self.commit.key.clone(), |name| self.commit.key.with_document(name))
    }

    /// Returns the BLAKE3 digest of the content, or `None` if the record has not been decrypted.
    pub fn digest(&self) -> Option<Digest> {
        self.details.as_ref().map(|details| details.digest)
    }

    /// Returns the DICOM attributes, or an empty slice if the record has not been decrypted.
    pub fn attributes(&self) -> &[Attribute] {
        self.details.as_ref().map_or(&[], |details| &details.attributes)
    }

    /// Returns the label that every shard of `stripe` carries.
    pub fn shard_label(&self, stripe: StripeIndex) -> Label {
        let seal = &self.commit;
        let is_last = stripe.0 as usize + 1 == seal.stripes.len();
        let object = is_last.then(|| ObjectLabel {
            size_bytes: seal.size_bytes,
            content_id: seal.content_id,
            profile: seal.profile.clone(),
            profile_version: seal.profile_version,
            media_type: seal.media_type.clone(),
            coordinator: seal.coordinator.clone(),
            encryption: seal.encryption.clone(),
        });
        let salt = seal.stripes[stripe.0 as usize].salt;
        Label { key: seal.key.clone(), salt, object }
    }

    /// The record with what holds now: shards reported as damaged, and volumes that are away by `layout`, do not count. It says
    /// no more than before: what was never promised is not promised by chance. It survives nothing when it cannot be read.
    #[must_use]
    pub fn now(mut self, layout: &Layout) -> Self {
        let seal = &self.commit;
        // Stripes of one object mostly share few placements.
        let kinds: BTreeSet<(&[VolumeId], u32)> =
            seal.stripes.iter().map(|stripe| (stripe.placement.as_slice(), stripe.persisted)).collect();
        let mut claims: BTreeSet<Vec<Failures>> = BTreeSet::from([self.durability.clone()]);
        for (placement, persisted) in kinds {
            let counting = (0_u8..32)
                .zip(placement)
                .filter(|(shard, volume)| persisted & (1 << shard) != 0 && layout.counts(**volume))
                .map(|(shard, volume)| Held { shard: ShardIndex(shard), volume: *volume });
            claims.insert(strongest(&counting.collect::<Vec<Held>>(), seal.code.data(), layout));
        }
        self.durability = common(claims);
        self.degraded = !covers(&self.durability, &self.durability_target);
        self
    }
}
