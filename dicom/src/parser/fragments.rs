//! Locates the frames of encapsulated pixel data (`SPEC: PS3.5 §A.4`) while its bytes are streamed
//! elsewhere.
//!
//! # Invariants
//!
//! - The result does not depend on how the input is split into chunks.
//! - Memory use is bounded. The scanner keeps only the Basic Offset Table and the position of each
//!   fragment, and it stops if either exceeds its limit.

use std::collections::HashSet;

use super::element::{ElementHeader, HEADER_BYTES_MIN, Strictness};
use crate::{encoding::Encoding, tags};

/// The byte ranges of a file that contain one frame, each as an offset and a length.
pub type Frame = Vec<(u64, u64)>;

/// The maximum number of fragments, and of frames, that are tracked for one instance.
pub const ITEMS_MAX: usize = 1 << 20;
/// The maximum size of a Basic Offset Table, which is enough for [`ITEMS_MAX`] frames.
const TABLE_BYTES_MAX: u64 = 4 << 20;

/// The value of one item, which is either the Basic Offset Table or a fragment.
#[derive(Debug)]
struct ItemValue {
    /// The offset of the value in the file.
    offset: u64,
    size_bytes: u64,
    /// The start of the value, which may be the marker that begins a frame.
    first_bytes: [u8; 2],
}

/// Finds the frames of encapsulated pixel data in a stream of chunks.
#[derive(Debug)]
pub struct FragmentScanner {
    /// The file offset of the next byte.
    offset: u64,
    /// The unread bytes of the current item's value.
    remaining_bytes: u64,
    /// The bytes received so far of an incomplete item header.
    header: Vec<u8>,
    /// The items whose headers have been read.
    items: Vec<ItemValue>,
    /// The Basic Offset Table, which is the value of the first item.
    offset_table: Vec<u8>,
    ended: bool,
    /// Whether a limit was exceeded, in which case no frames are reported.
    exceeded_limit: bool,
}

impl FragmentScanner {
    /// Creates a scanner for a pixel data value that starts at the file offset `offset`.
    pub fn new(offset: u64) -> Self {
        Self {
            offset,
            remaining_bytes: 0,
            header: Vec::new(),
            items: Vec::new(),
            offset_table: Vec::new(),
            ended: false,
            exceeded_limit: false,
        }
    }

    /// Returns whether the scanner has reached the end of the pixel data, or has stopped at one of
    /// its limits.
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// Returns the most memory that the scanner, and the frames that it returns, need for the
    /// input so far.
    pub fn memory_bytes_max(&self) -> u64 {
        // An item is an entry in a growing list, and then a frame with an allocation of its own.
        const ITEM_MEMORY_BYTES: u64 = 192;
        self.items.len() as u64 * ITEM_MEMORY_BYTES + 4 * self.offset_table.len() as u64
    }

    /// Returns the `count` frames, or an empty list if the fragments do not form that many. Returns
    /// `None` if the pixel data is incomplete or exceeds a limit.
    pub fn finish(self, count: usize) -> Option<Vec<Frame>> {
        (self.ended && !self.exceeded_limit).then(|| self.into_frames(count))
    }

    /// Returns the file offset of the next byte.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns how many of the next bytes are known to affect the result.
    pub(crate) fn needed_bytes(&self) -> u64 {
        match &self.items[..] {
            _ if self.remaining_bytes == 0 => (HEADER_BYTES_MIN - self.header.len()) as u64,
            [] | [_] => self.remaining_bytes,
            [_, .., fragment] => {
                let marker_bytes = fragment.first_bytes.len() as u64;
                let ignored_bytes = fragment.size_bytes.saturating_sub(marker_bytes);
                self.remaining_bytes.saturating_sub(ignored_bytes)
            }
        }
    }

    /// Returns how many of the next bytes cannot affect the result.
    pub(crate) fn skippable_bytes(&self) -> u64 {
        if self.ended || self.needed_bytes() > 0 {
            0
        } else {
            self.remaining_bytes
        }
    }

    /// Skips the rest of the current fragment if its start has been scanned. Returns the number of
    /// bytes that the caller must leave out of the input.
    pub fn skip_ahead(&mut self) -> u64 {
        let skipped_bytes = self.skippable_bytes();
        self.remaining_bytes -= skipped_bytes;
        self.offset += skipped_bytes;
        skipped_bytes
    }

    /// Scans the next bytes of the file.
    pub fn feed(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.ended {
            let consumed_bytes = if self.remaining_bytes > 0 {
                self.feed_value(bytes)
            } else {
                self.feed_header(bytes)
            };
            bytes = &bytes[consumed_bytes..];
            self.offset += consumed_bytes as u64;
        }
    }

