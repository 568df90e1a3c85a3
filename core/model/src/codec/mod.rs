//! The erasure code, with which any `k` of `k + m` shards reconstruct a stripe.
//!
//! The code is systematic Reed–Solomon over GF(2⁸) with the polynomial 0x11D, as implemented by the
//! `reed-solomon-erasure` crate. The generator is the Vandermonde matrix rᶜ multiplied by the
//! inverse of its top square.
//!
//! This module does not verify its input, and a corrupt shard produces corrupt output. Callers must
//! check digests or CRCs before and after decoding.
//!
//! # Invariants
//!
//! - The data shards are the stripe itself, split into `k` pieces of `ceil(len / k)` bytes and
//!   padded with zeros at the end.
//! - The same stripe and code produce the same shards on every machine.
//! - Each byte offset is coded independently, so the same range of any `k` shards reconstructs that
//!   range of the other shards.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use reed_solomon_erasure::galois_8::{ReedSolomon, mul_slice_xor};

use crate::{ids::ShardIndex, layout::profile::Code, limits::STRIPE_BYTES_MAX};

mod pool;

/// The number of bytes of each shard that are coded in one call. The library makes one pass for each
/// pair of an input and an output, which is several times faster while both are in the CPU cache.
const BLOCK_BYTES: usize = 16 << 10;

/// An encoding or decoding error. Retrying with the same input cannot succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Fewer than `k` shards are present. The stripe is unreadable unless the caller can fetch
    /// more.
    #[error("only {have} shards are available, but {need} are required")]
    TooFewShards {
        have: usize,
        /// The number of data shards, `k`.
        need: usize,
    },
    /// The shards differ in length, so they belong to different stripes or ranges. This is a bug in
    /// the caller.
    #[error("shard {shard} is {have} bytes long, expected {want}")]
    UnequalLengths {
        shard: ShardIndex,
        /// The length of `shard`, which is the first shard that differs.
        have: usize,
        /// The length of the first present shard.
        want: usize,
    },
    /// A shard is empty. This is a bug in the caller.
    #[error("shard {shard} is empty")]
    Empty { shard: ShardIndex },
    /// The list of shards does not have `k + m` slots. This is a bug in the caller.
    #[error("got {have} shard slots, but the erasure code has {want}")]
    WrongCount {
        have: usize,
        /// The total number of shards, `k + m`.
        want: usize,
    },
    /// A requested shard index is out of range for the code. This is a bug in the caller.
    #[error("shard {shard} does not exist in erasure code {code}")]
    NoSuchShard { shard: ShardIndex, code: Code },
    /// A stripe exceeds [`STRIPE_BYTES_MAX`]. This is a bug in the caller.
    #[error("stripe of {have} bytes exceeds the limit of {STRIPE_BYTES_MAX}")]
    StripeTooLong { have: usize },
}

/// Encodes and decodes stripes with one erasure code. Clones are cheap and share their caches.
#[derive(Clone)]
pub struct Coder {
    code: Code,
    reed_solomon: Arc<ReedSolomon>,
    pool: pool::Pool,
}

impl Coder {
    pub fn new(code: Code) -> Self {
        let reed_solomon = ReedSolomon::new(code.data(), code.parity())
            .expect("a code has data and parity shards, and at most 256 in total");
        Self {
            code,
            reed_solomon: Arc::new(reed_solomon),
            pool: pool::Pool::default(),
        }
    }

    pub fn code(&self) -> Code {
        self.code
    }

    /// Splits `stripe` into `k` data shards and appends `m` parity shards.
    ///
    /// The result has `k + m` shards of [`Code::shard_bytes`] bytes each, in order. An empty stripe
    /// is treated as a single zero byte. Data shards share the memory of `stripe` unless they need
    /// padding.
    ///
    /// # Errors
    ///
    /// Returns [`Error::StripeTooLong`] if its shards would be longer than those of a stripe of
    /// [`STRIPE_BYTES_MAX`].
    pub fn encode(&self, stripe: Bytes) -> Result<Vec<Bytes>, Error> {
        let code = self.code;
        let too_long = || Error::StripeTooLong { have: stripe.len() };
        let stripe_bytes = u64::try_from(stripe.len()).map_err(|_| too_long())?;
        if code.shard_bytes(stripe_bytes) > code.shard_bytes(STRIPE_BYTES_MAX) {
            return Err(too_long());
        }
        let width = usize::try_from(code.shard_bytes(stripe_bytes)).map_err(|_| too_long())?;
        let mut shards = self.split(&stripe, width);
        let mut parity: Vec<Vec<u8>> = (0..code.parity()).map(|_| self.pool.take(width)).collect();
        for block in blocks(width) {
            let inputs: Vec<&[u8]> = shards.iter().map(|shard| &shard[block.clone()]).collect();
            let mut outputs = Vec::with_capacity(parity.len());
            for shard in &mut parity {
                shard.resize(block.end, 0);
                outputs.push(&mut shard[block.clone()]);
            }
            self.reed_solomon
                .encode_sep(&inputs, &mut outputs)
                .expect("there are k + m blocks of the same length");
        }
        shards.extend(parity.into_iter().map(|shard| self.pool.freeze(shard)));
        Ok(shards)
    }

