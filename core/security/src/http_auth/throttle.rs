//! Limits the sign-in attempts of each client address.

use std::{collections::HashMap, net::IpAddr};

use pacsvault_model::ids::WallMillis;
use pacsvault_ports::client_network::client_network;
use parking_lot::Mutex;

/// The period for which attempts are counted, starting at the first attempt of an address.
pub(super) const WINDOW_MS: u64 = 60_000;
/// The number of addresses that are tracked. Beyond it, the oldest window is discarded, because
/// rejecting new addresses would let an attacker prevent all sign-ins.
const ADDRESSES_MAX: usize = 4_096;

/// The address has used all of its attempts for the current window.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Throttled;

struct Window {
    started_at: WallMillis,
    count: u32,
    last_attempt: Option<blake3::Hash>,
}

pub(super) struct Throttle {
    attempts_max: u32,
    windows: Mutex<HashMap<IpAddr, Window>>,
}

/// How an attempt counts toward the limit.
pub(super) enum Attempt {
    /// The attempt does not count, but it is still rejected while the address is throttled.
    /// Otherwise, the response would reveal a correct guess.
    Succeeded,
    /// A wrong secret with this digest was presented. Repeating the previous one is not another
    /// guess, so a client with an outdated token does not lock out others at the same address.
    WrongSecret(blake3::Hash),
    /// The attempt counts regardless of its outcome.
    Counted,
}

impl Throttle {
    pub(super) fn new(attempts_max: u32) -> Self {
        Self {
            attempts_max,
            windows: Mutex::default(),
        }
    }

    /// Checks the limit and records the attempt in one step, so that concurrent attempts cannot
    /// exceed it.
    pub(super) fn admit(
        &self,
        address: IpAddr,
        attempt: Attempt,
        now: WallMillis,
    ) -> Result<(), Throttled> {
        let key = client_network(address);
        let mut windows = self.windows.lock();
        match windows.get(&key) {
            Some(window) if now.0.abs_diff(window.started_at.0) >= WINDOW_MS => {
                windows.remove(&key);
            }
            Some(window) if window.count >= self.attempts_max => return Err(Throttled),
            Some(_) | None => {}
        }
        let digest = match attempt {
            Attempt::Succeeded => return Ok(()),
            Attempt::WrongSecret(digest) => Some(digest),
            Attempt::Counted => None,
        };
        if windows.len() >= ADDRESSES_MAX && !windows.contains_key(&key) {
            let oldest = windows
                .iter()
                .min_by_key(|(_, window)| window.started_at.0)
                .map(|(address, _)| *address);
            if let Some(oldest) = oldest {
                windows.remove(&oldest);
            }
        }
        let window = windows.entry(key).or_insert(Window {
            started_at: now,
            count: 0,
            last_attempt: None,
        });
        if digest.is_none() || digest != window.last_attempt {
            window.count += 1;
        }
        window.last_attempt = digest;
        Ok(())
    }

    /// Stops counting one attempt of `address`.
    pub(super) fn refund(&self, address: IpAddr) {
        let mut windows = self.windows.lock();
        if let Some(window) = windows.get_mut(&client_network(address)) {
            window.count = window.count.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn addresses_in_one_ipv6_network_share_a_limit() {
        let throttle = Throttle::new(1);
        let admit = |address: &str| {
            let address = address.parse().expect("an address");
            throttle.admit(address, Attempt::Counted, WallMillis(0))
        };
        assert_eq!(admit("2001:db8::1"), Ok(()));
        assert_eq!(admit("2001:db8::2"), Err(Throttled));
        assert_eq!(admit("2001:db8:0:1::1"), Ok(()));
    }

    #[test]
    fn number_of_tracked_addresses_is_bounded() {
        let throttle = Throttle::new(1);
        for bits in (0..).take(ADDRESSES_MAX + 3) {
            let address = Ipv4Addr::from_bits(bits).into();
            assert_eq!(
                throttle.admit(address, Attempt::Counted, WallMillis(0)),
                Ok(())
            );
        }
        assert_eq!(throttle.windows.lock().len(), ADDRESSES_MAX);
    }
}
