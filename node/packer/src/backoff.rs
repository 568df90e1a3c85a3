//! Delays the next attempt after a failure.
//!
//! Each study has its own delay, so a study that cannot be packed does not block the others. If
//! several studies fail in a row, the cause is probably common to all of them. New packs are then
//! delayed for the whole cluster, because every failed attempt can leave orphan shards.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::config::PackingConfig;
use pacsvault_model::ids::ObjectScope;

/// The most studies whose failures are remembered.
const STUDIES_MAX: usize = 4_096;
/// The number of studies that can fail in a row before all studies are delayed.
const FAILED_STUDIES_TOLERATED: u32 = 3;
/// How often the delay for all studies can double.
const COMMON_DOUBLINGS_MAX: u32 = 4;

/// The failures of a study since its last activated pack.
pub(crate) struct StudyFailures {
    pub count: u32,
    pub last_cause: String,
    retry_at: Duration,
}

#[derive(Default)]
pub(crate) struct Backoff {
    studies: BTreeMap<ObjectScope, StudyFailures>,
    /// The number of studies that have started to fail since the last activated pack.
    failed_studies: u32,
    common_retry_at: Duration,
}

impl Backoff {
    pub(crate) fn failures(&self, study: &ObjectScope) -> Option<&StudyFailures> {
        self.studies.get(study)
    }

    pub(crate) fn is_ready(&self, study: &ObjectScope, now: Duration) -> bool {
        self.failures(study)
            .is_none_or(|failures| failures.retry_at <= now)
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
        let delay = |doublings: u32| {
            let factor = 2_u32.saturating_pow(doublings);
            config
                .retry_after
                .saturating_mul(factor)
                .min(config.retry_after_max)
        };
        let earlier_count = self
            .studies
            .remove(&study)
            .map_or(0, |failures| failures.count);
        if earlier_count == 0 {
            if let Some(excess) = self.failed_studies.checked_sub(FAILED_STUDIES_TOLERATED) {
                self.common_retry_at = now + delay(excess.min(COMMON_DOUBLINGS_MAX));
            }
            self.failed_studies = self.failed_studies.saturating_add(1);
        }
        if self.studies.len() >= STUDIES_MAX {
            let earliest = self
                .studies
                .values()
                .map(|failures| failures.retry_at)
                .min();
            self.studies
                .retain(|_, failures| Some(failures.retry_at) != earliest);
        }
        let failures = StudyFailures {
            count: earlier_count.saturating_add(1),
            last_cause: cause,
            retry_at: now + delay(earlier_count),
        };
        self.studies.insert(study, failures);
    }

    pub(crate) fn record_success(&mut self, study: &ObjectScope) {
        self.studies.remove(study);
        self.failed_studies = 0;
    }

    /// Ends all current delays, because the cause of the failures may have been removed.
    pub(crate) fn retry_now(&mut self) {
        self.common_retry_at = Duration::ZERO;
        for failures in self.studies.values_mut() {
            failures.retry_at = Duration::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fail(backoff: &mut Backoff, number: u32) -> ObjectScope {
        let study: ObjectScope = format!("main/1.{number}")
            .parse()
            .expect("the scope is valid");
        let config = PackingConfig::default();
        backoff.record_failure(&config, study.clone(), String::new(), Duration::ZERO);
        study
    }

    #[test]
    fn repeated_failures_delay_only_their_study() {
        let mut backoff = Backoff::default();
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
        let mut backoff = Backoff::default();
        for number in 0..=FAILED_STUDIES_TOLERATED {
            assert!(backoff.allows_new_packs(Duration::ZERO));
            fail(&mut backoff, number);
        }
        assert!(!backoff.allows_new_packs(Duration::ZERO));
    }
}
