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

use super::element::{ElementHeader, HEADER_BYTES_MAX, HEADER_BYTES_MIN, Strictness};
use crate::{
    encoding::Encoding,
    tags,
    transfer_syntax::{self, DataSetFormat},
    vr,
};

/// Pixel Data Provider URL, which replaces the pixel data in the JPIP transfer syntaxes.
const PIXEL_DATA_PROVIDER_URL: u32 = 0x0028_7fe0;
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
    elements: ElementWalker,
    inflater: Option<Inflater>,
    /// The transfer syntax, or `None` if it is private.
    syntax: Option<&'static transfer_syntax::TransferSyntax>,
}

impl CompletenessCheck {
    /// Starts the check of a data set that is encoded in `format`, and whose pixel data is in the
    /// transfer syntax with the UID `syntax`.
    pub fn new(syntax: &str, format: DataSetFormat) -> Self {
        Self {
            elements: ElementWalker::new(format.encoding),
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
                let skipped_bytes = self.elements.missing_bytes.min(remaining_bytes);
                file.seek_relative(skipped_bytes.cast_signed())?;
                self.elements.missing_bytes -= skipped_bytes;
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
    fn feed(&mut self, mut bytes: &[u8], elements: &mut ElementWalker) {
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

/// Follows the element headers of an uncompressed data set.
struct ElementWalker {
    encoding: Encoding,
    /// The bytes of the header that is being received.
    header: Vec<u8>,
    /// The tag of the latest header, and the number of bytes of its value that have not arrived.
    tag: u32,
    missing_bytes: u64,
    /// The received part of that value, if it describes the image.
    image_value: Option<Vec<u8>>,
    /// The tag of the latest top-level element.
    top_level_tag: Option<u32>,
    /// The number of open sequences and items of undefined length.
    depth: u64,
    /// The depth of an open element with the VR UN, whose content is in Implicit VR Little Endian
    /// (`SPEC: PS3.5 §6.2.2`).
    unknown_vr_depth: Option<u64>,
    /// Set when the remaining bytes are padding that follows the data set.
    has_ended: bool,
    image: ImageSize,
    pixel_data: PixelData,
    is_encapsulated: Option<bool>,
}

impl ElementWalker {
    fn new(encoding: Encoding) -> Self {
        Self {
            encoding,
            header: Vec::with_capacity(HEADER_BYTES_MAX),
            tag: 0,
            missing_bytes: 0,
            image_value: None,
            top_level_tag: None,
            depth: 0,
            unknown_vr_depth: None,
            has_ended: false,
            image: ImageSize::default(),
            pixel_data: PixelData::Absent,
            is_encapsulated: None,
        }
    }

    fn feed(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.has_ended {
            if self.missing_bytes > 0 {
                let (value, rest) = bytes.split_at(clamp_len(self.missing_bytes, bytes));
                self.feed_value(value);
                bytes = rest;
                continue;
            }
            let wanted_len = if self.header.len() < HEADER_BYTES_MIN {
                HEADER_BYTES_MIN
            } else {
                HEADER_BYTES_MAX
            };
            let (part, rest) = bytes.split_at(bytes.len().min(wanted_len - self.header.len()));
            self.header.extend_from_slice(part);
            bytes = rest;
            if let Some(header) = self.parse_header() {
                self.header.clear();
                self.begin_element(header);
            }
        }
    }

    fn feed_value(&mut self, bytes: &[u8]) {
        self.missing_bytes -= bytes.len() as u64;
        if let Some(value) = &mut self.image_value {
            value.extend_from_slice(bytes);
            if self.missing_bytes == 0 {
                self.image.set(self.tag, value, self.encoding);
            }
        }
    }

    /// Returns the buffered header, or `None` if it needs more bytes.
    fn parse_header(&self) -> Option<ElementHeader> {
        let &[_, _, _, _, first, second, _, _, ..] = &self.header[..] else {
            return None;
        };
        // Some writers use implicit VR for part of an explicit data set, and others write VRs such
        // as `??`. Two printable characters are far more likely to be a VR than part of a length.
        let has_vr = [first, second]
            .iter()
            .all(|byte| (b' '..=b'~').contains(byte));
        let encoding = match self.unknown_vr_depth {
            Some(_) => Encoding::IMPLICIT_LITTLE,
            None => Encoding {
                explicit: self.encoding.explicit && has_vr,
                ..self.encoding
            },
        };
        ElementHeader::parse(&self.header, encoding, Strictness::Lenient).ok()
    }

    fn begin_element(&mut self, header: ElementHeader) {
        self.tag = header.tag;
        self.image_value = None;
        if self.depth == 0 {
            if self.is_padding(header) {
                self.has_ended = true;
                return;
            }
            self.begin_top_level_element(header);
        } else if let PixelData::Encapsulated { items } = &mut self.pixel_data
            && self.top_level_tag == Some(tags::PIXEL_DATA)
            && header.tag == tags::ITEM
        {
            *items += 1;
        }
        if matches!(header.tag, tags::ITEM_DELIMITER | tags::SEQUENCE_DELIMITER) {
            self.depth = self.depth.saturating_sub(1);
            self.unknown_vr_depth = self.unknown_vr_depth.filter(|depth| *depth < self.depth);
        } else if header.has_undefined_length() {
            if header.vr == Some(*b"UN") {
                self.unknown_vr_depth = Some(self.depth);
            }
            self.depth += 1;
        } else {
            self.missing_bytes = header.length.into();
        }
    }

    /// Returns whether a top-level header is really the start of zeros after the data set, or of
    /// arbitrary bytes after the pixel data.
    fn is_padding(&self, header: ElementHeader) -> bool {
        self.top_level_tag.is_some_and(|previous| {
            let is_plausible = header.tag > previous
                && (!self.encoding.explicit || header.vr.is_some_and(vr::is_standard));
            (header.tag == 0 && header.length == 0)
                || (previous >= tags::FLOAT_PIXEL_DATA && !is_plausible)
        })
    }

    fn begin_top_level_element(&mut self, header: ElementHeader) {
        self.top_level_tag = Some(header.tag);
        if header.tag == tags::PIXEL_DATA {
            self.is_encapsulated = Some(header.has_undefined_length());
        }
        match header.tag {
            tags::PIXEL_DATA if header.has_undefined_length() => {
                self.pixel_data = PixelData::Encapsulated { items: 0 };
            }
            tags::PIXEL_DATA | tags::FLOAT_PIXEL_DATA | tags::DOUBLE_FLOAT_PIXEL_DATA => {
                self.pixel_data = PixelData::Native {
                    bytes: header.length.into(),
                };
            }
            PIXEL_DATA_PROVIDER_URL => self.pixel_data = PixelData::Referenced,
            tags::SAMPLES_PER_PIXEL..=tags::BITS_ALLOCATED
                if header.length <= IMAGE_VALUE_BYTES_MAX =>
            {
                self.image_value = Some(Vec::new());
            }
            _ => {}
        }
    }

    fn check_structure(&self) -> Result<(), Incomplete> {
        if self.missing_bytes > 0 {
            return Err(Incomplete::Value {
                tag: self.top_level_tag.unwrap_or(self.tag),
                missing_bytes: self.missing_bytes,
            });
        }
        if self.depth > 0 {
            return Err(Incomplete::Delimiter);
        }
        let follows_pixel_data = self.top_level_tag >= Some(tags::FLOAT_PIXEL_DATA);
        if !follows_pixel_data && self.header.iter().any(|byte| *byte != 0) {
            return Err(Incomplete::Header);
        }
        Ok(())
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
