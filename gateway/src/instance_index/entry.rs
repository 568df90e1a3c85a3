//! The entries of the instance index, and how they are built from the bytes of an instance.
//!
//! # Invariants
//!
//! - The instance is not buffered. The memory of a builder depends only on its metadata template,
//!   which is bounded, and on the number of compressed frames.
//! - A builder never waits for memory. If memory is not available, it releases its buffers and
//!   reports the amount that it lacked. Storing an instance therefore does not depend on its entry.
//! - Offsets are counted from the start of the file. For a deflated instance, they are the offsets
//!   that the file would have with its data set inflated.

use std::{ops::Deref, sync::Arc};

use bytes::Bytes;
use pacsvault_dicom::{
    json::stream::{HeaderEncoder, TemplateTooLong},
    parser::{fragments::FragmentScanner, strict::MalformedDataSet},
    tags, transfer_syntax,
};
use pacsvault_net::budget::{self, Reservation};
use serde_json::value::RawValue;

use crate::{
    frame_layout::{self, FrameLayout},
    inflate::Inflater,
};

/// Part of the ETag of metadata responses. Increment it whenever the same instance would produce
/// different metadata.
pub(crate) const METADATA_VERSION: u32 = 4;
/// The amount of a header after which the memory of the encoder is reserved again.
const HEADER_STEP_BYTES: usize = 4 << 10;
/// The amount of input after which the memory of the fragment scanner is reserved again.
const SCAN_STEP_BYTES: usize = 128 << 10;
const INFLATE_STEP_BYTES: usize = 16 << 10;

/// The indexed data of one instance.
#[derive(Debug, Clone)]
pub struct EntryData {
    /// The Transfer Syntax UID.
    pub syntax: String,
    /// The offset of the data set.
    pub data_offset: u64,
    /// The offset of the pixel data element, or 0 if the instance has none.
    pub pixel_element_offset: u64,
    /// The offset from which the header has only per-frame data that does not affect decoding: the
    /// Per-Frame Functional Groups Sequence or the Extended Offset Table.
    pub frame_tables_offset: Option<u64>,
    /// The Specific Character Set.
    pub character_set: String,
    /// The attributes as a DICOM JSON template (see [`pacsvault_dicom::json::stream`]).
    pub metadata: Box<RawValue>,
    pub frames: FrameLayout,
    pub document: Option<Document>,
}

/// An Encapsulated Document, without its padding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Document {
    pub offset: u64,
    pub length: u64,
    /// The media type that the instance declares, which is untrusted.
    pub media_type: String,
}

/// An entry that is charged to the memory budget of a peer. Clones share the data.
#[derive(Debug, Clone)]
pub struct Entry {
    data: Arc<EntryData>,
    _memory: Arc<Reservation>,
}

/// The reason why no entry was built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    #[error(transparent)]
    TooLong(#[from] TemplateTooLong),
    #[error(transparent)]
    Malformed(#[from] MalformedDataSet),
    #[error("cannot reserve {needed_bytes} bytes of memory")]
    Memory { needed_bytes: u64 },
}

/// Builds the [`Entry`] of an instance from its bytes, which must be fed in order from the start of
/// the file.
pub struct EntryBuilder {
    syntax: String,
    data_offset: u64,
    /// The bytes before the data set that have not been fed yet.
    missing_prefix_bytes: usize,
    /// The offset in the file of the next byte to feed.
    next_offset: u64,
    inflater: Option<Inflater>,
    header: Result<HeaderEncoder, BuildError>,
    fragment_scanner: Option<FragmentScanner>,
    memory: Reservation,
}

impl EntryData {
    /// Estimates the memory that the entry uses, including its place in the cache.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let document = self.document.as_ref();
        let text_bytes = self.syntax.len()
            + self.character_set.len()
            + document.map_or(0, |document| document.media_type.len());
        (512 + text_bytes + self.metadata.get().len()) as u64 + self.frames.memory_bytes()
    }
}

impl Entry {
    pub(crate) fn new(data: Arc<EntryData>, memory: Arc<Reservation>) -> Self {
        Self {
            data,
            _memory: memory,
        }
    }

    /// Returns the data without its reservation.
    pub(crate) fn data(&self) -> Arc<EntryData> {
        self.data.clone()
    }

    /// Records that the frames cannot be located, if a scan of the entire file has not found them.
    pub(crate) fn with_frames_known(mut self) -> Self {
        if self.frames == FrameLayout::Unscanned {
            Arc::make_mut(&mut self.data).frames = FrameLayout::Irregular;
        }
        self
    }
}

impl Deref for Entry {
    type Target = EntryData;

    fn deref(&self) -> &EntryData {
        &self.data
    }
}

impl EntryBuilder {
    /// Creates a builder for a file whose data set starts at `data_offset` and uses the transfer
    /// syntax `syntax`.
    pub fn new(syntax: &str, data_offset: usize) -> Self {
        Self::with_memory(syntax, data_offset, Reservation::empty())
    }

