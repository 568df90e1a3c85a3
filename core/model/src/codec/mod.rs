//! The erasure code, with which any `k` of `k + m` shards reconstruct a stripe.
//!
//! The code is systematic Reed–Solomon over GF(2⁸) with the polynomial 0x11D. The generator is the
//! Vandermonde matrix rᶜ multiplied by the inverse of its top square. The output therefore equals
//! that of the `reed-solomon-erasure` crate, which the tests use as a reference.
//!
//! This module does not verify its input, and a corrupt shard produces corrupt output. Callers must
//! check digests or CRCs before and after decoding.
//!
//! # Invariants
//!
//! - The data shards are the stripe itself, split into `k` pieces of `ceil(len / k)` bytes and
//!   padded with zeros at the end.
//! - The same stripe and code produce the same shards on every machine and with every kernel.
//! - Each byte offset is coded independently, so the same range of any `k` shards reconstructs that
//!   range of the other shards.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use bytes::Bytes;

use crate::{
    ids::ShardIndex,
    layout::profile::Code,
    limits::{SHARDS_MAX, STRIPE_BYTES_MAX},
};

mod combine;
mod field;
mod kernel;
mod pool;
#[cfg(target_arch = "x86_64")]
mod x86;

pub use kernel::KernelKind;

/// The number of bytes of each shard that are processed in one block. The blocks of two output rows
/// fill half of a 32 KiB L1 cache, which leaves space for the input being read. A kernel reads the
/// inputs again for each group of output rows. Even the 31 inputs of the widest code (248 KiB) stay
/// in the L2 cache between those passes.
const BLOCK_BYTES: usize = 8 << 10;
/// The maximum number of inverted matrices that a coder caches, each of at most 961 bytes. Each
/// distinct pattern of missing shards needs one matrix.
const INVERSES_MAX: usize = 256;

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
pub struct Coder(Arc<Inner>);

struct Inner {
    code: Code,
    kind: KernelKind,
    kernel: Box<dyn combine::Kernel>,
    generator: field::Matrix,
    /// Cached decoding matrices. The key is a bitmask of `k` shards, and the value is the inverse
    /// of the corresponding generator rows.
    inverses: Mutex<BTreeMap<u32, Arc<field::Matrix>>>,
    pool: pool::Pool,
}

impl std::fmt::Debug for Coder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Coder({} by {})", self.0.code, self.0.kind)
    }
}

impl Coder {
    /// Creates a coder that uses the fastest kernel available on this CPU.
    pub fn new(code: Code) -> Self {
        Self::with_kernel(code, KernelKind::best()).expect("the best kernel is available")
    }

    /// Creates a coder that uses the given kernel. Returns `None` if this CPU does not support it.
    pub fn with_kernel(code: Code, kind: KernelKind) -> Option<Self> {
        let kernel = kernel::create_kernel(kind)?;
        let generator = field::generator(code);
        Some(Self(Arc::new(Inner {
            code,
            kind,
            kernel,
            generator,
            inverses: Mutex::default(),
            pool: pool::Pool::default(),
        })))
    }

    pub fn code(&self) -> Code {
        self.0.code
    }

    /// Returns the kernel that this coder uses.
    pub fn kernel(&self) -> KernelKind {
        self.0.kind
    }

    /// Splits `stripe` into `k` data shards and appends `m` parity shards.
    ///
    /// The result has `k + m` shards of [`Code::shard_bytes`] bytes each, in order. An empty stripe
    /// is treated as a single zero byte. Data shards share the memory of `stripe` unless they need
    /// padding.
    ///
    /// # Errors
    ///
    /// Returns [`Error::StripeTooLong`] if `stripe` exceeds [`STRIPE_BYTES_MAX`].
    pub fn encode(&self, stripe: Bytes) -> Result<Vec<Bytes>, Error> {
        let Inner {
            code, generator, ..
        } = &*self.0;
        let too_long = || Error::StripeTooLong { have: stripe.len() };
        let stripe_bytes = u64::try_from(stripe.len()).map_err(|_| too_long())?;
        if stripe_bytes > STRIPE_BYTES_MAX {
            return Err(too_long());
        }
        let width = usize::try_from(code.shard_bytes(stripe_bytes)).map_err(|_| too_long())?;
        let mut shards = self.split(&stripe, width);
        let inputs: Vec<&[u8]> = shards.iter().map(|shard| &shard[..]).collect();
        let parity = self.combine(generator.rows_from(code.data()), &inputs, width);
        shards.extend(parity);
        assert_eq!(
            shards.len(),
            code.total(),
            "encoding must produce k + m shards"
        );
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
        let wanted: Vec<ShardIndex> = (0..self.0.code.data_u8()).map(ShardIndex).collect();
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
        let code = self.0.code;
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
        let Inner {
            code, generator, ..
        } = &*self.0;
        let present = shards
            .iter()
            .enumerate()
            .filter_map(|(index, shard)| Some((index, &shard.as_ref()?[..])));
        let (sources, inputs): (Vec<usize>, Vec<&[u8]>) = present.take(code.data()).unzip();
        if sources.len() < code.data() {
            return Err(Error::TooFewShards {
                have: sources.len(),
                need: code.data(),
            });
        }
        let inverse = self.inverse(&sources);
        let row = |shard: &ShardIndex| inverse.left_multiplied(generator.row(usize::from(shard.0)));
        let coefficients: Vec<u8> = missing.iter().flat_map(row).collect();
        Ok(self.combine(&coefficients, &inputs, width))
    }

