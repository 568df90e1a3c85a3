//! A block: the unit of content that can be decompressed independently.
//!
//! ```text
//! block     method (1) ‖ payload length (3, big-endian) ‖ payload
//! method 0  the uncompressed content
//! method 1  Zstandard frames of the content
//! method 2  Zstandard frames of the content's byte planes
//! ```
//!
//! # Invariants
//!
//! - A payload is never longer than its content.
//! - An unknown method is an error. A future codec must use a new method number.

use crate::pack_format::{planes, zstandard};

/// The content size of every block of a member except the last. It is about the size of an
/// encryption frame, which is the least that a reader can fetch.
pub const BLOCK_BYTES: usize = 64 << 10;
pub(crate) const HEADER_BYTES: usize = 4;
/// Shorter content is stored uncompressed, because a Zstandard frame would rarely be smaller.
const COMPRESSIBLE_BYTES_MIN: usize = 64;

const UNCOMPRESSED: u8 = 0;
const ZSTANDARD: u8 = 1;
const PLANES: u8 = 2;

pub(crate) struct Header {
    method: u8,
    pub(crate) payload_bytes: usize,
}

impl Header {
    /// Parses the header at the start of `input`. Returns `None` if `input` is too short.
    pub(crate) fn parse(input: &[u8]) -> Option<Self> {
        let [method, high, middle, low] = *input.first_chunk::<HEADER_BYTES>()?;
        Some(Self {
            method,
            payload_bytes: u32::from_be_bytes([0, high, middle, low]) as usize,
        })
    }
}

/// Appends a block with `content`, which has at most [`BLOCK_BYTES`], to `output`.
pub(crate) fn encode(content: &[u8], output: &mut Vec<u8>) {
    let mut compressed = Vec::new();
    let (method, payload) = match compress(content, &mut compressed) {
        Some(method) if compressed.len() < content.len() => (method, compressed.as_slice()),
        _ => (UNCOMPRESSED, content),
    };
    let length = u32::try_from(payload.len()).expect("a payload is no longer than a block");
    output.push(method);
    output.extend_from_slice(&length.to_be_bytes()[1..]);
    output.extend_from_slice(payload);
}

/// Returns the content of a block, or `None` unless it expands to exactly `content_bytes`.
pub(crate) fn decode(header: &Header, payload: &[u8], content_bytes: usize) -> Option<Vec<u8>> {
    match header.method {
        UNCOMPRESSED => (payload.len() == content_bytes).then(|| payload.to_vec()),
        ZSTANDARD => zstandard::decompress(payload, content_bytes),
        PLANES => Some(planes::join(&zstandard::decompress(
            payload,
            content_bytes,
        )?)),
        _ => None,
    }
}

/// Compresses `content` with the most promising method, if any, and returns that method.
fn compress(content: &[u8], payload: &mut Vec<u8>) -> Option<u8> {
    if content.len() < COMPRESSIBLE_BYTES_MIN {
        return None;
    }
    if !planes::is_beneficial(content) {
        zstandard::compress(content, payload);
        return Some(ZSTANDARD);
    }
    // The planes have very different statistics. Separate frames give each its own Huffman table.
    let transformed = planes::split(content);
    let (lows, highs) = transformed.split_at(content.len() / 2);
    zstandard::compress(lows, payload);
    zstandard::compress(highs, payload);
    Some(PLANES)
}
