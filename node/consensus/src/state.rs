//! The replicated state machine: the catalog in its store, and the position up to which the log has
//! been applied.
//!
//! # Invariants
//!
//! - The applied position and the membership are written in the same batch as the effects of the
//!   entries. After a crash, the state therefore corresponds to some applied position, and the log
//!   is replayed from there.
//! - `durable <= applied`. The log is purged only up to the position that
//!   [`DurableState::ensure_durable`] has made durable.
//! - The published values (layout, policy, digest and index) all belong to one applied position,
//!   which never decreases.
//! - The derived tables (the totals and indexes that are computed from the catalog's records) match
//!   the records before the state is published. If necessary, the tables are rebuilt when the state
//!   is opened or a snapshot is installed. All reads of the state fail during a rebuild.
//! - A store that has failed is never modified again. The failure is recorded where it occurs,
//!   before another operation can run.
//! - An entry that the catalog cannot apply stops the replica. None of its effects are written, the
//!   reason is recorded, and `State::ensure_running` fails from then on.
//!
//! # Keys
//!
//! `~raft/applied` stores the applied log ID, `~raft/membership` stores the membership, and
//! `~raft/swept` stores the marker of the `sweep` module. They are outside the catalog's key
//! prefixes.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use futures::{Stream, StreamExt, channel::oneshot};
use openraft::{
    AsyncRuntime, EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot,
    storage::{EntryResponder, RaftStateMachine},
};
use pacsvault_model::{
    catalog::{
        Outcome, View, ViewError,
        erasure::ErasurePoint,
        open_pack::OpenPacks,
        view::{Row, Rows},
    },
    config::ClusterConfig,
    ids::{Digest, LogIndex, Term, WallMillis},
    layout::Layout,
    policy::Policy,
};
use pacsvault_ports::{
    crash,
    env::{SharedEnv, blocking},
    kv::{
        Batch, Checkpoint, CheckpointFile, CheckpointInstaller, Durability, InstallError, Kv,
        KvError, KvView, RemovalCheck, RewriteError,
    },
    peer::{Class, ErrorCode, RequestError},
};
use parking_lot::Mutex;

use crate::{
    error::Error,
    history::{History, Source},
    log_retention::LogRetention,
    log_store::{DurableState, SWEPT},
    machine::Catalog,
    rows::{LogIdRow, MembershipRow, decode_row, encode_row, membership_from_row, membership_row},
    types::{CommittedLeaderId, Entry, LogId, Membership, SnapshotMeta, StoredMembership, Types},
};

pub(crate) const APPLIED: &[u8] = b"~raft/applied";
const MEMBERSHIP: &[u8] = b"~raft/membership";

/// The maximum number of entries applied in one batch.
const APPLY_ENTRIES_MAX: usize = 128;
/// A batch is applied once its entries reach this total size. 2 MiB is far below the capacity of
/// the store's write buffer.
const APPLY_BYTES_MAX: usize = 2 << 20;
/// A rebuild of the derived tables logs its progress each time it has written this many rows, which
/// is every few seconds.
const REBUILD_LOG_INTERVAL_ROWS: usize = 2_000_000;
const REBUILDING_MESSAGE: &str = "this replica is rebuilding the catalog's totals and indexes";
/// The chunk size for installing a checkpoint from the same process.
const COPY_BYTES: usize = 1 << 20;

/// The contents of a snapshot.
pub enum SnapshotData {
    /// The live state. The checkpoint is taken only when the snapshot is sent. When openraft builds
    /// a snapshot in order to purge its log, the state only needs to be durable.
    Latest(Arc<State>),
    /// A snapshot that has been received completely but is not yet installed.
    Received {
        /// The pending installation that contains the received data.
        installer: Box<dyn CheckpointInstaller>,
        files: Vec<CheckpointFile>,
    },
}

