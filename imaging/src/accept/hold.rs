//! Delays the refusal of a request while its cause may be temporary.
//!
//! A modality aborts its whole job after one failure status, but waits 30 seconds or more for a
//! response. An election, a restart or a path failover ends within that time.

use std::time::Duration;

use pacsvault_coordinator::retry::is_retryable;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use tokio::time::{Instant, sleep, timeout_at};

const HOLD_MAX: Duration = Duration::from_secs(25);
const PAUSE: Duration = Duration::from_millis(500);

/// The time until which the steps of one request are repeated.
#[derive(Debug, Clone, Copy)]
pub struct Hold(Instant);

impl Hold {
    /// Returns the hold for a request that arrives now.
    pub fn begin() -> Self {
        Self(Instant::now() + HOLD_MAX)
    }

    /// Returns a hold that repeats nothing.
    pub fn none() -> Self {
        Self(Instant::now())
    }

    /// Returns the output of `future`, or `None` if the hold ends first.
    pub(crate) async fn limit<F: Future>(self, future: F) -> Option<F::Output> {
        timeout_at(self.0, Box::pin(future)).await.ok()
    }

    /// Runs `attempt`, and repeats it after temporary errors.
    ///
    /// # Errors
    /// Returns the error of the last attempt that has ended.
    pub async fn run<T, F: Future<Output = Result<T, RequestError>>>(
        self,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, RequestError> {
        let first = attempt().await;
        self.resume(first, || std::future::ready(true), attempt)
            .await
    }

    /// Like [`Hold::run`], after a first attempt with this `result`. `can_repeat` returns whether
    /// another attempt is possible.
    pub(super) async fn resume<T, F, C>(
        self,
        mut result: Result<T, RequestError>,
        can_repeat: impl Fn() -> C,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T, RequestError>
    where
        F: Future<Output = Result<T, RequestError>>,
        C: Future<Output = bool>,
    {
        loop {
            let mut error = match result {
                Err(error) if is_temporary(&error) => error,
                result => return result,
            };
            if Instant::now() + 2 * PAUSE > self.0 || !can_repeat().await {
                return Err(error);
            }
            sleep(PAUSE).await;
            let Some(next) = self.limit(attempt()).await else {
                // The canceled attempt may still be committed.
                error.class = Class::Unknown;
                return Err(error);
            };
            result = next;
        }
    }
}

/// A sender that is too slow or has used its quota gains nothing by waiting, and occupies memory.
fn is_temporary(error: &RequestError) -> bool {
    is_retryable(error.class)
        && !matches!(
            error.code,
            ErrorCode::UploadStalled | ErrorCode::QuotaExceeded
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_temporary_error_is_held() {
        // The class of the error, its duration, the duration of an attempt, and the result.
        for (class, outage_s, attempt_s, expected) in [
            (Class::Retry, 20, 0, (true, 20)),
            (Class::Retry, 60, 0, (false, 24)),
            (Class::Retry, 60, 9, (false, 25)),
            (Class::Reject, 20, 0, (false, 0)),
        ] {
            let started_at = Instant::now();
            let attempt = || async {
                sleep(Duration::from_secs(attempt_s)).await;
                let error = RequestError::new(class, ErrorCode::NoLeader, "test");
                let has_ended = started_at.elapsed().as_secs() >= outage_s;
                has_ended.then_some(()).ok_or(error)
            };
            let result = Hold::begin().run(attempt).await;
            assert_eq!((result.is_ok(), started_at.elapsed().as_secs()), expected);
        }
    }
}
