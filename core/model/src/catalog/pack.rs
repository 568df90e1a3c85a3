//! Packs, which store many objects of one study or bucket as a single write.
//!
//! A *pack* is an ordinary write under a reserved key. A *member* is a version of an object whose
//! content is in a pack, and a version that has a write of its own is *loose*. The record of a
//! member combines its own identity with the write ID, stripes and data key of the pack. A write ID
//! therefore does not identify a version.
//!
//! # Invariants
//!
//! - The ID of a pack is the `encryption.write_id` of its record, which re-encoding preserves.
//! - The last stripe of a pack holds its [`PackManifest`] and is not part of its content. The
//!   stripe before it holds the excerpts, and the others hold the encrypted extents of the members.

use bytes::Bytes;

use super::{
    buckets::RESERVED_PREFIX,
    record::{CommitRecord, CommittedVersion, PACK_MEDIA_TYPE},
};
pub use crate::encryption::PackExtent;
use crate::{
    encryption::{EXTENT_KEY_BYTES, Encryption, PackState},
    ids::{Collection, Digest, ObjectKey, StudyItem, Tenant, VersionNumber, WallMillis, WriteId},
    limits::{MEDIA_TYPE_BYTES_MAX, OBJECT_BYTES_MAX, details_bytes_max},
    origin::Origin,
};

pub use crate::limits::{
    PACK_CONTENT_BYTES_MAX as CONTENT_BYTES_MAX, PACK_MEMBERS_MAX as MEMBERS_MAX,
};
/// The maximum size of an encoded manifest in bytes. A typical member needs 160 bytes.
pub const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// The start of the name of a pack. In a study, the catalog stores the names of other documents as
/// hexadecimal digests, so they never have this prefix. In a bucket, it follows [`RESERVED_PREFIX`].
pub const NAME_PREFIX: &str = "pack-";

/// Returns the reserved key under which the catalog stores a pack.
///
/// # Panics
///
/// Never panics, because the prefix and a hexadecimal ID form a valid name.
pub fn pack_key(tenant: &Tenant, collection: &Collection, pack_id: WriteId) -> ObjectKey {
    let name = format!("{NAME_PREFIX}{pack_id}");
    match collection {
        Collection::Study(study) => {
            let name = name.parse().expect("the name is valid");
            ObjectKey::in_study(tenant.clone(), study.clone(), StudyItem::Document(name))
        }
        Collection::Bucket(bucket) => {
            let name = format!("{RESERVED_PREFIX}{name}");
            let name = name.parse().expect("the name is valid");
            ObjectKey::in_bucket(tenant.clone(), bucket.clone(), name)
        }
    }
}

/// Returns whether `key`, in the form in which the catalog stores it, is reserved for packs.
pub fn is_pack_key(key: &ObjectKey) -> bool {
    let name = match key.object_name() {
        Some(name) => name.as_str().strip_prefix(RESERVED_PREFIX),
        None => key.document().map(|name| name.as_str()),
    };
    name.is_some_and(|name| name.starts_with(NAME_PREFIX))
}

/// Returns whether `commit` is the record of a pack itself.
pub fn is_pack(commit: &CommitRecord) -> bool {
    commit.media_type == PACK_MEDIA_TYPE
}

/// Returns whether the content of `commit` is stored in a pack.
pub fn is_member(commit: &CommitRecord) -> bool {
    commit.encryption.pack_state == PackState::Member
}

/// Returns whether `commit` is a write of one version that packing can combine with others.
pub fn is_loose(commit: &CommitRecord) -> bool {
    commit.encryption.pack_state == PackState::Loose && !is_pack(commit)
}

/// One version of an object in a pack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackMember {
    pub key: ObjectKey,
    pub version: VersionNumber,
    /// The time at which the version was first committed.
    pub time: WallMillis,
    /// The `write_id` of the record from which the content was copied, which is a loose write or an
    /// older pack. `None` for an imported instance.
    pub source: Option<WriteId>,
    /// The size of the content in bytes, before compression.
    pub size_bytes: u64,
    pub content_id: Digest,
    pub media_type: String,
    pub extent: PackExtent,
    /// The key of the extent and the attributes of the object, encrypted and authenticated with the
    /// pack's data key.
    pub details: Bytes,
    /// See [`Encryption::study`].
    pub study: Bytes,
    /// See [`Encryption::series`].
    pub series: Bytes,
}