    /// Like [`EntryBuilder::new`], but starts with memory that has already been reserved.
    pub(crate) fn with_memory(syntax: &str, data_offset: usize, memory: Reservation) -> Self {
        Self {
            syntax: syntax.to_owned(),
            data_offset: data_offset as u64,
            missing_prefix_bytes: data_offset,
            next_offset: 0,
            inflater: (syntax == transfer_syntax::DEFLATED).then(Inflater::new),
            header: Ok(HeaderEncoder::new(transfer_syntax::encoding(syntax))),
            fragment_scanner: None,
            memory,
        }
    }

    /// Returns whether the builder is still looking for the end of the header.
    pub(crate) fn is_within_header(&self) -> bool {
        self.header.as_ref().is_ok_and(|header| !header.has_ended())
    }

    /// Returns whether further bytes can change the entry.
    pub(crate) fn needs_input(&self) -> bool {
        let scanner = self.fragment_scanner.as_ref();
        self.is_within_header() || scanner.is_some_and(|scanner| !scanner.has_ended())
    }

    /// Skips the rest of a long value or of a fragment. Returns the offset in the file at which the
    /// input must continue.
    pub fn skip_to_needed_offset(&mut self) -> u64 {
        self.next_offset += match (&mut self.header, &mut self.fragment_scanner) {
            _ if self.inflater.is_some() => 0,
            (_, Some(scanner)) => scanner.skip_ahead(),
            (Ok(header), None) => header.skip_ahead(),
            (Err(_), None) => 0,
        };
        self.next_offset
    }

    /// Consumes the next bytes of the file.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.next_offset += bytes.len() as u64;
        let (prefix, data) = bytes.split_at(self.missing_prefix_bytes.min(bytes.len()));
        self.missing_prefix_bytes -= prefix.len();
        let result = match self.inflater.take() {
            Some(mut inflater) => {
                let result = self.feed_deflated(&mut inflater, data);
                self.inflater = Some(inflater);
                result
            }
            None => self.feed_data_set(data),
        };
        if let Err(error) = result {
            self.header = Err(error);
            self.fragment_scanner = None;
            self.memory.shrink_to(0);
        }
    }

    /// Like [`EntryBuilder::feed`], but uses a parser thread while the header is being parsed.
    pub async fn feed_async(mut self, bytes: Bytes) -> Self {
        if !self.is_within_header() {
            self.feed(&bytes);
            return self;
        }
        let feed = move || {
            self.feed(&bytes);
            self
        };
        budget::run_parser(feed).await
    }

    fn feed_deflated(
        &mut self,
        inflater: &mut Inflater,
        mut bytes: &[u8],
    ) -> Result<(), BuildError> {
        let mut buffer = [0; INFLATE_STEP_BYTES];
        while self.is_within_header() {
            let inflated_bytes = inflater.step(&mut bytes, &mut buffer);
            if inflated_bytes == 0 {
                break;
            }
            self.feed_data_set(&buffer[..inflated_bytes])?;
        }
        Ok(())
    }

    fn feed_data_set(&mut self, mut bytes: &[u8]) -> Result<(), BuildError> {
        let Ok(header) = &mut self.header else {
            return Ok(());
        };
        while !header.has_ended() && !bytes.is_empty() {
            let step_bytes = bytes.len().min(HEADER_STEP_BYTES);
            reserve(&mut self.memory, header.memory_bytes_max(step_bytes))?;
            let mut step = &bytes[..step_bytes];
            header.feed(&mut step)?;
            bytes = &bytes[step_bytes - step.len()..];
            if let Some(pixels) = header.landmarks().pixel_data
                && pixels.length.is_none()
                && !transfer_syntax::has_native_pixel_data(&self.syntax)
            {
                let offset = self.data_offset + pixels.value_offset;
                self.fragment_scanner = Some(FragmentScanner::new(offset));
            }
        }
        if let Some(scanner) = &mut self.fragment_scanner {
            for step in bytes.chunks(SCAN_STEP_BYTES) {
                scanner.feed(step);
                let needed_bytes = header.memory_bytes_max(0) + scanner.memory_bytes_max();
                reserve(&mut self.memory, needed_bytes)?;
            }
        }
        Ok(())
    }

    /// Returns the entry for a file of `size_bytes`.
    ///
    /// # Errors
    ///
    /// Fails if the header is too long or malformed, or if memory was not available.
    pub fn finish(mut self, size_bytes: u64) -> Result<Entry, BuildError> {
        let header = self.header?;
        let landmarks = header.landmarks();
        let in_file = |offset: u64| self.data_offset + offset;
        let frames = match (landmarks.pixel_data, self.fragment_scanner) {
            (None, _) => FrameLayout::NoPixelData,
            (Some(_), Some(scanner)) => frame_layout::encapsulated(&header, scanner, &self.syntax),
            (Some(pixels), None) if transfer_syntax::has_native_pixel_data(&self.syntax) => {
                let end_offset = self.inflater.is_none().then_some(size_bytes);
                frame_layout::native(&header, &pixels, self.data_offset, end_offset)
            }
            (Some(_), None) => FrameLayout::Irregular,
        };
        let pixel_data = landmarks.pixel_data;
        let data = EntryData {
            data_offset: self.data_offset,
            pixel_element_offset: pixel_data.map_or(0, |pixels| in_file(pixels.header_offset)),
            frame_tables_offset: landmarks.frame_tables_offset.map(in_file),
            character_set: header.character_set().to_owned(),
            frames,
            document: locate_document(&header, self.data_offset),
            metadata: RawValue::from_string(header.finish(&self.syntax)?)
                .map_err(|_| TemplateTooLong)?,
            syntax: self.syntax,
        };
        self.memory.shrink_to(data.memory_bytes());
        Ok(Entry::new(Arc::new(data), Arc::new(self.memory)))
    }

    /// Like [`EntryBuilder::finish`], but uses a parser thread if the entry is large.
    ///
    /// # Errors
    ///
    /// See [`EntryBuilder::finish`].
    pub async fn finish_async(self, size_bytes: u64) -> Result<Entry, BuildError> {
        const SMALL_BUILDER_BYTES: u64 = 1 << 20;
        if self.memory.bytes() <= SMALL_BUILDER_BYTES {
            return self.finish(size_bytes);
        }
        budget::run_parser(move || self.finish(size_bytes)).await
    }
}

