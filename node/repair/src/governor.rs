//! Limits the repair rate of this node, so that repair does not noticeably increase client latency.
//!
//! The governor samples the latency of client shard requests. While repair is idle, their 90th
//! percentile (p90) forms the baseline. While repair is active, a p90 that is clearly above the
//! baseline reduces the allowed rate by 30%. Otherwise the rate increases, provided that the
//! current rate has delayed some work. The rate doubles until the first reduction, and grows in
//! small steps afterward. This follows TCP congestion control (slow start, then additive increase
//! and multiplicative decrease).
//!
//! Bytes are granted at the allowed rate, to urgent work first. While clients are idle or the
//! baseline is unknown, only the configured limit applies.
//!
//! # Invariants
//!
//! - The caller supplies the time, which never decreases.
//! - The configured limit is exceeded by no more than the bytes of the running tasks.
//! - Within the configured limit, urgent work receives at least [`URGENT_RATE_MIN`]. Other work
//!   receives at least [`RATE_MIN`] when there is no urgent work. Repair therefore keeps making
//!   progress, regardless of client latency.
//! - Requests of the same urgency are granted in arrival order.
//! - A request that is canceled while it waits does not delay other requests.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use pacsvault_model::health::RedundancyMargin;
use pacsvault_ports::client_load::ClientLoad;

/// The minimum rate, in bytes per second, for stripes that one more failure could destroy.
pub const URGENT_RATE_MIN: u64 = 8 << 20;
/// The minimum rate, in bytes per second, for all other work.
pub const RATE_MIN: u64 = 1 << 20;
/// The least that a request counts toward the adaptive rate. A tiny stripe still costs syncs and a
/// commit, so its bytes alone would never be throttled.
const REQUEST_BYTES_MIN: u64 = 256 << 10;
/// The highest adaptive rate while all requests are tiny. Their commits delay those of clients in
/// the Raft log, which the latency of shard requests does not show.
const TINY_RATE_MAX: u64 = 128 * REQUEST_BYTES_MIN;
/// The number of consecutive tiny requests after which `TINY_RATE_MAX` applies.
const TINY_REQUESTS_MIN: u64 = 16;
/// The rate, in bytes per second, that applies when clients first become active.
const INITIAL_RATE: u64 = 64 << 20;
/// The smallest increase per adjustment after slow start, in bytes per second. The increase is one
/// sixteenth of the allowed rate if that is larger.
const RATE_STEP: u64 = 4 << 20;
/// An upper bound on the rate, in bytes per second, that prevents overflow. It exceeds the
/// throughput of the target hardware.
const RATE_MAX: u64 = 4 << 30;
/// The interval between rate adjustments. One busy client sends about ten requests in this time.
const ADJUST_INTERVAL: Duration = Duration::from_millis(250);
/// Latency samples older than this are ignored.
const SAMPLE_WINDOW: Duration = Duration::from_secs(2);
/// The number of samples that an adjustment requires.
const SAMPLES_MIN: usize = 4;
/// The maximum number of latency samples that are kept. Each takes 32 bytes, and the samples are
/// sorted up to four times per second.
const SAMPLES_MAX: usize = 256;
/// After repair has been idle for this long, latency samples contribute to the baseline.
const REPAIR_IDLE_AFTER: Duration = Duration::from_secs(2);
/// A latency increase below this value is treated as noise, even if the baseline is very small.
const LATENCY_NOISE: Duration = Duration::from_millis(2);
/// The longest time that a waiting request sleeps before it polls again.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// How long the urgent minimum rate applies after the last urgent request.
const URGENT_FOR: Duration = Duration::from_secs(1);

/// The priority of background work relative to client requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// One more failure may lose data.
    Urgent,
    /// The work can yield to clients.
    Normal,
}

impl Urgency {
    /// Returns the urgency of work on a stripe with the given redundancy margin.
    pub fn from_margin(margin: RedundancyMargin) -> Self {
        if margin <= RedundancyMargin::Tolerates(0) {
            Self::Urgent
        } else {
            Self::Normal
        }
    }
}

