//! The clocks, randomness and task scheduling of one node.

use std::{sync::Arc, time::Duration};

use futures::future::{Either, select};
use pacsvault_model::ids::WallMillis;

use crate::BoxFuture;

/// A monotonic instant: time since this process (or simulated node) started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct MonoTime(pub Duration);

/// A unit of blocking work.
pub type Job = Box<dyn FnOnce() + Send>;

/// Provides clocks, randomness and tasks. A node runs all of its work through its `Env`, so that
/// killing a simulated node cancels all of that work.
pub trait Env: Send + Sync + 'static {
    /// Returns the monotonic time, which never decreases.
    fn now(&self) -> MonoTime;
    /// Returns the wall-clock time, which can jump or be wrong by hours. Liveness may depend on it,
    /// but safety must not.
    fn wall(&self) -> WallMillis;
    /// Resolves after `duration` of monotonic time.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;
    /// Spawns a task that runs until it completes or the node stops. [`crate::task`] determines the
    /// effect of a panic in it.
    fn spawn(&self, task: BoxFuture<'static, ()>);
    /// Runs blocking work outside the async worker threads. The simulator runs the job in a single
    /// step, after a seeded delay.
    fn run_blocking(&self, job: Job);
    /// Returns 64 random bits.
    fn random(&self) -> u64;
}

pub type SharedEnv = Arc<dyn Env>;

/// Waits up to `limit` for `future`. On a timeout, drops the future and returns `None`.
pub async fn timeout<T>(
    env: &dyn Env,
    limit: Duration,
    future: impl Future<Output = T> + Send,
) -> Option<T> {
    let sleep = env.sleep(limit);
    match select(std::pin::pin!(future), sleep).await {
        Either::Left((value, _)) => Some(value),
        Either::Right(((), _)) => None,
    }
}

/// Sleeps until the next iteration of a loop that runs every `period`.
///
/// The sleep ends when the monotonic time is a multiple of `period`, so that the loops of an idle
/// process wake up together. It lasts between 1/8 and 9/8 of `period`.
pub fn tick(env: &dyn Env, period: Duration) -> BoxFuture<'static, ()> {
    env.sleep(until_tick(env.now(), period))
}

fn until_tick(now: MonoTime, period: Duration) -> Duration {
    let min_sleep = period / 8;
    let phase_nanos = (now.0 + min_sleep)
        .as_nanos()
        .checked_rem(period.as_nanos())
        .unwrap_or(0);
    min_sleep + period - Duration::from_nanos(u64::try_from(phase_nanos).unwrap_or(0))
}

/// Runs `work` under [`Env::run_blocking`] and waits for its result. Returns `None` if the node
/// stops first. Dropping the future does not cancel the work.
pub async fn blocking<T: Send + 'static>(
    env: &dyn Env,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = futures::channel::oneshot::channel();
    env.run_blocking(Box::new(move || {
        // The caller may have dropped the receiver. The work runs regardless.
        let _ = sender.send(work());
    }));
    receiver.await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_align_to_period_without_repeating() {
        let millis = Duration::from_millis;
        for (now, expected) in [(0, 1_000), (3_002, 998), (3_600, 400), (3_999, 1_001)] {
            assert_eq!(
                until_tick(MonoTime(millis(now)), millis(1_000)),
                millis(expected)
            );
        }
        assert_eq!(
            until_tick(MonoTime(millis(7)), Duration::ZERO),
            Duration::ZERO
        );
    }
}
