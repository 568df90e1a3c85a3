//! The extent of one member: its content in blocks, followed by the block offset table.
//!
//! ```text
//! extent  block 0 ‖ … ‖ block n − 1 ‖ offset of block 1 (8) ‖ … ‖ offset of block n − 1 (8)
//! ```
//!
//! Offsets are big-endian and relative to the extent. The member's size determines `n`, so a reader
//! can compute the position of any table entry from the catalog record alone.
//!
//! # Invariants
//!
//! - An extent is never empty, because empty content has one empty block. The offset of an extent
//!   therefore identifies a member within its pack.
//! - Decoding a whole extent also checks its table. If that succeeds, reading any range of the same
//!   extent returns the same bytes.

use std::ops::Range;

use bytes::{Buf, BytesMut};

use crate::pack_format::{
    block::{self, BLOCK_BYTES, HEADER_BYTES, Header},
    error::Error,
};

const FULL_BLOCK_BYTES: u64 = BLOCK_BYTES as u64;
const TABLE_ENTRY_BYTES: u64 = 8;
/// Consulting the table costs a round trip and at least one encryption frame. If it cannot save
/// more than this many bytes, the whole extent is fetched instead.
const UNNEEDED_BYTES_MAX: u64 = 2 * FULL_BLOCK_BYTES;
const SHORT_PREFIX_BYTES_MAX: u64 = 1 << 20;

/// Returns the greatest possible length of the extent of a member with `size_bytes` of content.
pub fn extent_bytes_max(size_bytes: u64) -> u64 {
    size_bytes.saturating_add(overhead_bytes(size_bytes))
}

/// Decodes an entire extent that is in memory.
///
/// # Errors
///
/// Fails unless `extent` is a valid encoding of `size_bytes` of content.
pub fn decode_extent(extent: &[u8], size_bytes: u64) -> Result<Vec<u8>, Error> {
    let (_, mut decoder) =
        MemberRead::new(size_bytes, extent.len() as u64, 0..size_bytes)?.start(&[])?;
    decoder.push(extent);
    let mut content = Vec::new();
    while decoder.pop(&mut content)? {}
    decoder.finish()?;
    Ok(content)
}

/// Encodes the content of one member, which can arrive in pieces of any length.
#[derive(Default)]
pub struct MemberEncoder {
    /// Content that does not fill a block yet.
    pending: Vec<u8>,
    table: OffsetTable,
}

impl MemberEncoder {
    /// Adds content, and appends the blocks that it completes to `output`.
    pub fn push(&mut self, mut content: &[u8], output: &mut Vec<u8>) {
        while !content.is_empty() {
            let missing_bytes = BLOCK_BYTES - self.pending.len();
            let (piece, rest) = content.split_at(missing_bytes.min(content.len()));
            self.pending.extend_from_slice(piece);
            content = rest;
            if self.pending.len() == BLOCK_BYTES {
                self.write_block(output);
            }
        }
    }

    /// Appends the rest of the extent to `output`, and returns the length of the whole extent.
    pub fn finish(mut self, output: &mut Vec<u8>) -> u64 {
        if !self.pending.is_empty() || self.table.blocks_end == 0 {
            self.write_block(output);
        }
        output.extend_from_slice(&self.table.entries);
        self.table.blocks_end + self.table.entries.len() as u64
    }

    fn write_block(&mut self, output: &mut Vec<u8>) {
        let start = output.len();
        block::encode(&self.pending, output);
        self.pending.clear();
        self.table.add_block(output.len() - start);
    }
}

/// The plan for reading a range of a member's content. The ranges that it returns are relative to
/// the member's extent.
#[derive(Debug, Clone)]
pub struct MemberRead {
    size_bytes: u64,
    extent_bytes: u64,
    content: Range<u64>,
    /// The indexes of the blocks to fetch. The range is never empty.
    blocks: Range<u64>,
}

