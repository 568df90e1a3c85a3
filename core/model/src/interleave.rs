//! Interleaving, which spreads every range of a stripe evenly over its data shards.
//!
//! The erasure code splits a stripe into `k` contiguous data shards. Reconstructing a range of one
//! of them needs the same range of `k` other shards, which is `k` times the requested amount. The
//! bytes of a stripe are therefore permuted before they are encoded, so that a range costs
//! about its own length from any `k` shards.
//!
//! For a stripe of `L` bytes, a shard has `w = ceil(L / k)` bytes. Data shard `i` has
//! `n(i) = clamp(L - i * w, 0, w)` bytes of the stripe, followed by padding. With cells of
//! [`CELL_BYTES`], the stripe is distributed as follows:
//!
//! 1. There are `R = floor(n(k - 1) / CELL_BYTES)` full rows. Cell `c` of the stripe, for
//!    `c < R * k`, is cell `floor(c / k)` of shard `c mod k`.
//! 2. The rest of the stripe fills the remaining `n(i) - R * CELL_BYTES` bytes of each shard, in
//!    shard order.
//!
//! # Invariants
//!
//! - Interleaving is a permutation of the stripe. Shard lengths, padding, parity and Merkle proofs
//!   are those of any other stripe, so repair and scrubbing do not need to know about it.
//! - Stored shards depend on this layout, so it must never change.

use std::ops::Range;

use crate::layout::profile::Code;

/// The number of consecutive stripe bytes that are stored in one shard. A range read fetches at
/// most about one row of `k` cells in excess at each end.
pub const CELL_BYTES: usize = 4 << 10;

/// The distribution of one stripe over its data shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interleaving {
    stripe_bytes: usize,
    data_shards: usize,
    shard_bytes: usize,
    full_rows: usize,
}

/// Consecutive bytes of the stripe that are also consecutive in one shard.
struct Run {
    shard: usize,
    columns: Range<usize>,
}

impl Interleaving {
    /// Returns the distribution of a stripe of `stripe_bytes` that is encoded with `code`.
    pub fn new(code: Code, stripe_bytes: usize) -> Self {
        let data_shards = code.data();
        let shard_bytes = stripe_bytes.div_ceil(data_shards).max(1);
        let last_shard_bytes = stripe_bytes.saturating_sub((data_shards - 1) * shard_bytes);
        Self {
            stripe_bytes,
            data_shards,
            shard_bytes,
            full_rows: last_shard_bytes / CELL_BYTES,
        }
    }

    /// Returns the byte range that must be read from each shard to obtain `range` of the stripe.
    pub fn columns(&self, range: &Range<usize>) -> Range<usize> {
        let row_bytes = self.data_shards * CELL_BYTES;
        let start = (range.start / row_bytes).min(self.full_rows) * CELL_BYTES;
        let end_row = range.end.div_ceil(row_bytes);
        if end_row > self.full_rows {
            start..self.shard_bytes
        } else {
            start..end_row * CELL_BYTES
        }
    }

    /// Returns `range` of the stripe. `shards` contains a part of each of the `k` data shards,
    /// starting at byte `first_column` of the shard.
    ///
    /// Returns `None` if `range` is not within the stripe or the parts do not cover it.
    pub fn gather<B: AsRef<[u8]>>(
        &self,
        shards: &[B],
        first_column: usize,
        range: Range<usize>,
    ) -> Option<Vec<u8>> {
        if range.end > self.stripe_bytes {
            return None;
        }
        let mut bytes = Vec::with_capacity(range.len());
        for run in self.runs(range) {
            let start = run.columns.start.checked_sub(first_column)?;
            let shard = shards.get(run.shard)?.as_ref();
            bytes.extend_from_slice(shard.get(start..start + run.columns.len())?);
        }
        Some(bytes)
    }

    /// Returns the locations of the bytes in `range`, in stripe order.
    fn runs(self, mut range: Range<usize>) -> impl Iterator<Item = Run> {
        let full_columns = self.full_rows * CELL_BYTES;
        std::iter::from_fn(move || {
            if range.is_empty() {
                return None;
            }
            let row = (range.start / (self.data_shards * CELL_BYTES)).min(self.full_rows);
            let cell_bytes = if row < self.full_rows {
                CELL_BYTES
            } else {
                self.shard_bytes - full_columns
            };
            let offset_in_row = range.start - row * self.data_shards * CELL_BYTES;
            let offset_in_cell = offset_in_row % cell_bytes;
            let column = row * CELL_BYTES + offset_in_cell;
            let length = (cell_bytes - offset_in_cell).min(range.len());
            range.start += length;
            Some(Run {
                shard: offset_in_row / cell_bytes,
                columns: column..column + length,
            })
        })
    }
}

/// Restores a stripe of `stripe_bytes` from its `k` data shards. Returns `None` if they are too short.
pub fn deinterleave<B: AsRef<[u8]>>(
    code: Code,
    shards: &[B],
    stripe_bytes: usize,
) -> Option<Vec<u8>> {
    Interleaving::new(code, stripe_bytes).gather(shards, 0, 0..stripe_bytes)
}

/// Permutes `stripe` so that encoding the result with `code` yields interleaved data shards.
pub fn interleave(code: Code, stripe: &[u8]) -> Vec<u8> {
    let interleaving = Interleaving::new(code, stripe.len());
    let mut permuted = vec![0; stripe.len()];
    let mut remaining = stripe;
    for run in interleaving.runs(0..stripe.len()) {
        let (bytes, rest) = remaining.split_at(run.columns.len());
        permuted[run.shard * interleaving.shard_bytes..][run.columns].copy_from_slice(bytes);
        remaining = rest;
    }
    permuted
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::codec::Coder;

    #[test]
    fn cells_are_assigned_to_shards_in_turn() {
        let cell = |value: u8| vec![value; CELL_BYTES];
        let stripe = [cell(0), cell(1), cell(2), cell(3), vec![4, 5, 6]].concat();
        let expected = [cell(0), cell(2), vec![4, 5], cell(1), cell(3), vec![6]].concat();
        let code = Code::new(2, 1).expect("the code is valid");
        assert!(interleave(code, &stripe) == expected);
    }

    proptest! {
        #[test]
        fn range_is_gathered_from_about_its_length(
            data_shards in 1..10_u8,
            cells in 0..40_usize,
            excess in prop_oneof![1..12_usize, 1..CELL_BYTES, CELL_BYTES - 12..=CELL_BYTES],
            first in any::<usize>(),
            second in any::<usize>(),
        ) {
            let code = Code::new(data_shards, 1).expect("the code is valid");
            let mut stripe = vec![0; cells * CELL_BYTES + excess];
            blake3::Hasher::new().finalize_xof().fill(&mut stripe);
            let permuted = interleave(code, &stripe);
            let shards = Coder::new(code).encode(permuted.into()).expect("the stripe is small");
            let interleaving = Interleaving::new(code, stripe.len());
            let start = first % stripe.len();
            let end = start + 1 + second % (stripe.len() - start);
            for range in [start..end, 0..stripe.len()] {
                let columns = interleaving.columns(&range);
                prop_assert!(columns.len() <= range.len() / code.data() + 3 * CELL_BYTES);
                let parts: Vec<_> = shards.iter().map(|shard| shard.slice(columns.clone())).collect();
                let gathered = interleaving.gather(&parts, columns.start, range.clone());
                prop_assert!(gathered.as_deref() == Some(&stripe[range]));
            }
        }
    }
}
