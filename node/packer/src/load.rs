//! Measures how continuously clients use this node.
//!
//! Time is divided into slots, and the load is the share of the recent slots that had a shard
//! request. A modality that sends as fast as it can fills every slot on any hardware, whereas
//! occasional requests leave most slots empty.

use std::time::Duration;

const SLOT: Duration = Duration::from_millis(200);
/// The number of completed slots from which the load is computed.
const WINDOW_SLOTS: u32 = 5;

#[derive(Default)]
pub(crate) struct ClientLoad {
    current_slot: u128,
    /// Bit `i` is set if there was a request `i` slots before the current one.
    active_slots: u32,
}

impl ClientLoad {
    pub(crate) fn record_request(&mut self, now: Duration) {
        self.advance(now);
        self.active_slots |= 1;
    }

    pub(crate) fn percent(&mut self, now: Duration) -> u32 {
        self.advance(now);
        let window = (self.active_slots >> 1) & ((1 << WINDOW_SLOTS) - 1);
        window.count_ones() * 100 / WINDOW_SLOTS
    }

    fn advance(&mut self, now: Duration) {
        let slot = (now.as_millis() / SLOT.as_millis()).max(self.current_slot);
        let elapsed_slots = u32::try_from(slot - self.current_slot).unwrap_or(u32::MAX);
        self.active_slots = self.active_slots.checked_shl(elapsed_slots).unwrap_or(0);
        self.current_slot = slot;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_the_share_of_recent_slots_with_requests() {
        for (interval_ms, expected_percent) in [(10, 100), (1_000, 20), (30_000, 0)] {
            let mut load = ClientLoad::default();
            for time_ms in (0..60_000).step_by(interval_ms) {
                load.record_request(Duration::from_millis(time_ms));
            }
            assert_eq!(load.percent(Duration::from_secs(60)), expected_percent);
        }
    }
}
