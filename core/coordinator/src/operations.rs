//! Counts the recent outcomes of client operations, which the health checks use as evidence.
//!
//! An operation consists of steps in which the coordinator waits for the cluster. The time between
//! steps belongs to the client, so a slow client never makes an operation appear to be stuck.
//!
//! # Invariants
//!
//! - An invalid or denied request counts as neither a success nor a failure.
//! - Only error codes are kept, because messages can identify a study.
//! - Memory is bounded by one bucket for each second of [`OPERATION_WINDOW`], and one entry for
//!   each step in progress.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use pacsvault_model::samples::Samples;
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, RequestError},
};
use parking_lot::{Mutex, MutexGuard};

/// The period for which outcomes are kept. A step that takes longer than this is stuck.
pub const OPERATION_WINDOW: Duration = Duration::from_secs(45);
/// A step that its client abandons after at least this time counts as a timeout.
const ABANDONED_AFTER: Duration = Duration::from_secs(10);
/// The longest time for which a [`FailureStreak`] is kept after its latest failure.
const STREAK_AGE_MAX: Duration = Duration::from_secs(15 * 60);

/// A kind of client operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Store,
    Read,
    /// A search or a listing.
    Search,
}

/// The outcomes of one kind of operation within [`OPERATION_WINDOW`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OperationCounts {
    pub succeeded: u64,
    /// Includes older failures if infrequent attempts have kept failing since the last success.
    pub failed: u64,
    /// The successful writes that missed their durability target.
    pub degraded: u64,
    /// The operations that have been waiting for the cluster for the whole window.
    pub stuck: u64,
    pub last_error: Option<ErrorCode>,
}

/// Records the outcomes of the operations of one coordinator.
pub struct OperationTracker {
    env: SharedEnv,
    /// The history of each [`Operation`], indexed by its discriminant.
    histories: [Mutex<History>; 3],
}

#[derive(Default)]
struct History {
    /// The outcomes by second of monotonic time, oldest first.
    buckets: VecDeque<(u64, OperationCounts)>,
    /// The start time of each step in progress.
    steps: BTreeMap<u64, Duration>,
    next_step_id: u64,
    streak: Option<FailureStreak>,
    successes: Samples,
}

/// The failures since the last success.
///
/// A modality may retry only every few minutes. Its failures are therefore reported until its next
/// attempt is overdue, so that the cluster does not appear to recover between the attempts.
#[derive(Clone, Copy)]
struct FailureStreak {
    count: u64,
    last_error: ErrorCode,
    last_failed_at: Duration,
    longest_gap: Duration,
}

impl FailureStreak {
    fn extend(previous: Option<Self>, now: Duration, code: ErrorCode) -> Self {
        let previous = previous.filter(|streak| now <= streak.last_failed_at + STREAK_AGE_MAX);
        Self {
            count: previous.map_or(1, |streak| streak.count + 1),
            last_error: code,
            last_failed_at: now,
            longest_gap: previous.map_or(Duration::ZERO, |streak| {
                streak
                    .longest_gap
                    .max(now.saturating_sub(streak.last_failed_at))
            }),
        }
    }

    fn awaits_next_attempt(&self, now: Duration) -> bool {
        self.longest_gap > OPERATION_WINDOW
            && now <= self.last_failed_at + (self.longest_gap * 2).min(STREAK_AGE_MAX)
    }
}

impl History {
    fn expire(&mut self, now: Duration) {
        let oldest_second = now.saturating_sub(OPERATION_WINDOW).as_secs();
        self.buckets.retain(|(second, _)| *second >= oldest_second);
    }
}

impl OperationTracker {
    pub(crate) fn new(env: SharedEnv) -> Arc<Self> {
        Arc::new(Self {
            env,
            histories: Default::default(),
        })
    }

