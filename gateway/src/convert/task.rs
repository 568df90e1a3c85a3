//! Runs a conversion in a task of its own, and delivers the result in chunks.
//!
//! The caller's future is not polled while its peer is not reading. Without a separate task, a
//! stalled peer could therefore keep the decoder process and its memory indefinitely.

use std::{io, sync::Arc};

use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use pacsvault_dicom::tags;
use pacsvault_model::catalog::command::Attribute;
use pacsvault_net::budget::{self, Reservation};
use parking_lot::Mutex;
use tokio::{sync::mpsc, task::JoinSet};

use super::{
    error::ConvertError,
    job::{Declared, HEAD_BYTES, Job, Operation},
    supervisor, turn,
};
use crate::gateway::attribute_value;

/// A DICOM file, or a prefix of one, that has not been read yet.
pub struct InputFile {
    pub chunks: BoxStream<'static, io::Result<Bytes>>,
    /// The approximate size.
    pub size_bytes: u64,
    /// The attributes of the instance in the catalog, which declare the size of its pixel data.
    pub attributes: Vec<Attribute>,
}

/// Three seconds are enough for the running conversions of ordinary images to finish.
static TURNS: turn::Turns = turn::Turns::new(std::time::Duration::from_secs(3));

/// Each conversion reserves at least the largest possible reservation divided by this number. The
/// memory budget therefore also bounds the number of decoder processes, in total and for each peer.
const PROCESSES_PER_RESERVATION_MAX: u64 = 8;

/// A running conversion. Dropping it kills the decoder process.
pub struct Conversion {
    /// Every chunk of the result except the last one.
    chunks: mpsc::Receiver<Vec<u8>>,
    /// Returns the last chunk, so that a result cannot be complete unless the process succeeded.
    task: JoinSet<Result<Vec<u8>, ConvertError>>,
    memory: SharedReservation,
}

/// The memory of a conversion, which remains reserved until all its chunks have been dropped.
type SharedReservation = Arc<Mutex<Reservation>>;

struct ReservedChunk {
    bytes: Vec<u8>,
    _memory: SharedReservation,
}

impl AsRef<[u8]> for ReservedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Conversion {
    /// Starts a conversion whose input consists of `prepended` and then `file`.
    pub fn start(operation: Operation, file: InputFile, prepended: Bytes) -> Self {
        let (sender, chunks) = mpsc::channel(1);
        let memory = Arc::new(Mutex::new(Reservation::empty()));
        let conversion = convert(operation, file, prepended, sender, memory.clone());
        let mut task = JoinSet::new();
        task.spawn(budget::current_peer().scope(conversion));
        Self {
            chunks,
            task,
            memory,
        }
    }

    /// Returns the next chunk of the result, or `None` after the last chunk or an error.
    pub async fn next_chunk(&mut self) -> Option<Result<Bytes, ConvertError>> {
        let chunk = match self.chunks.recv().await {
            Some(chunk) => Ok(chunk),
            None => self.task.join_next().await?.unwrap_or_else(|_| {
                Err(ConvertError::Unavailable(
                    "the task was canceled".to_owned(),
                ))
            }),
        };
        Some(chunk.map(|bytes| {
            Bytes::from_owner(ReservedChunk {
                bytes,
                _memory: self.memory.clone(),
            })
        }))
    }

    /// Returns the first chunk, which is the entire result unless the operation is a transcoding.
    pub async fn first_chunk(&mut self) -> Result<Bytes, ConvertError> {
        let chunk = self.next_chunk().await;
        chunk.unwrap_or(Err(ConvertError::InvalidResult))
    }
}

async fn convert(
    operation: Operation,
    file: InputFile,
    prepended: Bytes,
    sender: mpsc::Sender<Vec<u8>>,
    memory: SharedReservation,
) -> Result<Vec<u8>, ConvertError> {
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
    let input_bytes = file.size_bytes.saturating_add(prepended.len() as u64);
    // The largest possible reservation would be granted only while the gateway is idle.
    let available_bytes = budget::reservation_bytes_max() / 8 * 7;
    let job = Job::plan(operation, &declared, input_bytes, available_bytes)?;
    let reserved_bytes_min = budget::reservation_bytes_max() / PROCESSES_PER_RESERVATION_MAX;
    let reservation = budget::reserve(job.total_bytes().max(reserved_bytes_min));
    let is_large = job.total_bytes() > reserved_bytes_min;
    let reservation = TURNS.reserve(is_large, reservation).await?;
    let lock_memory = || memory.lock();
    *lock_memory() = reservation;

    let input = stream::iter([Ok(prepended), Ok(head.into()), Ok(rest_of_chunk)]).chain(chunks);
    let mut output = supervisor::Output::new(sender);
    let result = supervisor::run(&job, input.boxed(), &mut output).await;
    lock_memory().shrink_to(output.total_bytes().min(job.buffered_bytes_max()));
    if let Err(error) = &result {
        let instance = attribute_value(&file.attributes, tags::SOP_INSTANCE_UID);
        if let Some(reason) = error.decoder_failure() {
            metrics::counter!("pacsvault_gateway_decoder_failures_total", "reason" => reason)
                .increment(1);
            tracing::warn!(%error, instance, "pixel decoder failed");
        } else if output.has_started() {
            // The peer sees only an aborted transfer, so the reason would otherwise be lost.
            tracing::warn!(%error, instance, "transcoding failed after the transfer had started");
        }
    }
    result
}
