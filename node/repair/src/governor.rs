//! Limits the repair rate of this node to `healing.repair_rate`. Bytes are granted to urgent work
//! first.
//!
//! The limit does not depend on the load of clients, because a hospital is never idle and each day
//! of a rebuild adds to the risk of loss. `window` determines the share of repair.
//!
//! # Invariants
//!
//! - The caller supplies the time, which never decreases.
//! - The configured limit is exceeded by no more than the bytes of the running tasks.
//! - Requests of the same urgency are granted in arrival order.
//! - A request that is canceled while it waits does not delay other requests.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::health::RedundancyMargin;

/// The longest time that a waiting request sleeps before it polls again.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// The priority of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// One more failure may lose data.
    Urgent,
    /// The work can wait for urgent work.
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

/// The rate limiter for the repair work of one node.
#[derive(Debug)]
pub struct Governor {
    /// The configured limit in bytes per second, or 0 for no limit.
    pub(crate) rate_limit: u64,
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
            last_ticket_number: 0,
            urgent: WaitQueue::default(),
            normal: WaitQueue::default(),
            refilled_at: now,
            spare_bytes: 0,
        }
    }

    /// Queues a request to read or write `bytes`. The caller must then call [`Governor::poll`]
    /// until it returns `None`, or call [`Governor::cancel`].
    pub fn enqueue(&mut self, now: Duration, urgency: Urgency, bytes: u64) -> Ticket {
        self.refill(now);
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
        let rate = self.rate_limit.max(1);
        let micros = u64::try_from(u128::from(bytes_ahead) * 1_000_000 / u128::from(rate))
            .unwrap_or(u64::MAX);
        Some(Duration::from_micros(micros).clamp(Duration::from_millis(1), POLL_INTERVAL_MAX))
    }

    /// Distributes the budget that has accrued since the last refill, to urgent requests first.
    fn refill(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.refilled_at);
        self.refilled_at = self.refilled_at.max(now);
        let rate = self.rate_limit;
        if rate == 0 {
            self.urgent = WaitQueue::default();
            self.normal = WaitQueue::default();
            self.spare_bytes = 0;
            return;
        }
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

    #[test]
    fn only_the_configured_limit_applies() {
        for (rate_limit, expected) in [(0, ms(0)..ms(1)), (10 * MIB, ms(9_000)..ms(10_500))] {
            let mut governor = Governor::new(rate_limit, Duration::ZERO);
            let mut now = Duration::ZERO;
            for _ in 0..100 {
                let ticket = governor.enqueue(now, Urgency::Normal, MIB);
                while let Some(pause) = governor.poll(now, ticket) {
                    now += pause;
                }
            }
            assert!(expected.contains(&now), "100 MiB took {now:?}");
        }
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
