//! Decrypts and decompresses the next instances of a retrieval on other threads.
//!
//! [`ReadSequence`] fetches shards in the background, but an instance is decoded by the task that
//! reads it. That would limit a retrieval to one core, which must also write to the client.
//!
//! # Invariants
//!
//! - Decoded instances use only the spare memory of the requesting peer. Without spare memory, an
//!   instance is decoded on demand.
//! - Dropping a stream cancels its task.

use std::collections::VecDeque;

use futures::{FutureExt, StreamExt, stream};
use pacsvault_client::read::ContentStream;
use pacsvault_coordinator::ReadSequence;
use pacsvault_gateway_net::budget::Reservation;
use pacsvault_ports::{peer::RequestError, trace_context::TraceContext};

/// The number of instances that are decoded in addition to the current one.
const INSTANCES_AHEAD: usize = 2;
/// Larger instances are streamed instead.
const INSTANCE_BYTES_MAX: u64 = 1 << 20;

/// An iterator over the contents of the instances in a [`ReadSequence`].
pub struct DecodeAhead {
    downloads: ReadSequence,
    upcoming: VecDeque<Result<ContentStream, RequestError>>,
    has_returned_first: bool,
}

impl DecodeAhead {
    pub fn new(downloads: ReadSequence) -> Self {
        Self {
            downloads,
            upcoming: VecDeque::new(),
            has_returned_first: false,
        }
    }

    /// Returns whether another instance may be taken from the sequence. The sequence moves its
    /// window past each instance that is taken, so it must not pass a large one early.
    fn may_advance(&self) -> bool {
        self.upcoming.len() <= INSTANCES_AHEAD && self.upcoming.iter().flatten().all(is_small)
    }
}

impl Iterator for DecodeAhead {
    type Item = Result<ContentStream, RequestError>;

    fn next(&mut self) -> Option<Self::Item> {
        // The first instance does not compete with others, because the client is waiting for it.
        if !std::mem::replace(&mut self.has_returned_first, true) {
            return Some(self.downloads.next()?.map(ContentStream::from));
        }
        while self.may_advance()
            && let Some(download) = self.downloads.next()
        {
            let content = download.map(ContentStream::from);
            self.upcoming.push_back(content.map(decode_in_background));
        }
        self.upcoming.pop_front()
    }
}

fn is_small(content: &ContentStream) -> bool {
    content.committed_version().commit.size_bytes <= INSTANCE_BYTES_MAX
}

/// Returns a stream with the same chunks and errors as `content`.
fn decode_in_background(content: ContentStream) -> ContentStream {
    let version = content.committed_version().clone();
    let mut memory = Reservation::empty();
    if !is_small(&content) || !memory.try_grow_spare_to(version.commit.size_bytes) {
        return content;
    }
    let (task, chunks) = content.collect::<Vec<_>>().remote_handle();
    tokio::spawn(TraceContext::current().attach(task));
    let chunks = chunks.map(stream::iter).flatten_stream().inspect(move |_| {
        // The stream owns the reservation, so that both are dropped together.
        let _reserved = &memory;
    });
    ContentStream::new(version, chunks)
}
