//! Checks that a data set is complete, while its bytes are streamed.
//!
//! A sender may delete its copy of an instance once the archive has acknowledged it. An instance
//! that the sender has truncated must therefore be rejected, even if the transfer itself succeeded.
//!
//! The check follows the element headers and skips the values, so it needs constant memory. It does
//! not look inside values of a defined length, and does not decode compressed frames. A data set
//! that ends exactly between two top-level elements is detected only if it lacks its pixel data.

use std::io::{self, BufRead, BufReader, Read, Seek};

use flate2::{Decompress, FlushDecompress, Status};

use super::walker::{ChunkWalker, ElementLocation, MalformedDataSet, Piece, Token};
use crate::{
    encoding::Encoding,
    tags,
    transfer_syntax::{self, DataSetFormat},
};

/// Pixel Data Provider URL, which replaces the pixel data in the JPIP transfer syntaxes.
const PIXEL_DATA_PROVIDER_URL: u32 = 0x0028_7fe0;
/// The private element in which some Philips CT scanners (`ELSCINT1`) store compressed pixels instead.
pub(crate) const ELSCINT_PIXEL_DATA: u32 = 0x07a1_100a;
/// The attributes that determine the size of the pixel data have values of at most this length.
const IMAGE_VALUE_BYTES_MAX: u32 = 16;
/// The most bytes that a deflated data set may inflate to. It bounds the time that a check takes.
pub const INFLATED_BYTES_MAX: u64 = 1 << 30;
const INFLATE_BUFFER_BYTES: usize = 16 << 10;

/// The reason why a data set is not known to be complete. The messages contain no patient data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Incomplete {
    #[error("element {} lacks its last {missing_bytes} bytes", format_tag(*.tag))]
    Value { tag: u32, missing_bytes: u64 },
    #[error("the data set ends within an element header")]
    Header,
    #[error("a sequence or the pixel data has no closing delimiter")]
    Delimiter,
    #[error("{} at offset {}", .0.reason, .0.offset)]
    Malformed(MalformedDataSet),
    #[error("the image has no pixel data")]
    NoPixelData,
    #[error("the pixel data has {actual_bytes} of {expected_bytes} bytes")]
    PixelBytes {
        actual_bytes: u64,
        expected_bytes: u64,
    },
    #[error("the pixel data has {fragments} fragments for {frames} frames")]
    Fragments { fragments: u64, frames: u64 },
    #[error("the deflated data set is truncated or corrupt")]
    Deflate,
    #[error("the deflated data set inflates to more than 1 GiB")]
    InflatedSize,
}

fn format_tag(tag: u32) -> String {
    format!("({:04X},{:04X})", tag >> 16, tag & 0xffff)
}

/// Checks one data set. Pass all of its bytes to [`feed`](Self::feed), and then call
/// [`finish`](Self::finish).
pub struct CompletenessCheck {
    elements: Findings,
    inflater: Option<Inflater>,
    /// The transfer syntax, or `None` if it is private.
    syntax: Option<&'static transfer_syntax::TransferSyntax>,
}

impl CompletenessCheck {
    /// Starts the check of a data set that is encoded in `format`, and whose pixel data is in the
    /// transfer syntax with the UID `syntax`.
    pub fn new(syntax: &str, format: DataSetFormat) -> Self {
        Self {
            elements: Findings::new(format.encoding),
            inflater: format.is_deflated.then(|| Inflater {
                state: Decompress::new(false),
                result: None,
            }),
            syntax: transfer_syntax::lookup(syntax),
        }
    }

    /// Returns whether the input is inflated, in which case [`feed`](Self::feed) can be slow.
    pub fn inflates(&self) -> bool {
        self.inflater.is_some()
    }

    /// Consumes the next bytes of the data set.
    pub fn feed(&mut self, bytes: &[u8]) {
        match &mut self.inflater {
            Some(inflater) => inflater.feed(bytes, &mut self.elements),
            None => self.elements.feed(bytes),
        }
    }

    /// Consumes a data set of `size_bytes` from the current position of `file`. Values are skipped
    /// without being read.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read.
    pub fn feed_file(&mut self, file: impl Read + Seek, size_bytes: u64) -> io::Result<()> {
        let mut file = BufReader::new(file);
        let mut remaining_bytes = size_bytes;
        while remaining_bytes > 0 {
            let buffered = file.fill_buf()?;
            let count = clamp_len(remaining_bytes, buffered);
            if count == 0 {
                break;
            }
            self.feed(&buffered[..count]);
            file.consume(count);
            remaining_bytes -= count as u64;
            if !self.inflates() && self.elements.image_value.is_none() {
                let skipped_bytes = self.elements.chunks.skip(remaining_bytes);
                file.seek_relative(skipped_bytes.cast_signed())?;
                remaining_bytes -= skipped_bytes;
            }
        }
        Ok(())
    }

