//! The instance index: an in-memory cache of the metadata and the frame offsets of instances.
//!
//! An [`Entry`] is always computed from the bytes of its instance. The bytes come from the upload
//! that stores the instance, from the excerpts of its write, or from a read of the instance.
//!
//! # Invariants
//!
//! - The source of the bytes does not affect a response. Excerpts that are missing, incomplete or
//!   unreadable only cause more reads.
//! - An entry is returned only for a version record, which a node has authorized the caller to
//!   see. The excerpts of the other members of a pack are never parsed or cached.
//! - The cache has a fixed part of the memory limit. All other memory is charged to the peer that
//!   caused it, before it is allocated.
//! - Entries that are no longer used expire, so the attributes of an erased study do not stay in
//!   the gateway's memory. The gateway writes no patient data to disk.

mod cache;
mod entry;
mod excerpts;
mod scan;

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Weak},
    time::Instant,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_client::{Client, Receipt};
use pacsvault_coordinator::pack::Piece;
use pacsvault_model::{catalog::CommittedVersion, ids::WriteId};
use pacsvault_net::budget::{self, Exhausted, Reservation};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use parking_lot::Mutex;

pub(crate) use self::entry::METADATA_VERSION;
pub use self::entry::{BuildError, Document, Entry, EntryBuilder, EntryData};
use self::{
    cache::{Cache, CacheKey},
    excerpts::{Excerpts, WriteExcerpts},
    scan::ScanScope,
};
use crate::frame_layout::FrameLayout;

/// The maximum number of entries that one request builds concurrently.
const BUILD_CONCURRENCY: usize = 16;
/// The maximum number of writes whose excerpts one request reads concurrently. Each instance of a new
/// study is a write, so this determines the number of round trips.
const WRITE_CONCURRENCY: usize = 512;

/// An entry, or the reason why the instance can never have one.
type EntryResult = Result<Entry, RequestError>;
/// A lock for each peer and instance whose frames are being located.
type FrameScans = HashMap<(String, CacheKey), Weak<tokio::sync::Mutex<()>>>;

/// Builds and caches the entries of instances.
pub struct InstanceIndex {
    client: Client,
    cache: Mutex<Cache>,
    frame_scans: Mutex<FrameScans>,
}

impl InstanceIndex {
    pub fn new(client: Client) -> Self {
        Self {
            client,
            cache: Mutex::new(Cache::new(budget::allotments().index_bytes)),
            frame_scans: Mutex::default(),
        }
    }

    /// Adds the entry of an instance that has just been stored.
    pub fn add(&self, receipt: &Receipt, entry: &Entry) {
        let key = CacheKey::new(&receipt.key, receipt.version, receipt.digest);
        self.cache.lock().insert(key, entry.data(), Instant::now());
    }

    /// Removes the entries that have not been used recently. Call this regularly.
    pub fn expire(&self) {
        self.cache.lock().expire(Instant::now());
    }

    /// Returns `instances` with their entries, in the same order. An instance that is not valid
    /// DICOM or is permanently unreadable has an error instead of an entry.
    ///
    /// # Errors
    ///
    /// Fails if memory is exhausted, or if an instance is temporarily unavailable.
    pub async fn entries(
        &self,
        instances: Vec<CommittedVersion>,
    ) -> Result<Vec<(CommittedVersion, EntryResult)>, RequestError> {
        let mut results: BTreeMap<usize, EntryResult> = BTreeMap::new();
        // The positions of the other instances, by their write.
        let mut missing: BTreeMap<WriteId, Vec<usize>> = BTreeMap::new();
        for (position, cached) in self.cached(&instances).await?.into_iter().enumerate() {
            if let Some(entry) = cached {
                results.insert(position, Ok(entry));
            } else {
                let write_id = instances[position].commit.write_id;
                missing.entry(write_id).or_default().push(position);
            }
        }
        results.extend(self.build_all(&instances, missing).await?);
        Ok(instances.into_iter().zip(results.into_values()).collect())
    }

    /// Returns the entry of one instance.
    ///
    /// # Errors
    ///
    /// Fails if the instance cannot be read or is not valid DICOM, or if memory is exhausted.
    pub async fn entry(&self, version: &CommittedVersion) -> Result<Entry, RequestError> {
        self.cached_or_built(version, ScanScope::Header, None).await
    }

    /// Like [`InstanceIndex::entry`], but the frames are never [`FrameLayout::Unscanned`]. If
    /// necessary, this method reads the entire instance, unless the caller supplies it as `file`.
    ///
    /// # Errors
    ///
    /// See [`InstanceIndex::entry`].
    pub async fn entry_with_frames(
        &self,
        version: &CommittedVersion,
        file: Option<Bytes>,
    ) -> Result<Entry, RequestError> {
        // A viewer requests many tiles of a slide concurrently, and one scan can serve them all.
        // The lock only saves work, so the request proceeds without it after the timeout.
        let scan_lock = self.frame_scan_lock(version);
        let _guard = tokio::time::timeout(budget::WAIT_TIMEOUT, scan_lock.lock()).await;
        self.cached_or_built(version, ScanScope::Frames, file).await
    }