    /// Returns the recent outcomes of `operation`.
    pub fn counts(&self, operation: Operation) -> OperationCounts {
        let now = self.env.now().0;
        let mut history = self.history(operation);
        history.expire(now);
        let mut total = OperationCounts::default();
        for (_, counts) in &history.buckets {
            total.succeeded += counts.succeeded;
            total.failed += counts.failed;
            total.degraded += counts.degraded;
            total.last_error = counts.last_error.or(total.last_error);
        }
        if let Some(streak) = history
            .streak
            .filter(|streak| streak.awaits_next_attempt(now))
        {
            total.failed = total.failed.max(streak.count);
            total.last_error = Some(streak.last_error);
        }
        let is_stuck = |started_at: &&Duration| **started_at + OPERATION_WINDOW <= now;
        total.stuck = history.steps.values().filter(is_stuck).count() as u64;
        total
    }

    /// Returns the recent history of the successes of `operation`.
    pub fn samples(&self, operation: Operation) -> Vec<u64> {
        self.history(operation)
            .successes
            .until(self.env.now().0)
            .amounts
    }

    /// Records that `operation` failed, unless the caller caused the error. A front end calls this
    /// for a request that it rejects without involving the coordinator.
    pub fn record_error(&self, operation: Operation, error: &RequestError) {
        if is_service_failure(error) {
            self.record_failure(operation, error.code);
        }
    }

    pub(crate) fn record_success(&self, operation: Operation, is_degraded: bool) {
        self.history(operation).streak = None;
        self.history(operation).successes.add(self.env.now().0, 1);
        self.update(operation, |counts| {
            counts.succeeded += 1;
            counts.degraded += u64::from(is_degraded);
        });
    }

    /// Starts a step of `operation`.
    pub(crate) fn begin(self: &Arc<Self>, operation: Operation) -> Step {
        let mut history = self.history(operation);
        let id = history.next_step_id;
        history.next_step_id += 1;
        history.steps.insert(id, self.env.now().0);
        Step {
            tracker: self.clone(),
            operation,
            id,
            has_ended: false,
        }
    }

    fn record_failure(&self, operation: Operation, code: ErrorCode) {
        self.update(operation, |counts| {
            counts.failed += 1;
            counts.last_error = Some(code);
        });
        let mut history = self.history(operation);
        history.streak = Some(FailureStreak::extend(
            history.streak,
            self.env.now().0,
            code,
        ));
    }

    fn update(&self, operation: Operation, change: impl FnOnce(&mut OperationCounts)) {
        let mut history = self.history(operation);
        let now = self.env.now().0;
        match history.buckets.back_mut() {
            Some((second, counts)) if *second == now.as_secs() => change(counts),
            Some(_) | None => {
                let mut counts = OperationCounts::default();
                change(&mut counts);
                history.expire(now);
                history.buckets.push_back((now.as_secs(), counts));
            }
        }
    }

    fn history(&self, operation: Operation) -> MutexGuard<'_, History> {
        self.histories[operation as usize].lock()
    }
}

/// A wait for the cluster. Dropping it without a result means that the client abandoned it.
pub(crate) struct Step {
    tracker: Arc<OperationTracker>,
    operation: Operation,
    id: u64,
    has_ended: bool,
}

impl Step {
    /// Ends a step after which the operation continues unless `result` is an error.
    pub(crate) fn end<T>(mut self, result: Result<T, RequestError>) -> Result<T, RequestError> {
        self.has_ended = true;
        result.inspect_err(|error| self.tracker.record_error(self.operation, error))
    }

    /// Ends the last step of an operation.
    pub(crate) fn complete<T>(self, result: Result<T, RequestError>) -> Result<T, RequestError> {
        if result.is_ok() {
            self.tracker.record_success(self.operation, false);
        }
        self.end(result)
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        let started_at = self.tracker.history(self.operation).steps.remove(&self.id);
        let has_timed_out = |started_at| started_at + ABANDONED_AFTER <= self.tracker.env.now().0;
        if !self.has_ended && started_at.is_some_and(has_timed_out) {
            self.tracker
                .record_failure(self.operation, ErrorCode::Timeout);
        }
    }
}

