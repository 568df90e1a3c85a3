//! Reports the elements of a data set as events, while its bytes are streamed.
//!
//! # Invariants
//!
//! - The events do not depend on how the input is split into chunks.
//! - Only the values that the caller selects are buffered, one at a time.
//! - Sequences are nested at most [`DEPTH_MAX`] deep.

use super::{
    element::{ElementHeader, HEADER_BYTES_MAX, HEADER_BYTES_MIN, Strictness},
    strict::{DEPTH_MAX, MalformedDataSet},
};
use crate::{encoding::Encoding, tags, vr::VrCode};

/// The header of an element, and its position in the data set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElementLocation {
    pub tag: u32,
    /// The VR from the header, or from the dictionary if the encoding is implicit.
    pub vr: VrCode,
    pub encoding: Encoding,
    pub header_offset: u64,
    pub value_offset: u64,
    /// The length of the value, or `None` if it ends with a delimiter.
    pub length: Option<u32>,
}

pub(crate) enum Event {
    /// An element that is not a sequence, with its value if the caller selected it.
    Element(ElementLocation, Option<Vec<u8>>),
    SequenceStart(ElementLocation),
    ItemStart,
    ItemEnd,
    SequenceEnd,
    /// The header of the top-level pixel data. No events follow.
    PixelData(ElementLocation),
    /// The remaining bytes are padding. No events follow.
    Padding,
}

pub(crate) struct EventParser {
    /// The offset of the next byte in the data set.
    offset: u64,
    top_level_encoding: Encoding,
    /// The bytes of the header that is being received.
    header: Vec<u8>,
    value: Option<PartialValue>,
    /// The containers that enclose `offset`, outermost first.
    containers: Vec<Container>,
}

/// A value that is being received.
struct PartialValue {
    /// `None` for a fragment of nested pixel data.
    element: Option<ElementLocation>,
    missing_bytes: u64,
    /// `None` if the value is skipped.
    bytes: Option<Vec<u8>>,
}

#[derive(Clone, Copy)]
struct Container {
    kind: ContainerKind,
    encoding: Encoding,
    /// `None` if the container ends with a delimiter.
    end_offset: Option<u64>,
}

#[derive(Clone, Copy)]
enum ContainerKind {
    Sequence,
    Item,
    /// Encapsulated pixel data in an item, such as an icon.
    Fragments(ElementLocation),
}

impl EventParser {
    /// Creates a parser whose input starts with the top-level element at `offset`.
    pub fn new(encoding: Encoding, offset: u64) -> Self {
        Self {
            offset,
            top_level_encoding: encoding,
            header: Vec::with_capacity(HEADER_BYTES_MAX),
            value: None,
            containers: Vec::new(),
        }
    }

    pub fn offset(&self) -> u64 {
        self.offset
    }

    pub fn is_at_top_level(&self) -> bool {
        self.containers.is_empty()
    }

    /// Returns whether the data set can end at the current offset.
    pub fn is_between_elements(&self) -> bool {
        self.is_at_top_level() && self.value.is_none() && self.header.iter().all(|byte| *byte == 0)
    }

    /// Returns the received length of the selected value that is incomplete.
    pub fn buffered_bytes(&self) -> usize {
        let bytes = self.value.as_ref().and_then(|value| value.bytes.as_ref());
        bytes.map_or(0, Vec::len)
    }

    /// Advances to the last byte of a value that is being skipped. Returns the number of bytes that
    /// the caller must leave out of the input.
    pub fn skip_ahead(&mut self) -> u64 {
        let Some(value) = self.value.as_mut().filter(|value| value.bytes.is_none()) else {
            return 0;
        };
        let skipped_bytes = value.missing_bytes.saturating_sub(1);
        value.missing_bytes -= skipped_bytes;
        self.offset += skipped_bytes;
        skipped_bytes
    }

    /// Consumes `input` up to the next event. Returns `None` if more input is needed.
    pub fn next(
        &mut self,
        input: &mut &[u8],
        is_selected: impl Fn(&ElementLocation) -> bool,
    ) -> Result<Option<Event>, MalformedDataSet> {
        loop {
            if let Some(mut value) = self.value.take() {
                let received = self.consume(input, value.missing_bytes);
                value.missing_bytes -= received.len() as u64;
                if let Some(bytes) = &mut value.bytes {
                    bytes.extend_from_slice(received);
                }
                if value.missing_bytes > 0 {
                    self.value = Some(value);
                    return Ok(None);
                }
                if let Some(element) = value.element {
                    return Ok(Some(Event::Element(element, value.bytes)));
                }
            }
            let container = self.containers.last();
            let end_offset = container.and_then(|container| container.end_offset);
            if end_offset.is_some_and(|end_offset| self.offset >= end_offset) {
                return Ok(self.close());
            }
            let Some(header) = self.read_header(input)? else {
                return Ok(None);
            };
            if let Some(event) = self.begin(header, &is_selected)? {
                return Ok(Some(event));
            }
        }
    }

