//! Exchanges DIMSE messages on an established association.
//!
//! [`Association::run`] reads PDUs and starts one task for each request, so several requests can be
//! in progress if the peers negotiated asynchronous operations. Any task can send through the
//! shared [`Association`].
//!
//! # Invariants
//!
//! - The stream of an interrupted data set ends with an error, so it cannot be mistaken for a
//!   complete one.
//! - The number of requests in progress is bounded by the window, which the caller of
//!   `Association::run` sets. If a request arrives while the window is full, reading pauses until
//!   an earlier request completes.
//! - Each request counts against the peer's share of the memory budget. Reading also pauses while
//!   the peer has used that share.
//! - Received data passes through a bounded channel, so a slow write to the cluster applies
//!   backpressure only to the association that sends the data.
//! - Outgoing messages are never interleaved, and a P-DATA PDU is never split across writes.
//! - The association is aborted if the peer stalls within a message or stops reading.

use std::{
    collections::HashMap,
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU16, Ordering},
    },
    time::Duration,
};

use bytes::{Buf, Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use pacsvault_dicom::{
    Encoding,
    dataset::DataSet,
    parser::strict,
    pdu::{self, Event, PduReader},
    tags, transfer_syntax,
};
use pacsvault_net::budget::{self, Account, Reservation};
use pacsvault_ports::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::{Semaphore, mpsc},
    task::JoinSet,
    time::timeout,
};

use crate::{
    command::Command,
    find_options::FindOptions,
    fragments::{self, MessageBuffer},
};

/// The capacity, in chunks, of the channel that carries a data set to its handler.
const DATA_CHANNEL_CAPACITY: usize = 4;
/// The number of responses to one request that can wait for the requester.
const RESPONSE_CHANNEL_CAPACITY: usize = 1;
/// The maximum size of a command set. A typical one has a few hundred bytes.
const COMMAND_BYTES_MAX: usize = 64 << 10;
/// The maximum number of elements in a command set. The standard defines fewer than 50.
const COMMAND_ELEMENTS_MAX: u64 = 256;
/// The maximum length of a PDU other than P-DATA-TF. The valid ones have four bytes.
const CONTROL_PDU_BYTES_MAX: u32 = 1 << 10;
/// The memory that is reserved for each byte of a data set that is read into memory: the byte, and
/// the text that is decoded and copied from it.
const MEMORY_PER_DATA_BYTE: u64 = 5;
/// The time limit for one write to the connection.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum length of an outgoing P-DATA PDU, even if the peer accepts longer ones.
pub const SENT_PDU_BYTES_MAX: usize = 128 << 10;

/// The limits on how long a peer may send nothing.
#[derive(Debug, Clone, Copy)]
pub struct ReadTimeouts {
    /// The limit between two messages.
    pub idle: Duration,
    /// The limit within a message.
    pub within_message: Duration,
}

/// An accepted presentation context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NegotiatedContext {
    /// The SOP Class UID.
    pub sop_class: String,
    /// The Transfer Syntax UID.
    pub transfer_syntax: String,
    /// Whether this side may send requests on this context.
    pub can_send_requests: bool,
    pub find_options: FindOptions,
}

impl NegotiatedContext {
    /// Returns the encoding of data sets on this context.
    pub fn encoding(&self) -> Encoding {
        transfer_syntax::encoding(&self.transfer_syntax)
    }
}

/// An item in the channel of a data set. A channel that closes without `End` indicates an
/// interrupted transfer.
enum DataChunk {
    Bytes(Bytes),
    End,
}

/// The data set of a message that is being received.
pub struct IncomingDataSet {
    chunks: mpsc::Receiver<DataChunk>,
    encoding: Encoding,
}