/// Returns whether `error` shows a problem of the cluster or of this process, as opposed to a
/// problem of the request.
fn is_service_failure(error: &RequestError) -> bool {
    match error.class {
        Class::NotFound => false,
        Class::Reject => matches!(
            error.code,
            ErrorCode::KeysUnavailable
                | ErrorCode::DecryptionFailed
                | ErrorCode::ClockSkew
                | ErrorCode::WriteExpired
                | ErrorCode::UntrustedCertificate
                | ErrorCode::CertificateExpired
                | ErrorCode::InsufficientRedundancy
                | ErrorCode::NoWritableVolumes
                | ErrorCode::SearchUnavailable
        ),
        Class::Retry | Class::Unknown | Class::Corrupt | Class::Exhausted | Class::Bug => {
            !matches!(
                error.code,
                ErrorCode::UploadStalled | ErrorCode::Conflict | ErrorCode::QuotaExceeded
            )
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use pacsvault_model::ids::WallMillis;
    use pacsvault_ports::{
        BoxFuture,
        env::{Env, Job, MonoTime},
    };

    use super::*;

    /// A monotonic clock, in seconds, that the test sets.
    #[derive(Default)]
    struct ManualClock(AtomicU64);

    impl Env for ManualClock {
        fn now(&self) -> MonoTime {
            MonoTime(Duration::from_secs(self.0.load(Ordering::Relaxed)))
        }

        fn wall(&self) -> WallMillis {
            unreachable!("the tracker uses only the monotonic clock")
        }

        fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
            unreachable!("the tracker never waits")
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {}

        fn run_blocking(&self, _: Job) {}

        fn random(&self) -> u64 {
            0
        }
    }

    #[test]
    fn only_recent_service_failures_are_counted() {
        let clock = Arc::new(ManualClock::default());
        let tracker = OperationTracker::new(clock.clone());
        for (class, code) in [
            (Class::Retry, ErrorCode::NoLeader),
            (Class::Reject, ErrorCode::KeysUnavailable),
            (Class::Reject, ErrorCode::PermissionDenied),
            (Class::NotFound, ErrorCode::NotFound),
            (Class::Retry, ErrorCode::UploadStalled),
        ] {
            tracker.record_error(Operation::Store, &RequestError::new(class, code, ""));
        }
        let counts = tracker.counts(Operation::Store);
        assert_eq!(counts.failed, 2);
        assert_eq!(counts.last_error, Some(ErrorCode::KeysUnavailable));
        assert_eq!(tracker.counts(Operation::Read), OperationCounts::default());
        clock.0.store(46, Ordering::Relaxed);
        assert_eq!(tracker.counts(Operation::Store), OperationCounts::default());
    }

    #[test]
    fn infrequent_failures_are_reported_between_attempts() {
        let clock = Arc::new(ManualClock::default());
        let tracker = OperationTracker::new(clock.clone());
        let failures_at = |second: u64| {
            clock.0.store(second, Ordering::Relaxed);
            tracker.counts(Operation::Store).failed
        };
        tracker.record_failure(Operation::Store, ErrorCode::Timeout);
        assert_eq!(failures_at(300), 0);
        tracker.record_failure(Operation::Store, ErrorCode::Timeout);
        assert_eq!(failures_at(600), 2);
        assert_eq!(failures_at(901), 0);
        tracker.record_failure(Operation::Store, ErrorCode::Timeout);
        assert_eq!(failures_at(1_000), 3);
        tracker.record_success(Operation::Store, false);
        assert_eq!(failures_at(1_000), 0);
    }

    #[test]
    fn stuck_step_becomes_a_failure_when_it_is_abandoned() {
        let clock = Arc::new(ManualClock::default());
        let tracker = OperationTracker::new(clock.clone());
        let step = tracker.begin(Operation::Read);
        clock.0.store(45, Ordering::Relaxed);
        // A step that is canceled immediately is not a failure.
        drop(tracker.begin(Operation::Read));
        assert_eq!(tracker.counts(Operation::Read).stuck, 1);
        drop(step);
        assert_eq!(tracker.counts(Operation::Read).stuck, 0);
        assert_eq!(tracker.counts(Operation::Read).failed, 1);
    }
}
