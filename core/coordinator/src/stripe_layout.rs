//! How the stripes of a pack differ from those of other writes: the content stripes are
//! interleaved, and are followed by one unencrypted stripe that contains the manifest.

use bytes::Bytes;
use pacsvault_model::{
    catalog::CommitRecord,
    encryption::content_bytes,
    ids::StripeIndex,
    interleave::{Interleaving, interleave},
    layout::profile::Code,
    pack::{is_member, is_pack},
};

/// Returns the size of the write's plaintext. For a member, the write is its pack.
pub fn plaintext_bytes(commit: &CommitRecord) -> u64 {
    commit
        .content_stripes()
        .iter()
        .map(|stripe| content_bytes(stripe.stripe_bytes))
        .sum()
}

/// Returns the distribution of `stripe` over its data shards, or `None` if they are contiguous.
pub fn interleaving(commit: &CommitRecord, stripe: StripeIndex) -> Option<Interleaving> {
    if !is_member(commit) && !is_pack(commit) {
        return None;
    }
    let record = commit.content_stripes().get(stripe.0 as usize)?;
    Some(Interleaving::new(
        commit.code,
        to_usize(record.stripe_bytes),
    ))
}

/// Returns the stored bytes of `stripe` in the order in which they are encoded with `code`.
pub fn in_shard_order(
    commit: &CommitRecord,
    stripe: StripeIndex,
    code: Code,
    stored: Bytes,
) -> Bytes {
    if interleaving(commit, stripe).is_some() {
        interleave(code, &stored).into()
    } else {
        stored
    }
}

/// Converts an offset into a buffer. A value that does not fit is past the end of any buffer.
pub fn to_usize(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}
