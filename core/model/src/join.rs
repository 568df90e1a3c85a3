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
    /// Without a destination, only the digest of the result is computed.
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

impl JoinShards {
    /// Returns one piece for each shard that must be read.
    pub fn sources(&self) -> impl Iterator<Item = &ShardPiece> {
        BTreeMap::from_iter(self.pieces.iter().map(|piece| (piece.id, piece))).into_values()
    }

    /// Concatenates the pieces. Returns `None` if `shards` does not contain all of them.
    pub fn concatenate(&self, shards: &BTreeMap<ShardId, Bytes>) -> Option<Bytes> {
        let mut parts = Vec::with_capacity(self.pieces.len());
        for ShardPiece { id, columns, .. } in &self.pieces {
            let start = usize::try_from(columns.start).ok()?;
            let end = usize::try_from(columns.end).ok()?;
            parts.push(shards.get(id)?.get(start..end)?);
        }
        Some(parts.concat().into())
    }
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
    /// Returns the header of the joined shard `data`, or `None` if its `digest` or its length is not
    /// the expected one.
    pub fn header(&self, data: &[u8], digest: Digest) -> Option<ShardHeader> {
        let is_expected = self.digests.len() == self.code.total()
            && self.digests.get(usize::from(self.id.shard.0)) == Some(&digest)
            && self.code.shard_bytes(self.stripe_bytes) == data.len() as u64;
        is_expected.then(|| {
            let proofs = Proofs::new(self.digests.clone());
            proofs.header(self.id, self.code, self.stripe_bytes, &self.label, data)
        })
    }
}
