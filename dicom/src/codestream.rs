//! Reads the image dimensions from the header of a compressed frame, without decoding it.
//!
//! A compressed frame states its dimensions twice: in the DICOM attributes and in its own
//! codestream. A decoder allocates memory for the dimensions in the codestream, so a few bytes can
//! demand gigabytes. [`check`] rejects a frame unless both agree.

use std::fmt;

/// The signature box of a JP2 file (`SPEC: ITU-T T.800 §I.5.1`).
const JP2_SIGNATURE: &[u8] = b"\0\0\0\x0cjP  \r\n\x87\n";
/// The signature box of a JPEG XL container (`SPEC: ISO/IEC 18181-2 §9.1`).
const JPEG_XL_SIGNATURE: &[u8] = b"\0\0\0\x0cJXL \r\n\x87\n";

/// A family of codestreams that state their own dimensions. RLE and deflated frames do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// JPEG (ITU-T T.81).
    Jpeg,
    /// JPEG-LS (ITU-T T.87).
    JpegLs,
    /// JPEG 2000 and High-Throughput JPEG 2000 (ITU-T T.800 and T.814).
    Jpeg2000,
    /// JPEG XL (ISO/IEC 18181).
    JpegXl,
}

impl Format {
    /// Returns the format of the frames in a transfer syntax.
    pub fn of_syntax(uid: &str) -> Option<Self> {
        match crate::transfer_syntax::lookup(uid)?.frame_media_type {
            "image/jpeg" => Some(Self::Jpeg),
            "image/jls" => Some(Self::JpegLs),
            "image/jp2" | "image/jpx" | "image/jphc" => Some(Self::Jpeg2000),
            "image/jxl" => Some(Self::JpegXl),
            _ => None,
        }
    }
}

/// The size of one frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dimensions {
    pub columns: u32,
    pub rows: u32,
    /// `None` if the size header of the format does not state the number of samples.
    pub samples_per_pixel: Option<u16>,
}

impl fmt::Display for Dimensions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} x {}", self.columns, self.rows)?;
        match self.samples_per_pixel {
            Some(samples) => write!(formatter, " x {samples} samples"),
            None => write!(formatter, " pixels"),
        }
    }
}

/// The reason why a frame must not be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CodestreamError {
    #[error("the compressed frame has no valid header for its transfer syntax")]
    InvalidHeader,
    #[error("the compressed frame has {found}, but the DICOM attributes declare {declared}")]
    Mismatch {
        found: Dimensions,
        declared: Dimensions,
    },
}

/// Checks that the header of `frame` states the `declared` dimensions.
///
/// # Errors
/// Returns an error if the header is malformed or states other dimensions.
pub fn check(format: Format, frame: &[u8], declared: Dimensions) -> Result<(), CodestreamError> {
    let found = dimensions(format, frame).ok_or(CodestreamError::InvalidHeader)?;
    let has_same_size = found.columns == declared.columns && found.rows == declared.rows;
    let has_same_samples =
        found.samples_per_pixel.is_none() || found.samples_per_pixel == declared.samples_per_pixel;
    if has_same_size && has_same_samples {
        Ok(())
    } else {
        Err(CodestreamError::Mismatch { found, declared })
    }
}

