//! Reads the content of instances. WADO-RS, ZIP downloads, C-MOVE, C-GET and gRPC share [`Retrieval`],
//! which fetches the following instances in the background while the current one is sent.
//!
//! # Invariants
//!
//! - An instance is opened only if a lookup in its study has succeeded within `CHECK_INTERVAL`.
//!   The lookup authorizes and audits the read, so a long retrieval stops when access is revoked or
//!   the study is erased.
//! - Reading ahead never waits for memory, and other transfers can evict its buffers (see
//!   [`ReadSequence`]). A slow client therefore does not delay others.

use std::time::{Duration, Instant};

use futures::{
    StreamExt,
    future::join,
    stream::{self, BoxStream},
};
use pacsvault_coordinator::GetQuery;
use pacsvault_coordinator::ReadSequence;
use pacsvault_model::{catalog::CommittedVersion, ids::ObjectScope};
use pacsvault_net::budget::Reservation;
use pacsvault_ports::peer::{Freshness, RequestError};

use super::{decode_ahead::DecodeAhead, listing, outgoing::StoredFile};
use crate::storage::Archive;

/// How long one lookup covers the other instances of its study.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An instance with its content, or with the reason why it cannot be read.
pub type Opened = (CommittedVersion, Result<StoredFile, RequestError>);

/// The goal for which the start of a retrieval is optimized.
#[derive(Clone, Copy)]
pub enum Priority {
    /// The time until the first instance is available.
    FirstInstance,
    /// The total duration.
    Throughput,
}

/// Opens instances in order. The failure of one instance does not affect the others.
pub struct Retrieval {
    archive: Archive,
    versions: std::vec::IntoIter<CommittedVersion>,
    /// The downloads of `versions`. `None` if each instance is read on demand.
    downloads: Option<DecodeAhead<ReadSequence>>,
    /// Covers the copies of the records in `downloads`.
    _memory: Reservation,
    /// The study and the start time of the last successful lookup.
    last_check: Option<(ObjectScope, Instant)>,
}

/// Authorizes and audits a read of `version`, and starts it. Reads to the end if `len_bytes` is
/// `None`.
///
/// # Errors
///
/// Fails like [`Archive::get`].
pub async fn open(
    archive: &Archive,
    version: &CommittedVersion,
    offset_bytes: u64,
    len_bytes: Option<u64>,
) -> Result<StoredFile, RequestError> {
    let query = GetQuery {
        key: version.key(),
        version: Some(version.version),
        offset_bytes,
        len_bytes,
        freshness: Freshness::AtLeast(version.index),
    };
    archive.get(query).await.map(StoredFile)
}

impl Retrieval {
    pub fn new(archive: &Archive, versions: Vec<CommittedVersion>, priority: Priority) -> Self {
        let mut memory = Reservation::empty();
        let can_read_ahead =
            versions.len() > 1 && memory.try_grow_spare_to(listing::memory_bytes(&versions));
        Self {
            archive: archive.clone(),
            downloads: can_read_ahead
                .then(|| ReadSequence::new(archive.coordinator(), versions.clone()))
                .map(|sequence| match priority {
                    Priority::FirstInstance => sequence,
                    Priority::Throughput => sequence.with_large_window(),
                })
                .map(DecodeAhead::new),
            versions: versions.into_iter(),
            _memory: memory,
            last_check: None,
        }
    }

    pub fn into_stream(self) -> BoxStream<'static, Opened> {
        let next =
            |mut retrieval: Self| async move { Some((retrieval.open_next().await?, retrieval)) };
        stream::unfold(self, next).boxed()
    }

    /// Stops reading ahead, and returns the instances that have not been opened.
    pub fn into_unopened(self) -> Vec<CommittedVersion> {
        self.versions.collect()
    }

    /// Opens the next instance. If the future is dropped, that instance is skipped.
    pub async fn open_next(&mut self) -> Option<Opened> {
        let version = self.versions.next()?;
        // Taking a download starts the fetches, so they overlap with the check.
        let content = match self.downloads.as_mut().and_then(Iterator::next) {
            Some(download) => {
                let checked = self.check_access(&version).await;
                checked.and(download).map(StoredFile)
            }
            None => open(&self.archive, &version, 0, None).await,
        };
        Some((version, content))
    }

    /// Opens the next instance while the `views` of the listed studies are requested.
    ///
    /// The view of a deleted study lacks its corrections and merges. The instance is therefore
    /// looked up again after the views have arrived, which a nearby node can do on its own.
    pub async fn open_with_views<T>(
        &mut self,
        views: impl Future<Output = T>,
    ) -> (T, Option<Opened>) {
        let (views, mut opened) = join(views, self.open_next()).await;
        self.last_check = None;
        if let Some((version, content)) = &mut opened
            && content.is_ok()
            && let Err(error) = self.check_access(version).await
        {
            *content = Err(error);
        }
        (views, opened)
    }

    async fn check_access(&mut self, version: &CommittedVersion) -> Result<(), RequestError> {
        let study = ObjectScope::containing(&version.commit.key);
        if let Some((checked_study, checked_at)) = &self.last_check
            && *checked_study == study
            && checked_at.elapsed() < CHECK_INTERVAL
        {
            return Ok(());
        }
        let started_at = Instant::now();
        let key = version.key();
        self.archive.lookup(&key, Some(version.version)).await?;
        self.last_check = Some((study, started_at));
        Ok(())
    }
}
