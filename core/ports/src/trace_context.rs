//! Propagates a request's ID and actor across tasks and processes.
//!
//! A request keeps the same ID all the way from the client to the volume, and the ID appears in the
//! logs of every process that works on the request. A [`TraceContext`] contains this ID and the
//! [`Actor`] on whose behalf the request is made.
//!
//! - A request handler runs inside the request's context.
//! - Code that passes work to another task wraps that task with [`TraceContext::attach`].
//! - An RPC client sends [`current_request_id`] with each call.
//!
//! # Invariants
//!
//! - A request ID is used only for identification. No decision depends on it, except that the operator
//!   of a disaster recovery marks its writes with [`RequestId::RECOVERY`].
//! - An actor is an unverified claim, which the node that handles the request checks.
//! - A task that outlives its request does not run in that request's context.

use std::{
    cell::{Cell, RefCell},
    sync::{Arc, OnceLock},
};

use parking_lot::RwLock;

pub use pacsvault_model::origin::RequestId;

use pacsvault_model::origin::{Endpoint, Principal};
use tracing::Span;

thread_local! {
    static REQUEST_ID: RefCell<Option<RequestId>> = const { RefCell::new(None) };
    static ACTOR: RefCell<Option<Arc<Actor>>> = const { RefCell::new(None) };
    static CONNECTION: Cell<Option<Endpoint>> = const { Cell::new(None) };
}

/// The default request ID, for processes that perform one operation and then exit.
static PROCESS_REQUEST_ID: OnceLock<RequestId> = OnceLock::new();
static PROCESS_ACTOR: RwLock<Option<Arc<Actor>>> = RwLock::new(None);

/// The identities on whose behalf a request is made, in addition to the certificate holder.
/// Unspecified fields are empty.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Actor {
    /// The original caller of a request that a node coordinates. This field is accepted only from
    /// nodes.
    pub principal: Option<Principal>,
    /// The system that is connected to a protocol front end, such as `ae/CT1`.
    pub client: String,
    /// The address and certificate of the front end's client, for the audit log.
    pub client_endpoint: Endpoint,
    /// A user's token, or the secret of a share link.
    pub token: String,
    /// One of [`pacsvault_model::policy::PURPOSES`].
    pub purpose: String,
    /// The destination of the data, if it is not the requester.
    pub recipient: String,
    /// Whether an isolated node may respond from its own replica. Only gateways can use this.
    pub allow_stale: bool,
}

impl Actor {
    /// Returns only the fields that identify the sender of a shard. They include no credentials.
    #[must_use]
    pub fn sender_only(&self) -> Self {
        Self {
            principal: self.principal.clone(),
            client: self.client.clone(),
            ..Self::default()
        }
    }
}

impl std::fmt::Debug for Actor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Actor <redacted>")
    }
}

/// Returns the actor of the current context or, if it has none, the default actor of the process.
pub fn current_actor() -> Option<Arc<Actor>> {
    ACTOR
        .with_borrow(Clone::clone)
        .or_else(|| PROCESS_ACTOR.read().clone())
}

/// Returns the connection on which this process received the current request. Unlike the actor, it
/// was observed by this process and is never sent to another one.
pub fn current_connection() -> Option<Endpoint> {
    CONNECTION.get()
}

/// Sets the default actor for all later requests of this process.
pub fn set_process_actor(actor: Actor) {
    *PROCESS_ACTOR.write() = Some(Arc::new(actor));
}

/// Returns the request ID of the current context or, if it has none, the default ID of the process.
pub fn current_request_id() -> Option<RequestId> {
    REQUEST_ID
        .with_borrow(Clone::clone)
        .or_else(|| PROCESS_REQUEST_ID.get().cloned())
}

/// Sets the default request ID for all requests of this process. Only the first call has an effect.
pub fn set_process_request_id(id: RequestId) {
    // A second ID would identify a different request, so it is ignored.
    let _ = PROCESS_REQUEST_ID.set(id);
}

/// The request ID, tracing span and actor of a unit of work. The default value belongs to no
/// request.
#[derive(Debug, Clone)]
pub struct TraceContext {
    id: Option<RequestId>,
    span: Span,
    actor: Option<Arc<Actor>>,
    connection: Option<Endpoint>,
}

impl Default for TraceContext {
    fn default() -> Self {
        Self {
            id: None,
            span: Span::none(),
            actor: None,
            connection: None,
        }
    }
}

/// Restores the thread's previous request ID, actor and connection when it is dropped.
struct RestoreGuard(Option<RequestId>, Option<Arc<Actor>>, Option<Endpoint>);

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        REQUEST_ID.set(self.0.take());
        ACTOR.set(self.1.take());
        CONNECTION.set(self.2);
    }
}

impl TraceContext {
    /// Creates the context of request `id`. `operation` must come from a fixed set of names, such
    /// as the API methods.
    pub fn new(id: RequestId, operation: &str) -> Self {
        // A layer that exports traces reads the current request ID when the span is created, so set
        // the ID first.
        let _restore = RestoreGuard(
            REQUEST_ID.replace(Some(id.clone())),
            ACTOR.take(),
            CONNECTION.take(),
        );
        let span = tracing::error_span!("request", %id, operation);
        Self {
            id: Some(id),
            span,
            actor: None,
            connection: None,
        }
    }

    /// Returns the context of the current task.
    pub fn current() -> Self {
        Self {
            id: REQUEST_ID.with_borrow(Clone::clone),
            span: Span::current(),
            actor: ACTOR.with_borrow(Clone::clone),
            connection: CONNECTION.get(),
        }
    }

    /// Returns this context with its actor replaced.
    #[must_use]
    pub fn with_actor(self, actor: Option<Actor>) -> Self {
        Self {
            actor: actor.map(Arc::new),
            ..self
        }
    }

    /// Returns this context for a request that arrived on `connection`.
    #[must_use]
    pub fn with_connection(self, connection: Endpoint) -> Self {
        Self {
            connection: Some(connection),
            ..self
        }
    }

    /// Runs `work` inside this context.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _restore = RestoreGuard(
            REQUEST_ID.replace(self.id.clone()),
            ACTOR.replace(self.actor.clone()),
            CONNECTION.replace(self.connection),
        );
        self.span.in_scope(work)
    }

    /// Wraps `task` so that it is always polled inside this context, on any thread.
    pub fn attach<F: Future>(self, task: F) -> impl Future<Output = F::Output> {
        // The future of a request can be many KiB in size. Without the box, the wrapper would
        // contain it twice, and each step of spawning would copy it.
        let mut task = Box::pin(task);
        std::future::poll_fn(move |cx| self.enter(|| task.as_mut().poll(cx)))
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, executor::block_on, future::join};

    use super::*;

    #[test]
    fn interleaved_tasks_keep_their_own_contexts() {
        let run_task = |id: u64| {
            TraceContext::new(RequestId::new(id), "Test").attach(async move {
                for _ in 0..3 {
                    assert_eq!(current_request_id(), Some(RequestId::new(id)));
                    // The context propagates to a subtask.
                    let subtask = TraceContext::current().attach(async { current_request_id() });
                    assert_eq!(
                        TraceContext::default().enter(|| subtask.now_or_never()),
                        Some(Some(RequestId::new(id)))
                    );
                    let mut yielded = false;
                    std::future::poll_fn(|cx| {
                        cx.waker().wake_by_ref();
                        if std::mem::replace(&mut yielded, true) {
                            ().into()
                        } else {
                            std::task::Poll::Pending
                        }
                    })
                    .await;
                }
            })
        };
        block_on(join(run_task(1), run_task(2)));
        assert_eq!(current_request_id(), None);
    }
}