    /// Returns whether Pixel Data (7FE0,0010) is encapsulated, or `None` if it has not been seen.
    pub fn is_encapsulated(&self) -> Option<bool> {
        self.elements.is_encapsulated
    }

    /// Returns the result for the bytes that were fed.
    ///
    /// # Errors
    ///
    /// Fails if the data set is truncated, or has less pixel data than its attributes declare.
    pub fn finish(&self) -> Result<(), Incomplete> {
        if let Some(inflater) = &self.inflater {
            inflater.result.clone().ok_or(Incomplete::Deflate)??;
        }
        self.elements.check_structure()?;
        // A private transfer syntax can store pixel data in any way.
        let Some(syntax) = self.syntax else {
            return Ok(());
        };
        // One fragment of a video can contain several frames (`SPEC: PS3.5 §8.2.5`).
        let is_video = syntax.frame_media_type.starts_with("video/");
        self.elements
            .image
            .check(self.elements.pixel_data, is_video)
    }
}

struct Inflater {
    state: Decompress,
    /// Set when the deflated stream has ended or failed.
    result: Option<Result<(), Incomplete>>,
}

impl Inflater {
    fn feed(&mut self, mut bytes: &[u8], elements: &mut Findings) {
        let mut buffer = [0; INFLATE_BUFFER_BYTES];
        while self.result.is_none() {
            let read_before = self.state.total_in();
            let written_before = self.state.total_out();
            let status = self
                .state
                .decompress(bytes, &mut buffer, FlushDecompress::None);
            let read = clamp_len(self.state.total_in() - read_before, bytes);
            let written = clamp_len(self.state.total_out() - written_before, &buffer);
            bytes = &bytes[read..];
            elements.feed(&buffer[..written]);
            match status {
                Err(_) => self.result = Some(Err(Incomplete::Deflate)),
                Ok(_) if self.state.total_out() > INFLATED_BYTES_MAX => {
                    self.result = Some(Err(Incomplete::InflatedSize));
                }
                Ok(Status::StreamEnd) => self.result = Some(Ok(())),
                Ok(_) if read == 0 && written == 0 => return,
                Ok(_) => {}
            }
        }
    }
}

/// Returns `length`, but at most the length of `bytes`.
fn clamp_len(length: u64, bytes: &[u8]) -> usize {
    usize::try_from(length).map_or(bytes.len(), |length| length.min(bytes.len()))
}

/// The top-level pixel data, as far as it has been seen.
#[derive(Clone, Copy)]
enum PixelData {
    Absent,
    /// The data set refers to pixel data that is stored elsewhere.
    Referenced,
    Native {
        bytes: u64,
    },
    /// `items` includes the Basic Offset Table.
    Encapsulated {
        items: u64,
    },
}

/// Collects the facts about an uncompressed data set.
struct Findings {
    chunks: ChunkWalker,
    malformed: Option<MalformedDataSet>,
    /// The latest element and the received part of its value, if it describes the image.
    image_value: Option<(ElementLocation, Vec<u8>)>,
    image: ImageSize,
    pixel_data: PixelData,
    is_encapsulated: Option<bool>,
}

impl Findings {
    fn new(encoding: Encoding) -> Self {
        Self {
            chunks: ChunkWalker::new(encoding, 0),
            malformed: None,
            image_value: None,
            image: ImageSize::default(),
            pixel_data: PixelData::Absent,
            is_encapsulated: None,
        }
    }

    fn feed(&mut self, mut bytes: &[u8]) {
        while self.malformed.is_none() {
            let is_top_level = self.chunks.walker.is_at_top_level();
            match self.chunks.next(&mut bytes) {
                Err(error) => self.malformed = Some(error),
                Ok(None) => return,
                Ok(Some(Piece::Token(Token::Element(element)))) if is_top_level => {
                    self.begin_top_level_element(element)
                }
                Ok(Some(Piece::Token(token))) => {
                    if let (Token::Fragment(_), PixelData::Encapsulated { items }) =
                        (token, &mut self.pixel_data)
                    {
                        *items += u64::from(self.chunks.walker.top_level_tag() == tags::PIXEL_DATA);
                    }
                }
                Ok(Some(Piece::Data(data))) => {
                    if let Some((_, value)) = &mut self.image_value {
                        value.extend_from_slice(data);
                    }
                }
            }
            if let Some((element, value)) = self
                .image_value
                .take_if(|_| self.chunks.missing_bytes() == 0)
            {
                self.image.set(element.tag, &value, element.encoding);
            }
        }
    }

