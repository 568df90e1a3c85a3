//! Excerpts: verbatim copies of the parts of each member that describe it, such as its DICOM header.
//!
//! They let a gateway answer a metadata request for a series with one small read. The headers of a
//! series are nearly identical, so the excerpts of consecutive members are compressed together.
//!
//! ```text
//! group    one Zstandard frame of: excerpt ‖ excerpt ‖ …
//! excerpt  offset of the member's extent (8) ‖ piece count (4) ‖ piece ‖ piece ‖ …
//! piece    offset in the member's content (8) ‖ length (4) ‖ bytes
//! ```
//!
//! # Invariants
//!
//! - Excerpts are in ascending order of their extents, so a member has at most one.
//! - The pieces of an excerpt are in ascending order and do not overlap.
//! - An excerpt is optional. The member's extent always has the complete content.

use std::{fmt, ops::Range};

use bytes::{Buf, BufMut, Bytes};

use crate::pack_format::{error::Error, zstandard};

/// The maximum uncompressed size of a group, and therefore of one member's encoded excerpt.
pub const EXCERPT_BYTES_MAX: usize = 16 << 20;
/// The size of the header of an excerpt, and of the header of a piece.
const HEADER_BYTES: usize = 12;

/// A copy of a range of a member's content.
#[derive(Clone, PartialEq, Eq)]
pub struct Piece {
    /// The position of the first byte in the member's content.
    pub offset: u64,
    pub bytes: Bytes,
}

/// Omits the bytes, which contain PHI.
impl fmt::Debug for Piece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Piece({} bytes at {})", self.bytes.len(), self.offset)
    }
}

/// The excerpt of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberExcerpt {
    /// The offset of the member's extent in the pack, which identifies the member.
    pub extent_offset: u64,
    pub pieces: Vec<Piece>,
}

/// The location of the compressed excerpts of some consecutive members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExcerptGroup {
    /// The range of the group in the excerpt section.
    pub stored: Range<u64>,
    /// The extent offsets of the members whose excerpts can be in this group.
    pub(crate) extent_offsets: Range<u64>,
    /// The uncompressed size, which is at most [`EXCERPT_BYTES_MAX`].
    pub(crate) content_bytes: usize,
}

impl ExcerptGroup {
    /// Returns the uncompressed size of the group.
    pub fn content_bytes(&self) -> usize {
        self.content_bytes
    }

    /// Decodes the bytes of the range [`Self::stored`]. The returned pieces share one buffer.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidExcerpts`] if the bytes are malformed.
    pub fn decode(&self, stored: &[u8]) -> Result<Vec<MemberExcerpt>, Error> {
        let content = zstandard::decompress(stored, self.content_bytes);
        let mut input = Bytes::from(content.ok_or(Error::InvalidExcerpts)?);
        let mut allowed_offsets = self.extent_offsets.clone();
        let mut excerpts = Vec::new();
        while !input.is_empty() {
            let excerpt = decode_excerpt(&mut input).ok_or(Error::InvalidExcerpts)?;
            if !allowed_offsets.contains(&excerpt.extent_offset) || !is_ordered(&excerpt.pieces) {
                return Err(Error::InvalidExcerpts);
            }
            allowed_offsets.start = excerpt.extent_offset + 1;
            excerpts.push(excerpt);
        }
        Ok(excerpts)
    }
}

/// Encodes an excerpt. Returns `None` if it is too large or its pieces are not in order.
pub(crate) fn encode_excerpt(extent_offset: u64, pieces: &[Piece]) -> Option<Vec<u8>> {
    let piece_lengths = pieces.iter().map(|piece| HEADER_BYTES + piece.bytes.len());
    let length = HEADER_BYTES + piece_lengths.sum::<usize>();
    if length > EXCERPT_BYTES_MAX || !is_ordered(pieces) {
        return None;
    }
    let mut output: Vec<u8> = Vec::with_capacity(length);
    output.put_u64(extent_offset);
    output.put_u32(u32::try_from(pieces.len()).ok()?);
    for piece in pieces {
        output.put_u64(piece.offset);
        output.put_u32(u32::try_from(piece.bytes.len()).ok()?);
        output.extend_from_slice(&piece.bytes);
    }
    Some(output)
}

fn decode_excerpt(input: &mut Bytes) -> Option<MemberExcerpt> {
    let extent_offset = input.try_get_u64().ok()?;
    let piece_count = input.try_get_u32().ok()?;
    let mut pieces = Vec::new();
    for _ in 0..piece_count {
        let offset = input.try_get_u64().ok()?;
        let length = input.try_get_u32().ok()? as usize;
        if length > input.len() {
            return None;
        }
        let bytes = input.split_to(length);
        pieces.push(Piece { offset, bytes });
    }
    Some(MemberExcerpt {
        extent_offset,
        pieces,
    })
}

fn is_ordered(pieces: &[Piece]) -> bool {
    let end = pieces.iter().try_fold(0, |previous_end: u64, piece| {
        let end = piece.offset.checked_add(piece.bytes.len() as u64)?;
        (piece.offset >= previous_end).then_some(end)
    });
    end.is_some()
}
