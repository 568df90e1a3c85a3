//! What the archiver is fed with: files that stream from the vault, files in memory, and folders that the repository has already.
//!
//! **Invariants.**
//! - Content of the vault ends with an error unless it has the size and the digest of its facts.
//! - The archiver goes on after an error, without the file. So all are counted, and a pass fails if one is missing that nobody told of.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    io::{self, Cursor, Read},
    iter::Map,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
        mpsc::{self, IntoIter, Receiver, SyncSender},
    },
    thread,
};

use bytes::{Buf, Bytes};
use futures::StreamExt;
use jiff::{SignedDuration, Timestamp};
use pacsvault_client::{Client, read::ContentStream};
use pacsvault_coordinator::GetQuery;
use pacsvault_model::ids::{Extent, VersionNumber};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};
use rustic_core::{
    BackupOptions, ReadSource, ReadSourceEntry, RusticResult,
    repofile::{Metadata, Node, NodeType, SnapshotFile},
};
use tokio::runtime::Handle;

use crate::{
    Error, Watch,
    backend::Backend,
    facts::{Version, millis},
    snapshot::Indexed,
};

/// Files that wait for the archiver. Those of the catalog have some megabytes each.
const WAITING_MAX: usize = 32;
/// What is said when the vault as a whole does not answer, or not to us.
const AWAY: [ErrorCode; 6] = [
    ErrorCode::NoKnownNodes,
    ErrorCode::NodeUnreachable,
    ErrorCode::NoLeader,
    ErrorCode::PolicyStale,
    ErrorCode::AuditUnavailable,
    ErrorCode::PermissionDenied,
];
/// After so many of these in a row, a backup saves what it has.
const AWAY_MAX: u64 = 10;
/// Go's `fs.ModeDir`, which restic keeps in `mode`.
const FOLDER: u32 = 1 << 31;

type Content = Box<dyn Read + Send>;
type Item = ReadSourceEntry<Content>;

/// The vault, as the threads of one backup share it.
pub struct Vault {
    pub client: Client,
    pub runtime: Handle,
    pub watch: Arc<Watch>,
    /// Studies and buckets of which a file was left out.
    lacking: Mutex<BTreeSet<Extent>>,
    left_out: AtomicU64,
    away: AtomicU64,
}

impl Vault {
    pub fn new(client: Client, runtime: Handle, watch: Arc<Watch>) -> Arc<Self> {
        Arc::new(Self { client, runtime, watch, lacking: Mutex::default(), left_out: 0.into(), away: 0.into() })
    }

    pub fn is_stopped(&self) -> bool {
        self.watch.stop.load(Relaxed)
    }

    /// Records that `what` cannot be read. `what` is logged, so it must not name a document, bucket or object.
    pub fn failed(&self, what: impl std::fmt::Display, fault: &RequestError) {
        let redacted = format!("{}: cannot back up {what}", fault.code);
        self.watch.sensitive_problem(format!("{redacted}: {fault}"), redacted);
        self.count_outage(fault);
    }

    /// Records that the metadata of a study or bucket cannot be read.
    pub fn collection_failed(&self, scope: &Extent, fault: &RequestError) {
        let summary = format!("{}: cannot back up", fault.code);
        let redacted = format!("{summary} {}", crate::redacted_name(scope));
        self.watch.sensitive_problem(format!("{summary} {scope}: {fault}"), redacted);
        self.count_outage(fault);
    }

    /// Records that the content of an object version cannot be read.
    fn version_failed(&self, version: &Version, fault: &RequestError) {
        let summary = format!("{}: cannot back up", fault.code);
        let message = format!("{summary} {} version {}: {fault}", version.key, version.version);
        self.watch.object_problem(&version.key, message, &summary);
        self.count_outage(fault);
    }

    /// Stops the backup when too many errors indicate that the cluster is unavailable.
    fn count_outage(&self, fault: &RequestError) {
        if AWAY.contains(&fault.code) && self.away.fetch_add(1, Relaxed) + 1 >= AWAY_MAX {
            self.watch.stop.store(true, Relaxed);
        }
    }