    fn feed_value(&mut self, bytes: &[u8]) -> usize {
        let consumed_bytes = usize::try_from(self.remaining_bytes)
            .unwrap_or(usize::MAX)
            .min(bytes.len());
        let is_table = self.items.len() == 1;
        if let Some(ItemValue {
            size_bytes,
            first_bytes,
            ..
        }) = self.items.last_mut()
        {
            let scanned_bytes = *size_bytes - self.remaining_bytes;
            for (slot, byte) in first_bytes
                .iter_mut()
                .skip(usize::try_from(scanned_bytes).unwrap_or(2))
                .zip(&bytes[..consumed_bytes])
            {
                *slot = *byte;
            }
        }
        if is_table && !self.exceeded_limit {
            self.offset_table
                .extend_from_slice(&bytes[..consumed_bytes]);
        }
        self.remaining_bytes -= consumed_bytes as u64;
        consumed_bytes
    }

    fn feed_header(&mut self, bytes: &[u8]) -> usize {
        let consumed_bytes = bytes.len().min(HEADER_BYTES_MIN - self.header.len());
        self.header.extend_from_slice(&bytes[..consumed_bytes]);
        // Parsing fails only while the header is incomplete.
        if let Some(header) =
            ElementHeader::parse(&self.header, Encoding::IMPLICIT_LITTLE, Strictness::Lenient)
        {
            self.header.clear();
            self.ended = header.tag != tags::ITEM;
            self.remaining_bytes = u64::from(header.length);
            if !self.ended {
                self.items.push(ItemValue {
                    offset: self.offset + consumed_bytes as u64,
                    size_bytes: self.remaining_bytes,
                    first_bytes: [0; 2],
                });
                if self.items.len() > ITEMS_MAX
                    || (self.items.len() == 1 && self.remaining_bytes > TABLE_BYTES_MAX)
                {
                    self.exceeded_limit = true;
                    self.ended = true;
                    self.items = Vec::new();
                }
            }
        }
        consumed_bytes
    }

    /// Groups the fragments into `count` frames. Returns an empty list if they do not form that
    /// many.
    fn into_frames(self, count: usize) -> Vec<Frame> {
        let Some((table, items)) = self.items.split_first() else {
            return Vec::new();
        };
        let byte_range = |item: &ItemValue| (item.offset, item.size_bytes);
        if items.len() == count {
            return items.iter().map(|item| vec![byte_range(item)]).collect();
        }
        if count == 1 {
            return vec![items.iter().map(byte_range).collect()];
        }
        let first_fragment_offset = table.offset + table.size_bytes + HEADER_BYTES_MIN as u64;
        let decode_offset =
            |bytes: &[u8]| u64::from(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]));
        let starts: HashSet<u64> = self
            .offset_table
            .as_chunks::<4>()
            .0
            .iter()
            .map(|bytes| first_fragment_offset + decode_offset(bytes))
            .collect();
        let mut frames: Vec<Frame> = Vec::new();
        for item in items {
            // Without a usable offset table, a frame starts at a JPEG or JPEG 2000 start marker.
            let starts_frame = if starts.len() == count {
                starts.contains(&item.offset)
            } else {
                matches!(item.first_bytes, [0xff, 0xd8 | 0x4f])
            };
            if frames.is_empty() || starts_frame {
                frames.push(Vec::new());
            }
            frames
                .last_mut()
                .into_iter()
                .for_each(|frame| frame.push(byte_range(item)));
        }
        if frames.len() == count {
            frames
        } else {
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(bytes: &[u8]) -> Vec<u8> {
        [
            &[0xfe, 0xff, 0, 0xe0],
            &u32::try_from(bytes.len())
                .expect("the length fits in 32 bits")
                .to_le_bytes()[..],
            bytes,
        ]
        .concat()
    }

    #[test]
    fn frames_do_not_depend_on_chunk_size() {
        let end = [0xfe, 0xff, 0xdd, 0xe0, 0, 0, 0, 0];
        let table: Vec<u8> = [0_u32, 8 + 4 + 8 + 6]
            .iter()
            .flat_map(|offset| offset.to_le_bytes())
            .collect();
        let fragments = [
            item(&[0xff, 0xd8, 1, 2]),
            item(&[3; 6]),
            item(&[0xff, 0xd8]),
        ]
        .concat();
        for table_item in [item(&table), item(&[])] {
            let bytes = [&table_item[..], &fragments, &end, b"rest"].concat();
            let base = 1_000 + table_item.len() as u64;
            for chunk_bytes in 1..bytes.len() {
                let mut scanner = FragmentScanner::new(1_000);
                bytes
                    .chunks(chunk_bytes)
                    .for_each(|chunk| scanner.feed(chunk));
                let expected = vec![vec![(base + 8, 4), (base + 20, 6)], vec![(base + 34, 2)]];
                assert_eq!(
                    scanner.into_frames(2),
                    expected,
                    "chunks of {chunk_bytes} bytes"
                );
            }
        }
    }
}
