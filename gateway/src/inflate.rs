//! Inflates a deflated data set, of which one byte can expand to a thousand. [`Inflater`] does so in
//! steps of a fixed size. [`measure`] and [`inflate`] do so in two passes, so that the memory can be
//! reserved before it is allocated.

use std::io::{self, Read};

use bytes::Bytes;
use flate2::{Decompress, FlushDecompress, Status, read::DeflateDecoder};
use pacsvault_dicom::parser::completeness::INFLATED_BYTES_MAX;

/// Inflates a data set whose bytes arrive in chunks.
pub struct Inflater {
    state: Decompress,
    has_ended: bool,
}

impl Inflater {
    pub fn new() -> Self {
        Self {
            state: Decompress::new(false),
            has_ended: false,
        }
    }

    /// Returns whether the stream has ended, is corrupt, or has reached [`INFLATED_BYTES_MAX`].
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Consumes a part of `input`, and returns the number of bytes written to `output`. Returns 0
    /// only if more input is needed or the stream has ended.
    pub fn step(&mut self, input: &mut &[u8], output: &mut [u8]) -> usize {
        while !self.has_ended {
            let read_before = self.state.total_in();
            let written_before = self.state.total_out();
            let status = self.state.decompress(input, output, FlushDecompress::None);
            let read = usize::try_from(self.state.total_in() - read_before).unwrap_or(0);
            let written = usize::try_from(self.state.total_out() - written_before).unwrap_or(0);
            *input = &input[read..];
            self.has_ended = matches!(status, Err(_) | Ok(Status::StreamEnd))
                || self.state.total_out() > INFLATED_BYTES_MAX;
            if written > 0 || read == 0 {
                return written;
            }
        }
        0
    }
}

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
