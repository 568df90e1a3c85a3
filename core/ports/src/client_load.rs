//! Measures how much clients use a node, so that background work can yield to them.
//!
//! The load is the share of the recent time in which a shard request was in progress. A request
//! spends most of its time in the network, where the node cannot observe it, so an allowance for
//! the round trip and the transfer is added. Without it, a client that is limited by a link would
//! appear to be almost idle.

use std::{ops::Range, time::Duration};

use parking_lot::{Mutex, MutexGuard};

const WINDOW: Duration = Duration::from_secs(2);
/// The allowance for a round trip between sites. It also bounds the number of periods in a window.
const ROUND_TRIP: Duration = Duration::from_millis(25);
/// Clients are busy if they have made two requests within this time.
const BUSY_WITHIN: Duration = Duration::from_secs(1);

/// The recent shard requests of clients. All methods take the monotonic time.
#[derive(Debug, Default)]
pub struct ClientLoad(Mutex<Requests>);

#[derive(Debug, Default)]
struct Requests {
    /// The disjoint periods in which requests were in progress, oldest first.
    periods: Vec<Range<Duration>>,
    /// The times of the last two requests, oldest first.
    last_times: [Option<Duration>; 2],
}

impl ClientLoad {
    /// Records a request that took `latency` on this node, and occupies a link for `transfer`.
    pub fn record_request(&self, now: Duration, latency: Duration, transfer: Duration) {
        let transfer = transfer.min(2 * WINDOW);
        let mut period = now.saturating_sub(latency)..now + ROUND_TRIP + transfer;
        let mut requests = self.requests();
        requests.last_times = [requests.last_times[1], Some(now)];
        requests.periods.retain(|earlier| {
            let overlaps = earlier.end >= period.start;
            if overlaps {
                period = period.start.min(earlier.start)..period.end.max(earlier.end);
            }
            !overlaps && now < earlier.end + WINDOW
        });
        requests.periods.push(period);
    }

    pub fn percent(&self, now: Duration) -> u32 {
        let in_window = |time: Duration| time.clamp(now.saturating_sub(WINDOW), now);
        let length = |period: &Range<Duration>| in_window(period.end) - in_window(period.start);
        let used: Duration = self.requests().periods.iter().map(length).sum();
        u32::try_from(100 * used.as_micros() / WINDOW.as_micros()).unwrap_or(100)
    }

    /// Returns whether clients are active at all, for work that can wait until they are not.
    pub fn is_busy(&self, now: Duration) -> bool {
        self.requests().last_times[0].is_some_and(|time| now < time + BUSY_WITHIN)
    }

    fn requests(&self) -> MutexGuard<'_, Requests> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_the_share_of_the_time_with_requests_in_progress() {
        let cases = [
            (10, 0, 100, true),
            (50, 45, 100, true),
            (100, 1, 29, true),
            (1_000, 1, 2, false),
            (3_000, 4_000, 100, false),
            (30_000, 4_000, 0, false),
        ];
        for (interval_ms, transfer_ms, percent, is_busy) in cases {
            let load = ClientLoad::default();
            let latency = Duration::from_millis(3);
            let transfer = Duration::from_millis(transfer_ms);
            for time_ms in (3..60_000).step_by(interval_ms) {
                load.record_request(Duration::from_millis(time_ms), latency, transfer);
            }
            let now = Duration::from_secs(60);
            assert_eq!((load.percent(now), load.is_busy(now)), (percent, is_busy));
        }
    }
}
