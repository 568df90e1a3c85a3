//! Transcodes instances, and decodes and renders frames, for retrieval. Stored data is never
//! converted.
//!
//! Image decoders are complex, and some are written in or translated from C and C++, so each
//! conversion runs in a new, sandboxed process.
//!
//! | Module | Runs in | Purpose |
//! |---|---|---|
//! | `job` | The gateway | Derives the limits from the declared size of the instance |
//! | `supervisor` | The gateway | Starts the process, and enforces the limits on time and output |
//! | `worker`, `sandbox` | The decoder process | Confine the process before it reads any input |
//! | `pixels` | The decoder process | Validates the dimensions, and calls the decoders |
//!
//! # Invariants
//!
//! - The process that holds the keys never decodes pixel data, even if the sandbox is unavailable.
//! - A decoder process receives one instance, so it can neither read nor alter another one.
//! - A crash or a hang fails only the request that caused it.
//! - The memory of the process and of its result is charged to the peer before the process starts.
//!   Only the result remains charged afterward, even if the peer never reads it.

mod error;
#[doc(hidden)]
pub mod fuzzing;
mod job;
mod pixels;
mod sandbox;
mod supervisor;
mod turn;
mod worker;

use std::io;

use bytes::Bytes;
pub use error::ConvertError;
use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
pub use job::RenderOptions;
use job::{Declared, FrameSelector, HEAD_BYTES, Job, Operation};
use pacsvault_dicom::{part10::FileMeta, tags, transfer_syntax::EXPLICIT_LITTLE};
use pacsvault_gateway_net::budget;
use pacsvault_model::catalog::{CommittedVersion, command::Attribute};
pub use pixels::YBR_FULL_422;
use tokio::task::JoinSet;
pub use worker::run_if_requested as run_decoder_process_if_requested;

use crate::gateway::attribute_value;

/// Three seconds are enough for the running conversions of ordinary images to finish.
static TURNS: turn::Turns = turn::Turns::new(std::time::Duration::from_secs(3));

/// Each conversion reserves at least the largest possible reservation divided by this number. The
/// memory budget therefore also bounds the number of decoder processes, in total and for each peer.
const PROCESSES_PER_RESERVATION_MAX: u64 = 8;
/// An item that is read ahead of a conversion may have at most the size of the largest possible
/// reservation divided by this number. Sixteen such items fit beside the largest conversion.
const READ_AHEAD_DIVISOR: u64 = 128;

/// A DICOM file, or a prefix of one, that has not been read yet.
pub struct InputFile {
    pub chunks: BoxStream<'static, io::Result<Bytes>>,
    /// The approximate size.
    pub size_bytes: u64,
    /// The attributes of the instance in the catalog, which declare the size of its pixel data.
    pub attributes: Vec<Attribute>,
}

/// Selects one frame of an [`InputFile`].
pub enum FrameSource {
    /// The frame was read separately, and the file ends before its pixel data.
    Extracted {
        /// The bytes of the frame as stored.
        bytes: Bytes,
        /// Whether the bytes are compressed.
        is_encapsulated: bool,
    },
    /// The frame offsets are unknown, so the decoder finds the frame in the complete file.
    InFile {
        /// The zero-based frame index.
        frame: u32,
    },
}

