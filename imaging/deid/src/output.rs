//! The part of a de-identified data set that has not been returned yet.

use bytes::Bytes;
use pacsvault_dicom::{Encoding, tags, vr::VrCode, writer::ElementWriter};

pub(crate) struct Output {
    encoding: Encoding,
    bytes: Vec<u8>,
}

impl Output {
    pub fn new(encoding: Encoding) -> Self {
        Self {
            encoding,
            bytes: Vec::new(),
        }
    }

    pub fn size_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub fn take(&mut self) -> Bytes {
        std::mem::take(&mut self.bytes).into()
    }

    pub fn raw(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub fn header(&mut self, tag: u32, vr: VrCode, length: u32) {
        let mut writer = ElementWriter::new(self.encoding);
        writer.header(tag, vr, length);
        self.raw(&writer.into_bytes());
    }

    pub fn element(&mut self, tag: u32, vr: VrCode, value: &[u8]) {
        let mut writer = ElementWriter::new(self.encoding);
        writer.element(tag, vr, value);
        self.raw(&writer.into_bytes());
    }

    /// Writes the header of an item.
    pub fn item(&mut self, length: u32) {
        self.header(tags::ITEM, *b"UN", length);
    }

    pub fn delimiter(&mut self, tag: u32) {
        self.header(tag, *b"UN", 0);
    }
}
