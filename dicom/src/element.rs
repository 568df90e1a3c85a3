//! Element headers, in every encoding, and the way over values and sequences that nobody wants.
//!
//! **Invariants.** No recursion: nested sequences of undefined length are counted, all others are passed over by their length.
//! A length from the file moves the reader and never sizes memory. Where the lengths of a sequence and its items contradict
//! each other, reading goes on where an element begins, and never inside an item: what stands there belongs to another object.

use std::io;

use crate::stream::{STREAM_BYTES_MAX, Stream, WINDOW_BYTES};

/// Length of a value that ends with a delimiter.
const UNDEFINED: u32 = u32::MAX;
pub const ITEM: u32 = 0xfffe_e000;
pub const ITEM_END: u32 = 0xfffe_e00d;
pub const SEQUENCE_END: u32 = 0xfffe_e0dd;
/// From here on stand pixel data, whose length says nothing against a header.
const PIXELS: u32 = 0x7fe0_0000;
/// Pixel data as whole numbers, and as floating point numbers of two sizes.
pub const PIXEL_DATA: [u32; 3] = [PIXELS + 0x10, PIXELS + 8, PIXELS + 9];
/// Longest value that an element header of implicit VR may claim to be taken for one where that is in doubt.
const BELIEVABLE_BYTES: u32 = 16 << 20;
/// Longest header of an element.
const HEAD_BYTES: usize = 12;

/// How elements are written. Found out from the data, not from the name of a transfer syntax: names may be private, retired,
/// missing or wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Encoding {
    /// Headers hold a value representation.
    pub explicit: bool,
    /// Numbers begin with their high byte.
    pub big_endian: bool,
}

/// Header of one element.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Element {
    /// `(group << 16) | element`.
    pub tag: u32,
    /// Value representation; none in implicit encoding.
    pub vr: Option<[u8; 2]>,
    /// Bytes before the value.
    head_bytes: usize,
    /// Bytes of the value, as claimed.
    length: u32,
}

impl Element {
    /// The value goes on to a delimiter.
    pub fn undefined(self) -> bool {
        self.length == UNDEFINED
    }

    /// Whether it can be what follows `before`, and not padding or rubbish behind the data set.
    pub fn follows(self, before: u32) -> bool {
        self.tag > before && self.tag >> 16 <= PIXELS >> 16 && self.vr.is_none_or(|vr| long(vr).is_some())
    }

    /// Bytes up to the next element.
    pub fn next(self) -> u64 {
        self.head_bytes as u64 + u64::from(self.length)
    }
}

/// Whether a VR has a length of four bytes (`SPEC: PS3.5 §7.1.2`); `None` for what is no VR.
fn long(vr: [u8; 2]) -> Option<bool> {
    match &vr {
        b"OB" | b"OD" | b"OF" | b"OL" | b"OV" | b"OW" | b"SQ" | b"SV" | b"UC" | b"UN" | b"UR" | b"UT" | b"UV" => {
            Some(true)
        }
        b"AE" | b"AS" | b"AT" | b"CS" | b"DA" | b"DS" | b"DT" | b"FD" | b"FL" | b"IS" | b"LO" | b"LT" | b"PN"
        | b"SH" | b"SL" | b"SS" | b"ST" | b"TM" | b"UI" | b"UL" | b"US" => Some(false),
        _ => None,
    }
}

fn is_delimiter(tag: u32) -> bool {
    matches!(tag, ITEM | ITEM_END | SEQUENCE_END)
}

impl Encoding {
    /// Reads a number of two bytes.
    pub fn u16(self, bytes: [u8; 2]) -> u16 {
        if self.big_endian { u16::from_be_bytes(bytes) } else { u16::from_le_bytes(bytes) }
    }

    /// Reads a number of four bytes.
    pub fn u32(self, bytes: [u8; 4]) -> u32 {
        if self.big_endian { u32::from_be_bytes(bytes) } else { u32::from_le_bytes(bytes) }
    }

