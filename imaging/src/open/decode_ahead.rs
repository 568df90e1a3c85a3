//! Decrypts and decompresses the next instances of a retrieval on other threads.
//!
//! A `ReadSequence` fetches shards in the background, but an instance is decoded by the task that
//! reads it. That would limit a retrieval to one core, which must also write to the client.
//!
//! # Invariants
//!
//! - Decoded instances use only the spare memory of the requesting peer. Without spare memory, an
//!   instance is decoded on demand.
//! - Dropping a stream cancels its task.

use std::collections::VecDeque;

use futures::{FutureExt, StreamExt, stream};
use pacsvault_net::budget::Reservation;
use pacsvault_ports::{peer::RequestError, trace_context::TraceContext};

use crate::storage::read::ContentStream;

/// The first instances are decoded on demand. A consumer opens this many at once, and background
/// work would delay the one that the client is waiting for.
const ON_DEMAND_INSTANCES: usize = 3;
/// The number of instances whose tasks are started together. Tokio would run a single new task on
/// the current thread, without waking another one.
const BATCH_INSTANCES: usize = 4;
/// Larger instances are streamed instead.
const INSTANCE_BYTES_MAX: u64 = 1 << 20;

/// An iterator over the contents of `downloads`.
pub struct DecodeAhead<I> {
    downloads: I,
    upcoming: VecDeque<Result<ContentStream, RequestError>>,
    returned_count: usize,
}

impl<I> DecodeAhead<I> {
    pub fn new(downloads: I) -> Self {
        Self {
            downloads,
            upcoming: VecDeque::new(),
            returned_count: 0,
        }
    }

    /// Returns whether another instance may be taken from the sequence. The sequence moves its
    /// window past each instance that is taken, so it must not pass a large one early.
    fn may_advance(&self) -> bool {
        self.upcoming.len() <= BATCH_INSTANCES && self.upcoming.iter().flatten().all(is_small)
    }
}

impl<I, D> Iterator for DecodeAhead<I>
where
    I: Iterator<Item = Result<D, RequestError>>,
    D: Into<ContentStream>,
{
    type Item = Result<ContentStream, RequestError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.returned_count += 1;
        if self.returned_count <= ON_DEMAND_INSTANCES {
            return Some(self.downloads.next()?.map(D::into));
        }
        if self.upcoming.len() <= 1 {
            while self.may_advance()
                && let Some(download) = self.downloads.next()
            {
                let content = download.map(D::into);
                self.upcoming.push_back(content.map(decode_in_background));
            }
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

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, sync::Arc, time::Duration};

    use bytes::Bytes;
    use futures::{Stream, channel::oneshot};
    use pacsvault_model::{
        catalog::{CommitRecord, CommittedVersion},
        encryption::Encryption,
        ids::{Digest, LayoutVersion, LogIndex, Term, VersionNumber, WallMillis, WriteId},
        layout::{DurabilityTarget, Failures, profile::Code},
        origin::{Origin, Principal, RequestId},
        wire::v1,
    };
    use pacsvault_ports::peer::{Class, ErrorCode};
    use tokio::{task::yield_now, time::timeout};

    use super::*;

    fn content(
        size_bytes: u64,
        chunks: impl Stream<Item = Result<Bytes, RequestError>> + Send + 'static,
    ) -> ContentStream {
        let write_id = WriteId([1; 16]);
        let version = CommittedVersion {
            commit: CommitRecord {
                write_id,
                key: "main/1.2/1.3/1.4".parse().expect("a valid key"),
                size_bytes,
                content_id: Digest([1; 32]),
                profile: "default".parse().expect("a valid name"),
                profile_version: 0,
                code: Code::new(1, 1).expect("a valid code"),
                layout: LayoutVersion(0),
                stripes: Vec::new(),
                media_type: String::new(),
                encryption: Encryption::placeholder(write_id),
                strict: false,
                coordinator: String::new(),
            },
            version: VersionNumber(1),
            highest_version: None,
            settings: v1::VersionSettings::default(),
            durability: Vec::new(),
            degraded: false,
            durability_target: DurabilityTarget::single(Failures { sites: 0, nodes: 0 }),
            term: Term(0),
            index: LogIndex(0),
            time: WallMillis(0),
            origin: Origin::new(Principal::Gateway(String::new()), RequestId::new(0)),
            deleted: None,
            relocations: BTreeMap::new(),
            details: None,
        };
        ContentStream::new(version, chunks)
    }

    #[tokio::test]
    async fn chunks_and_errors_keep_their_order() {
        let error = RequestError::new(Class::Corrupt, ErrorCode::DecryptionFailed, "corrupt");
        let instance = |number: u8| match number % 3 {
            0 => Ok(vec![Ok(Bytes::from(vec![number])), Ok(Bytes::from("end"))]),
            1 => Ok(vec![Ok(Bytes::from(vec![number])), Err(error.clone())]),
            _ => Err(error.clone()),
        };
        let expected: Vec<_> = (0..20).map(instance).collect();
        let downloads =
            (0..20).map(|number| instance(number).map(|chunks| content(4, stream::iter(chunks))));
        let mut actual = Vec::new();
        for result in DecodeAhead::new(downloads) {
            actual.push(match result {
                Ok(chunks) => Ok(chunks.collect::<Vec<_>>().await),
                Err(error) => Err(error),
            });
        }
        assert_eq!(actual, expected);
    }

    #[tokio::test]
    async fn decoding_stops_after_a_batch_or_before_a_large_instance() {
        for (large_position, decoded_count) in
            [(19, BATCH_INSTANCES + 1), (ON_DEMAND_INSTANCES + 2, 2)]
        {
            // Each instance holds a reference until it is read.
            let unread = Arc::new(());
            let download = |position: usize| {
                let reference = unread.clone();
                let chunks = stream::once(async move {
                    drop(reference);
                    Ok(Bytes::new())
                });
                let size_bytes = INSTANCE_BYTES_MAX + u64::from(position == large_position);
                Ok::<_, RequestError>(content(size_bytes, chunks))
            };
            let downloads: Vec<_> = (0..20).map(download).collect();
            let references = Arc::strong_count(&unread);
            let mut contents = DecodeAhead::new(downloads.into_iter());
            let _opened: Vec<_> = contents.by_ref().take(ON_DEMAND_INSTANCES + 1).collect();
            yield_now().await;
            assert_eq!(references - Arc::strong_count(&unread), decoded_count);
        }
    }

    #[tokio::test]
    async fn dropping_a_stream_cancels_its_task() {
        let (mut sender, receiver) = oneshot::channel::<Bytes>();
        let chunks = stream::once(receiver).map(|chunk| Ok(chunk.unwrap_or_default()));
        let decoded = decode_in_background(content(1, chunks));
        yield_now().await;
        assert!(!sender.is_canceled());
        drop(decoded);
        timeout(Duration::from_secs(10), sender.cancellation())
            .await
            .expect("the task drops the download");
    }
}
