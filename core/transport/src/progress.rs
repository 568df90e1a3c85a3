//! Measures the progress of a connection, so that a slow link can be distinguished from a dead one.
//!
//! HTTP/2 delivers only complete frames, and a frame can take a minute on a slow link. Progress is
//! therefore measured on the socket. It is a property of the connection and not of a call, because
//! a call that is queued behind the frames of other calls is not stalled.
//!
//! A sender cannot infer from its own writes that data arrives, because the kernel and any proxy
//! buffer megabytes. A server that is receiving data therefore sends progress frames
//! ([`ProgressReporter`]). See `docs/adr/0022-progress-based-timeouts.md`.
//!
//! # Invariants
//!
//! - Only an action of the peer counts as progress. A write into a buffer that has free space does
//!   not.
//! - A progress frame is written only between two HTTP/2 frames, and only after data has arrived.
//! - A connection fails if it makes no progress for its keepalive interval plus
//!   [`limits::KEEPALIVE_TIMEOUT`].

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, BytesMut};
use pacsvault_ports::peer::CALL_DURATION_MAX;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::{Instant, Sleep, sleep, sleep_until},
};

use crate::{limits, pacing::Pacer};

/// An empty HTTP/2 extension frame of type 0xf5 on stream 0. Receivers ignore it.
///
/// `SPEC: RFC 9113 §5.5`
const PROGRESS_FRAME: [u8; 9] = [0, 0, 0, 0xf5, 0, 0, 0, 0, 0];
/// The most that a client reads ahead of HTTP/2. It holds hours of progress frames.
const READ_AHEAD_BYTES_MAX: usize = 1 << 20;

/// The progress of one connection.
pub(crate) struct Progress(Mutex<Totals>);

struct Totals {
    last_progress_at: Instant,
    received_bytes: u64,
    sent_bytes: u64,
}

impl Progress {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(Totals {
            last_progress_at: Instant::now(),
            received_bytes: 0,
            sent_bytes: 0,
        })))
    }

    /// Resolves when the connection has made no progress for `idle_timeout`, counted from
    /// `started_at` at the earliest.
    pub(crate) async fn stalled(&self, started_at: Instant, idle_timeout: Duration) {
        let mut idle_since = started_at;
        loop {
            sleep_until(idle_since + idle_timeout).await;
            let last_progress_at = self.totals().last_progress_at;
            if last_progress_at <= idle_since {
                return;
            }
            idle_since = last_progress_at;
        }
    }

    /// Resolves when the connection has carried less than [`limits::TRANSFER_BYTES_MIN`] in one
    /// [`limits::TRANSFER_WINDOW`], or after [`CALL_DURATION_MAX`]. Unlike [`Self::stalled`], it
    /// cannot be postponed by a peer that sends an occasional byte.
    pub(crate) async fn too_slow(&self) {
        let started_at = Instant::now();
        while started_at.elapsed() < CALL_DURATION_MAX {
            let previous_bytes = self.transferred_bytes();
            sleep(limits::TRANSFER_WINDOW).await;
            if self.transferred_bytes() - previous_bytes < limits::TRANSFER_BYTES_MIN {
                return;
            }
        }
    }

    fn transferred_bytes(&self) -> u64 {
        let totals = self.totals();
        totals.received_bytes + totals.sent_bytes
    }

    fn record_received(&self, len_bytes: usize) {
        let mut totals = self.totals();
        totals.received_bytes += len_bytes as u64;
        totals.last_progress_at = Instant::now();
    }

    fn record_sent(&self, len_bytes: usize) {
        let mut totals = self.totals();
        totals.sent_bytes += len_bytes as u64;
        totals.last_progress_at = Instant::now();
    }

    fn totals(&self) -> MutexGuard<'_, Totals> {
        self.0.lock()
    }
}

/// A socket that records its [`Progress`], and fails when the peer is silent.
///
/// hyper still sends the keepalive pings, but its timeout cannot be used: it closes a busy
/// connection on which the ping is queued behind data.
pub(crate) struct MonitoredSocket {
    socket: TcpStream,
    pacer: Pacer,
    progress: Arc<Progress>,
    keepalive_interval: Duration,
    keepalive_timer: Pin<Box<Sleep>>,
    /// The time at which a ping became due, if its response is still awaited.
    ping_due_at: Option<Instant>,
    is_write_blocked: bool,
    /// The bytes that were written since the last write that counted as progress.
    unconfirmed_bytes: usize,
    /// Data that arrived while a write was blocked. Only clients read ahead.
    read_ahead: Option<BytesMut>,
}

impl MonitoredSocket {
    pub(crate) fn for_client(socket: TcpStream) -> io::Result<Self> {
        Ok(Self {
            read_ahead: Some(BytesMut::new()),
            ..Self::new(socket, limits::CLIENT_KEEPALIVE_INTERVAL)?
        })
    }

    pub(crate) fn for_server(socket: TcpStream) -> io::Result<Self> {
        Self::new(socket, limits::SERVER_KEEPALIVE_INTERVAL)
    }

    fn new(socket: TcpStream, keepalive_interval: Duration) -> io::Result<Self> {
        socket.set_nodelay(true)?;
        // Some sandboxes lack this option. Without it, progress is only observed in larger steps.
        let _ = socket2::SockRef::from(&socket).set_tcp_notsent_lowat(limits::UNSENT_BYTES_MAX);
        Ok(Self {
            socket,
            pacer: Pacer::default(),
            progress: Progress::new(),
            keepalive_interval,
            keepalive_timer: Box::pin(sleep(keepalive_interval)),
            ping_due_at: None,
            is_write_blocked: false,
            unconfirmed_bytes: 0,
            read_ahead: None,
        })
    }

