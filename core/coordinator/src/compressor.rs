//! Turns the content of members into the plaintext of a write. This is the CPU-bound part of
//! writing, and performs no I/O.

use std::mem::take;

use pacsvault_dicom::excerpt::ExcerptSelector;
use pacsvault_model::{ids::Digest, pack::PackExtent};

use crate::pack_format::{BLOCK_BYTES, ExcerptWriter, MemberEncoder, Piece};

/// The most content that is compressed in one step.
pub const BATCH_BYTES: usize = 16 * BLOCK_BYTES;

/// Compresses or copies one member after another.
#[derive(Default)]
pub struct Compressor {
    encoder: MemberEncoder,
    selector: ExcerptSelector,
    omits_excerpts: bool,
    hasher: blake3::Hasher,
    excerpts: ExcerptWriter,
    /// The end of the last complete extent.
    members_end: u64,
}

/// A member whose extent is complete.
pub struct CompressedMember {
    pub size_bytes: u64,
    pub digest: Digest,
    pub extent: PackExtent,
}

impl Compressor {
    /// Adds content to the current member, and appends the resulting plaintext to `output`.
    pub fn push(&mut self, content: &[u8], output: &mut Vec<u8>) {
        self.push_copied(content);
        self.encoder.push(content, output);
    }

    /// Adds content whose blocks the caller copies from another write.
    pub fn push_copied(&mut self, content: &[u8]) {
        self.hasher.update(content);
        if !self.omits_excerpts {
            self.selector.push(content);
        }
    }

    /// Stops collecting excerpts once those of the current member occupy `bytes_max`.
    pub fn limit_excerpts(&mut self, bytes_max: usize) {
        if self.selector.memory_bytes() >= bytes_max {
            self.selector = ExcerptSelector::new();
            self.omits_excerpts = true;
        }
    }

    pub fn omits_excerpts(&self) -> bool {
        self.omits_excerpts
    }

    /// Appends the rest of the current member's extent to `output`.
    pub fn end_member(&mut self, output: &mut Vec<u8>) -> CompressedMember {
        let length = take(&mut self.encoder).finish(output);
        self.end_copied_member(length)
    }

    /// Ends a member whose extent of `length` bytes has been written.
    pub fn end_copied_member(&mut self, length: u64) -> CompressedMember {
        let extent = PackExtent {
            offset: self.members_end,
            length,
        };
        self.members_end += length;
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