    /// Those of which a file was left out since this was asked last.
    pub fn take_lacking(&self) -> BTreeSet<Extent> {
        std::mem::take(&mut self.lacking.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Takes the files of one pass, in the order of a walk with names sorted by their bytes.
pub struct Feed {
    sender: SyncSender<Item>,
    backend: Arc<Backend>,
    /// The folder that the archiver is in.
    within: Vec<String>,
    sent: u64,
}

/// Has `walk` feed the archiver. Answers what it answers, and the snapshot, which is not written. A file is not read if `parent` has it
/// under the same path, with the same size and time.
pub fn archive<T: Send>(
    (indexed, backend): &(Arc<Indexed>, Arc<Backend>),
    vault: &Vault,
    parent: Option<&str>,
    walk: impl FnOnce(&mut Feed) -> Result<T, Error> + Send,
) -> Result<(T, SnapshotFile), Error> {
    let mut options = BackupOptions::default().no_scan(true);
    options.parent_opts.force = parent.is_none();
    options.parent_opts.parents = Vec::from_iter(parent.map(str::to_owned));
    let (sender, receiver) = mpsc::sync_channel(WAITING_MAX);
    let mut feed = Feed { sender, backend: backend.clone(), within: Vec::new(), sent: 0 };
    let (archived, walked) = thread::scope(|scope| {
        let walking = scope.spawn(move || walk(&mut feed).map(|answer| (answer, feed.sent)));
        let source = Source(Mutex::new(Some(receiver)));
        let archived = indexed.archive(&options, &source, SnapshotFile::default(), &["/".into()]);
        drop(source);
        (archived, walking.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    });
    if let Some(why) = backend.refused.get() {
        return Err(Error::Repository(format!("cannot write to the repository: {why}")));
    }
    let (file, (answer, sent)) = (archived.map_err(Error::of("write to the repository"))?, walked?);
    let taken = file.summary.as_ref().map_or(0, |summary| summary.total_files_processed);
    if taken + vault.left_out.swap(0, Relaxed) != sent {
        let text = "the previous snapshot refers to data that is missing from the repository; run `pacsvault backup \
                    run --force`";
        return Err(Error::Damaged(text.to_owned()));
    }
    Ok((answer, file))
}

impl Feed {
    /// A version of the vault. It is read when its turn comes, if at all.
    pub fn version(&mut self, path: &str, version: Version, vault: &Arc<Vault>) -> Result<(), Error> {
        // The archiver tells files by size and time. Versions of one millisecond differ in the nanoseconds.
        let mark = SignedDuration::from_nanos((version.version % 1_000_000).into());
        let node = node(path, NodeType::File, version.size_bytes, version.time.checked_add(mark).ok());
        let (hasher, piece) = (blake3::Hasher::new(), Bytes::new());
        self.send(
            path,
            node,
            Some(Box::new(Fetch { vault: vault.clone(), version, state: State::Waiting, hasher, piece })),
        )
    }

    /// A file that this backup has made.
    pub fn bytes(&mut self, path: &str, bytes: Vec<u8>) -> Result<(), Error> {
        let node = node(path, NodeType::File, bytes.len() as u64, Some(Timestamp::now()));
        self.send(path, node, Some(Box::new(Cursor::new(bytes))))
    }

    /// A folder of any earlier pass with all that is in it, or a file of the parent. Nothing of it is read.
    pub fn again(&mut self, path: &str, node: Node) -> Result<(), Error> {
        self.send(path, node, None)
    }

    fn send(&mut self, path: &str, entry: Node, open: Option<Content>) -> Result<(), Error> {
        let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
        let names: Vec<&str> = folder.split_terminator('/').collect();
        let common = self.within.iter().zip(&names).take_while(|(one, other)| one == *other).count();
        self.within.truncate(common);
        for name in &names[common..] {
            self.within.push((*name).to_owned());
            let path = self.within.join("/");
            self.pass(Item { node: node(&path, NodeType::Dir, 0, entry.meta.mtime), path: path.into(), open: None })?;
        }
        self.sent += 1;
        // Given the path of the folder that it is in, the archiver does not enter a folder. It lists it as it is, subtree and all.
        self.pass(Item { path: if entry.is_dir() { folder } else { path }.into(), node: entry, open })
    }

    fn pass(&self, item: Item) -> Result<(), Error> {
        let goes_on = self.backend.refused.get().is_none() && self.sender.send(item).is_ok();
        if goes_on {
            Ok(())
        } else {
            Err(Error::Repository(
                "cannot write to the repository: the writer stopped after an earlier error".to_owned(),
            ))
        }
    }
}

fn node(path: &str, kind: NodeType, size: u64, time: Option<Timestamp>) -> Node {
    let mode = Some(if kind == NodeType::Dir { FOLDER | 0o700 } else { 0o600 });
    let about = Metadata { mode, size, mtime: time, atime: time, ctime: time, ..Metadata::default() };
    Node::new_node(OsStr::new(path.rsplit('/').next().unwrap_or(path)), kind, about)
}

struct Source(Mutex<Option<Receiver<Item>>>);

impl ReadSource for Source {
    type Open = Content;
    type Iter = Map<IntoIter<Item>, fn(Item) -> RusticResult<Item>>;

    fn size(&self) -> RusticResult<Option<u64>> {
        Ok(None)
    }

    fn entries(&self) -> Self::Iter {
        let receiver = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        receiver.expect("the archiver asks once").into_iter().map(Ok)
    }
}

/// The content of one version.
struct Fetch {
    vault: Arc<Vault>,
    version: Version,
    state: State,
    hasher: blake3::Hasher,
    piece: Bytes,
}

enum State {
    Waiting,
    ContentStream(Box<ContentStream>),
    Proven,
}

impl Fetch {
    /// Takes one step.
    async fn advance(&mut self) -> Result<(), RequestError> {
        let Version { key, version, size_bytes, blake3, time, .. } = &self.version;
        let State::ContentStream(reading) = &mut self.state else {
            let (version, freshness) = (Some(VersionNumber(*version)), Freshness::Linearizable);
            let query = GetQuery { version, freshness, ..GetQuery::whole(key.clone()) };
            let reading = match self.vault.client.get(query.clone()).await {
                // Listing a bucket takes long, and its writers delete all the time. The trash has what they have deleted since.
                Err(gone) if gone.class == Class::NotFound && key.object().is_some() => {
                    let freshness = Freshness::AsOf(millis(*time));
                    self.vault.client.get(GetQuery { freshness, ..query }).await.map_err(|_| gone)?
                }
                reading => reading?,
            };
            self.state = State::ContentStream(Box::new(reading));
            return Ok(());
        };
        if let Some(piece) = reading.next().await {
            self.piece = piece?;
            self.hasher.update(&self.piece);
            return Ok(());
        }
        if self.hasher.count() != *size_bytes || self.hasher.finalize() != blake3.0 {
            return Err(RequestError::new(
                Class::Bug,
                ErrorCode::ReadDigestMismatch,
                "the size or digest of the data does not match the catalog",
            ));
        }
        self.vault.watch.count(*size_bytes);
        self.vault.away.store(0, Relaxed);
        self.state = State::Proven;
        Ok(())
    }

    fn leave_out(&self) -> io::Error {
        self.vault.left_out.fetch_add(1, Relaxed);
        self.vault.lacking.lock().unwrap_or_else(PoisonError::into_inner).insert(Extent::of(&self.version.key));
        io::ErrorKind::Other.into()
    }
}

impl Read for Fetch {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() && !matches!(self.state, State::Proven) {
            if self.vault.is_stopped() {
                return Err(self.leave_out());
            }
            if let Err(fault) = self.vault.runtime.clone().block_on(self.advance()) {
                self.vault.version_failed(&self.version, &fault);
                return Err(self.leave_out());
            }
        }
        let count = into.len().min(self.piece.len());
        self.piece.copy_to_slice(&mut into[..count]);
        Ok(count)
    }
}
