//! One association at work: messages come in and go out, several at once if both sides agreed on that.
//!
//! **Invariants.**
//! - A data set that breaks off ends with an error, never as if it were whole.
//! - Requests under way are bounded by what was agreed; further ones are not read before. What is read waits in a channel of some pieces,
//!   so a slow store slows its sender down and nobody else.
//! - Messages go out whole, one after the other, each P-DATA in one write.
//! - Whoever is silent within a message, or does not take what is sent, is cut off.

use std::{
    collections::HashMap,
    io,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU16, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use pacsvault_dicom::{
    Encoding,
    dataset::DataSet,
    parser::strict,
    pdu::{self, Event, Incoming},
    transfer_syntax,
};
use pacsvault_ports::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::{Semaphore, mpsc, oneshot},
    task::JoinSet,
    time::timeout,
};

use super::command::Command;

/// Pieces of a data set that wait for whoever reads it.
const PIECES: usize = 4;
/// Longest command set: a few hundred bytes are usual.
const COMMAND_BYTES_MAX: usize = 64 << 10;
/// Longest data set that is kept in memory, such as keys of a query or a list of 100,000 instances.
pub const DATA_BYTES_MAX: usize = 32 << 20;
/// How long one write may take.
pub(crate) const WRITE_FOR: Duration = Duration::from_secs(60);
/// An association that is to end does so after such a pause.
const QUIET: Duration = Duration::from_secs(5);
/// Longest P-DATA that is sent, whatever the peer takes.
pub(crate) const SENT_BYTES_MAX: usize = 128 << 10;

/// Times that peers have.
#[derive(Debug, Clone, Copy)]
pub struct Patience {
    /// Between two messages.
    pub idle: Duration,
    /// Within one.
    pub silence: Duration,
}

/// An accepted presentation context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Context {
    /// SOP class.
    pub class: String,
    /// Transfer syntax.
    pub syntax: String,
    /// We may send requests on it.
    pub we_ask: bool,
}

impl Context {
    /// How its data sets are written.
    pub fn form(&self) -> Encoding {
        transfer_syntax::encoding(&self.syntax)
    }
}

enum Piece {
    Bytes(Bytes),
    End,
}

/// The data set of a message, as it comes.
pub struct Data(mpsc::Receiver<Piece>);

impl Data {
    /// Its bytes. A stream that ends without an error was whole.
    pub fn stream(self) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        stream::unfold(Some(self.0), async |receiver| {
            let mut receiver = receiver?;
            match receiver.recv().await {
                Some(Piece::Bytes(bytes)) => Some((Ok(bytes), Some(receiver))),
                Some(Piece::End) => None,
                None => Some((Err(io::ErrorKind::ConnectionAborted.into()), None)),
            }
        })
    }

    /// All of it in memory.
    ///
    /// # Errors
    /// It broke off, or is longer than [`DATA_BYTES_MAX`].
    pub async fn whole(self) -> io::Result<Bytes> {
        let mut all = BytesMut::new();
        let mut pieces = std::pin::pin!(self.stream());
        while let Some(piece) = pieces.next().await {
            all.extend_from_slice(&piece?);
            if all.len() > DATA_BYTES_MAX {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the data set exceeds the 32 MiB limit for messages other than C-STORE",
                ));
            }
        }
        Ok(all.freeze())
    }
}

/// An answer with its data set, if it has one.
pub struct Answer {
    /// The command.
    pub command: Command,
    /// What follows it.
    pub data: Option<Bytes>,
}

type Writing = Box<dyn AsyncWrite + Send + Unpin>;

/// An association, for whoever sends on it.
pub struct Association {
    /// Title of the other side.
    pub peer: String,
    /// Title that it calls us by.
    pub own: String,
    /// By id.
    pub contexts: HashMap<u8, Context>,
    outgoing: tokio::sync::Mutex<Writing>,
    /// Longest value of a P-DATA that the peer takes.
    value_bytes: usize,
    next: AtomicU16,
    waiting: Mutex<HashMap<u16, oneshot::Sender<Answer>>>,
    cancelled: Mutex<HashMap<u16, Arc<AtomicBool>>>,
    over: AtomicBool,
    released: AtomicBool,
}

/// A request of the other side.
pub struct Request {
    /// Where it came from.
    pub association: Arc<Association>,
    /// Presentation context.
    pub context: u8,
    /// The command.
    pub command: Command,
    /// What follows it.
    pub data: Option<Data>,
    cancelled: Arc<AtomicBool>,
}