impl MemberRead {
    /// Plans a read of the range `content` of a member with the given size and extent length.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidRange`] if the range is outside the member, and
    /// [`Error::InvalidExtent`] if no member of this size has an extent of this length.
    pub fn new(size_bytes: u64, extent_bytes: u64, content: Range<u64>) -> Result<Self, Error> {
        if content.start > content.end || content.end > size_bytes {
            return Err(Error::InvalidRange {
                start: content.start,
                end: content.end,
                size_bytes,
            });
        }
        if !(overhead_bytes(size_bytes)..=extent_bytes_max(size_bytes)).contains(&extent_bytes) {
            return Err(Error::InvalidExtent);
        }
        let count = block_count(size_bytes);
        let first = (content.start / FULL_BLOCK_BYTES).min(count - 1);
        let end = content.end.div_ceil(FULL_BLOCK_BYTES).max(first + 1);
        let unneeded_bytes = (count - (end - first)) * FULL_BLOCK_BYTES;
        let blocks = if unneeded_bytes.min(extent_bytes) <= UNNEEDED_BYTES_MAX {
            0..count
        } else {
            first..end
        };
        Ok(Self {
            size_bytes,
            extent_bytes,
            content,
            blocks,
        })
    }

    /// Returns the part of the block offset table that [`Self::start`] needs, if any.
    pub fn table_range(&self) -> Option<Range<u64>> {
        let count = block_count(self.size_bytes);
        if self.blocks == (0..count) || self.is_short_prefix() {
            return None;
        }
        let position = |entry: u64| self.table_start() + entry * TABLE_ENTRY_BYTES;
        let first_entry = self.blocks.start.saturating_sub(1);
        let end_entry = self.blocks.end.min(count - 1);
        Some(position(first_entry)..position(end_entry))
    }

    /// Returns the range to fetch and the decoder for it. `table` contains the bytes of
    /// [`Self::table_range`], and is ignored if there is no such range.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidTable`] if the table does not describe a possible range of blocks.
    pub fn start(self, table: &[u8]) -> Result<(Range<u64>, MemberDecoder), Error> {
        let (stored, expected_table) = match self.table_range() {
            None if self.blocks.end < block_count(self.size_bytes) => {
                let end_max = self.blocks.end * (FULL_BLOCK_BYTES + HEADER_BYTES as u64);
                (0..end_max.min(self.table_start()), None)
            }
            None => (0..self.extent_bytes, Some(OffsetTable::default())),
            Some(range) if range.end - range.start == table.len() as u64 => {
                (self.locate_blocks(table).ok_or(Error::InvalidTable)?, None)
            }
            Some(_) => return Err(Error::InvalidTable),
        };
        let decoder = MemberDecoder {
            size_bytes: self.size_bytes,
            content: self.content,
            blocks: self.blocks,
            input: BytesMut::new(),
            expected_table,
        };
        Ok((stored, decoder))
    }

    /// Returns whether the range is at the start, like a header or a first frame, and so short that fetching
    /// its greatest possible length costs less than consulting the table.
    fn is_short_prefix(&self) -> bool {
        self.blocks.start == 0 && self.blocks.end * FULL_BLOCK_BYTES <= SHORT_PREFIX_BYTES_MAX
    }

    fn table_start(&self) -> u64 {
        self.extent_bytes - table_bytes(self.size_bytes)
    }

    fn locate_blocks(&self, table: &[u8]) -> Option<Range<u64>> {
        let start = if self.blocks.start == 0 {
            0
        } else {
            u64::from_be_bytes(*table.first_chunk()?)
        };
        let end = if self.blocks.end == block_count(self.size_bytes) {
            self.table_start()
        } else {
            u64::from_be_bytes(*table.last_chunk()?)
        };
        let count = self.blocks.end - self.blocks.start;
        let length_max = count.saturating_mul(FULL_BLOCK_BYTES + HEADER_BYTES as u64);
        let is_possible = start < end && end <= self.table_start() && end - start <= length_max;
        is_possible.then_some(start..end)
    }
}

/// Decodes the range that [`MemberRead::start`] returned, which can arrive in pieces of any length.
pub struct MemberDecoder {
    size_bytes: u64,
    content: Range<u64>,
    /// The indexes of the blocks that have not been consumed yet.
    blocks: Range<u64>,
    input: BytesMut,
    /// The table that must follow the blocks, if the input is the whole extent.
    expected_table: Option<OffsetTable>,
}

