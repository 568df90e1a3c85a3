//! Reads selected attributes of a file, including attributes inside sequences. They are used to
//! build DICOMDIR records and to index sequences.
//!
//! # Invariants
//!
//! - The recursion depth is bounded by the nesting of the requested [`Key`]s, regardless of the
//!   nesting in the file.
//! - At most [`ELEMENTS_MAX`] elements are retained, and at most [`RAW_BYTES_MAX`] bytes of each
//!   value are read.
//! - A malformed element causes attributes to be omitted. It does not cause an error.

use std::{collections::BTreeMap, io};

use crate::{
    charset::Charset,
    encoding::{Encoding, to_decimal_text, trimmed_text},
    parser::{
        element::ElementHeader,
        lenient::LenientReader,
        stream::{Stream, WINDOW_BYTES},
    },
    tags,
    vr::VrCode,
};

/// The maximum number of elements and items in a result. A presentation state that references
/// 5,000 images needs three for each image.
pub const ELEMENTS_MAX: usize = 16 << 10;
/// The maximum number of bytes that are read from one value. This is sized for a person name with
/// three component groups of 64 characters.
pub const RAW_BYTES_MAX: usize = 512;

/// Selects an attribute to read.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    /// The tag, as `(group << 16) | element`.
    pub tag: u32,
    /// The attributes to read from each item, if this attribute is a sequence.
    pub item_keys: &'static [Key],
}

impl Key {
    /// Returns the VR that the dictionary defines for the attribute.
    pub(crate) fn vr(&self) -> VrCode {
        tags::vr_of(self.tag)
    }
}

/// The decoded value of an attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// Non-empty text without control characters. Binary numbers are converted to decimal text.
    Text(String),
    /// The items of a sequence.
    Items(Vec<Values>),
}

/// Attributes by tag.
pub type Values = BTreeMap<u32, Value>;

/// Reads the attributes that `keys` selects from the data set at which `elements` is positioned.
pub(crate) fn read_values(elements: LenientReader<'_>, keys: &[Key]) -> io::Result<Values> {
    let mut reader = Reader {
        elements,
        remaining_elements: ELEMENTS_MAX,
    };
    let last_tag = keys.iter().map(|key| key.tag).max().unwrap_or_default();
    reader.read_data_set(keys, None, last_tag, Charset::default())
}

/// Reads the items of the next element, which is the sequence `key`, without consuming it. Only the
/// first [`WINDOW_BYTES`] of the sequence are examined.
pub(crate) fn peek_items(
    elements: &mut LenientReader<'_>,
    sequence: ElementHeader,
    key: &Key,
    charset: Charset,
) -> io::Result<Vec<Values>> {
    let encoding = match sequence.vr {
        // `SPEC: PS3.5 §6.2.2`
        Some([b'U', b'N']) => Encoding::IMPLICIT_LITTLE,
        _ => elements.encoding,
    };
    let size_bytes = usize::try_from(sequence.total_bytes()).unwrap_or(usize::MAX);
    let bytes = elements.stream.peek(size_bytes.min(WINDOW_BYTES))?;
    let mut reader = Reader {
        elements: LenientReader::new(Stream::new(bytes, bytes.len() as u64)),
        remaining_elements: ELEMENTS_MAX,
    };
    reader.elements.encoding = encoding;
    reader.read_items(key, sequence, charset)
}

struct Reader<'a> {
    elements: LenientReader<'a>,
    /// The number of elements and items that can still be retained.
    remaining_elements: usize,
}

impl Reader<'_> {
    /// Reads a data set up to the offset `end`, an item delimiter or the first tag above
    /// `last_tag`.
    fn read_data_set(
        &mut self,
        keys: &[Key],
        end: Option<u64>,
        last_tag: u32,
        mut charset: Charset,
    ) -> io::Result<Values> {
        let mut values = Values::new();
        while let Some(element) = self
            .next_header(end, tags::ITEM_DELIMITER)?
            .filter(|element| element.tag <= last_tag)
        {
            let key = keys
                .iter()
                .find(|key| key.tag == element.tag)
                .filter(|_| self.remaining_elements > 0);
            let is_sequence = element.vr.is_none_or(|vr| &vr == b"SQ");
            let value = match key {
                _ if element.tag == tags::SPECIFIC_CHARACTER_SET
                    && !element.has_undefined_length() =>
                {
                    let declared = self
                        .elements
                        .read_value(element, RAW_BYTES_MAX)?
                        .unwrap_or_default();
                    charset = Charset::parse(&trimmed_text(&declared)).0;
                    None
                }
                Some(key) if &key.vr() == b"SQ" && is_sequence => {
                    Some(Value::Items(self.read_items(key, element, charset)?))
                }
                Some(key) if &key.vr() != b"SQ" && !element.has_undefined_length() => {
                    self.read_text(key, element, charset)?
                }
                _ if self.elements.skip(element)? => None,
                _ => break,
            };
            if let Some(value) = value {
                self.remaining_elements = self.remaining_elements.saturating_sub(1);
                values.entry(element.tag).or_insert(value);
            }
        }
        Ok(values)
    }

    fn read_items(
        &mut self,
        key: &Key,
        sequence: ElementHeader,
        charset: Charset,
    ) -> io::Result<Vec<Values>> {
        let end = self.elements.enter(sequence)?;
        let mut items = Vec::new();
        while let Some(item) = self
            .next_header(end, tags::SEQUENCE_DELIMITER)?
            .filter(|item| item.tag == tags::ITEM)
        {
            let end = self.elements.enter(item)?;
            // If the item has no delimiter, the tag of the next item ends it.
            let values = self.read_data_set(key.item_keys, end, tags::ITEM - 1, charset)?;
            if self.remaining_elements > 0 {
                self.remaining_elements -= 1;
                items.push(values);
            }
        }
        Ok(items)
    }

    fn read_text(
        &mut self,
        key: &Key,
        element: ElementHeader,
        charset: Charset,
    ) -> io::Result<Option<Value>> {
        let mut raw = self
            .elements
            .read_value(element, RAW_BYTES_MAX)?
            .unwrap_or_default();
        if matches!(&key.vr(), b"US" | b"UL") {
            raw = to_decimal_text(self.elements.encoding, &raw);
        }
        let raw = raw.split(|byte| *byte == 0).next().unwrap_or_default();
        let text = charset.decode(raw, &key.vr() == b"PN").0.trim().to_owned();
        Ok((!text.is_empty()).then_some(Value::Text(text)))
    }

    /// Peeks at the next element. Returns `None` at the offset `end`, at the end of the file, or
    /// after consuming `delimiter`.
    fn next_header(
        &mut self,
        end: Option<u64>,
        delimiter: u32,
    ) -> io::Result<Option<ElementHeader>> {
        if end.is_some_and(|end| self.elements.stream.position() >= end) {
            return Ok(None);
        }
        match self.elements.peek()? {
            Some(element) if element.tag == delimiter => self.elements.skip(element).map(|_| None),
            other => Ok(other),
        }
    }
}
