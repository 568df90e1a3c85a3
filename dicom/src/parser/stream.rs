//! Reads the bytes of a file once, from front to back, through a small look-ahead window.
//!
//! **Invariants.** The buffer is the only allocation. At most [`STREAM_BYTES_MAX`] bytes are read, regardless of the
//! lengths that the file declares.

use std::io::{self, ErrorKind, Read};

use flate2::read::DeflateDecoder;

/// Bytes that can be looked at before they are taken.
pub const WINDOW_BYTES: usize = 32 << 10;
/// The window moves through a buffer twice its size, so that each byte is moved once at most.
const BUFFER_BYTES: usize = 2 * WINDOW_BYTES;
/// Most bytes read to find the UIDs, inflated ones included: about a second. Headers take kilobytes; what is long in front of
/// the UIDs is a private value, or an attack.
pub const STREAM_BYTES_MAX: u64 = 256 << 20;

/// A window that moves over a reader.
pub struct Stream<'a> {
    inner: Box<dyn Read + 'a>,
    buffer: Box<[u8]>,
    start: usize,
    end: usize,
    /// Bytes got from `inner`, and how many may be.
    read: u64,
    read_max: u64,
    /// How many there are; `u64::MAX` where nobody knows.
    size_bytes: u64,
    /// Nothing more will come.
    ended: bool,
    /// The source is deflated.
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
            read: 0,
            read_max: STREAM_BYTES_MAX,
            size_bytes,
            ended: false,
            is_inflated: false,
        }
    }

    /// The content of a deflated `source`.
    pub fn inflate(source: impl Read + 'a) -> Self {
        Self { is_inflated: true, ..Self::new(DeflateDecoder::new(source), u64::MAX) }
    }

    /// Bytes taken so far.
    pub fn position(&self) -> u64 {
        self.read - (self.end - self.start) as u64
    }

    /// Bytes to come.
    pub fn left(&self) -> u64 {
        self.size_bytes.saturating_sub(self.position())
    }

    /// From now on reads no more than `count` further bytes.
    pub fn limit(&mut self, count: u64) {
        self.read_max = self.read_max.min(self.read + count);
    }

    /// Whether reading stopped at the limit, not at the end of the file.
    pub fn is_limited(&self) -> bool {
        self.read == self.read_max
    }

    /// Up to `count` next bytes, which stay; fewer only where the file ends.
    pub fn peek(&mut self, count: usize) -> io::Result<&[u8]> {
        debug_assert!(count <= WINDOW_BYTES);
        if self.end - self.start < count && self.start + count > BUFFER_BYTES {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        while self.end - self.start < count && !self.ended {
            self.fill()?;
        }
        Ok(&self.buffer[self.start..self.end.min(self.start + count)])
    }

    /// Passes over a value whose length the file claims. False when the file ends before it does; where that is known
    /// beforehand, what stands there can still be read.
    pub fn skip_value(&mut self, length: impl Into<u64>) -> io::Result<bool> {
        let length = length.into();
        Ok(length <= self.left() && self.skip(length)?)
    }

    /// Passes over `count` bytes; false when the file ends before.
    pub fn skip(&mut self, count: u64) -> io::Result<bool> {
        let mut left = count;
        loop {
            let here = self.end - self.start;
            let step = usize::try_from(left).unwrap_or(usize::MAX).min(here);
            self.start += step;
            left -= step as u64;
            if left == 0 {
                return Ok(true);
            }
            if self.ended {
                return Ok(false);
            }
            (self.start, self.end) = (0, 0);
            self.fill()?;
        }
    }

    /// Reads once into the free end of the buffer.
    fn fill(&mut self) -> io::Result<()> {
        let left = usize::try_from(self.read_max - self.read).unwrap_or(usize::MAX);
        let end = BUFFER_BYTES.min(self.end.saturating_add(left));
        match self.inner.read(&mut self.buffer[self.end..end]) {
            Ok(0) => self.ended = true,
            Ok(count) => {
                self.end += count;
                self.read += count as u64;
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            // How the inflater tells that its input is cut off or no deflated data: the file is at fault, not the disk.
            Err(error)
                if self.is_inflated && matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::UnexpectedEof) =>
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
