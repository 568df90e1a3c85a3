//! Any attributes of a file, also from within sequences: what the directory of a medium says of it.
//!
//! **Invariants.** Calls go no deeper than the [`Key`]s do, whatever the file nests. At most [`ELEMENTS_MAX`] elements are kept, each of
//! at most [`RAW_BYTES_MAX`]. What is damaged costs attributes, and is no error.

use std::{
    collections::BTreeMap,
    io::{self, Read},
};

use crate::{
    charset::Charset,
    error::Error,
    header::{Beginning, decimal, open, printable},
    parser::{element::ElementHeader, lenient::LenientReader},
    tags,
    vr::VrCode,
};

/// A presentation state of 5,000 images has three for each.
pub const ELEMENTS_MAX: usize = 16 << 10;
/// Three groups of a name, of 64 characters each.
pub const RAW_BYTES_MAX: usize = 512;

/// An attribute that is wanted.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    /// `(group << 16) | element`.
    pub tag: u32,
    /// What is wanted of its items, if it is a sequence.
    pub inside: &'static [Key],
}

impl Key {
    /// Returns the VR that the dictionary defines for the attribute.
    pub(crate) fn vr(&self) -> VrCode {
        tags::vr_of(self.tag)
    }
}

/// What an attribute says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// Not empty, and without control characters. Binary numbers are decimal.
    Text(String),
    /// Of a sequence.
    Items(Vec<Values>),
}

/// Attributes by tag.
pub type Values = BTreeMap<u32, Value>;

/// Reads those of `keys` that a file of `size_bytes` has, and no further than the last of them.
///
/// # Errors
/// It is no DICOM, or cannot be read.
pub fn excerpt<'a>(source: impl Read + 'a, size_bytes: u64, keys: &[Key]) -> Result<(Beginning, Values), Error> {
    let (beginning, elements) = open(source, size_bytes)?;
    let mut reader = Reader { elements, left: ELEMENTS_MAX };
    let last = keys.iter().map(|key| key.tag).max().unwrap_or_default();
    let values = reader.data_set(keys, (None, last), Charset::default()).map_err(Error::Read)?;
    Ok((beginning, values))
}

struct Reader<'a> {
    elements: LenientReader<'a>,
    /// Elements that may still be kept.
    left: usize,
}

impl Reader<'_> {
    /// Reads up to the byte `end` or a delimiter, and no tag above `last`.
    fn data_set(&mut self, keys: &[Key], (end, last): (Option<u64>, u32), mut charset: Charset) -> io::Result<Values> {
        let mut values = Values::new();
        while let Some(element) = self.next(end, tags::ITEM_DELIMITER)?.filter(|element| element.tag <= last) {
            let key = keys.iter().find(|key| key.tag == element.tag).filter(|_| self.left > 0);
            let is_sequence = element.vr.is_none_or(|vr| &vr == b"SQ");
            let value = match key {
                _ if element.tag == tags::SPECIFIC_CHARACTER_SET && !element.has_undefined_length() => {
                    let declared = self.elements.take(element, RAW_BYTES_MAX)?.unwrap_or_default();
                    charset = Charset::declared(&printable(&declared)).0;
                    None
                }
                Some(key) if &key.vr() == b"SQ" && is_sequence => Some(self.items(key, element, charset)?),
                Some(key) if &key.vr() != b"SQ" && !element.has_undefined_length() => {
                    self.text(key, element, charset)?
                }
                _ if self.elements.skip(element)? => None,
                _ => break,
            };
            if let Some(value) = value {
                self.left = self.left.saturating_sub(1);
                values.entry(element.tag).or_insert(value);
            }
        }
        Ok(values)
    }

    fn items(&mut self, key: &Key, sequence: ElementHeader, charset: Charset) -> io::Result<Value> {
        let (end, mut items) = (self.elements.enter(sequence)?, Vec::new());
        while let Some(item) = self.next(end, tags::SEQUENCE_DELIMITER)?.filter(|item| item.tag == tags::ITEM) {
            let end = self.elements.enter(item)?;
            // An item without its end gives way to the next item.
            let values = self.data_set(key.inside, (end, tags::ITEM - 1), charset)?;
            if self.left > 0 {
                self.left -= 1;
                items.push(values);
            }
        }
        Ok(Value::Items(items))
    }

    fn text(&mut self, key: &Key, element: ElementHeader, charset: Charset) -> io::Result<Option<Value>> {
        let mut raw = self.elements.take(element, RAW_BYTES_MAX)?.unwrap_or_default();
        if matches!(&key.vr(), b"US" | b"UL") {
            raw = decimal(self.elements.encoding, &raw);
        }
        let raw = raw.split(|byte| *byte == 0).next().unwrap_or_default();
        let text = charset.decode(raw, &key.vr() == b"PN").0.trim().to_owned();
        Ok((!text.is_empty()).then_some(Value::Text(text)))
    }

    /// The next element before the byte `end`. A `delimiter` is passed over, and ends them, too.
    fn next(&mut self, end: Option<u64>, delimiter: u32) -> io::Result<Option<ElementHeader>> {
        if end.is_some_and(|end| self.elements.stream.position() >= end) {
            return Ok(None);
        }
        match self.elements.peek()? {
            Some(element) if element.tag == delimiter => self.elements.skip(element).map(|_| None),
            other => Ok(other),
        }
    }
}
