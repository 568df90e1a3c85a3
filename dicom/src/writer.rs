//! The data element writer (`SPEC: PS3.5 §7.1` and `SPEC: PS3.5 §7.5`).
//!
//! This is the only code that encodes an element header. Data sets, command sets, the File Meta
//! Information and the DICOMDIR are all written with it. It writes elements in the order of the
//! calls, and never changes the byte order of a value.

use crate::{
    encoding::{Encoding, UNDEFINED_LENGTH},
    tags,
    vr::{self, VrCode},
};

/// Appends encoded data elements to a buffer.
#[derive(Debug)]
pub struct ElementWriter {
    encoding: Encoding,
    bytes: Vec<u8>,
}

impl ElementWriter {
    /// Creates a writer with an empty buffer.
    pub fn new(encoding: Encoding) -> Self {
        Self {
            encoding,
            bytes: Vec::new(),
        }
    }

    /// Returns the bytes that were written.
    pub fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    /// Writes an element without padding its value.
    pub fn element(&mut self, tag: u32, vr: VrCode, value: &[u8]) {
        self.header(tag, vr, length_field(value.len()));
        self.raw(value);
    }

    /// Writes an element with the VR from the dictionary, and pads its value to an even length.
    pub fn attribute(&mut self, tag: u32, value: &[u8]) {
        let vr = tags::vr_of(tag);
        let mut padded = value.to_vec();
        vr::pad(vr, &mut padded);
        self.element(tag, vr, &padded);
    }

    /// Writes the group length element `tag`, followed by the encoded `elements` of that group.
    pub fn group(&mut self, tag: u32, elements: &[u8]) {
        self.group_length(tag, elements.len());
        self.raw(elements);
    }

    /// Writes a group length element.
    pub(crate) fn group_length(&mut self, tag: u32, size_bytes: usize) {
        self.element(
            tag,
            *b"UL",
            &self.encoding.u32_bytes(length_field(size_bytes)),
        );
    }

    /// Writes an element of undefined length. The value must include its delimiter.
    pub(crate) fn delimited_element(&mut self, tag: u32, vr: VrCode, value: &[u8]) {
        self.header(tag, vr, UNDEFINED_LENGTH);
        self.raw(value);
    }

    /// Writes a sequence item that contains the encoded `elements`.
    pub(crate) fn item(&mut self, elements: &[u8]) {
        self.tag(tags::ITEM);
        self.raw(&self.encoding.u32_bytes(length_field(elements.len())));
        self.raw(elements);
    }

    /// Writes an element header. A value that is too long for its VR gets the VR `UN` (`SPEC: PS3.5
    /// §6.2.2`).
    pub fn header(&mut self, tag: u32, vr: VrCode, length: u32) {
        let is_long = vr::has_long_length(vr);
        // Items and delimiters never have a VR, even if they are misplaced in a malformed data set.
        let has_vr = self.encoding.explicit && !tags::is_delimiter(tag);
        if has_vr && !is_long && length < u32::from(u16::MAX) {
            return self.short_header(tag, vr, length);
        }
        self.tag(tag);
        if has_vr {
            self.raw(if is_long { &vr } else { b"UN" });
            self.raw(&[0, 0]);
        }
        self.raw(&self.encoding.u32_bytes(length));
    }

    /// Writes an explicit VR header with a 16-bit length field, which saturates if `length` does
    /// not fit.
    pub(crate) fn short_header(&mut self, tag: u32, vr: VrCode, length: u32) {
        self.tag(tag);
        self.raw(&vr);
        self.raw(
            &self
                .encoding
                .u16_bytes(u16::try_from(length).unwrap_or(u16::MAX)),
        );
    }

    /// Appends bytes that are already encoded.
    pub(crate) fn raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the number of bytes written so far.
    pub(crate) fn position(&self) -> usize {
        self.bytes.len()
    }

    /// Overwrites the 32-bit number at `offset`, for an offset or a length that was unknown when it
    /// was written.
    pub(crate) fn patch_u32(&mut self, offset: usize, number: u32) {
        self.bytes[offset..offset + 4].copy_from_slice(&self.encoding.u32_bytes(number));
    }

    fn tag(&mut self, tag: u32) {
        let (group, element) = tags::split(tag);
        self.raw(&self.encoding.u16_bytes(group));
        self.raw(&self.encoding.u16_bytes(element));
    }
}

/// Converts a size to a 32-bit length field. A size that does not fit becomes the undefined length.
pub(crate) fn length_field(size_bytes: usize) -> u32 {
    u32::try_from(size_bytes).unwrap_or(UNDEFINED_LENGTH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misplaced_item_is_written_without_vr() {
        let mut writer = ElementWriter::new(Encoding::EXPLICIT_LITTLE);
        writer.element(tags::ITEM, *b"UN", b"ab");
        assert_eq!(writer.into_bytes(), b"\xfe\xff\0\xe0\x02\0\0\0ab");
    }

    #[test]
    fn attribute_is_padded_in_every_encoding() {
        let cases: [(Encoding, &[u8]); 3] = [
            (
                Encoding::IMPLICIT_LITTLE,
                b"\x08\0\x18\0\x04\0\0\x001.2\0\x10\0\x10\0\x02\0\0\0A ",
            ),
            (
                Encoding::EXPLICIT_LITTLE,
                b"\x08\0\x18\0UI\x04\x001.2\0\x10\0\x10\0PN\x02\0A ",
            ),
            (
                Encoding::EXPLICIT_BIG,
                b"\0\x08\0\x18UI\0\x041.2\0\0\x10\0\x10PN\0\x02A ",
            ),
        ];
        for (encoding, expected) in cases {
            let mut writer = ElementWriter::new(encoding);
            writer.attribute(tags::SOP_INSTANCE_UID, b"1.2");
            writer.attribute(tags::PATIENT_NAME, b"A");
            assert_eq!(writer.into_bytes(), expected);
        }
    }

    #[test]
    fn oversized_value_is_written_with_unknown_vr() {
        let mut writer = ElementWriter::new(Encoding::EXPLICIT_LITTLE);
        writer.attribute(tags::PATIENT_NAME, &vec![b'A'; 0xffff]);
        assert!(
            writer
                .into_bytes()
                .starts_with(b"\x10\0\x10\0UN\0\0\0\0\x01\0A")
        );
    }
}
