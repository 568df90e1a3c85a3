//! The Raft log: the vote, the committed position, the purge position and the entries, in one
//! ordered store.
//!
//! # Invariants
//!
//! - All writes pass through one queue, in the order in which openraft issued them. A blocking job
//!   merges adjacent writes up to [`MERGE_BYTES_MAX`], writes them as one batch, and only then
//!   reports completion. The completion of a write therefore implies that every earlier vote and
//!   entry is durable.
//! - Entries are readable as soon as `append` returns. They are pinned in the cache until they are
//!   in the store.
//! - `committed <= last` after loading, so openraft never requests entries that were lost in a
//!   crash.
//! - The log never has gaps. If it contains any entries, `purged < first <= last`.
//! - Entries are purged only after the state that covers them is durable.
//! - After one write fails, all later writes fail. The process stops and recovers by reopening the
//!   store.
//! - All writes also fail once the log is closed after a rollback. Without durable writes, the
//!   replica cannot vote, acknowledge or commit.
//!
//! # Keys
//!
//! | Key | Value |
//! |---|---|
//! | `v` | The vote |
//! | `c` | The committed position |
//! | `p` | The purge position |
//! | `t` | The first entry of each term |
//! | `s` | The positions from which the size of the log is estimated |
//! | `h` | The match indexes of other replicas |
//! | `e` + big-endian index | A log entry |
//! | `i` | The replica's identity, owned by the `identity` module |
//! | `~raft/swept` | The latest erasure that has been swept from this store (see the `sweep` module) |

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, channel::oneshot, stream};
use metrics::histogram;
use openraft::{
    AsyncRuntime, EntryPayload, LogState, OptionalSend, RaftLogReader,
    base::BoxStream,
    storage::{IOFlushed, RaftLogStorage},
};
use pacsvault_model::{
    catalog::erasure::ErasurePoint,
    ids::{LogIndex, Term},
};
use pacsvault_ports::{
    crash,
    env::{MonoTime, SharedEnv, blocking},
    kv::{Batch, Change, Durability, Kv, KvError, RemovalCheck, RewriteError},
    task,
};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    error::Error,
    log_retention::LogSpans,
    messages::{MatchIndexRow, MatchIndexesRow, TermsRow},
    rows::{
        EntryRow, LogIdRow, PayloadRow, RowError, VoteRow, decode_row, encode_row, entry_from_row,
        entry_row,
    },
    terms::TermIndex,
    types::{Entry, LogId, Member, Membership, Types, Vote, log_id},
};

const VOTE: &[u8] = b"v";
const COMMITTED: &[u8] = b"c";
pub(crate) const PURGED: &[u8] = b"p";
const TERMS: &[u8] = b"t";
const SPANS: &[u8] = b"s";
const MATCH_INDEXES: &[u8] = b"h";
const ENTRY: u8 = b'e';
const ENTRY_END: &[u8] = b"f";

/// The amount by which a rescue (see the `rescue` module) raises the term.
const RESCUE_TERM_INCREMENT: u64 = 1 << 40;
/// The maximum size of one merged batch. Writing 4 MiB takes 2–4 ms, which is about as long as one
/// sync.
pub const MERGE_BYTES_MAX: usize = 4 << 20;
/// How long a write of the committed position waits to share a batch with entries.
const COMMITTED_LINGER: Duration = Duration::from_millis(25);
/// The maximum number of entries that one scan reads from the store.
const SCAN_ROWS_MAX: usize = 256;
/// The maximum size of one chunk of the entry stream to the state machine.
const STREAM_BYTES_MAX: usize = 4 << 20;

/// The key of the marker of the latest sweep, in both stores.
pub(crate) const SWEPT: &[u8] = b"~raft/swept";

/// The state store, which must be durable before log entries can be purged.
pub trait DurableState: Send + Sync + 'static {
    /// Makes the state durable at least up to `index`. Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the state store cannot be flushed.
    fn ensure_durable(&self, index: LogIndex) -> Result<(), KvError>;
}

/// Lets tests use a log without a state store.
impl DurableState for () {
    fn ensure_durable(&self, _: LogIndex) -> Result<(), KvError> {
        Ok(())
    }
}

type Completion = Box<dyn FnOnce(Result<(), io::Error>) + Send>;

