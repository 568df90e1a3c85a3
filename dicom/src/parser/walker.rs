//! Follows the structure of a data set: where each element, item and sequence starts and ends.
//!
//! Validation, editing, metadata, transcoding and de-identification all use this walker, so they
//! agree on the elements of a file. It performs no I/O. [`Walker`] serves callers that read the
//! values themselves, and [`ChunkWalker`] those that receive a stream of chunks.
//!
//! It tolerates the defects of real devices that leave no doubt about the structure: an element in
//! implicit VR within an explicit data set, an unknown VR, a redundant delimiter, zeros between
//! top-level elements, and arbitrary bytes after the pixel data.
//!
//! # Invariants
//!
//! - A value that has a length is opaque unless the caller [enters](Walker::enter) it. A defect
//!   inside it therefore cannot prevent an instance from being stored or edited.
//! - The tokens do not depend on how the input is divided.

use super::element::{ElementHeader, HEADER_BYTES_MAX, HEADER_BYTES_MIN, Strictness};
use crate::{
    encoding::Encoding,
    tags,
    vr::{self, VrCode},
};

/// The deepest accepted nesting of sequences. Structured reports have about ten levels.
pub const DEPTH_MAX: usize = 64;

/// The reason why a data set could not be parsed to its end.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed data set at offset {offset}: {reason}")]
pub struct MalformedDataSet {
    /// The number of bytes that were consumed.
    pub offset: u64,
    /// A description of the defect.
    pub reason: &'static str,
}

/// The header of an element or an item, and its position in the data set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElementLocation {
    pub tag: u32,
    /// The VR from the header, or from the dictionary if the header has none. An unknown VR is `UN`.
    pub vr: VrCode,
    /// The encoding of the enclosing data set.
    pub encoding: Encoding,
    pub header_offset: u64,
    pub value_offset: u64,
    /// The length of the value, or `None` if it ends with a delimiter.
    pub length: Option<u32>,
}

impl ElementLocation {
    /// Returns whether the value consists of fragments of pixel data.
    pub fn is_encapsulated(&self) -> bool {
        tags::is_pixel_data(self.tag) && self.length.is_none() && &self.vr != b"SQ"
    }

    fn end_offset(&self) -> Option<u64> {
        Some(self.value_offset + u64::from(self.length?))
    }
}

/// One step through a data set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Token {
    /// If the element has a length, the caller must consume or enter its value. Otherwise, the next
    /// tokens are its items or fragments, followed by [`Token::End`].
    Element(ElementLocation),
    /// An item of a sequence, whose value is treated like that of an element.
    Item(ElementLocation),
    /// An item of encapsulated pixel data with this length, whose value the caller must consume.
    Fragment(u32),
    /// The end of this element or item.
    End(ElementLocation),
    /// A delimiter that closes nothing.
    RedundantDelimiter,
    /// Eight zeros at the top level.
    Padding,
    /// The start of bytes after the pixel data that are not elements. No tokens follow.
    Trailer,
}

/// Decodes the headers of one data set.
pub struct Walker {
    /// The offset of the next header.
    offset: u64,
    top_level_encoding: Encoding,
    top_level_tag: u32,
    /// The open sequences and items, outermost first, each with the encoding of its content.
    containers: Vec<(ElementLocation, Encoding)>,
    /// The VR in the latest header.
    declared_vr: Option<VrCode>,
}

impl Walker {
    /// Creates a walker whose input starts with the top-level element at `offset`.
    pub fn new(encoding: Encoding, offset: u64) -> Self {
        Self {
            offset,
            top_level_encoding: encoding,
            top_level_tag: 0,
            containers: Vec::new(),
            declared_vr: None,
        }
    }

