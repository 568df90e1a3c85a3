//! Selects the excerpts of a DICOM file: the bytes from which its metadata and the positions of its
//! frames can be computed. A pack stores the excerpts of its members together, so a gateway can
//! describe a series without reading its pixel data.
//!
//! | Part of the file | Selected bytes |
//! |---|---|
//! | Up to the value of the pixel data | All, but only the last byte of a value that is bulk data in DICOM JSON |
//! | Encapsulated pixel data | The Basic Offset Table, each item header, and the first two bytes of each fragment |
//! | Native pixel data, and the elements after the pixel data | None |
//!
//! A file has no excerpts if it lacks File Meta Information or if its data set is deflated.
//!
//! # Invariants
//!
//! - Excerpts are verbatim copies. They are not empty, are ordered by offset, and neither overlap
//!   nor touch.
//! - The result does not depend on how the input is split into chunks.
//! - A file has at most [`EXCERPTS_MAX`] excerpts with at most [`EXCERPT_BYTES_MAX`] bytes in total.
//!   Excerpts can therefore be incomplete, and a reader must take missing bytes from the file.

use std::{cell::Cell, ops::Range};

use crate::{
    json::stream::is_inline,
    parser::{
        events::{ElementLocation, Event, EventParser},
        fragments::FragmentScanner,
    },
    part10::locate_data_set,
    transfer_syntax,
};

/// The maximum number of excerpts of one file. A whole-slide image needs one for each tile.
pub const EXCERPTS_MAX: usize = 1 << 18;
/// The maximum total size of the excerpts of one file.
pub const EXCERPT_BYTES_MAX: usize = 4 << 20;
/// The most bytes that are selected before the pixel data. Without this limit, an instance that
/// consists of attributes, such as a structure set, would be stored twice.
const HEADER_BYTES_MAX: usize = 1 << 20;
/// The length of the start of a file in which the File Meta Information must end.
const START_BYTES: usize = 8 << 10;

/// A copy of a range of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Excerpt {
    /// The offset of the first byte in the file.
    pub offset: u64,
    pub bytes: Vec<u8>,
}

/// Selects the excerpts of one file while its bytes are streamed. Any input is accepted.
pub struct ExcerptSelector {
    stage: Stage,
    selection: Selection,
}

enum Stage {
    /// The first [`START_BYTES`] are being collected.
    Start(Vec<u8>),
    Header(Box<HeaderStage>),
    Fragments(FragmentScanner),
    Ended,
}

struct HeaderStage {
    parser: EventParser,
    has_native_pixel_data: bool,
    /// The omitted part of the most recent bulk data value.
    omitted: Range<u64>,
}

#[derive(Default)]
struct Selection {
    excerpts: Vec<Excerpt>,
    total_bytes: usize,
}

impl Default for ExcerptSelector {
    fn default() -> Self {
        Self::new()
    }
}

impl ExcerptSelector {
    pub fn new() -> Self {
        Self {
            stage: Stage::Start(Vec::new()),
            selection: Selection::default(),
        }
    }

    /// Consumes the next bytes of the file.
    pub fn push(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            match &mut self.stage {
                Stage::Start(start) => {
                    let (head, rest) = bytes.split_at(bytes.len().min(START_BYTES - start.len()));
                    start.extend_from_slice(head);
                    bytes = rest;
                    if start.len() == START_BYTES {
                        self.parse_start();
                    }
                }
                Stage::Header(header) => {
                    if let Some(next_stage) = header.step(&mut bytes, &mut self.selection) {
                        self.stage = next_stage;
                    }
                }
                Stage::Fragments(scanner) if !scanner.has_ended() => {
                    let needed_bytes = scanner.needed_bytes();
                    let step_bytes = needed_bytes.max(scanner.skippable_bytes());
                    let (step, rest) = split_at_most(bytes, step_bytes);
                    if needed_bytes > 0 {
                        self.selection
                            .add(scanner.offset(), step, EXCERPT_BYTES_MAX);
                    }
                    scanner.feed(step);
                    bytes = rest;
                }
                Stage::Fragments(_) | Stage::Ended => return,
            }
        }
    }

    /// Returns the memory that the selected excerpts occupy.
    pub fn memory_bytes(&self) -> usize {
        self.selection.total_bytes + size_of_val(&self.selection.excerpts[..])
    }

    /// Returns the excerpts of the bytes that have been pushed.
    pub fn finish(mut self) -> Vec<Excerpt> {
        self.parse_start();
        self.selection.excerpts
    }

    /// Locates the data set in the collected start of the file, unless that has been done.
    fn parse_start(&mut self) {
        let Stage::Start(start) = &mut self.stage else {
            return;
        };
        let start = std::mem::take(start);
        self.stage = Stage::Ended;
        if let Some((syntax, data_offset)) = locate_data_set(&start)
            && syntax != transfer_syntax::DEFLATED
            && let Some((prefix, data_set)) = start.split_at_checked(data_offset)
        {
            self.selection.add(0, prefix, HEADER_BYTES_MAX);
            self.stage = Stage::Header(Box::new(HeaderStage {
                parser: EventParser::new(transfer_syntax::encoding(&syntax), data_offset as u64),
                has_native_pixel_data: transfer_syntax::has_native_pixel_data(&syntax),
                omitted: 0..0,
            }));
            self.push(data_set);
        }
    }
}

