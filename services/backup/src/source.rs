//! The input of the `rustic_core` archiver: versions streamed from the cluster, files in memory,
//! and directories that the repository already contains.
//!
//! # Invariants
//!
//! - Reading a version from the cluster fails unless its size and digest match its metadata.
//! - The archiver skips a file that it cannot read and continues. All files are therefore counted,
//!   and a pass of the archiver fails unless every file was archived or recorded as skipped.

use std::{
    collections::{BTreeMap, VecDeque},
    ffi::OsStr,
    io::{self, Cursor, Read},
    iter::Map,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::{self, IntoIter, Receiver, SyncSender},
    },
    thread,
};

use bytes::{Buf, Bytes};
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use pacsvault_client::{
    Client,
    read::ContentStream,
    retrieval::{Priority, Retrieval},
};
use pacsvault_coordinator::GetQuery;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectScope, VersionNumber},
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};
use parking_lot::Mutex;
use rustic_core::jiff::{SignedDuration, Timestamp};
use rustic_core::{
    BackupOptions, ReadSource, ReadSourceEntry, RusticResult,
    repofile::{Metadata, Node, NodeType, SnapshotFile},
};
use tokio::{
    runtime::Handle,
    sync::{
        OwnedSemaphorePermit, Semaphore,
        mpsc::{UnboundedSender, unbounded_channel},
        oneshot,
    },
    task::JoinError,
};

use crate::{
    Error, JobProgress, Snapshot,
    backend::Backend,
    checkpoint::CheckpointTimer,
    metadata::{Version, to_wall_millis},
    restic::Indexed,
};

/// The maximum number of files and directories that are queued for the archiver.
const QUEUED_ENTRIES_MAX: usize = 1_024;
/// The total size of the queued files that have content. Each size is rounded up to whole mebibytes.
const QUEUED_MIB_MAX: usize = 64;
/// The most that one file counts toward [`QUEUED_MIB_MAX`]. Larger versions are streamed.
const FILE_MIB_MAX: u32 = 4;
/// Versions up to this size are read while they are queued. The archiver reads only one file per CPU
/// at a time, so the latency of each read would otherwise limit a backup of small objects.
const PREFETCH_BYTES_MAX: u64 = 2 << 20;
/// The errors that indicate that the entire cluster is unavailable, or inaccessible to this client.
const OUTAGE_CODES: [ErrorCode; 6] = [
    ErrorCode::NoKnownNodes,
    ErrorCode::NodeUnreachable,
    ErrorCode::NoLeader,
    ErrorCode::PolicyStale,
    ErrorCode::AuditUnavailable,
    ErrorCode::PermissionDenied,
];
/// After this many consecutive outage errors, the backup stops and saves the data that it has.
const OUTAGE_ERRORS_MAX: u64 = 10;
/// Go's `fs.ModeDir` bit, which restic stores in `mode`.
const MODE_DIR: u32 = 1 << 31;

type Content = Box<dyn Read + Send>;
type Item = ReadSourceEntry<Content>;

/// The versions that the metadata of a study or bucket lists, but that the snapshot lacks.
#[derive(Default)]
pub struct Omitted {
    pub objects: u64,
    pub size_bytes: u64,
}

/// The cluster connection and error state that the threads of one round of a backup share.
pub struct ClusterSource {
    pub client: Client,
    pub runtime: Handle,
    pub progress: Arc<JobProgress>,
    pub checkpoint: CheckpointTimer,
    /// The studies and buckets in which a file was skipped.
    incomplete_scopes: Mutex<BTreeMap<ObjectScope, Omitted>>,
    /// The amount by which this round has grown the root and the parts.
    pub added_bytes: AtomicU64,
    skipped_files: AtomicU64,
    /// The number of outage errors since the last successful read.
    outage_errors: AtomicU64,
}

impl ClusterSource {
    pub fn new(
        client: Client,
        runtime: Handle,
        progress: Arc<JobProgress>,
        checkpoint: CheckpointTimer,
    ) -> Arc<Self> {
        Arc::new(Self {
            client,
            runtime,
            progress,
            checkpoint,
            incomplete_scopes: Mutex::default(),
            added_bytes: 0.into(),
            skipped_files: 0.into(),
            outage_errors: 0.into(),
        })
    }

    pub fn is_stopped(&self) -> bool {
        self.progress.stop.load(Relaxed)
    }

