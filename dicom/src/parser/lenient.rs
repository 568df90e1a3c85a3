//! Traverses the elements of a stream, and skips unwanted values and sequences even if they are malformed.
//!
//! The encoding is detected from the data, because the name of a transfer syntax may be private, retired, missing or
//! wrong.
//!
//! **Invariants.** The reader does not recurse: it counts nested sequences of undefined length, and skips all other
//! sequences by their length. A length from the file moves the reader and never sizes an allocation. If the lengths of
//! a sequence and its items contradict each other, reading resumes where an element starts. It never resumes inside an
//! item, because the attributes of an item describe another object.

use std::io;

use super::{
    element::{ElementHeader, HEADER_BYTES_MAX, HEADER_BYTES_MIN, zero_padded},
    stream::{STREAM_BYTES_MAX, Stream, WINDOW_BYTES},
};
use crate::{encoding::Encoding, tags, vr};

/// The longest value that an implicit VR header may declare and still be considered plausible. Pixel data is exempt.
const BELIEVABLE_BYTES: u32 = 16 << 20;

/// Reads the elements of a file from front to back, and recovers from malformed ones.
pub struct LenientReader<'a> {
    pub stream: Stream<'a>,
    /// How those to come are written.
    pub encoding: Encoding,
    /// Lengths contradicted each other. What was read since may belong to an object inside the data set.
    pub in_doubt: bool,
}

impl<'a> LenientReader<'a> {
    pub fn new(stream: Stream<'a>) -> Self {
        Self { stream, encoding: Encoding::EXPLICIT_LITTLE, in_doubt: false }
    }

