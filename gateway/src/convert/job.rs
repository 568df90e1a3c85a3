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

pub const NATIVE_TOO_LARGE: &str =
    "the decoded pixel data exceeds 4 GiB, which an uncompressed transfer syntax cannot contain";
/// The size of the chunks of a result after the first one.
pub const CHUNK_BYTES: u64 = 256 << 10;
/// The length of the prefix of a file that is searched for its transfer syntax and its number of
/// samples per pixel.
pub const HEAD_BYTES: usize = 32 << 10;

pub const MIB: u64 = 1 << 20;
/// Each term of an estimate saturates at this size, so that their sums cannot overflow.
const TERM_BYTES_MAX: u64 = 1 << 50;
/// The address space that a decoder process needs for any input: allocator pages, thread stacks and
/// the DICOM dictionary.
const BASE_BYTES: u64 = 40 * MIB;
/// The memory for the attributes that are loaded: lookup tables, functional groups and the icon.
const ATTRIBUTES_BYTES: u64 = 8 * MIB;
/// Explicit VRs and delimiters make a data set at most this many times longer.
const ENCODING_EXPANSION: u64 = 3;
/// The highest compression ratio of the deflate format.
const DEFLATE_RATIO_MAX: u64 = 1_032;
/// The limit on the size of a deflated data set after it is inflated.
const INFLATED_BYTES_MAX: u64 = 4 << 30;
/// Compressed noise is larger than the uncompressed frame, but less than this many times.
const COMPRESSION_EXPANSION: u64 = 2;
/// The item header and the marker segments of a JPEG-LS frame.
const JPEG_LS_OVERHEAD_BYTES: u64 = 128;
/// The first chunk of a transcoded instance holds one frame, plus the available memory divided by
/// this number. Most instances fit into it, so a failure is known before their transfer starts.
const FIRST_CHUNK_DIVISOR: u64 = 32;
/// The number of later chunks that exist at once: one is being filled, one is queued, and the
/// protocol holds back or sends two.
const CHUNKS_IN_FLIGHT: u64 = 4;
/// The number of simultaneous copies of a frame, including the spare capacity of growing buffers.
const COPY_COUNT: u64 = 6;
/// The working memory for each sample of one frame. Decoding and resizing keep several 32-bit
/// copies of it.
const WORKING_BYTES_PER_SAMPLE: u64 = 32;
/// The initial time limit is this value plus one second for each MiB of a frame.
const BASE_TIME_S: u64 = 30;

/// The curve of a window (`SPEC: PS3.3 §C.11.2.1.3`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum WindowFunction {
    #[default]
    Linear,
    LinearExact,
    Sigmoid,
}

/// The options for rendering a frame.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct RenderOptions {
    /// The window center and width, which must be finite. `None` uses the values in the instance.
    pub window: Option<(f64, f64)>,
    /// Applies only to `window`.
    pub window_function: WindowFunction,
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
    /// The input starts with the frame whose zero-based index is `frame`. A file that ends before
    /// its pixel data follows.
    Prepended { frame: u32, size_bytes: usize },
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
    /// Encodes a frame as JPEG-LS Lossless.
    Compress {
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
    /// The size of the largest result that the gateway accepts.
    pub output_bytes_max: u64,
    /// The gateway delivers nothing until it has this much of the result, or all of it.
    pub first_chunk_bytes: u64,
    /// The time limit before any progress. Each MiB of input or output adds one second.
    pub initial_time_s: u64,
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
            product(input_bytes, DEFLATE_RATIO_MAX).min(INFLATED_BYTES_MAX)
        } else {
            input_bytes.min(TERM_BYTES_MAX)
        };
        let is_native = transfer_syntax::has_native_pixel_data(&declared.syntax);
        let reencoded_bytes = ENCODING_EXPANSION * file_bytes;
        // The frame that the process keeps in memory, and the size of the entire result.
        let (loaded_bytes, result_bytes) = match &operation {
            Operation::Transcode { target_syntax }
                if target_syntax == transfer_syntax::JPEG_LS_LOSSLESS =>
            {
                let pixel_bytes = COMPRESSION_EXPANSION * all_frames_bytes;
                let overhead_bytes = product(declared.frame_count, JPEG_LS_OVERHEAD_BYTES);
                (frame_bytes, reencoded_bytes + pixel_bytes + overhead_bytes)
            }
            Operation::Transcode { .. } if is_native => (0, reencoded_bytes),
            Operation::Transcode { .. } => {
                // The declared size of other images can be too high, so the process checks them.
                let is_exact = declared.is_grayscale && declared.bytes_per_sample > 1;
                if is_exact && all_frames_bytes >= u64::from(u32::MAX) {
                    return Err(ConvertError::Rejected(NATIVE_TOO_LARGE.to_owned()));
                }
                let pixel_bytes = all_frames_bytes.min(u32::MAX.into());
                (frame_bytes, reencoded_bytes + pixel_bytes)
            }
            Operation::Decode { .. } => (frame_bytes, frame_bytes),
            Operation::Compress { .. } => (frame_bytes, COMPRESSION_EXPANSION * frame_bytes),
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
        // A chunk that is not full is the last one.
        let mut first_chunk_bytes = output_bytes_max + 1;
        if matches!(operation, Operation::Transcode { .. }) {
            first_chunk_bytes =
                first_chunk_bytes.min(loaded_bytes + available_bytes / FIRST_CHUNK_DIVISOR);
        }
        let working_bytes = if loaded_bytes == 0 {
            0
        } else {
            WORKING_BYTES_PER_SAMPLE * frame_samples
        };
        let initial_time_s = BASE_TIME_S + loaded_bytes / MIB;
        let mut job = Self {
            operation,
            output_bytes_max,
            first_chunk_bytes,
            initial_time_s,
            limits: Limits {
                // Every conversion copies its frame at least once.
                memory_bytes: BASE_BYTES + 2 * loaded_bytes,
                time_s: initial_time_s + (file_bytes + output_bytes_max) / MIB,
                allow_threads: Format::of_syntax(&declared.syntax) == Some(Format::Jpeg),
            },
        };
        if job.total_bytes() > available_bytes {
            return Err(ConvertError::TooLarge {
                needed_mib: job.total_bytes().div_ceil(MIB),
                available_mib: available_bytes / MIB,
            });
        }
        let sufficient_bytes =
            BASE_BYTES + ATTRIBUTES_BYTES + COPY_COUNT * loaded_bytes + working_bytes;
        job.limits.memory_bytes = sufficient_bytes.min(available_bytes - job.buffered_bytes_max());
        Ok(job)
    }

    /// Returns the most memory that the result occupies in the gateway at any time.
    pub fn buffered_bytes_max(&self) -> u64 {
        self.first_chunk_bytes + CHUNKS_IN_FLIGHT * CHUNK_BYTES
    }

    /// Returns the memory of the decoder process plus that of the result in the gateway.
    pub fn total_bytes(&self) -> u64 {
        self.limits.memory_bytes + self.buffered_bytes_max()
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
    fn transcoding_memory_is_independent_of_frame_count() -> anyhow::Result<()> {
        let short = transcode(&gray_jpeg_2000(512, 100), 10 * MIB)?;
        let long = transcode(&gray_jpeg_2000(512, 8_000), 800 * MIB)?;
        assert_eq!(long.total_bytes(), short.total_bytes());
        Ok(())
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