    /// Returns the `k` data shards in order, reconstructing missing ones from any `k` present
    /// shards.
    ///
    /// `shards` must have `k + m` slots, which contain either complete shards or the same byte
    /// range of each shard. Data shards that are present are returned without copying.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TooFewShards`] if fewer than `k` shards are present. Any other error
    /// indicates a bug in the caller.
    pub fn data_shards(&self, shards: &[Option<Bytes>]) -> Result<Vec<Bytes>, Error> {
        let wanted: Vec<ShardIndex> = (0..self.code.data_u8()).map(ShardIndex).collect();
        self.rebuild(shards, &wanted)
    }

    /// Returns the `wanted` data or parity shards in the given order, reconstructing missing ones
    /// from any `k` present shards.
    ///
    /// `shards` must have `k + m` slots, which contain either complete shards or the same byte
    /// range of each shard. Shards that are present are returned without copying.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TooFewShards`] if a wanted shard is missing and fewer than `k` shards are
    /// present. Any other error indicates a bug in the caller.
    pub fn rebuild(
        &self,
        shards: &[Option<Bytes>],
        wanted: &[ShardIndex],
    ) -> Result<Vec<Bytes>, Error> {
        let code = self.code;
        let width = checked_width(code, shards)?;
        let mut missing: Vec<ShardIndex> = Vec::new();
        for &shard in wanted {
            let slot = shards
                .get(usize::from(shard.0))
                .ok_or(Error::NoSuchShard { shard, code })?;
            if slot.is_none() && !missing.contains(&shard) {
                missing.push(shard);
            }
        }
        let rebuilt = if missing.is_empty() {
            Vec::new()
        } else {
            self.reconstruct(shards, &missing, width)?
        };
        let find_rebuilt = |shard| {
            missing
                .iter()
                .position(|&other| other == shard)
                .map(|index| rebuilt[index].clone())
        };
        let select_shard = |&shard: &ShardIndex| {
            let present = shards[usize::from(shard.0)].clone();
            present
                .or_else(|| find_rebuilt(shard))
                .expect("a wanted shard is present or was rebuilt")
        };
        Ok(wanted.iter().map(select_shard).collect())
    }

    fn reconstruct(
        &self,
        shards: &[Option<Bytes>],
        missing: &[ShardIndex],
        width: usize,
    ) -> Result<Vec<Bytes>, Error> {
        let have = shards.iter().flatten().count();
        let need = self.code.data();
        if have < need {
            return Err(Error::TooFewShards { have, need });
        }
        // The library reconstructs in place, which would require a copy of every input. The code is
        // linear, so reconstructing unit vectors instead yields the coefficients of each shard.
        let inputs: Vec<&Bytes> = shards.iter().flatten().take(need).collect();
        let mut units =
            (0..need).map(|row| Vec::from_iter((0..need).map(|column| u8::from(column == row))));
        let mut coefficients: Vec<Option<Vec<u8>>> = shards
            .iter()
            .map(|shard| shard.as_ref().and_then(|_| units.next()))
            .collect();
        self.reed_solomon
            .reconstruct(&mut coefficients)
            .expect("k vectors of the same length are present");
        let mut outputs: Vec<Vec<u8>> = missing.iter().map(|_| self.pool.take(width)).collect();
        for block in blocks(width) {
            for (output, shard) in outputs.iter_mut().zip(missing) {
                output.resize(block.end, 0);
                let row = coefficients[usize::from(shard.0)].iter().flatten();
                for (coefficient, input) in row.zip(&inputs) {
                    mul_slice_xor(
                        *coefficient,
                        &input[block.clone()],
                        &mut output[block.clone()],
                    );
                }
            }
        }
        Ok(outputs
            .into_iter()
            .map(|output| self.pool.freeze(output))
            .collect())
    }

    /// Splits `stripe` into `k` pieces of `width` bytes. Pieces that extend past its end are copied
    /// and padded with zeros.
    fn split(&self, stripe: &Bytes, width: usize) -> Vec<Bytes> {
        let piece = |index: usize| {
            let start = stripe.len().min(index * width);
            let end = stripe.len().min(start + width);
            if end - start == width {
                return stripe.slice(start..end);
            }
            let mut padded = self.pool.take(width);
            padded.extend_from_slice(&stripe[start..end]);
            padded.resize(width, 0);
            self.pool.freeze(padded)
        };
        (0..self.code.data()).map(piece).collect()
    }
}

/// Divides a shard of `width` bytes into blocks of at most [`BLOCK_BYTES`].
fn blocks(width: usize) -> impl Iterator<Item = Range<usize>> {
    (0..width)
        .step_by(BLOCK_BYTES)
        .map(move |start| start..width.min(start + BLOCK_BYTES))
}

/// Validates `shards` and returns the common length of the present shards, or 0 if none is present.
fn checked_width(code: Code, shards: &[Option<Bytes>]) -> Result<usize, Error> {
    if shards.len() != code.total() {
        return Err(Error::WrongCount {
            have: shards.len(),
            want: code.total(),
        });
    }
    let mut width = None;
    for (shard, bytes) in (0..=u8::MAX).map(ShardIndex).zip(shards) {
        let Some(bytes) = bytes else { continue };
        let want = *width.get_or_insert(bytes.len());
        if bytes.is_empty() {
            return Err(Error::Empty { shard });
        }
        if bytes.len() != want {
            return Err(Error::UnequalLengths {
                shard,
                have: bytes.len(),
                want,
            });
        }
    }
    Ok(width.unwrap_or(0))
}