/// The values that are published to readers. They all belong to one applied position.
#[derive(Debug, Clone)]
pub(crate) struct PublishedState {
    pub(crate) applied: LogIndex,
    pub(crate) digest: Digest,
    pub(crate) layout: Option<Arc<Layout>>,
    pub(crate) policy: Arc<Policy>,
    pub(crate) config: Arc<ClusterConfig>,
    pub(crate) open_packs: OpenPacks,
    pub(crate) time: WallMillis,
    /// The index of the last applied entry that contained commands. `digest` is the digest at this
    /// index.
    pub(crate) digest_index: LogIndex,
    pub(crate) fatal: Option<String>,
}

struct AppliedState {
    catalog: Catalog,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// The erasure that is being swept from the store. Installing a snapshot clears it.
    sweeping: Option<ErasurePoint>,
}

#[derive(Default)]
struct Waiters {
    by_index: BTreeMap<(u64, u64), oneshot::Sender<()>>,
    last_waiter_id: u64,
    /// Whether a waiter has been added since the last call to `State::take_had_waiters`.
    had_waiters: bool,
}

/// A view of the store that fails any read that overlaps a rebuild of the derived tables.
struct ConsistentView {
    store: KvView,
    /// A sequence lock. It is incremented at the start and end of each rebuild, so it is odd during
    /// one.
    rebuild_seq: AtomicU64,
}

impl ConsistentView {
    fn read_consistent<T>(
        &self,
        read: impl FnOnce(&KvView) -> Result<T, ViewError>,
    ) -> Result<T, ViewError> {
        let before = self.rebuild_seq.load(Ordering::SeqCst);
        let value = read(&self.store)?;
        let is_consistent =
            before.is_multiple_of(2) && before == self.rebuild_seq.load(Ordering::SeqCst);
        is_consistent.then_some(value).ok_or_else(|| ViewError {
            step: "reading the catalog",
            message: REBUILDING_MESSAGE.to_owned(),
        })
    }
}

