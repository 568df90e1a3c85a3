//! Turns content into an extent and its excerpt. This is the CPU-bound part of writing, and performs
//! no I/O.

use std::mem::take;

use pacsvault_dicom::excerpt::ExcerptSelector;
use pacsvault_model::ids::Digest;

use crate::pack_format::{BLOCK_BYTES, MemberEncoder, Piece};

/// The most content that is compressed in one step.
pub const BATCH_BYTES: usize = 16 * BLOCK_BYTES;

/// Compresses the content of one version.
#[derive(Default)]
pub struct Compressor {
    encoder: MemberEncoder,
    selector: ExcerptSelector,
    omits_excerpts: bool,
    hasher: blake3::Hasher,
}

/// A version whose extent is complete.
pub struct Compressed {
    pub size_bytes: u64,
    pub digest: Digest,
    pub extent_bytes: u64,
    pub excerpt: Vec<Piece>,
}

impl Compressor {
    /// Adds content, and appends the resulting part of the extent to `output`.
    pub fn push(&mut self, content: &[u8], output: &mut Vec<u8>) {
        self.hasher.update(content);
        if !self.omits_excerpts {
            self.selector.push(content);
        }
        self.encoder.push(content, output);
    }

    pub fn excerpt_bytes(&self) -> usize {
        self.selector.memory_bytes()
    }

    pub fn omit_excerpts(&mut self) {
        self.selector = ExcerptSelector::new();
        self.omits_excerpts = true;
    }

    pub fn omits_excerpts(&self) -> bool {
        self.omits_excerpts
    }

    /// Appends the rest of the extent to `output`.
    pub fn finish(&mut self, output: &mut Vec<u8>) -> Compressed {
        Compressed {
            size_bytes: self.hasher.count(),
            digest: Digest(*self.hasher.finalize().as_bytes()),
            extent_bytes: take(&mut self.encoder).finish(output),
            excerpt: selected_pieces(take(&mut self.selector)),
        }
    }
}

/// Returns the excerpt of the content that `selector` has consumed.
pub fn selected_pieces(selector: ExcerptSelector) -> Vec<Piece> {
    let excerpts = selector.finish().into_iter();
    Vec::from_iter(excerpts.map(|excerpt| Piece {
        offset: excerpt.offset,
        bytes: excerpt.bytes.into(),
    }))
}
