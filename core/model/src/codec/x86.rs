//! SIMD kernels for x86-64.
//!
//! Multiplication by a constant is a linear function of the input bits. The GFNI kernels compute it
//! with one 8×8 bit matrix per constant (`vgf2p8affineqb`), because the GFNI multiply instruction
//! uses a different polynomial, 0x11B. The AVX2 kernel looks up the two nibbles of each byte in two
//! tables of 16 entries.
//!
//! # Invariants
//!
//! - A kernel can be constructed only by its `detect` function, which checks the CPU features. This
//!   makes the calls into feature-specific code safe.
//! - Memory is accessed only through arrays of the vector size, so every index is checked at
//!   compile time or at run time. `unsafe` is needed only for unaligned loads, unaligned stores,
//!   and calls into code compiled for the detected features.
#![allow(
    unsafe_code,
    reason = "needed for SIMD loads and stores, and for calls that require detected CPU features"
)]

use core::arch::x86_64::{
    __m128i, __m256i, __m512i, _mm_loadu_si128, _mm256_and_si256, _mm256_broadcastsi128_si256,
    _mm256_gf2p8affine_epi64_epi8, _mm256_loadu_si256, _mm256_set1_epi8, _mm256_set1_epi64x,
    _mm256_setzero_si256, _mm256_shuffle_epi8, _mm256_srli_epi64, _mm256_storeu_si256,
    _mm256_xor_si256, _mm512_gf2p8affine_epi64_epi8, _mm512_loadu_si512, _mm512_set1_epi64,
    _mm512_setzero_si512, _mm512_storeu_si512, _mm512_xor_si512,
};

use crate::codec::combine::Kernel;
use crate::codec::field::{LOW_BYTES, multiply};
use crate::limits::SHARDS_MAX;

/// The maximum number of output rows computed in one pass over the inputs. Each row accumulates its
/// sums in up to two vector registers, so four rows leave enough registers for the operands.
const ROWS_MAX: usize = 4;

/// The products of one constant with every low nibble (the first 16 entries) and every high nibble
/// (the last 16 entries).
type NibbleTables = [u8; 32];

static NIBBLE_TABLES: [NibbleTables; 256] = {
    let mut tables = [[0; 32]; 256];
    let mut constant = 0;
    while constant < 256 {
        let mut nibble = 0;
        while nibble < 16 {
            tables[constant][nibble] = multiply(LOW_BYTES[constant], LOW_BYTES[nibble]);
            tables[constant][nibble + 16] = multiply(LOW_BYTES[constant], LOW_BYTES[nibble * 16]);
            nibble += 1;
        }
        constant += 1;
    }
    tables
};

/// One bit matrix per constant. Byte `7 - i` of a matrix selects the input bits whose sum is output
/// bit `i`, so bit `j` of that byte is bit `i` of constant · 2ʲ.
static BIT_MATRICES: [i64; 256] = {
    let mut matrices = [0; 256];
    let mut constant = 0;
    while constant < 256 {
        let mut bytes = [0_u8; 8];
        let mut j = 0;
        while j < 8 {
            let product = multiply(LOW_BYTES[constant], 1 << j);
            let mut i = 0;
            while i < 8 {
                bytes[7 - i] |= ((product >> i) & 1) << j;
                i += 1;
            }
            j += 1;
        }
        matrices[constant] = i64::from_le_bytes(bytes);
        constant += 1;
    }
    matrices
};

/// Processes 32 bytes per instruction with nibble shuffles.
pub(super) struct Avx2(());

/// Processes 32 bytes per instruction with bit matrices.
pub(super) struct Gfni256(());

/// Processes 64 bytes per instruction with bit matrices.
pub(super) struct Gfni512(());

impl Avx2 {
    /// Returns the kernel if the CPU and the operating system support it.
    pub(super) fn detect() -> Option<Self> {
        is_x86_feature_detected!("avx2").then_some(Self(()))
    }
}