/// A queued write.
struct QueuedWrite {
    changes: Vec<Change>,
    size_bytes: usize,
    durability: Durability,
    /// The index up to which the state must be durable before this write is issued.
    required_state_index: Option<LogIndex>,
    /// The sequence number of this write, in queue order. Cached entries with this sequence number
    /// can be evicted once the write completes.
    seq: u64,
    /// The effect of this write on the end of the durable log.
    durable_end: Option<DurableEnd>,
    on_complete: Option<Completion>,
}

/// A change to the index of the last durable entry.
#[derive(Clone, Copy)]
enum DurableEnd {
    /// Entries up to this index were appended.
    AppendedTo(u64),
    /// Entries after this index were truncated.
    TruncatedTo(u64),
}

struct CachedEntry {
    entry: Entry,
    size_bytes: usize,
    seq: u64,
}

/// The in-memory view of the log, which includes the writes that are still queued.
#[derive(Default)]
struct Inner {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    terms: TermIndex,
    spans: LogSpans,
    /// The index of the first entry, if there is one. It is 0 until the first purge, except in
    /// openraft's storage suite.
    oldest_index: u64,
    cache: BTreeMap<u64, CachedEntry>,
    cache_bytes: usize,
    queue: VecDeque<QueuedWrite>,
    /// Whether a job is writing the queue.
    draining: bool,
    /// Whether a timer is pending that will drain the queue.
    lingering: bool,
    /// When the newest membership entry was appended.
    membership_changed_at: Option<MonoTime>,
    next_seq: u64,
    /// The sequence number of the last write that has completed.
    written_seq: u64,
    /// The sequence number of the last purge.
    purge_seq: u64,
    /// The log is durable up to this index.
    durable_index: u64,
    /// The number of truncations and purges so far.
    removal_count: u64,
    /// The error that all further writes return, after a failed write or [`LogStore::close`].
    failure: Option<KvError>,
}

struct Shared {
    inner: Mutex<Inner>,
    kv: Arc<dyn Kv>,
    env: SharedEnv,
    state: Arc<dyn DurableState>,
    cache_bytes_max: usize,
    payload_bytes_max: usize,
}

/// Decodes a row of the log store for external inspection.
///
/// Returns the entry's term and index, and its encoded commands unless it is a blank or membership
/// entry. Returns `None` if the row is not a valid entry.
pub fn decode_log_row(key: &[u8], value: &[u8]) -> Option<(Term, LogIndex, Option<Bytes>)> {
    if key.first() != Some(&ENTRY) {
        return None;
    }
    let row: EntryRow = decode_row(Bytes::copy_from_slice(value)).ok()?;
    let commands = match row.payload? {
        PayloadRow::Normal(commands) => Some(commands),
        PayloadRow::Blank(_) | PayloadRow::Membership(_) => None,
    };
    Some((Term(row.term), LogIndex(row.index), commands))
}

/// The log of one replica. Clones share it.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<Shared>,
}

/// Size limits for a [`LogStore`].
#[derive(Debug, Clone, Copy)]
pub struct LogLimits {
    /// The maximum size of the entries that are cached in memory. Entries that are not yet written
    /// are never evicted, so the cache can temporarily be larger.
    pub cache_bytes_max: usize,
    /// The maximum size of the entries in one replication read. At least one entry is always
    /// returned.
    pub payload_bytes_max: usize,
}