impl View for ConsistentView {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, ViewError> {
        self.read_consistent(|store| store.get(key))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Rows, ViewError> {
        self.read_consistent(|store| store.scan(from, to, limit))
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Row>, ViewError> {
        self.read_consistent(|store| store.last(from, to))
    }
}

/// The state of one replica.
pub struct State {
    kv: Arc<dyn Kv>,
    view: Arc<ConsistentView>,
    history: Option<Arc<History>>,
    env: SharedEnv,
    /// Locked while a batch is applied and while a checkpoint is started, so that a checkpoint
    /// reflects exactly one position.
    applied_state: Mutex<AppliedState>,
    /// A copy of the position and the membership in `applied_state`. Async code reads this copy,
    /// because that lock is held during I/O, which may be stalled.
    applied_meta: Mutex<SnapshotMeta>,
    published: Mutex<PublishedState>,
    waiters: Mutex<Waiters>,
    durable_index: AtomicU64,
    /// The metadata of the latest snapshot, whose state is durable.
    snapshot: Mutex<Option<SnapshotMeta>>,
    pub(crate) log_retention: Mutex<LogRetention>,
}

/// Returns the error for a request to a stopped replica. The caller should try another replica.
pub(crate) fn stopped(reason: impl std::fmt::Display) -> RequestError {
    RequestError::new(
        Class::Retry,
        ErrorCode::ShuttingDown,
        format!("the replica has stopped: {reason}"),
    )
}

fn stopping() -> io::Error {
    io::Error::other("the node is shutting down")
}

/// Loads the state from the store, and rebuilds the derived tables if they are stale. Performs
/// blocking I/O; a rebuild reads every record.
fn load(view: &ConsistentView, env: &SharedEnv) -> Result<AppliedState, Error> {
    let kv = &view.store.0;
    let corrupt = |record: &str, reason: String| Error::Corrupt {
        record: record.to_owned(),
        reason,
    };
    let applied = match kv.get(APPLIED)? {
        Some(value) => {
            let row = decode_row::<LogIdRow>(value)
                .map_err(|error| corrupt("applied position", error.to_string()))?;
            Some(LogId::from(row))
        }
        None => None,
    };
    let membership = match kv.get(MEMBERSHIP)? {
        Some(value) => decode_row::<MembershipRow>(value)
            .and_then(membership_from_row)
            .map_err(|error| corrupt("applied membership", error.to_string()))?,
        None => StoredMembership::default(),
    };
    let mut catalog = Catalog::load(kv).map_err(|error| corrupt("catalog", error_chain(&error)))?;
    let started_at = env.now();
    let mut rows = 0;
    while let Some(batch) = catalog
        .rebuild_derived()
        .map_err(|error| corrupt("catalog", error_chain(&error)))?
    {
        let before = rows;
        rows += batch.changes.len();
        view.rebuild_seq.fetch_or(1, Ordering::SeqCst);
        if before == 0 || before / REBUILD_LOG_INTERVAL_ROWS < rows / REBUILD_LOG_INTERVAL_ROWS {
            tracing::info!(rows, "{REBUILDING_MESSAGE}");
        }
        // CRASH(consensus.9): batches become durable in order, and only the last one marks the
        // tables as current. If it is lost, the next start repeats the rebuild.
        crash::point("consensus.9");
        kv.write(batch, Durability::Buffered)?;
    }
    if rows > 0 {
        view.rebuild_seq.fetch_add(1, Ordering::SeqCst);
        let elapsed_ms = env.now().0.saturating_sub(started_at.0).as_millis();
        tracing::info!(
            duration_ms = elapsed_ms,
            "rebuilt the catalog's totals and indexes"
        );
    }
    Ok(AppliedState {
        catalog,
        applied,
        membership,
        sweeping: None,
    })
}

impl AppliedState {
    fn published(&self) -> PublishedState {
        let (digest_index, digest) = self.catalog.digest();
        PublishedState {
            applied: LogIndex(self.applied.map_or(0, |id| id.index)),
            digest,
            layout: self.catalog.layout(),
            policy: self.catalog.policy(),
            config: self.catalog.config(),
            open_packs: self.catalog.open_packs(),
            time: self.catalog.time(),
            digest_index,
            fatal: None,
        }
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
        }
    }
}

impl State {
    /// Opens the state in `kv`. Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Store`] if `kv` fails, and [`Error::Corrupt`] if the catalog or a Raft
    /// record cannot be loaded.
    pub fn open(kv: Arc<dyn Kv>, env: SharedEnv) -> Result<Arc<Self>, Error> {
        Self::open_with_history(kv, env, None)
    }

    pub(crate) fn open_with_history(
        kv: Arc<dyn Kv>,
        env: SharedEnv,
        history: Option<Arc<History>>,
    ) -> Result<Arc<Self>, Error> {
        let view = Arc::new(ConsistentView {
            store: KvView(kv.clone()),
            rebuild_seq: AtomicU64::new(0),
        });
        let applied_state = load(&view, &env)?;
        let published = applied_state.published();
        // A new process reads only what the store recovered, which is durable.
        let durable_index = AtomicU64::new(published.applied.0);
        Ok(Arc::new(Self {
            view,
            history,
            kv,
            env,
            applied_meta: Mutex::new(applied_state.meta()),
            applied_state: Mutex::new(applied_state),
            published: Mutex::new(published),
            waiters: Mutex::default(),
            durable_index,
            snapshot: Mutex::new(None),
            log_retention: Mutex::default(),
        }))
    }

    pub(crate) fn view(&self) -> Arc<dyn View> {
        self.view.clone()
    }

    /// Fails while the derived tables are being rebuilt, so that the caller tries another replica.
    pub(crate) fn ensure_readable(&self) -> Result<(), RequestError> {
        self.view.read_consistent(|_| Ok(())).map_err(|_| {
            RequestError::new(
                Class::Retry,
                ErrorCode::ReplicaLagging,
                format!("{REBUILDING_MESSAGE}; try another node"),
            )
        })
    }