impl Gfni256 {
    /// Returns the kernel if the CPU and the operating system support it.
    pub(super) fn detect() -> Option<Self> {
        (is_x86_feature_detected!("gfni") && is_x86_feature_detected!("avx2")).then_some(Self(()))
    }
}

impl Gfni512 {
    /// Returns the kernel if the CPU and the operating system support it.
    pub(super) fn detect() -> Option<Self> {
        (is_x86_feature_detected!("gfni") && is_x86_feature_detected!("avx512f"))
            .then_some(Self(()))
    }
}

impl Kernel for Avx2 {
    fn combine(&self, coefficients: &[u8], inputs: &[&[u8]], width: usize, output: &mut [u8]) {
        // SAFETY: `self` exists only if `detect` found AVX2 support.
        unsafe { avx2::combine(coefficients, inputs, width, output) }
    }
}

impl Kernel for Gfni256 {
    fn combine(&self, coefficients: &[u8], inputs: &[&[u8]], width: usize, output: &mut [u8]) {
        // SAFETY: `self` exists only if `detect` found GFNI and AVX2 support.
        unsafe { gfni256::combine(coefficients, inputs, width, output) }
    }
}

impl Kernel for Gfni512 {
    fn combine(&self, coefficients: &[u8], inputs: &[&[u8]], width: usize, output: &mut [u8]) {
        // SAFETY: `self` exists only if `detect` found GFNI and AVX-512F support.
        unsafe { gfni512::combine(coefficients, inputs, width, output) }
    }
}

/// Generates the `combine` loop for one instruction set.
///
/// The invoking module must define:
///
/// - the types `Vector`, `Factor` and `Split`;
/// - `VECTOR_BYTES`, `FACTORS` and `STEP_VECTORS`, the number of vectors of one shard that are
///   processed per step;
/// - the functions `load`, `store`, `zero`, `add`, `product` and `split`, which precomputes the
///   part of an input vector that all its products share.
macro_rules! combine_with {
    ($features:literal) => {
        /// The number of bytes of each shard that are processed per step.
        const STEP_BYTES: usize = STEP_VECTORS * VECTOR_BYTES;

        /// See [`Kernel::combine`].
        #[target_feature(enable = $features)]
        pub(super) fn combine(
            coefficients: &[u8],
            inputs: &[&[u8]],
            width: usize,
            output: &mut [u8],
        ) {
            let groups = coefficients.chunks(ROWS_MAX * inputs.len());
            for (coefficients, output) in groups.zip(output.chunks_mut(ROWS_MAX * width)) {
                match coefficients.len() / inputs.len() {
                    1 => rows::<1>(coefficients, inputs, width, output),
                    2 => rows::<2>(coefficients, inputs, width, output),
                    3 => rows::<3>(coefficients, inputs, width, output),
                    _ => rows::<ROWS_MAX>(coefficients, inputs, width, output),
                }
            }
        }

        #[target_feature(enable = $features)]
        fn rows<const R: usize>(
            coefficients: &[u8],
            inputs: &[&[u8]],
            width: usize,
            output: &mut [u8],
        ) {
            let count = inputs.len();
            let mut factors = [[FACTORS[0]; R]; SHARDS_MAX];
            let mut full_steps: [&[[u8; STEP_BYTES]]; SHARDS_MAX] = [&[]; SHARDS_MAX];
            for (index, input) in inputs.iter().enumerate() {
                factors[index] = std::array::from_fn(|row| {
                    FACTORS[usize::from(coefficients[row * count + index])]
                });
                full_steps[index] = input.as_chunks().0;
            }
            let mut split_rows = output
                .chunks_exact_mut(width)
                .map(|row| row.as_chunks_mut());
            let mut outputs: [(&mut [[u8; STEP_BYTES]], &mut [u8]); R] =
                std::array::from_fn(|_| {
                    split_rows
                        .next()
                        .expect("output holds one row per row of coefficients")
                });
            steps(
                &factors[..count],
                &full_steps[..count],
                outputs.each_mut().map(|(body, _)| &mut **body),
            );
            let tail_bytes = width % STEP_BYTES;
            if tail_bytes == 0 {
                return;
            }
            let mut tails = [[0; STEP_BYTES]; SHARDS_MAX];
            for (tail, input) in tails.iter_mut().zip(inputs) {
                tail[..tail_bytes].copy_from_slice(&input[width - tail_bytes..]);
            }
            let tail_inputs: [&[[u8; STEP_BYTES]]; SHARDS_MAX] =
                tails.each_ref().map(std::slice::from_ref);
            let mut sums = [[[0; STEP_BYTES]; 1]; R];
            steps(
                &factors[..count],
                &tail_inputs[..count],
                sums.each_mut().map(|sum| &mut sum[..]),
            );
            for ((_, tail), [sum]) in outputs.iter_mut().zip(&sums) {
                tail.copy_from_slice(&sum[..tail_bytes]);
            }
        }

        /// Accumulates the sums in registers across all inputs, so each input is read once and each
        /// output is written once.
        #[target_feature(enable = $features)]
        fn steps<const R: usize>(
            factors: &[[Factor; R]],
            inputs: &[&[[u8; STEP_BYTES]]],
            outputs: [&mut [[u8; STEP_BYTES]]; R],
        ) {
            for step in 0..outputs[0].len() {
                let mut sums = [[zero(); STEP_VECTORS]; R];
                for (factors, input) in factors.iter().zip(inputs) {
                    let vectors = input[step].as_chunks::<VECTOR_BYTES>().0;
                    let splits: [Split; STEP_VECTORS] =
                        std::array::from_fn(|at| split(load(&vectors[at])));
                    for row in 0..R {
                        for at in 0..STEP_VECTORS {
                            sums[row][at] = add(sums[row][at], product(splits[at], &factors[row]));
                        }
                    }
                }
                for row in 0..R {
                    let vectors = outputs[row][step].as_chunks_mut::<VECTOR_BYTES>().0;
                    for at in 0..STEP_VECTORS {
                        store(&mut vectors[at], sums[row][at]);
                    }
                }
            }
        }
    };
}