    /// Returns the matrix that reconstructs the data shards from the shards with the indexes in
    /// `sources`.
    fn inverse(&self, sources: &[usize]) -> Arc<field::Matrix> {
        let mask = sources.iter().fold(0_u32, |mask, &index| mask | 1 << index);
        // Poisoning can be ignored, because only complete matrices are inserted into the cache.
        let mut inverses = self
            .0
            .inverses
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(inverse) = inverses.get(&mask) {
            return Arc::clone(inverse);
        }
        let inverse = self
            .0
            .generator
            .select(sources)
            .inverted()
            .expect("any k rows of the generator are independent");
        let inverse = Arc::new(inverse);
        if inverses.len() >= INVERSES_MAX {
            inverses.pop_first();
        }
        inverses.insert(mask, Arc::clone(&inverse));
        inverse
    }

    /// Computes one shard of `width` bytes for each row of `coefficients`, as the linear
    /// combination of `inputs` with that row.
    ///
    /// The inputs are processed in blocks through a small buffer. Sums are therefore accumulated in
    /// the CPU cache, and the output memory is written once without being zeroed first.
    fn combine(&self, coefficients: &[u8], inputs: &[&[u8]], width: usize) -> Vec<Bytes> {
        assert!(
            (1..=SHARDS_MAX).contains(&inputs.len()),
            "there must be 1 to SHARDS_MAX inputs"
        );
        assert!(
            inputs.iter().all(|input| input.len() == width),
            "all inputs must have the same length"
        );
        let rows = coefficients.len() / inputs.len();
        assert_eq!(
            coefficients.len(),
            rows * inputs.len(),
            "the coefficients must form complete rows"
        );
        let mut outputs: Vec<Vec<u8>> = (0..rows).map(|_| self.0.pool.take(width)).collect();
        let mut sums = vec![0; rows * width.min(BLOCK_BYTES)];
        let mut blocks: Vec<&[u8]> = Vec::with_capacity(inputs.len());
        for start in (0..width).step_by(BLOCK_BYTES) {
            let block_bytes = BLOCK_BYTES.min(width - start);
            blocks.clear();
            blocks.extend(inputs.iter().map(|input| &input[start..][..block_bytes]));
            let sums = &mut sums[..rows * block_bytes];
            self.0
                .kernel
                .combine(coefficients, &blocks, block_bytes, sums);
            for (output, sum) in outputs.iter_mut().zip(sums.chunks_exact(block_bytes)) {
                output.extend_from_slice(sum);
            }
        }
        outputs
            .into_iter()
            .map(|output| self.0.pool.freeze(output))
            .collect()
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
            let mut padded = self.0.pool.take(width);
            padded.extend_from_slice(&stripe[start..end]);
            padded.resize(width, 0);
            self.0.pool.freeze(padded)
        };
        (0..self.0.code.data()).map(piece).collect()
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding_stays_correct_when_the_inverse_cache_is_full() {
        let coder = Coder::new(Code::new(8, 8).expect("8+8 is a valid code"));
        let shards = coder
            .encode(Bytes::from_static(b"every pattern of loss of a wide code"))
            .expect("the stripe is within the size limit");
        let patterns = (0..1_u32 << 16)
            .filter(|mask| mask.count_ones() == 8)
            .step_by(7)
            .take(2 * INVERSES_MAX);
        for mask in patterns {
            let remaining: Vec<_> = shards
                .iter()
                .enumerate()
                .map(|(index, shard)| (mask >> index & 1 == 1).then(|| shard.clone()))
                .collect();
            assert_eq!(
                coder.data_shards(&remaining).expect("k shards remain"),
                shards[..8]
            );
        }
        assert_eq!(
            coder
                .0
                .inverses
                .lock()
                .expect("the lock is not poisoned")
                .len(),
            INVERSES_MAX
        );
    }
}
