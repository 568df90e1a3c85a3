//! Coalesces small writes to a connection, like `TCP_CORK` but above TLS.
//!
//! HTTP/2 flushes after almost every frame. Each flush costs a TLS record, a system call, a packet
//! and a wakeup at the receiver.
//!
//! # Invariants
//!
//! - Bytes are written in order, and a flush completes only after all of them have been passed to
//!   the inner stream.
//! - A flush never waits for a timer. It yields to other tasks once, and yields again only if more
//!   bytes were written in the meantime.
//! - At most [`BUFFER_BYTES_MAX`] bytes are buffered.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The size of one TLS record. Larger writes are not worth copying.
const BUFFER_BYTES_MAX: usize = 16 << 10;

/// A stream that coalesces small writes to `inner`.
pub struct Corked<S> {
    inner: S,
    buffer: Vec<u8>,
    /// Whether bytes were buffered since the last attempt to flush.
    has_grown: bool,
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    pub fn new(inner: S) -> Self {
        Self {
            inner,
            buffer: Vec::new(),
            has_grown: false,
        }
    }

    /// Writes all buffered bytes, together with as much of `extra` as the inner stream accepts in
    /// the same write. Returns the number of bytes of `extra` that were written.
    fn poll_drain(
        &mut self,
        cx: &mut Context<'_>,
        extra: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.has_grown = false;
        let mut extra_written = 0;
        while !self.buffer.is_empty() {
            let parts = [&[IoSlice::new(&self.buffer)], extra].concat();
            let written = ready!(Pin::new(&mut self.inner).poll_write_vectored(cx, &parts))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            extra_written = written.saturating_sub(self.buffer.len());
            self.buffer.drain(..written - extra_written);
        }
        Poll::Ready(Ok(extra_written))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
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
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        if self.buffer.len() + bytes <= BUFFER_BYTES_MAX {
            parts
                .iter()
                .for_each(|part| self.buffer.extend_from_slice(part));
            self.has_grown = true;
            return Poll::Ready(Ok(bytes));
        }
        match ready!(self.poll_drain(cx, parts))? {
            0 => Pin::new(&mut self.inner).poll_write_vectored(cx, parts),
            written => Poll::Ready(Ok(written)),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.has_grown) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.poll_drain(cx, &[]))?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(cx, &[]))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn writes_arrive_in_order_despite_partial_writes() {
        let parts: Vec<Vec<u8>> = (1..)
            .zip([9, 300, 40_000, 5, 16_380, 9, 1])
            .map(|(byte, len)| vec![byte; len])
            .collect();
        for capacity in [7, 309, 1_000, 1 << 20] {
            let (writer, mut reader) = duplex(capacity);
            let mut corked = Corked::new(writer);
            let mut received = parts.concat();
            received.fill(0);
            let writing = async {
                for part in &parts {
                    corked.write_all(part).await?;
                }
                corked.flush().await
            };
            tokio::try_join!(writing, reader.read_exact(&mut received))
                .expect("an in-memory stream does not fail");
            assert_eq!(received, parts.concat());
        }
    }
}