mod avx2 {
    use super::*;

    type Vector = __m256i;
    type Factor = NibbleTables;
    type Split = (Vector, Vector);
    const VECTOR_BYTES: usize = 32;
    const STEP_VECTORS: usize = 1;
    static FACTORS: &[Factor; 256] = &NIBBLE_TABLES;

    combine_with!("avx2");

    #[inline]
    #[target_feature(enable = "avx2")]
    fn load(bytes: &[u8; VECTOR_BYTES]) -> Vector {
        // SAFETY: the reference covers the 32 bytes read; the load needs no alignment.
        unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) }
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn store(bytes: &mut [u8; VECTOR_BYTES], vector: Vector) {
        // SAFETY: the exclusive reference covers the 32 bytes written; the store needs no
        // alignment.
        unsafe { _mm256_storeu_si256(bytes.as_mut_ptr().cast(), vector) }
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn load_table(bytes: &[u8; 16]) -> __m128i {
        // SAFETY: the reference covers the 16 bytes read; the load needs no alignment.
        unsafe { _mm_loadu_si128(bytes.as_ptr().cast()) }
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn zero() -> Vector {
        _mm256_setzero_si256()
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn add(a: Vector, b: Vector) -> Vector {
        _mm256_xor_si256(a, b)
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn split(input: Vector) -> Split {
        let low_bits = _mm256_set1_epi8(0x0F);
        (
            _mm256_and_si256(input, low_bits),
            _mm256_and_si256(_mm256_srli_epi64::<4>(input), low_bits),
        )
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn product(nibbles: Split, tables: &Factor) -> Vector {
        let (low, high) = nibbles;
        let [low_table, high_table] = tables.as_chunks::<16>().0 else {
            unreachable!("32 bytes form two tables")
        };
        let low_table = _mm256_broadcastsi128_si256(load_table(low_table));
        let high_table = _mm256_broadcastsi128_si256(load_table(high_table));
        _mm256_xor_si256(
            _mm256_shuffle_epi8(low_table, low),
            _mm256_shuffle_epi8(high_table, high),
        )
    }
}

mod gfni256 {
    use super::*;

    type Vector = __m256i;
    type Factor = i64;
    type Split = Vector;
    const VECTOR_BYTES: usize = 32;
    const STEP_VECTORS: usize = 2;
    static FACTORS: &[Factor; 256] = &BIT_MATRICES;

    combine_with!("gfni,avx2");

    #[inline]
    #[target_feature(enable = "gfni,avx2")]
    fn load(bytes: &[u8; VECTOR_BYTES]) -> Vector {
        // SAFETY: the reference covers the 32 bytes read; the load needs no alignment.
        unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) }
    }

    #[inline]
    #[target_feature(enable = "gfni,avx2")]
    fn store(bytes: &mut [u8; VECTOR_BYTES], vector: Vector) {
        // SAFETY: the exclusive reference covers the 32 bytes written; the store needs no
        // alignment.
        unsafe { _mm256_storeu_si256(bytes.as_mut_ptr().cast(), vector) }
    }

    #[inline]
    #[target_feature(enable = "gfni,avx2")]
    fn zero() -> Vector {
        _mm256_setzero_si256()
    }

    #[inline]
    #[target_feature(enable = "gfni,avx2")]
    fn add(a: Vector, b: Vector) -> Vector {
        _mm256_xor_si256(a, b)
    }

    #[inline]
    #[target_feature(enable = "gfni,avx2")]
    fn split(input: Vector) -> Split {
        input
    }

    #[inline]
    #[target_feature(enable = "gfni,avx2")]
    fn product(input: Split, matrix: &Factor) -> Vector {
        _mm256_gf2p8affine_epi64_epi8::<0>(input, _mm256_set1_epi64x(*matrix))
    }
}

mod gfni512 {
    use super::*;

    type Vector = __m512i;
    type Factor = i64;
    type Split = Vector;
    const VECTOR_BYTES: usize = 64;
    const STEP_VECTORS: usize = 2;
    static FACTORS: &[Factor; 256] = &BIT_MATRICES;

    combine_with!("gfni,avx512f");

    #[inline]
    #[target_feature(enable = "gfni,avx512f")]
    fn load(bytes: &[u8; VECTOR_BYTES]) -> Vector {
        // SAFETY: the reference covers the 64 bytes read; the load needs no alignment.
        unsafe { _mm512_loadu_si512(bytes.as_ptr().cast()) }
    }

    #[inline]
    #[target_feature(enable = "gfni,avx512f")]
    fn store(bytes: &mut [u8; VECTOR_BYTES], vector: Vector) {
        // SAFETY: the exclusive reference covers the 64 bytes written; the store needs no
        // alignment.
        unsafe { _mm512_storeu_si512(bytes.as_mut_ptr().cast(), vector) }
    }

    #[inline]
    #[target_feature(enable = "gfni,avx512f")]
    fn zero() -> Vector {
        _mm512_setzero_si512()
    }

    #[inline]
    #[target_feature(enable = "gfni,avx512f")]
    fn add(a: Vector, b: Vector) -> Vector {
        _mm512_xor_si512(a, b)
    }

    #[inline]
    #[target_feature(enable = "gfni,avx512f")]
    fn split(input: Vector) -> Split {
        input
    }

    #[inline]
    #[target_feature(enable = "gfni,avx512f")]
    fn product(input: Split, matrix: &Factor) -> Vector {
        _mm512_gf2p8affine_epi64_epi8::<0>(input, _mm512_set1_epi64(*matrix))
    }
}
