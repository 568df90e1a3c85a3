//! The records that describe a write and the object version that it creates.
//!
//! A record states the durability at commit time, and later failures do not lower it.
//! [`CommittedVersion::with_current_durability`] computes the current durability.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use pacsvault_dicom::Attribute;

use crate::{
    encoding::v1,
    encryption::{Details, Encryption, PackState, Salt, content_bytes, stored_bytes},
    ids::{
        Digest, LayoutVersion, LogIndex, ObjectKey, ProfileName, ShardIndex, StripeIndex, Term,
        VersionNumber, VolumeId, WallMillis, WriteId,
    },
    layout::{
        DurabilityTarget, Failures, Layout,
        profile::Code,
        survival::{PlacedShard, common_durability, covers, max_tolerated_failures},
    },
    limits::STRIPE_BYTES_MAX,
    origin::Origin,
    shard::{Label, ObjectLabel},
};

/// The media type of a pack.
pub(crate) const PACK_MEDIA_TYPE: &str = "application/vnd.pacsvault.pack";

/// The size, checksum and shard placement of one stripe in a [`CommitRecord`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StripeRecord {
    /// The size of the encrypted stripe in bytes.
    pub stripe_bytes: u64,
    pub salt: Salt,
    /// The Merkle root of all `k + m` shard digests.
    pub shard_root: Digest,
    /// The volume of each of the `k + m` shards, in `ShardIndex` order. A degraded stripe may list
    /// a volume twice.
    pub placement: Vec<VolumeId>,
    /// A bitmask in which bit `i` is set if shard `i` is durable on `placement[i]`. Repair rebuilds
    /// the other shards.
    pub persisted: u32,
}

/// Consecutive frames in one stripe, which are encrypted with one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Section {
    pub stripe: StripeIndex,
    /// The salt of that stripe.
    pub salt: Salt,
    /// The range of the frames in the stripe.
    pub stored: Range<u64>,
    /// The range of their plaintext in the extent or in the excerpts.
    pub plaintext: Range<u64>,
    /// Whether that plaintext ends with this section.
    pub is_last: bool,
}

impl Section {
    pub fn stored_bytes(&self) -> u64 {
        self.stored.end - self.stored.start
    }

    /// Returns the salt that a copy of the section must keep. Only a first section does not need one.
    pub fn required_salt(&self) -> Option<Salt> {
        (self.plaintext.start > 0).then_some(self.salt)
    }
}

/// A request to commit a write whose shards have been stored, making it visible as a version of an
/// object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitRecord {
    /// The ID of the write to commit.
    pub write_id: WriteId,
    /// The key of the object. For a document, a digest replaces the document name.
    pub key: ObjectKey,
    /// The size of the content in bytes.
    pub size_bytes: u64,
    /// A keyed hash of the object key and the content digest. It identifies identical content under
    /// the same object key without revealing the digest.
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
    /// Returns the stripes that hold encrypted content: all of them, except for the manifest stripe
    /// in the record of a pack or a member.
    pub fn content_stripes(&self) -> &[StripeRecord] {
        let has_manifest =
            self.encryption.pack_state == PackState::Member || self.media_type == PACK_MEDIA_TYPE;
        &self.stripes[..self.stripes.len().saturating_sub(usize::from(has_manifest))]
    }

    /// Returns the sections of the extent, in order. All but the last one extend to the end of their
    /// stripes, and all but the first one start a stripe.
    pub fn extent_sections(&self) -> Vec<Section> {
        let extent = self.encryption.extent;
        let mut sections = Vec::new();
        let mut start = extent.offset;
        let mut position = 0;
        for (stripe, record) in (0..).map(StripeIndex).zip(self.content_stripes()) {
            let remaining = extent.length - position;
            if remaining == 0 {
                break;
            }
            if start >= record.stripe_bytes {
                start -= record.stripe_bytes;
                continue;
            }
            let available = (record.stripe_bytes - start).min(STRIPE_BYTES_MAX);
            let is_last = remaining < available && stored_bytes(remaining) <= available;
            let (length, stored_length) = if is_last {
                (remaining, stored_bytes(remaining))
            } else {
                (content_bytes(available), available)
            };
            sections.push(Section {
                stripe,
                salt: record.salt,
                stored: start..start + stored_length,
                plaintext: position..position + length,
                is_last,
            });
            start = 0;
            position += length;
        }
        sections
    }

    /// Returns the section with the excerpts, if there is one. It is the last content stripe of a
    /// pack, and whatever follows the extent in any other write.
    pub fn excerpt_section(&self) -> Option<Section> {
        let (stripe, record) = (0..).map(StripeIndex).zip(self.content_stripes()).last()?;
        let has_manifest = self.content_stripes().len() < self.stripes.len();
        let extent_end = self.extent_sections().pop();
        let start = extent_end
            .filter(|last| last.stripe == stripe && !has_manifest)
            .map_or(0, |last| last.stored.end);
        let length = content_bytes(record.stripe_bytes - start);
        (length > 0).then_some(Section {
            stripe,
            salt: record.salt,
            stored: start..record.stripe_bytes,
            plaintext: 0..length,
            is_last: true,
        })
    }

    /// Returns the stripes that this record depends on. For a member, these are the stripes that
    /// contain its extent and the manifest stripe. For any other record, they are all stripes.
    pub fn required_stripes(&self) -> impl Iterator<Item = (StripeIndex, &StripeRecord)> {
        let sections = self.extent_sections();
        let stripes = (0..).map(StripeIndex).zip(&self.stripes);
        stripes.filter(move |(index, _)| {
            self.encryption.pack_state != PackState::Member
                || index.0 as usize + 1 == self.stripes.len()
                || sections
                    .binary_search_by_key(index, |section| section.stripe)
                    .is_ok()
        })
    }

    /// Returns the most plaintext that the content stripes can hold. It is the size of a pack.
    pub fn plaintext_bytes(&self) -> u64 {
        let stripes = self.content_stripes().iter();
        stripes.fold(0, |sum, stripe| {
            content_bytes(stripe.stripe_bytes).saturating_add(sum)
        })
    }

    /// Returns whether the content stripes contain the extent.
    pub fn has_consistent_size(&self) -> bool {
        let last = self.extent_sections().pop();
        last.map_or(0, |last| last.plaintext.end) == self.encryption.extent.length
    }
}