impl LogStore {
    /// Opens the log in `kv`. Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if `kv` fails, and [`Error::Corrupt`] if a record is invalid.
    pub fn open(
        kv: Arc<dyn Kv>,
        env: SharedEnv,
        state: Arc<dyn DurableState>,
        limits: LogLimits,
    ) -> Result<Self, Error> {
        let inner = load(kv.as_ref())?;
        let LogLimits {
            cache_bytes_max,
            payload_bytes_max,
        } = limits;
        let shared = Shared {
            inner: Mutex::new(inner),
            kv,
            env,
            state,
            cache_bytes_max,
            payload_bytes_max,
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Returns the index of the last entry, whether or not it is durable, or 0 if the log is empty.
    pub(crate) fn last_index(&self) -> u64 {
        self.last().map_or(0, |id| id.index)
    }

    /// Returns the index up to which entries are durable on this replica.
    pub(crate) fn durable_index(&self) -> u64 {
        self.shared.lock().durable_index
    }

    /// Returns the ID of the last entry, whether or not it is durable.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.shared.lock().last
    }

    /// Returns whether the log contains `id`, or contained it before a purge.
    pub(crate) fn contains(&self, id: LogId) -> bool {
        self.shared.lock().contains(id)
    }

    /// Removes a tail that conflicts with `applied`, which is the last entry in the state. Call this
    /// before openraft starts.
    ///
    /// A follower can apply a committed entry before that entry, and the truncation that preceded
    /// it, are durable in its own log. A crash then restores the old tail, whose term can be earlier
    /// or later than that of `applied` (see Figure 8 of the Raft paper). An entry conflicts with the
    /// committed log if it is at `applied.index` with another term, or before it with a later term.
    /// Neither such an entry nor any later one was committed. Afterward, the state is simply ahead
    /// of the log, and openraft purges the remaining entries.
    pub fn truncate_superseded_tail(&self, applied: LogId) {
        if self.last() >= Some(applied) && self.contains(applied) {
            return;
        }
        let later_term_start = self.shared.lock().terms.first_index_after_term_of(applied);
        let conflict_index = applied.index.min(later_term_start.unwrap_or(u64::MAX));
        if let Some(last) = self.last()
            && last.index >= conflict_index
        {
            let mut new_last = last.min(applied);
            new_last.index = conflict_index.saturating_sub(1);
            self.enqueue_truncation(Some(new_last));
        }
    }

    fn enqueue_truncation(&self, last_log_id: Option<LogId>) {
        let from = last_log_id.map_or(0, |id| id.index + 1);
        self.enqueue(|inner, seq| {
            inner.removal_count += 1;
            inner.remove_cached(from..);
            if inner.last.is_some_and(|last| last.index >= from) {
                pacsvault_model::sometimes!("recovery: log tail truncated");
                inner.last = last_log_id.max(inner.purged);
            }
            // CRASH(consensus.2): if this write is lost, the conflicting tail remains. It was never
            // committed, and the leader of a later term truncates it again. The truncation is
            // ordered before the entries that replace the tail. If the state has already applied
            // those entries, see `truncate_superseded_tail`.
            crash::point("consensus.2");
            let mut changes = vec![Change::DeleteRange(entry_key(from), ENTRY_END.to_vec())];
            if inner.terms.truncate(from) {
                changes.push(inner.put_terms());
            }
            let end = Some(DurableEnd::TruncatedTo(from.saturating_sub(1)));
            QueuedWrite {
                changes,
                size_bytes: 32,
                durability: Durability::Buffered,
                required_state_index: None,
                seq,
                durable_end: end,
                on_complete: None,
            }
        });
    }

    /// Reads the persisted match indexes.
    pub(crate) fn load_match_indexes(&self) -> Result<MatchIndexesRow, Error> {
        read_match_indexes(self.shared.kv.as_ref())
    }

    /// Queues a write of the match indexes, without waiting for it to complete.
    pub(crate) fn save_match_indexes(&self, match_indexes: &MatchIndexesRow) {
        let value = encode_row(match_indexes);
        self.enqueue(|_, seq| QueuedWrite {
            size_bytes: value.len(),
            changes: vec![Change::Put(MATCH_INDEXES.to_vec(), value)],
            durability: Durability::Synced,
            required_state_index: None,
            seq,
            durable_end: None,
            on_complete: None,
        });
    }

    /// Returns whether the store, and not only the queue, has dropped all entries up to `index`.
    pub(crate) fn is_purged_through(&self, index: LogIndex) -> bool {
        let inner = self.shared.lock();
        inner.purged.is_some_and(|id| id.index >= index.0) && inner.written_seq >= inner.purge_seq
    }

    /// Returns the last entry that must be purged to keep the log within its size limit.
    pub(crate) fn last_excess_index(&self) -> Option<u64> {
        self.shared.lock().spans.last_excess_index()
    }

    /// Fails if a write has failed or the log is closed.
    pub(crate) fn ensure_writable(&self) -> Result<(), KvError> {
        self.shared.lock().failure.clone().map_or(Ok(()), Err)
    }

    /// Rewrites the store without the purged and truncated entries. Performs blocking I/O.
    pub(crate) fn rewrite(&self) -> Result<RemovalCheck, RewriteError> {
        self.ensure_writable()?;
        self.shared.kv.rewrite().inspect_err(|error| {
            if let RewriteError::Store(error) = error {
                self.shared.lock().failure.get_or_insert(error.clone());
            }
        })
    }

    /// Reads the marker of the latest sweep. Performs blocking I/O.
    pub(crate) fn load_sweep_marker(&self) -> Result<Option<Vec<u8>>, KvError> {
        self.shared.kv.get(SWEPT)
    }

    /// Durably records that the store has been swept up to `erasure`.
    pub(crate) async fn save_sweep_marker(&self, erasure: ErasurePoint) -> io::Result<()> {
        let (done, saved) = oneshot::channel();
        let value = erasure.to_bytes();
        self.enqueue(|_, seq| QueuedWrite {
            size_bytes: value.len(),
            changes: vec![Change::Put(SWEPT.to_vec(), value)],
            durability: Durability::Synced,
            required_state_index: None,
            seq,
            durable_end: None,
            on_complete: Some(Box::new(move |result| {
                // The receiver is dropped only when the node stops.
                let _ = done.send(result);
            })),
        });
        saved
            .await
            .map_err(|_| io::Error::other("the node is shutting down"))?
    }

    /// Makes all further writes fail.
    pub(crate) fn close(&self, reason: &str) {
        let mut inner = self.shared.lock();
        if inner.failure.is_none() {
            inner.failure = Some(KvError {
                step: "writing the Raft log",
                message: reason.to_owned(),
                is_corruption: false,
            });
        }
    }

    /// Returns the most recently saved vote.
    pub fn vote(&self) -> Option<Vote> {
        self.shared.lock().vote
    }

    /// Returns when this process last appended a membership entry.
    pub(crate) fn membership_changed_at(&self) -> Option<MonoTime> {
        self.shared.lock().membership_changed_at
    }

    fn enqueue(&self, build_write: impl FnOnce(&mut Inner, u64) -> QueuedWrite) {
        self.shared.lock().push(build_write);
        self.start_drain();
    }

    /// Like [`LogStore::enqueue`], but delays the write so that it can share a batch with the
    /// entries that follow.
    fn enqueue_lingering(&self, build_write: impl FnOnce(&mut Inner, u64) -> QueuedWrite) {
        let mut inner = self.shared.lock();
        inner.push(build_write);
        if std::mem::replace(&mut inner.lingering, true) {
            return;
        }
        drop(inner);
        let log = Arc::downgrade(&self.shared);
        let timer = self.shared.env.sleep(COMMITTED_LINGER);
        self.shared
            .env
            .spawn(task::background("Raft log", async move {
                timer.await;
                let Some(shared) = log.upgrade() else { return };
                shared.lock().lingering = false;
                Self { shared }.start_drain();
            }));
    }

    /// Starts a job that writes the queue, unless one is already running.
    pub(crate) fn start_drain(&self) {
        let should_start = {
            let mut inner = self.shared.lock();
            !inner.queue.is_empty() && !std::mem::replace(&mut inner.draining, true)
        };
        if should_start {
            let shared = self.shared.clone();
            self.shared
                .env
                .run_blocking(Box::new(move || task::enter("Raft log", || shared.drain())));
        }
    }

    /// Reads the entries in `start..end` that the log contains, up to `bytes_max` bytes but at
    /// least one entry.
    ///
    /// The read is atomic: it restarts if the log is truncated or purged while the store is being
    /// scanned. The number of restarts is bounded by how often openraft truncates and purges.
    async fn read(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        loop {
            let (removal_count, (start, stored_end, mut tail)) = {
                let inner = self.shared.lock();
                (inner.removal_count, inner.split(start, end, bytes_max))
            };
            if start >= stored_end {
                return Ok(tail);
            }
            let shared = self.shared.clone();
            let scanned = blocking(self.shared.env.as_ref(), move || {
                shared.scan(start, stored_end, bytes_max)
            })
            .await;
            let scanned = scanned.ok_or_else(|| io::Error::other("the node is shutting down"))?;
            if self.shared.lock().removal_count != removal_count {
                continue;
            }
            let (mut entries, complete) = scanned?;
            if complete {
                entries.append(&mut tail);
            }
            return Ok(entries);
        }
    }
}

impl Inner {
    fn push(&mut self, build_write: impl FnOnce(&mut Self, u64) -> QueuedWrite) {
        self.next_seq += 1;
        let write = build_write(self, self.next_seq);
        self.queue.push_back(write);
    }