impl PackMember {
    /// Returns the commit record of this member in `pack`.
    pub fn to_commit(&self, pack: &CommitRecord) -> CommitRecord {
        CommitRecord {
            key: self.key.clone(),
            size_bytes: self.size_bytes,
            content_id: self.content_id,
            media_type: self.media_type.clone(),
            encryption: Encryption {
                write_id: pack.encryption.write_id,
                key: pack.encryption.key.clone(),
                details: self.details.clone(),
                study: self.study.clone(),
                series: self.series.clone(),
                extent: self.extent,
                pack_state: PackState::Member,
            },
            ..pack.clone()
        }
    }

    /// Returns the version record of this member in `pack`, with the origin of the pack.
    pub fn to_version(&self, pack: &CommittedVersion) -> CommittedVersion {
        CommittedVersion {
            commit: self.to_commit(&pack.commit),
            version: self.version,
            time: self.time,
            details: None,
            ..pack.clone()
        }
    }
}

/// The list of the members of a pack.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PackManifest {
    /// The members, ordered by key and version. All belong to the same study or bucket.
    pub members: Vec<PackMember>,
}

impl PackManifest {
    /// Checks that the manifest is well formed and fits `pack`. Gaps between extents are allowed,
    /// because catalog recovery can omit members.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violation.
    pub fn validate(&self, pack: &CommitRecord) -> Result<(), String> {
        let key = &pack.key;
        let expected_key = pack_key(&key.tenant, &key.collection(), pack.encryption.write_id);
        if *key != expected_key || !is_pack(pack) || is_member(pack) {
            return Err("the record does not have the key and media type of a pack".to_owned());
        }
        if !(1..=MEMBERS_MAX).contains(&self.members.len()) {
            return Err(format!("a pack must have 1 to {MEMBERS_MAX} members"));
        }
        let mut previous = None;
        for (position, member) in self.members.iter().enumerate() {
            validate_member(pack, previous, member)
                .map_err(|violation| format!("member {position} of the pack {violation}"))?;
            previous = Some(member);
        }
        Ok(())
    }
}

fn validate_member(
    pack: &CommitRecord,
    previous: Option<&PackMember>,
    member: &PackMember,
) -> Result<(), &'static str> {
    let key = &member.key;
    if key.tenant != pack.key.tenant || key.collection() != pack.key.collection() {
        return Err("does not belong to the pack's study or bucket");
    }
    if key.document().is_some() || is_pack_key(key) {
        return Err("is a document or a pack");
    }
    if previous.is_some_and(|previous| (&previous.key, previous.version) >= (key, member.version)) {
        return Err("is out of order");
    }
    let extent = member.extent.range();
    let previous_end = previous.map_or(0, |previous| previous.extent.range().end);
    let stripes = pack.content_stripes().iter();
    let stored_bytes = stripes.fold(0, |sum, stripe| stripe.stripe_bytes.saturating_add(sum));
    if extent.is_empty() || extent.start < previous_end || extent.end > stored_bytes {
        return Err("has an invalid extent");
    }
    if member.version.0 == 0 || member.size_bytes > OBJECT_BYTES_MAX {
        return Err("has an invalid version or size");
    }
    if member.media_type.len() > MEDIA_TYPE_BYTES_MAX || member.media_type == PACK_MEDIA_TYPE {
        return Err("has an invalid media type");
    }
    if !(1..=details_bytes_max(key) + EXTENT_KEY_BYTES).contains(&member.details.len()) {
        return Err("has invalid details");
    }
    Ok(())
}

/// A change to the packs of a study or bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "`Command` boxes it")]
pub enum PackCommand {
    /// Records a pending pack, whose members are copies of existing versions. It releases nothing.
    Prepare {
        commit: CommitRecord,
        manifest: PackManifest,
    },
    /// Moves the versions into a pending pack and releases their previous writes. The sender must
    /// have verified the pack, and must not be the node that prepared it.
    Activate { write_id: WriteId },
    /// Drops a pending pack.
    Discard { write_id: WriteId },
    /// Commits new instances that were written directly as a pack.
    Import {
        commit: CommitRecord,
        manifest: PackManifest,
        /// Set only by a disaster recovery. The members get this origin and keep the times in the
        /// manifest.
        original_writer: Option<Origin>,
    },
    /// Restores a pack that catalog recovery found on the volumes, with the listed members.
    Recover {
        commit: CommitRecord,
        manifest: PackManifest,
    },
}
