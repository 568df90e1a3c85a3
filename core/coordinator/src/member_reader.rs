//! Reads a range of a version by decompressing the blocks of its extent. A version that has a write
//! of its own is the only member of that write.
//!
//! An entire member, or a range of a small one, needs one round trip. For a range of a large
//! member, the block table is consulted first. Tables are cached, so that a viewer that steps
//! through the frames of an instance pays for that second round trip only once.

use std::{fmt::Display, ops::Range};

use bytes::Bytes;
use pacsvault_model::{ids::WriteId, pack::PackExtent};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::{
    decrypt::FRAME_CONTENT_BYTES,
    fetch::FetchError,
    memory::{PIECE_BYTES_MAX, to_usize},
    pack_format::{BLOCK_BYTES, MemberDecoder, MemberRead},
    stripe_part::PartFetch,
    stripe_reader::{StripeReader, StripeSource},
    table_cache::TableKey,
};

/// A read of one range of a member in progress.
pub struct MemberReader {
    write_id: WriteId,
    blocks: StripeReader,
    decoder: MemberDecoder,
}

impl MemberReader {
    /// Starts to read the non-empty range `content` of the member that `source` describes.
    /// `fetches` contains any of its blocks that have already been requested.
    pub async fn open(
        source: &StripeSource,
        content: Range<u64>,
        fetches: Vec<PartFetch>,
    ) -> Result<Self, FetchError> {
        let commit = &source.committed.commit;
        let write_id = commit.write_id;
        let extent = commit.encryption.extent;
        if !commit.has_consistent_size() {
            return Err(corrupt_pack_error(write_id, "a member extends past its end").into());
        }
        let read = MemberRead::new(commit.size_bytes, extent.length, content)
            .map_err(|error| corrupt_pack_error(write_id, error))?;
        let table = match read.table_range() {
            Some(range) => read_table(source, extent, range).await?,
            None => Bytes::new(),
        };
        let (blocks, decoder) = read
            .start(&table)
            .map_err(|error| corrupt_pack_error(write_id, error))?;
        Ok(Self {
            write_id,
            blocks: source.read(blocks).with_fetches(fetches),
            decoder,
        })
    }

    /// Returns the next piece of content, or `None` if the blocks contain no more. This method is
    /// cancellation safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, FetchError> {
        loop {
            let piece = self
                .decode()
                .map_err(|error| corrupt_pack_error(self.write_id, error))?;
            if !piece.is_empty() {
                return Ok(Some(piece.into()));
            }
            match self.blocks.next().await? {
                Some(bytes) => self.decoder.push(&bytes),
                None => return Ok(None),
            }
        }
    }

    /// Decodes up to one piece of the blocks that have arrived. That is too little work to justify
    /// a handoff to another thread.
    fn decode(&mut self) -> Result<Vec<u8>, crate::pack_format::Error> {
        let remaining_bytes = to_usize(self.decoder.remaining_bytes());
        let mut piece = Vec::with_capacity(remaining_bytes.min(PIECE_BYTES_MAX));
        while piece.len() + BLOCK_BYTES <= PIECE_BYTES_MAX && self.decoder.pop(&mut piece)? {}
        Ok(piece)
    }
}

/// Returns the table entries in `range` of the extent. Entire frames must be fetched in
/// any case, so the neighboring entries are cached too.
async fn read_table(
    source: &StripeSource,
    extent: PackExtent,
    range: Range<u64>,
) -> Result<Bytes, FetchError> {
    let commit = &source.committed.commit;
    let start = range.start - range.start % FRAME_CONTENT_BYTES;
    let end = range
        .end
        .next_multiple_of(FRAME_CONTENT_BYTES)
        .min(extent.length);
    let key = TableKey {
        pack_id: commit.encryption.write_id,
        content_id: commit.content_id.0,
        start: extent.offset + start,
        end: extent.offset + end,
    };
    let cached = source.cluster.state().block_tables.get(&key);
    let frames = match cached {
        Some(frames) => frames,
        None => {
            let frames = source.read(start..end).bytes().await?;
            source
                .cluster
                .state()
                .block_tables
                .insert(key, frames.clone());
            frames
        }
    };
    Ok(frames.slice(to_usize(range.start - start)..to_usize(range.end - start)))
}

/// Returns the error for a pack whose authenticated plaintext is not valid.
pub fn corrupt_pack_error(write_id: WriteId, reason: impl Display) -> RequestError {
    let message =
        format!("cannot decode write {write_id}: {reason}; restore the instance from a backup");
    RequestError::new(Class::Corrupt, ErrorCode::DecryptionFailed, message)
}