/// The relocation state of a stripe whose shards have moved since the commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relocation {
    /// The log entry of the last relocation, which authorizes the garbage collection of stale
    /// copies.
    pub index: LogIndex,
    /// For each shard, at most one other volume that may still have a copy. That volume is the
    /// shard's location before its last move, or a volume that did not respond when an open pack
    /// was recovered.
    pub former: BTreeMap<ShardIndex, VolumeId>,
}

/// The log entry that deleted a version or replaced its encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deletion {
    /// The index of the entry, which authorizes the garbage collection of the version's shards.
    pub index: LogIndex,
    /// The origin of the request.
    pub origin: Origin,
}

/// A committed version of an object, as stored in the catalog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedVersion {
    /// The commit record of the write that created this version, or that last re-encoded it.
    pub commit: CommitRecord,
    /// The version number assigned by the catalog.
    pub version: VersionNumber,
    /// If this is a current version that was restored, the highest version number that may exist
    /// under the same key.
    pub highest_version: Option<VersionNumber>,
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
    /// The log entry, if any, that deleted this version or replaced its encoding.
    pub deleted: Option<Deletion>,
    /// The stripes that have been relocated since the commit.
    pub relocations: BTreeMap<StripeIndex, Relocation>,
    /// The decrypted metadata, or `None` if the record has not been decrypted.
    pub details: Option<Arc<Details>>,
}

impl CommittedVersion {
    /// Returns the object key. A document's original name is included only if the record has been
    /// decrypted.
    pub fn key(&self) -> ObjectKey {
        let document = self
            .details
            .as_ref()
            .and_then(|details| details.document.clone());
        document.map_or_else(
            || self.commit.key.clone(),
            |name| self.commit.key.with_document(name),
        )
    }

    /// Returns the BLAKE3 digest of the content, or `None` if the record has not been decrypted.
    pub fn digest(&self) -> Option<Digest> {
        self.details.as_ref().map(|details| details.digest)
    }

    /// Returns the DICOM attributes, or an empty slice if the record has not been decrypted.
    pub fn attributes(&self) -> &[Attribute] {
        self.details
            .as_ref()
            .map_or(&[], |details| &details.attributes)
    }

    /// Returns the label that every shard of `stripe` carries.
    pub fn shard_label(&self, stripe: StripeIndex) -> Label {
        let commit = &self.commit;
        let is_last = stripe.0 as usize + 1 == commit.stripes.len();
        let object = is_last.then(|| ObjectLabel {
            size_bytes: commit.size_bytes,
            content_id: commit.content_id,
            profile: commit.profile.clone(),
            profile_version: commit.profile_version,
            media_type: commit.media_type.clone(),
            coordinator: commit.coordinator.clone(),
            encryption: commit.encryption.clone(),
        });
        let salt = commit.stripes[stripe.0 as usize].salt;
        Label {
            key: commit.key.clone(),
            salt,
            object,
        }
    }

    /// Returns the record with `durability` and `degraded` recomputed for the current state of the
    /// cluster.
    ///
    /// A shard is excluded if it is not marked as persisted (for example, because it was reported
    /// as corrupt) or if its volume is unavailable in `layout`. The result never exceeds the
    /// durability at commit time. `durability` is empty if the version is unreadable.
    #[must_use]
    pub fn with_current_durability(mut self, layout: &Layout) -> Self {
        let commit = &self.commit;
        // The stripes of one object usually share a few placements, so each distinct placement is
        // evaluated once.
        let placements: BTreeSet<(&[VolumeId], u32)> = commit
            .stripes
            .iter()
            .map(|stripe| (stripe.placement.as_slice(), stripe.persisted))
            .collect();
        let mut durabilities: BTreeSet<Vec<Failures>> = BTreeSet::from([self.durability.clone()]);
        for (placement, persisted) in placements {
            let available = (0_u8..32)
                .zip(placement)
                .filter(|(shard, volume)| {
                    persisted & (1 << shard) != 0 && layout.is_available(**volume)
                })
                .map(|(shard, volume)| PlacedShard {
                    shard: ShardIndex(shard),
                    volume: *volume,
                });
            durabilities.insert(max_tolerated_failures(
                &available.collect::<Vec<PlacedShard>>(),
                commit.code.data(),
                layout,
            ));
        }
        self.durability = common_durability(durabilities);
        self.degraded = !covers(&self.durability, &self.durability_target);
        self
    }

    /// Returns whether the version is readable, and meets its durability target apart from temporary
    /// outages. It is then surviving the kind of failure for which it was acknowledged.
    pub fn is_surviving_outage(&self, layout: &Layout) -> bool {
        let recovered = Self {
            durability: self.durability_target.failures().to_vec(),
            ..self.clone()
        };
        !self.durability.is_empty()
            && !recovered
                .with_current_durability(&layout.without_outages())
                .degraded
    }
}