    fn contains(&self, id: LogId) -> bool {
        self.last.is_some_and(|last| id.index <= last.index) && self.terms.matches(id)
    }

    fn first_index(&self) -> u64 {
        self.purged.map_or(self.oldest_index, |id| id.index + 1)
    }

    fn end_index(&self) -> u64 {
        self.last.map_or(0, |id| id.index + 1)
    }

    /// Clamps `start..end` to the log. Returns the bounds of the part that is only in the store,
    /// and the cached entries that follow it.
    fn split(&self, start: u64, end: u64, bytes_max: usize) -> (u64, u64, Vec<Entry>) {
        let start = start.max(self.first_index());
        let end = end.min(self.end_index());
        if start >= end {
            return (start, start, Vec::new());
        }
        // The cache is contiguous up to `last`.
        let cached_from = self
            .cache
            .keys()
            .next()
            .copied()
            .unwrap_or(u64::MAX)
            .clamp(start, end);
        let mut bytes = 0_usize;
        let mut tail = Vec::new();
        for cached in self.cache.range(cached_from..end).map(|(_, cached)| cached) {
            bytes += cached.size_bytes;
            if bytes > bytes_max && !(tail.is_empty() && cached_from == start) {
                break;
            }
            tail.push(cached.entry.clone());
        }
        (start, cached_from, tail)
    }