impl IncomingDataSet {
    /// Returns the bytes of the data set. If the stream ends without an error, the data set is
    /// complete.
    pub fn into_stream(self) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        stream::unfold(Some(self.chunks), async |receiver| {
            let mut receiver = receiver?;
            match receiver.recv().await {
                Some(DataChunk::Bytes(bytes)) => Some((Ok(bytes), Some(receiver))),
                Some(DataChunk::End) => None,
                None => Some((Err(io::ErrorKind::ConnectionAborted.into()), None)),
            }
        })
    }

    /// Reads the entire data set into memory. The memory for the bytes, and for parsing them, stays
    /// reserved until the request ends.
    ///
    /// # Errors
    ///
    /// Fails if the transfer is interrupted, the data set exceeds `bytes_max`, or the peer has used
    /// its share of the memory budget.
    pub async fn read_to_end(self, bytes_max: usize) -> io::Result<Bytes> {
        let encoding = self.encoding;
        let mut memory = Reservation::empty();
        let mut buffer = BytesMut::new();
        let mut chunks = std::pin::pin!(self.into_stream());
        while let Some(chunk) = chunks.next().await.transpose()? {
            let length = buffer.len() + chunk.len();
            if length > bytes_max {
                let message = format!("the data set exceeds the limit of {bytes_max} bytes");
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
            // The buffer doubles when it grows.
            memory.grow_to(2 * length as u64).await?;
            buffer.extend_from_slice(&chunk);
        }
        let bytes = buffer.freeze();
        let parsed_bytes = strict::measure(&bytes, encoding).memory_bytes();
        memory
            .grow_to(MEMORY_PER_DATA_BYTE * bytes.len() as u64 + parsed_bytes)
            .await?;
        memory.keep_for_request();
        Ok(bytes)
    }
}

/// A response from the peer.
pub struct DimseResponse {
    pub command: Command,
    /// The data set that follows the command. Reading from the association can pause until it is
    /// consumed or dropped.
    pub data: Option<IncomingDataSet>,
}

/// The responses to one request. Those that arrive after this value is dropped are discarded.
pub struct Responses<'a> {
    association: &'a Association,
    context_id: u8,
    message_id: u16,
    receiver: mpsc::Receiver<DimseResponse>,
}

impl Responses<'_> {
    /// Waits for the next response. This method is cancellation safe.
    ///
    /// # Errors
    ///
    /// Fails if the association has ended, or if the final response has already been returned.
    pub async fn receive(&mut self) -> io::Result<DimseResponse> {
        let response = self.receiver.recv().await;
        response.ok_or_else(|| io::ErrorKind::ConnectionAborted.into())
    }

    /// Sends a C-CANCEL, and discards the responses up to the final one.
    ///
    /// # Errors
    ///
    /// Fails if the association ends first.
    pub async fn cancel(mut self) -> io::Result<()> {
        let command = Command::cancel(self.message_id);
        self.association
            .send(self.context_id, &command, None)
            .await?;
        while self.receive().await?.command.is_pending() {}
        Ok(())
    }
}

impl Drop for Responses<'_> {
    fn drop(&mut self) {
        self.association
            .pending_responses
            .lock()
            .remove(&self.message_id);
    }
}

type BoxedWriter = Box<dyn AsyncWrite + Send + Unpin>;

/// The shared state and the sending half of an association.
pub struct Association {
    /// The AE title of the peer.
    pub peer_ae_title: String,
    /// The AE title by which the peer addresses this side.
    pub local_ae_title: String,
    /// The accepted presentation contexts, by ID.
    pub contexts: HashMap<u8, NegotiatedContext>,
    writer: tokio::sync::Mutex<BoxedWriter>,
    /// The maximum number of data set bytes in one outgoing P-DATA PDU.
    max_fragment_bytes: usize,
    next_message_id: AtomicU16,
    /// The outgoing requests that await a response, by message ID.
    pending_responses: Mutex<HashMap<u16, mpsc::Sender<DimseResponse>>>,
    /// The cancellation flags of the incoming requests in progress, by message ID.
    cancel_flags: Mutex<HashMap<u16, Arc<AtomicBool>>>,
    closed: AtomicBool,
    release_requested: AtomicBool,
}

/// A request from the peer.
pub struct DimseRequest {
    pub association: Arc<Association>,
    /// The ID of the presentation context.
    pub context_id: u8,
    pub command: Command,
    /// The data set that follows the command, if there is one.
    pub data: Option<IncomingDataSet>,
    cancelled: Arc<AtomicBool>,
    /// Receives the first cause of a failure of the request.
    pub failure: Arc<OnceLock<String>>,
}

impl DimseRequest {
    /// Records why the request fails, in more detail than the Error Comment of a response allows.
    pub fn explain_failure(&self, cause: &impl std::fmt::Display) {
        self.failure.get_or_init(|| cause.to_string());
    }

