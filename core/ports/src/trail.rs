//! The trail of a request: one id from the client to the volume, in the log lines of every process that works on it.
//!
//! A [`Trail`] stands for what the present task is done for. Who answers a request enters its trail; who hands a part of the work
//! to another task lets that task [`follow`](Trail::follow); who calls another node sends [`current_request`] along.
//!
//! It also carries the [`Actor`]: whom the work is done for.
//!
//! **Invariants.** An id names and decides nothing. An actor is a claim, which the node that answers checks.
//! Tasks that outlive their request follow no trail.

use std::{
    cell::RefCell,
    sync::{Arc, OnceLock, PoisonError, RwLock},
};

pub use pacsvault_model::origin::RequestId;

use pacsvault_model::origin::Principal;
use tracing::Span;

thread_local! {
    static CURRENT: RefCell<Option<RequestId>> = const { RefCell::new(None) };
    static ACTOR: RefCell<Option<Arc<Actor>>> = const { RefCell::new(None) };
}

/// For processes that do one thing and end.
static OF_PROCESS: OnceLock<RequestId> = OnceLock::new();
static ACTOR_OF_PROCESS: RwLock<Option<Arc<Actor>>> = RwLock::new(None);

/// Whom a request is made for, besides the holder of the certificate. What is not said is empty.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Actor {
    /// The caller that a node coordinates for. It counts from nodes only.
    pub principal: Option<Principal>,
    /// The system at a door, such as `ae/CT1`.
    pub door: String,
    /// A person's token, or the secret of a share.
    pub token: String,
    /// One of [`pacsvault_model::policy::PURPOSES`].
    pub purpose: String,
    /// Whom content is sent to, if not to who asks.
    pub recipient: String,
}

impl std::fmt::Debug for Actor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Actor <redacted>")
    }
}

/// Whom this is done for: of the trail entered, else of the process.
pub fn current_actor() -> Option<Arc<Actor>> {
    ACTOR.with_borrow(Clone::clone).or_else(|| ACTOR_OF_PROCESS.read().unwrap_or_else(PoisonError::into_inner).clone())
}

/// From now on this process asks for `actor`.
pub fn act_for(actor: Actor) {
    *ACTOR_OF_PROCESS.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(actor));
}

/// The request that this is done for: of the trail entered, else of the process.
pub fn current_request() -> Option<RequestId> {
    CURRENT.with_borrow(Clone::clone).or_else(|| OF_PROCESS.get().cloned())
}

/// Makes `id` that of all that this process asks for. The first one stays.
pub fn name_process(id: RequestId) {
    // A second one would be another request's.
    let _ = OF_PROCESS.set(id);
}

/// What work is done for. The default is: for no request.
#[derive(Debug, Clone)]
pub struct Trail {
    id: Option<RequestId>,
    span: Span,
    actor: Option<Arc<Actor>>,
}

impl Default for Trail {
    fn default() -> Self {
        Self { id: None, span: Span::none(), actor: None }
    }
}

/// Gives the thread back what it was working on.
struct Before(Option<RequestId>, Option<Arc<Actor>>);

impl Drop for Before {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
        ACTOR.set(self.1.take());
    }
}

impl Trail {
    /// The trail of request `id`, which asks for `operation`: a name from a list, such as a method of the API.
    pub fn of(id: RequestId, operation: &str) -> Self {
        // Whoever makes a trace of spans asks for the request that they belong to.
        let _before = Before(CURRENT.replace(Some(id.clone())), ACTOR.take());
        let span = tracing::error_span!("request", %id, operation);
        Self { id: Some(id), span, actor: None }
    }

    /// The trail that this task is on.
    pub fn current() -> Self {
        Self { id: CURRENT.with_borrow(Clone::clone), span: Span::current(), actor: ACTOR.with_borrow(Clone::clone) }
    }

    /// The same trail, for this actor or for none.
    #[must_use]
    pub fn acting(self, actor: Option<Actor>) -> Self {
        Self { actor: actor.map(Arc::new), ..self }
    }

    /// Does a piece of work on this trail.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _before = Before(CURRENT.replace(self.id.clone()), ACTOR.replace(self.actor.clone()));
        self.span.in_scope(work)
    }

    /// `task`, done on this trail, wherever it runs.
    pub fn follow<F: Future>(self, task: F) -> impl Future<Output = F::Output> {
        // A request's state has many KiB. Pinned in place it would be there twice, and be copied at each step of spawning.
        let mut task = Box::pin(task);
        std::future::poll_fn(move |cx| self.enter(|| task.as_mut().poll(cx)))
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, executor::block_on, future::join};

    use super::*;

    #[test]
    fn tasks_that_take_turns_keep_to_their_own_trails() {
        let seen = |id: u64| {
            Trail::of(RequestId::new(id), "Test").follow(async move {
                for _ in 0..3 {
                    assert_eq!(current_request(), Some(RequestId::new(id)));
                    // Handed on to another task.
                    let handed = Trail::current().follow(async { current_request() });
                    assert_eq!(Trail::default().enter(|| handed.now_or_never()), Some(Some(RequestId::new(id))));
                    let mut yielded = false;
                    std::future::poll_fn(|cx| {
                        cx.waker().wake_by_ref();
                        if std::mem::replace(&mut yielded, true) { ().into() } else { std::task::Poll::Pending }
                    })
                    .await;
                }
            })
        };
        block_on(join(seen(1), seen(2)));
        assert_eq!(current_request(), None);
    }
}
