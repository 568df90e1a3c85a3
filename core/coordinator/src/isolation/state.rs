//! Records whether a coordinator is isolated, and when it last was.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use pacsvault_model::ids::WallMillis;
use pacsvault_ports::{
    env::MonoTime,
    peer::{Class, ErrorCode, PolicyFreshness, Request, RequestError},
    trace_context::{Actor, TraceContext, current_actor},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// The situation of a coordinator that reaches only nodes without a quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Isolation {
    /// The time of the last contact with a leader.
    pub since: WallMillis,
    /// Whether a reachable node serves stale reads.
    pub is_serving: bool,
    /// The addresses in the sites from which no node responds.
    pub(crate) unreachable: BTreeSet<String>,
}

/// The latest result of [`watch`](super::watch).
#[derive(Default)]
pub struct IsolationState {
    is_watched: AtomicBool,
    history: Mutex<History>,
    changed: Notify,
}

#[derive(Default)]
struct History {
    current: Option<Arc<Isolation>>,
    /// The previous isolation, and the time at which it ended.
    previous: Option<(Arc<Isolation>, MonoTime)>,
}

impl IsolationState {
    /// Returns the current isolation, or `None` in normal operation.
    pub fn current(&self) -> Option<Arc<Isolation>> {
        self.history().current.clone()
    }

    /// Returns the current isolation, or else the previous one if it lasted until `time`.
    pub fn latest_after(&self, time: MonoTime) -> Option<Arc<Isolation>> {
        let history = self.history();
        match (&history.current, &history.previous) {
            (Some(current), _) => Some(current.clone()),
            (None, Some((previous, ended_at))) if *ended_at >= time => Some(previous.clone()),
            (None, _) => None,
        }
    }

    /// Returns the time of the last contact with a leader, if an operation that began at
    /// `started_at` can have received a stale reply. Call this after the operation. It applies to
    /// failures such as "not found" too.
    pub fn stale_since(&self, started_at: MonoTime) -> Option<WallMillis> {
        Some(self.latest_after(started_at)?.since)
    }

    /// Lets an operation that needs a quorum fail immediately.
    ///
    /// # Errors
    ///
    /// Returns `PV-SITE-ISOLATED` while the site is isolated.
    pub fn check_connected(&self) -> Result<(), RequestError> {
        match self.current() {
            Some(_) => Err(quorum_required()),
            None => Ok(()),
        }
    }

    pub(crate) fn is_watched(&self) -> bool {
        self.is_watched.load(Ordering::Relaxed)
    }

    pub(super) fn set_watched(&self) {
        self.is_watched.store(true, Ordering::Relaxed);
    }

    pub(super) fn publish(&self, isolation: Option<Isolation>, now: MonoTime) {
        let mut history = self.history();
        if history.current.as_deref() == isolation.as_ref() {
            return;
        }
        if let Some(previous) = history.current.take() {
            history.previous = Some((previous, now));
        }
        history.current = isolation.map(Arc::new);
        drop(history);
        self.changed.notify_waiters();
    }

    /// Resolves once there is an isolation that satisfies `condition`.
    pub(crate) async fn wait_for(&self, condition: impl Fn(&Isolation) -> bool) {
        loop {
            let changed = self.changed.notified();
            if self.current().is_some_and(|current| condition(&current)) {
                return;
            }
            changed.await;
        }
    }

    /// Returns the context for one attempt of a catalog request. It is the current one, but allows
    /// a stale reply only during an isolation.
    pub(crate) fn attempt_context(&self) -> TraceContext {
        let context = TraceContext::current();
        match current_actor() {
            Some(actor) if actor.allow_stale && self.current().is_none() => {
                context.with_actor(Some(Actor {
                    allow_stale: false,
                    ..Actor::clone(&actor)
                }))
            }
            _ => context,
        }
    }

    /// Replaces the error of a read that lacked shards because the site is isolated.
    pub(crate) fn explain_read_error(&self, error: RequestError) -> RequestError {
        if error.code != ErrorCode::DataUnavailable || self.current().is_none() {
            return error;
        }
        RequestError::new(
            Class::Retry,
            ErrorCode::NotAvailableLocally,
            "the data is not in this isolated site; retry after the \
             connection to the other sites has been restored",
        )
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }
}

/// Returns whether an isolated node cannot serve `request` for the current actor.
pub(crate) fn needs_quorum(request: &Request) -> bool {
    match request.authorization().policy {
        PolicyFreshness::Local => false,
        PolicyFreshness::RecentOrIsolated => current_actor().is_none_or(|actor| !actor.allow_stale),
        PolicyFreshness::Recent | PolicyFreshness::Latest => true,
    }
}

/// Returns the temporary error of an operation that an isolated site cannot perform. The code and the
/// first clause of the message fit in a DIMSE Error Comment.
pub fn quorum_required() -> RequestError {
    RequestError::new(
        Class::Retry,
        ErrorCode::SiteIsolated,
        "this site is isolated and cannot reach quorum; retry after the connection to \
         the other sites has been restored",
    )
}
