//! The ID, header, label and Merkle proof of a shard, as transmitted between nodes and stored on
//! volumes.

use bytes::Bytes;

use crate::checksum;
use crate::encryption::{Encryption, Salt};
use crate::ids::{Digest, ObjectKey, ProfileName, ShardIndex, StripeIndex, VolumeId, WriteId};
use crate::layout::profile::Code;
use crate::merkle;

/// Identifies one shard within the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId {
    /// The write that created the shard.
    pub write_id: WriteId,
    pub stripe: StripeIndex,
    pub shard: ShardIndex,
}

impl std::fmt::Display for ShardId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}/{}", self.write_id, self.stripe, self.shard)
    }
}

/// The volume ID with which a read addresses whichever volume of a node has the shard. It is never
/// in the layout.
pub const ANY_VOLUME: VolumeId = VolumeId([0xFE; 16]);

/// The metadata stored with a shard. It identifies the shard's stripe and allows the shard's bytes
/// to be verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardHeader {
    pub id: ShardId,
    pub code: Code,
    /// The size of the encrypted stripe in bytes, excluding padding. It is at most
    /// `STRIPE_BYTES_MAX`.
    pub stripe_bytes: u64,
    /// The BLAKE3 digest of the shard's bytes.
    pub digest: Digest,
    /// The sibling digests from this shard's leaf to the stripe's root, leaf level first. See
    /// [`crate::merkle`].
    pub merkle_path: Vec<Digest>,
    /// The CRC32C of each `CHUNK_BYTES` of the shard. The last chunk may be shorter.
    pub chunk_crcs: Vec<u32>,
    /// An encoded [`Label`] of at most `LABEL_BYTES_MAX` bytes. It is needed only if the catalog is
    /// lost.
    pub label: Bytes,
}

/// Object metadata that is stored with each shard, so that the catalog can be rebuilt from the
/// volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    pub key: ObjectKey,
    /// The salt of the stripe.
    pub salt: Salt,
    /// Set only in the last stripe of an object. A write that was interrupted before its last
    /// stripe therefore has no label with this field.
    pub object: Option<ObjectLabel>,
}

/// The description of an entire object, which is stored in the label of its last stripe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectLabel {
    /// The size of the content in bytes.
    pub size_bytes: u64,
    /// The content ID from the commit record.
    pub content_id: Digest,
    /// The name of the storage profile.
    pub profile: ProfileName,
    pub profile_version: u32,
    pub media_type: String,
    /// The certificate subject of the coordinator that wrote the object.
    pub coordinator: String,
    /// The encryption parameters and the encrypted metadata.
    pub encryption: Encryption,
}

impl ShardHeader {
    /// Returns the size of the shard in bytes.
    pub fn shard_bytes(&self) -> u64 {
        self.code.shard_bytes(self.stripe_bytes)
    }
}

/// Computes the Merkle root of a new stripe and the header of each of its shards.
///
/// `shards` must contain all `k + m` shards in order. Every header receives a copy of `label`.
///
/// # Panics
///
/// Panics unless there are 1 to `SHARDS_MAX` shards.
pub fn build_headers<B: AsRef<[u8]>>(
    write_id: WriteId,
    stripe: StripeIndex,
    code: Code,
    stripe_bytes: u64,
    label: &Bytes,
    shards: &[B],
) -> (Digest, Vec<ShardHeader>) {
    let proofs = Proofs::new(
        shards
            .iter()
            .map(|shard| Digest::of(shard.as_ref()))
            .collect(),
    );
    let header = |(shard, data): (u8, &B)| {
        proofs.header(
            ShardId {
                write_id,
                stripe,
                shard: ShardIndex(shard),
            },
            code,
            stripe_bytes,
            label,
            data.as_ref(),
        )
    };
    (proofs.root, (0..=u8::MAX).zip(shards).map(header).collect())
}

/// The Merkle root of one stripe, with the digest and path of each of its shards.
pub struct Proofs {
    /// The root that the catalog records for the stripe.
    pub root: Digest,
    digests: Vec<Digest>,
    paths: Vec<Vec<Digest>>,
}

impl Proofs {
    /// Builds the proofs from the digests of all `k + m` shards, in order.
    ///
    /// # Panics
    ///
    /// Panics unless there are 1 to `SHARDS_MAX` digests.
    pub fn new(digests: Vec<Digest>) -> Self {
        Self {
            root: merkle::root(&digests),
            paths: merkle::paths(&digests),
            digests,
        }
    }

    /// Builds the header of shard `id`, whose content is `data`.
    ///
    /// # Panics
    ///
    /// Panics if the shard index is out of range for this stripe.
    pub fn header(
        &self,
        id: ShardId,
        code: Code,
        stripe_bytes: u64,
        label: &Bytes,
        data: &[u8],
    ) -> ShardHeader {
        let index = usize::from(id.shard.0);
        let digest = self.digests[index];
        let merkle_path = self.paths[index].clone();
        let chunk_crcs = checksum::chunk_crcs(data);
        ShardHeader {
            id,
            code,
            stripe_bytes,
            digest,
            merkle_path,
            chunk_crcs,
            label: label.clone(),
        }
    }
}

/// Confirms that a shard is durable: a completed sync of the volume covers both its bytes and its
/// record.
///
/// Only a volume creates this value, either directly or through an RPC response. A write is
/// acknowledged only on the basis of these confirmations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DurableShard {
    pub id: ShardId,
    /// The volume that stores the shard.
    pub volume: VolumeId,
    /// The BLAKE3 digest that the volume recorded for the shard.
    pub digest: Digest,
    /// The epoch of the volume, read after the shard became durable.
    ///
    /// The epoch changes each time the volume is opened, and before the volume reports a shard as
    /// missing in response to a verification request. An epoch is never reused. Open packs
    /// depend on these properties (see [`crate::catalog::open_pack`]).
    pub epoch: u64,
}