    /// How elements are written that begin `ahead` bytes from here; `None` when none can begin there.
    pub fn encoding_at(&mut self, ahead: u64) -> io::Result<Option<Encoding>> {
        let Some(head) = self.head(ahead)? else { return Ok(None) };
        for big_endian in [false, true] {
            let explicit = Encoding { explicit: true, big_endian };
            // All data sets begin in a low group, which tells the order of bytes.
            if !(1..=0xff).contains(&explicit.u16([head[0], head[1]])) {
                continue;
            }
            if vr::is_standard([head[4], head[5]]) {
                return Ok(Some(explicit));
            }
            for encoding in [Encoding { explicit: false, big_endian }, explicit] {
                let (first, others) = ElementHeader::candidates(head, encoding);
                for element in [Some(first)].into_iter().chain(others).flatten() {
                    if self.begins(encoding, ahead + element.total_bytes(), 0)? {
                        return Ok(Some(encoding));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Header of the next element, which stays; `None` at the end of the file.
    pub fn peek(&mut self) -> io::Result<Option<ElementHeader>> {
        let Some(head) = self.head(0)? else { return Ok(None) };
        let (first, others) = ElementHeader::candidates(head, self.encoding);
        if others[0].is_some() {
            for element in [Some(first)].into_iter().chain(others).flatten() {
                if !element.has_undefined_length() && self.begins(self.encoding, element.total_bytes(), element.tag)? {
                    return Ok(Some(element));
                }
            }
        }
        Ok(Some(first))
    }

    /// Bytes that the file lacks to hold the next element, as far as that is known.
    pub fn missing(&self, element: ElementHeader) -> u64 {
        if element.has_undefined_length() { 0 } else { element.total_bytes().saturating_sub(self.stream.left()) }
    }

    /// Takes the next element with the first `bytes_max` bytes of its value; `None` when the file ends before the value does.
    pub fn take(&mut self, element: ElementHeader, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
        self.stream.skip(element.header_bytes as u64)?;
        let wanted = usize::try_from(element.length).unwrap_or(usize::MAX).min(bytes_max);
        let value = self.stream.peek(wanted)?.to_vec();
        Ok(self.stream.skip_value(element.length)?.then_some(value))
    }

    /// Goes into the next element, a sequence or an item; answers where it ends, if it says so.
    pub fn enter(&mut self, element: ElementHeader) -> io::Result<Option<u64>> {
        self.stream.skip(element.header_bytes as u64)?;
        Ok((!element.has_undefined_length()).then(|| self.stream.position() + u64::from(element.length)))
    }

    /// Passes over the next element; false when the file ends before it does.
    pub fn skip(&mut self, element: ElementHeader) -> io::Result<bool> {
        let outside = self.encoding;
        let whole = self.skip_whole(element);
        self.encoding = outside;
        whole
    }

    fn skip_whole(&mut self, element: ElementHeader) -> io::Result<bool> {
        if element.tag == tags::ITEM {
            // Of the sequence before, which was longer than it claimed.
            self.in_doubt = true;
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
            None => {
                self.head(0)?.is_some_and(|head| ElementHeader::candidates(head, self.encoding).0.tag == tags::ITEM)
            }
        };
        if is_sequence && element.length > 0 {
            return self.skip_items(Some(end), element.tag);
        }
        self.stream.skip_value(element.length)
    }

    /// Passes over items, to the `end` of their sequence or, without one, to its delimiter.
    ///
    /// `depth` is odd between items and even inside one: sequences and items take turns. Forgotten delimiters of items are
    /// thus noticed at the next item, or at the end of the sequence.
    fn skip_items(&mut self, end: Option<u64>, sequence: u32) -> io::Result<bool> {
        let mut depth = 1_u64;
        // Where a value of unknown VR began, which has an encoding of its own, and the one around it.
        let mut outside: Option<(u64, Encoding)> = None;
        loop {
            let Some(element) = self.peek()? else { return Ok(false) };
            let in_item = depth.is_multiple_of(2);
            let left = end.map(|end| end.saturating_sub(self.stream.position()));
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
                    match left.map(|left| left.saturating_sub(8)) {
                        _ if element.has_undefined_length() => depth += 1,
                        Some(left) if depth == 1 && (1..length).contains(&left) => {
                            return self.settle(left, length, sequence);
                        }
                        _ if !self.stream.skip_value(length)? => return Ok(false),
                        _ => {}
                    }
                }
                _ if in_item => {
                    self.stream.skip(element.header_bytes as u64)?;
                    if element.has_undefined_length() {
                        depth += 1;
                        let inside = self.encoding_inside(element)?;
                        if inside != self.encoding {
                            outside = Some((depth, self.encoding));
                            self.encoding = inside;
                        }
                    } else if !self.stream.skip_value(element.length)? {
                        return Ok(false);
                    }
                }
                _ => match left {
                    Some(left) if depth == 1 => return self.settle(0, left, sequence),
                    _ if !self.find_delimiter()? => return Ok(false),
                    _ => {}
                },
            }
            if let Some((began, encoding)) = outside
                && depth < began
            {
                self.encoding = encoding;
                outside = None;
            }
            if depth == 0 || end == Some(self.stream.position()) {
                return Ok(true);
            }
        }
    }

    /// A sequence and its items disagree about where the sequence ends: goes to the place where another element begins.
    /// The farther one is believed first, also when it is too far to be seen: the nearer may lie inside an item, whose UIDs
    /// are those of another object.
    fn settle(&mut self, near: u64, far: u64, sequence: u32) -> io::Result<bool> {
        self.in_doubt = true;
        let hidden = WINDOW_BYTES as u64 - HEADER_BYTES_MAX as u64..STREAM_BYTES_MAX.min(self.stream.left());
        let is_hidden = hidden.contains(&far) && self.stream.peek(WINDOW_BYTES)?.len() == WINDOW_BYTES;
        if is_hidden || self.begins(self.encoding, far, sequence)? {
            return self.stream.skip(far);
        }
        Ok(self.stream.skip(near)?
            && (self.begins(self.encoding, 0, sequence)? || self.stream.skip_value(far - near)?))
    }

    /// Goes to the next item or delimiter.
    fn find_delimiter(&mut self) -> io::Result<bool> {
        self.in_doubt = true;
        self.find(tags::is_delimiter)
    }

    /// Goes to the next pixel data, whatever stands before; false when there is none.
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

    /// Encoding inside a value of undefined length: in one of unknown VR it is implicit little endian
    /// (`SPEC: PS3.5 §6.2.2`), which not all writers know.
    fn encoding_inside(&mut self, element: ElementHeader) -> io::Result<Encoding> {
        if element.vr.is_none_or(|vr| &vr != b"UN") {
            return Ok(self.encoding);
        }
        let item = self.head(0)?.unwrap_or_default();
        let first = self.head(8)?.unwrap_or_default();
        Ok(Encoding { explicit: vr::is_standard([first[4], first[5]]), big_endian: item[0] == 0xff })
    }

    /// Whether an element with a higher tag than `before`, or an item, seems to begin `ahead` bytes from here.
    fn begins(&mut self, encoding: Encoding, ahead: u64, before: u32) -> io::Result<bool> {
        let Some(head) = self.head(ahead)? else { return Ok(false) };
        let element = ElementHeader::candidates(head, encoding).0;
        if tags::is_delimiter(element.tag) {
            return Ok(true);
        }
        let believable = match element.vr {
            Some(vr) => vr::is_standard(vr) || element.tag >> 16 == before >> 16,
            None => {
                element.length <= BELIEVABLE_BYTES || element.has_undefined_length() || element.tag >= tags::PIXEL_GROUP
            }
        };
        Ok(believable && element.tag > before && element.tag >> 16 <= 0x7fe0)
    }

    /// Bytes of a header, `ahead` bytes from here; `None` past the end of the file or of what can be looked at.
    fn head(&mut self, ahead: u64) -> io::Result<Option<[u8; HEADER_BYTES_MAX]>> {
        let Some(ahead) = usize::try_from(ahead).ok().filter(|ahead| ahead + HEADER_BYTES_MAX <= WINDOW_BYTES) else {
            return Ok(None);
        };
        let bytes = self.stream.peek(ahead + HEADER_BYTES_MAX)?.get(ahead..).unwrap_or_default();
        Ok((bytes.len() >= HEADER_BYTES_MIN).then(|| zero_padded(bytes)))
    }
}
