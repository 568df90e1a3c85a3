//! The compression format of the cold tier: a sequence of blocks that can be decompressed
//! independently.
//!
//! ```text
//! block     method (1) ‖ content bytes (4) ‖ payload bytes (4) ‖ payload
//! method 0  the uncompressed content
//! method 1  one Zstandard frame of the content (RFC 8878)
//! method 2  one Zstandard frame of the content's byte planes (see `to_planes`)
//! ```
//!
//! Lengths are big-endian. A block contains at most 256 KiB of content.
//!
//! # Invariants
//!
//! - A block is at most `HEADER_BYTES` longer than its content.
//! - For any input, decompression uses the memory of only a few blocks. Each block yields either
//!   exactly the length in its header or an error.
//! - An unknown method is an error. A future format must use a new method number.

use bytes::{Buf, BytesMut};
use pacsvault_keys::Error;

/// The content size of a full block. This equals the largest piece that a reader receives at a
/// time.
const BLOCK_BYTES: usize = 256 << 10;
/// The size of a block header.
const HEADER_BYTES: usize = 9;
/// The Zstandard level. Level 9 saves another 1% of the size of a CT image, but takes several times
/// as long.
const ZSTD_LEVEL: i32 = 3;

const UNCOMPRESSED: u8 = 0;
const ZSTD: u8 = 1;
const PLANES: u8 = 2;

/// Returns a content length whose compressed form is guaranteed to fit in `capacity_bytes`. The
/// result is at least 1.
pub fn max_content_bytes(capacity_bytes: u64) -> u64 {
    capacity_bytes
        .saturating_sub(capacity_bytes.div_ceil(BLOCK_BYTES as u64) * HEADER_BYTES as u64)
        .max(1)
}

/// Compresses `content`, choosing the method with the smallest output for each block. Throughput is
/// about 100 MB/s.
pub fn compress(content: &[u8]) -> Vec<u8> {
    let mut blocks = Vec::new();
    for block in content.chunks(BLOCK_BYTES) {
        let attempts = [
            (ZSTD, zstd::bulk::compress(block, ZSTD_LEVEL)),
            (PLANES, zstd::bulk::compress(&to_planes(block), ZSTD_LEVEL)),
        ];
        let candidates = attempts
            .iter()
            .filter_map(|(method, payload)| Some((*method, payload.as_deref().ok()?)));
        let (method, payload) = candidates.fold((UNCOMPRESSED, block), |best, candidate| {
            if candidate.1.len() < best.1.len() {
                candidate
            } else {
                best
            }
        });
        blocks.push(method);
        for length in [block.len(), payload.len()] {
            blocks.extend(
                u32::try_from(length)
                    .expect("a block length fits in 32 bits")
                    .to_be_bytes(),
            );
        }
        blocks.extend_from_slice(payload);
    }
    blocks
}

/// Transforms 16-bit pixel data so that it compresses better, using the fact that neighboring
/// pixels are similar.
///
/// Each little-endian word is replaced by its zigzag-encoded difference from the previous word. The
/// output contains all low bytes, then all high bytes, then the trailing byte if the length is odd.
fn to_planes(content: &[u8]) -> Vec<u8> {
    let mut planes = content.to_vec();
    let word_count = content.len() / 2;
    let mut previous = 0_i16;
    for (index, pair) in content.chunks_exact(2).enumerate() {
        let word = i16::from_le_bytes([pair[0], pair[1]]);
        let delta = word.wrapping_sub(previous);
        [planes[index], planes[word_count + index]] = ((delta << 1) ^ (delta >> 15)).to_le_bytes();
        previous = word;
    }
    planes
}

/// Reverses `to_planes`.
fn from_planes(planes: &[u8]) -> Vec<u8> {
    let mut content = planes.to_vec();
    let word_count = planes.len() / 2;
    let mut word = 0_u16;
    for (index, pair) in content.chunks_exact_mut(2).enumerate() {
        let zigzag = u16::from_le_bytes([planes[index], planes[word_count + index]]);
        word = word.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg());
        pair.copy_from_slice(&word.to_le_bytes());
    }
    content
}

/// A streaming decompressor. It accepts input in pieces of any length and returns the content one
/// block at a time.
#[derive(Default)]
pub struct Decompressor {
    buffer: BytesMut,
    /// The number of content bytes that remain to be discarded before the requested range.
    skip_bytes: usize,
}

impl Decompressor {
    /// Creates a decompressor that discards the first `skip_bytes` bytes of content. Blocks that
    /// are discarded entirely are not decompressed.
    pub fn skipping(skip_bytes: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            skip_bytes,
        }
    }

    /// Appends compressed input. To keep memory bounded, call [`Self::pop`] until it returns `None`
    /// before pushing more.
    pub fn push(&mut self, piece: &[u8]) {
        self.buffer.extend_from_slice(piece);
    }

    /// Returns the content of the next block, or `None` if the block is not complete yet.
    ///
    /// # Errors
    ///
    /// Returns [`Error::DecryptionFailed`] if the input is not a valid block.
    pub fn pop(&mut self) -> Result<Option<Vec<u8>>, Error> {
        while let Some(mut header) = self.buffer.get(..HEADER_BYTES) {
            let method = header.get_u8();
            let content_bytes = header.get_u32() as usize;
            let payload_bytes = header.get_u32() as usize;
            if !(1..=BLOCK_BYTES).contains(&content_bytes) || payload_bytes > content_bytes {
                return Err(Error::DecryptionFailed);
            }
            if self.buffer.len() < HEADER_BYTES + payload_bytes {
                break;
            }
            let block = self.buffer.split_to(HEADER_BYTES + payload_bytes);
            if self.skip_bytes >= content_bytes {
                self.skip_bytes -= content_bytes;
                continue;
            }
            let mut content = decompress_block(method, &block[HEADER_BYTES..], content_bytes)
                .ok_or(Error::DecryptionFailed)?;
            content.drain(..std::mem::take(&mut self.skip_bytes));
            return Ok(Some(content));
        }
        Ok(None)
    }
}

fn decompress_block(method: u8, payload: &[u8], content_bytes: usize) -> Option<Vec<u8>> {
    let content = match method {
        UNCOMPRESSED => payload.to_vec(),
        ZSTD => zstd::bulk::decompress(payload, content_bytes).ok()?,
        PLANES => from_planes(&zstd::bulk::decompress(payload, content_bytes).ok()?),
        _ => return None,
    };
    (content.len() == content_bytes).then_some(content)
}