    fn begin_top_level_element(&mut self, element: ElementLocation) {
        if element.tag == tags::PIXEL_DATA {
            self.is_encapsulated = Some(element.length.is_none());
        }
        match (element.tag, element.length) {
            (tags::PIXEL_DATA, None) => self.pixel_data = PixelData::Encapsulated { items: 0 },
            (tag, Some(length)) if tags::is_pixel_data(tag) => {
                self.pixel_data = PixelData::Native {
                    bytes: length.into(),
                }
            }
            (PIXEL_DATA_PROVIDER_URL | ELSCINT_PIXEL_DATA, _) => {
                self.pixel_data = PixelData::Referenced
            }
            (tags::SAMPLES_PER_PIXEL..=tags::BITS_ALLOCATED, Some(1..=IMAGE_VALUE_BYTES_MAX)) => {
                self.image_value = Some((element, Vec::new()));
            }
            _ => {}
        }
    }

    fn check_structure(&self) -> Result<(), Incomplete> {
        let missing_bytes = self.chunks.missing_bytes();
        match &self.malformed {
            Some(error) => Err(Incomplete::Malformed(error.clone())),
            None if self.chunks.can_end() => Ok(()),
            None if missing_bytes > 0 => Err(Incomplete::Value {
                tag: self.chunks.walker.top_level_tag(),
                missing_bytes,
            }),
            None if self.chunks.walker.is_at_top_level() => Err(Incomplete::Header),
            None => Err(Incomplete::Delimiter),
        }
    }
}

/// The attributes that determine the size of the pixel data. A missing or invalid value is zero.
#[derive(Default)]
struct ImageSize {
    rows: u64,
    columns: u64,
    samples_per_pixel: u64,
    bits_allocated: u64,
    frames: u64,
    /// Whether each pixel takes two samples on average (`SPEC: PS3.3 §C.7.6.3.1.2`).
    is_subsampled: bool,
}

impl ImageSize {
    fn set(&mut self, tag: u32, value: &[u8], encoding: Encoding) {
        let number = value
            .first_chunk()
            .map_or(0, |bytes| u64::from(encoding.u16(*bytes)));
        let text = str::from_utf8(value)
            .unwrap_or_default()
            .trim_matches([' ', '\0']);
        match tag {
            tags::ROWS => self.rows = number,
            tags::COLUMNS => self.columns = number,
            tags::SAMPLES_PER_PIXEL => self.samples_per_pixel = number,
            tags::BITS_ALLOCATED => self.bits_allocated = number,
            tags::NUMBER_OF_FRAMES => self.frames = text.parse().unwrap_or(0),
            tags::PHOTOMETRIC_INTERPRETATION => self.is_subsampled = text.ends_with("_422"),
            _ => {}
        }
    }

