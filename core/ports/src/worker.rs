//! The loop that runs a background task.
//!
//! A [`Worker`] defines one step of a task. [`run`] decides when the next step starts and reports
//! failures. To stop a worker, drop the future that [`run`] returns.

use std::time::Duration;

use crate::{
    env::{Env, tick},
    peer::{Class, RequestError},
    retry::RetryPolicy,
};

/// The longest delay after a failure, unless the worker's interval is longer. It is short so that
/// work resumes soon after an election.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// The longest result of [`pause_after`], so that one stalled step does not stall the whole task.
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The result of a successful step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkerState {
    /// More work is ready, so the next step starts immediately.
    Busy,
    /// No work is ready.
    Idle,
}

/// A background task that runs in steps.
pub trait Worker: Send {
    /// Identifies the task in the log.
    const NAME: &'static str;

    /// Returns the time between steps while the worker is idle.
    fn interval(&self) -> Duration;

    /// Performs one step.
    fn work(&mut self) -> impl Future<Output = Result<WorkerState, RequestError>> + Send;
}

/// Runs the steps of `worker`, starting immediately, and never returns. Only the first of several
/// consecutive failures is logged.
pub async fn run<W: Worker>(env: &dyn Env, mut worker: W) {
    let mut failures = 0_u32;
    loop {
        let result = worker.work().await;
        let interval = worker.interval();
        match result {
            Ok(state) => {
                failures = 0;
                if state == WorkerState::Idle {
                    tick(env, interval).await;
                }
            }
            Err(error) => {
                if failures == 0 {
                    log_failure(W::NAME, &error);
                }
                failures = failures.saturating_add(1);
                let policy = RetryPolicy::new(interval, interval.max(RETRY_DELAY_MAX));
                env.sleep(policy.delay(failures)).await;
            }
        }
    }
}

/// Returns how long a pass over the whole archive pauses after a step that took `elapsed`. The pass
/// then works for a quarter of the time, and slows down when the node is busy.
pub fn pause_after(elapsed: Duration) -> Duration {
    (elapsed * 3).min(PAUSE_MAX)
}

fn log_failure(worker: &str, error: &RequestError) {
    // Retryable errors are normal during startup and elections.
    if error.class == Class::Retry {
        tracing::info!(worker, code = %error.code, %error, "background task postponed");
    } else {
        tracing::warn!(worker, code = %error.code, %error, "background task failed");
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use pacsvault_model::ids::WallMillis;
    use parking_lot::Mutex;

    use super::*;
    use crate::{
        BoxFuture,
        env::{Job, MonoTime},
        peer::ErrorCode,
    };

    /// Records each sleep in milliseconds, and ends it immediately.
    #[derive(Default)]
    struct RecordingEnv(Mutex<Vec<u128>>);

    impl Env for RecordingEnv {
        fn now(&self) -> MonoTime {
            MonoTime::default()
        }
        fn wall(&self) -> WallMillis {
            WallMillis(0)
        }
        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
            self.0.lock().push(duration.as_millis());
            Box::pin(async {})
        }
        fn spawn(&self, _task: BoxFuture<'static, ()>) {}
        fn run_blocking(&self, _job: Job) {}
        fn random(&self) -> u64 {
            0
        }
    }

    /// Returns the given states in order, and fails for `None`.
    struct ScriptedWorker(std::vec::IntoIter<Option<WorkerState>>);

    impl Worker for ScriptedWorker {
        const NAME: &'static str = "scripted";

        fn interval(&self) -> Duration {
            Duration::from_millis(600)
        }

        async fn work(&mut self) -> Result<WorkerState, RequestError> {
            let Some(step) = self.0.next() else {
                return std::future::pending().await;
            };
            step.ok_or_else(|| RequestError::new(Class::Retry, ErrorCode::Timeout, "test error"))
        }
    }

    #[test]
    fn pause_depends_on_the_results_of_recent_steps() {
        use WorkerState::{Busy, Idle};
        let env = RecordingEnv::default();
        let steps = vec![Some(Idle), None, None, None, Some(Busy), None];
        let running = run(&env, ScriptedWorker(steps.into_iter()));
        assert!(running.now_or_never().is_none());
        let sleeps_ms = env.0.into_inner();
        assert_eq!(sleeps_ms, [600, 600, 1_200, 2_000, 600]);
    }
}
