//! Reads the bytes of a file once, from front to back, through a small look-ahead window.
//!
//! # Invariants
//!
//! - Memory use is constant. The buffer has a fixed size and never grows.
//! - At most [`STREAM_BYTES_MAX`] bytes are read, regardless of the lengths that the file declares.

use std::io::{self, ErrorKind, Read};

use flate2::read::DeflateDecoder;

/// The maximum number of bytes that can be peeked.
pub const WINDOW_BYTES: usize = 32 << 10;
/// The buffer is twice the size of the window, so that each byte is moved at most once.
const BUFFER_BYTES: usize = 2 * WINDOW_BYTES;
/// The maximum number of bytes, after inflation, that are read to find the UIDs. Reading them takes
/// about a second. Normal headers take a few kilobytes, so a large amount of data before the UIDs
/// is either a private value or an attack.
pub const STREAM_BYTES_MAX: u64 = 256 << 20;

/// A buffered reader with a bounded look-ahead window.
pub struct Stream<'a> {
    inner: Box<dyn Read + 'a>,
    buffer: Box<[u8]>,
    /// `buffer[start..end]` holds the bytes that have been read but not consumed.
    start: usize,
    end: usize,
    /// The number of bytes read from `inner`.
    bytes_read: u64,
    bytes_read_max: u64,
    /// The total size of the input, or `u64::MAX` if it is unknown.
    size_bytes: u64,
    /// Whether the input is exhausted or the read limit has been reached.
    ended: bool,
    /// Whether this stream inflates a deflated source.
    pub is_inflated: bool,
}

impl<'a> Stream<'a> {
    pub fn new(inner: impl Read + 'a, size_bytes: u64) -> Self {
        let buffer = vec![0; BUFFER_BYTES].into_boxed_slice();
        Self {
            inner: Box::new(inner),
            buffer,
            start: 0,
            end: 0,
            bytes_read: 0,
            bytes_read_max: STREAM_BYTES_MAX,
            size_bytes,
            ended: false,
            is_inflated: false,
        }
    }

    /// Creates a stream of the decompressed content of a deflated `source`.
    pub fn inflate(source: impl Read + 'a) -> Self {
        Self {
            is_inflated: true,
            ..Self::new(DeflateDecoder::new(source), u64::MAX)
        }
    }

    /// Returns the number of bytes consumed so far.
    pub fn position(&self) -> u64 {
        self.bytes_read - (self.end - self.start) as u64
    }

    /// Returns the number of bytes that remain, according to the total size.
    pub fn remaining_bytes(&self) -> u64 {
        self.size_bytes.saturating_sub(self.position())
    }

    /// Lowers the read limit so that at most `count` more bytes are read from the source.
    pub fn limit(&mut self, count: u64) {
        self.bytes_read_max = self.bytes_read_max.min(self.bytes_read + count);
    }

    /// Returns whether the read limit has been reached.
    pub fn reached_limit(&self) -> bool {
        self.bytes_read == self.bytes_read_max
    }

    /// Returns the next `count` bytes without consuming them. Returns fewer only at the end of the
    /// input or at the read limit.
    pub fn peek(&mut self, count: usize) -> io::Result<&[u8]> {
        debug_assert!(count <= WINDOW_BYTES);
        if self.end - self.start < count && self.start + count > BUFFER_BYTES {
            self.buffer.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        while self.end - self.start < count && !self.ended {
            self.fill()?;
        }
        Ok(&self.buffer[self.start..self.end.min(self.start + count)])
    }

    /// Skips a value whose length was read from the file. Returns false if the file ends first. If
    /// the total size shows in advance that the value does not fit, nothing is consumed, so the
    /// caller can still read the remaining bytes.
    pub fn skip_value(&mut self, length: impl Into<u64>) -> io::Result<bool> {
        let length = length.into();
        Ok(length <= self.remaining_bytes() && self.skip(length)?)
    }

    /// Skips `count` bytes. Returns false if the file ends first.
    pub fn skip(&mut self, count: u64) -> io::Result<bool> {
        let mut remaining = count;
        loop {
            let buffered = self.end - self.start;
            let step = usize::try_from(remaining)
                .unwrap_or(usize::MAX)
                .min(buffered);
            self.start += step;
            remaining -= step as u64;
            if remaining == 0 {
                return Ok(true);
            }
            if self.ended {
                return Ok(false);
            }
            self.start = 0;
            self.end = 0;
            self.fill()?;
        }
    }

    /// Reads once into the free end of the buffer.
    fn fill(&mut self) -> io::Result<()> {
        let remaining =
            usize::try_from(self.bytes_read_max - self.bytes_read).unwrap_or(usize::MAX);
        let end = BUFFER_BYTES.min(self.end.saturating_add(remaining));
        match self.inner.read(&mut self.buffer[self.end..end]) {
            Ok(0) => self.ended = true,
            Ok(count) => {
                self.end += count;
                self.bytes_read += count as u64;
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            // The decoder reports truncated or invalid input with these errors. They indicate a
            // corrupt file and not an I/O failure, so they are treated as the end of the input.
            Err(error)
                if self.is_inflated
                    && matches!(
                        error.kind(),
                        ErrorKind::InvalidInput | ErrorKind::UnexpectedEof
                    ) =>
            {
                self.ended = true;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

impl Read for Stream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.peek(buffer.len().min(WINDOW_BYTES))?;
        let count = bytes.len();
        buffer[..count].copy_from_slice(bytes);
        self.start += count;
        Ok(count)
    }
}
