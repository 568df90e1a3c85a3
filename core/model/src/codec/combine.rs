//! The interface between the erasure code and its kernels, which `kernel` and `x86` implement.

/// Sums of products over the field.
pub(super) trait Kernel: Send + Sync {
    /// Sets row `r` of `output` to the sum over `i` of `coefficients[r · inputs.len() + i] · inputs[i]`.
    ///
    /// All inputs have `width` bytes; `output` holds the rows of `width` bytes one after the other. At least one
    /// input and at most `SHARDS_MAX`; `width` at least 1. What `output` held before does not matter.
    fn combine(&self, coefficients: &[u8], inputs: &[&[u8]], width: usize, output: &mut [u8]);
}
