//! Transcodes instances, and decodes and renders frames, for retrieval. Stored data is never
//! converted.
//!
//! Image decoders are complex, and some are written in or translated from C and C++, so each
//! conversion runs in a new, sandboxed process.
//!
//! | Module | Runs in | Purpose |
//! |---|---|---|
//! | `job` | The gateway | Derives the limits from the declared size of the instance |
//! | `task` | The gateway | Reserves the memory, and delivers the result in chunks |
//! | `supervisor` | The gateway | Starts the process, and enforces the limits on time and output |
//! | `worker`, `sandbox` | The decoder process | Confine the process before it reads any input |
//! | `pixels` | The decoder process | Reads the instance as a stream, and converts one frame at a time |
//!
//! # Invariants
//!
//! - The process that holds the keys never decodes pixel data, even if the sandbox is unavailable.
//! - A decoder process receives one instance, so it can neither read nor alter another one.
//! - A crash or a hang fails only the request that caused it.
//! - The memory of the process and of its buffered result is charged to the peer before the process
//!   starts. It depends on the size of one frame, and not on the size of the instance.
//! - The process ends if its peer stops reading. Only the buffered result then remains charged.
//! - A stream of chunks ends without an error only if the process has succeeded.

mod error;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod job;
mod pixels;
mod sandbox;
mod supervisor;
mod task;
mod turn;
mod worker;

use std::io;

use bytes::{Buf, Bytes};
pub use error::ConvertError;
use futures::{StreamExt, stream, stream::BoxStream};
use job::{Declared, FrameSelector, Operation};
pub use job::{RenderOptions, WindowFunction};
use pacsvault_dicom::{
    part10::FileMeta,
    tags,
    transfer_syntax::{DEFLATED, EXPLICIT_LITTLE},
};
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_net::budget;
pub use pixels::YBR_FULL_422;
use task::Conversion;
pub use task::InputFile;
pub use worker::run_if_requested as run_decoder_process_if_requested;

use crate::gateway::attribute_value;

/// An item that is read ahead of a conversion may have at most the size of the largest possible
/// reservation divided by this number. Sixteen such items fit beside the largest conversion, and
/// the result for such an item fits into the first chunk, so its process does not wait for its turn.
const READ_AHEAD_DIVISOR: u64 = 128;

/// Selects one frame of an [`InputFile`].
pub enum FrameSource {
    /// The frame was read separately, and the file ends before its pixel data.
    Extracted {
        /// The bytes of the frame as stored.
        bytes: Bytes,
        /// The zero-based frame index, which selects the per-frame functional groups.
        frame: u32,
    },
    /// The frame offsets are unknown, so the decoder finds the frame in the complete file.
    InFile {
        /// The zero-based frame index.
        frame: u32,
    },
}

impl FrameSource {
    /// Returns the location of the frame, and the bytes that precede the file in the input.
    fn into_parts(self) -> (FrameSelector, Bytes) {
        match self {
            Self::InFile { frame } => (FrameSelector::InFile { frame }, Bytes::new()),
            Self::Extracted { bytes, frame } => {
                let selector = FrameSelector::Prepended {
                    frame,
                    size_bytes: bytes.len(),
                };
                (selector, bytes)
            }
        }
    }
}

/// Returns whether a request that converts instances may keep this one in memory before its turn.
///
/// One conversion can need almost the whole share of the peer. Instances that were read ahead are
/// released only after the earlier ones have been sent, so a large one would make an earlier
/// conversion wait for memory until it fails.
pub fn can_read_instance_ahead(version: &CommittedVersion) -> bool {
    let decoded_bytes = Declared::new(version.attributes(), &[]).all_frames_bytes();
    // The inflated size is unknown.
    let is_deflated = attribute_value(version.attributes(), tags::TRANSFER_SYNTAX_UID) == DEFLATED;
    !is_deflated && can_read_ahead(decoded_bytes.max(version.commit.size_bytes))
}

