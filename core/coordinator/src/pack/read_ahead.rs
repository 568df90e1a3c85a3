//! Reads the compressed sources of a pack ahead of the writer, so that the latency between sites is not paid
//! once for each instance.
//!
//! # Liveness
//!
//! A source that is read ahead has its own task, which releases its read memory without waiting for
//! the writer. A large source is streamed instead, and nothing is read ahead while it is open. No
//! read therefore waits for memory that a paused writer holds for another source.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use futures::{
    StreamExt,
    channel::oneshot,
    stream::{self, BoxStream},
};
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_ports::{peer::RequestError, trace_context::TraceContext};

use crate::{
    cluster::shutdown_error,
    coordinator::Coordinator,
    stripe_reader::{StripeReader, StripeSource},
    throttle::Throttle,
};

/// The maximum number of sources that are read ahead.
const SOURCES_MAX: usize = 16;
/// The maximum total size of those sources.
const BUFFERED_BYTES_MAX: u64 = 8 << 20;

/// The reads that have been started, in the order of their sources.
#[derive(Default)]
pub struct ReadAhead {
    reads: VecDeque<oneshot::Receiver<Result<Bytes, RequestError>>>,
}

impl ReadAhead {
    /// Returns the extent of the first of the `remaining` sources. Each call must pass the sources
    /// of the previous call without the first one.
    pub fn open_first(
        &mut self,
        coordinator: &Coordinator,
        remaining: &[CommittedVersion],
    ) -> Result<BoxStream<'static, Result<Bytes, RequestError>>, RequestError> {
        let mut buffered_bytes = 0;
        for (index, source) in remaining.iter().take(SOURCES_MAX).enumerate() {
            buffered_bytes += source.commit.encryption.extent.length;
            if buffered_bytes > BUFFERED_BYTES_MAX {
                break;
            }
            if index == self.reads.len() {
                self.start_read(coordinator, source);
            }
        }
        if let Some(read) = self.reads.pop_front() {
            let content = async move { read.await.unwrap_or_else(|_| Err(shutdown_error())) };
            return Ok(stream::once(content).boxed());
        }
        let download = open(coordinator, &remaining[0])?;
        let pieces = stream::unfold(download, |mut download| async move {
            let piece = download
                .next()
                .await
                .map_err(|failure| failure.error)
                .transpose()?;
            Some((piece, download))
        });
        Ok(pieces.boxed())
    }

    fn start_read(&mut self, coordinator: &Coordinator, source: &CommittedVersion) {
        let download = open(coordinator, source);
        let (sender, receiver) = oneshot::channel();
        let read = async move {
            let content = match download {
                Ok(download) => download.bytes().await.map_err(|failure| failure.error),
                Err(error) => Err(error),
            };
            // The receiver is gone if the pack was abandoned.
            let _ = sender.send(content);
        };
        let env = &coordinator.committer.cluster.env;
        env.spawn(Box::pin(TraceContext::current().attach(read)));
        self.reads.push_back(receiver);
    }
}

/// Reads `source` as a pack writer would, without writing anything.
///
/// # Errors
///
/// Fails if the version is unreadable or does not match its digest, or if `throttle` fails.
pub async fn check_readable(
    coordinator: &Coordinator,
    source: &CommittedVersion,
    throttle: Throttle<'_>,
) -> Result<(), RequestError> {
    let mut download = coordinator
        .read(source.clone(), 0, None)?
        .without_record_refresh();
    while let Some(piece) = download.next().await {
        throttle(piece?.len() as u64).await?;
    }
    Ok(())
}

/// Starts to read a source. Its record is never looked up again, because a lookup is audited as a
/// read and counts as use of the study.
fn open(
    coordinator: &Coordinator,
    source: &CommittedVersion,
) -> Result<StripeReader, RequestError> {
    let commit = &source.commit;
    let key = coordinator
        .keyring()?
        .unwrap_content_key(&commit.key, &commit.encryption)?;
    let stripes = StripeSource::new(
        coordinator.committer.cluster.clone(),
        Arc::new(source.clone()),
        Some(key),
    );
    Ok(stripes.read(commit.encryption.extent.range()))
}