/// Identifies a request that waits for bandwidth.
#[derive(Debug, Clone, Copy)]
pub struct Ticket {
    urgency: Urgency,
    number: u64,
}

/// The FIFO queue of the waiting requests that have the same urgency.
#[derive(Debug, Default)]
struct WaitQueue {
    /// Bytes that were granted ahead of the rate. The next request waits until enough budget has
    /// accrued to pay for them.
    debt_bytes: u64,
    /// The size in bytes of each waiting request, by ticket number.
    waiting: BTreeMap<u64, u64>,
}

impl WaitQueue {
    /// Grants waiting requests in order until `budget` bytes are spent. Returns the unspent budget.
    fn grant(&mut self, mut budget: u64) -> u64 {
        while self.debt_bytes <= budget {
            budget -= std::mem::take(&mut self.debt_bytes);
            let Some((_, bytes)) = self.waiting.pop_first() else {
                return budget;
            };
            self.debt_bytes = bytes;
        }
        self.debt_bytes -= budget;
        0
    }
}

/// An adaptive rate limiter for the background work of one node.
#[derive(Debug)]
pub struct Governor {
    /// The configured limit in bytes per second, or 0 for no limit.
    pub(crate) rate_limit: u64,
    /// The rate in bytes per second that is derived from client latency.
    adaptive_rate: u64,
    /// Whether the rate has never been reduced.
    in_slow_start: bool,
    /// Whether a request has had to wait since the rate was last increased.
    was_throttled: bool,
    /// The estimated p90 client latency without repair.
    baseline: Option<Duration>,
    /// The completion time and latency of recent client requests, oldest first.
    samples: VecDeque<(Duration, Duration)>,
    load: ClientLoad,
    adjusted_at: Duration,
    /// Samples taken before this time reflect an earlier rate, so adjustments ignore them.
    samples_valid_from: Duration,
    /// The last time at which background work requested or waited for bandwidth.
    requested_at: Option<Duration>,
    urgent_requested_at: Option<Duration>,
    /// The number of requests since the last one of at least `REQUEST_BYTES_MIN`.
    tiny_requests: u64,
    last_ticket_number: u64,
    urgent: WaitQueue,
    normal: WaitQueue,
    refilled_at: Duration,
    /// Unspent budget that carries over to the next refill.
    spare_bytes: u64,
}

impl Governor {
    /// Creates a governor with a limit of `rate_limit` bytes per second. Zero means no limit.
    pub fn new(rate_limit: u64, now: Duration) -> Self {
        Self {
            rate_limit,
            adaptive_rate: INITIAL_RATE,
            in_slow_start: true,
            was_throttled: false,
            baseline: None,
            samples: VecDeque::new(),
            load: ClientLoad::default(),
            adjusted_at: now,
            samples_valid_from: now,
            requested_at: None,
            urgent_requested_at: None,
            tiny_requests: 0,
            last_ticket_number: 0,
            urgent: WaitQueue::default(),
            normal: WaitQueue::default(),
            refilled_at: now,
            spare_bytes: 0,
        }
    }