    /// Checks that `pixel_data` is large enough for the image. An object whose attributes do not
    /// describe an image passes.
    fn check(&self, pixel_data: PixelData, is_video: bool) -> Result<(), Incomplete> {
        let samples = if self.is_subsampled {
            2
        } else {
            self.samples_per_pixel.max(1)
        };
        let frames = self.frames.max(1);
        // Frames of one bit per pixel are not padded to whole bytes (`SPEC: PS3.5 §8.1.1`).
        let expected_bytes = [self.rows, self.columns, samples, self.bits_allocated]
            .into_iter()
            .fold(frames, u64::saturating_mul)
            .div_ceil(8);
        let required_fragments = if is_video { 1 } else { frames };
        match pixel_data {
            _ if expected_bytes == 0 => Ok(()),
            PixelData::Absent => Err(Incomplete::NoPixelData),
            PixelData::Native { bytes } if bytes < expected_bytes => Err(Incomplete::PixelBytes {
                actual_bytes: bytes,
                expected_bytes,
            }),
            PixelData::Encapsulated { items } if items <= required_fragments => {
                Err(Incomplete::Fragments {
                    fragments: items.saturating_sub(1),
                    frames,
                })
            }
            PixelData::Referenced | PixelData::Native { .. } | PixelData::Encapsulated { .. } => {
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::{Compression, write::DeflateEncoder};

    use super::*;
    use crate::{
        dataset::DataSet,
        transfer_syntax::{DEFLATED, EXPLICIT_LITTLE},
    };

    const JPEG: &str = "1.2.840.10008.1.2.4.50";
    const H264: &str = "1.2.840.10008.1.2.4.102";
    const ITEM: &[u8] = b"\xfe\xff\x00\xe0";
    const SEQUENCE_END: &[u8] = b"\xfe\xff\xdd\xe0\0\0\0\0";

    /// Returns the attributes of an image with 3 by 2 pixels.
    fn attributes(frames: &str, bits_allocated: u16) -> Vec<u8> {
        let mut image = DataSet::default();
        image.push_text(tags::NUMBER_OF_FRAMES, frames, "");
        image.push_u16(tags::ROWS, 3);
        image.push_u16(tags::COLUMNS, 2);
        image.push_u16(tags::BITS_ALLOCATED, bits_allocated);
        image.write(Encoding::EXPLICIT_LITTLE)
    }

    fn native(length: u8) -> Vec<u8> {
        let header = [0xe0, 0x7f, 0x10, 0, b'O', b'B', 0, 0, length, 0, 0, 0];
        [&header[..], &vec![7; length.into()]].concat()
    }

    fn encapsulated(fragments: usize) -> Vec<u8> {
        let fragment = [ITEM, b"\x02\0\0\0ab"].concat();
        [
            b"\xe0\x7f\x10\0OB\0\0\xff\xff\xff\xff",
            ITEM,
            b"\0\0\0\0",
            &fragment.repeat(fragments),
            SEQUENCE_END,
        ]
        .concat()
    }

    /// Returns a private sequence with the VR UN, which contains an implicit VR element whose length
    /// looks like a VR.
    fn unknown_sequence() -> Vec<u8> {
        [
            b"\x29\0\0\x10UN\0\0\xff\xff\xff\xff",
            ITEM,
            b"\xff\xff\xff\xff\x29\0\x01\x10LT\0\0",
            &vec![1; u16::from_le_bytes(*b"LT").into()],
            b"\xfe\xff\x0d\xe0\0\0\0\0",
            SEQUENCE_END,
        ]
        .concat()
    }

    fn deflate(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(bytes).expect("written");
        encoder.finish().expect("written")
    }

    fn check(syntax: &str, bytes: &[u8]) -> Result<(), Incomplete> {
        let mut check = CompletenessCheck::new(syntax, DataSetFormat::of(syntax));
        check.feed(bytes);
        check.finish()
    }

    #[test]
    fn image_is_complete_only_after_its_last_byte() {
        let start = attributes("2", 8);
        let native_image = [start.clone(), unknown_sequence(), native(12)].concat();
        for (syntax, bytes, first_checked_len) in [
            (DEFLATED, deflate(&native_image), 0),
            (EXPLICIT_LITTLE, native_image, start.len()),
            (JPEG, [start.clone(), encapsulated(2)].concat(), start.len()),
        ] {
            let mut incremental = CompletenessCheck::new(syntax, DataSetFormat::of(syntax));
            for (length, byte) in bytes.iter().enumerate() {
                let is_rejected = incremental.finish().is_err();
                assert!(
                    is_rejected || length < first_checked_len,
                    "{syntax} {length}"
                );
                incremental.feed(&[*byte]);
            }
            assert_eq!(incremental.finish(), Ok(()), "{syntax}");
            assert_eq!(check(syntax, &bytes), Ok(()), "{syntax}");
        }
    }

    #[test]
    fn pixel_data_must_cover_all_frames() {
        for (syntax, frames, bits_allocated, pixel_data, is_complete) in [
            (EXPLICIT_LITTLE, "2", 16, native(24), true),
            (EXPLICIT_LITTLE, "2", 16, native(12), false),
            (EXPLICIT_LITTLE, "5", 1, native(4), true),
            (EXPLICIT_LITTLE, "6", 1, native(4), false),
            (JPEG, "3", 8, encapsulated(4), true),
            (JPEG, "3", 8, encapsulated(2), false),
            (H264, "3", 8, encapsulated(1), true),
            (H264, "3", 8, encapsulated(0), false),
        ] {
            let bytes = [attributes(frames, bits_allocated), pixel_data].concat();
            let result = check(syntax, &bytes);
            assert_eq!(result.is_ok(), is_complete, "{syntax} {frames}: {result:?}");
        }
    }

    #[test]
    fn object_without_an_image_must_end_between_elements() {
        let bytes = unknown_sequence();
        assert_eq!(check(EXPLICIT_LITTLE, &bytes), Ok(()));
        for length in [3, 12, 100, bytes.len() - SEQUENCE_END.len()] {
            assert!(
                check(EXPLICIT_LITTLE, &bytes[..length]).is_err(),
                "{length}"
            );
        }
    }

    #[test]
    fn padding_after_the_data_set_is_ignored() {
        let image = [attributes("1", 8), native(6)].concat();
        for (data_set, padding) in [
            (&image, &b"arbitrary bytes"[..]),
            (&image, b"x"),
            (&unknown_sequence(), &[0; 21]),
        ] {
            assert_eq!(
                check(EXPLICIT_LITTLE, &[data_set, padding].concat()),
                Ok(())
            );
        }
    }
}
