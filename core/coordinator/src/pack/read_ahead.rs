//! Reads the sources of a pack ahead of the writer, so that the latency between sites is not paid
//! once for each instance.
//!
//! # Liveness
//!
//! A source that is read ahead has its own task, which releases its read memory without waiting for
//! the writer. A large source is streamed instead, and nothing is read ahead while it is open. No
//! read therefore waits for memory that a paused writer holds for another source.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::{
    StreamExt,
    channel::oneshot,
    stream::{self, BoxStream},
};
use pacsvault_model::catalog::CommittedVersion;
use pacsvault_ports::{peer::RequestError, trace_context::TraceContext};

use crate::{cluster::shutdown_error, coordinator::Coordinator};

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
    /// Returns the content of the first of the `remaining` sources. Each call must pass the sources
    /// of the previous call without the first one.
    pub fn open_first(
        &mut self,
        coordinator: &Coordinator,
        remaining: &[CommittedVersion],
    ) -> Result<BoxStream<'static, Result<Bytes, RequestError>>, RequestError> {
        let mut buffered_bytes = 0;
        for (index, source) in remaining.iter().take(SOURCES_MAX).enumerate() {
            buffered_bytes += source.commit.size_bytes;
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
        let download = coordinator.read(remaining[0].clone(), 0, None)?;
        let pieces = stream::unfold(download, |mut download| async move {
            let piece = download.next().await?;
            Some((piece, download))
        });
        Ok(pieces.boxed())
    }

    fn start_read(&mut self, coordinator: &Coordinator, source: &CommittedVersion) {
        let download = coordinator.read(source.clone(), 0, None);
        let (sender, receiver) = oneshot::channel();
        let read = async move {
            let content = match download {
                Ok(download) => download.bytes().await,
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
