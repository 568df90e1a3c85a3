//! Bounds the number of audit records that failed authentications and denials can produce.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_ports::auth_failures::FailureCounter;
use parking_lot::Mutex;

/// The period to which a [`Quota`] applies.
const QUOTA_PERIOD: Duration = Duration::from_secs(3_600);

/// The failures that this node's guard has detected, and the records that it may still write.
#[derive(Default)]
pub struct Failures {
    pub counter: FailureCounter,
    pub denials: Quota,
    pub reports: Quota,
}

#[derive(Clone, Copy)]
pub struct Limits {
    pub per_subject: usize,
    pub total: usize,
}

/// Counts the records of each subject in one [`QUOTA_PERIOD`].
#[derive(Default)]
pub struct Quota(Mutex<QuotaUsage>);

#[derive(Default)]
struct QuotaUsage {
    started_at: Duration,
    total: usize,
    /// Every entry is positive, so there are at most [`Limits::total`] entries.
    by_subject: BTreeMap<String, usize>,
}

impl Quota {
    /// Reserves `records` for `subject` at the monotonic time `now`, unless that exceeds a limit.
    pub fn try_reserve(
        &self,
        limits: Limits,
        now: Duration,
        subject: String,
        records: usize,
    ) -> bool {
        let mut usage = self.0.lock();
        if now.saturating_sub(usage.started_at) >= QUOTA_PERIOD {
            *usage = QuotaUsage {
                started_at: now,
                ..QuotaUsage::default()
            };
        }
        let used = usage.by_subject.get(&subject).copied().unwrap_or(0);
        if used + records > limits.per_subject || usage.total + records > limits.total {
            return false;
        }
        if records > 0 {
            usage.by_subject.insert(subject, used + records);
            usage.total += records;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A client causes denials for ever new targets, to fill the log or to keep the denials of
    /// other clients out of it.
    #[test]
    fn quota_bounds_each_subject_and_the_total() {
        let limits = Limits {
            per_subject: 3,
            total: 5,
        };
        let quota = Quota::default();
        let granted = |subject: &str, now| {
            (0..10)
                .filter(|_| quota.try_reserve(limits, now, subject.to_owned(), 1))
                .count()
        };
        assert_eq!(granted("ae/A", Duration::ZERO), 3);
        assert_eq!(granted("ae/B", Duration::ZERO), 2);
        assert_eq!(granted("ae/C", Duration::ZERO), 0);
        assert_eq!(granted("ae/A", QUOTA_PERIOD), 3);
    }
}
