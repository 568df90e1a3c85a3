//! Limits the share of the time in which packing works.
//!
//! Packing competes with clients for processors, disks and links, and any of them can be the
//! bottleneck. A duty cycle bounds its use of all three without knowing their speed. The leader
//! divides one [`Budget`] among the tasks of the cluster, and a [`Pacer`] enforces each share.

use pacsvault_model::config::PackingConfig;
use std::time::Duration;

/// Work that has been due for this long starts to raise the budget of a busy cluster.
const CATCH_UP_AFTER: Duration = Duration::from_secs(15 * 60);
/// The further time after which the budget reaches [`CATCH_UP_PERCENT_MAX`].
const CATCH_UP_RAMP: Duration = Duration::from_secs(15 * 60);
/// The largest budget for catching up. It is chosen to leave clients 80% of their throughput, with a
/// margin for the compaction that packing causes.
const CATCH_UP_PERCENT_MAX: u64 = 12;
/// The most work that one step is charged. A longer step has mostly waited for a slow node.
const STEP_WORK_MAX: Duration = Duration::from_secs(2);
/// Shorter rests are postponed, because timers are imprecise.
const REST_MIN: Duration = Duration::from_millis(20);
/// Longer rests are divided, so that a new duty cycle takes effect promptly.
const REST_MAX: Duration = Duration::from_millis(250);

/// The sum of the duty cycles of all tasks in the cluster, in percent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Budget(u64);

impl Budget {
    /// Returns the budget for the highest client load of any node, and for the time for which the
    /// oldest work has been due.
    pub(crate) fn new(config: &PackingConfig, load_percent: u32, overdue: Duration) -> Self {
        let ramp = overdue.saturating_sub(CATCH_UP_AFTER).min(CATCH_UP_RAMP);
        let catch_up_percent = CATCH_UP_PERCENT_MAX * ramp.as_secs() / CATCH_UP_RAMP.as_secs();
        let busy_percent = u64::from(config.busy_duty_percent).max(catch_up_percent);
        // The third power keeps the budget small if a busy client merely pauses for a moment.
        let idle_percent = u64::from(100 - load_percent.min(100));
        let spare_percent = config.concurrency as u64 * idle_percent.pow(3) / 10_000;
        Self(busy_percent.max(spare_percent))
    }

    /// Returns the number of tasks that may run.
    pub(crate) fn task_count(self) -> usize {
        usize::try_from(self.0.div_ceil(100)).unwrap_or(usize::MAX)
    }

    /// Returns the duty cycle of each of `running` tasks.
    pub(crate) fn duty_percent(self, running: usize) -> u32 {
        let share = self.0 / running.max(1) as u64;
        u32::try_from(share).unwrap_or(u32::MAX).clamp(1, 100)
    }
}

/// Makes one task rest in proportion to the time for which it has worked.
pub(crate) struct Pacer {
    /// The time up to which work and rest are accounted for. It is in the future during a rest.
    accounted_until: Duration,
    /// The work for which the task has not rested yet.
    uncompensated: Duration,
}

impl Pacer {
    pub(crate) fn new(now: Duration) -> Self {
        Self {
            accounted_until: now,
            uncompensated: Duration::ZERO,
        }
    }

    /// Charges the time since the previous step or rest as work.
    pub(crate) fn finish_step(&mut self, now: Duration) {
        self.uncompensated += now.saturating_sub(self.accounted_until).min(STEP_WORK_MAX);
        self.accounted_until = self.accounted_until.max(now);
    }

    /// Returns how long to sleep before calling again, or `None` if the task may continue.
    pub(crate) fn next_rest(&mut self, now: Duration, duty_percent: u32) -> Option<Duration> {
        if now < self.accounted_until {
            return Some(self.accounted_until - now);
        }
        self.accounted_until = now;
        let duty_percent = duty_percent.max(1);
        if duty_percent >= 100 {
            self.uncompensated = Duration::ZERO;
            return None;
        }
        let rest_percent = 100 - duty_percent;
        let rest = (self.uncompensated * rest_percent / duty_percent).min(REST_MAX);
        if rest < REST_MIN {
            return None;
        }
        let compensated = rest * duty_percent / rest_percent;
        self.uncompensated = self.uncompensated.saturating_sub(compensated);
        self.accounted_until += rest;
        Some(rest)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn budget_follows_the_client_load() {
        let budget = |load| Budget::new(&PackingConfig::default(), load, Duration::ZERO);
        assert_eq!(budget(0).task_count(), 4);
        assert_eq!(budget(0).duty_percent(4), 100);
        assert!(budget(20) > Budget(100));
        assert_eq!(budget(80), Budget(5));
        assert_eq!(budget(100).task_count(), 1);
        assert_eq!(budget(100).duty_percent(2), 2);
    }

    #[test]
    fn overdue_work_raises_the_budget_of_a_busy_cluster() {
        let budget = |overdue| Budget::new(&PackingConfig::default(), 100, overdue);
        assert_eq!(budget(CATCH_UP_AFTER), Budget(5));
        assert_eq!(budget(CATCH_UP_AFTER + CATCH_UP_RAMP / 2), Budget(6));
        assert_eq!(budget(Duration::MAX), Budget(12));
    }

    proptest! {
        #[test]
        fn task_works_for_its_share_of_the_time(
            duty_percent in 1..=100_u32,
            steps_ms in proptest::collection::vec(0..500_u64, 1..50),
        ) {
            let mut now = Duration::ZERO;
            let mut pacer = Pacer::new(now);
            for step_ms in &steps_ms {
                now += Duration::from_millis(*step_ms);
                pacer.finish_step(now);
                while let Some(rest) = pacer.next_rest(now, duty_percent) {
                    now += rest;
                }
            }
            let expected = Duration::from_millis(steps_ms.iter().sum()) * 100 / duty_percent;
            prop_assert!(now.abs_diff(expected) <= 2 * REST_MIN, "{:?} {:?}", now, expected);
        }
    }
}