    /// Returns the offset of the next header.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    pub fn is_at_top_level(&self) -> bool {
        self.containers.is_empty()
    }

    /// Returns the tag of the latest top-level element, or 0 before the first.
    pub fn top_level_tag(&self) -> u32 {
        self.top_level_tag
    }

    /// Returns the VR as the latest header states it.
    pub fn declared_vr(&self) -> Option<VrCode> {
        self.declared_vr
    }

    /// Returns whether the latest token extends beyond a sequence or an item that was entered.
    pub fn has_overrun(&self) -> bool {
        let mut containers = self.containers.iter().rev();
        containers
            .find_map(|(container, _)| container.end_offset())
            .is_some_and(|end| self.offset > end)
    }

    /// Returns whether the data set can end with `rest`, which is too short for a header.
    pub fn can_end_with(&self, rest: &[u8]) -> bool {
        self.is_at_top_level() && (self.follows_pixel_data() || rest.iter().all(|byte| *byte == 0))
    }

    /// Returns the token at the start of `bytes` and the size of its header, which is 0, 8 or 12.
    /// Returns `None` if that takes more bytes.
    ///
    /// # Errors
    /// Fails if the header cannot occur at this position.
    pub fn next(&mut self, bytes: &[u8]) -> Result<Option<(Token, usize)>, MalformedDataSet> {
        let innermost = self.containers.last().copied();
        if let Some((container, _)) = innermost
            && container.end_offset().is_some_and(|end| self.offset >= end)
        {
            self.containers.pop();
            return Ok(Some((Token::End(container), 0)));
        }
        let encoding = innermost.map_or(self.top_level_encoding, |(_, encoding)| encoding);
        let Some(header) = decode(bytes, encoding) else {
            return Ok(None);
        };
        let location = ElementLocation {
            tag: header.tag,
            vr: match header.vr {
                Some(vr) if vr::is_standard(vr) => vr,
                None if !tags::is_delimiter(header.tag) => tags::vr_of(header.tag),
                Some(_) | None => *b"UN",
            },
            encoding,
            header_offset: self.offset,
            value_offset: self.offset + header.header_bytes as u64,
            length: (!header.has_undefined_length()).then_some(header.length),
        };
        self.offset = location.value_offset;
        self.declared_vr = header.vr;
        let token = match innermost {
            None => self.classify_top_level(location)?,
            Some((container, _)) => self.classify_nested(location, container)?,
        };
        match (token, location.end_offset()) {
            (Token::Element(_) | Token::Item(_) | Token::Fragment(_), Some(end)) => {
                self.offset = end
            }
            (Token::Element(_) | Token::Item(_) | Token::Fragment(_), None) => {
                self.open(location)?
            }
            (Token::End(_), _) => drop(self.containers.pop()),
            (Token::RedundantDelimiter | Token::Padding | Token::Trailer, _) => {}
        }
        Ok(Some((token, header.header_bytes)))
    }

    /// Continues inside the sequence or the item of the latest token.
    ///
    /// # Errors
    /// Fails if that exceeds [`DEPTH_MAX`].
    pub fn enter(&mut self, container: ElementLocation) -> Result<(), MalformedDataSet> {
        if container.length.is_none() {
            return Ok(());
        }
        self.offset = container.value_offset;
        self.open(container)
    }

    fn open(&mut self, container: ElementLocation) -> Result<(), MalformedDataSet> {
        if self.containers.len() >= 2 * DEPTH_MAX {
            return Err(self.error("sequence nesting too deep"));
        }
        // A value with the VR `UN` is encoded in Implicit VR Little Endian (`SPEC: PS3.5 §6.2.2`).
        let encoding = if self.declared_vr == Some(*b"UN") {
            Encoding::IMPLICIT_LITTLE
        } else {
            container.encoding
        };
        self.containers.push((container, encoding));
        Ok(())
    }

    fn classify_top_level(&mut self, element: ElementLocation) -> Result<Token, MalformedDataSet> {
        let is_plausible = element.tag > self.top_level_tag
            && !tags::is_delimiter(element.tag)
            && (!element.encoding.explicit || self.declared_vr.is_some_and(vr::is_standard));
        match element.tag {
            _ if self.follows_pixel_data() && !is_plausible => Ok(Token::Trailer),
            0 if element.length == Some(0) => Ok(Token::Padding),
            tags::ITEM => Err(self.error("unexpected item")),
            tags::ITEM_DELIMITER | tags::SEQUENCE_DELIMITER => Ok(Token::RedundantDelimiter),
            tag => {
                self.top_level_tag = tag;
                Ok(Token::Element(element))
            }
        }
    }

    fn classify_nested(
        &self,
        element: ElementLocation,
        container: ElementLocation,
    ) -> Result<Token, MalformedDataSet> {
        let is_in_item = container.tag == tags::ITEM;
        let delimiter = if is_in_item {
            tags::ITEM_DELIMITER
        } else {
            tags::SEQUENCE_DELIMITER
        };
        match (element.tag, element.length) {
            (tag, _) if tag == delimiter && container.length.is_none() => Ok(Token::End(container)),
            (tags::ITEM, Some(length)) if container.is_encapsulated() => {
                Ok(Token::Fragment(length))
            }
            _ if container.is_encapsulated() => Err(self.error("expected a fragment item")),
            (tags::ITEM_DELIMITER | tags::SEQUENCE_DELIMITER, _) => Ok(Token::RedundantDelimiter),
            (tags::ITEM, _) if is_in_item => Err(self.error("unexpected item")),
            (tags::ITEM, _) => Ok(Token::Item(element)),
            _ if is_in_item => Ok(Token::Element(element)),
            _ => Err(self.error("expected a sequence item")),
        }
    }

    fn follows_pixel_data(&self) -> bool {
        self.top_level_tag >= tags::FLOAT_PIXEL_DATA
    }

    fn error(&self, reason: &'static str) -> MalformedDataSet {
        MalformedDataSet {
            offset: self.offset,
            reason,
        }
    }
}

