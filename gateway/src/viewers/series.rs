//! The listing of a series that is being viewed, and the instances or frames that are read ahead.

use std::{collections::VecDeque, time::Instant};

use bytes::Bytes;
use futures::TryStreamExt;
use pacsvault_client::{Client, read::ContentStream};
use pacsvault_coordinator::{Download, ReadSequence};
use pacsvault_dicom::{attribute_value, tags, transfer_syntax::DEFLATED};
use pacsvault_imaging::open::outgoing::OutgoingView;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{Digest, LogIndex, ObjectKey},
};
use pacsvault_net::budget::{self, Account, Reservation};
use pacsvault_ports::trace_context::{TraceContext, current_actor};
use tokio::task::JoinHandle;

use super::prediction::{Predictor, RADIUS};
use crate::{instance_index::Entry, listing};

/// The number of requests after which a series is listed and read ahead.
const WARM_UP_REQUESTS: usize = 3;
/// The number of reads that one series keeps. It exceeds the predictions for one request.
const READS_MAX: usize = 2 * RADIUS + 8;
/// The size of the largest instance or frame that is read ahead.
const READ_BYTES_MAX: u64 = 2 << 20;
/// The most frames of an instance that is read ahead.
const FRAMES_MAX: u64 = 10_000;
/// The SOP class of a slide, whose tiles are not requested in order.
const WHOLE_SLIDE: &str = "1.2.840.10008.5.1.4.1.1.77.1.6";

/// A range of a stored file.
#[derive(Clone)]
pub struct Buffer {
    pub offset: u64,
    pub bytes: Bytes,
}

pub struct Series {
    pub used_at: Instant,
    /// The latest requests, which are not read ahead after a listing.
    requested: VecDeque<ObjectKey>,
    listing: Option<Listing>,
    is_listing: bool,
    /// The content ID of the multi-frame instance that is being viewed, and its predictor.
    frames: Option<(Digest, Predictor)>,
    reads: VecDeque<PendingRead>,
}

struct Listing {
    versions: Vec<CommittedVersion>,
    /// The listing reflects this entry.
    index: LogIndex,
    predictor: Predictor,
    _memory: Reservation,
}

/// A read in the background, which is canceled when this value is dropped.
pub struct PendingRead {
    content_id: Digest,
    offset: u64,
    task: JoinHandle<Option<Bytes>>,
}

impl Buffer {
    /// Returns `length` bytes at `offset` in the file, if the buffer contains them.
    pub fn get(&self, offset: u64, length: u64) -> Option<Bytes> {
        let start = usize::try_from(offset.checked_sub(self.offset)?).ok()?;
        let end = start.checked_add(usize::try_from(length).ok()?)?;
        (end <= self.bytes.len()).then(|| self.bytes.slice(start..end))
    }
}

impl Series {
    pub fn new() -> Self {
        Self {
            used_at: Instant::now(),
            requested: VecDeque::new(),
            listing: None,
            is_listing: false,
            frames: None,
            reads: VecDeque::new(),
        }
    }

    /// Returns the listed record of `key`, unless `view` shows that it may have changed.
    pub fn record(&self, key: &ObjectKey, view: &OutgoingView) -> Option<&CommittedVersion> {
        let listing = self.listing.as_ref()?;
        let position = listing.position_of(key)?;
        (view.changed_index <= listing.index).then(|| &listing.versions[position])
    }

    /// Returns whether the caller must list the series, and pass the result to [`Self::set_listing`].
    pub fn begin_listing(&mut self, view: &OutgoingView) -> bool {
        let is_outdated =
            |listing: &Listing| listing.index < view.changed_index.min(view.covered_index);
        let is_due = !self.is_listing
            && self.requested.len() >= WARM_UP_REQUESTS
            && self.listing.as_ref().is_none_or(is_outdated);
        self.is_listing |= is_due;
        is_due
    }

    pub fn set_listing(&mut self, mut versions: Vec<CommittedVersion>, index: LogIndex) {
        let Some(memory) = spare_memory(listing::memory_bytes(&versions)) else {
            return;
        };
        versions
            .sort_by(|left, right| left.commit.key.instance().cmp(&right.commit.key.instance()));
        let number_of = |version| number(version, tags::INSTANCE_NUMBER);
        let mut listing = Listing {
            predictor: Predictor::new(&Vec::from_iter(versions.iter().map(number_of))),
            versions,
            index,
            _memory: memory,
        };
        for key in &self.requested {
            if let Some(position) = listing.position_of(key) {
                listing.predictor.remember(position);
            }
        }
        self.listing = Some(listing);
        self.is_listing = false;
    }

    /// Records a request for `requested`, reads the next instances ahead, and returns its own read.
    pub fn advance(
        &mut self,
        client: &Client,
        requested: &CommittedVersion,
    ) -> Option<PendingRead> {
        self.used_at = Instant::now();
        self.requested.truncate(2 * RADIUS);
        self.requested.push_front(requested.commit.key.clone());
        let pending = self.take_read(requested, 0);
        let Some(listing) = &mut self.listing else {
            return pending;
        };
        let position = listing.position_of(&requested.commit.key);
        let predicted = position.map(|position| listing.predictor.advance(position));
        let predicted = predicted.into_iter().flatten();
        let versions = Vec::from_iter(predicted.map(|position| listing.versions[position].clone()));
        self.read_instances(client, versions);
        pending
    }

