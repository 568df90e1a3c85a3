//! A shard as it travels and as it lies on a volume: its name, its header and its proof.

use bytes::Bytes;

use crate::checksum;
use crate::encryption::{Encryption, Salt};
use crate::ids::{Digest, ObjectKey, ProfileName, ShardIndex, StripeIndex, VolumeId, WriteId};
use crate::layout::profile::Code;
use crate::merkle;

/// Names one shard in the whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId {
    /// Attempt that wrote it.
    pub instance: WriteId,
    /// Stripe of the instance.
    pub stripe: StripeIndex,
    /// Shard of the stripe.
    pub shard: ShardIndex,
}

impl std::fmt::Display for ShardId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}/{}", self.instance, self.stripe, self.shard)
    }
}

/// Everything a shard says of itself, besides its bytes: what to prove it by and which stripe it belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardHeader {
    /// Which shard.
    pub id: ShardId,
    /// Code of its stripe.
    pub code: Code,
    /// Bytes in the stripe, as encrypted, without padding: at most `STRIPE_BYTES_MAX`.
    pub stripe_bytes: u64,
    /// BLAKE3 of the shard's bytes.
    pub digest: Digest,
    /// Sibling digests from this shard's leaf up to the stripe's root, leaf level first ([`crate::merkle`]).
    pub merkle_path: Vec<Digest>,
    /// CRC32C (iSCSI polynomial) of each `CHUNK_BYTES` of the shard, the last one possibly shorter.
    pub chunk_crcs: Vec<u32>,
    /// An encoded [`Label`]; nobody reads it while there is a catalog. At most `LABEL_BYTES_MAX` bytes.
    pub label: Bytes,
}

/// What a shard says of its object, so that the catalog can be made again from the volumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Label {
    /// Key of the object.
    pub key: ObjectKey,
    /// That of the stripe.
    pub salt: Salt,
    /// In the last stripe only: content whose last stripe is nowhere was never complete.
    pub object: Option<ObjectLabel>,
}

/// The whole object, as its last stripe describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObjectLabel {
    /// Content bytes.
    pub size_bytes: u64,
    /// As in its seal.
    pub content_id: Digest,
    /// Profile by name …
    pub profile: ProfileName,
    /// … and version.
    pub profile_version: u32,
    /// Media type.
    pub media_type: String,
    /// Subject of the coordinator that wrote it.
    pub coordinator: String,
    /// How it was encrypted.
    pub encryption: Encryption,
}

impl ShardHeader {
    /// Bytes in the shard.
    pub fn shard_bytes(&self) -> u64 {
        self.code.shard_bytes(self.stripe_bytes)
    }
}

/// The root of a new stripe and the headers of all its shards, computed from their bytes.
///
/// `label`: that of the stripe, for each of its shards. `shards`: all `k + m` of them, in order. Panics as [`Proofs::of`] does.
pub fn headers_of<B: AsRef<[u8]>>(
    instance: WriteId,
    stripe: StripeIndex,
    code: Code,
    stripe_bytes: u64,
    label: &Bytes,
    shards: &[B],
) -> (Digest, Vec<ShardHeader>) {
    let proofs = Proofs::of(shards.iter().map(|shard| Digest::of(shard.as_ref())).collect());
    let header = |(shard, data): (u8, &B)| {
        proofs.header(ShardId { instance, stripe, shard: ShardIndex(shard) }, code, stripe_bytes, label, data.as_ref())
    };
    (proofs.root, (0..=u8::MAX).zip(shards).map(header).collect())
}

/// What ties the shards of one stripe to its root.
pub struct Proofs {
    /// As the catalog has it.
    pub root: Digest,
    digests: Vec<Digest>,
    paths: Vec<Vec<Digest>>,
}

impl Proofs {
    /// From the digests of all `k + m` shards, in order. Panics with another count than 1 to `SHARDS_MAX`, as [`merkle::root`] does.
    pub fn of(digests: Vec<Digest>) -> Self {
        Self { root: merkle::root(&digests), paths: merkle::paths(&digests), digests }
    }

    /// The header of one of these shards, whose bytes are `data`. Panics if the stripe has no such shard.
    pub fn header(&self, id: ShardId, code: Code, stripe_bytes: u64, label: &Bytes, data: &[u8]) -> ShardHeader {
        let at = usize::from(id.shard.0);
        let (digest, merkle_path, chunk_crcs) = (self.digests[at], self.paths[at].clone(), checksum::chunk_crcs(data));
        ShardHeader { id, code, stripe_bytes, digest, merkle_path, chunk_crcs, label: label.clone() }
    }
}

/// Says that a shard is durable: its bytes and its record are covered by a completed sync of the volume.
/// Made only by a volume (or by the wire that carries a volume's word); the ack path accepts nothing else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DurableShard {
    /// Which shard.
    pub id: ShardId,
    /// Where it lies.
    pub volume: VolumeId,
    /// BLAKE3 of its bytes, as recorded.
    pub digest: Digest,
    /// That of the volume, read when the shard was durable. It changes at each opening, and before the volume tells a verifier that
    /// a shard is missing. It is never the same again. Staged seals rely on it ([`crate::catalog::staged`]).
    pub epoch: u64,
}
