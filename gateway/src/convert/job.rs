//! Describes a conversion, and derives its limits from the size that the instance declares.
//!
//! The declared size is untrusted. An instance that overstates it is rejected here or waits for a
//! larger share of the memory budget, and one that understates it exceeds its own limits.

use bytes::Bytes;
use pacsvault_dicom::{
    codestream::Format, parser::strict, part10::locate_data_set, tags, transfer_syntax,
};
use pacsvault_model::catalog::command::Attribute;
use serde::{Deserialize, Serialize};

use super::{error::ConvertError, sandbox::Limits};
use crate::gateway::attribute_value;

/// The limit on the size of a deflated data set after it is inflated.
pub const INFLATED_BYTES_MAX: u64 = 256 << 20;
/// The length of the prefix of a file that is searched for its transfer syntax and its number of
/// samples per pixel.
pub const HEAD_BYTES: usize = 32 << 10;

const MIB: u64 = 1 << 20;
/// Each term of an estimate saturates at this size, so that their sums cannot overflow.
const TERM_BYTES_MAX: u64 = 1 << 50;
/// The address space that a decoder process needs for any input: allocator pages, thread stacks and
/// the DICOM dictionary.
const BASE_BYTES: u64 = 40 * MIB;
/// How much of a file is assumed to consist of small elements instead of bulk data.
const HEADER_BYTES_MAX: u64 = 4 * MIB;
/// The ratio between the parsed and the encoded size of deeply nested small elements.
const HEADER_EXPANSION: u64 = 40;
/// The assumed compression ratio of the attributes in a deflated data set.
const DEFLATE_RATIO: u64 = 64;
/// The number of simultaneous copies that the libraries make of the input and the decoded pixels,
/// including the spare capacity of growing buffers.
const COPY_COUNT: u64 = 4;
/// The working memory for each sample of one frame. Decoding and resizing keep several 32-bit
/// copies of it.
const WORKING_BYTES_PER_SAMPLE: u64 = 32;
/// The time limit is this value plus one second for each MiB of input and decoded pixels.
const BASE_TIME_S: u64 = 30;
const TIME_MAX_S: u64 = 600;

/// The options for rendering a frame.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct RenderOptions {
    /// The window center and width, which must be finite. `None` uses the values in the instance.
    pub window: Option<(f64, f64)>,
    /// The maximum width and height in pixels.
    pub max_size: Option<(u32, u32)>,
    /// The JPEG quality, from 1 to 100.
    pub quality: u8,
    /// Whether to encode the image as PNG instead of JPEG.
    pub png: bool,
}

/// The location of a frame in the input of a decoder process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FrameSelector {
    /// The frame is at the end of the input, after a file that ends before its pixel data.
    Appended {
        size_bytes: usize,
        is_encapsulated: bool,
    },
    /// The input is a complete file, and `frame` is a zero-based index.
    InFile { frame: u32 },
}

/// The kind of conversion.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Operation {
    Transcode {
        target_syntax: String,
    },
    Decode {
        frame: FrameSelector,
    },
    Render {
        frame: FrameSelector,
        options: RenderOptions,
    },
}

/// The size and encoding that an instance declares.
#[derive(Debug, Clone, Default)]
pub struct Declared {
    syntax: String,
    pixels_per_frame: u64,
    samples_per_pixel: u64,
    is_grayscale: bool,
    bytes_per_sample: u64,
    frame_count: u64,
}