impl Request {
    /// Whether the peer does not want to hear more.
    pub fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    /// The context that it came on.
    ///
    /// # Errors
    /// None was accepted under its id.
    pub fn context(&self) -> io::Result<&Context> {
        let unknown = || {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "received a message on a presentation context that was not accepted",
            )
        };
        self.association.contexts.get(&self.context).ok_or_else(unknown)
    }

    /// Answers without a data set.
    ///
    /// # Errors
    /// The connection is over.
    pub async fn answer(&self, answer: &Command) -> io::Result<()> {
        self.association.send(self.context, answer, None).await
    }

    /// Answers with a data set.
    ///
    /// # Errors
    /// The connection is over.
    pub async fn answer_with(&self, answer: &Command, data: &DataSet) -> io::Result<()> {
        let data = data.write(self.context()?.form());
        self.association.send(self.context, answer, Some(data.into())).await
    }
}

/// Answers requests.
pub trait Service: Send + Sync + 'static {
    /// Answers one; what fails here ends the association.
    fn serve(self: Arc<Self>, request: Request) -> BoxFuture<'static, io::Result<()>>;
}

impl Association {
    /// One that was agreed on. `pdu_bytes`: longest P-DATA that the peer takes, 0 for any.
    pub fn new(
        (peer, own): (String, String),
        contexts: HashMap<u8, Context>,
        outgoing: Writing,
        pdu_bytes: u32,
    ) -> Arc<Self> {
        let most = usize::try_from(pdu_bytes).unwrap_or(usize::MAX);
        let value_bytes = if most == 0 { SENT_BYTES_MAX } else { most.clamp(64, SENT_BYTES_MAX) };
        // Values have an even length, and a header of 6 bytes.
        let value_bytes = (value_bytes - 6) & !1;
        Arc::new(Self {
            peer,
            own,
            contexts,
            outgoing: tokio::sync::Mutex::new(outgoing),
            value_bytes,
            next: AtomicU16::new(1),
            waiting: Mutex::default(),
            cancelled: Mutex::default(),
            over: AtomicBool::new(false),
            released: AtomicBool::new(false),
        })
    }

    /// False once it has ended.
    pub fn is_open(&self) -> bool {
        !self.over.load(Ordering::Relaxed)
    }

