//! The audit journal, in which concurrent accesses share a sync and repeated accesses share an
//! entry.
//!
//! # Invariants
//!
//! - [`Journal::record`] succeeds only if a durable entry covers the access.
//! - Only blocking jobs lock the segments, so a slow disk does not stall other tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use futures::channel::oneshot;
use pacsvault_catalog::audit::{SESSION_MILLIS, access_digest};
use pacsvault_model::ids::Digest;
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, RequestError},
    task,
};
use parking_lot::Mutex;

use crate::isolation::{
    run_io,
    segments::{Access, Segments, Usage},
};

/// The maximum number of accesses that wait for a sync.
const PENDING_MAX: usize = 1_024;
/// The maximum number of accesses that share a sync.
const BATCH_ENTRIES_MAX: usize = 64;
/// The maximum number of remembered sessions. Forgetting one only causes an additional entry.
const SESSIONS_MAX: usize = 65_536;

pub const NEARLY_FULL: &str =
    "it is too full for searches; reconnect the site or increase isolation.max_journal_size";

struct Pending {
    access: Access,
    session: Digest,
    reply: oneshot::Sender<Result<(), RequestError>>,
}

struct State {
    pending: Vec<Pending>,
    is_writing: bool,
    /// The monotonic time at which each session ends.
    sessions: BTreeMap<Digest, Duration>,
    usage: Usage,
}

pub struct Journal {
    env: SharedEnv,
    segments: Mutex<Segments>,
    state: Mutex<State>,
}

impl Journal {
    pub fn new(env: SharedEnv, segments: Segments) -> Arc<Self> {
        let state = State {
            pending: Vec::new(),
            is_writing: false,
            sessions: BTreeMap::new(),
            usage: segments.usage(),
        };
        export(state.usage);
        Arc::new(Self {
            env,
            segments: Mutex::new(segments),
            state: Mutex::new(state),
        })
    }

    pub fn usage(&self) -> Usage {
        self.state.lock().usage
    }

    pub fn has_session(&self, session: Digest) -> bool {
        let now = self.env.now().0;
        self.state
            .lock()
            .sessions
            .get(&session)
            .is_some_and(|end| now < *end)
    }

    pub fn end_sessions(&self) {
        self.state.lock().sessions.clear();
    }

    pub async fn record(self: &Arc<Self>, access: Access) -> Result<(), RequestError> {
        let session = access_digest(&access.origin, &access.event);
        if self.has_session(session) {
            return Ok(());
        }
        if access.event.search_terms.is_some() && self.usage().is_nearly_full {
            return Err(unavailable(NEARLY_FULL));
        }
        let (reply, response) = oneshot::channel();
        let was_writing = {
            let mut state = self.state.lock();
            if state.pending.len() >= PENDING_MAX {
                return Err(unavailable("its disk is too slow; retry later"));
            }
            state.pending.push(Pending {
                access,
                session,
                reply,
            });
            std::mem::replace(&mut state.is_writing, true)
        };
        if !was_writing {
            self.env.spawn(task::background(
                "audit journal",
                self.clone().write_pending(),
            ));
        }
        response
            .await
            .map_err(|_| unavailable("the node is shutting down"))?
    }

    /// Runs `work` as a blocking job.
    pub async fn with_segments<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Segments) -> io::Result<T> + Send + 'static,
    ) -> Result<T, RequestError> {
        let journal = self.clone();
        let job = move || {
            let mut segments = journal.segments.lock();
            let result = work(&mut segments);
            let usage = segments.usage();
            journal.state.lock().usage = usage;
            export(usage);
            result
        };
        run_io(self.env.as_ref(), job).await.map_err(unavailable)
    }

    async fn write_pending(self: Arc<Self>) {
        while let Some(batch) = self.next_batch() {
            let mut sessions = BTreeSet::new();
            let mut accesses = Vec::new();
            let mut replies = Vec::new();
            for pending in batch {
                if !self.has_session(pending.session) && sessions.insert(pending.session) {
                    accesses.push(pending.access);
                }
                replies.push(pending.reply);
            }
            let result = if accesses.is_empty() {
                Ok(())
            } else {
                let random_id = self.env.random();
                self.with_segments(move |segments| segments.append(&accesses, random_id))
                    .await
            };
            if result.is_ok() {
                self.start_sessions(sessions);
            }
            for reply in replies {
                // The request may have been canceled.
                let _ = reply.send(result.clone());
            }
        }
    }

    fn next_batch(&self) -> Option<Vec<Pending>> {
        let mut state = self.state.lock();
        let count = state.pending.len().min(BATCH_ENTRIES_MAX);
        state.is_writing = count > 0;
        (count > 0).then(|| state.pending.drain(..count).collect())
    }

    fn start_sessions(&self, sessions: BTreeSet<Digest>) {
        let end = self.env.now().0 + Duration::from_millis(SESSION_MILLIS);
        let mut state = self.state.lock();
        if state.sessions.len() + sessions.len() > SESSIONS_MAX {
            state.sessions.clear();
        }
        state
            .sessions
            .extend(sessions.into_iter().map(|session| (session, end)));
    }
}

pub fn unavailable(cause: impl std::fmt::Display) -> RequestError {
    let text = format!("cannot use the audit journal of this node: {cause}");
    RequestError::new(Class::Retry, ErrorCode::AuditUnavailable, text)
}

fn export(usage: Usage) {
    metrics::gauge!("pacsvault_audit_journal_bytes").set(usage.bytes as f64);
}