/// Returns the dimensions that the header of `frame` states, or `None` if it is malformed.
pub fn dimensions(format: Format, frame: &[u8]) -> Option<Dimensions> {
    match format {
        Format::Jpeg | Format::JpegLs => jpeg_dimensions(frame),
        Format::Jpeg2000 => jpeg_2000_dimensions(frame),
        Format::JpegXl => jpeg_xl_dimensions(frame),
    }
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// Reads the start-of-frame segment (`SPEC: ITU-T T.81 §B.2.2`, `SPEC: ITU-T T.87 §C.2.2`).
fn jpeg_dimensions(frame: &[u8]) -> Option<Dimensions> {
    let mut rest = frame.strip_prefix(b"\xff\xd8")?;
    loop {
        // Like the decoders, skip any bytes between two segments.
        let is_marker = |pair: &[u8]| pair[0] == 0xff && pair[1] != 0xff && pair[1] != 0;
        let start = rest.windows(2).position(is_marker)?;
        let marker = rest[start + 1];
        rest = &rest[start + 2..];
        match marker {
            0xc0..=0xc3 | 0xc5..=0xc7 | 0xc9..=0xcb | 0xcd..=0xcf | 0xf7 => {
                return Some(Dimensions {
                    columns: u16_at(rest, 5)?.into(),
                    rows: u16_at(rest, 3)?.into(),
                    samples_per_pixel: Some((*rest.get(7)?).into()),
                });
            }
            // The end of the image, or a scan.
            0xd9 | 0xda => return None,
            // These markers have no segment.
            0x01 | 0xd0..=0xd8 => {}
            _ => rest = rest.get(usize::from(u16_at(rest, 0)?)..)?,
        }
    }
}

/// Returns the rest of a container from the content of its first box of type `kind`.
fn find_box<'a>(mut container: &'a [u8], kind: &[u8; 4]) -> Option<&'a [u8]> {
    loop {
        let (header_bytes, size_bytes) = match u32_at(container, 0)? {
            1 => (16, u64::from_be_bytes(*container.get(8..)?.first_chunk()?)),
            size_bytes => (8, size_bytes.into()),
        };
        if container.get(4..8)? == kind {
            return container.get(header_bytes..);
        }
        // This also ends the search at a box of size 0, which extends to the end of the container.
        let size_bytes = usize::try_from(size_bytes).ok()?;
        if size_bytes < header_bytes {
            return None;
        }
        container = container.get(size_bytes..)?;
    }
}

/// Reads the SIZ segment (`SPEC: ITU-T T.800 §A.5.1`). DICOM does not allow the JP2 container, but
/// some implementations write it.
fn jpeg_2000_dimensions(frame: &[u8]) -> Option<Dimensions> {
    let codestream = match frame.strip_prefix(JP2_SIGNATURE) {
        Some(boxes) => find_box(boxes, b"jp2c")?,
        None => frame,
    };
    let segment = codestream.strip_prefix(b"\xff\x4f\xff\x51")?;
    Some(Dimensions {
        columns: u32_at(segment, 4)?.checked_sub(u32_at(segment, 12)?)?,
        rows: u32_at(segment, 8)?.checked_sub(u32_at(segment, 16)?)?,
        samples_per_pixel: Some(u16_at(segment, 36)?),
    })
}

/// Reads bits, starting with the least significant bit of each byte.
struct BitReader<'a> {
    bytes: &'a [u8],
    position: usize,
}

impl BitReader<'_> {
    fn read(&mut self, count: u32) -> Option<u32> {
        let mut value = 0;
        for index in 0..count {
            let bit = self.bytes.get(self.position / 8)? >> (self.position % 8) & 1;
            value |= u32::from(bit) << index;
            self.position += 1;
        }
        Some(value)
    }

    /// Reads the height or the width of a JPEG XL size header.
    fn read_length(&mut self, is_small: bool) -> Option<u32> {
        if is_small {
            return Some(8 * (self.read(5)? + 1));
        }
        let count = [9, 13, 18, 30][self.read(2)? as usize];
        Some(self.read(count)? + 1)
    }
}