    /// Fails unless `ids` continue the log without a gap and without a decrease in term.
    fn check_contiguous(&self, ids: impl Iterator<Item = LogId>) -> io::Result<()> {
        let mut last = self.last;
        for id in ids {
            if last.is_some_and(|last| id.index != last.index + 1 || id < last) {
                return Err(io::Error::other(format!(
                    "Raft log entry {id} does not follow the last entry {last:?}"
                )));
            }
            last = Some(id);
        }
        Ok(())
    }

    fn cache_entry(&mut self, entry: Entry, bytes: usize, seq: u64) {
        if self.last.is_none() {
            self.oldest_index = entry.log_id.index;
        }
        self.last = Some(entry.log_id);
        self.cache_bytes += bytes;
        if let Some(old) = self.cache.insert(
            entry.log_id.index,
            CachedEntry {
                entry,
                size_bytes: bytes,
                seq,
            },
        ) {
            self.cache_bytes -= old.size_bytes;
        }
    }

    fn evict(&mut self, bytes_max: usize) {
        while self.cache_bytes > bytes_max {
            let Some(first) = self.cache.first_entry() else {
                return;
            };
            if first.get().seq > self.written_seq {
                return;
            }
            self.cache_bytes -= first.remove().size_bytes;
        }
    }

    /// Returns the change that stores the first entry of each term.
    fn put_terms(&self) -> Change {
        Change::Put(TERMS.to_vec(), encode_row(&self.terms.to_row()))
    }

    fn remove_cached(&mut self, range: impl RangeBounds<u64>) {
        let indexes: Vec<u64> = self.cache.range(range).map(|(index, _)| *index).collect();
        for index in indexes {
            if let Some(cached) = self.cache.remove(&index) {
                self.cache_bytes -= cached.size_bytes;
            }
        }
    }

    /// Takes writes from the front of the queue that may share one batch.
    fn take_batch(&mut self) -> Vec<QueuedWrite> {
        let mut writes = Vec::new();
        let mut bytes = 0_usize;
        while let Some(next) = self.queue.front() {
            bytes += next.size_bytes;
            if bytes > MERGE_BYTES_MAX && !writes.is_empty() {
                break;
            }
            writes.extend(self.queue.pop_front());
        }
        self.draining = !writes.is_empty();
        writes
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }

    fn drain(&self) {
        loop {
            let (mut writes, failure) = {
                let mut inner = self.lock();
                (inner.take_batch(), inner.failure.clone())
            };
            let Some(last) = writes.last() else { return };
            let last_seq = last.seq;
            let result = failure.map_or_else(|| self.write(&mut writes), Err);
            {
                let mut inner = self.lock();
                match &result {
                    Ok(()) => {
                        inner.written_seq = last_seq;
                        for end in writes.iter().filter_map(|write| write.durable_end) {
                            inner.durable_index = match end {
                                DurableEnd::AppendedTo(index) => index,
                                DurableEnd::TruncatedTo(index) => inner.durable_index.min(index),
                            };
                        }
                    }
                    Err(error) => inner.failure = Some(error.clone()),
                }
                inner.evict(self.cache_bytes_max);
            }
            for done in writes.into_iter().filter_map(|write| write.on_complete) {
                done(result.clone().map_err(io::Error::other));
            }
        }
    }