    pub(crate) fn published(&self) -> PublishedState {
        self.published.lock().clone()
    }

    /// Returns the voters and learners as of the last applied entry.
    pub(crate) fn membership(&self) -> StoredMembership {
        self.applied_meta.lock().last_membership.clone()
    }

    /// Stops the replica and releases all waiters. Only the first reason is recorded.
    pub(crate) fn fail(&self, reason: &str) {
        {
            let mut published = self.published.lock();
            if published.fatal.is_none() {
                tracing::error!(reason = reason, "stopping the replica after a fatal error");
                published.fatal = Some(reason.to_owned());
            }
        }
        self.waiters.lock().by_index.clear();
    }

    /// Stops the replica because its store failed. The store cannot be trusted until it is
    /// reopened.
    pub(crate) fn store_failed(&self, error: &KvError) -> RequestError {
        self.fail(&error.to_string());
        stopped(error)
    }

    /// Stops the replica immediately if `result` is a store error. The next operation must find the
    /// replica stopped before it touches the store, however long the error takes to reach the
    /// caller.
    fn stop_on_error<T>(&self, result: Result<T, KvError>) -> Result<T, KvError> {
        result.inspect_err(|error| self.fail(&error.to_string()))
    }

    /// Fails if the replica has stopped, in which case the store must not be modified.
    pub(crate) fn ensure_writable(&self) -> Result<(), KvError> {
        let stopped = |reason: &String| KvError {
            step: "updating the catalog",
            message: format!("the replica has stopped: {reason}"),
            is_corruption: false,
        };
        self.published
            .lock()
            .fatal
            .as_ref()
            .map_or(Ok(()), |reason| Err(stopped(reason)))
    }

    /// Fails if the replica has stopped. Its state may be incorrect and is no longer served.
    pub(crate) fn ensure_running(&self) -> Result<(), RequestError> {
        self.published
            .lock()
            .fatal
            .as_ref()
            .map_or(Ok(()), |reason| Err(stopped(reason)))
    }

    /// Returns the term and index of the last applied entry.
    pub(crate) fn last_applied_id(&self) -> Option<LogId> {
        self.applied_meta.lock().last_log_id
    }

    /// Returns a receiver that resolves when `index` is applied, or `None` if it already is.
    /// Dropping the receiver cancels the wait.
    pub(crate) fn when_applied(&self, index: LogIndex) -> Option<oneshot::Receiver<()>> {
        let mut waiters = self.waiters.lock();
        // Check under the waiters' lock. `publish` takes that lock after it advances the index, so
        // no wakeup is missed.
        if self.published.lock().applied >= index {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        waiters.by_index.retain(|_, waiter| !waiter.is_canceled());
        waiters.last_waiter_id += 1;
        waiters.had_waiters = true;
        let key = (index.0, waiters.last_waiter_id);
        waiters.by_index.insert(key, sender);
        Some(receiver)
    }

    /// Returns whether any reader has had to wait for an entry since the last call.
    pub(crate) fn take_had_waiters(&self) -> bool {
        std::mem::take(&mut self.waiters.lock().had_waiters)
    }

    fn publish(&self, next: PublishedState) {
        let applied = next.applied;
        {
            let mut published = self.published.lock();
            let fatal = published.fatal.take();
            *published = PublishedState { fatal, ..next };
        }
        let mut waiters = self.waiters.lock();
        let later = waiters
            .by_index
            .split_off(&(applied.0.saturating_add(1), 0));
        for (_, sender) in std::mem::replace(&mut waiters.by_index, later) {
            // The waiter may have been canceled.
            let _ = sender.send(());
        }
    }

    /// Makes all applied entries durable. Performs blocking I/O.
    pub(crate) fn flush(&self) -> Result<(), KvError> {
        let applied = self.published().applied;
        // CRASH(consensus.4): if this flush is lost, the log still contains every entry since the
        // previous flush.
        crash::point("consensus.4");
        self.ensure_writable()?;
        self.update_history(History::flush)?;
        self.stop_on_error(self.kv.flush())?;
        self.durable_index.fetch_max(applied.0, Ordering::SeqCst);
        Ok(())
    }

    /// Expires old history, and begins a new segment if one is due. Performs blocking I/O.
    pub(crate) fn maintain_history(&self) -> Result<(), KvError> {
        self.update_history(|history| {
            if history.now() >= history.next_segment_at() && self.last_applied_id().is_some() {
                // This leaves little to flush while the lock keeps entries from being applied.
                self.flush()?;
                let applied_state = self.applied_state.lock();
                self.ensure_writable()?;
                history.begin_segment(&self.history_source(&applied_state))?;
            }
            history.expire()
        })
    }

    /// A failure stops the replica, which must not make changes that cannot be undone.
    fn update_history(
        &self,
        update: impl FnOnce(&History) -> Result<(), KvError>,
    ) -> Result<(), KvError> {
        self.ensure_writable()?;
        self.stop_on_error(self.history.as_deref().map_or(Ok(()), update))
    }

    fn history_source(&self, applied_state: &AppliedState) -> Source<'_> {
        Source {
            store: self.kv.as_ref(),
            applied: applied_state.applied,
            time: applied_state.catalog.time(),
        }
    }

