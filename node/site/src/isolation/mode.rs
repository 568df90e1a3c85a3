//! The isolation state of a node, and the task that maintains it.
//!
//! # Invariants
//!
//! - A node serves stale reads only from a replica that a leader has confirmed within
//!   `isolation.max_duration`.
//! - The catalog is flushed before the first stale read, so a power failure during the isolation
//!   cannot undo a revocation or a correction that the node had applied.
//! - Isolation ends only when the replica has caught up with a leader.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::join;
use pacsvault_catalog::audit::access_digest;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::audit::AccessEvent,
    ids::{Date, LogIndex, WallMillis},
    origin::Origin,
    wire::v1,
};
use pacsvault_ports::{
    disk::Disk,
    env::{SharedEnv, tick, timeout},
    peer::{Class, ErrorCode, Freshness, Peer, RequestError, Warning},
    worker::{self, Worker, WorkerState},
};
use parking_lot::Mutex;

use crate::isolation::{
    contact::{Clocks, Contact},
    detector,
    journal::{Journal, NEARLY_FULL, unavailable},
    merge, run_io,
    segments::{Access, Segments},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of a linearizable read. It is longer than an election.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
/// Replaces [`CONFIRM_TIMEOUT`] if the node has already waited for an election.
const LEADERLESS_CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a connected node saves its last contact. An older record only shortens the period.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// How often an isolated node saves the time that has elapsed.
const ISOLATED_SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The dependencies of [`Isolation`].
pub struct IsolationParts {
    pub env: SharedEnv,
    pub peer: Arc<dyn Peer>,
    /// A directory that no other component uses.
    pub disk: Arc<dyn Disk>,
    /// Returns the catalog replica, or `None` until the node is a cluster member.
    pub replica: Box<dyn Fn() -> Option<Arc<dyn Replica>> + Send + Sync>,
    pub journal_bytes_max: u64,
}

#[derive(Clone, Copy, Default)]
struct State {
    is_isolated: bool,
    contact: Option<Contact>,
    /// The monotonic time at which `contact` was saved, or `None` if the last attempt failed.
    saved_at: Option<Duration>,
    has_save_failed: bool,
    has_open_failed: bool,
}

/// Isolated mode on one node. Spawn [`Isolation::run`].
pub struct Isolation {
    parts: IsolationParts,
    state: Mutex<State>,
    journal: OnceLock<Arc<Journal>>,
}

impl Isolation {
    pub fn new(parts: IsolationParts) -> Arc<Self> {
        Arc::new(Self {
            parts,
            state: Mutex::default(),
            journal: OnceLock::new(),
        })
    }

    /// Detects isolation and merges the journal for as long as the node runs.
    pub async fn run(self: Arc<Self>) {
        join(
            self.run_detector(),
            worker::run(self.parts.env.as_ref(), JournalWorker(&self)),
        )
        .await;
    }

    pub fn is_isolated(&self) -> bool {
        self.state().is_isolated
    }

    pub fn is_serving(&self) -> bool {
        matches!(self.admit(), Ok(Some(_)))
    }

    /// Admits a stale read, and returns the time of the last contact with a leader. Returns `None`
    /// if the node is not isolated.
    ///
    /// # Errors
    ///
    /// Fails if the node is isolated but must not serve.
    pub fn admit(&self) -> Result<Option<WallMillis>, RequestError> {
        let state = self.state();
        if !state.is_isolated {
            return Ok(None);
        }
        let (Some(contact), Some(replica)) = (state.contact, (self.parts.replica)()) else {
            return Err(cannot_serve("it has no record of a contact with a leader"));
        };
        let max_duration = replica.config().isolation.max_duration;
        if contact.age(self.clocks()) >= max_duration {
            let text = format!(
                "cannot serve requests in isolation: the limit of {} s since the last contact with \
                 a leader at {} has expired; reconnect the site",
                max_duration.as_secs(),
                Date(contact.time)
            );
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::IsolationExpired,
                text,
            ));
        }
        let status = replica.status();
        if let Some(defect) = detector::replica_defect(&status) {
            return Err(cannot_serve(defect));
        }
        if status.applied < contact.flushed {
            return Err(cannot_serve("its catalog replica was rolled back"));
        }
        if state.saved_at.is_none() || contact.flushed == LogIndex(0) {
            return Err(cannot_serve("it cannot save its state in data_dir"));
        }
        match self.journal()?.usage().obstacle {
            Some(obstacle) => Err(unavailable(obstacle)),
            None => Ok(Some(contact.time)),
        }
    }

    /// Ensures that a durable journal entry covers an access.
    ///
    /// # Errors
    ///
    /// Fails if the journal is full or cannot be written. The access must then be denied.
    pub async fn record(&self, origin: Origin, event: AccessEvent) -> Result<(), RequestError> {
        let access = Access {
            time: self.parts.env.wall(),
            // The replica may have applied an erasure since the request read it.
            applied: self
                .state()
                .contact
                .map_or(LogIndex(0), |contact| contact.flushed),
            origin,
            event,
        };
        self.journal()?.record(access).await
    }

    /// Returns whether a recent journal entry already covers an access.
    pub fn has_recorded(&self, origin: &Origin, event: &AccessEvent) -> bool {
        self.journal
            .get()
            .is_some_and(|journal| journal.has_session(access_digest(origin, event)))
    }

    /// Returns the size of the journal segments that have not been merged.
    pub fn backlog_bytes(&self) -> u64 {
        self.journal
            .get()
            .map_or(0, |journal| journal.usage().bytes)
    }

    /// Returns whether the journal is known to be empty.
    pub fn is_merged(&self) -> bool {
        self.journal.get().is_some() && self.backlog_bytes() == 0
    }

    /// Returns `None` unless the node is isolated.
    pub fn status(&self) -> Option<v1::IsolationStatus> {
        let state = self.state();
        state.is_isolated.then(|| v1::IsolationStatus {
            since_millis: state.contact.map_or(0, |contact| contact.time.0),
            serving: self.is_serving(),
        })
    }

    pub fn warnings(&self) -> Vec<Warning> {
        let warning =
            |code, text: String| Warning::new(code, text, "see docs/operations/isolated-site.md");
        let mut warnings = Vec::new();
        match self.admit() {
            Ok(None) => {}
            Ok(Some(since)) => {
                let text = format!(
                    "this node cannot reach a quorum and serves the catalog as of {}",
                    Date(since)
                );
                warnings.push(warning(ErrorCode::SiteIsolated, text));
            }
            Err(error) => warnings.push(warning(error.code, error.message)),
        }
        if self.backlog_bytes() > 0 {
            let text = "this node has audit records that are not in the audit log yet".to_owned();
            warnings.push(warning(ErrorCode::AuditBacklog, text));
        }
        if let Some(cause) = self.storage_problem() {
            let error = unavailable(cause);
            if warnings.iter().all(|warning| warning.code != error.code) {
                warnings.push(warning(error.code, error.message));
            }
        }
        warnings
    }

    /// Returns a problem that limits service in the current or the next isolation.
    fn storage_problem(&self) -> Option<&'static str> {
        let state = self.state();
        if state.has_open_failed || state.has_save_failed {
            return Some("I/O in data_dir/isolation has failed; see the node's log");
        }
        let usage = self.journal.get()?.usage();
        usage
            .obstacle
            .or(usage.is_nearly_full.then_some(NEARLY_FULL))
    }

    fn state(&self) -> State {
        *self.state.lock()
    }

    fn clocks(&self) -> Clocks {
        Clocks::read(self.parts.env.as_ref())
    }

    fn journal(&self) -> Result<&Arc<Journal>, RequestError> {
        self.journal
            .get()
            .ok_or_else(|| unavailable("it is not open; see the node's log"))
    }

    async fn run_detector(&self) {
        let gauge = metrics::gauge!("pacsvault_isolated");
        gauge.set(0.0);
        let env = self.parts.env.as_ref();
        let disk = self.parts.disk.clone();
        let now = self.clocks();
        match run_io(env, move || Contact::load(disk.as_ref(), now)).await {
            Ok(contact) => self.state.lock().contact = Some(contact),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, "cannot read the last contact with a leader"),
        }
        loop {
            tick(env, POLL_INTERVAL).await;
            if let Some(replica) = (self.parts.replica)() {
                self.check(replica.as_ref()).await;
                gauge.set(f64::from(u8::from(self.is_isolated())));
            }
        }
    }

    /// Confirms the replica with a leader if that is due, and updates the state.
    async fn check(&self, replica: &dyn Replica) {
        let Some(layout) = replica.layout() else {
            return;
        };
        let state = self.state();
        if replica.config().isolation.max_duration.is_zero() && !state.is_isolated {
            return;
        }
        let status = replica.status();
        let started_at = self.clocks();
        let interval = detector::confirm_interval(&status, &layout);
        let is_recent = state
            .contact
            .is_some_and(|contact| contact.age(started_at) < interval);
        if is_recent && !state.is_isolated {
            return;
        }
        let limit = if status.leaderless_for.is_some() {
            LEADERLESS_CONFIRM_TIMEOUT
        } else {
            CONFIRM_TIMEOUT
        };
        let read = replica.wait(Freshness::Linearizable);
        if let Some(Ok(_)) = timeout(self.parts.env.as_ref(), limit, read).await {
            self.mark_connected(Contact::new(started_at)).await;
        } else if state.is_isolated
            || !detector::reaches_quorum(self.parts.peer.as_ref(), &status, &layout).await
        {
            self.mark_isolated(replica).await;
        }
    }

    async fn mark_connected(&self, contact: Contact) {
        let previous = self.state();
        *self.state.lock() = State {
            is_isolated: false,
            contact: Some(contact),
            ..previous
        };
        if previous.is_isolated {
            tracing::info!("this node is no longer isolated");
            if let Some(journal) = self.journal.get() {
                journal.end_sessions();
            }
        }
        if previous.is_isolated || self.is_save_due(SAVE_INTERVAL) {
            self.save(contact).await;
        }
    }

    async fn mark_isolated(&self, replica: &dyn Replica) {
        if let Some(mut contact) = self.state().contact {
            let needs_flush = contact.flushed < replica.status().applied;
            if needs_flush && let Ok(applied) = replica.flush().await {
                contact.flushed = applied;
            }
            if needs_flush || self.is_save_due(ISOLATED_SAVE_INTERVAL) {
                self.save(contact).await;
            }
        }
        self.state.lock().is_isolated = true;
    }

    fn is_save_due(&self, interval: Duration) -> bool {
        self.state()
            .saved_at
            .is_none_or(|saved_at| self.parts.env.now().0 >= saved_at + interval)
    }

    async fn save(&self, contact: Contact) {
        let env = self.parts.env.as_ref();
        let disk = self.parts.disk.clone();
        let now = self.clocks();
        let result = run_io(env, move || contact.save(disk.as_ref(), now)).await;
        if let Err(error) = &result {
            tracing::warn!(%error, "cannot save the last contact with a leader; check data_dir");
        }
        let mut state = self.state.lock();
        state.contact = Some(contact);
        state.has_save_failed = result.is_err();
        state.saved_at = result.is_ok().then(|| env.now().0);
    }

    async fn maintain_journal(&self) -> Result<(), RequestError> {
        let env = &self.parts.env;
        if self.journal.get().is_none() {
            let disk = self.parts.disk.clone();
            let bytes_max = self.parts.journal_bytes_max;
            let opened = run_io(env.as_ref(), move || Segments::open(disk, bytes_max)).await;
            self.state.lock().has_open_failed = opened.is_err();
            let segments = opened.map_err(unavailable)?;
            self.journal
                .get_or_init(|| Journal::new(env.clone(), segments));
        }
        if self.backlog_bytes() > 0
            && !self.is_isolated()
            && let Some(replica) = (self.parts.replica)()
            && replica.status().current_leader().is_some()
        {
            merge::merge_all(self.journal()?, &replica).await?;
        }
        Ok(())
    }
}

fn cannot_serve(cause: &str) -> RequestError {
    let text = format!(
        "this node is isolated and cannot serve requests: {cause}; use another node or reconnect the site"
    );
    RequestError::new(Class::Retry, ErrorCode::SiteIsolated, text)
}

/// Runs even if isolated mode is disabled, because an earlier run may have left a journal.
struct JournalWorker<'a>(&'a Isolation);

impl Worker for JournalWorker<'_> {
    const NAME: &'static str = "audit-journal";

    fn interval(&self) -> Duration {
        POLL_INTERVAL
    }

    async fn work(&mut self) -> Result<WorkerState, RequestError> {
        self.0.maintain_journal().await?;
        Ok(WorkerState::Idle)
    }
}