    fn write(&self, writes: &mut [QueuedWrite]) -> Result<(), KvError> {
        let mut batch = Batch::default();
        let mut durability = Durability::Buffered;
        for write in writes {
            if let Some(index) = write.required_state_index {
                self.state.ensure_durable(index)?;
            }
            batch.changes.append(&mut write.changes);
            if write.durability == Durability::Synced {
                durability = Durability::Synced;
            }
        }
        // CRASH(consensus.1): the batch is atomic and ordered after all earlier batches. If it is
        // lost, none of its entries was reported as flushed and none of its votes was granted, so
        // no commit or election depended on it. If it survives unreported, it contains only entries
        // that a leader may overwrite and a vote that no peer has seen.
        crash::point("consensus.1");
        let started_at = self.env.now().0;
        self.kv.write(batch, durability)?;
        if durability == Durability::Synced {
            histogram!("pacsvault_raft_log_sync_duration_seconds")
                .record(self.env.now().0.saturating_sub(started_at));
        }
        Ok(())
    }

    /// Reads entries from the store. Also returns whether all of `start..end` fit within
    /// `bytes_max`.
    fn scan(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<(Vec<Entry>, bool)> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0_usize;
        let mut next = start;
        while next < end {
            let rows = self
                .kv
                .scan(&entry_key(next), &entry_key(end), SCAN_ROWS_MAX)
                .map_err(io::Error::other)?;
            if rows.is_empty() {
                break;
            }
            for (_, value) in rows {
                bytes += value.len();
                if bytes > bytes_max && !entries.is_empty() {
                    return Ok((entries, false));
                }
                let entry = decode_row::<EntryRow>(value)
                    .and_then(entry_from_row)
                    .map_err(io::Error::other)?;
                if entry.log_id.index != next {
                    return Err(io::Error::other(format!(
                        "Raft log entry {next} is missing"
                    )));
                }
                next += 1;
                entries.push(entry);
            }
        }
        if next < end {
            return Err(io::Error::other(format!(
                "Raft log entry {next} is missing"
            )));
        }
        Ok((entries, true))
    }
}

pub(crate) fn entry_key(index: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(9);
    key.push(ENTRY);
    key.extend_from_slice(&index.to_be_bytes());
    key
}

fn corrupt_record(record: impl Into<String>) -> impl FnOnce(RowError) -> Error {
    let record = record.into();
    move |error| Error::Corrupt {
        record,
        reason: error.to_string(),
    }
}

fn load_log_id(kv: &dyn Kv, key: &[u8], record: &str) -> Result<Option<LogId>, Error> {
    let Some(value) = kv.get(key)? else {
        return Ok(None);
    };
    let row = decode_row::<LogIdRow>(value).map_err(corrupt_record(record))?;
    Ok(Some(row.into()))
}

fn load(kv: &dyn Kv) -> Result<Inner, Error> {
    let vote = match kv.get(VOTE)? {
        Some(value) => Some(Vote::from(
            decode_row::<VoteRow>(value).map_err(corrupt_record("vote"))?,
        )),
        None => None,
    };
    let committed = load_log_id(kv, COMMITTED, "committed position")?;
    let purged = load_log_id(kv, PURGED, "purge position")?;
    let last = match kv.last(&[ENTRY], ENTRY_END)? {
        Some((_, value)) => Some(decode_entry(value)?.log_id),
        None => None,
    };
    let mut first = 0;
    if let Some((_, value)) = kv.scan(&[ENTRY], ENTRY_END, 1)?.pop() {
        first = decode_entry(value)?.log_id.index;
        if let Some(expected) = purged
            .map(|id| id.index + 1)
            .filter(|expected| first != *expected)
        {
            let reason = format!("the log starts at index {first}, expected {expected}");
            return Err(Error::Corrupt {
                record: "log".into(),
                reason,
            });
        }
    }
    let last = last.max(purged);
    let terms = match kv.get(TERMS)? {
        Some(value) => TermIndex::from_row(
            decode_row::<TermsRow>(value).map_err(corrupt_record("term start positions"))?,
        ),
        None => TermIndex::default(),
    };
    // Entries that a crash removed from the tail were never durable here. The store is ordered, so
    // the remaining entries precede the recorded committed position and are committed too.
    let committed = committed.min(last);
    let durable_index = last.map_or(0, |id| id.index);
    let spans = kv.get(SPANS)?.map(decode_row).transpose();
    Ok(Inner {
        spans: spans
            .map_err(corrupt_record("log size"))?
            .unwrap_or_default(),
        vote,
        committed,
        purged,
        last,
        terms,
        oldest_index: first,
        durable_index,
        ..Inner::default()
    })
}

/// Reads the persisted match indexes from the log in `kv`.
pub(crate) fn read_match_indexes(kv: &dyn Kv) -> Result<MatchIndexesRow, Error> {
    kv.get(MATCH_INDEXES)?
        .map_or(Ok(MatchIndexesRow::default()), |value| {
            decode_row(value).map_err(corrupt_record("follower match indexes"))
        })
}

/// Reads the ID of the last entry of the log in `kv`.
pub(crate) fn read_last_log_id(kv: &dyn Kv) -> Result<LogId, Error> {
    load(kv)?.last.ok_or_else(|| Error::Corrupt {
        record: "log".into(),
        reason: "the log is empty".into(),
    })
}

/// Returns whether the log in `kv` contains all `ids`, as defined by [`LogStore::contains`].
pub(crate) fn read_contains(
    kv: &dyn Kv,
    mut ids: impl Iterator<Item = LogId>,
) -> Result<bool, Error> {
    let inner = load(kv)?;
    Ok(ids.all(|id| inner.contains(id)))
}

/// Reads the entries in `kv` that follow `previous` without a gap.
pub(crate) fn read_entries_after(
    kv: &dyn Kv,
    previous: Option<LogId>,
) -> impl Iterator<Item = Result<Entry, Error>> {
    let first = previous.map_or(0, |id| id.index.saturating_add(1));
    (first..u64::MAX)
        .map_while(|index| kv.get(&entry_key(index)).transpose())
        .map(|value| decode_entry(value?))
}

fn decode_entry(value: Vec<u8>) -> Result<Entry, Error> {
    decode_row(value)
        .and_then(entry_from_row)
        .map_err(corrupt_record("log entry"))
}

/// Returns the changes that make `replica_id` the sole member of the log in `kv`
/// ([`crate::rescue`]).
///
/// They append a membership entry in a new term and store a vote for this replica in that term. The
/// entry and all earlier ones are committed once the replica becomes the leader. `others` are the
/// new replica IDs of the other nodes.
///
/// The new term is far above the terms of the replicas that the rescue leaves behind, because each
/// of them may raise its term by up to 2^32 whenever it starts.
pub(crate) fn sole_member_changes(
    kv: &dyn Kv,
    replica_id: u64,
    member: &Member,
    others: Vec<u64>,
) -> Result<Vec<Change>, Error> {
    let last = read_last_log_id(kv)?;
    let Inner {
        vote, mut terms, ..
    } = load(kv)?;
    let term = vote
        .map_or(0, |vote| vote.leader_id.term)
        .max(last.leader_id.term)
        + RESCUE_TERM_INCREMENT;
    let log_id = log_id(term, last.index + 1);
    terms.append(log_id);
    let membership = Membership::new(
        vec![BTreeSet::from([replica_id])],
        BTreeMap::from([(replica_id, member.clone())]),
    );
    let membership = membership.map_err(|error| Error::Corrupt {
        record: "membership".into(),
        reason: error.to_string(),
    })?;
    let entry = Entry {
        log_id,
        payload: EntryPayload::Membership(membership),
    };
    let match_indexes = MatchIndexesRow {
        replicas: others
            .into_iter()
            .map(|id| MatchIndexRow::new(id, None))
            .collect(),
    };
    Ok(vec![
        Change::Put(entry_key(log_id.index), encode_row(&entry_row(&entry))),
        Change::Put(TERMS.to_vec(), encode_row(&terms.to_row())),
        Change::Put(
            VOTE.to_vec(),
            encode_row(&VoteRow {
                term,
                node: replica_id,
                committed: false,
            }),
        ),
        Change::Put(MATCH_INDEXES.to_vec(), encode_row(&match_indexes)),
    ])
}

fn bounds_of(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl<R: AsyncRuntime> RaftLogReader<Types<R>> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = bounds_of(&range);
        self.read(start, end, usize::MAX).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.vote())
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(start, end, self.shared.payload_bytes_max).await
    }

    /// Reads in chunks, because a replica that is catching up applies a range that may not fit in
    /// memory.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl stream::Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds_of(&range);
        let chunks = stream::unfold((self.clone(), start), move |(log, next)| async move {
            if next >= end {
                return None;
            }
            match log.read(next, end, STREAM_BYTES_MAX).await {
                Ok(entries) => {
                    let after = entries.last().map_or(end, |entry| entry.log_id.index + 1);
                    Some((
                        entries.into_iter().map(Ok).collect::<Vec<_>>(),
                        (log, after),
                    ))
                }
                Err(error) => Some((vec![Err(error)], (log, end))),
            }
        });
        let boxed: BoxStream<'static, Result<Entry, io::Error>> =
            Box::pin(chunks.flat_map(stream::iter));
        boxed
    }
}