    /// Rewrites the store without the values that were overwritten or deleted up to `erasure`.
    /// Performs blocking I/O.
    pub(crate) fn begin_sweep(&self, erasure: ErasurePoint) -> Result<RemovalCheck, RewriteError> {
        self.ensure_writable()?;
        self.applied_state.lock().sweeping = Some(erasure);
        self.kv.rewrite().inspect_err(|error| {
            if let RewriteError::Store(error) = error {
                self.fail(&error.to_string());
            }
        })
    }

    /// Records that the files that [`State::begin_sweep`] replaced are gone. Performs blocking I/O.
    pub(crate) fn finish_sweep(&self, erasure: ErasurePoint) -> Result<(), RewriteError> {
        let mut applied_state = self.applied_state.lock();
        if applied_state.sweeping.take() != Some(erasure) {
            return Err(RewriteError::Deferred(
                "a snapshot has replaced it in the meantime".to_owned(),
            ));
        }
        self.ensure_writable()?;
        let mut batch = Batch::default();
        batch.put(SWEPT, erasure.to_bytes());
        self.stop_on_error(self.kv.write(batch, Durability::Buffered))?;
        drop(applied_state);
        Ok(self.flush()?)
    }

    /// Takes a checkpoint of the current state and returns it with its metadata. Performs blocking
    /// I/O.
    pub(crate) fn checkpoint(&self) -> Result<(SnapshotMeta, Arc<dyn Checkpoint>), KvError> {
        // This leaves little to flush while the lock keeps entries from being applied.
        self.flush()?;
        let applied_state = self.applied_state.lock();
        self.ensure_writable()?;
        let meta = applied_state.meta();
        let frozen = self.stop_on_error(self.kv.freeze())?;
        // Release the lock so that entries can be applied while the checkpoint is read, which takes
        // seconds per ten million instances.
        drop(applied_state);
        Ok((meta, self.stop_on_error(frozen())?))
    }

    /// Begins or resumes receiving checkpoint `id`. Performs blocking I/O.
    pub(crate) fn begin_install(&self, id: &str) -> Result<Box<dyn CheckpointInstaller>, KvError> {
        self.ensure_writable()?;
        self.stop_on_error(self.kv.begin_install(id))
    }

