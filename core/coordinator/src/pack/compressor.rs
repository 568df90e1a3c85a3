//! Turns the content of members into the plaintext of a pack. This is the CPU-bound part of writing
//! a pack, and performs no I/O.

use std::mem::take;

use pacsvault_dicom::excerpt::ExcerptSelector;
use pacsvault_model::{ids::Digest, pack::PackExtent};

use crate::pack_format::{
    BLOCK_BYTES, ExcerptWriter, MemberEncoder, MemberRead, Piece, extent_bytes_max,
};

/// The amount of content that is compressed in one step. It is a whole number of blocks, so the
/// output of a step can be decoded on its own.
pub const BATCH_BYTES: usize = 16 * BLOCK_BYTES;

/// Compresses one member after another.
#[derive(Default)]
pub struct Compressor {
    encoder: MemberEncoder,
    selector: ExcerptSelector,
    hasher: blake3::Hasher,
    excerpts: ExcerptWriter,
    /// The end of the last complete extent.
    members_end: u64,
}

/// A member whose content has been compressed completely.
pub struct CompressedMember {
    pub size_bytes: u64,
    pub digest: Digest,
    pub extent: PackExtent,
}

impl Compressor {
    /// Adds content to the current member, and appends the resulting plaintext to `output`.
    pub fn push(&mut self, content: &[u8], output: &mut Vec<u8>) {
        self.hasher.update(content);
        self.selector.push(content);
        self.encoder.push(content, output);
    }

    /// Appends the rest of the current member's extent to `output`.
    pub fn end_member(&mut self, output: &mut Vec<u8>) -> CompressedMember {
        let extent = PackExtent {
            offset: self.members_end,
            length: take(&mut self.encoder).finish(output),
        };
        self.members_end += extent.length;
        let pieces: Vec<Piece> = take(&mut self.selector)
            .finish()
            .into_iter()
            .map(|excerpt| Piece {
                offset: excerpt.offset,
                bytes: excerpt.bytes.into(),
            })
            .collect();
        if !pieces.is_empty() {
            // An excerpt that exceeds a limit is omitted, and readers use the content instead.
            self.excerpts.add(extent.offset, &pieces);
        }
        let hasher = take(&mut self.hasher);
        CompressedMember {
            size_bytes: hasher.count(),
            digest: Digest(*hasher.finalize().as_bytes()),
            extent,
        }
    }

    /// Returns the plaintext that follows the last member.
    pub fn finish(self) -> Vec<u8> {
        self.excerpts.finish(self.members_end)
    }
}

/// Returns whether `blocks` starts with blocks that decode to `content`.
pub fn decodes_to(blocks: &[u8], mut content: &[u8]) -> bool {
    let size_bytes = content.len() as u64;
    let read = MemberRead::new(size_bytes, extent_bytes_max(size_bytes), 0..size_bytes);
    let Ok((_, mut decoder)) = read.and_then(|read| read.start(&[])) else {
        return false;
    };
    decoder.push(blocks);
    while !content.is_empty() {
        match decoder.pop() {
            Ok(Some(block)) if content.starts_with(&block) => content = &content[block.len()..],
            Ok(_) | Err(_) => return false,
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_check_detects_wrong_blocks() {
        let mut content = vec![7; 2 * BLOCK_BYTES];
        let mut blocks = Vec::new();
        Compressor::default().push(&content, &mut blocks);
        assert!(decodes_to(&blocks, &content));
        assert!(!decodes_to(&blocks[..blocks.len() - 1], &content));
        content[BLOCK_BYTES + 1] = 8;
        assert!(!decodes_to(&blocks, &content));
    }
}