impl Declared {
    /// Combines the attributes in the catalog with `head`, the start of the file.
    pub fn new(attributes: &[Attribute], head: &[u8]) -> Self {
        let head = &head[..head.len().min(HEAD_BYTES)];
        let number = |tag| {
            let value = attribute_value(attributes, tag).trim();
            u64::from(value.parse::<u32>().unwrap_or(0))
        };
        let (syntax, data_offset) = locate_data_set(head).unwrap_or_else(|| {
            let syntax = attribute_value(attributes, tags::TRANSFER_SYNTAX_UID);
            (syntax.to_owned(), head.len())
        });
        // The catalog does not store the color attributes. Assume color if `head` lacks them.
        let encoding = transfer_syntax::encoding(&syntax);
        let data = Bytes::copy_from_slice(&head[data_offset..]);
        let data_set = strict::parse_until_pixel_data(&data, encoding).data_set;
        let samples_per_pixel = data_set.u16(tags::SAMPLES_PER_PIXEL, encoding).unwrap_or(3);
        let photometric_interpretation = data_set.ascii(tags::PHOTOMETRIC_INTERPRETATION);
        Self {
            syntax,
            pixels_per_frame: number(tags::ROWS) * number(tags::COLUMNS),
            samples_per_pixel: samples_per_pixel.into(),
            is_grayscale: photometric_interpretation.starts_with("MONOCHROME"),
            bytes_per_sample: number(tags::BITS_ALLOCATED).div_ceil(8),
            frame_count: number(tags::NUMBER_OF_FRAMES).max(1),
        }
    }

    /// Returns the decoded size of one frame.
    pub fn frame_bytes(&self) -> u64 {
        self.pixels_per_frame
            .saturating_mul(self.samples_per_pixel)
            .saturating_mul(self.bytes_per_sample)
    }

    /// Returns the decoded size of all frames.
    pub fn all_frames_bytes(&self) -> u64 {
        self.frame_bytes().saturating_mul(self.frame_count)
    }
}

/// The instructions for one decoder process.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Job {
    pub operation: Operation,
    /// The approximate size of the input.
    pub input_bytes: u64,
    /// The size of the largest result that the gateway accepts.
    pub output_bytes_max: u64,
    pub limits: Limits,
}

impl Job {
    /// Chooses limits whose [`Job::total_bytes`] is at most `available_bytes`.
    ///
    /// # Errors
    ///
    /// Returns [`ConvertError::TooLarge`] if the conversion cannot possibly fit.
    pub fn plan(
        operation: Operation,
        declared: &Declared,
        input_bytes: u64,
        available_bytes: u64,
    ) -> Result<Self, ConvertError> {
        let product = |left: u64, right: u64| left.saturating_mul(right).min(TERM_BYTES_MAX);
        let frame_samples = product(declared.pixels_per_frame, declared.samples_per_pixel);
        let frame_bytes = product(frame_samples, declared.bytes_per_sample);
        let all_frames_bytes = product(frame_bytes, declared.frame_count);
        let file_bytes = if declared.syntax == transfer_syntax::DEFLATED {
            let inflated_bytes = product(input_bytes, DEFLATE_RATIO) + all_frames_bytes;
            inflated_bytes.min(INFLATED_BYTES_MAX).max(input_bytes)
        } else {
            input_bytes
        };
        let file_bytes = file_bytes.min(TERM_BYTES_MAX);
        let header_bytes = file_bytes.min(HEADER_BYTES_MAX);
        let is_native = transfer_syntax::has_native_pixel_data(&declared.syntax);
        let (decoded_bytes, result_bytes) = match &operation {
            // Explicit VRs make the elements longer.
            Operation::Transcode { .. } if is_native => (0, file_bytes + header_bytes),
            Operation::Transcode { .. } => (
                all_frames_bytes,
                file_bytes + header_bytes + all_frames_bytes,
            ),
            Operation::Decode { .. } => (frame_bytes, frame_bytes),
            Operation::Render { options, .. } => {
                let viewport_pixels = options.max_size.map_or(u64::MAX, |(width, height)| {
                    u64::from(width) * u64::from(height)
                });
                // Noise at the highest JPEG quality is larger than the uncompressed image.
                let bytes_per_pixel = if declared.is_grayscale { 2 } else { 5 };
                let pixels = declared.pixels_per_frame.min(viewport_pixels);
                (frame_bytes, product(pixels, bytes_per_pixel))
            }
        };
        let output_bytes_max = result_bytes + MIB;

        // Parsing copies the file once, and the decoded pixels are copied at least once.
        let needed_bytes = BASE_BYTES + 2 * (file_bytes + decoded_bytes) + output_bytes_max;
        if needed_bytes > available_bytes {
            return Err(ConvertError::TooLarge {
                needed_mib: needed_bytes.div_ceil(MIB),
                available_mib: available_bytes / MIB,
            });
        }
        let working_bytes = if decoded_bytes == 0 {
            0
        } else {
            WORKING_BYTES_PER_SAMPLE * frame_samples
        };
        // Some color spaces require all frames of a complete file to be decoded.
        let decoded_bytes_max = match &operation {
            Operation::Decode { frame } | Operation::Render { frame, .. }
                if !is_native && matches!(frame, FrameSelector::InFile { .. }) =>
            {
                all_frames_bytes
            }
            _ => decoded_bytes,
        };
        let sufficient_bytes = BASE_BYTES
            + HEADER_EXPANSION * header_bytes
            + COPY_COUNT * (file_bytes + decoded_bytes_max)
            + working_bytes;
        let limits = Limits {
            memory_bytes: sufficient_bytes.min(available_bytes - output_bytes_max),
            time_s: TIME_MAX_S.min(BASE_TIME_S + (file_bytes + decoded_bytes) / MIB),
            allow_threads: Format::of_syntax(&declared.syntax) == Some(Format::Jpeg),
        };
        Ok(Self {
            operation,
            input_bytes,
            output_bytes_max,
            limits,
        })
    }

