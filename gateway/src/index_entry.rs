//! The entries of the [series index](crate::series_index), and how they are built from the bytes of
//! an instance.
//!
//! # Invariants
//!
//! - Inflating, parsing and encoding a header each multiply its size. The memory for each step is
//!   reserved for the current peer before the step begins.
//! - A builder never waits for memory. If memory is not available, it releases its buffers and
//!   reports the amount that it lacked. Storing an instance therefore does not depend on its entry.

use std::{collections::BTreeMap, ops::Deref, sync::Arc};

use bytes::Bytes;
use pacsvault_dicom::{
    Encoding,
    dataset::{DataSet, Value},
    json,
    parser::{
        fragments::{FragmentScanner, Frame, ITEMS_MAX},
        strict::{self, PartialDataSet},
    },
    tags, transfer_syntax,
};
use pacsvault_gateway_net::budget::{self, Reservation};
use pacsvault_model::ids::Uid;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, value::RawValue};

use crate::{convert::YBR_FULL_422, inflate};

/// The version of the entry format. Increment it whenever the same instance would produce a
/// different entry. Entries of other versions are ignored and rebuilt.
pub(crate) const ENTRY_FORMAT_VERSION: u32 = 3;
/// The maximum size of a header that [`EntryBuilder`] buffers.
const HEADER_BYTES_MAX: usize = 64 << 20;
/// The number of bytes of a deflated data set that are inflated.
const INFLATED_BYTES_MAX: u64 = 16 << 20;
/// The size limits with which encoding the metadata is attempted, in order. The last one is the
/// maximum size of the metadata of an instance.
const METADATA_BYTES: [usize; 3] = [128 << 10, 2 << 20, 32 << 20];
/// The memory for a frame with one byte range.
const FRAME_MEMORY_BYTES: u64 = 64;
/// The amount of input after which the memory of the fragment scanner is reserved again.
const SCAN_STEP_BYTES: usize = 128 << 10;
/// The attributes that describe the frames have short values. A longer one is invalid.
const IMAGE_ATTRIBUTE_BYTES_MAX: usize = 256;

/// The indexed data of one instance. The serialized field names are part of the stored format.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EntryData {
    /// The [`ENTRY_FORMAT_VERSION`] of the gateway that built the entry.
    #[serde(rename = "form")]
    pub(crate) format_version: u32,
    /// The SOP Instance UID.
    pub instance: String,
    /// The write ID of the content that the entry describes.
    #[serde(rename = "attempt")]
    pub write_id: String,
    /// The Transfer Syntax UID.
    pub syntax: String,
    /// The byte offset of the data set in the file.
    #[serde(rename = "data_at")]
    pub data_offset: u64,
    /// The byte offset of the pixel data element in the file, or 0 if the instance has none.
    #[serde(rename = "pixels_at")]
    pub pixel_element_offset: u64,
    /// The attributes as DICOM JSON, without the pixel data.
    pub metadata: Box<RawValue>,
    /// The byte ranges of each frame, in order. `None` means that finding them requires a scan of
    /// the entire file. An empty list means that the frames cannot be read as byte ranges.
    pub frames: Option<Vec<Frame>>,
}

/// An entry that is charged to the memory budget of a peer. Clones share the data.
#[derive(Debug, Clone)]
pub struct Entry {
    data: Arc<EntryData>,
    _memory: Arc<Reservation>,
}

/// The reason why no entry was built.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    #[error(
        "the header exceeds an indexing limit: 64 MiB, two million elements, or 32 MiB as DICOM \
         JSON"
    )]
    TooLong,
    #[error("cannot reserve {needed_bytes} bytes of memory")]
    Memory { needed_bytes: u64 },
}

/// Builds the [`Entry`] of an instance from its bytes, which must be fed in order from the start of
/// the file.
pub struct EntryBuilder {
    syntax: String,
    data_offset: usize,
    head: Vec<u8>,
    /// The length of `head` at which the next attempt to parse the header is made.
    next_parse_len: usize,
    /// The DICOM JSON, once the end of the header has been found.
    metadata: Option<String>,
    image: ImageAttributes,
    fragment_scanner: Option<FragmentScanner>,
    /// The file offset and length of native (not encapsulated) pixel data.
    native_pixels: Option<(u64, u64)>,
    /// The file offset of the pixel data element.
    pixel_element_offset: u64,
    memory: Reservation,
    error: Option<BuildError>,
}

/// The attributes that determine the number and the size of the frames.
#[derive(Default)]
struct ImageAttributes {
    frame_count: Option<u64>,
    rows: Option<u64>,
    columns: Option<u64>,
    samples_per_pixel: Option<u64>,
    bits_allocated: Option<u64>,
    is_subsampled: bool,
}