impl HeaderStage {
    /// Consumes `input` up to the end of the next element. Returns the next stage if the header has
    /// ended.
    fn step(&mut self, input: &mut &[u8], selection: &mut Selection) -> Option<Stage> {
        let offset = self.parser.offset();
        let available = *input;
        let started_element = Cell::new(None);
        let event = self.parser.next(input, |element: &ElementLocation| {
            started_element.set(Some(*element));
            false
        });
        if let Some(element) = started_element.get()
            && !is_inline(&element)
        {
            // A parser that skips a value continues at its last byte.
            let omitted_bytes = element.length.unwrap_or(0).saturating_sub(1);
            self.omitted = element.value_offset..element.value_offset + u64::from(omitted_bytes);
        }
        let consumed = &available[..available.len() - input.len()];
        let (before, _) = split_at_most(consumed, self.omitted.start.saturating_sub(offset));
        let (_, after) = split_at_most(consumed, self.omitted.end.saturating_sub(offset));
        selection.add(offset, before, HEADER_BYTES_MAX);
        selection.add(offset.max(self.omitted.end), after, HEADER_BYTES_MAX);
        match event {
            Ok(Some(Event::PixelData(pixels)))
                if pixels.length.is_none() && !self.has_native_pixel_data =>
            {
                Some(Stage::Fragments(FragmentScanner::new(pixels.value_offset)))
            }
            Ok(Some(Event::PixelData(_) | Event::Padding)) | Err(_) => Some(Stage::Ended),
            Ok(_) => None,
        }
    }
}

impl Selection {
    /// Adds as much of `bytes` as fits into a total of `total_bytes_max`.
    fn add(&mut self, offset: u64, bytes: &[u8], total_bytes_max: usize) {
        let free_bytes = total_bytes_max.saturating_sub(self.total_bytes);
        let bytes = &bytes[..bytes.len().min(free_bytes)];
        if bytes.is_empty() {
            return;
        }
        if let Some(last) = self.excerpts.last_mut()
            && last.offset + last.bytes.len() as u64 == offset
        {
            last.bytes.extend_from_slice(bytes);
        } else if self.excerpts.len() < EXCERPTS_MAX {
            self.excerpts.push(Excerpt {
                offset,
                bytes: bytes.to_vec(),
            });
        } else {
            return;
        }
        self.total_bytes += bytes.len();
    }
}

fn split_at_most(bytes: &[u8], count: u64) -> (&[u8], &[u8]) {
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    bytes.split_at(count.min(bytes.len()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{dataset::DataSet, encoding::Encoding, part10::FileMeta, tags};

    const JPEG_BASELINE: &str = "1.2.840.10008.1.2.4.50";

    /// Returns a file with a bulk data value and `count` fragments of `fragment_bytes`.
    fn encapsulated_file(count: usize, fragment_bytes: u8) -> Vec<u8> {
        let mut data_set = DataSet::default();
        data_set.push_u16(tags::ROWS, 512);
        data_set.push_bytes(tags::ENCAPSULATED_DOCUMENT, vec![1; 8_000]);
        let mut file = FileMeta::new("1.2", "1.3", JPEG_BASELINE).encode();
        file.extend(data_set.write(Encoding::EXPLICIT_LITTLE));
        file.extend(b"\xe0\x7f\x10\0OB\0\0\xff\xff\xff\xff\xfe\xff\0\xe0\0\0\0\0");
        for _ in 0..count {
            file.extend([0xfe, 0xff, 0, 0xe0, fragment_bytes, 0, 0, 0]);
            file.extend(0..fragment_bytes);
        }
        file.extend(b"\xfe\xff\xdd\xe0\0\0\0\0");
        file
    }

    fn select(file: &[u8], chunk_bytes: usize) -> Vec<Excerpt> {
        let mut selector = ExcerptSelector::new();
        for chunk in file.chunks(chunk_bytes) {
            selector.push(chunk);
        }
        selector.finish()
    }

    #[test]
    fn bulk_data_is_omitted() {
        let file = encapsulated_file(3, 200);
        let excerpts = select(&file, 100);
        let selected_bytes: usize = excerpts.iter().map(|excerpt| excerpt.bytes.len()).sum();
        assert_eq!(file.len() - selected_bytes, 7_999 + 3 * 198);
    }

    #[test]
    fn file_that_is_not_dicom_has_no_excerpts() {
        assert!(select(&[], 1).is_empty());
        assert!(select(&[7; 10_000], 999).is_empty());
    }

    #[test]
    fn excerpts_are_bounded() {
        let separate = select(&encapsulated_file(EXCERPTS_MAX + 9, 4), 1 << 20);
        assert_eq!(separate.len(), EXCERPTS_MAX);
        let adjacent = select(&encapsulated_file(EXCERPT_BYTES_MAX / 9, 2), 1 << 20);
        let total_bytes: usize = adjacent.iter().map(|excerpt| excerpt.bytes.len()).sum();
        assert_eq!(total_bytes, EXCERPT_BYTES_MAX);
    }

    proptest! {
        #[test]
        fn excerpts_of_a_corrupt_file_are_ordered_copies(
            changes in prop::collection::vec((128..340_usize, any::<bool>(), any::<u8>()), 0..3),
            fragment_bytes in 0..9_u8,
            chunk_bytes in 1..40_usize,
        ) {
            let mut file = encapsulated_file(30, fragment_bytes);
            for (distance, is_from_end, byte) in changes {
                let index = if is_from_end { file.len() - distance } else { distance };
                file[index] = byte;
            }
            let excerpts = select(&file, chunk_bytes);
            prop_assert_eq!(&excerpts, &select(&file, file.len()));
            let mut offset_min = 0;
            for excerpt in excerpts {
                let offset = usize::try_from(excerpt.offset).expect("a small offset");
                prop_assert!(offset >= offset_min && !excerpt.bytes.is_empty());
                prop_assert!(file[offset..].starts_with(&excerpt.bytes));
                offset_min = offset + excerpt.bytes.len() + 1;
            }
        }
    }
}
