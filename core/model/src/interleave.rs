//! Interleaving, which spreads every range of a stripe evenly over its data shards.
//!
//! Byte `i` of a stripe is byte `floor(i / k)` of data shard `i mod k`. A *row* is `k` consecutive
//! bytes that have the same position, or *column*, in their shards. The last row is padded with zeros.
//!
//! # Invariants
//!
//! - A range costs about its own length from any `k` shards, because each row is encoded by itself.
//! - For the same reason, concatenating whole rows of several stripes gives the same data and parity
//!   shards as concatenating those columns of their shards. [`crate::join`] depends on this.
//! - Stored shards depend on this layout, so it must never change.

use std::ops::Range;

use crate::layout::profile::Code;

/// The number of rows that are interleaved at a time, so that they stay in the CPU cache.
const BLOCK_ROWS: usize = 4 << 10;

/// Returns the byte range that must be read from each shard to obtain `range` of a stripe.
pub fn columns(code: Code, range: &Range<u64>) -> Range<u64> {
    let row_bytes = code.data() as u64;
    range.start / row_bytes..range.end.div_ceil(row_bytes)
}

/// Returns `range` of a stripe. `shards` contains a part of each of the `k` data shards, starting at
/// byte `first_column` of the shard.
///
/// Returns `None` if the parts do not cover the range.
pub fn gather<B: AsRef<[u8]>>(
    shards: &[B],
    first_column: usize,
    range: Range<usize>,
) -> Option<Vec<u8>> {
    let row_bytes = shards.len();
    let start = range
        .start
        .checked_div(row_bytes)?
        .checked_sub(first_column)?;
    let end = range.end.div_ceil(row_bytes).checked_sub(first_column)?;
    let parts = shards.iter().map(|shard| shard.as_ref().get(start..end));
    let parts: Vec<&[u8]> = parts.collect::<Option<_>>()?;
    let mut rows = vec![0; (end - start) * row_bytes];
    match row_bytes {
        2 => fill_rows::<2>(&parts, &mut rows),
        4 => fill_rows::<4>(&parts, &mut rows),
        6 => fill_rows::<6>(&parts, &mut rows),
        8 => fill_rows::<8>(&parts, &mut rows),
        _ => {
            for (index, part) in parts.iter().enumerate() {
                for (row, byte) in rows.chunks_exact_mut(row_bytes).zip(*part) {
                    row[index] = *byte;
                }
            }
        }
    }
    rows.drain(..range.start % row_bytes);
    rows.truncate(range.len());
    Some(rows)
}

/// With a constant row length, the compiler uses vector instructions, which are up to ten times faster.
fn fill_rows<const ROW_BYTES: usize>(parts: &[&[u8]], rows: &mut [u8]) {
    let (rows, _) = rows.as_chunks_mut::<ROW_BYTES>();
    let parts: [&[u8]; ROW_BYTES] = std::array::from_fn(|index| &parts[index][..rows.len()]);
    for (column, row) in rows.iter_mut().enumerate() {
        *row = std::array::from_fn(|index| parts[index][column]);
    }
}

/// Restores a stripe of `stripe_bytes` from its `k` data shards. Returns `None` if they are too short.
pub fn deinterleave<B: AsRef<[u8]>>(shards: &[B], stripe_bytes: usize) -> Option<Vec<u8>> {
    gather(shards, 0, 0..stripe_bytes)
}

/// Returns the concatenated data shards of `stripe`, which are the input of the erasure code.
pub fn interleave(code: Code, stripe: &[u8]) -> Vec<u8> {
    let row_bytes = code.data();
    let shard_bytes = stripe.len().div_ceil(row_bytes).max(1);
    let mut shards = vec![0; shard_bytes * row_bytes];
    for (block_index, block) in stripe.chunks(BLOCK_ROWS * row_bytes).enumerate() {
        let rows = block.chunks_exact(row_bytes);
        for (index, shard) in shards.chunks_exact_mut(shard_bytes).enumerate() {
            let bytes = shard[block_index * BLOCK_ROWS..].iter_mut();
            if row_bytes == 4 {
                // The compiler vectorizes a shift, but not an index.
                for (byte, row) in bytes.zip(block.as_chunks().0) {
                    *byte = (u32::from_le_bytes(*row) >> (8 * index)).to_le_bytes()[0];
                }
            } else {
                for (byte, row) in bytes.zip(rows.clone()) {
                    *byte = row[index];
                }
            }
            if let Some(byte) = rows.remainder().get(index) {
                shard[shard_bytes - 1] = *byte;
            }
        }
    }
    shards
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::codec::Coder;

    #[test]
    fn bytes_are_assigned_to_shards_in_turn() {
        let code = Code::new(3, 1).expect("the code is valid");
        assert_eq!(interleave(code, &[1, 2, 3, 4]), [1, 4, 2, 0, 3, 0]);
    }

    proptest! {
        #[test]
        fn range_is_gathered_from_about_its_length(
            data_shards in 1..10_u8,
            stripe in prop_oneof![vec(any::<u8>(), 1..600), vec(any::<u8>(), 1..5 * BLOCK_ROWS)],
            first in any::<usize>(),
            second in any::<usize>(),
        ) {
            let code = Code::new(data_shards, 1).expect("the code is valid");
            let permuted = interleave(code, &stripe);
            let shards = Coder::new(code).encode(permuted.into()).expect("the stripe is small");
            let start = first % stripe.len();
            let end = start + 1 + second % (stripe.len() - start);
            for range in [start..end, 0..stripe.len()] {
                let columns = columns(code, &(range.start as u64..range.end as u64));
                let columns = usize::try_from(columns.start)?..usize::try_from(columns.end)?;
                prop_assert!(columns.len() <= range.len() / code.data() + 2);
                let data = shards[..code.data()].iter();
                let parts = Vec::from_iter(data.map(|shard| shard.slice(columns.clone())));
                let gathered = gather(&parts, columns.start, range.clone());
                prop_assert!(gathered.as_deref() == Some(&stripe[range]));
            }
        }
    }
}
