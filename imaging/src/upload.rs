//! Stores the content that a client sends, without letting a slow client keep memory from others.
//!
//! The coordinator holds a partly filled stripe for as long as its sender takes, and it serves
//! uploads in order of arrival regardless of their peer. This module therefore controls which
//! uploads reach it:
//!
//! - Up to [`READ_AHEAD_BYTES_MAX`] are first received into the peer's working memory. An upload
//!   that ends within them never makes the coordinator wait.
//! - A longer upload needs a slot from the upload pool, whose capacity equals the coordinator's
//!   memory for partial stripes. It waits for the slot without a timeout, and TCP flow control
//!   pauses the sender.
//! - While a peer without any slot is waiting, an upload that is slower than
//!   [`PROGRESS_BYTES_MIN`] per [`PROGRESS_INTERVAL`] fails with a retryable error.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use pacsvault_coordinator::PutHeader;
use pacsvault_net::{
    budget::{self, Reservation, STRIPE_MEMORY_BYTES},
    fair::{Grant, Pool},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use tokio::time::{Instant, timeout};

use crate::storage::{Archive, source::Source, write::PutOutput};

/// The most content that is received before an upload needs a slot. Most instances are smaller.
pub const READ_AHEAD_BYTES_MAX: u64 = 3 << 20;
/// The time that an upload with a slot has to send [`PROGRESS_BYTES_MIN`].
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The least progress in one interval, which corresponds to about 1.7 Mbit/s.
pub const PROGRESS_BYTES_MIN: u64 = 1 << 20;
/// The bookkeeping for one buffered chunk. It dominates if a client sends single bytes.
pub const CHUNK_OVERHEAD_BYTES: u64 = 128;

/// Stores `content` on behalf of the current peer. Nothing is stored unless the stream ends without
/// an error.
///
/// # Errors
///
/// Returns the errors of [`Archive::put`], and `PV-UPLOAD-STALLED` if the client was too slow while
/// another peer was waiting.
pub async fn put(
    archive: &Archive,
    header: PutHeader,
    content: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> Result<PutOutput, RequestError> {
    put_keeping_source(archive, header, content.boxed()).await.0
}

/// Like [`put`], but also returns the content, which can be read again if it is short.
pub(crate) async fn put_keeping_source(
    archive: &Archive,
    header: PutHeader,
    content: BoxStream<'static, io::Result<Bytes>>,
) -> (Result<PutOutput, RequestError>, Source) {
    let was_too_slow = Arc::new(AtomicBool::new(false));
    let pool = budget::upload_pool();
    let content = admit(
        pool,
        content,
        header.declared_size_bytes,
        was_too_slow.clone(),
    )
    .await;
    let mut replay_memory = Reservation::empty();
    let source = Source::stream_with_budget(content, move |chunk_bytes| {
        let added_bytes = chunk_bytes as u64 + CHUNK_OVERHEAD_BYTES;
        replay_memory.try_grow_spare_to(replay_memory.bytes() + added_bytes)
    });
    let result = archive.put(header, &source, &|_| {}).await;
    if result.is_err() && was_too_slow.load(Ordering::Relaxed) {
        budget::record_exhaustion("uploads", budget::current_peer().owner());
        let message = "the upload was too slow while other clients were waiting for memory; \
                       nothing was stored; retry the write";
        let error = RequestError::new(Class::Retry, ErrorCode::UploadStalled, message);
        return (Err(error), source);
    }
    (result, source)
}

/// Waits until `content` may be passed to the coordinator, and returns an equivalent stream.
async fn admit(
    pool: &Pool,
    mut content: BoxStream<'static, io::Result<Bytes>>,
    declared_bytes: Option<u64>,
    was_too_slow: Arc<AtomicBool>,
) -> BoxStream<'static, io::Result<Bytes>> {
    let mut memory = Reservation::empty();
    let mut received = Vec::new();
    let mut has_ended = false;
    let may_be_short = declared_bytes.is_none_or(|bytes| bytes <= READ_AHEAD_BYTES_MAX);
    while may_be_short && !has_ended {
        match content.next().await {
            Some(Ok(chunk)) => {
                let total_bytes = memory.bytes() + chunk.len() as u64 + CHUNK_OVERHEAD_BYTES;
                received.push(Ok(chunk));
                if total_bytes > READ_AHEAD_BYTES_MAX || !memory.try_grow_spare_to(total_bytes) {
                    break;
                }
            }
            end => {
                received.extend(end);
                has_ended = true;
            }
        }
    }
    // The memory is released chunk by chunk, as the coordinator takes the content.
    let received = stream::iter(received).inspect_ok(move |chunk| {
        let chunk_bytes = chunk.len() as u64 + CHUNK_OVERHEAD_BYTES;
        memory.shrink_to(memory.bytes().saturating_sub(chunk_bytes));
    });
    if has_ended {
        return received.boxed();
    }
    let slot_bytes = declared_bytes.map_or(STRIPE_MEMORY_BYTES, |bytes| {
        bytes.saturating_mul(2).min(STRIPE_MEMORY_BYTES)
    });
    let account = budget::current_peer();
    let upload = LongUpload {
        content,
        pool: pool.clone(),
        _slot: pool.acquire(account.owner(), slot_bytes).await,
        waited: Duration::ZERO,
        progress_bytes: 0,
        was_too_slow,
    };
    received
        .chain(stream::try_unfold(upload, LongUpload::next))
        .boxed()
}

/// The rest of an upload that holds a slot.
struct LongUpload {
    content: BoxStream<'static, io::Result<Bytes>>,
    pool: Pool,
    _slot: Grant,
    /// The time spent waiting for the client in this interval. Time spent waiting for the cluster
    /// does not count.
    waited: Duration,
    /// The bytes received in this interval.
    progress_bytes: u64,
    was_too_slow: Arc<AtomicBool>,
}

impl LongUpload {
    async fn next(mut self) -> io::Result<Option<(Bytes, Self)>> {
        loop {
            if self.progress_bytes >= PROGRESS_BYTES_MIN {
                self.begin_interval();
            } else if self.waited >= PROGRESS_INTERVAL {
                if self.pool.has_unserved_waiter() {
                    self.was_too_slow.store(true, Ordering::Relaxed);
                    return Err(io::ErrorKind::TimedOut.into());
                }
                self.begin_interval();
            }
            let started_at = Instant::now();
            let next = timeout(PROGRESS_INTERVAL - self.waited, self.content.try_next()).await;
            self.waited += started_at.elapsed();
            if let Ok(next) = next {
                let Some(chunk) = next? else {
                    return Ok(None);
                };
                self.progress_bytes += chunk.len() as u64;
                return Ok(Some((chunk, self)));
            }
        }
    }

    fn begin_interval(&mut self) {
        self.waited = Duration::ZERO;
        self.progress_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use pacsvault_net::fair::{Owner, Shares};

    use super::*;

    /// Returns a pool with room for one upload.
    fn pool() -> Pool {
        Pool::new(Shares {
            capacity: STRIPE_MEMORY_BYTES,
            guaranteed: STRIPE_MEMORY_BYTES,
            configured_reserve: 0,
            guaranteed_reserve: 0,
        })
    }

    #[tokio::test]
    async fn short_upload_needs_no_slot() {
        let pool = pool();
        let _taken = pool.try_acquire(&Owner::configured("SLOW"), STRIPE_MEMORY_BYTES);
        let chunks = [b"a", b"b"].map(|chunk| Ok(Bytes::from_static(chunk)));
        let admitted = admit(&pool, stream::iter(chunks).boxed(), None, Arc::default());
        let content = admitted.now_or_never().expect("the upload does not wait");
        let content: Vec<Bytes> = content.try_collect().await.expect("complete");
        assert_eq!(content.concat(), b"ab");
    }

    /// A sender fills most of a stripe and then stalls, to keep the memory from other peers.
    #[tokio::test]
    async fn slow_upload_fails_only_when_another_peer_waits() {
        let pool = pool();
        let stalled_upload = || LongUpload {
            content: stream::pending().boxed(),
            pool: pool.clone(),
            _slot: pool
                .try_acquire(&Owner::configured("SLOW"), STRIPE_MEMORY_BYTES)
                .expect("the slot is free"),
            waited: PROGRESS_INTERVAL,
            progress_bytes: PROGRESS_BYTES_MIN - 1,
            was_too_slow: Arc::default(),
        };
        assert!(stalled_upload().next().now_or_never().is_none());

        let upload = stalled_upload();
        let modality = Owner::configured("CT1");
        let mut waiter = Box::pin(pool.acquire(&modality, STRIPE_MEMORY_BYTES));
        assert!(waiter.as_mut().now_or_never().is_none());
        assert!(matches!(upload.next().now_or_never(), Some(Err(_))));
        assert!(waiter.now_or_never().is_some());
    }
}