    fn record_response(&self, response: &Command) {
        // Success, the response limit of a repository query, Cancel and Pending (`SPEC: PS3.4 §C.4`).
        if !matches!(response.status(), 0 | 0xb001 | 0xfe00 | 0xff00 | 0xff01) {
            let comment = response.0.ascii(tags::ERROR_COMMENT);
            self.explain_failure(&format!("{comment} (status {:04X})", response.status()));
        }
    }

    /// Returns whether the peer has sent a C-CANCEL for this request.
    pub fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    /// Returns the presentation context of the request.
    ///
    /// # Errors
    ///
    /// Fails if no context with this ID was accepted.
    pub fn context(&self) -> io::Result<&NegotiatedContext> {
        let not_accepted = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "received a message on a presentation context that was not accepted",
            )
        };
        self.association
            .contexts
            .get(&self.context_id)
            .ok_or_else(not_accepted)
    }

    /// Sends a response without a data set.
    ///
    /// # Errors
    ///
    /// Fails if the connection is closed or the write times out.
    pub async fn respond(&self, response: &Command) -> io::Result<()> {
        self.record_response(response);
        self.association.send(self.context_id, response, None).await
    }

    /// Sends a response with a data set.
    ///
    /// # Errors
    ///
    /// Fails if the presentation context was not accepted, the connection is closed or the write
    /// times out.
    pub async fn respond_with_data(&self, response: &Command, data: &DataSet) -> io::Result<()> {
        self.record_response(response);
        let data = data.write(self.context()?.encoding());
        self.association
            .send(self.context_id, response, Some(data.into()))
            .await
    }
}