    /// Returns whether the caller must leave its work to a later round or a later backup.
    pub fn must_postpone(&self) -> bool {
        self.is_stopped() || self.checkpoint.postpone_if_due()
    }

    /// Records that the snapshot lacks `version`.
    fn mark_omitted(&self, version: &Version) {
        let mut scopes = self.incomplete_scopes.lock();
        let omitted = scopes
            .entry(ObjectScope::containing(&version.key))
            .or_default();
        omitted.objects += 1;
        omitted.size_bytes += version.size_bytes;
    }

    /// Records that `subject` cannot be read. `subject` is logged, so it must not name a document,
    /// bucket or object.
    pub fn record_failure(&self, subject: impl std::fmt::Display, error: &RequestError) {
        let redacted = format!("{}: cannot back up {subject}", error.code);
        self.progress
            .record_sensitive_problem(format!("{redacted}: {error}"), redacted);
        self.count_outage(error);
    }

    /// Records that the metadata of a study or bucket cannot be read.
    pub fn record_collection_failure(&self, scope: &ObjectScope, error: &RequestError) {
        let summary = format!("{}: cannot back up", error.code);
        let redacted = format!("{summary} {}", crate::redacted_name(scope));
        self.progress
            .record_sensitive_problem(format!("{summary} {scope}: {error}"), redacted);
        self.count_outage(error);
    }

    /// Records that the content of an object version cannot be read.
    fn record_version_failure(&self, version: &Version, error: &RequestError) {
        let summary = format!("{}: cannot back up", error.code);
        let message = format!(
            "{summary} {} version {}: {error}",
            version.key, version.version
        );
        self.progress
            .record_object_problem(&version.key, message, &summary);
        self.count_outage(error);
    }

    /// Stops the backup when too many errors indicate that the cluster is unavailable.
    fn count_outage(&self, error: &RequestError) {
        if OUTAGE_CODES.contains(&error.code)
            && self.outage_errors.fetch_add(1, Relaxed) + 1 >= OUTAGE_ERRORS_MAX
        {
            self.progress.stop.store(true, Relaxed);
        }
    }

    /// Returns and clears the set of studies and buckets in which a file was skipped.
    pub fn take_incomplete_scopes(&self) -> BTreeMap<ObjectScope, Omitted> {
        std::mem::take(&mut self.incomplete_scopes.lock())
    }
}

/// Sends the files of one pass to the archiver. They must be added in depth-first order, with names
/// sorted bytewise.
pub struct Feed {
    sender: SyncSender<Item>,
    backend: Arc<Backend>,
    parents: Vec<Snapshot>,
    queued_mib: Arc<Semaphore>,
    /// The path components of the archiver's current directory.
    current_dir: Vec<String>,
    /// The number of files and reused directory trees that were added.
    sent_entries: u64,
}

/// Runs one pass of the archiver, with `walk` providing the files. Returns the snapshot file,
/// which has not been written to the repository.
///
/// A file is not read if one of the `parents` has a file with the same path, size and modification
/// time.
pub fn archive(
    indexed: &Indexed,
    cluster: &ClusterSource,
    parents: Vec<Snapshot>,
    walk: impl FnOnce(&mut Feed) -> Result<(), Error> + Send,
) -> Result<SnapshotFile, Error> {
    let backend = &indexed.backend;
    let mut options = BackupOptions::default().no_scan(true);
    options.parent_opts.force = parents.is_empty();
    options.parent_opts.parents =
        Vec::from_iter(parents.iter().map(|parent| parent.entry().id.clone()));
    let (sender, receiver) = mpsc::sync_channel(QUEUED_ENTRIES_MAX);
    let mut feed = Feed {
        sender,
        backend: backend.clone(),
        parents,
        queued_mib: Arc::new(Semaphore::new(QUEUED_MIB_MAX)),
        current_dir: Vec::new(),
        sent_entries: 0,
    };
    let (archive_result, walk_result) = thread::scope(|scope| {
        let walker = scope.spawn(move || walk(&mut feed).map(|()| feed.sent_entries));
        let source = ChannelSource(Mutex::new(Some(receiver)));
        let archive_result =
            indexed
                .repository
                .archive(&options, &source, SnapshotFile::default(), &["/".into()]);
        drop(source);
        (
            archive_result,
            walker
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        )
    });
    if let Some(reason) = backend.write_error.get() {
        return Err(Error::Repository(format!(
            "cannot write to the repository: {reason}"
        )));
    }
    let file = archive_result.map_err(Error::repository("write to the repository"))?;
    let sent = walk_result?;
    let summary = file.summary.clone().unwrap_or_default();
    cluster
        .added_bytes
        .fetch_add(summary.data_added_packed, Relaxed);
    if summary.total_files_processed + cluster.skipped_files.swap(0, Relaxed) != sent {
        return Err(Error::damaged_parent());
    }
    Ok(file)
}