/// A part of the input of a [`ChunkWalker`]. The bytes of all pieces add up to the input.
pub enum Piece<'a> {
    /// A token, whose bytes are in [`ChunkWalker::header`].
    Token(Token),
    /// A part of the latest value, or of the trailer.
    Data(&'a [u8]),
}

/// Walks a data set whose bytes arrive in chunks.
pub struct ChunkWalker {
    pub walker: Walker,
    /// The offset of the next byte.
    offset: u64,
    header: Vec<u8>,
    is_header_complete: bool,
    is_in_trailer: bool,
}

impl ChunkWalker {
    /// See [`Walker::new`].
    pub fn new(encoding: Encoding, offset: u64) -> Self {
        Self {
            walker: Walker::new(encoding, offset),
            offset,
            header: Vec::with_capacity(HEADER_BYTES_MAX),
            is_header_complete: false,
            is_in_trailer: false,
        }
    }

    /// Returns the offset of the next byte.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the bytes of the latest token.
    pub fn header(&self) -> &[u8] {
        &self.header
    }

    /// Returns the number of bytes of the latest value that have not arrived.
    pub fn missing_bytes(&self) -> u64 {
        self.walker.offset().saturating_sub(self.offset)
    }

    /// Passes over at most `bytes_max` of those bytes. Returns the number that the caller must leave
    /// out of the input.
    pub fn skip(&mut self, bytes_max: u64) -> u64 {
        let skipped_bytes = self.missing_bytes().min(bytes_max);
        self.offset += skipped_bytes;
        skipped_bytes
    }

    /// Returns whether the data set can end at the current offset.
    pub fn can_end(&self) -> bool {
        let rest = if self.is_header_complete {
            &[][..]
        } else {
            &self.header
        };
        self.missing_bytes() == 0 && self.walker.can_end_with(rest)
    }

    /// Consumes the next piece of `input`. Returns `None` if more input is needed.
    ///
    /// # Errors
    /// See [`Walker::next`].
    pub fn next<'a>(
        &mut self,
        input: &mut &'a [u8],
    ) -> Result<Option<Piece<'a>>, MalformedDataSet> {
        let data_bytes = if self.is_in_trailer {
            u64::MAX
        } else {
            self.missing_bytes()
        };
        if data_bytes > 0 {
            let data = self.consume(input, usize::try_from(data_bytes).unwrap_or(usize::MAX));
            return Ok((!data.is_empty()).then_some(Piece::Data(data)));
        }
        if std::mem::take(&mut self.is_header_complete) {
            self.header.clear();
        }
        for size_bytes in [0, HEADER_BYTES_MIN, HEADER_BYTES_MAX] {
            let received = self.consume(input, size_bytes.saturating_sub(self.header.len()));
            self.header.extend_from_slice(received);
            if let Some((token, _)) = self.walker.next(&self.header)? {
                self.is_header_complete = true;
                self.is_in_trailer = token == Token::Trailer;
                return Ok(Some(Piece::Token(token)));
            }
        }
        Ok(None)
    }

    fn consume<'a>(&mut self, input: &mut &'a [u8], bytes_max: usize) -> &'a [u8] {
        let (consumed, rest) = input.split_at(bytes_max.min(input.len()));
        *input = rest;
        self.offset += consumed.len() as u64;
        consumed
    }
}

fn decode(bytes: &[u8], encoding: Encoding) -> Option<ElementHeader> {
    // Two printable characters are far more likely to be a VR, such as `??`, than part of a length.
    let has_vr = bytes
        .get(4..6)?
        .iter()
        .all(|byte| (b' '..=b'~').contains(byte));
    let encoding = Encoding {
        explicit: encoding.explicit && has_vr,
        ..encoding
    };
    ElementHeader::parse(bytes, encoding, Strictness::Lenient)
}
