//! Locates the frames of encapsulated pixel data (`SPEC: PS3.5 §A.4`) while its bytes are streamed elsewhere.
//!
//! **Invariants.** The result does not depend on how the input is split into chunks. Memory is bounded: the scanner keeps
//! only the Basic Offset Table and the position of each fragment, and it stops if either exceeds its limit.

use std::collections::HashSet;

use super::element::{ElementHeader, HEADER_BYTES_MIN, Strictness};
use crate::{encoding::Encoding, tags};

/// The byte ranges of a file that contain one frame, each as an offset and a length.
pub type Frame = Vec<(u64, u64)>;

/// The maximum number of fragments, and of frames, that are tracked for one instance.
pub const ITEMS_MAX: usize = 1 << 20;
/// The maximum size of a Basic Offset Table, which is enough for [`ITEMS_MAX`] frames.
const TABLE_BYTES_MAX: u64 = 4 << 20;

/// Finds the frames of encapsulated pixel data while their bytes pass.
#[derive(Debug)]
pub struct FragmentScanner {
    /// Where the next byte stands.
    at: u64,
    /// Bytes to come of the item at hand.
    left: u64,
    header: Vec<u8>,
    /// Begin and length of each item, and its first two bytes.
    items: Vec<(u64, u64, [u8; 2])>,
    /// Content of the first item: offsets of frames.
    table: Vec<u8>,
    ended: bool,
    /// It has more pieces than are kept: nothing is known of it.
    gave_up: bool,
}

impl FragmentScanner {
    /// For a value that begins at byte `at` of the file.
    pub fn new(at: u64) -> Self {
        Self { at, left: 0, header: Vec::new(), items: Vec::new(), table: Vec::new(), ended: false, gave_up: false }
    }

    /// Returns whether the scanner has reached the end of the pixel data, or has stopped at one of its limits.
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// Returns the `count` frames, or an empty list if the fragments do not form that many. Returns `None` if the pixel
    /// data is incomplete or exceeds a limit.
    pub fn finish(self, count: usize) -> Option<Vec<Frame>> {
        (self.ended && !self.gave_up).then(|| self.found(count))
    }

    /// Scans the next bytes of the file.
    pub fn pass(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.ended {
            let taken = if self.left > 0 { self.pass_value(bytes) } else { self.pass_header(bytes) };
            bytes = &bytes[taken..];
            self.at += taken as u64;
        }
    }

    fn pass_value(&mut self, bytes: &[u8]) -> usize {
        let taken = usize::try_from(self.left).unwrap_or(usize::MAX).min(bytes.len());
        let is_table = self.items.len() == 1;
        if let Some((_, length, first)) = self.items.last_mut() {
            let passed = *length - self.left;
            for (place, byte) in first.iter_mut().skip(usize::try_from(passed).unwrap_or(2)).zip(bytes) {
                *place = *byte;
            }
        }
        if is_table && !self.gave_up {
            self.table.extend_from_slice(&bytes[..taken]);
        }
        self.left -= taken as u64;
        taken
    }

    fn pass_header(&mut self, bytes: &[u8]) -> usize {
        let taken = bytes.len().min(HEADER_BYTES_MIN - self.header.len());
        self.header.extend_from_slice(&bytes[..taken]);
        // Parsing fails only while the header is incomplete.
        if let Ok(header) = ElementHeader::parse(&self.header, Encoding::IMPLICIT_LITTLE, Strictness::Strict) {
            self.header.clear();
            self.ended = header.tag != tags::ITEM;
            self.left = u64::from(header.length);
            if !self.ended {
                self.items.push((self.at + taken as u64, self.left, [0; 2]));
                if self.items.len() > ITEMS_MAX || (self.items.len() == 1 && self.left > TABLE_BYTES_MAX) {
                    (self.gave_up, self.ended) = (true, true);
                    self.items = Vec::new();
                }
            }
        }
        taken
    }

    /// The frames, if there are `count` of them.
    fn found(self, count: usize) -> Vec<Frame> {
        let Some(((table_at, table_length, _), items)) = self.items.split_first() else { return Vec::new() };
        let piece = |(at, length, _): &(u64, u64, [u8; 2])| (*at, *length);
        if items.len() == count {
            return items.iter().map(|item| vec![piece(item)]).collect();
        }
        if count == 1 {
            return vec![items.iter().map(piece).collect()];
        }
        let first = table_at + table_length + 8;
        let offset = |bytes: &[u8]| u64::from(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]));
        let starts: HashSet<u64> = self.table.chunks_exact(4).map(|bytes| first + offset(bytes)).collect();
        let mut frames: Vec<Frame> = Vec::new();
        for item in items {
            // Without a table a frame begins where a picture does (JPEG and JPEG 2000 begin so).
            let begins =
                if starts.len() == count { starts.contains(&item.0) } else { matches!(item.2, [0xff, 0xd8 | 0x4f]) };
            if frames.is_empty() || begins {
                frames.push(Vec::new());
            }
            frames.last_mut().into_iter().for_each(|frame| frame.push(piece(item)));
        }
        if frames.len() == count { frames } else { Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(bytes: &[u8]) -> Vec<u8> {
        [&[0xfe, 0xff, 0, 0xe0], &u32::try_from(bytes.len()).expect("short").to_le_bytes()[..], bytes].concat()
    }

    #[test]
    fn frames_are_found_however_their_bytes_come() {
        let end = [0xfe, 0xff, 0xdd, 0xe0, 0, 0, 0, 0];
        let table: Vec<u8> = [0_u32, 8 + 4 + 8 + 6].iter().flat_map(|offset| offset.to_le_bytes()).collect();
        let pictures = [item(&[0xff, 0xd8, 1, 2]), item(&[3; 6]), item(&[0xff, 0xd8])].concat();
        for first in [item(&table), item(&[])] {
            let bytes = [&first[..], &pictures, &end, b"rest"].concat();
            let base = 1_000 + first.len() as u64;
            for step in 1..bytes.len() {
                let mut frames = FragmentScanner::new(1_000);
                bytes.chunks(step).for_each(|chunk| frames.pass(chunk));
                let expected = vec![vec![(base + 8, 4), (base + 20, 6)], vec![(base + 34, 2)]];
                assert_eq!(frames.found(2), expected, "in steps of {step}");
            }
        }
    }
}