impl Feed {
    /// Starts to read those small `versions` in `dir` that the parent snapshot lacks. Neighbors in a
    /// pack are fetched together.
    pub fn read_ahead(
        &self,
        dir: &str,
        versions: &[Version],
        cluster: &ClusterSource,
    ) -> ReadAhead {
        let wanted = versions.iter().filter(|version| {
            cluster.client.reads_shards()
                && version.record.is_some()
                && version.size_bytes <= PREFETCH_BYTES_MAX
                && !self.is_in_parent(&format!("{dir}/{}", version.path), version)
        });
        let records = wanted.filter_map(|version| version.record.clone());
        ReadAhead::start(cluster, records.collect())
    }

    fn is_in_parent(&self, path: &str, version: &Version) -> bool {
        let meta = version_node(path, version).meta;
        self.parents
            .iter()
            .filter_map(|parent| parent.node(path).ok()?)
            .any(|saved| saved.meta.size == meta.size && saved.meta.mtime == meta.mtime)
    }

    /// Adds a version that is stored in the cluster. Its content is fetched only if the parent
    /// snapshot lacks it. If the read must be postponed, the version is omitted.
    pub fn add_version(
        &mut self,
        path: &str,
        version: Version,
        cluster: &Arc<ClusterSource>,
        read_ahead: &mut ReadAhead,
    ) -> Result<(), Error> {
        let node = version_node(path, &version);
        let is_in_parent = self.is_in_parent(path, &version);
        if !is_in_parent {
            if cluster.must_postpone() {
                cluster.mark_omitted(&version);
                return Ok(());
            }
            cluster.checkpoint.start();
        }
        let open = open_version(cluster.clone(), version.clone());
        let content = if is_in_parent || version.size_bytes > PREFETCH_BYTES_MAX {
            stream::once(open).try_flatten().boxed()
        } else {
            let fetched = read_ahead.request(&version);
            let prefetch = cluster.runtime.spawn(async move {
                // A single read also succeeds if the version has moved since it was listed.
                match fetched.await {
                    Ok(bytes) => Ok(bytes),
                    Err(_) => open.await?.bytes().await,
                }
            });
            stream::once(prefetch).map(task_result).boxed()
        };
        let hasher = blake3::Hasher::new();
        let chunk = Bytes::new();
        self.send(
            path,
            node,
            Some(Box::new(VersionReader {
                cluster: cluster.clone(),
                version,
                content,
                is_verified: false,
                hasher,
                chunk,
            })),
        )
    }

    /// Adds a file that this backup generated.
    pub fn add_bytes(&mut self, path: &str, bytes: Vec<u8>) -> Result<(), Error> {
        let node = new_node(
            path,
            NodeType::File,
            bytes.len() as u64,
            Some(Timestamp::now()),
        );
        self.send(path, node, Some(Box::new(Cursor::new(bytes))))
    }

    /// Reuses a directory tree from an earlier pass or snapshot, or a file from the parent
    /// snapshot, without reading its content.
    pub fn add_existing(&mut self, path: &str, node: Node) -> Result<(), Error> {
        self.send(path, node, None)
    }

    /// Reuses `path` from `base`, if it exists there.
    pub fn keep(&mut self, base: Option<&Snapshot>, path: &str) -> Result<(), Error> {
        let node = base.map_or(Ok(None), |base| base.node(path));
        node.map_err(|_| Error::damaged_parent())?
            .map_or(Ok(()), |node| self.add_existing(path, node))
    }

    /// Adds `path` as it is in `base`, except that `replace` is called for each of the paths in
    /// `changed`, which must be in depth-first order. Only the directories above them are read.
    pub fn patch(
        &mut self,
        base: Option<&Snapshot>,
        path: &str,
        changed: &[String],
        replace: &mut impl FnMut(&mut Self, &str) -> Result<(), Error>,
    ) -> Result<(), Error> {
        match changed {
            [] => return self.keep(base, path),
            [only] if only == path => return replace(self, path),
            _ => {}
        }
        let prefix = if path.is_empty() {
            String::new()
        } else {
            format!("{path}/")
        };
        let child_name = |path: &str| String::from_iter(path[prefix.len()..].split('/').next());
        let names = base
            .map_or(Ok(Vec::new()), |base| base.list(path))
            .map_err(|_| Error::damaged_parent())?;
        let mut children = BTreeMap::from_iter(names.into_iter().map(|name| (name, &changed[..0])));
        for group in changed.chunk_by(|left, right| child_name(left) == child_name(right)) {
            children.insert(child_name(&group[0]), group);
        }
        for (name, group) in children {
            self.patch(base, &format!("{prefix}{name}"), group, replace)?;
        }
        Ok(())
    }