    fn tag(self, [a, b, c, d]: [u8; 4]) -> u32 {
        u32::from(self.u16([a, b])) << 16 | u32::from(self.u16([c, d]))
    }

    /// The likeliest way to read a header, and others where the VR is none, or has the wrong kind of length.
    fn readings(self, head: [u8; HEAD_BYTES]) -> (Element, [Option<Element>; 2]) {
        let [g0, g1, e0, e1, v0, v1, l0, l1, x0, x1, x2, x3] = head;
        let tag = self.tag([g0, g1, e0, e1]);
        let implicit = Element { tag, vr: None, head_bytes: 8, length: self.u32([v0, v1, l0, l1]) };
        let (vr, reserved) = ([v0, v1], self.u16([l0, l1]));
        let short = Element { tag, vr: Some(vr), head_bytes: 8, length: u32::from(reserved) };
        let long_one = Element { tag, vr: Some(vr), head_bytes: 12, length: self.u32([x0, x1, x2, x3]) };
        if !self.explicit || tag >> 16 == 0xfffe {
            return (implicit, [None; 2]);
        }
        match long(vr) {
            Some(false) => (short, [None; 2]),
            Some(true) if reserved == 0 => (long_one, [None; 2]),
            Some(true) => (short, [Some(long_one), None]),
            // A VR of the future: all new ones have long lengths.
            None if vr.iter().all(u8::is_ascii_uppercase) && reserved == 0 => (long_one, [Some(short), None]),
            None => (short, [Some(implicit), Some(long_one)]),
        }
    }
}

/// Elements of a file, read from front to back.
pub struct Elements<'a> {
    pub stream: Stream<'a>,
    /// How those to come are written.
    pub encoding: Encoding,
    /// Lengths contradicted each other. What was read since may belong to an object inside the data set.
    pub in_doubt: bool,
}