impl EntryData {
    /// Estimates the memory that the entry uses, including its place in an index.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let frame_bytes = |frame: &Frame| 48 + 16 * frame.capacity();
        let frames_bytes: usize = self.frames.iter().flatten().map(frame_bytes).sum();
        let text_bytes = 2 * self.instance.len() + self.write_id.len() + self.syntax.len();
        (512 + text_bytes + self.metadata.get().len() + frames_bytes) as u64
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

    /// Records that there are no frames, if none have been found.
    pub(crate) fn with_frames_known(mut self) -> Self {
        Arc::make_mut(&mut self.data).frames.get_or_insert_default();
        self
    }
}

impl Deref for Entry {
    type Target = EntryData;

    fn deref(&self) -> &EntryData {
        &self.data
    }
}

impl ImageAttributes {
    /// Reads the values in the same way as they appear in the metadata.
    fn new(data_set: &DataSet, encoding: Encoding) -> Self {
        let wanted_tags = [
            tags::NUMBER_OF_FRAMES,
            tags::ROWS,
            tags::COLUMNS,
            tags::SAMPLES_PER_PIXEL,
            tags::BITS_ALLOCATED,
            tags::PHOTOMETRIC_INTERPRETATION,
        ];
        let last_short_element = |tag: &u32| {
            let mut elements = data_set.elements.iter();
            let element = elements.rfind(|element| element.tag == *tag)?;
            matches!(&element.value, Value::Bytes(bytes) if bytes.len() <= IMAGE_ATTRIBUTE_BYTES_MAX)
                .then(|| element.clone())
        };
        let selected = DataSet {
            elements: wanted_tags.iter().filter_map(last_short_element).collect(),
        };
        let members: BTreeMap<String, Json> =
            json::encode_data_set(&selected, encoding, None, METADATA_BYTES[0])
                .and_then(|text| serde_json::from_str(&text).ok())
                .unwrap_or_default();
        let first_value = |tag: u32| members.get(&json::tag_key(tag))?.get("Value")?.get(0);
        let number = |tag: u32| first_value(tag)?.as_u64();
        Self {
            frame_count: number(tags::NUMBER_OF_FRAMES),
            rows: number(tags::ROWS),
            columns: number(tags::COLUMNS),
            samples_per_pixel: number(tags::SAMPLES_PER_PIXEL),
            bits_allocated: number(tags::BITS_ALLOCATED),
            is_subsampled: first_value(tags::PHOTOMETRIC_INTERPRETATION)
                .is_some_and(|value| value == YBR_FULL_422),
        }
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
            data_offset,
            head: Vec::new(),
            next_parse_len: 0,
            metadata: None,
            image: ImageAttributes::default(),
            fragment_scanner: None,
            native_pixels: None,
            pixel_element_offset: 0,
            memory,
            error: None,
        }
    }

    /// Returns whether the builder is still looking for the end of the header.
    pub(crate) fn is_within_header(&self) -> bool {
        self.metadata.is_none() && self.error.is_none()
    }

    /// Returns whether further bytes can change the entry.
    pub(crate) fn needs_input(&self) -> bool {
        let scanner = self.fragment_scanner.as_ref();
        self.is_within_header() || scanner.is_some_and(|scanner| !scanner.has_ended())
    }

    /// Consumes the next bytes of the file.
    pub fn feed(&mut self, bytes: &[u8]) {
        let result = if self.is_within_header() {
            self.feed_header(bytes)
        } else {
            self.feed_fragments(bytes)
        };
        self.record(result);
    }

    /// Like [`EntryBuilder::feed`], but uses a parser thread if the header must be parsed.
    pub async fn feed_async(mut self, bytes: Bytes) -> Self {
        if !self.should_parse(self.head.len() + bytes.len()) {
            self.feed(&bytes);
            return self;
        }
        let feed = move || {
            self.feed(&bytes);
            self
        };
        budget::run_parser(feed).await
    }

    /// Looks for the end of the header in all bytes that have been fed.
    pub(crate) async fn parse_buffered(mut self) -> Self {
        self.next_parse_len = 0;
        self.feed_async(Bytes::new()).await
    }

    fn should_parse(&self, head_len: usize) -> bool {
        self.is_within_header()
            && head_len >= self.next_parse_len
            && self.syntax != transfer_syntax::DEFLATED
    }

    /// Releases the buffers if `result` is an error.
    fn record(&mut self, result: Result<(), BuildError>) {
        if let Err(error) = result {
            self.error = Some(error);
            self.head = Vec::new();
            self.metadata = None;
            self.fragment_scanner = None;
            self.memory.shrink_to(0);
        }
    }

    fn reserve(&mut self, needed_bytes: u64) -> Result<(), BuildError> {
        self.memory
            .try_grow_to(needed_bytes)
            .map_err(|_| BuildError::Memory { needed_bytes })
    }

    fn metadata_bytes(&self) -> u64 {
        self.metadata.as_ref().map_or(0, String::len) as u64
    }

    fn feed_header(&mut self, bytes: &[u8]) -> Result<(), BuildError> {
        if self.head.len() > HEADER_BYTES_MAX {
            return Err(BuildError::TooLong);
        }
        let head_len = self.head.len() + bytes.len();
        if head_len > self.head.capacity() {
            let capacity = head_len.max(self.head.len() / 2 * 3);
            self.reserve((self.head.len() + capacity) as u64)?;
            self.head.reserve_exact(capacity - self.head.len());
        }
        self.head.extend_from_slice(bytes);
        if self.should_parse(head_len) {
            self.next_parse_len = (head_len * 4).min(HEADER_BYTES_MAX);
            self.parse_header(false)?;
        }
        Ok(())
    }

    fn feed_fragments(&mut self, bytes: &[u8]) -> Result<(), BuildError> {
        for step in bytes.chunks(SCAN_STEP_BYTES) {
            let Some(scanner) = &mut self.fragment_scanner else {
                break;
            };
            scanner.feed(step);
            let scanner_bytes = scanner.memory_bytes_max();
            self.reserve(self.metadata_bytes() + scanner_bytes)?;
        }
        Ok(())
    }

    /// Parses the buffered bytes up to the pixel data. `at_end` means that no more bytes will
    /// follow, so the header counts as complete even if no pixel data is found.
    fn parse_header(&mut self, at_end: bool) -> Result<(), BuildError> {
        let mut used_bytes = self.head.capacity() as u64;
        let head = Bytes::from(std::mem::take(&mut self.head));
        let encoding = transfer_syntax::encoding(&self.syntax);
        let mut data = head.slice(self.data_offset.min(head.len())..);
        if self.syntax == transfer_syntax::DEFLATED {
            // If the stream is corrupt, use the bytes that were inflated before the error.
            let size = inflate::measure(&data, INFLATED_BYTES_MAX);
            used_bytes += size.bytes;
            self.reserve(used_bytes)?;
            data = inflate::inflate(&data, &size);
        }
        let size = strict::measure(&data, encoding);
        if !size.has_pixel_data && !at_end {
            drop(data);
            self.head = head.into();
            return Ok(());
        }
        if size.element_count > strict::ELEMENTS_MAX {
            return Err(BuildError::TooLong);
        }
        used_bytes += size.memory_bytes();
        self.reserve(used_bytes)?;
        let parsed = strict::parse_until_pixel_data(&data, encoding);
        self.metadata = Some(self.encode(&parsed, size.bytes, used_bytes)?);
        self.image = ImageAttributes::new(&parsed.data_set, encoding);
        if let Some(pixels) = parsed.pixels {
            let file_offset = self.data_offset as u64 + pixels.value_offset;
            self.pixel_element_offset = file_offset - if encoding.explicit { 12 } else { 8 };
            match pixels.length {
                // The frames of these transfer syntaxes cannot be served as stored.
                _ if [transfer_syntax::DEFLATED, transfer_syntax::EXPLICIT_BIG]
                    .contains(&self.syntax.as_str()) => {}
                Some(length) => self.native_pixels = Some((file_offset, u64::from(length))),
                None => {
                    self.fragment_scanner = Some(FragmentScanner::new(file_offset));
                    let start = usize::try_from(pixels.value_offset).unwrap_or(usize::MAX);
                    self.feed_fragments(data.get(start..).unwrap_or_default())?;
                }
            }
        }
        drop((parsed, data, head));
        let scanner = self.fragment_scanner.as_ref();
        let scanner_bytes = scanner.map_or(0, FragmentScanner::memory_bytes_max);
        self.memory.shrink_to(self.metadata_bytes() + scanner_bytes);
        Ok(())
    }

    /// Returns the DICOM JSON of a header of `header_bytes`. `used_bytes` are already in use.
    fn encode(
        &mut self,
        parsed: &PartialDataSet,
        header_bytes: u64,
        used_bytes: u64,
    ) -> Result<String, BuildError> {
        let encoding = transfer_syntax::encoding(&self.syntax);
        for bytes_max in METADATA_BYTES {
            // The text is copied when it grows, and converting one value to UTF-8 can triple it.
            let text_bytes = bytes_max as u64 / 2 * 3;
            let value_bytes = 3 * header_bytes.min(bytes_max as u64);
            self.reserve(used_bytes + text_bytes + value_bytes)?;
            let pixels = parsed.pixels.as_ref();
            if let Some(mut text) =
                json::encode_data_set(&parsed.data_set, encoding, pixels, bytes_max)
            {
                text.shrink_to_fit();
                return Ok(text);
            }
        }
        Err(BuildError::TooLong)
    }

    /// Returns the entry for a file of `size_bytes`.
    ///
    /// # Errors
    ///
    /// Fails if the header is too long or memory was not available.
    pub fn finish(
        mut self,
        instance: &Uid,
        write_id: String,
        size_bytes: u64,
    ) -> Result<Entry, BuildError> {
        if self.is_within_header() {
            self.parse_header(true)?;
        }
        if let Some(error) = self.error {
            return Err(error);
        }
        let frame_count = usize::try_from(self.image.frame_count.unwrap_or(1))
            .unwrap_or(1)
            .max(1);
        let frames = match (self.fragment_scanner.take(), self.native_pixels) {
            (Some(scanner), _) => scanner.finish(frame_count),
            (None, Some(pixels)) => Some(self.native_frames(pixels, frame_count, size_bytes)?),
            (None, None) => Some(Vec::new()),
        };
        let metadata = self.metadata.take().unwrap_or_default();
        let data = EntryData {
            format_version: ENTRY_FORMAT_VERSION,
            instance: instance.to_string(),
            write_id,
            syntax: self.syntax,
            data_offset: self.data_offset as u64,
            pixel_element_offset: self.pixel_element_offset,
            metadata: RawValue::from_string(metadata).map_err(|_| BuildError::TooLong)?,
            frames,
        };
        self.memory.shrink_to(data.memory_bytes());
        Ok(Entry::new(Arc::new(data), Arc::new(self.memory)))
    }

    /// Like [`EntryBuilder::finish`], but uses a parser thread if the header must be parsed.
    ///
    /// # Errors
    ///
    /// See [`EntryBuilder::finish`].
    pub async fn finish_async(
        self,
        instance: &Uid,
        write_id: String,
        size_bytes: u64,
    ) -> Result<Entry, BuildError> {
        if !self.is_within_header() {
            return self.finish(instance, write_id, size_bytes);
        }
        let instance = instance.clone();
        budget::run_parser(move || self.finish(&instance, write_id, size_bytes)).await
    }

    /// Returns the frames of native pixel data at a file offset and with a length, or no frames if
    /// the attributes are inconsistent.
    fn native_frames(
        &mut self,
        (offset, length): (u64, u64),
        frame_count: usize,
        size_bytes: u64,
    ) -> Result<Vec<Frame>, BuildError> {
        // With 4:2:2 subsampling, each pixel takes two samples on average (`SPEC: PS3.3
        // §C.7.6.3.1.2`).
        let samples = if self.image.is_subsampled {
            Some(2)
        } else {
            self.image.samples_per_pixel.or(Some(1))
        };
        let factors = [
            self.image.rows,
            self.image.columns,
            samples,
            self.image.bits_allocated,
        ];
        let frame_bits = factors
            .into_iter()
            .try_fold(1_u64, |frame_bits, factor| frame_bits.checked_mul(factor?));
        let frame_bytes = frame_bits
            .filter(|frame_bits| *frame_bits > 0 && frame_bits % 8 == 0)
            .map(|frame_bits| frame_bits / 8);
        let frame_bytes = frame_bytes.filter(|frame_bytes| {
            frame_bytes
                .checked_mul(frame_count as u64)
                .is_some_and(|total| total <= length)
        });
        // The dimensions and the length are untrusted, so bound the frame count by the
        // actual file size. The last frame may be truncated, but must start within the
        // file.
        let available_bytes = size_bytes.saturating_sub(offset);
        let frame_bytes = frame_bytes.filter(|frame_bytes| {
            frame_count <= ITEMS_MAX && (frame_count as u64 - 1) * frame_bytes < available_bytes
        });
        let Some(frame_bytes) = frame_bytes else {
            return Ok(Vec::new());
        };
        self.reserve(self.metadata_bytes() + frame_count as u64 * FRAME_MEMORY_BYTES)?;
        let frame = |index: u64| vec![(offset + index * frame_bytes, frame_bytes)];
        Ok((0..frame_count as u64).map(frame).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::{Compression, write::DeflateEncoder};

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
        let uid = "1.2".parse().expect("a UID");
        let result = builder.finish(&uid, String::new(), file.len() as u64);
        assert_eq!(result.err(), Some(BuildError::TooLong));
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
                .finish(
                    &"1.2".parse().expect("a UID"),
                    String::new(),
                    file.len() as u64,
                )
                .expect("the header is within the limit");
            assert_eq!(entry.frames, Some(Vec::new()));
        }
    }
}
