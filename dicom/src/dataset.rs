//! Data sets in memory: DIMSE command sets, query identifiers, and the attributes before the pixel data of an instance.
//!
//! A parsed data set keeps its elements in their original order and its values in their original byte order. Writing
//! sorts the elements by tag, and gives every sequence and item an explicit length.

use bytes::Bytes;
use pacsvault_model::catalog::command::Attribute;

use crate::{
    charset::{Charset, encode},
    encoding::Encoding,
    tags,
    vr::{self, VrCode},
    writer::ElementWriter,
};

/// The Specific Character Set that declares UTF-8.
const UTF8: &str = "ISO_IR 192";

/// A value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// As written.
    Bytes(Bytes),
    /// Of a sequence.
    Items(Vec<DataSet>),
    /// Compressed pixel data as written, with their delimiter: those of an icon.
    Fragments(Bytes),
}

/// One element.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Element {
    /// `(group << 16) | element`.
    pub tag: u32,
    /// Value representation; that of the dictionary, where none was written.
    pub vr: VrCode,
    /// Its value.
    pub value: Value,
    /// Where its value begins, in bytes from the start of what was read.
    pub value_offset: u64,
}

/// Elements in the order in which they were written.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DataSet {
    /// All of them.
    pub elements: Vec<Element>,
}

impl DataSet {
    /// The element with this tag.
    pub fn get(&self, tag: u32) -> Option<&Element> {
        self.elements.iter().find(|element| element.tag == tag)
    }

    /// Its value as written; empty when it is not there.
    pub fn bytes(&self, tag: u32) -> &[u8] {
        match self.get(tag).map(|element| &element.value) {
            Some(Value::Bytes(bytes)) => bytes,
            _ => &[],
        }
    }

    /// A text in ASCII without what pads it, such as a UID.
    pub fn ascii(&self, tag: u32) -> String {
        String::from_utf8_lossy(self.bytes(tag)).trim_matches(['\0', ' ']).to_owned()
    }

    /// A number of two bytes.
    pub fn u16(&self, tag: u32, encoding: Encoding) -> Option<u16> {
        self.bytes(tag).first_chunk().map(|bytes| encoding.u16(*bytes))
    }

    /// The items of a sequence.
    pub fn items(&self, tag: u32) -> &[DataSet] {
        match self.get(tag).map(|element| &element.value) {
            Some(Value::Items(items)) => items,
            _ => &[],
        }
    }

    /// The character sets that it declares.
    pub fn charset(&self) -> Charset {
        Charset::declared(&self.ascii(tags::SPECIFIC_CHARACTER_SET)).0
    }

    /// Adds an element with a text, padded to an even length; written in `charset`, or left out when that lacks a character.
    pub fn push_text(&mut self, tag: u32, text: &str, charset: &str) {
        self.push_bytes(tag, encode(charset, text).unwrap_or_default());
    }

    /// Adds an element with the VR from the dictionary, and pads its value to an even length. Numbers must be little
    /// endian.
    pub fn push_bytes(&mut self, tag: u32, value: impl Into<Vec<u8>>) {
        let vr = tags::vr_of(tag);
        let mut bytes = value.into();
        vr::pad(vr, &mut bytes);
        self.push(tag, vr, Value::Bytes(bytes.into()));
    }

    /// Puts what was corrected in place of what is there.
    pub fn correct(&mut self, correction: &[Attribute]) {
        let fits = |right: &Attribute| encode(&self.ascii(tags::SPECIFIC_CHARACTER_SET), &right.value).is_some();
        if !correction.iter().all(fits) {
            self.make_utf8(self.charset());
            self.elements.retain(|element| element.tag != tags::SPECIFIC_CHARACTER_SET);
            self.push_text(tags::SPECIFIC_CHARACTER_SET, UTF8, "");
        }
        // Lengths of groups are not right any more, and nobody needs them.
        self.elements.retain(|element| !tags::is_group_length(element.tag));
        let declared = self.ascii(tags::SPECIFIC_CHARACTER_SET);
        for Attribute { tag, value } in correction {
            self.elements.retain(|element| element.tag != *tag);
            self.push_text(*tag, value, &declared);
        }
    }

    /// Writes all texts anew in UTF-8; they are in `charset`, unless an item says something else.
    fn make_utf8(&mut self, charset: Charset) {
        for element in &mut self.elements {
            match &mut element.value {
                Value::Items(items) => {
                    for item in items {
                        let own =
                            if item.get(tags::SPECIFIC_CHARACTER_SET).is_some() { item.charset() } else { charset };
                        item.make_utf8(own);
                        item.elements.retain(|element| element.tag != tags::SPECIFIC_CHARACTER_SET);
                    }
                }
                Value::Bytes(bytes) if matches!(&element.vr, b"LO" | b"LT" | b"PN" | b"SH" | b"ST" | b"UC" | b"UT") => {
                    let mut text = charset.decode_as_written(bytes, &element.vr == b"PN").0.into_bytes();
                    vr::pad(element.vr, &mut text);
                    *bytes = text.into();
                }
                Value::Bytes(_) | Value::Fragments(_) => {}
            }
        }
    }

    /// Adds a number of two bytes, little endian.
    pub fn push_u16(&mut self, tag: u32, number: u16) {
        self.push(tag, *b"US", Value::Bytes(Bytes::copy_from_slice(&number.to_le_bytes())));
    }

    /// Adds a sequence.
    pub fn push_items(&mut self, tag: u32, items: Vec<DataSet>) {
        self.push(tag, *b"SQ", Value::Items(items));
    }

    fn push(&mut self, tag: u32, vr: VrCode, value: Value) {
        self.elements.push(Element { tag, vr, value, value_offset: 0 });
    }

    /// Writes it in the order of tags. Numbers must have been made little endian.
    pub fn write(&self, encoding: Encoding) -> Vec<u8> {
        self.write_with(encoding, |vr, bytes| in_byte_order(vr, bytes, encoding))
    }

    /// Writes it in the form in which it was read.
    pub fn write_as_read(&self, encoding: Encoding) -> Vec<u8> {
        self.write_with(encoding, |_, bytes| bytes.to_vec())
    }

    fn write_with(&self, encoding: Encoding, encode_value: impl Fn(VrCode, &[u8]) -> Vec<u8> + Copy) -> Vec<u8> {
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
    bytes.chunks(size).flat_map(|chunk| chunk.iter().rev().copied()).collect()
}
