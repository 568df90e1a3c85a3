//! Limits the share of the time in which a task works.
//!
//! Rewriting competes with clients for processors, disks and links, and any of them can be the
//! bottleneck. A duty cycle bounds its use of all three without knowing their speed. Each node
//! derives the duty cycle of its task from the load, and a [`Pacer`] enforces it.

use pacsvault_model::config::PackingConfig;
use std::time::Duration;

/// The assumed throughput of a link that has not been measured, which is 100 Mbit/s.
const DEFAULT_LINK_BYTES_PER_S: u64 = 12_500_000;
/// The number of shards of a stripe that typically cross the same link.
const SHARDS_PER_LINK: u64 = 2;
/// Up to this load, a task runs at full speed.
const LIGHT_LOAD_PERCENT: u32 = 40;
/// From this load on, clients are probably limited by the cluster, so there is no spare capacity.
const HEAVY_LOAD_PERCENT: u32 = 75;
/// The load of a node that is running a repair task.
pub(crate) const REPAIR_LOAD_PERCENT: u32 = 60;
/// Work that has been due for this long starts to raise the minimum duty cycle.
const CATCH_UP_AFTER: Duration = Duration::from_secs(15 * 60);
/// The further time after which the minimum reaches [`CATCH_UP_PERCENT_MAX`].
const CATCH_UP_RAMP: Duration = Duration::from_secs(15 * 60);
/// Clients keep a part of their throughput while a task works, so this leaves them about 80%.
const CATCH_UP_PERCENT_MAX: u64 = 25;
/// The most work that one step is charged. A longer step has mostly waited for a slow node.
const STEP_WORK_MAX: Duration = Duration::from_secs(2);
/// Shorter rests are postponed, because timers are imprecise.
const REST_MIN: Duration = Duration::from_millis(20);
/// Longer rests are divided, so that a new duty cycle takes effect promptly.
const REST_MAX: Duration = Duration::from_millis(250);

/// Returns the time for which a stripe with shards of `shard_bytes` occupies a link.
pub(crate) fn transfer_time(shard_bytes: u64, link_bytes_per_s: Option<u64>) -> Duration {
    let bytes_per_s = link_bytes_per_s.unwrap_or(DEFAULT_LINK_BYTES_PER_S).max(1);
    Duration::from_micros(SHARDS_PER_LINK * shard_bytes * 1_000_000 / bytes_per_s)
}

/// Returns the duty cycle that the spare capacity allows.
pub(crate) fn spare_duty_percent(load_percent: u32) -> u32 {
    let range = HEAVY_LOAD_PERCENT - LIGHT_LOAD_PERCENT;
    let spare = HEAVY_LOAD_PERCENT.saturating_sub(load_percent).min(range);
    // The square keeps the result small if a busy client merely pauses for a moment.
    100 * spare.pow(2) / range.pow(2)
}

/// Returns the duty cycle that each of `running` tasks gets without spare capacity. They share it,
/// because they all use the same links between sites.
pub(crate) fn min_duty_percent(config: &PackingConfig, overdue: Duration, running: usize) -> u32 {
    let ramp = overdue.saturating_sub(CATCH_UP_AFTER).min(CATCH_UP_RAMP);
    let catch_up_percent = CATCH_UP_PERCENT_MAX * ramp.as_secs() / CATCH_UP_RAMP.as_secs();
    let total = u64::from(config.busy_duty_percent).max(catch_up_percent);
    u32::try_from(total / running.max(1) as u64)
        .unwrap_or(100)
        .max(1)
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
    fn duty_cycle_follows_the_load() {
        assert_eq!(
            [0, 40, 60, 75, 100].map(spare_duty_percent),
            [100, 100, 18, 0, 0]
        );
    }

    #[test]
    fn tasks_share_a_minimum_that_rises_with_overdue_work() {
        let config = PackingConfig::default();
        assert_eq!(min_duty_percent(&config, CATCH_UP_AFTER, 1), 15);
        assert_eq!(min_duty_percent(&config, Duration::MAX, 5), 5);
        assert_eq!(min_duty_percent(&config, Duration::ZERO, 50), 1);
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
