//! Reconstructs the manifest of a pack from the shards in the inventories.
//!
//! The manifest is the last stripe of a pack. It is not encrypted, because it contains only what
//! the catalog also stores.

use std::collections::BTreeMap;

use bytes::Bytes;
use pacsvault_model::{
    catalog::{CommitRecord, StripeRecord},
    codec::Coder,
    documents::PACK,
    ids::{Digest, ShardIndex},
    interleave::{deinterleave, interleave},
    layout::profile::Code,
    merkle,
    pack::PackManifest,
    shard::Label,
};

/// Returns whether a shard with this label belongs to the manifest of a pack.
pub fn is_manifest_shard(label: &Label) -> bool {
    label
        .object
        .as_ref()
        .is_some_and(|object| object.media_type == PACK)
}

/// Decodes the manifest of `pack`, or returns the reason why the pack cannot be recovered.
pub fn decode(
    pack: &CommitRecord,
    shards: &BTreeMap<ShardIndex, Bytes>,
) -> Result<PackManifest, &'static str> {
    let bytes = pack
        .stripes
        .last()
        .and_then(|stripe| decode_stripe(pack.code, stripe, shards))
        .ok_or(
            "the manifest of a pack does not match its checksum; create the inventories again",
        )?;
    PackManifest::decode(&bytes)
        .ok()
        .filter(|manifest| manifest.validate(pack).is_ok())
        .ok_or("the manifest of a pack is invalid")
}

/// Returns the bytes of `stripe`, if `shards` reproduce its Merkle root.
fn decode_stripe(
    code: Code,
    stripe: &StripeRecord,
    shards: &BTreeMap<ShardIndex, Bytes>,
) -> Option<Bytes> {
    let coder = Coder::new(code);
    let indexes = (0..=u8::MAX).take(code.total()).map(ShardIndex);
    let slots = Vec::from_iter(indexes.map(|index| shards.get(&index).cloned()));
    let stripe_bytes = usize::try_from(stripe.stripe_bytes).ok()?;
    let bytes = Bytes::from(deinterleave(
        &coder.data_shards(&slots).ok()?,
        stripe_bytes,
    )?);
    let encoded = coder.encode(interleave(code, &bytes).into()).ok()?;
    let digests = Vec::from_iter(encoded.iter().map(|shard| Digest::of(shard)));
    (merkle::root(&digests) == stripe.shard_root).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTENT: &[u8] = b"a manifest that needs padding";

    /// Encodes [`CONTENT`] as 4+2, applies `damage` to the shards, and decodes them.
    fn decode_after(damage: impl FnOnce(&mut BTreeMap<ShardIndex, Bytes>)) -> Option<Bytes> {
        let code = Code::new(4, 2).expect("the code is valid");
        let shards = Coder::new(code)
            .encode(interleave(code, CONTENT).into())
            .expect("the stripe is short");
        let digests = Vec::from_iter(shards.iter().map(|shard| Digest::of(shard)));
        let stripe = StripeRecord {
            stripe_bytes: CONTENT.len() as u64,
            salt: Default::default(),
            shard_root: merkle::root(&digests),
            placement: Vec::new(),
            persisted: 0,
        };
        let mut shards = (0..6).map(ShardIndex).zip(shards).collect();
        damage(&mut shards);
        decode_stripe(code, &stripe, &shards)
    }

    #[test]
    fn manifest_needs_only_k_shards() {
        let without_first =
            |count: u8| decode_after(|shards| shards.retain(|index, _| index.0 >= count));
        assert_eq!(without_first(0), Some(Bytes::from(CONTENT)));
        assert_eq!(without_first(2), Some(Bytes::from(CONTENT)));
        assert_eq!(without_first(3), None);
    }

    #[test]
    fn corrupt_manifest_shard_is_detected() {
        for length in [0, 3, 8] {
            let decoded = decode_after(|shards| {
                shards.insert(ShardIndex(1), vec![0; length].into());
            });
            assert_eq!(decoded, None, "a shard of {length} bytes");
        }
    }
}