    /// Waits until the queue has capacity for a file.
    fn reserve(&self, content: Content, size_bytes: u64) -> Content {
        let mib = u32::try_from(size_bytes.div_ceil(1 << 20)).unwrap_or(u32::MAX);
        let permit = self
            .queued_mib
            .clone()
            .acquire_many_owned(mib.clamp(1, FILE_MIB_MAX));
        Box::new(QueuedFile {
            content,
            _permit: futures::executor::block_on(tokio::task::unconstrained(permit))
                .expect("the semaphore is never closed"),
        })
    }

    /// Queues `node`, preceded by any of its ancestor directories that the archiver has not yet
    /// entered.
    fn send(&mut self, path: &str, node: Node, content: Option<Content>) -> Result<(), Error> {
        let dir = path.rsplit_once('/').map_or("", |(dir, _)| dir);
        let names: Vec<&str> = dir.split_terminator('/').collect();
        let common_depth = self
            .current_dir
            .iter()
            .zip(&names)
            .take_while(|(current, next)| current == *next)
            .count();
        self.current_dir.truncate(common_depth);
        for name in &names[common_depth..] {
            self.current_dir.push((*name).to_owned());
            let path = self.current_dir.join("/");
            self.enqueue(Item {
                node: new_node(&path, NodeType::Dir, 0, node.meta.mtime),
                path: path.into(),
                open: None,
            })?;
        }
        self.sent_entries += 1;
        let content = content.map(|content| self.reserve(content, node.meta.size));
        // If a directory node is sent with the path of the current directory, the archiver does not
        // descend into it. It adds the node unchanged, including its subtree.
        self.enqueue(Item {
            path: if node.is_dir() { dir } else { path }.into(),
            node,
            open: content,
        })
    }

    fn enqueue(&self, item: Item) -> Result<(), Error> {
        let was_sent = self.backend.write_error.get().is_none() && self.sender.send(item).is_ok();
        if was_sent {
            Ok(())
        } else {
            Err(Error::Repository(
                "cannot write to the repository: the writer stopped after an earlier error"
                    .to_owned(),
            ))
        }
    }
}

/// Reads the instances of one study in order, as they are requested.
pub struct ReadAhead {
    /// The instances that have not been requested.
    records: VecDeque<Arc<CommittedVersion>>,
    /// It has at most as many entries as the queue of the archiver.
    requests: UnboundedSender<oneshot::Sender<Bytes>>,
}

impl ReadAhead {
    #[expect(
        clippy::disallowed_methods,
        reason = "a backup contains the stored bytes"
    )]
    fn start(cluster: &ClusterSource, records: VecDeque<Arc<CommittedVersion>>) -> Self {
        let (requests, mut receiver) = unbounded_channel::<oneshot::Sender<Bytes>>();
        let client = cluster.client.clone();
        let versions = Vec::from_iter(records.iter().map(|record| (**record).clone()));
        cluster.runtime.spawn(async move {
            let mut retrieval = Retrieval::new(&client, versions, Priority::Throughput);
            while let Some(reply) = receiver.recv().await
                && let Some((_, Ok(file))) = retrieval.open_next().await
                && let Ok(bytes) = file.into_original().bytes().await
            {
                drop(reply.send(bytes));
            }
        });
        Self { records, requests }
    }

    /// The result is an error unless `version` is the next instance, and all reads have succeeded.
    fn request(&mut self, version: &Version) -> oneshot::Receiver<Bytes> {
        let (reply, receiver) = oneshot::channel();
        let is_next = |next: &mut _| {
            version
                .record
                .as_ref()
                .is_some_and(|own| Arc::ptr_eq(own, next))
        };
        if self.records.pop_front_if(is_next).is_some() {
            drop(self.requests.send(reply));
        }
        receiver
    }
}

/// A file that occupies room in the queue until the archiver drops it.
struct QueuedFile {
    content: Content,
    _permit: OwnedSemaphorePermit,
}

