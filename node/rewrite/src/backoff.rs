//! Delays the next attempt after a failure.
//!
//! Each job has its own delay, so one that fails does not block the others. If several jobs with the
//! same goal fail in a row, the cause is probably common to all of them. All writes for that goal
//! are then delayed, because every failed attempt can leave orphan shards.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::config::PackingConfig;
use pacsvault_ports::retry::{Backoff, RetryPolicy};

use crate::survey::{Goal, Job};

/// The number of jobs that can fail in a row before all jobs with their goal are delayed.
const FAILED_JOBS_TOLERATED: u32 = 3;
/// How often the delay for a goal can double.
const COMMON_DOUBLINGS_MAX: u32 = 4;

#[derive(Default)]
pub(crate) struct Retries {
    jobs: Backoff<Job>,
    /// The number of jobs that have started to fail since the last success.
    failed_jobs: BTreeMap<Goal, u32>,
    common_retry_at: BTreeMap<Goal, Duration>,
}

impl Retries {
    /// Returns the cause of the failure if the last attempt has failed.
    pub(crate) fn failure(&self, job: &Job) -> Option<&String> {
        self.jobs.failing().get(job).map(|state| &state.reason)
    }

    pub(crate) fn is_ready(&self, job: &Job, now: Duration) -> bool {
        self.jobs.is_ready(job, now)
    }

    pub(crate) fn allows_writes(&self, goal: &Goal, now: Duration) -> bool {
        self.common_retry_at
            .get(goal)
            .is_none_or(|time| *time <= now)
    }

    pub(crate) fn record_failure(
        &mut self,
        config: &PackingConfig,
        job: Job,
        cause: String,
        now: Duration,
    ) {
        let policy = RetryPolicy::new(config.retry_after, config.retry_after_max);
        if self.failure(&job).is_none() {
            let failed_jobs = self.failed_jobs.entry(job.goal.clone()).or_default();
            if let Some(excess) = failed_jobs.checked_sub(FAILED_JOBS_TOLERATED) {
                let delay = policy.delay(excess.min(COMMON_DOUBLINGS_MAX) + 1);
                self.common_retry_at.insert(job.goal.clone(), now + delay);
            }
            *failed_jobs = failed_jobs.saturating_add(1);
        }
        self.jobs.record_failure(job, policy, now, cause);
    }

    pub(crate) fn record_success(&mut self, job: &Job) {
        self.jobs.remove(job);
        self.failed_jobs.remove(&job.goal);
    }

    /// Ends all current delays, because the cause of the failures may have been removed.
    pub(crate) fn retry_now(&mut self) {
        self.common_retry_at.clear();
        self.jobs.retry_now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fail(backoff: &mut Retries, number: u32) -> Job {
        let job = Job::pack(&format!("main/1.{number}").parse().expect("a scope"));
        let config = PackingConfig::default();
        backoff.record_failure(&config, job.clone(), String::new(), Duration::ZERO);
        job
    }

    #[test]
    fn repeated_failures_delay_only_their_job() {
        let mut backoff = Retries::default();
        for attempt in 0..40 {
            let job = fail(&mut backoff, 1);
            let delay = Duration::from_secs((5_u64 << attempt).min(3_600));
            assert!(!backoff.is_ready(&job, delay - Duration::from_millis(1)));
            assert!(backoff.is_ready(&job, delay));
            assert!(backoff.allows_writes(&Goal::Pack, Duration::ZERO));
        }
    }

    #[test]
    fn failures_of_several_jobs_delay_only_their_goal() {
        let mut backoff = Retries::default();
        for number in 0..=FAILED_JOBS_TOLERATED {
            assert!(backoff.allows_writes(&Goal::Pack, Duration::ZERO));
            fail(&mut backoff, number);
        }
        assert!(!backoff.allows_writes(&Goal::Pack, Duration::ZERO));
        let other = Goal::Reencode("hot".parse().expect("a name"));
        assert!(backoff.allows_writes(&other, Duration::ZERO));
    }
}