    /// Each peer has its own lock, so a peer that waits for memory does not delay the others.
    fn frame_scan_lock(&self, version: &CommittedVersion) -> Arc<tokio::sync::Mutex<()>> {
        let Some(key) = CacheKey::of(version) else {
            return Arc::default();
        };
        let peer = budget::current_peer().name().to_owned();
        let mut scans = self.frame_scans.lock();
        scans.retain(|_, scan_lock| scan_lock.strong_count() > 0);
        let slot = scans.entry((peer, key)).or_default();
        let scan_lock = slot.upgrade().unwrap_or_default();
        *slot = Arc::downgrade(&scan_lock);
        scan_lock
    }

    async fn cached_or_built(
        &self,
        version: &CommittedVersion,
        scope: ScanScope,
        file: Option<Bytes>,
    ) -> EntryResult {
        let mut cached = self.cached(std::slice::from_ref(version)).await?;
        if let Some(entry) = cached.pop().flatten()
            && (scope == ScanScope::Header || entry.frames != FrameLayout::Unscanned)
        {
            return Ok(entry);
        }
        if let Some(bytes) = file {
            let pieces = Arc::from([Piece { offset: 0, bytes }]);
            return self.build(version, scope, pieces).await;
        }
        let mut excerpts = Excerpts::default();
        if excerpts::audit_read(&self.client, version).await {
            let write = WriteExcerpts::open(&self.client, version).await;
            excerpts = write.read_group_of(version).await;
        }
        self.build(version, scope, excerpts.of(version)).await
    }

    /// Returns the cached entries of `instances`. A request can keep an entry after the cache has
    /// dropped it, so it is charged even for a cached one.
    async fn cached(
        &self,
        instances: &[CommittedVersion],
    ) -> Result<Vec<Option<Entry>>, Exhausted> {
        let mut memory = Reservation::empty();
        let (mut found, mut found_bytes) = self.find(instances);
        if memory.try_grow_to(found_bytes).is_err() {
            // Entries that are not covered must not be kept alive during the wait.
            found.clear();
            memory.grow_to(found_bytes).await?;
            (found, found_bytes) = self.find(instances);
            memory.try_grow_to(found_bytes)?;
        }
        let memory = Arc::new(memory);
        let charge = |data: Option<Arc<EntryData>>| Some(Entry::new(data?, memory.clone()));
        Ok(found.into_iter().map(charge).collect())
    }

    /// Returns the cached data of each instance, and its total size in bytes.
    fn find(&self, instances: &[CommittedVersion]) -> (Vec<Option<Arc<EntryData>>>, u64) {
        let find_one = |version: &CommittedVersion| {
            let key = CacheKey::of(version)?;
            self.cache.lock().get(key, Instant::now())
        };
        let found: Vec<_> = instances.iter().map(find_one).collect();
        let found_bytes = found.iter().flatten().map(|data| data.memory_bytes()).sum();
        (found, found_bytes)
    }

    /// Builds the entries of the instances at `positions`, and stops at a temporary failure.
    async fn build_all(
        &self,
        instances: &[CommittedVersion],
        positions: BTreeMap<WriteId, Vec<usize>>,
    ) -> Result<Vec<(usize, EntryResult)>, RequestError> {
        let Some(first) = positions.values().flatten().next() else {
            return Ok(Vec::new());
        };
        let may_read = excerpts::audit_read(&self.client, &instances[*first]).await;
        let open = |positions: Vec<usize>| async move {
            let mut write = WriteExcerpts::default();
            if may_read {
                write = WriteExcerpts::open(&self.client, &instances[positions[0]]).await;
            }
            (write, positions)
        };
        let decode = |(write, positions): (WriteExcerpts, Vec<usize>)| {
            let groups = write.split_into_groups(instances, &positions);
            let write = Arc::new(write);
            stream::iter(groups).then(move |group| {
                let write = write.clone();
                async move {
                    let excerpts = Arc::new(write.read_group_of(&instances[group[0]]).await);
                    stream::iter(group).zip(stream::repeat(excerpts))
                }
            })
        };
        let build = |(position, excerpts): (usize, Arc<Excerpts>)| async move {
            let version = &instances[position];
            match self
                .build(version, ScanScope::Header, excerpts.of(version))
                .await
            {
                Err(error) if !is_permanent(&error) => Err(error),
                result => Ok((position, result)),
            }
        };
        let writes = stream::iter(positions.into_values())
            .map(open)
            .buffer_unordered(WRITE_CONCURRENCY)
            .boxed();
        let members = writes.flat_map(decode).flatten().boxed();
        members
            .map(build)
            .buffer_unordered(BUILD_CONCURRENCY)
            .try_collect()
            .await
    }

    async fn build(
        &self,
        version: &CommittedVersion,
        scope: ScanScope,
        pieces: Arc<[Piece]>,
    ) -> EntryResult {
        let entry = Box::pin(scan::build_entry(&self.client, version, scope, pieces)).await?;
        if let Some(key) = CacheKey::of(version) {
            self.cache.lock().insert(key, entry.data(), Instant::now());
        }
        Ok(entry)
    }
}

fn is_permanent(error: &RequestError) -> bool {
    error.code == ErrorCode::InvalidArgument || error.code.is_unreadable()
}