impl FrameSource {
    /// Returns the location of the frame, and the bytes that follow the file in the input.
    fn into_parts(self) -> (FrameSelector, Bytes) {
        match self {
            Self::InFile { frame } => (FrameSelector::InFile { frame }, Bytes::new()),
            Self::Extracted {
                bytes,
                is_encapsulated,
            } => {
                let selector = FrameSelector::Appended {
                    size_bytes: bytes.len(),
                    is_encapsulated,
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
    can_read_ahead(decoded_bytes.max(version.commit.size_bytes))
}

/// Like [`can_read_instance_ahead`], but for one decoded frame of the instance.
pub fn can_read_frame_ahead(version: &CommittedVersion) -> bool {
    can_read_ahead(Declared::new(version.attributes(), &[]).frame_bytes())
}

fn can_read_ahead(size_bytes: u64) -> bool {
    size_bytes <= budget::reservation_bytes_max() / READ_AHEAD_DIVISOR
}

/// Returns the data set of `file`, encoded in the uncompressed transfer syntax `target_syntax`.
pub async fn transcode(file: InputFile, target_syntax: &str) -> Result<Bytes, ConvertError> {
    let target_syntax = target_syntax.to_owned();
    convert_in_task(Operation::Transcode { target_syntax }, file, Bytes::new()).await
}

/// Returns the uncompressed pixel data of a frame, encoded as in Explicit VR Little Endian.
pub async fn decode_frame(file: InputFile, frame: FrameSource) -> Result<Bytes, ConvertError> {
    let (frame, appended) = frame.into_parts();
    convert_in_task(Operation::Decode { frame }, file, appended).await
}

/// Renders a frame as a JPEG or PNG image.
pub async fn render_frame(
    file: InputFile,
    frame: FrameSource,
    options: RenderOptions,
) -> Result<Bytes, ConvertError> {
    let (frame, appended) = frame.into_parts();
    convert_in_task(Operation::Render { frame, options }, file, appended).await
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

/// Converts in a separate task. The caller's future is not polled while the peer is not reading, so
/// a stalled peer could otherwise keep the process and its memory. If the caller's future is
/// dropped, the `JoinSet` aborts the task.
async fn convert_in_task(
    operation: Operation,
    file: InputFile,
    appended: Bytes,
) -> Result<Bytes, ConvertError> {
    let mut task = JoinSet::new();
    task.spawn(budget::current_peer().scope(convert(operation, file, appended)));
    let result = task.join_next().await.and_then(Result::ok);
    result.ok_or_else(|| ConvertError::Unavailable("the task was canceled".to_owned()))?
}

async fn convert(
    operation: Operation,
    file: InputFile,
    appended: Bytes,
) -> Result<Bytes, ConvertError> {
    let mut head = Vec::new();
    let mut rest_of_chunk = Bytes::new();
    let mut chunks = file.chunks.fuse();
    while head.len() < HEAD_BYTES {
        let Some(chunk) = chunks.try_next().await.map_err(ConvertError::Read)? else {
            break;
        };
        rest_of_chunk = chunk;
        let taken_bytes = rest_of_chunk.len().min(HEAD_BYTES - head.len());
        head.extend_from_slice(&rest_of_chunk.split_to(taken_bytes));
    }
    let declared = Declared::new(&file.attributes, &head);
    let input_bytes = file.size_bytes.saturating_add(appended.len() as u64);
    // The largest possible reservation would be granted only while the gateway is idle.
    let available_bytes = budget::reservation_bytes_max() / 8 * 7;
    let job = Job::plan(operation, &declared, input_bytes, available_bytes)?;
    let reserved_bytes_min = budget::reservation_bytes_max() / PROCESSES_PER_RESERVATION_MAX;
    let reservation = budget::reserve(job.total_bytes().max(reserved_bytes_min));
    let is_large = job.total_bytes() > reserved_bytes_min;
    let memory = TURNS.reserve(is_large, reservation).await?;

    let input = stream::iter([Ok(head.into()), Ok(rest_of_chunk)])
        .chain(chunks)
        .chain(stream::iter([Ok(appended)]));
    let result = supervisor::run(&job, input.boxed()).await;
    if let Err(error) = &result
        && let Some(reason) = error.decoder_failure()
    {
        metrics::counter!("pacsvault_gateway_decoder_failures_total", "reason" => reason)
            .increment(1);
        let instance = attribute_value(&file.attributes, tags::SOP_INSTANCE_UID);
        tracing::warn!(%error, instance, "pixel decoder failed");
    }
    Ok(memory.attach(result?))
}
