//! Data sets in memory: DIMSE command sets, query identifiers, and the attributes before the pixel
//! data of an instance.
//!
//! A parsed data set keeps its elements in their original order and its values in their original
//! byte order. Writing sorts the elements by tag, and gives every sequence and item an explicit
//! length.

use bytes::Bytes;

use crate::{
    charset::{Charset, encode},
    encoding::Encoding,
    tags,
    vr::{self, VrCode},
    writer::ElementWriter,
};

/// The Specific Character Set that declares UTF-8.
pub(crate) const UTF8: &str = "ISO_IR 192";

/// The value of a data element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// The encoded bytes of the value.
    Bytes(Bytes),
    /// The items of a sequence.
    Items(Vec<DataSet>),
    /// Encapsulated pixel data, including its delimiter. This occurs in nested data sets, such as
    /// an icon image.
    Fragments(Bytes),
}

/// A data element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Element {
    /// The tag, as `(group << 16) | element`.
    pub tag: u32,
    /// The VR from the element header, or from the dictionary if the encoding is implicit.
    pub vr: VrCode,
    pub value: Value,
    /// The offset of the value in bytes from the start of the parsed input, or 0 if the element was
    /// not parsed.
    pub value_offset: u64,
}

/// A list of data elements, in the order in which they were parsed or added.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DataSet {
    pub elements: Vec<Element>,
}

impl DataSet {
    /// Returns the first element with this tag.
    pub fn get(&self, tag: u32) -> Option<&Element> {
        self.elements.iter().find(|element| element.tag == tag)
    }

    /// Returns the encoded value of an element. The result is empty if the element is absent or is
    /// not a plain value.
    pub fn bytes(&self, tag: u32) -> &[u8] {
        match self.get(tag).map(|element| &element.value) {
            Some(Value::Bytes(bytes)) => bytes,
            _ => &[],
        }
    }

    /// Returns an ASCII value, such as a UID, without its padding.
    pub fn ascii(&self, tag: u32) -> String {
        String::from_utf8_lossy(self.bytes(tag))
            .trim_matches(['\0', ' '])
            .to_owned()
    }

    /// Returns the first 16-bit number of a value.
    pub fn u16(&self, tag: u32, encoding: Encoding) -> Option<u16> {
        self.bytes(tag)
            .first_chunk()
            .map(|bytes| encoding.u16(*bytes))
    }

    /// Returns the items of a sequence, or an empty slice if the sequence is absent.
    pub fn items(&self, tag: u32) -> &[DataSet] {
        match self.get(tag).map(|element| &element.value) {
            Some(Value::Items(items)) => items,
            _ => &[],
        }
    }

    /// Returns the character sets that the data set declares.
    pub fn charset(&self) -> Charset {
        Charset::parse(&self.ascii(tags::SPECIFIC_CHARACTER_SET)).0
    }

    /// Adds a text element, encoded in `charset` and padded to an even length. The value is empty
    /// if `charset` cannot represent the text.
    pub fn push_text(&mut self, tag: u32, text: &str, charset: &str) {
        self.push_bytes(tag, encode(charset, text).unwrap_or_default());
    }

    /// Adds an element with the VR from the dictionary, and pads its value to an even length.
    /// Numbers must be little endian.
    pub fn push_bytes(&mut self, tag: u32, value: impl Into<Vec<u8>>) {
        let vr = tags::vr_of(tag);
        let mut bytes = value.into();
        vr::pad(vr, &mut bytes);
        self.push(tag, vr, Value::Bytes(bytes.into()));
    }

    /// Converts all text values from `charset` to UTF-8. An item that declares its own character
    /// set overrides `charset`.
    pub(crate) fn convert_to_utf8(&mut self, charset: Charset) {
        for element in &mut self.elements {
            match &mut element.value {
                Value::Items(items) => {
                    for item in items {
                        let item_charset = if item.get(tags::SPECIFIC_CHARACTER_SET).is_some() {
                            item.charset()
                        } else {
                            charset
                        };
                        item.convert_to_utf8(item_charset);
                        item.elements
                            .retain(|element| element.tag != tags::SPECIFIC_CHARACTER_SET);
                    }
                }
                Value::Bytes(bytes) if vr::is_affected_by_charset(element.vr) => {
                    let mut text = charset
                        .decode_verbatim(bytes, &element.vr == b"PN")
                        .0
                        .into_bytes();
                    vr::pad(element.vr, &mut text);
                    *bytes = text.into();
                }
                Value::Bytes(_) | Value::Fragments(_) => {}
            }
        }
    }

    /// Adds an element with the VR `US`, in little-endian byte order.
    pub fn push_u16(&mut self, tag: u32, number: u16) {
        self.push(
            tag,
            *b"US",
            Value::Bytes(Bytes::copy_from_slice(&number.to_le_bytes())),
        );
    }

    /// Adds a sequence.
    pub fn push_items(&mut self, tag: u32, items: Vec<DataSet>) {
        self.push(tag, *b"SQ", Value::Items(items));
    }

    fn push(&mut self, tag: u32, vr: VrCode, value: Value) {
        self.elements.push(Element {
            tag,
            vr,
            value,
            value_offset: 0,
        });
    }

    /// Encodes the data set in tag order. Binary values must be little endian, and are converted to
    /// the byte order of `encoding`.
    pub fn write(&self, encoding: Encoding) -> Vec<u8> {
        self.write_with(encoding, |vr, bytes| in_byte_order(vr, bytes, encoding))
    }

    /// Encodes the data set in tag order without converting binary values. Pass the encoding with
    /// which it was parsed.
    pub fn write_as_read(&self, encoding: Encoding) -> Vec<u8> {
        self.write_with(encoding, |_, bytes| bytes.to_vec())
    }

    fn write_with(
        &self,
        encoding: Encoding,
        encode_value: impl Fn(VrCode, &[u8]) -> Vec<u8> + Copy,
    ) -> Vec<u8> {
        let mut writer = ElementWriter::new(encoding);
        let mut elements: Vec<&Element> = self.elements.iter().collect();
        elements.sort_by_key(|element| element.tag);
        for Element { tag, vr, value, .. } in elements {
            match value {
                Value::Bytes(bytes) => writer.element(*tag, *vr, &encode_value(*vr, bytes)),
                Value::Fragments(bytes) => writer.delimited_element(*tag, *vr, bytes),
                Value::Items(items) => {
                    let mut sequence = ElementWriter::new(encoding);
                    for item in items {
                        sequence.item(&item.write_with(encoding, encode_value));
                    }
                    writer.element(*tag, *vr, &sequence.into_bytes());
                }
            }
        }
        writer.into_bytes()
    }
}

/// Converts a value with little-endian numbers to the byte order of `encoding`.
fn in_byte_order(vr: VrCode, bytes: &[u8], encoding: Encoding) -> Vec<u8> {
    let size = vr::word_size_bytes(vr);
    if !encoding.big_endian || size == 1 {
        return bytes.to_vec();
    }
    bytes
        .chunks(size)
        .flat_map(|chunk| chunk.iter().rev().copied())
        .collect()
}
