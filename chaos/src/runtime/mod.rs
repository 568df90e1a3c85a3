//! Implements openraft's `AsyncRuntime` with the simulator's executor, clock and randomness.
//!
//! # Invariants
//!
//! - Nothing here uses real time, threads or operating system randomness.
//! - A task belongs to the process of the task that spawned it.
//! - Channels and mutexes wake their waiters in FIFO order. The seed decides which woken task runs
//!   first.
//!
//! Tokio's oneshot channel, mpsc channel and mutex are plain data structures that need no Tokio
//! runtime. Tokio's watch channel is not used, because a thread-local random generator determines
//! its wakeup order.

mod channel;
mod instant;
#[cfg(test)]
mod tests;
mod watch;

use std::{
    fmt, io,
    panic::AssertUnwindSafe,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::FutureExt as _;
use openraft_rt::{AsyncRuntime, Instant as _, OptionalSend};
use tokio::sync::oneshot;

pub use channel::{SimMpsc, SimMutex, SimOneshot};
pub use instant::SimInstant;
pub use watch::SimWatch;

use crate::{
    exec::{Sim, Sleep, panic_message},
    rng::SimRng,
};

/// The simulated runtime. Inside a simulation only its associated functions are used. A value of
/// this type owns a separate simulation, which openraft's runtime test suite needs.
pub struct SimRuntime(Sim);

impl fmt::Debug for SimRuntime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SimRuntime")
    }
}

impl Drop for SimRuntime {
    fn drop(&mut self) {
        self.0.shutdown();
    }
}

/// The reason why a task did not return a value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The task panicked.
    #[error("task panicked: {0}")]
    Panic(String),
    /// The task's process was killed before the task finished.
    #[error("task was dropped with its node")]
    Dropped,
}

/// The error returned when a timeout expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("deadline has passed")]
pub struct Elapsed;

/// Waits for a task's result. Dropping the handle detaches the task.
#[derive(Debug)]
pub struct JoinHandle<T>(oneshot::Receiver<Result<T, JoinError>>);

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0)
            .poll(context)
            .map(|received| received.unwrap_or(Err(JoinError::Dropped)))
    }
}

/// A future with a deadline. The future is polled first, so that it wins a tie.
#[derive(Debug)]
pub struct Timeout<F> {
    future: Pin<Box<F>>,
    sleep: Sleep,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(value) = self.future.as_mut().poll(context) {
            return Poll::Ready(Ok(value));
        }
        Pin::new(&mut self.sleep)
            .poll(context)
            .map(|()| Err(Elapsed))
    }
}

impl AsyncRuntime for SimRuntime {
    type JoinError = JoinError;
    type JoinHandle<T: OptionalSend + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = SimInstant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = SimRng;
    type Mpsc = SimMpsc;
    type Watch = SimWatch;
    type Oneshot = SimOneshot;
    type Mutex<T: OptionalSend + 'static> = SimMutex<T>;

    fn spawn<T>(future: T) -> JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let (result_sender, handle) = oneshot::channel();
        let task = async move {
            match AssertUnwindSafe(future).catch_unwind().await {
                // The send fails only if the handle was dropped.
                Ok(value) => drop(result_sender.send(Ok(value))),
                Err(payload) => {
                    let text = panic_message(payload.as_ref());
                    drop(result_sender.send(Err(JoinError::Panic(text))));
                    std::panic::resume_unwind(payload);
                }
            }
        };
        Sim::current().spawn(Sim::current_process(), Box::pin(task));
        JoinHandle(handle)
    }

    fn sleep(duration: Duration) -> Sleep {
        Sim::current().sleep(Sim::current_process(), duration)
    }

    fn sleep_until(deadline: SimInstant) -> Sleep {
        Sim::current().sleep_until(Sim::current_process(), deadline.nanos())
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Timeout<F> {
        Self::timeout_at(SimInstant::now() + duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: SimInstant,
        future: F,
    ) -> Timeout<F> {
        Timeout {
            future: Box::pin(future),
            sleep: Self::sleep_until(deadline),
        }
    }

    fn is_panic(error: &JoinError) -> bool {
        matches!(error, JoinError::Panic(_))
    }

    fn thread_rng() -> SimRng {
        Sim::current().random(SimRng::fork)
    }

    fn new(_threads: usize) -> Self {
        Self(Sim::new(0))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let sim = Sim::current();
        let delay = sim.random(|rng| rng.micros(20, 400));
        let handle = Self::spawn(async move {
            Self::sleep(delay).await;
            work()
        });
        async { handle.await.map_err(io::Error::other) }
    }
}