    /// Records the latency of a client shard request.
    pub fn record_client_latency(&mut self, now: Duration, latency: Duration) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((now, latency));
        self.load.record_request(now, latency, Duration::ZERO);
        self.adjust_rate(now);
    }

    /// Queues a request to read or write `bytes`. The caller must then call [`Governor::poll`]
    /// until it returns `None`, or call [`Governor::cancel`].
    pub fn enqueue(&mut self, now: Duration, urgency: Urgency, bytes: u64) -> Ticket {
        self.adjust_rate(now);
        self.refill(now);
        self.requested_at = Some(now);
        if urgency == Urgency::Urgent {
            self.urgent_requested_at = Some(now);
        }
        self.tiny_requests = if bytes < REQUEST_BYTES_MIN {
            self.tiny_requests + 1
        } else {
            0
        };
        let is_adaptive = self.rate(now).is_some_and(|rate| rate != self.rate_limit);
        let bytes = if is_adaptive {
            bytes.max(REQUEST_BYTES_MIN)
        } else {
            bytes
        };
        self.last_ticket_number += 1;
        let number = self.last_ticket_number;
        self.queue_mut(urgency).waiting.insert(number, bytes);
        Ticket { urgency, number }
    }

    /// Accounts for `bytes` that are transferred without waiting. Queued requests wait
    /// correspondingly longer.
    pub fn charge(&mut self, now: Duration, urgency: Urgency, bytes: u64) {
        self.refill(now);
        let queue = self.queue_mut(urgency);
        queue.debt_bytes = queue.debt_bytes.saturating_add(bytes);
    }

    /// Removes `ticket` from the queue if it is still waiting.
    pub fn cancel(&mut self, ticket: Ticket) {
        self.queue_mut(ticket.urgency)
            .waiting
            .remove(&ticket.number);
    }

    fn queue_mut(&mut self, urgency: Urgency) -> &mut WaitQueue {
        match urgency {
            Urgency::Urgent => &mut self.urgent,
            Urgency::Normal => &mut self.normal,
        }
    }

    /// Returns `None` if `ticket` has been granted, or otherwise the time to sleep before polling
    /// again.
    pub fn poll(&mut self, now: Duration, ticket: Ticket) -> Option<Duration> {
        self.adjust_rate(now);
        self.refill(now);
        let queue = self.queue_mut(ticket.urgency);
        if !queue.waiting.contains_key(&ticket.number) {
            return None;
        }
        let bytes_ahead = queue
            .waiting
            .range(..ticket.number)
            .fold(queue.debt_bytes, |sum, (_, bytes)| {
                sum.saturating_add(*bytes)
            });
        // Repair is still active while a request waits, so current samples must not enter the
        // baseline.
        self.requested_at = Some(now);
        self.was_throttled = true;
        let rate = self.rate(now).unwrap_or(RATE_MAX).max(1);
        let micros = u64::try_from(u128::from(bytes_ahead) * 1_000_000 / u128::from(rate))
            .unwrap_or(u64::MAX);
        Some(Duration::from_micros(micros).clamp(Duration::from_millis(1), POLL_INTERVAL_MAX))
    }

    /// Returns the current limit in bytes per second, or 0 if there is no limit.
    pub fn allowed_rate(&self, now: Duration) -> u64 {
        self.rate(now).unwrap_or(0)
    }

    /// Returns the current limit in bytes per second, or `None` if there is no limit.
    fn rate(&self, now: Duration) -> Option<u64> {
        let rate_limit = (self.rate_limit > 0).then_some(self.rate_limit);
        if self.baseline.is_none() || !self.load.is_busy(now) {
            return rate_limit;
        }
        let urgent = self.urgent.debt_bytes > 0
            || self
                .urgent_requested_at
                .is_some_and(|requested_at| now.saturating_sub(requested_at) < URGENT_FOR);
        let rate_min = if urgent { URGENT_RATE_MIN } else { RATE_MIN };
        let adaptive_rate = self.adaptive_rate.clamp(rate_min, self.rate_max());
        Some(rate_limit.map_or(adaptive_rate, |rate_limit| rate_limit.min(adaptive_rate)))
    }

    fn rate_max(&self) -> u64 {
        if self.tiny_requests >= TINY_REQUESTS_MIN {
            TINY_RATE_MAX
        } else {
            RATE_MAX
        }
    }

    /// Updates the baseline or the adaptive rate, at most once per `ADJUST_INTERVAL`.
    fn adjust_rate(&mut self, now: Duration) {
        if now.saturating_sub(self.adjusted_at) < ADJUST_INTERVAL {
            return;
        }
        self.adjusted_at = now;
        let window_start = now
            .saturating_sub(SAMPLE_WINDOW)
            .max(self.samples_valid_from);
        let mut sorted: Vec<Duration> = self
            .samples
            .iter()
            .filter(|(completed_at, _)| *completed_at >= window_start)
            .map(|(_, latency)| *latency)
            .collect();
        if sorted.len() < SAMPLES_MIN {
            return;
        }
        sorted.sort_unstable();
        let p90 = sorted[(sorted.len() - 1) * 9 / 10];
        if self
            .requested_at
            .is_none_or(|requested_at| now.saturating_sub(requested_at) > REPAIR_IDLE_AFTER)
        {
            self.baseline = Some(
                self.baseline
                    .map_or(p90, |baseline| (baseline * 7 + p90) / 8),
            );
            return;
        }
        // If clients became active during a repair, their median latency is the best estimate of
        // the baseline.
        let baseline = *self.baseline.get_or_insert(sorted[(sorted.len() - 1) / 2]);
        if p90 > baseline * 8 / 5 + LATENCY_NOISE {
            self.adaptive_rate = (self.adaptive_rate / 10 * 7).max(RATE_MIN);
            self.samples_valid_from = now;
            self.in_slow_start = false;
        } else if std::mem::take(&mut self.was_throttled) {
            let step = if self.in_slow_start {
                self.adaptive_rate
            } else {
                RATE_STEP.max(self.adaptive_rate / 16)
            };
            self.adaptive_rate = (self.adaptive_rate + step).min(self.rate_max());
            if self.in_slow_start {
                // Evaluate the doubled rate only with samples that are taken at that rate.
                self.samples_valid_from = now;
            }
        }
        if p90 > baseline {
            // The client load itself may have changed, so the baseline drifts upward. It takes at
            // least 11 minutes to double.
            self.baseline = Some(baseline + baseline / 4096);
        }
    }

    /// Distributes the budget that has accrued since the last refill, to urgent requests first.
    fn refill(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.refilled_at);
        self.refilled_at = self.refilled_at.max(now);
        let Some(rate) = self.rate(now) else {
            self.urgent = WaitQueue::default();
            self.normal = WaitQueue::default();
            self.spare_bytes = 0;
            return;
        };
        let accrued_bytes =
            u64::try_from(u128::from(rate) * elapsed.as_micros() / 1_000_000).unwrap_or(u64::MAX);
        let budget = self.spare_bytes.saturating_add(accrued_bytes);
        let budget = self.urgent.grant(budget);
        let budget = self.normal.grant(budget);
        // At most a tenth of a second of budget carries over.
        self.spare_bytes = budget.min(rate / 10);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Transfers `mib_count` MiB sequentially, 1 MiB at a time, while a client request with latency
    /// `latency_at(now)` completes every 10 ms. Returns the elapsed time.
    fn transfer(
        governor: &mut Governor,
        start: Duration,
        urgency: Urgency,
        mib_count: u64,
        latency_at: impl Fn(Duration) -> Option<Duration>,
    ) -> Duration {
        let mut now = start;
        let mut next_sample_at = start;
        let mut record_samples = |governor: &mut Governor, until: Duration| {
            while next_sample_at <= until {
                if let Some(latency) = latency_at(next_sample_at) {
                    governor.record_client_latency(next_sample_at, latency);
                }
                next_sample_at += ms(10);
            }
        };
        for _ in 0..mib_count {
            let ticket = governor.enqueue(now, urgency, MIB);
            while let Some(pause) = governor.poll(now, ticket) {
                now += pause;
                record_samples(governor, now);
            }
        }
        now - start
    }

    fn governor_with_baseline(baseline: Duration) -> Governor {
        let mut governor = Governor::new(0, Duration::ZERO);
        (0..500).for_each(|index| governor.record_client_latency(ms(index * 10), baseline));
        governor
    }

    #[test]
    fn only_configured_limit_applies_while_clients_are_idle() {
        let mut unlimited = Governor::new(0, Duration::ZERO);
        assert_eq!(
            transfer(&mut unlimited, ms(0), Urgency::Normal, 10_000, |_| None),
            Duration::ZERO
        );
        assert_eq!(unlimited.allowed_rate(ms(1)), 0);
        let mut limited = Governor::new(10 * MIB, Duration::ZERO);
        let elapsed = transfer(&mut limited, ms(0), Urgency::Normal, 100, |_| None);
        assert!(
            (ms(9_000)..ms(10_500)).contains(&elapsed),
            "100 MiB at 10 MiB/s took {elapsed:?}"
        );
    }

    #[test]
    fn rate_grows_while_client_latency_is_unaffected() {
        let mut governor = governor_with_baseline(ms(10));
        transfer(&mut governor, ms(5_000), Urgency::Normal, 2_000, |_| {
            Some(ms(11))
        });
        assert!(
            governor.adaptive_rate > INITIAL_RATE,
            "{}",
            governor.adaptive_rate
        );
    }

    #[test]
    fn high_client_latency_reduces_rate_to_minimum_for_urgency() {
        for (urgency, rate_min) in [
            (Urgency::Normal, RATE_MIN),
            (Urgency::Urgent, URGENT_RATE_MIN),
        ] {
            let mut governor = governor_with_baseline(ms(10));
            transfer(&mut governor, ms(5_000), urgency, 150, |_| Some(ms(40)));
            let now = governor.refilled_at;
            assert_eq!(governor.rate(now), Some(rate_min));
            let elapsed = transfer(&mut governor, now, urgency, 80, |_| Some(ms(40)));
            let time_at_rate_min = Duration::from_secs(80 * MIB / rate_min);
            assert!(
                elapsed <= time_at_rate_min + ms(1_000),
                "{elapsed:?} at {rate_min}"
            );
            assert!(elapsed >= time_at_rate_min / 2, "{elapsed:?} at {rate_min}");
        }
    }

    #[test]
    fn rate_converges_to_point_where_client_latency_rises() {
        // Model a machine on which client latency rises when repair exceeds 40 MiB/s.
        let mut governor = governor_with_baseline(ms(10));
        let mut now = ms(5_000);
        let mut interval_bytes = 0;
        let mut interval_start = now;
        let mut rates = Vec::new();
        for step in 0..4_000_u64 {
            let ticket = governor.enqueue(now, Urgency::Normal, MIB / 4);
            while let Some(pause) = governor.poll(now, ticket) {
                now += pause;
            }
            interval_bytes += MIB / 4;
            if now - interval_start >= ms(100) {
                let rate = interval_bytes * 1_000
                    / u64::try_from((now - interval_start).as_millis())
                        .expect("the interval fits in a u64");
                governor.record_client_latency(now, if rate > 40 * MIB { ms(30) } else { ms(10) });
                if step > 1_000 {
                    rates.push(rate);
                }
                interval_bytes = 0;
                interval_start = now;
            }
        }
        let mean = rates.iter().sum::<u64>() / rates.len() as u64;
        assert!((20 * MIB..50 * MIB).contains(&mean), "{} MiB/s", mean / MIB);
    }

    #[test]
    fn tiny_requests_are_throttled_while_clients_are_active() {
        let mut governor = governor_with_baseline(ms(10));
        let tickets = [(); 2_000].map(|()| governor.enqueue(ms(5_000), Urgency::Urgent, 1));
        for millis in (5_000..15_000).step_by(10) {
            governor.record_client_latency(ms(millis), ms(10));
            assert!(governor.poll(ms(millis), tickets[1_400]).is_some());
        }
        assert!(governor.poll(ms(15_000), tickets[1_200]).is_none());
    }

    #[test]
    fn charged_bytes_delay_waiting_requests() {
        let mut governor = Governor::new(MIB, Duration::ZERO);
        let tickets = [(); 2].map(|()| governor.enqueue(ms(0), Urgency::Normal, MIB));
        governor.charge(ms(0), Urgency::Normal, MIB);
        assert!(
            governor.poll(ms(1_900), tickets[1]).is_some()
                && governor.poll(ms(2_100), tickets[1]).is_none()
        );
    }

    #[test]
    fn urgent_request_overtakes_normal_requests() {
        let mut governor = Governor::new(MIB, Duration::ZERO);
        let normal: Vec<Ticket> = (0..20)
            .map(|_| governor.enqueue(ms(0), Urgency::Normal, MIB))
            .collect();
        governor.enqueue(ms(0), Urgency::Urgent, MIB);
        let urgent = governor.enqueue(ms(0), Urgency::Urgent, MIB);
        assert!(
            governor.poll(ms(1_100), urgent).is_none(),
            "an urgent request waits only for earlier urgent requests"
        );
        assert!(governor.poll(ms(1_100), normal[1]).is_some());
    }
}