/// Handles the incoming requests of an association.
pub trait Service: Send + Sync + 'static {
    /// Handles one request. An error aborts the association.
    fn serve(self: Arc<Self>, request: DimseRequest) -> BoxFuture<'static, io::Result<()>>;

    /// Runs after the last request, and before the release of the association is confirmed.
    fn release(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

impl Association {
    /// Creates an association after successful negotiation. `peer_max_pdu_bytes` is the maximum PDU
    /// length that the peer accepts, where 0 means unlimited.
    pub fn new(
        peer_ae_title: String,
        local_ae_title: String,
        contexts: HashMap<u8, NegotiatedContext>,
        writer: BoxedWriter,
        peer_max_pdu_bytes: u32,
    ) -> Arc<Self> {
        let peer_max_bytes = usize::try_from(peer_max_pdu_bytes).unwrap_or(usize::MAX);
        let sent_pdu_bytes_max = if peer_max_bytes == 0 {
            SENT_PDU_BYTES_MAX
        } else {
            peer_max_bytes.clamp(64, SENT_PDU_BYTES_MAX)
        };
        // A presentation data value has a 6-byte header, and its fragment must have an even length.
        let max_fragment_bytes = (sent_pdu_bytes_max - 6) & !1;
        Arc::new(Self {
            peer_ae_title,
            local_ae_title,
            contexts,
            writer: tokio::sync::Mutex::new(writer),
            max_fragment_bytes,
            next_message_id: AtomicU16::new(1),
            pending_responses: Mutex::default(),
            cancel_flags: Mutex::default(),
            closed: AtomicBool::new(false),
            release_requested: AtomicBool::new(false),
        })
    }

    /// Returns false once the association has ended or become unusable.
    pub fn is_open(&self) -> bool {
        !self.closed.load(Ordering::Relaxed)
    }

    /// Returns the contexts for a SOP class on which this side may send requests, with their IDs.
    pub fn request_contexts<'a>(
        &'a self,
        class: &'a str,
    ) -> impl Iterator<Item = (u8, &'a NegotiatedContext)> {
        let contexts = self
            .contexts
            .iter()
            .filter(move |(_, context)| context.can_send_requests && context.sop_class == class);
        contexts.map(|(id, context)| (*id, context))
    }

    async fn write(&self, writer: &mut BoxedWriter, bytes: &[u8]) -> io::Result<()> {
        Self::write_vectored(writer, bytes).await
    }

    async fn write_vectored(writer: &mut BoxedWriter, mut bytes: impl Buf) -> io::Result<()> {
        let result = timeout(WRITE_TIMEOUT, writer.write_all_buf(&mut bytes)).await;
        result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Sends a message whose data set, if any, is in memory.
    ///
    /// # Errors
    ///
    /// Fails if the connection is closed or a write times out.
    pub async fn send(
        &self,
        context_id: u8,
        command: &Command,
        data: Option<Bytes>,
    ) -> io::Result<()> {
        let chunks = data.clone().map(|data| stream::iter([Ok(data)]).boxed());
        self.send_stream(context_id, command, chunks).await
    }

    /// Sends a message whose data set is a stream.
    ///
    /// # Errors
    ///
    /// Fails if the connection is closed, a write times out or `data` yields an error. Any failure
    /// aborts the association, because a partly sent message cannot be retracted.
    pub async fn send_stream(
        &self,
        context_id: u8,
        command: &Command,
        data: Option<stream::BoxStream<'_, io::Result<Bytes>>>,
    ) -> io::Result<()> {
        let mut writer = self.writer.lock().await;
        let result = self
            .write_message(&mut writer, context_id, command, data)
            .await;
        if result.is_err() {
            self.closed.store(true, Ordering::Relaxed);
            let _ = self.write(&mut writer, &pdu::abort()).await;
            let _ = writer.shutdown().await;
        }
        result
    }

    async fn write_message(
        &self,
        writer: &mut BoxedWriter,
        context_id: u8,
        command: &Command,
        data: Option<stream::BoxStream<'_, io::Result<Bytes>>>,
    ) -> io::Result<()> {
        // Buffer the command, so that a small message and its data set are sent in one write.
        let command = command.encode(data.is_some());
        let mut buffer = MessageBuffer::new(context_id, self.max_fragment_bytes, &command);
        if let Some(mut data) = data {
            let mut has_odd_length = false;
            while let Some(chunk) = data.next().await.transpose()? {
                has_odd_length ^= !chunk.len().is_multiple_of(2);
                self.write_chunk(writer, &mut buffer, chunk).await?;
            }
            if has_odd_length && let Some(context) = self.contexts.get(&context_id) {
                let padding = fragments::padding(&context.transfer_syntax);
                self.write_chunk(writer, &mut buffer, padding).await?;
            }
            buffer.close_fragment(true);
        }
        self.write(writer, buffer.complete_pdus()).await?;
        writer.flush().await
    }

    /// Appends a chunk of a data set to `buffer`, and writes the buffer whenever it is full.
    async fn write_chunk(
        &self,
        writer: &mut BoxedWriter,
        buffer: &mut MessageBuffer,
        mut chunk: Bytes,
    ) -> io::Result<()> {
        while !chunk.is_empty() {
            if let Some(tail) = buffer.close_with_tail(&mut chunk) {
                Self::write_vectored(writer, Buf::chain(buffer.complete_pdus(), tail)).await?;
                buffer.discard_complete_pdus();
                continue;
            }
            buffer.fill_fragment(&mut chunk);
            if buffer.complete_pdus().len() >= SENT_PDU_BYTES_MAX {
                self.write(writer, buffer.complete_pdus()).await?;
                buffer.discard_complete_pdus();
            }
        }
        Ok(())
    }

    /// Sends a request and waits for its response. `command` builds the command set for the
    /// assigned message ID. The data set of the response is discarded.
    ///
    /// # Errors
    ///
    /// Fails if the request cannot be sent, the association ends, or no response arrives within
    /// `time_limit`.
    pub async fn request(
        &self,
        context_id: u8,
        command: impl FnOnce(u16) -> Command,
        data: Option<stream::BoxStream<'_, io::Result<Bytes>>>,
        time_limit: Duration,
    ) -> io::Result<DimseResponse> {
        let mut responses = self.start_request(context_id, command, data).await?;
        let Ok(response) = timeout(time_limit, responses.receive()).await else {
            // The state of the peer is now unknown, so the association must not be used for
            // further requests.
            self.closed.store(true, Ordering::Relaxed);
            return Err(io::ErrorKind::TimedOut.into());
        };
        Ok(DimseResponse {
            command: response?.command,
            data: None,
        })
    }

    /// Sends a request that can have several responses, such as a C-FIND.
    ///
    /// # Errors
    ///
    /// Fails if the request cannot be sent.
    pub async fn start_request(
        &self,
        context_id: u8,
        command: impl FnOnce(u16) -> Command,
        data: Option<stream::BoxStream<'_, io::Result<Bytes>>>,
    ) -> io::Result<Responses<'_>> {
        let message_id = self.next_message_id.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = mpsc::channel(RESPONSE_CHANNEL_CAPACITY);
        self.pending_responses.lock().insert(message_id, sender);
        let responses = Responses {
            association: self,
            context_id,
            message_id,
            receiver,
        };
        // The read loop fails only the requests that were registered before it ended.
        if !self.is_open() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        self.send_stream(context_id, &command(message_id), data)
            .await?;
        Ok(responses)
    }

    /// Returns the channel for a response. A final response also unregisters its request.
    fn response_sender(
        &self,
        message_id: u16,
        response: &Command,
    ) -> Option<mpsc::Sender<DimseResponse>> {
        let mut senders = self.pending_responses.lock();
        if response.is_pending() {
            senders.get(&message_id).cloned()
        } else {
            senders.remove(&message_id)
        }
    }

    /// Requests an orderly release, without waiting for the reply. Repeated calls have no effect.
    pub async fn release(&self) {
        if self.release_requested.swap(true, Ordering::Relaxed) {
            return;
        }
        let mut writer = self.writer.lock().await;
        // Ignore errors: if the peer has disconnected, the association has already ended.
        let _ = self.write(&mut writer, &pdu::release_request()).await;
        let _ = writer.flush().await;
    }

    /// Sends `bytes`, which is a final PDU or empty, and closes the connection.
    async fn close(&self, bytes: &[u8]) {
        let mut writer = self.writer.lock().await;
        let _ = self.write(&mut writer, bytes).await;
        let _ = writer.shutdown().await;
    }

    /// Reads messages and dispatches requests to `service` until the association ends.
    ///
    /// At most `window` requests are handled concurrently. After `stop` resolves, the association
    /// is aborted as soon as it has been idle for the duration that `stop` returned.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, a timeout, a protocol violation or an error from `service`.
    pub async fn run<R: AsyncRead + Unpin + Send>(
        self: &Arc<Self>,
        reader: PduReader<R>,
        service: Arc<dyn Service>,
        window: usize,
        timeouts: ReadTimeouts,
        stop: impl Future<Output = Duration> + Send,
    ) -> io::Result<()> {
        let result = self
            .read_loop(reader, service, window, timeouts, stop)
            .await;
        self.closed.store(true, Ordering::Relaxed);
        self.pending_responses.lock().clear();
        match &result {
            Ok(bytes) => self.close(bytes).await,
            Err(_) => self.close(&pdu::abort()).await,
        }
        result.map(drop)
    }

    /// Runs the read loop. Returns the PDU to send before the connection is closed, or no bytes if
    /// there is none.
    async fn read_loop<R: AsyncRead + Unpin + Send>(
        self: &Arc<Self>,
        mut reader: PduReader<R>,
        service: Arc<dyn Service>,
        window: usize,
        timeouts: ReadTimeouts,
        stop: impl Future<Output = Duration> + Send,
    ) -> io::Result<Vec<u8>> {
        let permits = Arc::new(Semaphore::new(window));
        let mut tasks: JoinSet<io::Result<()>> = JoinSet::new();
        let mut stop = std::pin::pin!(stop);
        let mut shutdown_idle_timeout: Option<Duration> = None;
        let mut message = PartialMessage::default();
        loop {
            // `PduReader::next` is not cancellation safe, so one future is polled until it
            // completes.
            let mut next = std::pin::pin!(reader.next_with_admission(check_control_pdu));
            let event = loop {
                let stopping = shutdown_idle_timeout.is_some();
                let is_idle = tasks.is_empty() && !message.is_in_progress();
                let time_limit = match message.is_in_progress() {
                    true => timeouts.within_message,
                    // A peer pauses briefly between instances, so wait a little before aborting an
                    // idle association during shutdown.
                    false if is_idle => shutdown_idle_timeout.unwrap_or(timeouts.idle),
                    false => timeouts.idle,
                };
                tokio::select! {
                    event = timeout(time_limit, &mut next) => match event {
                        Ok(event) => break event?,
                        Err(_) if stopping && is_idle => return Ok(pdu::abort()),
                        // The peer is not idle while it awaits a response or another task uses the
                        // association.
                        Err(_) if !message.is_in_progress() && (!tasks.is_empty() || Arc::strong_count(self) > 1) => {}
                        Err(_) => return Err(io::ErrorKind::TimedOut.into()),
                    },
                    Some(result) = tasks.join_next(), if !tasks.is_empty() => result.map_err(io::Error::other)??,
                    limit = &mut stop, if !stopping => shutdown_idle_timeout = Some(limit),
                }
            };
            match event {
                Event::Data {
                    context: context_id,
                    is_command: true,
                    is_last,
                    bytes,
                } => {
                    message.command.extend_from_slice(&bytes);
                    if message.command.len() > COMMAND_BYTES_MAX {
                        return Err(io::Error::new(
                            io::ErrorKind::InvalidData,
                            "the command set exceeds the 64 KiB limit",
                        ));
                    }
                    if is_last {
                        let bytes = std::mem::take(&mut message.command).freeze();
                        let element_count =
                            strict::measure(&bytes, Encoding::IMPLICIT_LITTLE).element_count;
                        if element_count > COMMAND_ELEMENTS_MAX {
                            return Err(io::Error::new(
                                io::ErrorKind::InvalidData,
                                "the command set has too many elements",
                            ));
                        }
                        let command = strict::parse(&bytes, Encoding::IMPLICIT_LITTLE);
                        let command =
                            Command(command.map_err(|error| {
                                io::Error::new(io::ErrorKind::InvalidData, error)
                            })?);
                        // A command interrupts an unfinished data set. Its reader must see that
                        // first, because dispatching can wait for that reader.
                        message.data = None;
                        message.data = self
                            .dispatch(&service, &permits, &mut tasks, context_id, command)
                            .await?;
                    }
                }
                Event::Data {
                    is_command: false,
                    is_last,
                    bytes,
                    ..
                } => {
                    let Some(data) = &message.data else {
                        return Err(io::Error::new(
                            io::ErrorKind::InvalidData,
                            "received a data set without a command set",
                        ));
                    };
                    // A handler that does not need the rest of the data set drops its receiver, and
                    // the bytes are discarded.
                    let _ = data.send(DataChunk::Bytes(bytes)).await;
                    if is_last {
                        let _ = data.send(DataChunk::End).await;
                        message.data = None;
                    }
                }
                Event::ReleaseRequested => {
                    while let Some(result) = tasks.join_next().await {
                        result.map_err(io::Error::other)??;
                    }
                    service.release().await;
                    return Ok(pdu::release_response());
                }
                // The peer has ended the association, so there is no final PDU to send.
                Event::Released | Event::Abort => return Ok(Vec::new()),
                Event::Requested(_) | Event::Accepted(_) | Event::Rejected(_) => {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "received an A-ASSOCIATE PDU on an established association",
                    ));
                }
            }
        }
    }

    /// Dispatches a complete command set, which is a cancellation, a response or a request. Returns
    /// the sender for its data set, if one follows.
    async fn dispatch(
        self: &Arc<Self>,
        service: &Arc<dyn Service>,
        permits: &Arc<Semaphore>,
        tasks: &mut JoinSet<io::Result<()>>,
        context_id: u8,
        command: Command,
    ) -> io::Result<Option<mpsc::Sender<DataChunk>>> {
        if let Some(message_id) = command.cancel_target() {
            if let Some(cancelled) = self.cancel_flags.lock().get(&message_id) {
                cancelled.store(true, Ordering::Relaxed);
            }
            return Ok(None);
        }
        let (sender, receiver) = mpsc::channel(DATA_CHANNEL_CAPACITY);
        let data = command.has_data().then(|| IncomingDataSet {
            chunks: receiver,
            encoding: self
                .contexts
                .get(&context_id)
                .map_or(Encoding::IMPLICIT_LITTLE, NegotiatedContext::encoding),
        });
        let sender = data.is_some().then_some(sender);
        if let Some(message_id) = command.responds_to() {
            if let Some(requester) = self.response_sender(message_id, &command) {
                // The requester may have timed out, in which case the data set is discarded.
                let _ = requester.send(DimseResponse { command, data }).await;
            }
            return Ok(sender);
        }
        // While the window is full, this blocks the read loop and so applies backpressure to the
        // peer.
        let permit = permits
            .clone()
            .acquire_owned()
            .await
            .map_err(io::Error::other)?;
        let account = Account::begin_request(budget::current_peer().owner()).await?;
        let cancelled = Arc::new(AtomicBool::new(false));
        let message_id = command.message_id();
        self.cancel_flags
            .lock()
            .insert(message_id, cancelled.clone());
        let association = self.clone();
        let service = service.clone();
        tasks.spawn(async move {
            let request = DimseRequest {
                association: association.clone(),
                context_id,
                command,
                data,
                cancelled,
                failure: Arc::default(),
            };
            let result = account.scope(service.serve(request)).await;
            association.cancel_flags.lock().remove(&message_id);
            drop(permit);
            result
        });
        Ok(sender)
    }
}