    /// The accepted contexts of a class on which we may ask.
    pub fn asking<'a>(&'a self, class: &'a str) -> impl Iterator<Item = (u8, &'a Context)> {
        let contexts = self.contexts.iter().filter(move |(_, context)| context.we_ask && context.class == class);
        contexts.map(|(id, context)| (*id, context))
    }

    async fn write(&self, outgoing: &mut Writing, bytes: &[u8]) -> io::Result<()> {
        let written = timeout(WRITE_FOR, outgoing.write_all(bytes)).await;
        written.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Sends a message with a data set in memory, or without one.
    ///
    /// # Errors
    /// The connection is over.
    pub async fn send(&self, context: u8, command: &Command, data: Option<Bytes>) -> io::Result<()> {
        let pieces = data.clone().map(|data| stream::iter([Ok(data)]).boxed());
        self.send_stream(context, command, pieces).await
    }

    /// Sends a message whose data set is a stream.
    ///
    /// # Errors
    /// The connection is over; or the stream broke off, and with it the association: nobody can take back half a message.
    pub async fn send_stream(
        &self,
        context: u8,
        command: &Command,
        data: Option<stream::BoxStream<'_, io::Result<Bytes>>>,
    ) -> io::Result<()> {
        let mut outgoing = self.outgoing.lock().await;
        let sent = self.send_on(&mut outgoing, context, command, data).await;
        if sent.is_err() {
            self.over.store(true, Ordering::Relaxed);
            let _ = self.write(&mut outgoing, &pdu::abort()).await;
            let _ = outgoing.shutdown().await;
        }
        sent
    }

    async fn send_on(
        &self,
        outgoing: &mut Writing,
        context: u8,
        command: &Command,
        data: Option<stream::BoxStream<'_, io::Result<Bytes>>>,
    ) -> io::Result<()> {
        let bytes = command.write(data.is_some());
        // Small messages go out in one write, with their data set.
        let mut buffer = pdu::data_header(context, true, true, bytes.len()).to_vec();
        buffer.extend(bytes);
        if let Some(mut data) = data {
            let mut kept = Bytes::new();
            loop {
                let next = data.next().await.transpose()?;
                let is_end = next.is_none();
                // The last value has to say so, hence one piece is held back.
                while kept.len() > self.value_bytes {
                    let value = kept.split_to(self.value_bytes);
                    self.put(outgoing, &mut buffer, context, false, &value).await?;
                }
                if is_end {
                    self.put(outgoing, &mut buffer, context, true, &kept).await?;
                    break;
                }
                if !kept.is_empty() {
                    self.put(outgoing, &mut buffer, context, false, &kept).await?;
                }
                kept = next.unwrap_or_default();
            }
        }
        self.write(outgoing, &buffer).await?;
        outgoing.flush().await
    }

    /// Adds one value in its own P-DATA, and writes when there is enough.
    async fn put(
        &self,
        outgoing: &mut Writing,
        buffer: &mut Vec<u8>,
        context: u8,
        is_last: bool,
        value: &[u8],
    ) -> io::Result<()> {
        buffer.extend(pdu::data_header(context, false, is_last, value.len()));
        buffer.extend_from_slice(value);
        if buffer.len() >= SENT_BYTES_MAX {
            self.write(outgoing, buffer).await?;
            buffer.clear();
        }
        Ok(())
    }

    /// Sends a request and waits for its answer. `command` gets the next message id.
    ///
    /// # Errors
    /// The connection is over, or nothing came within `within`.
    pub async fn request(
        &self,
        context: u8,
        command: impl FnOnce(u16) -> Command,
        data: Option<stream::BoxStream<'_, io::Result<Bytes>>>,
        within: Duration,
    ) -> io::Result<Answer> {
        let message = self.next.fetch_add(1, Ordering::Relaxed);
        let (answer, answered) = oneshot::channel();
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).insert(message, answer);
        let sent = self.send_stream(context, &command(message), data).await;
        let answered = match sent {
            Ok(()) => timeout(within, answered).await.map_err(|_| {
                // Whatever it answers later belongs to nothing any more.
                self.over.store(true, Ordering::Relaxed);
                io::Error::from(io::ErrorKind::TimedOut)
            }),
            Err(error) => Err(error),
        };
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).remove(&message);
        answered?.map_err(|_| io::ErrorKind::ConnectionAborted.into())
    }

    /// Ends it in order, as far as the peer lets us.
    pub async fn release(&self) {
        if self.released.swap(true, Ordering::Relaxed) {
            return;
        }
        let mut outgoing = self.outgoing.lock().await;
        // Whoever has gone already has ended it, too.
        let _ = self.write(&mut outgoing, &pdu::release()).await;
        let _ = outgoing.flush().await;
    }

    async fn end(&self, bytes: &[u8]) {
        let mut outgoing = self.outgoing.lock().await;
        let _ = self.write(&mut outgoing, bytes).await;
        let _ = outgoing.shutdown().await;
    }

    /// Reads until the association ends, and lets `service` answer. `window`: requests answered at once. When `stop` says so, it ends
    /// as soon as nothing was under way for a while.
    ///
    /// # Errors
    /// How it ended, if not in order.
    pub async fn run<R: AsyncRead + Unpin + Send>(
        self: &Arc<Self>,
        incoming: Incoming<R>,
        service: Arc<dyn Service>,
        (window, patience): (usize, Patience),
        stop: impl Future<Output = ()> + Send,
    ) -> io::Result<()> {
        let ended = self.pump(incoming, service, window, patience, stop).await;
        self.over.store(true, Ordering::Relaxed);
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner).clear();
        match &ended {
            Ok(bytes) => self.end(bytes).await,
            Err(_) => self.end(&pdu::abort()).await,
        }
        ended.map(drop)
    }

    /// Answers what is to be sent last.
    async fn pump<R: AsyncRead + Unpin + Send>(
        self: &Arc<Self>,
        mut incoming: Incoming<R>,
        service: Arc<dyn Service>,
        window: usize,
        patience: Patience,
        stop: impl Future<Output = ()> + Send,
    ) -> io::Result<Vec<u8>> {
        let places = Arc::new(Semaphore::new(window));
        let mut tasks: JoinSet<io::Result<()>> = JoinSet::new();
        let mut stop = std::pin::pin!(stop);
        let mut stopping = false;
        let mut message = Message::default();
        loop {
            // Reading one event is not cancel-safe, so it is asked for once and waited for.
            let mut next = std::pin::pin!(incoming.next());
            let event = loop {
                let is_quiet = tasks.is_empty() && !message.is_begun();
                let within = match message.is_begun() {
                    true => patience.silence,
                    // Between two images a sender takes a moment.
                    false if stopping && is_quiet => QUIET,
                    false => patience.idle,
                };
                tokio::select! {
                    event = timeout(within, &mut next) => match event {
                        Ok(event) => break event?,
                        Err(_) if stopping && is_quiet => return Ok(pdu::abort()),
                        // Who waits for a long answer is not idle, nor is one that we are sending to.
                        Err(_) if !message.is_begun() && (!tasks.is_empty() || Arc::strong_count(self) > 1) => {}
                        Err(_) => return Err(io::ErrorKind::TimedOut.into()),
                    },
                    Some(ended) = tasks.join_next(), if !tasks.is_empty() => ended.map_err(io::Error::other)??,
                    () = &mut stop, if !stopping => stopping = true,
                }
            };
            match event {
                Event::Data { context, is_command: true, is_last, bytes } => {
                    message.command.extend_from_slice(&bytes);
                    if message.command.len() > COMMAND_BYTES_MAX {
                        return Err(io::Error::new(
                            io::ErrorKind::InvalidData,
                            "the command set exceeds the 64 KiB limit",
                        ));
                    }
                    if is_last {
                        let bytes = std::mem::take(&mut message.command).freeze();
                        let command = strict::parse(&bytes, Encoding::IMPLICIT_LITTLE);
                        let command =
                            Command(command.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?);
                        message.data = self.begin(&service, &places, &mut tasks, (context, command)).await?;
                    }
                }
                Event::Data { is_command: false, is_last, bytes, .. } => {
                    let Some(data) = &message.data else {
                        return Err(io::Error::new(
                            io::ErrorKind::InvalidData,
                            "received a data set without a command set",
                        ));
                    };
                    // Whoever has seen enough drops its end; the rest is passed over.
                    let _ = data.send(Piece::Bytes(bytes)).await;
                    if is_last {
                        let _ = data.send(Piece::End).await;
                        message.data = None;
                    }
                }
                Event::Release => {
                    while let Some(ended) = tasks.join_next().await {
                        ended.map_err(io::Error::other)??;
                    }
                    return Ok(pdu::released());
                }
                // There is nobody to say anything to.
                Event::Released | Event::Abort => return Ok(Vec::new()),
                Event::Proposal(_) | Event::Accepted(_) | Event::Rejected(_) => {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "received an A-ASSOCIATE PDU on an established association",
                    ));
                }
            }
        }
    }

    /// A command is there: answers where its data set goes.
    async fn begin(
        self: &Arc<Self>,
        service: &Arc<dyn Service>,
        places: &Arc<Semaphore>,
        tasks: &mut JoinSet<io::Result<()>>,
        (context, command): (u8, Command),
    ) -> io::Result<Option<mpsc::Sender<Piece>>> {
        if let Some(message) = command.cancels() {
            if let Some(cancelled) = self.cancelled.lock().unwrap_or_else(PoisonError::into_inner).get(&message) {
                cancelled.store(true, Ordering::Relaxed);
            }
            return Ok(None);
        }
        let (sender, receiver) = mpsc::channel(PIECES);
        let data = command.has_data().then_some(Data(receiver));
        let sender = data.is_some().then_some(sender);
        if let Some(message) = command.answers() {
            let waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner).remove(&message);
            tasks.spawn(async move {
                let data = match data {
                    Some(data) => Some(data.whole().await?),
                    None => None,
                };
                if let Some(waiting) = waiting {
                    // Who asked may have given up.
                    let _ = waiting.send(Answer { command, data });
                }
                Ok(())
            });
            return Ok(sender);
        }
        // Without a place the next message is not read, and its sender has to wait.
        let place = places.clone().acquire_owned().await.map_err(io::Error::other)?;
        let cancelled = Arc::new(AtomicBool::new(false));
        let message = command.message();
        self.cancelled.lock().unwrap_or_else(PoisonError::into_inner).insert(message, cancelled.clone());
        let (association, service) = (self.clone(), service.clone());
        tasks.spawn(async move {
            let request = Request { association: association.clone(), context, command, data, cancelled };
            let served = service.serve(request).await;
            association.cancelled.lock().unwrap_or_else(PoisonError::into_inner).remove(&message);
            drop(place);
            served
        });
        Ok(sender)
    }
}

/// What has come of the message at hand.
#[derive(Default)]
struct Message {
    command: BytesMut,
    /// Where its data set goes.
    data: Option<mpsc::Sender<Piece>>,
}

impl Message {
    fn is_begun(&self) -> bool {
        !self.command.is_empty() || self.data.is_some()
    }
}
