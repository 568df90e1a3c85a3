//! Decides when each study is compared with the catalog and filled. All times are monotonic.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::ids::ObjectScope;
use pacsvault_ports::retry::RetryPolicy;

/// A fill waits until its study has not been used for this long. It then does not compete with the
/// client, and does not fetch the shards that a reader is about to offer.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// The longest time by which continued use postpones a fill.
const POSTPONEMENT_MAX: Duration = Duration::from_secs(30);
const RETRY: RetryPolicy = RetryPolicy::new(Duration::from_secs(1), Duration::from_secs(256));
const FAILURES_MAX: u32 = 8;
/// The number of waiting studies above which further studies are ignored.
const JOBS_MAX: usize = 4_096;

struct Job {
    due: Duration,
    latest: Duration,
    failures: u32,
}

#[derive(Default)]
pub(crate) struct Schedule {
    jobs: BTreeMap<ObjectScope, Job>,
}

impl Schedule {
    /// Schedules a study that a client is using.
    pub(crate) fn after_use(&mut self, study: ObjectScope, now: Duration) {
        if let Some(job) = self.job(study, now + POSTPONEMENT_MAX) {
            job.due = job.latest.min(now + QUIET_PERIOD);
        }
    }

    /// Schedules a study that has changed, unless it is already waiting.
    pub(crate) fn after_change(&mut self, study: ObjectScope, now: Duration) {
        self.job(study, now);
    }

    pub(crate) fn immediately(&mut self, study: ObjectScope, now: Duration) {
        if let Some(job) = self.job(study, now) {
            job.due = job.due.min(now);
            job.latest = job.due;
        }
    }

    /// Schedules another attempt, unless there have been too many failures.
    pub(crate) fn retry(&mut self, study: ObjectScope, failures: u32, now: Duration) {
        if failures <= FAILURES_MAX
            && let Some(job) = self.job(study, now + RETRY.delay(failures + 1))
        {
            job.failures = failures;
        }
    }

    /// Removes the study that has been due the longest, and returns it with its failure count.
    pub(crate) fn take_due(&mut self, now: Duration) -> Option<(ObjectScope, u32)> {
        let due = self.jobs.iter().filter(|(_, job)| job.due <= now);
        let study = due.min_by_key(|(_, job)| job.due)?.0.clone();
        let job = self.jobs.remove(&study)?;
        Some((study, job.failures))
    }

    pub(crate) fn pending_count(&self) -> u64 {
        self.jobs.len() as u64
    }

    fn job(&mut self, study: ObjectScope, due: Duration) -> Option<&mut Job> {
        if self.jobs.len() >= JOBS_MAX {
            return self.jobs.get_mut(&study);
        }
        Some(self.jobs.entry(study).or_insert(Job {
            due,
            latest: due,
            failures: 0,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continued_use_postpones_fill_for_limited_time() {
        let study: ObjectScope = "main/1.2".parse().expect("a study");
        let mut schedule = Schedule::default();
        let started_at = (0..60).map(Duration::from_secs).find(|now| {
            schedule.after_use(study.clone(), *now);
            schedule.after_change(study.clone(), *now);
            schedule.take_due(*now).is_some()
        });
        assert_eq!(started_at, Some(POSTPONEMENT_MAX));
    }
}