/// Like [`can_read_instance_ahead`], but for one decoded frame of the instance.
pub fn can_read_frame_ahead(version: &CommittedVersion) -> bool {
    can_read_ahead(Declared::new(version.attributes(), &[]).frame_bytes())
}

/// Returns whether the samples of an instance have a size that JPEG-LS supports.
pub fn can_compress(version: &CommittedVersion) -> bool {
    ["8", "16"].contains(&attribute_value(version.attributes(), tags::BITS_ALLOCATED))
}

fn can_read_ahead(size_bytes: u64) -> bool {
    size_bytes <= budget::reservation_bytes_max() / READ_AHEAD_DIVISOR
}

/// Returns the data set of `file`, encoded in `target_syntax`, which is a native transfer syntax or
/// JPEG-LS Lossless.
///
/// # Errors
///
/// A failure within the first chunk, which can hold at least one frame, is returned directly. A
/// later failure is the last item of the stream, and the caller must then abort the transfer.
pub async fn transcode(
    file: InputFile,
    target_syntax: &str,
) -> Result<BoxStream<'static, io::Result<Bytes>>, ConvertError> {
    let target_syntax = target_syntax.to_owned();
    let operation = Operation::Transcode { target_syntax };
    let mut conversion = Conversion::start(operation, file, Bytes::new());
    let first = conversion.first_chunk().await?;
    let rest = stream::unfold(conversion, |mut conversion| async {
        let chunk = conversion.next_chunk().await?;
        Some((chunk.map_err(io::Error::other), conversion))
    });
    Ok(stream::iter([Ok(first)]).chain(rest.fuse()).boxed())
}

/// Returns the uncompressed pixel data of a frame, encoded as in Explicit VR Little Endian.
pub async fn decode_frame(file: InputFile, frame: FrameSource) -> Result<Bytes, ConvertError> {
    convert_frame(file, frame, |frame| Operation::Decode { frame }).await
}

/// Returns a frame as a JPEG-LS Lossless codestream.
pub async fn compress_frame(file: InputFile, frame: FrameSource) -> Result<Bytes, ConvertError> {
    convert_frame(file, frame, |frame| Operation::Compress { frame }).await
}

/// Renders a frame as a JPEG or PNG image. For a grayscale frame, also returns the center and the
/// width of its window.
pub async fn render_frame(
    file: InputFile,
    frame: FrameSource,
    options: RenderOptions,
) -> Result<(Bytes, Option<(f64, f64)>), ConvertError> {
    let mut image =
        convert_frame(file, frame, |frame| Operation::Render { frame, options }).await?;
    let image_bytes = image.len().checked_sub(size_of::<[f64; 2]>());
    let mut window = image.split_off(image_bytes.ok_or(ConvertError::InvalidResult)?);
    let center = window.get_f64_le();
    let width = window.get_f64_le();
    Ok((image, (width > 0.0).then_some((center, width))))
}

async fn convert_frame(
    file: InputFile,
    frame: FrameSource,
    operation: impl FnOnce(FrameSelector) -> Operation,
) -> Result<Bytes, ConvertError> {
    let (selector, prepended) = frame.into_parts();
    let mut conversion = Conversion::start(operation(selector), file, prepended);
    conversion.first_chunk().await
}

/// Converts an empty instance, so that a host that cannot run the sandbox is reported at startup
/// instead of when the first image is requested.
pub async fn check_sandbox() {
    let meta = Bytes::from(FileMeta::new("0", "0", EXPLICIT_LITTLE).encode());
    let file = InputFile {
        size_bytes: meta.len() as u64,
        chunks: stream::iter([Ok(meta)]).boxed(),
        attributes: Vec::new(),
    };
    if let Err(error) = transcode(file, EXPLICIT_LITTLE).await {
        tracing::error!(
            %error,
            "cannot run the pixel decoder, so transcoding and rendering will fail; see \"Pixel \
             decoding\" in docs/operations/gateway.md"
        );
    }
}
