//! Traverses the elements of a stream, and skips unwanted values and sequences even if they are
//! malformed.
//!
//! The encoding is detected from the data, because the name of a transfer syntax may be private,
//! retired, missing or wrong.
//!
//! # Invariants
//!
//! - The reader does not recurse. It counts nested sequences of undefined length, and skips all
//!   other sequences by their length.
//! - A length from the file never causes an unbounded allocation. A value is either skipped, or
//!   copied up to a limit that the caller sets.
//! - If the lengths of a sequence and its items contradict each other, reading resumes where an
//!   element starts. It never resumes inside an item, because the attributes of an item describe
//!   another object.

use std::io;

use super::{
    element::{ElementHeader, HEADER_BYTES_MAX, HEADER_BYTES_MIN, zero_padded},
    stream::{STREAM_BYTES_MAX, Stream, WINDOW_BYTES},
};
use crate::{encoding::Encoding, tags, vr};

/// The longest value that an implicit VR header may declare and still be considered plausible.
/// Pixel data is exempt.
const PLAUSIBLE_LENGTH_MAX: u32 = 16 << 20;

/// Reads the elements of a file from front to back, and recovers from malformed ones.
pub struct LenientReader<'a> {
    pub stream: Stream<'a>,
    /// The encoding of the elements that follow.
    pub encoding: Encoding,
    /// Whether the reader has encountered contradictory lengths or out-of-order tags. Elements read
    /// after that point may belong to a nested object.
    pub is_uncertain: bool,
}

impl<'a> LenientReader<'a> {
    pub fn new(stream: Stream<'a>) -> Self {
        Self {
            stream,
            encoding: Encoding::EXPLICIT_LITTLE,
            is_uncertain: false,
        }
    }