impl<'a> Elements<'a> {
    pub fn new(stream: Stream<'a>) -> Self {
        Self { stream, encoding: Encoding { explicit: true, big_endian: false }, in_doubt: false }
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
            if long([head[4], head[5]]).is_some() {
                return Ok(Some(explicit));
            }
            for encoding in [Encoding { explicit: false, big_endian }, explicit] {
                let (first, others) = encoding.readings(head);
                for element in [Some(first)].into_iter().chain(others).flatten() {
                    if self.begins(encoding, ahead + element.next(), 0)? {
                        return Ok(Some(encoding));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Header of the next element, which stays; `None` at the end of the file.
    pub fn peek(&mut self) -> io::Result<Option<Element>> {
        let Some(head) = self.head(0)? else { return Ok(None) };
        let (first, others) = self.encoding.readings(head);
        if others[0].is_some() {
            for element in [Some(first)].into_iter().chain(others).flatten() {
                if !element.undefined() && self.begins(self.encoding, element.next(), element.tag)? {
                    return Ok(Some(element));
                }
            }
        }
        Ok(Some(first))
    }

    /// Bytes that the file lacks to hold the next element, as far as that is known.
    pub fn missing(&self, element: Element) -> u64 {
        if element.undefined() { 0 } else { element.next().saturating_sub(self.stream.left()) }
    }

    /// Takes the next element with the first `bytes_max` bytes of its value; `None` when the file ends before the value does.
    pub fn take(&mut self, element: Element, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
        self.stream.skip(element.head_bytes as u64)?;
        let wanted = usize::try_from(element.length).unwrap_or(usize::MAX).min(bytes_max);
        let value = self.stream.peek(wanted)?.to_vec();
        Ok(self.stream.skip_value(element.length)?.then_some(value))
    }

    /// Goes into the next element, a sequence or an item; answers where it ends, if it says so.
    pub fn enter(&mut self, element: Element) -> io::Result<Option<u64>> {
        self.stream.skip(element.head_bytes as u64)?;
        Ok((!element.undefined()).then(|| self.stream.position() + u64::from(element.length)))
    }

    /// Passes over the next element; false when the file ends before it does.
    pub fn skip(&mut self, element: Element) -> io::Result<bool> {
        let outside = self.encoding;
        let whole = self.skip_whole(element);
        self.encoding = outside;
        whole
    }

    fn skip_whole(&mut self, element: Element) -> io::Result<bool> {
        if element.tag == ITEM {
            // Of the sequence before, which was longer than it claimed.
            self.in_doubt = true;
            return self.skip_items(Some(self.stream.position()), element.tag);
        }
        if matches!(element.tag, ITEM_END | SEQUENCE_END) {
            return self.stream.skip(element.head_bytes as u64);
        }
        self.stream.skip(element.head_bytes as u64)?;
        if element.undefined() {
            self.encoding = self.encoding_inside(element)?;
            return self.skip_items(None, element.tag);
        }
        let end = self.stream.position() + u64::from(element.length);
        let is_sequence = match element.vr {
            Some(vr) => &vr == b"SQ",
            None => self.head(0)?.is_some_and(|head| self.encoding.readings(head).0.tag == ITEM),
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
                SEQUENCE_END => {
                    self.stream.skip(8)?;
                    depth -= if in_item { 2 } else { 1 };
                }
                ITEM_END => {
                    self.stream.skip(8)?;
                    depth -= u64::from(in_item);
                }
                ITEM => {
                    self.stream.skip(8)?;
                    depth -= u64::from(in_item);
                    let length = u64::from(element.length);
                    match left.map(|left| left.saturating_sub(8)) {
                        _ if element.undefined() => depth += 1,
                        Some(left) if depth == 1 && (1..length).contains(&left) => {
                            return self.settle(left, length, sequence);
                        }
                        _ if !self.stream.skip_value(length)? => return Ok(false),
                        _ => {}
                    }
                }
                _ if in_item => {
                    self.stream.skip(element.head_bytes as u64)?;
                    if element.undefined() {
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
        let hidden = WINDOW_BYTES as u64 - HEAD_BYTES as u64..STREAM_BYTES_MAX.min(self.stream.left());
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
        self.find(is_delimiter)
    }

    /// Goes to the next pixel data, whatever stands before; false when there is none.
    pub fn find_pixels(&mut self) -> io::Result<bool> {
        self.find(|tag| PIXEL_DATA.contains(&tag))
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
    fn encoding_inside(&mut self, element: Element) -> io::Result<Encoding> {
        if element.vr.is_none_or(|vr| &vr != b"UN") {
            return Ok(self.encoding);
        }
        let item = self.head(0)?.unwrap_or_default();
        let first = self.head(8)?.unwrap_or_default();
        Ok(Encoding { explicit: long([first[4], first[5]]).is_some(), big_endian: item[0] == 0xff })
    }

    /// Whether an element with a higher tag than `before`, or an item, seems to begin `ahead` bytes from here.
    fn begins(&mut self, encoding: Encoding, ahead: u64, before: u32) -> io::Result<bool> {
        let Some(head) = self.head(ahead)? else { return Ok(false) };
        let element = encoding.readings(head).0;
        if is_delimiter(element.tag) {
            return Ok(true);
        }
        let believable = match element.vr {
            Some(vr) => long(vr).is_some() || element.tag >> 16 == before >> 16,
            None => element.length <= BELIEVABLE_BYTES || element.undefined() || element.tag >= PIXELS,
        };
        Ok(believable && element.tag > before && element.tag >> 16 <= 0x7fe0)
    }

    /// Bytes of a header, `ahead` bytes from here; `None` past the end of the file or of what can be looked at.
    fn head(&mut self, ahead: u64) -> io::Result<Option<[u8; HEAD_BYTES]>> {
        let Some(ahead) = usize::try_from(ahead).ok().filter(|ahead| ahead + HEAD_BYTES <= WINDOW_BYTES) else {
            return Ok(None);
        };
        let bytes = self.stream.peek(ahead + HEAD_BYTES)?.get(ahead..).unwrap_or_default();
        let mut head = [0; HEAD_BYTES];
        head[..bytes.len()].copy_from_slice(bytes);
        Ok((bytes.len() >= 8).then_some(head))
    }
}
