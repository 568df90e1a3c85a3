//! Decides whether the failure of a task stops the process.
//!
//! A process must not continue without repair, scrubbing or any other work that it does on its own
//! behalf. A client must not be able to stop it, however. All code therefore runs in one of two ways:
//!
//! | The code runs | A panic | Declared with |
//! |---|---|---|
//! | In a background task | Stops the process | [`service`], [`service_until`], [`background`] or [`enter`] |
//! | For a request | Fails that request | Nothing |
//!
//! `pacsvault_runtime::supervise` applies this rule to a process. The simulator reports every panic
//! as a defect.
//!
//! # Invariants
//!
//! - Work that is started through an [`Env`](crate::env::Env) belongs to the background task that
//!   starts it, if there is one.
//! - A task that is spawned directly on Tokio, as for every connection, serves a request unless it
//!   is declared otherwise.
//! - A task on which later requests depend, such as one that drains a shared queue, is a background
//!   task even if a request starts it.

use std::{cell::Cell, future::poll_fn, sync::OnceLock, thread};

use crate::{BoxFuture, crash};

thread_local! {
    static CURRENT: Cell<Option<&'static str>> = const { Cell::new(None) };
}

static ON_UNWIND: OnceLock<fn(&'static str)> = OnceLock::new();

/// Declares a background task that runs as long as the process. It panics if `task` ends.
pub fn service<'a>(
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'a,
) -> BoxFuture<'a, ()> {
    service_until(name, || false, task)
}

/// Like [`service`], but `task` may end once `is_stopped` returns `true`.
pub fn service_until<'a>(
    name: &'static str,
    is_stopped: impl FnOnce() -> bool + Send + 'a,
    task: impl Future<Output = ()> + Send + 'a,
) -> BoxFuture<'a, ()> {
    let task = Box::pin(task);
    background(name, async {
        task.await;
        assert!(is_stopped(), "the task ended unexpectedly");
    })
}

/// Declares a background task that ends when its work is done, or when its owner is dropped.
pub fn background<'a, T>(
    name: &'static str,
    task: impl Future<Output = T> + Send + 'a,
) -> BoxFuture<'a, T> {
    let mut task = Box::pin(task);
    Box::pin(poll_fn(move |context| {
        enter(name, || task.as_mut().poll(context))
    }))
}

/// Runs blocking `work` as a background task.
pub fn enter<T>(name: &'static str, work: impl FnOnce() -> T) -> T {
    let _scope = Scope {
        name,
        outer: CURRENT.replace(Some(name)),
    };
    crash::panic_point(name);
    work()
}

/// Returns the name of the background task that this thread is running.
pub fn current() -> Option<&'static str> {
    CURRENT.get()
}

/// Calls `handler` with the name of any background task that unwinds. The panic hook alone would
/// miss a panic that the task has received from another thread. Only the first call has an effect.
pub fn on_unwind(handler: fn(&'static str)) {
    ON_UNWIND.get_or_init(|| handler);
}

struct Scope {
    name: &'static str,
    outer: Option<&'static str>,
}

impl Drop for Scope {
    fn drop(&mut self) {
        if thread::panicking()
            && let Some(handler) = ON_UNWIND.get()
        {
            handler(self.name);
        }
        CURRENT.set(self.outer);
    }
}