    /// Detects the encoding of an element that starts `ahead` bytes from the current position.
    /// Returns `None` if no plausible element starts there.
    pub fn encoding_at(&mut self, ahead: u64) -> io::Result<Option<Encoding>> {
        let Some(header_bytes) = self.peek_header_bytes(ahead)? else {
            return Ok(None);
        };
        for big_endian in [false, true] {
            let explicit = Encoding {
                explicit: true,
                big_endian,
            };
            // Every data set starts with a low group number, which reveals the byte order.
            if !(1..=0xff).contains(&explicit.u16([header_bytes[0], header_bytes[1]])) {
                continue;
            }
            if vr::is_standard([header_bytes[4], header_bytes[5]]) {
                return Ok(Some(explicit));
            }
            for encoding in [
                Encoding {
                    explicit: false,
                    big_endian,
                },
                explicit,
            ] {
                let (likeliest, alternatives) = ElementHeader::candidates(header_bytes, encoding);
                for element in [Some(likeliest)].into_iter().chain(alternatives).flatten() {
                    if self.element_starts_at(encoding, ahead + element.total_bytes(), 0)? {
                        return Ok(Some(encoding));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Returns the header of the next element without consuming it, or `None` at the end of the
    /// file. If the header is ambiguous, the first interpretation that is followed by a plausible
    /// element is used.
    pub fn peek(&mut self) -> io::Result<Option<ElementHeader>> {
        let Some(header_bytes) = self.peek_header_bytes(0)? else {
            return Ok(None);
        };
        let (likeliest, alternatives) = ElementHeader::candidates(header_bytes, self.encoding);
        if alternatives[0].is_some() {
            for element in [Some(likeliest)].into_iter().chain(alternatives).flatten() {
                if !element.has_undefined_length()
                    && self.element_starts_at(self.encoding, element.total_bytes(), element.tag)?
                {
                    return Ok(Some(element));
                }
            }
        }
        Ok(Some(likeliest))
    }

    /// Consumes the next element, and returns at most `bytes_max` bytes of its value. Returns
    /// `None` if the file ends within the value.
    pub fn read_value(
        &mut self,
        element: ElementHeader,
        bytes_max: usize,
    ) -> io::Result<Option<Vec<u8>>> {
        self.stream.skip(element.header_bytes as u64)?;
        let read_bytes = usize::try_from(element.length)
            .unwrap_or(usize::MAX)
            .min(bytes_max);
        let value = self.stream.peek(read_bytes)?.to_vec();
        Ok(self.stream.skip_value(element.length)?.then_some(value))
    }

    /// Consumes the header of a sequence or an item. Returns the offset of its end, or `None` if
    /// its length is undefined.
    pub fn enter(&mut self, element: ElementHeader) -> io::Result<Option<u64>> {
        self.stream.skip(element.header_bytes as u64)?;
        Ok((!element.has_undefined_length())
            .then(|| self.stream.position() + u64::from(element.length)))
    }

    /// Skips the next element. Returns false if the file ends within it.
    pub fn skip(&mut self, element: ElementHeader) -> io::Result<bool> {
        let outer_encoding = self.encoding;
        let result = self.skip_element(element);
        self.encoding = outer_encoding;
        result
    }

    fn skip_element(&mut self, element: ElementHeader) -> io::Result<bool> {
        if element.tag == tags::ITEM {
            // This item belongs to the preceding sequence, whose declared length was too short.
            self.is_uncertain = true;
            return self.skip_items(Some(self.stream.position()), element.tag);
        }
        if matches!(element.tag, tags::ITEM_DELIMITER | tags::SEQUENCE_DELIMITER) {
            return self.stream.skip(element.header_bytes as u64);
        }
        self.stream.skip(element.header_bytes as u64)?;
        if element.has_undefined_length() {
            self.encoding = self.encoding_inside(element)?;
            return self.skip_items(None, element.tag);
        }
        let end = self.stream.position() + u64::from(element.length);
        let is_sequence = match element.vr {
            Some(vr) => &vr == b"SQ",
            None => self.peek_header_bytes(0)?.is_some_and(|header_bytes| {
                ElementHeader::candidates(header_bytes, self.encoding).0.tag == tags::ITEM
            }),
        };
        if is_sequence && element.length > 0 {
            return self.skip_items(Some(end), element.tag);
        }
        self.stream.skip_value(element.length)
    }

    /// Skips the items of the sequence with the tag `sequence`, up to the offset `end` or, without
    /// one, up to the sequence delimiter. Returns false if the file ends first.
    ///
    /// Sequences and items alternate, so `depth` is odd between items and even inside an item. A
    /// missing item delimiter is therefore detected at the next item or at the end of the sequence.
    fn skip_items(&mut self, end: Option<u64>, sequence: u32) -> io::Result<bool> {
        let mut depth = 1_u64;
        // A value with the VR `UN` has its own encoding. While the reader is inside such a value,
        // `outer` holds the depth of the value and the encoding to restore after it.
        let mut outer: Option<(u64, Encoding)> = None;
        loop {
            let Some(element) = self.peek()? else {
                return Ok(false);
            };
            let in_item = depth.is_multiple_of(2);
            let remaining_bytes = end.map(|end| end.saturating_sub(self.stream.position()));
            match element.tag {
                tags::SEQUENCE_DELIMITER => {
                    self.stream.skip(8)?;
                    depth -= if in_item { 2 } else { 1 };
                }
                tags::ITEM_DELIMITER => {
                    self.stream.skip(8)?;
                    depth -= u64::from(in_item);
                }
                tags::ITEM => {
                    self.stream.skip(8)?;
                    depth -= u64::from(in_item);
                    let length = u64::from(element.length);
                    match remaining_bytes.map(|remaining_bytes| remaining_bytes.saturating_sub(8)) {
                        _ if element.has_undefined_length() => depth += 1,
                        Some(remaining_bytes)
                            if depth == 1 && (1..length).contains(&remaining_bytes) =>
                        {
                            return self.resolve_length_conflict(remaining_bytes, length, sequence);
                        }
                        _ if !self.stream.skip_value(length)? => return Ok(false),
                        _ => {}
                    }
                }
                _ if in_item => {
                    self.stream.skip(element.header_bytes as u64)?;
                    if element.has_undefined_length() {
                        depth += 1;
                        let inner_encoding = self.encoding_inside(element)?;
                        if inner_encoding != self.encoding {
                            outer = Some((depth, self.encoding));
                            self.encoding = inner_encoding;
                        }
                    } else if !self.stream.skip_value(element.length)? {
                        return Ok(false);
                    }
                }
                _ => match remaining_bytes {
                    Some(remaining_bytes) if depth == 1 => {
                        return self.resolve_length_conflict(0, remaining_bytes, sequence);
                    }
                    _ if !self.find_delimiter()? => return Ok(false),
                    _ => {}
                },
            }
            if let Some((nested_depth, encoding)) = outer
                && depth < nested_depth
            {
                self.encoding = encoding;
                outer = None;
            }
            if depth == 0 || end == Some(self.stream.position()) {
                return Ok(true);
            }
        }
    }

    /// Resolves a conflict between the length of a sequence and the lengths of its items, by
    /// skipping `near` or `far` bytes to the position where an element starts.
    ///
    /// The farther position is preferred, even if it is beyond the look-ahead window and cannot be
    /// checked. The nearer position may be inside an item, whose UIDs identify a different object.
    fn resolve_length_conflict(&mut self, near: u64, far: u64, sequence: u32) -> io::Result<bool> {
        self.is_uncertain = true;
        let beyond_window = WINDOW_BYTES as u64 - HEADER_BYTES_MAX as u64
            ..STREAM_BYTES_MAX.min(self.stream.remaining_bytes());
        let is_beyond_window =
            beyond_window.contains(&far) && self.stream.peek(WINDOW_BYTES)?.len() == WINDOW_BYTES;
        if is_beyond_window || self.element_starts_at(self.encoding, far, sequence)? {
            return self.stream.skip(far);
        }
        Ok(self.stream.skip(near)?
            && (self.element_starts_at(self.encoding, 0, sequence)?
                || self.stream.skip_value(far - near)?))
    }

    /// Advances to the next item or delimiter. Returns false if there is none.
    fn find_delimiter(&mut self) -> io::Result<bool> {
        self.is_uncertain = true;
        self.find(tags::is_delimiter)
    }

    /// Advances to the next pixel data tag, ignoring the structure of the bytes before it. Returns
    /// false if there is none.
    pub fn find_pixels(&mut self) -> io::Result<bool> {
        self.find(tags::is_pixel_data)
    }

    fn find(&mut self, is_wanted: impl Fn(u32) -> bool) -> io::Result<bool> {
        let encoding = self.encoding;
        loop {
            let window = self.stream.peek(WINDOW_BYTES)?;
            if window.len() < 8 {
                return Ok(false);
            }
            let found = window.windows(4).position(|bytes| match *bytes {
                [a, b, c, d] => is_wanted(encoding.tag([a, b, c, d])),
                _ => false,
            });
            let step = found.unwrap_or(window.len() - 3);
            self.stream.skip(step as u64)?;
            if found.is_some() {
                return Ok(true);
            }
        }
    }

    /// Detects the encoding inside a value of undefined length. The standard requires Implicit VR
    /// Little Endian inside a value with the VR `UN` (`SPEC: PS3.5 §6.2.2`), but not all writers
    /// comply.
    fn encoding_inside(&mut self, element: ElementHeader) -> io::Result<Encoding> {
        if element.vr.is_none_or(|vr| &vr != b"UN") {
            return Ok(self.encoding);
        }
        let item = self.peek_header_bytes(0)?.unwrap_or_default();
        let first_element = self.peek_header_bytes(8)?.unwrap_or_default();
        Ok(Encoding {
            explicit: vr::is_standard([first_element[4], first_element[5]]),
            big_endian: item[0] == 0xff,
        })
    }

    /// Returns whether an item, a delimiter or a plausible element with a tag above `previous_tag`
    /// starts `ahead` bytes from the current position.
    fn element_starts_at(
        &mut self,
        encoding: Encoding,
        ahead: u64,
        previous_tag: u32,
    ) -> io::Result<bool> {
        let Some(header_bytes) = self.peek_header_bytes(ahead)? else {
            return Ok(false);
        };
        let element = ElementHeader::candidates(header_bytes, encoding).0;
        if tags::is_delimiter(element.tag) {
            return Ok(true);
        }
        let is_plausible = match element.vr {
            Some(vr) => vr::is_standard(vr) || element.tag >> 16 == previous_tag >> 16,
            None => {
                element.length <= PLAUSIBLE_LENGTH_MAX
                    || element.has_undefined_length()
                    || element.tag >= tags::PIXEL_GROUP
            }
        };
        Ok(is_plausible && element.tag > previous_tag && element.tag >> 16 <= 0x7fe0)
    }

    /// Returns the bytes of the header that starts `ahead` bytes from the current position. Returns
    /// `None` beyond the end of the file or of the look-ahead window.
    fn peek_header_bytes(&mut self, ahead: u64) -> io::Result<Option<[u8; HEADER_BYTES_MAX]>> {
        let Some(ahead) = usize::try_from(ahead)
            .ok()
            .filter(|ahead| ahead + HEADER_BYTES_MAX <= WINDOW_BYTES)
        else {
            return Ok(None);
        };
        let bytes = self
            .stream
            .peek(ahead + HEADER_BYTES_MAX)?
            .get(ahead..)
            .unwrap_or_default();
        Ok((bytes.len() >= HEADER_BYTES_MIN).then(|| zero_padded(bytes)))
    }
}