/// Reads the size header (`SPEC: ISO/IEC 18181-1 §D.2`).
fn jpeg_xl_dimensions(frame: &[u8]) -> Option<Dimensions> {
    const ASPECT_RATIOS: [(u64, u64); 7] =
        [(1, 1), (12, 10), (4, 3), (3, 2), (16, 9), (5, 4), (2, 1)];
    let codestream = match frame.strip_prefix(JPEG_XL_SIGNATURE) {
        // A partial codestream box starts with its sequence number.
        Some(boxes) => find_box(boxes, b"jxlc").or_else(|| find_box(boxes, b"jxlp")?.get(4..))?,
        None => frame,
    };
    let mut bits = BitReader {
        bytes: codestream.strip_prefix(b"\xff\x0a")?,
        position: 0,
    };
    let is_small = bits.read(1)? == 1;
    let rows = bits.read_length(is_small)?;
    let columns = match bits.read(3)?.checked_sub(1) {
        None => bits.read_length(is_small)?,
        Some(index) => {
            let (width, height) = ASPECT_RATIOS[index as usize];
            u32::try_from(u64::from(rows) * width / height).ok()?
        }
    };
    Some(Dimensions {
        columns,
        rows,
        samples_per_pixel: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gray(columns: u32, rows: u32) -> Dimensions {
        Dimensions {
            columns,
            rows,
            samples_per_pixel: Some(1),
        }
    }

    fn jpeg_2000(columns: u32, rows: u32) -> Vec<u8> {
        let mut frame = b"\xff\x4f\xff\x51\0\x29\0\0".to_vec();
        for field in [columns, rows, 0, 0, columns, rows, 0, 0] {
            frame.extend(field.to_be_bytes());
        }
        frame.extend([0, 1, 7, 1, 1]);
        frame
    }

    /// An attacker declares a small image in the attributes and a huge one in the codestream.
    #[test]
    fn codestream_larger_than_attributes_is_rejected() {
        let expected = CodestreamError::Mismatch {
            found: gray(40_000, 40_000),
            declared: gray(64, 64),
        };
        let frame = jpeg_2000(40_000, 40_000);
        assert_eq!(check(Format::Jpeg2000, &frame, gray(64, 64)), Err(expected));
    }

    #[test]
    fn additional_components_are_rejected() {
        let mut frame = jpeg_2000(64, 64);
        frame[40] = 0x40;
        assert!(check(Format::Jpeg2000, &frame, gray(64, 64)).is_err());
    }

    #[test]
    fn jp2_container_is_unwrapped() {
        let boxes = b"\0\0\0\x0cftypjp2 \0\0\0\0jp2c";
        let frame = [JP2_SIGNATURE, boxes, &jpeg_2000(3, 2)].concat();
        assert_eq!(check(Format::Jpeg2000, &frame, gray(3, 2)), Ok(()));
    }

    #[test]
    fn box_without_size_ends_the_search() {
        let frame = [JP2_SIGNATURE, b"\0\0\0\0ftyp"].concat();
        assert_eq!(dimensions(Format::Jpeg2000, &frame), None);
    }

    /// An attacker hides a harmless frame header in a comment, which the decoder skips.
    #[test]
    fn frame_header_inside_another_segment_is_ignored() {
        let decoy = b"\xff\xfe\0\x0c\xff\xc0\0\x0b\x08\0\x01\0\x01\x01";
        let frame = [
            &b"\xff\xd8"[..],
            decoy,
            b"\xff\xff\xf7\0\x0b\x08\x9c\x40\0\x02\x01",
        ]
        .concat();
        assert_eq!(dimensions(Format::JpegLs, &frame), Some(gray(2, 40_000)));
    }

    #[test]
    fn jpeg_xl_size_header_is_read() {
        let size = |frame: &[u8]| {
            dimensions(Format::JpegXl, frame).map(|found| (found.columns, found.rows))
        };
        // A small header with 8 x 8 rows and the aspect ratio 1:1.
        assert_eq!(size(b"\xff\x0a\x4f\0"), Some((64, 64)));
        // Two 9-bit lengths.
        let header: u32 = 99 << 3 | 299 << 17;
        let codestream = [&b"\xff\x0a"[..], &header.to_le_bytes()].concat();
        assert_eq!(size(&codestream), Some((300, 100)));
        let container = [JPEG_XL_SIGNATURE, b"\0\0\0\0jxlp\0\0\0\0", &codestream].concat();
        assert_eq!(size(&container), Some((300, 100)));
    }
}
