//! Small writes to a connection, gathered into one.
//!
//! HTTP/2 flushes after almost every frame. Each flush is a TLS record, a system call, a packet and a wake-up at the other end.
//!
//! **Invariants.** Bytes keep their order. A flush ends only when all are passed on. It waits for no clock: it lets other tasks have one
//! turn, and another one only if they have added something. At most [`HELD_BYTES_MAX`] are held.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// One TLS record. What is longer is not worth a copy.
const HELD_BYTES_MAX: usize = 16 << 10;

/// `inner`, with its small writes gathered.
pub struct Corked<S> {
    inner: S,
    held: Vec<u8>,
    /// Something was added since the last try to flush.
    has_grown: bool,
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// Holds nothing yet.
    pub fn new(inner: S) -> Self {
        Self { inner, held: Vec::new(), has_grown: false }
    }

    /// Passes on all that is held, and with it as much of `more` as is taken: how much.
    fn poll_release(&mut self, cx: &mut Context<'_>, more: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        self.has_grown = false;
        let mut beyond = 0;
        while !self.held.is_empty() {
            let parts = [&[IoSlice::new(&self.held)], more].concat();
            let taken = ready!(Pin::new(&mut self.inner).poll_write_vectored(cx, &parts))?;
            if taken == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            beyond = taken.saturating_sub(self.held.len());
            self.held.drain(..taken - beyond);
        }
        Poll::Ready(Ok(beyond))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        if self.held.len() + bytes <= HELD_BYTES_MAX {
            parts.iter().for_each(|part| self.held.extend_from_slice(part));
            self.has_grown = true;
            return Poll::Ready(Ok(bytes));
        }
        match ready!(self.poll_release(cx, parts))? {
            0 => Pin::new(&mut self.inner).poll_write_vectored(cx, parts),
            taken => Poll::Ready(Ok(taken)),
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
        ready!(self.poll_release(cx, &[]))?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_release(cx, &[]))?;
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn short_and_long_writes_arrive_in_order_however_little_is_taken_at_once() {
        let parts: Vec<Vec<u8>> =
            (1..).zip([9, 300, 40_000, 5, 16_380, 9, 1]).map(|(byte, len)| vec![byte; len]).collect();
        for taken in [7, 309, 1_000, 1 << 20] {
            let (near, mut far) = duplex(taken);
            let (mut corked, mut arrived) = (Corked::new(near), parts.concat());
            arrived.fill(0);
            let writing = async {
                for part in &parts {
                    corked.write_all(part).await?;
                }
                corked.flush().await
            };
            tokio::try_join!(writing, far.read_exact(&mut arrived)).expect("in memory");
            assert_eq!(arrived, parts.concat());
        }
    }
}
