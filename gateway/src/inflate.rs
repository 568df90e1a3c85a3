//! Inflates a deflated data set in two passes, so that its memory can be reserved before it is
//! allocated. One byte of input can expand to a thousand.

use std::io::{self, Read};

use bytes::Bytes;
use flate2::read::DeflateDecoder;

/// The result of [`measure`].
pub struct InflatedSize {
    /// The bytes up to the end of the stream, its first defect or the limit.
    pub bytes: u64,
    /// Whether the stream is valid and ends before the limit.
    pub is_complete: bool,
}

/// Inflates at most `bytes_max` bytes of `deflated`, and discards them.
pub fn measure(deflated: &[u8], bytes_max: u64) -> InflatedSize {
    let mut inflater = DeflateDecoder::new(deflated).take(bytes_max);
    let result = io::copy(&mut inflater, &mut io::sink());
    InflatedSize {
        bytes: bytes_max - inflater.limit(),
        is_complete: result.is_ok() && inflater.limit() > 0,
    }
}

/// Returns the bytes that [`measure`] has counted.
pub fn inflate(deflated: &[u8], size: &InflatedSize) -> Bytes {
    let mut inflated = Vec::with_capacity(usize::try_from(size.bytes).unwrap_or(0));
    // `measure` has already reported any defect.
    let _ = DeflateDecoder::new(deflated)
        .take(size.bytes)
        .read_to_end(&mut inflated);
    inflated.into()
}