impl MemberDecoder {
    /// Adds input. To keep memory bounded, call [`Self::pop`] until it returns false before
    /// pushing more.
    pub fn push(&mut self, stored: &[u8]) {
        self.input.extend_from_slice(stored);
    }

    /// Returns the content size of the blocks that remain.
    pub fn remaining_bytes(&self) -> u64 {
        self.size_bytes
            .min(self.blocks.end * FULL_BLOCK_BYTES)
            .saturating_sub(self.blocks.start * FULL_BLOCK_BYTES)
    }

    /// Appends the next 1 to [`BLOCK_BYTES`] bytes of the requested content to `output`.
    /// Returns false if more input is needed or all content has been returned.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidBlock`] for a malformed block, and [`Error::InvalidExtent`] if the
    /// input is too long.
    pub fn pop(&mut self, output: &mut Vec<u8>) -> Result<bool, Error> {
        while !self.blocks.is_empty() {
            let index = self.blocks.start;
            let Some(header) = Header::parse(&self.input) else {
                return Ok(false);
            };
            let content_bytes = position_in_block(self.size_bytes, index);
            if header.payload_bytes > content_bytes {
                return Err(Error::InvalidBlock { index });
            }
            let block_bytes = HEADER_BYTES + header.payload_bytes;
            let Some(payload) = self.input.get(HEADER_BYTES..block_bytes) else {
                return Ok(false);
            };
            let start = position_in_block(self.content.start, index);
            let end = position_in_block(self.content.end, index);
            if start < end || self.size_bytes == 0 {
                let offset = output.len();
                block::decode(&header, payload, content_bytes, output)
                    .ok_or(Error::InvalidBlock { index })?;
                output.truncate(offset + end);
                output.drain(offset..offset + start);
            }
            self.input.advance(block_bytes);
            self.blocks.start += 1;
            if let Some(table) = &mut self.expected_table {
                table.add_block(block_bytes);
            }
            if start < end {
                return Ok(true);
            }
        }
        if let Some(table) = &self.expected_table
            && self.input.len() > table.entries.len()
        {
            return Err(Error::InvalidExtent);
        }
        Ok(false)
    }

    /// Checks that the input was complete. Call it after all input has been pushed and
    /// [`Self::pop`] has returned false.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidExtent`] if blocks are missing, and [`Error::InvalidTable`] if the
    /// table does not match the blocks.
    pub fn finish(&self) -> Result<(), Error> {
        if !self.blocks.is_empty() {
            return Err(Error::InvalidExtent);
        }
        if let Some(table) = &self.expected_table
            && self.input != table.entries
        {
            return Err(Error::InvalidTable);
        }
        Ok(())
    }
}

/// A block offset table under construction. It takes 128 bytes per MiB of content.
#[derive(Default)]
struct OffsetTable {
    entries: Vec<u8>,
    blocks_end: u64,
}

impl OffsetTable {
    fn add_block(&mut self, block_bytes: usize) {
        if self.blocks_end > 0 {
            self.entries.extend(self.blocks_end.to_be_bytes());
        }
        self.blocks_end += block_bytes as u64;
    }
}

fn block_count(size_bytes: u64) -> u64 {
    size_bytes.div_ceil(FULL_BLOCK_BYTES).max(1)
}

fn table_bytes(size_bytes: u64) -> u64 {
    (block_count(size_bytes) - 1) * TABLE_ENTRY_BYTES
}

fn overhead_bytes(size_bytes: u64) -> u64 {
    block_count(size_bytes) * HEADER_BYTES as u64 + table_bytes(size_bytes)
}

/// Converts an offset in the content to the nearest position within block `index`.
fn position_in_block(offset: u64, index: u64) -> usize {
    let distance = offset.saturating_sub(index * FULL_BLOCK_BYTES);
    usize::try_from(distance).map_or(BLOCK_BYTES, |distance| distance.min(BLOCK_BYTES))
}
