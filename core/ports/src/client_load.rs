//! Measures how continuously clients use a node, so that background work can yield to them.
//!
//! Time is divided into slots, and the load is the share of the recent slots that had a shard
//! request. A modality that sends as fast as it can fills every slot on any hardware, whereas
//! occasional requests leave most slots empty.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

const SLOT: Duration = Duration::from_millis(200);
/// The number of completed slots from which the load is computed.
const WINDOW_SLOTS: u32 = 5;
/// Clients are busy if they have made two requests within this time.
const BUSY_WITHIN: Duration = Duration::from_secs(1);

/// The recent shard requests of clients. All methods take the monotonic time.
#[derive(Debug, Default)]
pub struct ClientLoad(Mutex<Slots>);

#[derive(Debug, Default)]
struct Slots {
    current: u128,
    /// Bit `i`, up to [`WINDOW_SLOTS`], is set if there was a request `i` slots ago.
    active: u32,
    /// The times of the last two requests, oldest first.
    last_requests: [Option<Duration>; 2],
}

impl ClientLoad {
    pub fn record_request(&self, now: Duration) {
        let mut slots = self.advance(now);
        slots.active |= 1;
        slots.last_requests = [slots.last_requests[1], Some(now)];
    }

    pub fn percent(&self, now: Duration) -> u32 {
        (self.advance(now).active >> 1).count_ones() * 100 / WINDOW_SLOTS
    }

    pub fn is_busy(&self, now: Duration) -> bool {
        self.advance(now).last_requests[0].is_some_and(|time| now < time + BUSY_WITHIN)
    }

    fn advance(&self, now: Duration) -> MutexGuard<'_, Slots> {
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let current = (now.as_millis() / SLOT.as_millis()).max(slots.current);
        let elapsed = u32::try_from(current - slots.current).unwrap_or(u32::MAX);
        slots.active = slots.active.checked_shl(elapsed).unwrap_or(0) & ((2 << WINDOW_SLOTS) - 1);
        slots.current = current;
        slots
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_the_share_of_recent_slots_with_requests() {
        let cases = [
            (10, 100, true),
            (400, 40, true),
            (1_000, 20, false),
            (30_000, 0, false),
        ];
        for (interval_ms, percent, is_busy) in cases {
            let load = ClientLoad::default();
            for time_ms in (0..60_000).step_by(interval_ms) {
                load.record_request(Duration::from_millis(time_ms));
            }
            let now = Duration::from_secs(60);
            assert_eq!((load.percent(now), load.is_busy(now)), (percent, is_busy));
        }
    }
}