    pub(crate) fn progress(&self) -> Arc<Progress> {
        self.progress.clone()
    }

    fn pace(&mut self, cx: &mut Context<'_>) {
        self.pacer.poll(&self.socket, cx);
    }

    /// Returns an error once the peer has been silent for too long. The wait for the response to a
    /// ping is a separate step, so that a process that was suspended can still send its ping.
    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        loop {
            ready!(self.keepalive_timer.as_mut().poll(cx));
            let now = Instant::now();
            let last_progress_at = self.progress.totals().last_progress_at;
            if self
                .ping_due_at
                .is_some_and(|due_at| last_progress_at < due_at)
            {
                let silent_s = (now - last_progress_at).as_secs();
                let text = format!("no data arrived for {silent_s} s");
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, text));
            }
            let next_ping_at = last_progress_at + self.keepalive_interval;
            self.ping_due_at = (next_ping_at <= now).then_some(now);
            let next_check_at = match self.ping_due_at {
                Some(due_at) => due_at + limits::KEEPALIVE_TIMEOUT,
                None => next_ping_at,
            };
            self.keepalive_timer.as_mut().reset(next_check_at);
        }
    }

    /// Reads what has arrived. HTTP/2 stops reading while a ping waits behind a partly written
    /// frame, which is exactly when the server's progress frames matter.
    fn fill_read_ahead(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(read_ahead) = &mut self.read_ahead else {
            return Ok(());
        };
        let mut chunk = [0; 4096];
        while read_ahead.len() < READ_AHEAD_BYTES_MAX {
            let mut buffer = ReadBuf::new(&mut chunk);
            let read = Pin::new(&mut self.socket).poll_read(cx, &mut buffer)?;
            if read.is_pending() || buffer.filled().is_empty() {
                break;
            }
            read_ahead.extend_from_slice(buffer.filled());
            self.progress.record_received(buffer.filled().len());
            // The socket will not announce this data again.
            cx.waker().wake_by_ref();
        }
        Ok(())
    }
}

impl AsyncRead for MonitoredSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(read_ahead) = &mut self.read_ahead
            && !read_ahead.is_empty()
        {
            let len_bytes = read_ahead.len().min(buffer.remaining());
            buffer.put_slice(&read_ahead[..len_bytes]);
            read_ahead.advance(len_bytes);
            return Poll::Ready(Ok(()));
        }
        let previous_len = buffer.filled().len();
        if Pin::new(&mut self.socket)
            .poll_read(cx, buffer)?
            .is_pending()
        {
            self.pace(cx);
            return self.poll_silence(cx).map(Err);
        }
        self.progress
            .record_received(buffer.filled().len() - previous_len);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MonitoredSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Poll::Ready(written) = Pin::new(&mut self.socket).poll_write_vectored(cx, parts)?
        else {
            self.is_write_blocked = true;
            self.fill_read_ahead(cx)?;
            self.pace(cx);
            return self.poll_silence(cx).map(Err);
        };
        self.pacer.record_write(written);
        self.pace(cx);
        self.unconfirmed_bytes = self.unconfirmed_bytes.saturating_add(written);
        // A full buffer accepts more data only after the peer has acknowledged some.
        if std::mem::take(&mut self.is_write_blocked) {
            let sent_bytes = std::mem::take(&mut self.unconfirmed_bytes);
            self.progress.record_sent(sent_bytes);
            if self
                .read_ahead
                .as_ref()
                .is_some_and(|data| !data.is_empty())
            {
                cx.waker().wake_by_ref();
            }
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// The stream of an HTTP/2 server. It sends a progress frame whenever data has kept arriving for
/// [`limits::PROGRESS_FRAME_INTERVAL`] while the server has sent nothing else.
///
/// The frame is inserted during a flush. `h2` flushes after every read that leaves it waiting, and
/// only when it has written all of its frames completely.
pub(crate) struct ProgressReporter<S> {
    inner: S,
    progress: Arc<Progress>,
    /// The number of bytes that had been received at the last flush or write.
    seen_bytes: u64,
    /// The start of the current interval, if data has arrived since the last write of HTTP/2.
    receiving_since: Option<Instant>,
    /// The part of a progress frame that has not been written yet.
    unwritten: &'static [u8],
}

impl<S: AsyncWrite + Unpin> ProgressReporter<S> {
    pub(crate) fn new(inner: S, progress: Arc<Progress>) -> Self {
        Self {
            inner,
            progress,
            seen_bytes: 0,
            receiving_since: None,
            unwritten: &[],
        }
    }

    fn poll_finish_frame(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unwritten.is_empty() {
            let written = ready!(Pin::new(&mut self.inner).poll_write(cx, self.unwritten))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unwritten = &self.unwritten[written..];
        }
        Poll::Ready(Ok(()))
    }

    /// Returns whether data has arrived since the last call.
    fn take_arrival(&mut self) -> bool {
        let received_bytes = self.progress.totals().received_bytes;
        std::mem::replace(&mut self.seen_bytes, received_bytes) != received_bytes
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ProgressReporter<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ProgressReporter<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_finish_frame(cx))?;
        self.take_arrival();
        self.receiving_since = None;
        Pin::new(&mut self.inner).poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unwritten.is_empty() && self.take_arrival() {
            let now = Instant::now();
            let since = *self.receiving_since.get_or_insert(now);
            if now - since >= limits::PROGRESS_FRAME_INTERVAL {
                self.receiving_since = Some(now);
                self.unwritten = &PROGRESS_FRAME;
            }
        }
        ready!(self.poll_finish_frame(cx))?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_finish_frame(cx))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}
