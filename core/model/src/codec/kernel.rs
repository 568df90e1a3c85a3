//! The selection of a kernel, which implements the inner loop of the erasure code for one
//! instruction set.
//!
//! A kernel computes `output[r] = Σ coefficient[r][i] · input[i]` for each byte offset. Its caller
//! handles matrices, padding and the choice of shards, so kernels differ only in speed.
//!
//! # Invariants
//!
//! - All kernels produce identical output.
//! - A kernel can be constructed only on a CPU that supports it.

use std::fmt;

use crate::codec::{combine::Kernel, field::PRODUCTS};

/// The kernel implementations, ordered from slowest to fastest. All produce identical output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum KernelKind {
    /// Uses the multiplication of the `reed-solomon-erasure` crate. It serves as the reference for
    /// the other kernels in tests and benchmarks.
    Reference,
    /// Uses portable table lookups.
    Scalar,
    /// Processes 32 bytes per instruction with nibble shuffles (AVX2).
    Avx2,
    /// Processes 32 bytes per instruction with bit matrices (GFNI with AVX2).
    Gfni256,
    /// Processes 64 bytes per instruction with bit matrices (GFNI with AVX-512).
    Gfni512,
}

impl KernelKind {
    /// All kinds, slowest first.
    pub const ALL: [Self; 5] = [
        Self::Reference,
        Self::Scalar,
        Self::Avx2,
        Self::Gfni256,
        Self::Gfni512,
    ];

    /// Returns whether this CPU supports the kernel.
    pub fn is_available(self) -> bool {
        create_kernel(self).is_some()
    }

    /// Returns the fastest kernel that this CPU supports.
    pub fn best() -> Self {
        Self::ALL
            .into_iter()
            .rev()
            .find(|kind| kind.is_available())
            .expect("the scalar kernel runs anywhere")
    }
}

impl fmt::Display for KernelKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Reference => "reference",
            Self::Scalar => "scalar",
            Self::Avx2 => "avx2",
            Self::Gfni256 => "gfni256",
            Self::Gfni512 => "gfni512",
        })
    }
}

/// Creates a kernel of the given kind, or returns `None` if this CPU does not support it.
pub(super) fn create_kernel(kind: KernelKind) -> Option<Box<dyn Kernel>> {
    match kind {
        KernelKind::Reference => Some(Box::new(Reference)),
        KernelKind::Scalar => Some(Box::new(Scalar)),
        #[cfg(target_arch = "x86_64")]
        KernelKind::Avx2 => Some(Box::new(super::x86::Avx2::detect()?)),
        #[cfg(target_arch = "x86_64")]
        KernelKind::Gfni256 => Some(Box::new(super::x86::Gfni256::detect()?)),
        #[cfg(target_arch = "x86_64")]
        KernelKind::Gfni512 => Some(Box::new(super::x86::Gfni512::detect()?)),
        #[cfg(not(target_arch = "x86_64"))]
        KernelKind::Avx2 | KernelKind::Gfni256 | KernelKind::Gfni512 => None,
    }
}

struct Reference;

impl Kernel for Reference {
    fn combine(&self, coefficients: &[u8], inputs: &[&[u8]], width: usize, output: &mut [u8]) {
        for (row, coefficients) in output
            .chunks_exact_mut(width)
            .zip(coefficients.chunks_exact(inputs.len()))
        {
            reed_solomon_erasure::galois_8::mul_slice(coefficients[0], inputs[0], row);
            for (&coefficient, input) in coefficients.iter().zip(inputs).skip(1) {
                reed_solomon_erasure::galois_8::mul_slice_xor(coefficient, input, row);
            }
        }
    }
}

struct Scalar;

impl Kernel for Scalar {
    fn combine(&self, coefficients: &[u8], inputs: &[&[u8]], width: usize, output: &mut [u8]) {
        for (row, coefficients) in output
            .chunks_exact_mut(width)
            .zip(coefficients.chunks_exact(inputs.len()))
        {
            row.fill(0);
            for (&coefficient, input) in coefficients.iter().zip(inputs) {
                let products = &PRODUCTS[usize::from(coefficient)];
                for (byte, &input_byte) in row.iter_mut().zip(*input) {
                    *byte ^= products[usize::from(input_byte)];
                }
            }
        }
    }
}
