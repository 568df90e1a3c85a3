//! Delays the next attempt after a failure.
//!
//! Each study has its own delay, so a study that cannot be packed does not block the others. If
//! several studies fail in a row, the cause is probably common to all of them. New packs are then
//! delayed for the whole cluster, because every failed attempt can leave orphan shards.

use std::time::Duration;

use pacsvault_model::config::PackingConfig;
use pacsvault_model::ids::ObjectScope;
use pacsvault_ports::retry::{Backoff, RetryPolicy, RetryState};

/// The number of studies that can fail in a row before all studies are delayed.
const FAILED_STUDIES_TOLERATED: u32 = 3;
/// How often the delay for all studies can double.
const COMMON_DOUBLINGS_MAX: u32 = 4;

#[derive(Default)]
pub(crate) struct PackRetries {
    studies: Backoff<ObjectScope>,
    /// The number of studies that have started to fail since the last activated pack.
    failed_studies: u32,
    common_retry_at: Duration,
}

impl PackRetries {
    pub(crate) fn failures(&self, study: &ObjectScope) -> Option<&RetryState> {
        self.studies.failing().get(study)
    }

    pub(crate) fn is_ready(&self, study: &ObjectScope, now: Duration) -> bool {
        self.studies.is_ready(study, now)
    }

    pub(crate) fn allows_new_packs(&self, now: Duration) -> bool {
        self.common_retry_at <= now
    }

    pub(crate) fn record_failure(
        &mut self,
        config: &PackingConfig,
        study: ObjectScope,
        cause: String,
        now: Duration,
    ) {
        let policy = RetryPolicy::new(config.retry_after, config.retry_after_max);
        if self.failures(&study).is_none() {
            if let Some(excess) = self.failed_studies.checked_sub(FAILED_STUDIES_TOLERATED) {
                self.common_retry_at = now + policy.delay(excess.min(COMMON_DOUBLINGS_MAX) + 1);
            }
            self.failed_studies = self.failed_studies.saturating_add(1);
        }
        self.studies.record_failure(study, policy, now, cause);
    }

    pub(crate) fn record_success(&mut self, study: &ObjectScope) {
        self.studies.remove(study);
        self.failed_studies = 0;
    }

    /// Ends all current delays, because the cause of the failures may have been removed.
    pub(crate) fn retry_now(&mut self) {
        self.common_retry_at = Duration::ZERO;
        self.studies.retry_now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fail(backoff: &mut PackRetries, number: u32) -> ObjectScope {
        let study: ObjectScope = format!("main/1.{number}")
            .parse()
            .expect("the scope is valid");
        let config = PackingConfig::default();
        backoff.record_failure(&config, study.clone(), String::new(), Duration::ZERO);
        study
    }

    #[test]
    fn repeated_failures_delay_only_their_study() {
        let mut backoff = PackRetries::default();
        for attempt in 0..40 {
            let study = fail(&mut backoff, 1);
            let delay = Duration::from_secs((5_u64 << attempt).min(3_600));
            assert!(!backoff.is_ready(&study, delay - Duration::from_millis(1)));
            assert!(backoff.is_ready(&study, delay));
            assert!(backoff.allows_new_packs(Duration::ZERO));
        }
    }

    #[test]
    fn failures_of_several_studies_delay_all_new_packs() {
        let mut backoff = PackRetries::default();
        for number in 0..=FAILED_STUDIES_TOLERATED {
            assert!(backoff.allows_new_packs(Duration::ZERO));
            fail(&mut backoff, number);
        }
        assert!(!backoff.allows_new_packs(Duration::ZERO));
    }
}
