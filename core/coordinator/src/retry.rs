//! Retries an entire write from its first byte, as long as a retry is safe and may succeed.
//!
//! # Invariants
//!
//! - There are at most [`ATTEMPTS_MAX`] attempts. No retry is scheduled later than [`RETRY_WINDOW`]
//!   after the first attempt started.
//! - All attempts write the same bytes under the same key. If that content is already the key's
//!   newest version, the attempt returns that version. A duplicate version is created only if
//!   another writer stored different content in between, or if the first copy has since lost
//!   durability.
//! - If the outcome of any attempt is unknown and none was acknowledged, the error class is
//!   `Unknown`.

use std::time::Duration;

use pacsvault_ports::{
    env::Env,
    peer::{Class, ErrorCode, RequestError},
    retry::RetryPolicy,
};

/// The maximum number of attempts per write. The backoff between them totals about three seconds,
/// which is longer than an election. Each attempt also has the coordinator's own deadline of 30 s.
pub const ATTEMPTS_MAX: u32 = 6;
/// No retry is scheduled once this much time has passed since the first attempt started.
pub const RETRY_WINDOW: Duration = Duration::from_secs(60);
/// A write that repeatedly lacks nodes is not retried if the next attempt would end later than this.
const SHORTAGE_WINDOW: Duration = Duration::from_secs(9);
const RETRY: RetryPolicy =
    RetryPolicy::new(Duration::from_millis(100), Duration::from_millis(102_400));

/// A write that was acknowledged, and how many attempts it took.
#[derive(Debug, Clone)]
pub struct RetriedWrite<T> {
    /// The result of the successful attempt.
    pub value: T,
    /// The number of attempts, including the successful one.
    pub attempts: u32,
}

/// Calls `attempt` until the write to `key` is acknowledged or a retry cannot help. Before each
/// retry, `can_retry` is called to check that the content can be read again.
///
/// # Errors
///
/// If the class is `Unknown`, the write may have been stored, and it is safe to retry. For all
/// other classes, nothing was stored.
pub async fn retry_write<
    T,
    A: Future<Output = Result<T, RequestError>>,
    B: Future<Output = bool>,
>(
    env: &dyn Env,
    key: &(dyn std::fmt::Display + Sync),
    can_retry: impl Fn() -> B,
    mut attempt: impl FnMut() -> A,
) -> Result<RetriedWrite<T>, RequestError> {
    let started_at = env.now().0;
    let mut unknown_outcome: Option<RequestError> = None;
    let mut attempts = 1;
    loop {
        let attempt_started_at = env.now().0;
        let error = match attempt().await {
            Ok(value) => return Ok(RetriedWrite { value, attempts }),
            Err(error) => error,
        };
        if error.class == Class::Unknown {
            unknown_outcome = Some(error.clone());
        }
        let now = env.now().0;
        let elapsed = now.saturating_sub(started_at);
        let pause = backoff(attempts, env.random());
        let next_attempt_end = elapsed + pause + now.saturating_sub(attempt_started_at);
        let is_lasting_shortage =
            is_shortage(error.code) && attempts > 1 && next_attempt_end > SHORTAGE_WINDOW;
        let should_retry = is_retryable(error.class)
            && !is_outage(error.code)
            && !is_lasting_shortage
            && attempts < ATTEMPTS_MAX
            && elapsed < RETRY_WINDOW;
        if !should_retry || !can_retry().await {
            return Err(final_error(error, unknown_outcome, attempts));
        }
        tracing::info!(%key, attempts, code = %error.code, reason = %error, "write failed; retrying");
        env.sleep(pause).await;
        attempts += 1;
    }
}

/// Returns whether a request that failed with `class` may succeed if it is retried later.
pub fn is_retryable(class: Class) -> bool {
    match class {
        Class::Retry | Class::Unknown | Class::Exhausted => true,
        Class::Reject | Class::NotFound | Class::Corrupt | Class::Bug => false,
    }
}

/// Returns whether `code` reports an outage for whose end the coordinator has already waited about as
/// long as all retries would. Such a write is not retried.
pub fn is_outage(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::NoLeader | ErrorCode::NodesUnresponsive | ErrorCode::SiteIsolated
    )
}

/// Returns whether `code` reports that the layout has too few writable nodes. Such a write is retried
/// at least once, and then only briefly.
pub fn is_shortage(code: ErrorCode) -> bool {
    code == ErrorCode::NoWritableVolumes
}

/// Returns the delay before attempt number `attempt + 1`.
pub fn backoff(attempt: u32, random: u64) -> Duration {
    RETRY.jittered_delay(attempt, random)
}