    fn consume<'a>(&mut self, input: &mut &'a [u8], bytes_max: u64) -> &'a [u8] {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let (consumed, rest) = input.split_at(bytes_max.min(input.len()));
        *input = rest;
        self.offset += consumed.len() as u64;
        consumed
    }

    fn encoding(&self) -> Encoding {
        let container = self.containers.last();
        container.map_or(self.top_level_encoding, |container| container.encoding)
    }

    fn error(&self, reason: &'static str) -> MalformedDataSet {
        MalformedDataSet {
            offset: self.offset,
            reason,
        }
    }

    fn read_header(
        &mut self,
        input: &mut &[u8],
    ) -> Result<Option<ElementHeader>, MalformedDataSet> {
        let mut header_bytes = HEADER_BYTES_MIN;
        loop {
            let missing_bytes = header_bytes.saturating_sub(self.header.len());
            let received = self.consume(input, missing_bytes as u64);
            self.header.extend_from_slice(received);
            if self.header.len() < header_bytes {
                return Ok(None);
            }
            // Zeros have no valid VR, but are accepted as padding.
            let encoding = if self.header.iter().all(|byte| *byte == 0) {
                Encoding::IMPLICIT_LITTLE
            } else {
                self.encoding()
            };
            match ElementHeader::parse(&self.header, encoding, Strictness::Strict) {
                Ok(header) => {
                    self.header.clear();
                    return Ok(Some(header));
                }
                Err(error) if header_bytes == HEADER_BYTES_MAX => {
                    return Err(self.error(error.reason));
                }
                Err(_) => header_bytes = HEADER_BYTES_MAX,
            }
        }
    }

    fn close(&mut self) -> Option<Event> {
        Some(match self.containers.pop()?.kind {
            ContainerKind::Sequence => Event::SequenceEnd,
            ContainerKind::Item => Event::ItemEnd,
            ContainerKind::Fragments(element) => Event::Element(element, None),
        })
    }

    fn open(&mut self, kind: ContainerKind, encoding: Encoding, header: ElementHeader) {
        let end_offset = self.offset + u64::from(header.length);
        self.containers.push(Container {
            kind,
            encoding,
            end_offset: (!header.has_undefined_length()).then_some(end_offset),
        });
    }

    fn begin(
        &mut self,
        header: ElementHeader,
        is_selected: impl Fn(&ElementLocation) -> bool,
    ) -> Result<Option<Event>, MalformedDataSet> {
        let Some(container) = self.containers.last().copied() else {
            if header.tag == 0 && header.length == 0 {
                return Ok(Some(Event::Padding));
            }
            return self.begin_element(header, is_selected);
        };
        let is_delimited = container.end_offset.is_none();
        match (container.kind, header.tag) {
            (ContainerKind::Item, tags::ITEM_DELIMITER) if is_delimited => Ok(self.close()),
            (ContainerKind::Item, _) => self.begin_element(header, is_selected),
            (ContainerKind::Sequence, tags::ITEM) => {
                self.open(ContainerKind::Item, container.encoding, header);
                Ok(Some(Event::ItemStart))
            }
            (ContainerKind::Fragments(_), tags::ITEM) => {
                self.value = Some(PartialValue {
                    element: None,
                    missing_bytes: header.length.into(),
                    bytes: None,
                });
                Ok(None)
            }
            (_, tags::SEQUENCE_DELIMITER) if is_delimited => Ok(self.close()),
            _ => Err(self.error("expected an item")),
        }
    }

    fn begin_element(
        &mut self,
        header: ElementHeader,
        is_selected: impl Fn(&ElementLocation) -> bool,
    ) -> Result<Option<Event>, MalformedDataSet> {
        // Some writers add a delimiter to a sequence or an item that has a length.
        if tags::is_delimiter(header.tag) && header.length == 0 {
            return Ok(None);
        }
        let element = ElementLocation {
            tag: header.tag,
            vr: header.vr.unwrap_or_else(|| tags::vr_of(header.tag)),
            encoding: self.encoding(),
            header_offset: self.offset - header.header_bytes as u64,
            value_offset: self.offset,
            length: (!header.has_undefined_length()).then_some(header.length),
        };
        let is_pixel_data = tags::is_pixel_data(element.tag);
        if is_pixel_data && self.is_at_top_level() {
            return Ok(Some(Event::PixelData(element)));
        }
        if &element.vr != b"SQ" && element.length.is_some() {
            self.value = Some(PartialValue {
                element: Some(element),
                missing_bytes: header.length.into(),
                bytes: is_selected(&element).then(Vec::new),
            });
            return Ok(None);
        }
        if is_pixel_data && &element.vr != b"SQ" {
            self.open(ContainerKind::Fragments(element), element.encoding, header);
            return Ok(None);
        }
        if self.containers.len() >= 2 * DEPTH_MAX {
            return Err(self.error("sequence nesting too deep"));
        }
        // A value with the VR `UN` is encoded in Implicit VR Little Endian (`SPEC: PS3.5 §6.2.2`).
        let encoding = if &element.vr == b"UN" {
            Encoding::IMPLICIT_LITTLE
        } else {
            element.encoding
        };
        self.open(ContainerKind::Sequence, encoding, header);
        Ok(Some(Event::SequenceStart(element)))
    }
}
