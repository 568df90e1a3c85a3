//! Copies the frames that an image declares, and nothing else from its Pixel Data element.

use pacsvault_dicom::{
    Encoding, UNDEFINED_LENGTH,
    parser::walker::{ElementLocation, Token},
    tags, transfer_syntax,
};

use crate::{
    codestream::{Format, FrameCleaner},
    error::{Error, Exclusion, require},
    input::Input,
    output::Output,
    values,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compression {
    Native,
    Rle,
    Codestream(Format),
}

impl Compression {
    /// Returns `None` if metadata cannot be removed from frames in this transfer syntax.
    pub fn of(syntax: &str) -> Option<Self> {
        if transfer_syntax::has_native_pixel_data(syntax) {
            return Some(Self::Native);
        }
        Some(match syntax.strip_prefix("1.2.840.10008.1.2.")? {
            "5" => Self::Rle,
            "4.50" | "4.51" | "4.53" | "4.55" | "4.57" | "4.70" => Self::Codestream(Format::Jpeg),
            "4.80" | "4.81" => Self::Codestream(Format::JpegLs),
            "4.90" | "4.91" | "4.201" | "4.202" | "4.203" => Self::Codestream(Format::Jpeg2000),
            _ => return None,
        })
    }
}

/// The attributes that determine the size of the pixel data.
#[derive(Default)]
pub(crate) struct Dimensions {
    rows: u16,
    columns: u16,
    samples: u16,
    bits_allocated: u16,
    frames: Option<u32>,
    is_subsampled: bool,
}

impl Dimensions {
    /// Records a top-level attribute if it is a dimension.
    pub fn record(&mut self, tag: u32, value: &[u8], encoding: Encoding) {
        let number = match *value {
            [high, low] if encoding.big_endian => u16::from_be_bytes([high, low]),
            [low, high] => u16::from_le_bytes([low, high]),
            _ => 0,
        };
        match tag {
            tags::ROWS => self.rows = number,
            tags::COLUMNS => self.columns = number,
            tags::SAMPLES_PER_PIXEL => self.samples = number,
            tags::BITS_ALLOCATED => self.bits_allocated = number,
            tags::NUMBER_OF_FRAMES => {
                let text = str::from_utf8(values::trim(value)).unwrap_or_default();
                self.frames = Some(text.parse().unwrap_or(0));
            }
            tags::PHOTOMETRIC_INTERPRETATION => {
                self.is_subsampled = values::trim(value).ends_with(b"_422");
            }
            _ => {}
        }
    }

    pub fn is_image(&self) -> bool {
        self.rows > 0
    }

    fn frame_count(&self) -> u32 {
        self.frames.unwrap_or(1)
    }

    /// Returns how much of a native value of `length` bytes belongs to the frames.
    fn native_bytes(&self, length: u32) -> Result<u32, Exclusion> {
        let factors = [self.rows, self.columns, self.samples, self.bits_allocated];
        let frame_bits: u128 = factors.into_iter().map(u128::from).product();
        let mut size_bytes = (frame_bits * u128::from(self.frame_count())).div_ceil(8);
        // Some programs decompress an image without updating its Photometric Interpretation.
        if self.is_subsampled && size_bytes > u128::from(length) {
            size_bytes = size_bytes / 3 * 2;
        }
        let size_bytes =
            u32::try_from(size_bytes.next_multiple_of(2)).map_err(|_| Exclusion::Malformed)?;
        require((1..=length).contains(&size_bytes))?;
        // A whole additional frame means that the dimensions are wrong.
        require(u128::from(length - size_bytes) * 8 < frame_bits)?;
        Ok(size_bytes)
    }
}

/// The progress of copying one Pixel Data element.
pub(crate) struct PixelCopy {
    compression: Compression,
    /// The bytes of the native value or of the current fragment that have not been copied.
    remaining_bytes: usize,
    /// The bytes of the native value that follow the last frame.
    excess_bytes: usize,
    /// The compressed frames that have not begun.
    remaining_frames: u32,
    cleaner: Option<FrameCleaner>,
}

impl PixelCopy {
    /// Starts to copy the element whose header has just been read.
    pub async fn begin(
        header: ElementLocation,
        compression: Compression,
        dimensions: &Dimensions,
        input: &mut Input,
        output: &mut Output,
    ) -> Result<Self, Error> {
        require(dimensions.is_image())?;
        require(header.length.is_none() != (compression == Compression::Native))?;
        let mut copy = Self {
            compression,
            remaining_bytes: 0,
            excess_bytes: 0,
            remaining_frames: dimensions.frame_count(),
            cleaner: None,
        };
        if let Some(length) = header.length {
            let vr = input.walker.declared_vr().unwrap_or(*b"OW");
            require(matches!(&vr, b"OB" | b"OW" | b"OF" | b"OD" | b"UN"))?;
            let size_bytes = dimensions.native_bytes(length)?;
            copy.remaining_bytes = size_bytes as usize;
            copy.excess_bytes = (length - size_bytes) as usize;
            output.header(header.tag, vr, size_bytes);
        } else {
            // The offset table is optional, and cannot be checked before the frames have been read.
            let Token::Fragment(table_bytes) = input.read_token().await? else {
                return Err(Exclusion::Malformed.into());
            };
            input.skip(table_bytes as usize).await?;
            output.header(header.tag, *b"OB", UNDEFINED_LENGTH);
            output.item(0);
        }
        Ok(copy)
    }

    /// Copies a bounded part of the element. Returns whether the element is complete.
    pub async fn step(&mut self, input: &mut Input, output: &mut Output) -> Result<bool, Error> {
        if self.remaining_bytes > 0 {
            let mut part = input.read_part(&mut self.remaining_bytes).await?;
            if let Some(cleaner) = &mut self.cleaner {
                cleaner.clean(&mut part)?;
            }
            output.raw(&part);
            return Ok(false);
        }
        if self.compression == Compression::Native {
            input.skip(self.excess_bytes).await?;
            return Ok(true);
        }
        let is_between_frames = self.cleaner.as_ref().is_none_or(FrameCleaner::has_ended);
        let Token::Fragment(length) = input.read_token().await? else {
            require(is_between_frames && self.remaining_frames == 0)?;
            output.delimiter(tags::SEQUENCE_DELIMITER);
            return Ok(true);
        };
        if is_between_frames {
            require(self.remaining_frames > 0)?;
            self.remaining_frames -= 1;
            if let Compression::Codestream(format) = self.compression {
                self.cleaner = Some(FrameCleaner::new(format));
            } else {
                // The number of RLE segments, and the offset of the first (`SPEC: PS3.5 §G.5`).
                let start = input.peek(8).await?;
                require(matches!(start, [1..=15, 0, 0, 0, 64, 0, 0, 0]))?;
            }
        }
        self.remaining_bytes = length as usize;
        output.item(length);
        Ok(false)
    }
}