    pub(crate) fn apply_batch(&self, entries: &[Entry]) -> Result<Vec<Vec<Outcome>>, String> {
        let mut applied_state = self.applied_state.lock();
        let source = self.history_source(&applied_state);
        let mut applied = applied_state.applied;
        let mut new_membership = None;
        let mut commands = Vec::with_capacity(entries.len());
        for entry in entries {
            let id = entry.log_id;
            if applied.is_some_and(|before| id.index <= before.index) {
                return Err(format!("cannot apply log entry {id} after {applied:?}"));
            }
            applied = Some(id);
            match &entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(data) => {
                    commands.push((LogIndex(id.index), Term(id.leader_id.term), data.0.as_ref()));
                }
                EntryPayload::Membership(next) => {
                    new_membership = Some(StoredMembership::new(Some(id), next.clone()))
                }
            }
        }
        let (mut batch, outcomes) = applied_state
            .catalog
            .apply(&commands)
            .map_err(|error| error_chain(&error))?;
        if let Some(id) = &applied {
            batch.put(APPLIED, encode_row(&LogIdRow::from(id)));
        }
        if let Some(next) = &new_membership {
            batch.put(MEMBERSHIP, encode_row(&membership_row(next)));
        }
        self.update_history(|history| history.record(&source, entries))
            .map_err(|error| error.to_string())?;
        // CRASH(consensus.5): the effects, the position and the membership are one atomic batch. If
        // it is lost, so are all later batches, and the log is replayed from the position that
        // remains. The log is purged only up to the flushed position.
        crash::point("consensus.5");
        self.ensure_writable().map_err(|error| error.to_string())?;
        self.stop_on_error(self.kv.write(batch, Durability::Buffered))
            .map_err(|error| error.to_string())?;
        applied_state.applied = applied;
        if let Some(next) = new_membership {
            applied_state.membership = next;
            *self.applied_meta.lock() = applied_state.meta();
        } else {
            self.applied_meta.lock().last_log_id = applied;
        }
        self.publish(applied_state.published());
        Ok(outcomes_by_entry(entries, outcomes))
    }

    fn install(&self, meta: &SnapshotMeta, data: SnapshotData) -> Result<(), Error> {
        let mut applied_state = self.applied_state.lock();
        let result = self.replace_with_snapshot(&mut applied_state, meta, data);
        result.inspect_err(|error| {
            self.fail(&format!(
                "cannot install a snapshot: {}",
                error_chain(error)
            ))
        })
    }

    fn replace_with_snapshot(
        &self,
        applied_state: &mut AppliedState,
        meta: &SnapshotMeta,
        data: SnapshotData,
    ) -> Result<(), Error> {
        // CRASH(consensus.6): the store contains either the old state or the new one. With the old
        // state, the leader offers the snapshot again. With the new state, openraft finds that the
        // state is ahead of the log and purges the log up to it.
        crash::point("consensus.6");
        self.ensure_writable()?;
        self.update_history(History::flush)?;
        match data {
            SnapshotData::Received {
                installer: install,
                files,
            } => {
                install.finish(&files)?;
                pacsvault_model::sometimes!("recovery: snapshot installed");
            }
            SnapshotData::Latest(source) => self.install_from_local(meta, &source)?,
        }
        *applied_state = load(&self.view, &self.env)?;
        if applied_state.applied != meta.last_log_id {
            let reason = format!(
                "it ends at {:?}, expected {:?}",
                applied_state.applied, meta.last_log_id
            );
            return Err(Error::Corrupt {
                record: "installed snapshot".into(),
                reason,
            });
        }
        let published = applied_state.published();
        self.durable_index
            .fetch_max(published.applied.0, Ordering::SeqCst);
        *self.applied_meta.lock() = applied_state.meta();
        *self.snapshot.lock() = Some(meta.clone());
        self.publish(published);
        Ok(())
    }

    fn install_from_local(&self, meta: &SnapshotMeta, source: &Self) -> Result<(), InstallError> {
        let (_, checkpoint) = source.checkpoint()?;
        let installer = self
            .kv
            .begin_install(&format!("local-{:?}", meta.last_log_id))?;
        install_checkpoint(checkpoint.as_ref(), installer)
    }
}