impl<R: AsyncRuntime> RaftLogStorage<Types<R>> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types<R>>, io::Error> {
        let inner = self.shared.lock();
        Ok(LogState {
            last_purged_log_id: inner.purged,
            last_log_id: inner.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let (done, saved) = oneshot::channel();
        let value = encode_row(&VoteRow::from(vote));
        self.enqueue(|inner, seq| {
            inner.vote = Some(*vote);
            let done: Completion = Box::new(move |result| {
                // The receiver is dropped only when the node stops.
                let _ = done.send(result);
            });
            QueuedWrite {
                size_bytes: value.len(),
                changes: vec![Change::Put(VOTE.to_vec(), value)],
                durability: Durability::Synced,
                required_state_index: None,
                seq,
                durable_end: None,
                on_complete: Some(done),
            }
        });
        saved
            .await
            .map_err(|_| io::Error::other("the node is shutting down"))?
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let change = match &committed {
            Some(id) => Change::Put(COMMITTED.to_vec(), encode_row(&LogIdRow::from(id))),
            None => Change::Delete(COMMITTED.to_vec()),
        };
        self.enqueue_lingering(|inner, seq| {
            inner.committed = committed;
            let durability = Durability::Buffered;
            QueuedWrite {
                changes: vec![change],
                size_bytes: 32,
                durability,
                required_state_index: None,
                seq,
                durable_end: None,
                on_complete: None,
            }
        });
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.shared.lock().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<Types<R>>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let rows: Vec<(Entry, Vec<u8>)> = entries
            .into_iter()
            .map(|entry| {
                let value = encode_row(&entry_row(&entry));
                (entry, value)
            })
            .collect();
        self.shared
            .lock()
            .check_contiguous(rows.iter().map(|(entry, _)| entry.log_id))?;
        self.enqueue(|inner, seq| {
            let mut changes = Vec::with_capacity(rows.len());
            let mut bytes = 0_usize;
            let mut end = None;
            let mut starts_term = false;
            for (entry, value) in rows {
                bytes += value.len();
                let index = entry.log_id.index;
                end = Some(DurableEnd::AppendedTo(index));
                starts_term |= inner.terms.append(entry.log_id);
                if matches!(entry.payload, EntryPayload::Membership(_)) {
                    inner.membership_changed_at = Some(self.shared.env.now());
                }
                if inner.spans.append(index, value.len()) {
                    changes.push(Change::Put(SPANS.to_vec(), encode_row(&inner.spans)));
                }
                inner.cache_entry(entry, value.len(), seq);
                changes.push(Change::Put(entry_key(index), value));
            }
            if starts_term {
                changes.push(inner.put_terms());
            }
            let done: Completion = Box::new(move |result| callback.io_completed(result));
            QueuedWrite {
                changes,
                size_bytes: bytes,
                durability: Durability::Synced,
                required_state_index: None,
                seq,
                durable_end: end,
                on_complete: Some(done),
            }
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        self.enqueue_truncation(last_log_id);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        self.enqueue(|inner, seq| {
            inner.removal_count += 1;
            inner.remove_cached(..=log_id.index);
            inner.purged = inner.purged.max(Some(log_id));
            inner.purge_seq = seq;
            // An uncommitted tail can end before a snapshot and still have a later term.
            let replaces_log = inner
                .last
                .is_none_or(|last| last < log_id || last.index < log_id.index);
            if replaces_log {
                inner.last = inner.purged;
            }
            // CRASH(consensus.3): the purge position and the deletion are one batch, which is
            // written after the state that covers the entries is durable. If the batch is lost, the
            // entries remain and are purged again.
            crash::point("consensus.3");
            let mut changes = vec![
                Change::Put(PURGED.to_vec(), encode_row(&LogIdRow::from(&log_id))),
                Change::DeleteRange(vec![ENTRY], entry_key(log_id.index.saturating_add(1))),
            ];
            if replaces_log {
                inner.terms.reset_to(log_id);
                changes.push(inner.put_terms());
            }
            let after_state = Some(LogIndex(log_id.index));
            QueuedWrite {
                changes,
                size_bytes: 64,
                durability: Durability::Buffered,
                required_state_index: after_state,
                seq,
                durable_end: None,
                on_complete: None,
            }
        });
        Ok(())
    }
}
