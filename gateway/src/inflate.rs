//! Inflates a deflated data set in steps of a fixed size, because one byte can expand to a thousand.

use flate2::{Decompress, FlushDecompress, Status};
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