/// Installs a checkpoint of another store in this process.
pub(crate) fn install_checkpoint(
    checkpoint: &dyn Checkpoint,
    mut installer: Box<dyn CheckpointInstaller>,
) -> Result<(), InstallError> {
    for file in checkpoint.files() {
        let mut offset = installer.received(&file.name)?;
        while offset < file.len_bytes {
            let chunk = checkpoint.read(&file.name, offset, COPY_BYTES)?;
            installer.write(&file.name, offset, &chunk)?;
            offset += chunk.len() as u64;
        }
    }
    installer.finish(checkpoint.files())
}

/// Formats an error with all of its sources.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(next) = source {
        text = format!("{text}: {next}");
        source = next.source();
    }
    text
}

/// Returns one list of outcomes per entry. The list is empty for an entry without commands.
fn outcomes_by_entry(entries: &[Entry], outcomes: Vec<Vec<Outcome>>) -> Vec<Vec<Outcome>> {
    let mut outcomes = outcomes.into_iter();
    let outcomes_for = |entry: &Entry| match entry.payload {
        EntryPayload::Normal(_) => outcomes.next().unwrap_or_default(),
        EntryPayload::Blank | EntryPayload::Membership(_) => Vec::new(),
    };
    entries.iter().map(outcomes_for).collect()
}

impl DurableState for State {
    fn ensure_durable(&self, index: LogIndex) -> Result<(), KvError> {
        if self.durable_index.load(Ordering::SeqCst) >= index.0 {
            Ok(())
        } else {
            self.flush()
        }
    }
}

/// Implements openraft's state machine trait for a [`State`].
pub struct StateMachine(pub Arc<State>);

type RaftSnapshot = Snapshot<CommittedLeaderId, Membership, SnapshotData>;