    /// Returns the memory of the decoder process plus that of the result in the gateway.
    pub fn total_bytes(&self) -> u64 {
        self.limits.memory_bytes + self.output_bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AVAILABLE_BYTES: u64 = 512 * MIB;

    fn gray_jpeg_2000(side: u64, frame_count: u64) -> Declared {
        Declared {
            syntax: "1.2.840.10008.1.2.4.90".to_owned(),
            pixels_per_frame: side * side,
            samples_per_pixel: 1,
            is_grayscale: true,
            bytes_per_sample: 2,
            frame_count,
        }
    }

    fn decode(declared: &Declared) -> Result<Job, ConvertError> {
        let frame = FrameSelector::InFile { frame: 0 };
        Job::plan(Operation::Decode { frame }, declared, 82, AVAILABLE_BYTES)
    }

    fn transcode(declared: &Declared, input_bytes: u64) -> Result<Job, ConvertError> {
        let target_syntax = transfer_syntax::EXPLICIT_LITTLE.to_owned();
        let operation = Operation::Transcode { target_syntax };
        Job::plan(operation, declared, input_bytes, AVAILABLE_BYTES)
    }

    /// An attacker stores a few bytes whose attributes declare 40,000 x 40,000 pixels.
    #[test]
    fn huge_frame_is_rejected_before_decoding() {
        let result = decode(&gray_jpeg_2000(40_000, 1));
        assert!(matches!(result, Err(ConvertError::TooLarge { .. })));
    }

    #[test]
    fn frame_count_limits_only_transcoding() {
        let declared = gray_jpeg_2000(512, 100_000);
        assert!(decode(&declared).is_ok());
        assert!(transcode(&declared, 82).is_err());
    }

    #[test]
    fn large_frame_is_limited_to_available_memory() -> anyhow::Result<()> {
        let job = decode(&gray_jpeg_2000(5_000, 1))?;
        assert_eq!(job.total_bytes(), AVAILABLE_BYTES);
        Ok(())
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        let declared = Declared {
            pixels_per_frame: u64::MAX,
            samples_per_pixel: u64::MAX,
            bytes_per_sample: u64::MAX,
            ..gray_jpeg_2000(1, u64::MAX)
        };
        assert!(transcode(&declared, u64::MAX).is_err());
    }
}