/// Combines the errors of all attempts into the error of the write.
fn final_error(
    last: RequestError,
    unknown_outcome: Option<RequestError>,
    attempts: u32,
) -> RequestError {
    let attempts_suffix = if attempts == 1 {
        String::new()
    } else {
        format!(" (after {attempts} attempts)")
    };
    match unknown_outcome {
        Some(unknown_error) if last.class != Class::Unknown => {
            pacsvault_model::sometimes!(
                "recovery: write outcome stayed unknown despite a later error"
            );
            let message = format!(
                "an earlier attempt may have stored the object ({unknown_error}); the last \
                 attempt failed: {last}{attempts_suffix}"
            );
            RequestError::new(Class::Unknown, ErrorCode::UnknownOutcome, message)
        }
        _ => RequestError::new(last.class, last.code, format!("{last}{attempts_suffix}")),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::future::ready;

    use futures::future::BoxFuture;
    use pacsvault_model::ids::WallMillis;
    use pacsvault_ports::env::{Job, MonoTime};
    use parking_lot::Mutex;

    use super::*;

    /// An environment whose clock advances only through `sleep`.
    #[derive(Default)]
    pub struct VirtualTimeEnv(Mutex<Duration>);

    impl Env for VirtualTimeEnv {
        fn now(&self) -> MonoTime {
            MonoTime(*self.0.lock())
        }

        fn wall(&self) -> WallMillis {
            WallMillis(0)
        }

        fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
            *self.0.lock() += duration;
            Box::pin(ready(()))
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {}

        fn run_blocking(&self, _: Job) {}

        fn random(&self) -> u64 {
            0
        }
    }

    fn test_error(class: Class) -> RequestError {
        RequestError::new(class, ErrorCode::Internal, "test error")
    }

    #[test]
    fn unknown_outcome_is_never_reported_as_definite_failure() {
        for class in [
            Class::Retry,
            Class::Reject,
            Class::Exhausted,
            Class::Unknown,
        ] {
            assert_eq!(
                final_error(test_error(class), Some(test_error(Class::Unknown)), 3).class,
                Class::Unknown,
                "{class:?}"
            );
        }
        assert_eq!(
            final_error(test_error(Class::Retry), None, 3).class,
            Class::Retry
        );
        assert_eq!(
            final_error(test_error(Class::Retry), None, 3).message,
            "test error (after 3 attempts)"
        );
    }

    #[test]
    fn backoff_grows_within_bounds() {
        let mut previous = Duration::ZERO;
        for attempt in 1..ATTEMPTS_MAX {
            let shortest = backoff(attempt, 0);
            assert!(shortest > previous && backoff(attempt, u64::MAX) < shortest * 2);
            previous = shortest;
        }
        assert!(backoff(u32::MAX, u64::MAX) < Duration::from_secs(200));
    }

    /// Runs a write whose attempts each take `duration` and fail with `classes` in order. `None` is
    /// a success, and the last entry repeats. Returns the result and the number of attempts.
    async fn run_scripted_write(
        duration: Duration,
        classes: &[Option<Class>],
    ) -> (Result<RetriedWrite<()>, RequestError>, usize) {
        let env = VirtualTimeEnv::default();
        let mut attempt_count = 0;
        let key = "main/1.2/1.3/1.4";
        let attempt = || {
            let delay = env.sleep(duration);
            let outcome = classes[attempt_count.min(classes.len() - 1)];
            attempt_count += 1;
            async move {
                delay.await;
                outcome.map_or(Ok(()), |class| Err(test_error(class)))
            }
        };
        let result = retry_write(&env, &key, async || true, attempt).await;
        (result, attempt_count)
    }

    #[tokio::test]
    async fn retries_stop_at_success_or_permanent_error() {
        type Row<'a> = (&'a [Option<Class>], Result<u32, Class>, usize);
        let rows: [Row<'_>; 4] = [
            (&[Some(Class::Retry), Some(Class::Unknown), None], Ok(3), 3),
            (
                &[Some(Class::Retry), Some(Class::Reject)],
                Err(Class::Reject),
                2,
            ),
            (
                &[Some(Class::Unknown), Some(Class::Reject)],
                Err(Class::Unknown),
                2,
            ),
            (&[Some(Class::Retry)], Err(Class::Retry), 6),
        ];
        for (classes, expected, attempts) in rows {
            let (result, attempt_count) = run_scripted_write(Duration::ZERO, classes).await;
            assert_eq!(
                result
                    .map(|value| value.attempts)
                    .map_err(|error| error.class),
                expected
            );
            assert_eq!(attempt_count, attempts, "{classes:?}");
        }
    }

    #[tokio::test]
    async fn retries_stop_after_retry_window() {
        assert_eq!(
            run_scripted_write(Duration::from_secs(25), &[Some(Class::Exhausted)])
                .await
                .1,
            3
        );
    }
}