impl StateMachine {
    async fn apply_chunk<R: AsyncRuntime>(
        &self,
        chunk: Vec<EntryResponder<Types<R>>>,
    ) -> io::Result<()> {
        let (entries, responders): (Vec<Entry>, Vec<_>) = chunk.into_iter().unzip();
        let state = self.0.clone();
        let result = blocking(self.0.env.as_ref(), move || state.apply_batch(&entries))
            .await
            .ok_or_else(stopping)?;
        let outcomes = result.map_err(|reason| {
            self.0.fail(&reason);
            io::Error::other(reason)
        })?;
        for (responder, outcomes) in responders.into_iter().zip(outcomes) {
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }
}

impl<R: AsyncRuntime> RaftStateMachine<Types<R>> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let meta = self.0.applied_meta.lock().clone();
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types<R>>, io::Error>> + Unpin + OptionalSend,
    {
        let mut chunk = Vec::new();
        let mut bytes = 0_usize;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            if let EntryPayload::Normal(data) = &entry.payload {
                bytes += data.0.len();
            }
            chunk.push((entry, responder));
            if chunk.len() >= APPLY_ENTRIES_MAX || bytes >= APPLY_BYTES_MAX {
                bytes = 0;
                self.apply_chunk::<R>(std::mem::take(&mut chunk)).await?;
            }
        }
        if chunk.is_empty() {
            Ok(())
        } else {
            self.apply_chunk::<R>(chunk).await
        }
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        let state = &self.0;
        let index_of = |meta: &SnapshotMeta| meta.last_log_id.map_or(0, |id| id.index);
        let snapshot_index = state.snapshot.lock().as_ref().map_or(0, index_of);
        let entry_count = index_of(&state.applied_meta.lock()).saturating_sub(snapshot_index);
        if !force
            && state
                .log_retention
                .lock()
                .postpones_snapshot(state.env.now(), entry_count)
        {
            return None;
        }
        Some(RaftStateMachine::<Types<R>>::get_snapshot_builder(self).await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            meta: self.0.applied_meta.lock().clone(),
            state: self.0.clone(),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let state = self.0.clone();
        let meta = meta.clone();
        let result = blocking(self.0.env.as_ref(), move || state.install(&meta, snapshot)).await;
        result.ok_or_else(stopping)?.map_err(io::Error::other)
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<RaftSnapshot>, io::Error> {
        let meta = self.0.snapshot.lock().clone();
        Ok(meta.map(|meta| Snapshot {
            meta,
            snapshot: SnapshotData::Latest(self.0.clone()),
        }))
    }
}

/// Builds a snapshot by making the state durable, so that the log that it covers can be purged.
pub struct SnapshotBuilder {
    meta: SnapshotMeta,
    state: Arc<State>,
}

impl<R: AsyncRuntime> RaftSnapshotBuilder<Types<R>> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<RaftSnapshot, io::Error> {
        let state = self.state.clone();
        let flushed = blocking(self.state.env.as_ref(), move || state.flush())
            .await
            .ok_or_else(stopping)?;
        flushed.map_err(io::Error::other)?;
        *self.state.snapshot.lock() = Some(self.meta.clone());
        Ok(Snapshot {
            meta: self.meta.clone(),
            snapshot: SnapshotData::Latest(self.state.clone()),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use pacsvault_runtime::TokioEnv;
    use pacsvault_simdisk::kv::{FailureTiming, KvFaultEvent, SimKvMedia};

    use super::*;
    use crate::types::log_id;

    #[tokio::test]
    async fn store_is_not_modified_after_failed_flush() {
        let media = SimKvMedia::new();
        let uses_after_failure = Arc::new(AtomicUsize::new(0));
        let counter = uses_after_failure.clone();
        media.on_failure(Arc::new(move |event| {
            counter.fetch_add(
                usize::from(matches!(event, KvFaultEvent::UsedAfterFailure)),
                Ordering::SeqCst,
            );
        }));
        let state = State::open(media.open(), TokioEnv::current()).expect("an empty store opens");
        let blank = |index| Entry {
            log_id: log_id(1, index),
            payload: EntryPayload::Blank,
        };
        state
            .apply_batch(&[blank(1)])
            .expect("the store is healthy");
        media.fail_at(media.operation_count(), FailureTiming::Before);
        // These operations could be queued behind the flush and run before its caller sees the
        // failure.
        assert!(state.flush().is_err());
        assert!(state.apply_batch(&[blank(2)]).is_err());
        assert!(
            state.flush().is_err()
                && state.checkpoint().is_err()
                && state.begin_install("x").is_err()
        );
        assert_eq!(
            uses_after_failure.load(Ordering::SeqCst),
            0,
            "the store was changed again"
        );
        assert!(state.ensure_running().is_err() && state.published().applied == LogIndex(1));
    }

    #[tokio::test]
    async fn read_overlapping_derived_table_rebuild_fails() {
        let open = |media: &SimKvMedia| {
            State::open(media.open(), TokioEnv::current()).expect("an empty store opens")
        };
        let source = open(&SimKvMedia::new());
        let data = pacsvault_model::wire::Entry {
            time: WallMillis(1),
            proposals: Vec::new(),
        }
        .encode();
        let payload = EntryPayload::Normal(crate::types::EncodedEntry(data.into()));
        source
            .apply_batch(&[Entry {
                log_id: log_id(1, 1),
                payload,
            }])
            .expect("the store is healthy");
        // Delete the markers of the derived tables, so that the receiver must rebuild them.
        let mut batch = Batch::default();
        source
            .kv
            .scan(&[0x28], &[0x29], 99)
            .expect("readable")
            .into_iter()
            .for_each(|(marker, _)| batch.delete(marker));
        source
            .kv
            .write(batch, Durability::Buffered)
            .expect("written");

        let state = open(&SimKvMedia::new());
        let meta = source.applied_state.lock().meta();
        let overlapping_read = state.view.read_consistent(|_| {
            state
                .install(&meta, SnapshotData::Latest(source))
                .expect("installed");
            Ok(())
        });
        assert!(
            overlapping_read.is_err(),
            "a read that overlaps the rebuild must fail"
        );
        assert!(
            state.ensure_readable().is_ok()
                && state.view().get(APPLIED).is_ok_and(|found| found.is_some())
        );
    }
}