impl Read for QueuedFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.content.read(buffer)
    }
}

/// Returns the result of a task that has sent requests to the cluster.
pub fn task_result<T>(
    joined: Result<Result<T, RequestError>, JoinError>,
) -> Result<T, RequestError> {
    joined.map_err(|error| RequestError::new(Class::Bug, ErrorCode::Internal, error.to_string()))?
}

fn version_node(path: &str, version: &Version) -> Node {
    // The archiver detects changes by size and modification time. Adding the version number as
    // nanoseconds distinguishes versions that were stored in the same millisecond.
    let offset = SignedDuration::from_nanos((version.version % 1_000_000).into());
    let time = version.time.checked_add(offset).ok();
    new_node(path, NodeType::File, version.size_bytes, time)
}

fn new_node(path: &str, kind: NodeType, size: u64, time: Option<Timestamp>) -> Node {
    let mode = Some(if kind == NodeType::Dir {
        MODE_DIR | 0o700
    } else {
        0o600
    });
    let file_metadata = Metadata {
        mode,
        size,
        mtime: time,
        atime: time,
        ctime: time,
        ..Metadata::default()
    };
    Node::new_node(
        OsStr::new(path.rsplit('/').next().unwrap_or(path)),
        kind,
        file_metadata,
    )
}

/// Presents the receiving end of a `Feed` as a `rustic_core` source.
struct ChannelSource(Mutex<Option<Receiver<Item>>>);

impl ReadSource for ChannelSource {
    type Open = Content;
    type Iter = Map<IntoIter<Item>, fn(Item) -> RusticResult<Item>>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let receiver = self.0.lock().take();
        receiver
            .expect("the archiver requests the entries only once")
            .into_iter()
            .map(Ok)
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "a backup contains the stored bytes"
)]
async fn open_version(
    cluster: Arc<ClusterSource>,
    version: Version,
) -> Result<ContentStream, RequestError> {
    let query = GetQuery {
        version: Some(VersionNumber(version.version)),
        freshness: Freshness::Linearizable,
        ..GetQuery::whole(version.key.clone())
    };
    match cluster.client.get(query.clone()).await {
        // Listing a bucket is slow, and clients may delete objects in the meantime. A version that
        // was deleted since the listing can still be read from the trash.
        Err(not_found)
            if not_found.class == Class::NotFound && version.key.object_name().is_some() =>
        {
            let freshness = Freshness::AsOf(to_wall_millis(version.time));
            cluster
                .client
                .get(GetQuery { freshness, ..query })
                .await
                .map_err(|_| not_found)
        }
        content => content,
    }
}

/// Streams the content of one version from the cluster, and verifies its size and digest.
struct VersionReader {
    cluster: Arc<ClusterSource>,
    version: Version,
    content: BoxStream<'static, Result<Bytes, RequestError>>,
    is_verified: bool,
    hasher: blake3::Hasher,
    chunk: Bytes,
}

impl VersionReader {
    /// Reads the next chunk, or verifies the content at the end of the stream.
    async fn advance(&mut self) -> Result<(), RequestError> {
        let Version {
            size_bytes, blake3, ..
        } = &self.version;
        if let Some(chunk) = self.content.next().await {
            self.chunk = chunk?;
            self.hasher.update(&self.chunk);
            return Ok(());
        }
        if self.hasher.count() != *size_bytes || self.hasher.finalize() != blake3.0 {
            return Err(RequestError::new(
                Class::Bug,
                ErrorCode::ReadDigestMismatch,
                "the size or digest of the data does not match the catalog",
            ));
        }
        self.cluster.progress.record_version(*size_bytes);
        self.cluster.outage_errors.store(0, Relaxed);
        self.is_verified = true;
        Ok(())
    }

    /// Counts this file as skipped, marks its study or bucket as incomplete, and returns the error
    /// that makes the archiver skip the file.
    fn record_skipped(&self) -> io::Error {
        self.cluster.skipped_files.fetch_add(1, Relaxed);
        self.cluster.mark_omitted(&self.version);
        io::ErrorKind::Other.into()
    }
}

impl Read for VersionReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() && !self.is_verified {
            if self.cluster.is_stopped() {
                return Err(self.record_skipped());
            }
            if let Err(error) = self.cluster.runtime.clone().block_on(self.advance()) {
                self.cluster.record_version_failure(&self.version, &error);
                return Err(self.record_skipped());
            }
        }
        let count = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}
