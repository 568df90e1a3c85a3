//! Joining, in which a volume builds its shard of a pack by concatenating ranges of other shards.
//!
//! The result is a valid shard if every volume of the stripe takes the same columns (see
//! [`crate::interleave`]). Its header needs the digests of all shards of the stripe, so the packer
//! sends each request twice: first to learn the digest, and then with a [`Destination`].
//!
//! # Invariants
//!
//! A range is used only if its entire shard matches the Merkle root in the request. Joining
//! therefore never gives corrupt bytes a valid checksum.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;

use crate::{
    ids::{Digest, VolumeId},
    layout::profile::Code,
    merkle::root_from_path,
    shard::{Proofs, ShardHeader, ShardId},
};

/// A request to concatenate ranges of shards on one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinShards {
    pub volume: VolumeId,
    /// The ranges, in order. Their total length is at most [`crate::limits::STRIPE_BYTES_MAX`].
    pub pieces: Vec<ShardPiece>,
    /// Without a destination, the result is not stored.
    pub destination: Option<Destination>,
}

/// A range of an existing shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardPiece {
    pub id: ShardId,
    /// The volume from which the shard is copied, unless the joining volume has it.
    pub volume: VolumeId,
    /// The Merkle root of the shard's stripe.
    pub root: Digest,
    pub columns: Range<u64>,
    /// The number of bytes at the end of the shard to return. A loose write ends with its excerpt.
    pub suffix_bytes: u64,
}

/// The response to [`JoinShards`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinedShard {
    pub digest: Digest,
    /// The concatenated suffixes of the pieces' shards.
    pub suffixes: Bytes,
}

/// The shard as which the result is stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    pub id: ShardId,
    pub code: Code,
    pub stripe_bytes: u64,
    /// The digests of all `k + m` shards of the stripe.
    pub digests: Vec<Digest>,
    pub label: Bytes,
}

/// The result of a [`JoinShards`] request, while its sources arrive in any order.
pub struct Concatenation {
    /// The pieces of each missing source, with their offsets in `data` and in `suffixes`.
    missing: BTreeMap<ShardId, Vec<(ShardPiece, u64, u64)>>,
    data: Vec<u8>,
    suffixes: Vec<u8>,
}

impl Concatenation {
    pub fn new(join: &JoinShards) -> Self {
        let mut missing = BTreeMap::<_, Vec<_>>::new();
        let mut data_bytes = 0;
        let mut suffix_bytes = 0;
        for piece in &join.pieces {
            let uses = missing.entry(piece.id).or_default();
            uses.push((piece.clone(), data_bytes, suffix_bytes));
            data_bytes += piece.columns.end - piece.columns.start;
            suffix_bytes += piece.suffix_bytes;
        }
        Self {
            missing,
            data: vec![0; to_usize(data_bytes)],
            suffixes: vec![0; to_usize(suffix_bytes)],
        }
    }

    /// Returns one piece for each shard that must be read.
    pub fn sources(&self) -> Vec<ShardPiece> {
        Vec::from_iter(self.missing.values().map(|uses| uses[0].0.clone()))
    }

    /// Copies the pieces of the shard `id`. Returns `None` if `shard` is too short for them.
    #[must_use]
    pub fn add(&mut self, id: ShardId, shard: &[u8]) -> Option<()> {
        for (piece, data_offset, suffix_offset) in self.missing.remove(&id)? {
            let part = shard.get(to_usize(piece.columns.start)..to_usize(piece.columns.end))?;
            self.data[to_usize(data_offset)..][..part.len()].copy_from_slice(part);
            let suffix = &shard[shard.len().checked_sub(to_usize(piece.suffix_bytes))?..];
            self.suffixes[to_usize(suffix_offset)..][..suffix.len()].copy_from_slice(suffix);
        }
        Some(())
    }

    /// Returns the response and the joined shard.
    ///
    /// # Panics
    ///
    /// Panics unless every source has been added.
    pub fn finish(self) -> (JoinedShard, Bytes) {
        assert!(self.missing.is_empty(), "a source is missing");
        let joined = JoinedShard {
            digest: Digest::of(&self.data),
            suffixes: self.suffixes.into(),
        };
        (joined, self.data.into())
    }
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).expect("a request is limited to the size of a stripe")
}

impl ShardPiece {
    /// Returns whether `header` and `data` are the entire shard that this piece refers to.
    pub fn is_part_of(&self, header: &ShardHeader, data: &[u8]) -> bool {
        let shard_count = header.code.total();
        let root = root_from_path(
            header.digest,
            self.id.shard,
            shard_count,
            &header.merkle_path,
        );
        header.id == self.id && root == Some(self.root) && Digest::of(data) == header.digest
    }
}

impl Destination {
    /// Returns the expected digest of the joined shard.
    pub fn digest(&self) -> Option<Digest> {
        self.digests.get(usize::from(self.id.shard.0)).copied()
    }

    /// Returns the header of the joined shard `data`, or `None` if its `digest` or its length is not
    /// the expected one.
    pub fn header(&self, data: &[u8], digest: Digest) -> Option<ShardHeader> {
        let is_expected = self.digests.len() == self.code.total()
            && self.digest() == Some(digest)
            && self.code.shard_bytes(self.stripe_bytes) == data.len() as u64;
        is_expected.then(|| {
            let proofs = Proofs::new(self.digests.clone());
            proofs.header(self.id, self.code, self.stripe_bytes, &self.label, data)
        })
    }
}