fn check_control_pdu(length: u32) -> io::Result<()> {
    if length > CONTROL_PDU_BYTES_MAX {
        let message = format!("received a control PDU of {length} bytes on an open association");
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    Ok(())
}

/// The state of the message that is being received.
#[derive(Default)]
struct PartialMessage {
    command: BytesMut,
    /// The channel for the data set. It is set after the command set is complete, until the last
    /// fragment arrives.
    data: Option<mpsc::Sender<DataChunk>>,
}

impl PartialMessage {
    fn is_in_progress(&self) -> bool {
        !self.command.is_empty() || self.data.is_some()
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_dicom::transfer_syntax::{DEFLATED, EXPLICIT_LITTLE, IMPLICIT_LITTLE};

    use super::*;
    use crate::command::field;

    /// Sends a data set in the given chunks, and returns the fragments that the peer receives.
    async fn sent_fragments(
        syntax: &str,
        chunks: Vec<Bytes>,
        pdu_bytes_max: u16,
    ) -> io::Result<Vec<Bytes>> {
        let (writer, reader) = tokio::io::duplex(1 << 20);
        let context = NegotiatedContext {
            sop_class: "1.2".to_owned(),
            transfer_syntax: syntax.to_owned(),
            can_send_requests: true,
            find_options: FindOptions::default(),
        };
        let contexts = HashMap::from([(1, context)]);
        let association = Association::new(
            String::new(),
            String::new(),
            contexts,
            Box::new(writer),
            pdu_bytes_max.into(),
        );
        let data = stream::iter(chunks).map(Ok).boxed();
        let command = Command::request(field::C_STORE, 1);
        association.send_stream(1, &command, Some(data)).await?;
        drop(association);
        let mut reader = PduReader::new(reader);
        let mut fragments = Vec::new();
        loop {
            if let Event::Data {
                is_command: false,
                is_last,
                bytes,
                ..
            } = reader.next().await?
            {
                fragments.push(bytes);
                if is_last {
                    return Ok(fragments);
                }
            }
        }
    }

    #[tokio::test]
    async fn fragments_have_even_lengths() -> io::Result<()> {
        let cases: [(&str, &[usize], &[u8]); 6] = [
            (EXPLICIT_LITTLE, &[50_001, 50_001, 50_000], b""),
            (EXPLICIT_LITTLE, &[3, 0, 1_001, 300_001, 1], b""),
            (EXPLICIT_LITTLE, &[999, 1, 0], b""),
            (DEFLATED, &[1_001], b"\0"),
            (
                EXPLICIT_LITTLE,
                &[999],
                b"\xfc\xff\xfc\xffOB\0\0\x01\0\0\0\0",
            ),
            (IMPLICIT_LITTLE, &[2, 5], b"\xfc\xff\xfc\xff\x01\0\0\0\0"),
        ];
        for (syntax, lengths, padding) in cases {
            let chunk = |length: &usize| (0..=250_u8).cycle().take(*length).collect::<Bytes>();
            let chunks: Vec<Bytes> = lengths.iter().map(chunk).collect();
            let expected = [&chunks.concat(), padding].concat();
            for pdu_bytes_max in [1_007, 60_007] {
                let fragments = sent_fragments(syntax, chunks.clone(), pdu_bytes_max).await?;
                assert!(fragments.concat() == expected, "{lengths:?}");
                let allowed = 2..=usize::from(pdu_bytes_max) - 6;
                for length in fragments.iter().map(Bytes::len) {
                    assert!(length.is_multiple_of(2), "{lengths:?}: {length}");
                    assert!(allowed.contains(&length), "{lengths:?}: {length}");
                }
            }
        }
        Ok(())
    }
}