    /// Reads those of `versions` that are small and are not being read yet.
    #[expect(
        clippy::disallowed_methods,
        reason = "only the pixel data of visible instances is served"
    )]
    pub fn read_instances(&mut self, client: &Client, mut versions: Vec<CommittedVersion>) {
        versions.retain(|version| {
            let is_read = |read: &PendingRead| read.content_id == version.commit.content_id;
            version.commit.size_bytes <= READ_BYTES_MAX && !self.reads.iter().any(is_read)
        });
        for download in ReadSequence::new(client.coordinator(), versions).flatten() {
            self.start_read(download);
        }
    }

    /// Like [`Self::advance`], for the frame of `version` with the zero-based `index`.
    #[expect(
        clippy::disallowed_methods,
        reason = "only the pixel data of visible instances is served"
    )]
    pub fn advance_frame(
        &mut self,
        client: &Client,
        version: &CommittedVersion,
        entry: &Entry,
        index: usize,
    ) -> Option<PendingRead> {
        let count = entry.frames.frame_count()?;
        if !(2..=FRAMES_MAX).contains(&count)
            || self.requested.len() < WARM_UP_REQUESTS
            || entry.syntax == DEFLATED
            || attribute_value(version.attributes(), tags::SOP_CLASS_UID) == WHOLE_SLIDE
        {
            return None;
        }
        let pending = self.take_read(version, entry.frames.file_range(index as u64)?.start);
        let content_id = version.commit.content_id;
        self.frames.take_if(|(viewed, _)| *viewed != content_id);
        let new = || {
            (
                content_id,
                Predictor::new(&vec![0; usize::try_from(count).unwrap_or(0)]),
            )
        };
        let (_, predictor) = self.frames.get_or_insert_with(new);
        for index in predictor.advance(index) {
            if let Some(range) = entry.frames.file_range(index as u64)
                && range.end - range.start <= READ_BYTES_MAX
                && let Ok(download) = client.coordinator().read(
                    version.clone(),
                    range.start,
                    Some(range.end - range.start),
                )
            {
                self.start_read(download);
            }
        }
        pending
    }

    fn take_read(&mut self, version: &CommittedVersion, offset: u64) -> Option<PendingRead> {
        let id = (version.commit.content_id, offset);
        let index = self
            .reads
            .iter()
            .position(|read| (read.content_id, read.offset) == id)?;
        self.reads.remove(index)
    }

    /// The download needs no lookup, because the request that receives its result is authorized.
    fn start_read(&mut self, download: Download) {
        self.reads.truncate(READS_MAX - 1);
        let range = download.range();
        if let Some(memory) = spare_memory(range.end - range.start) {
            self.reads.push_front(PendingRead {
                content_id: download.committed().commit.content_id,
                offset: range.start,
                task: spawn(read_all(download, memory)),
            });
        }
    }
}

impl Listing {
    fn position_of(&self, key: &ObjectKey) -> Option<usize> {
        let found = self
            .versions
            .binary_search_by_key(&key.instance(), |version| version.commit.key.instance());
        found.ok()
    }
}

impl Drop for PendingRead {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns the result of `pending`. After a failure, the caller reads the instance itself and reports
/// the cause.
pub async fn wait(pending: Option<PendingRead>) -> Option<Buffer> {
    let mut pending = pending?;
    let bytes = (&mut pending.task).await.ok()??;
    Some(Buffer {
        offset: pending.offset,
        bytes,
    })
}

async fn read_all(download: Download, memory: Reservation) -> Option<Bytes> {
    let range = download.range();
    let mut chunks = ContentStream::from(download);
    // A chunk can keep a larger buffer alive, so the content is copied.
    let mut bytes = Vec::with_capacity(usize::try_from(range.end - range.start).ok()?);
    while let Some(chunk) = chunks.try_next().await.ok()? {
        bytes.extend_from_slice(&chunk);
    }
    Some(memory.attach(bytes.into()))
}

/// Returns the value of an integer attribute, or 0.
pub fn number(version: &CommittedVersion, tag: u32) -> i64 {
    let text = attribute_value(version.attributes(), tag);
    text.trim().parse().unwrap_or(0)
}

pub fn spare_memory(bytes: u64) -> Option<Reservation> {
    let mut memory = Reservation::empty();
    memory.try_grow_spare_to(bytes).then_some(memory)
}

/// Runs `task` on behalf of the current user. It can outlive the current request.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let trace = TraceContext::default().with_actor(current_actor().as_deref().cloned());
    let account = Account::for_peer(budget::current_peer().owner().clone());
    tokio::spawn(account.scope(trace.attach(task)))
}
