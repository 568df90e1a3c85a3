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
//! - A block is written only after it has been decoded and compared with its content, because no
//!   uncompressed copy remains.
//! - An unknown method is an error. A future codec must use a new method number.

use crate::pack_format::{
    planes::{self, Content},
    zstandard,
};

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
    encode_with(compress, content, output);
}

fn encode_with(
    compress: impl Fn(&[u8], &mut Vec<u8>) -> Option<u8>,
    content: &[u8],
    output: &mut Vec<u8>,
) {
    let mut compressed = Vec::new();
    if let Some(method) = compress(content, &mut compressed)
        && compressed.len() < content.len()
    {
        let start = output.len();
        append(method, &compressed, output);
        if decodes_to(&output[start..], content) {
            return;
        }
        tracing::error!(
            "a compressed block differs from the original and is stored uncompressed; check the memory of this machine"
        );
        output.truncate(start);
    }
    append(UNCOMPRESSED, content, output);
}

fn decodes_to(block: &[u8], content: &[u8]) -> bool {
    let mut decoded = Vec::new();
    Header::parse(block)
        .filter(|header| HEADER_BYTES + header.payload_bytes == block.len())
        .and_then(|header| decode(&header, &block[HEADER_BYTES..], content.len(), &mut decoded))
        .is_some_and(|()| decoded == content)
}

fn append(method: u8, payload: &[u8], output: &mut Vec<u8>) {
    let length = u32::try_from(payload.len()).expect("a payload is no longer than a block");
    output.push(method);
    output.extend_from_slice(&length.to_be_bytes()[1..]);
    output.extend_from_slice(payload);
}

/// Appends the content of a block to `output`. Returns `None` unless it expands to exactly
/// `content_bytes`.
pub(crate) fn decode(
    header: &Header,
    payload: &[u8],
    content_bytes: usize,
    output: &mut Vec<u8>,
) -> Option<()> {
    match header.method {
        UNCOMPRESSED if payload.len() == content_bytes => output.extend_from_slice(payload),
        ZSTANDARD => output.extend(zstandard::decompress(payload, content_bytes)?),
        PLANES => {
            let planes = zstandard::decompress(payload, content_bytes)?;
            let start = output.len();
            output.resize(start + content_bytes, 0);
            planes::join(&planes, &mut output[start..]);
        }
        _ => return None,
    }
    Some(())
}

/// Compresses `content` with the most promising method, if any, and returns that method.
fn compress(content: &[u8], payload: &mut Vec<u8>) -> Option<u8> {
    if content.len() < COMPRESSIBLE_BYTES_MIN {
        return None;
    }
    match planes::classify(content) {
        Content::Incompressible => None,
        Content::Bytes => {
            zstandard::compress(content, payload);
            Some(ZSTANDARD)
        }
        Content::Words => {
            // The planes have very different statistics, so each gets its own Huffman table.
            let transformed = planes::split(content);
            let (lows, highs) = transformed.split_at(content.len() / 2);
            zstandard::compress_plane(lows, payload);
            zstandard::compress_plane(highs, payload);
            Some(PLANES)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defective_compressor_cannot_change_the_content() {
        let content: Vec<u8> = (0..2_000_u16)
            .flat_map(|pixel| (pixel * 7 % 999).to_le_bytes())
            .collect();
        let mut correct = Vec::new();
        assert_eq!(compress(&content, &mut correct), Some(PLANES));
        for bit in 0..correct.len() * 8 {
            let defective = |content: &[u8], payload: &mut Vec<u8>| {
                let method = compress(content, payload);
                payload[bit / 8] ^= 1 << (bit % 8);
                method
            };
            let mut block = Vec::new();
            encode_with(defective, &content, &mut block);
            let header = Header::parse(&block).expect("the block has a header");
            let mut decoded = Vec::new();
            decode(&header, &block[HEADER_BYTES..], content.len(), &mut decoded);
            assert_eq!(decoded, content);
        }
    }
}