fn reserve(memory: &mut Reservation, needed_bytes: u64) -> Result<(), BuildError> {
    if needed_bytes <= memory.bytes() {
        return Ok(());
    }
    memory
        .try_grow_to(needed_bytes)
        .map_err(|_| BuildError::Memory { needed_bytes })
}

fn locate_document(header: &HeaderEncoder, data_offset: u64) -> Option<Document> {
    let element = header.landmarks().document?;
    let padded_length = u64::from(element.length?);
    let declared_length = header.first_value(tags::ENCAPSULATED_DOCUMENT_LENGTH);
    let length = declared_length
        .and_then(|length| length.as_u64())
        .filter(|length| length.checked_add(1) == Some(padded_length));
    let media_type = header.first_value(tags::MIME_TYPE_OF_ENCAPSULATED_DOCUMENT);
    let media_type = media_type.as_ref().and_then(|value| value.as_str());
    Some(Document {
        offset: data_offset + element.value_offset,
        length: length.unwrap_or(padded_length),
        media_type: media_type.unwrap_or_default().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::{Compression, write::DeflateEncoder};
    use pacsvault_dicom::{Encoding, dataset::DataSet};

    use super::*;

    /// 17 kB of deflated input contain 250 person names with 32,000 values each. As a tree of JSON
    /// values, they need more than 4 GiB.
    #[test]
    fn deflated_header_with_millions_of_values_is_not_indexed() {
        let mut file = DeflateEncoder::new(Vec::new(), Compression::fast());
        for number in 0..250_u8 {
            let header = [0x41, 0, number, 0x10, b'P', b'N', 0, 0xfa];
            file.write_all(&header).expect("written");
            file.write_all(&b"a\\".repeat(32_000)).expect("written");
        }
        let file = file.finish().expect("written");
        let mut builder = EntryBuilder::new(transfer_syntax::DEFLATED, 0);
        builder.feed(&file);
        let result = builder.finish(file.len() as u64);
        assert_eq!(result.err(), Some(TemplateTooLong.into()));
    }

    #[test]
    fn implausible_frame_count_yields_no_frames() {
        for (rows, frames) in [(0, "4000000000"), (1, "4000000000"), (1, "1000000")] {
            let mut image = DataSet::default();
            image.push_text(0x0028_0008, frames, "");
            image.push_u16(0x0028_0010, rows);
            image.push_u16(0x0028_0011, 1);
            image.push_u16(0x0028_0100, 8);
            let pixels = [
                0xe0, 0x7f, 0x10, 0, b'O', b'B', 0, 0, 0xfe, 0xff, 0xff, 0xff, 1,
            ];
            let mut builder = EntryBuilder::new(transfer_syntax::EXPLICIT_LITTLE, 0);
            let file = [&image.write(Encoding::EXPLICIT_LITTLE)[..], &pixels].concat();
            builder.feed(&file);
            let entry = builder
                .finish(file.len() as u64)
                .expect("the header is within the limit");
            assert_eq!(entry.frames, FrameLayout::Irregular);
        }
    }

    #[test]
    fn memory_does_not_depend_on_the_size_of_a_document() {
        let mut document = DataSet::default();
        document.push_bytes(tags::ENCAPSULATED_DOCUMENT, vec![1; 20 << 20]);
        document.push_text(
            tags::MIME_TYPE_OF_ENCAPSULATED_DOCUMENT,
            "application/pdf",
            "",
        );
        let file = document.write(Encoding::EXPLICIT_LITTLE);
        let mut builder = EntryBuilder::new(transfer_syntax::EXPLICIT_LITTLE, 0);
        builder.feed(&file);
        assert!(builder.memory.bytes() < 1 << 20);
        let entry = builder.finish(file.len() as u64);
        let expected = Document {
            offset: 12,
            length: 20 << 20,
            media_type: "application/pdf".to_owned(),
        };
        assert_eq!(entry.expect("an entry").document, Some(expected));
    }
}
