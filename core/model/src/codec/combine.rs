//! The interface of a kernel, which is the inner loop of the erasure code for one instruction set.
//! The modules `kernel` and `x86` contain the implementations.

/// Computes linear combinations of byte vectors over GF(2⁸).
pub(super) trait Kernel: Send + Sync {
    /// Sets row `r` of `output` to the sum over `i` of
    /// `coefficients[r · inputs.len() + i] · inputs[i]`.
    ///
    /// There must be 1 to `SHARDS_MAX` inputs of `width` bytes each, and `width` must be at
    /// least 1. `output` consists of consecutive rows of `width` bytes, and its previous content is
    /// ignored.
    fn combine(&self, coefficients: &[u8], inputs: &[&[u8]], width: usize, output: &mut [u8]);
}
