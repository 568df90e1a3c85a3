//! The memory budget of one lane of a server, which its callers share. A caller is identified by
//! the digest of its public key.
//!
//! # Invariants
//!
//! - The reservations never exceed the capacity.
//! - A caller gets more memory only while it holds at most [`HELD_TO_FREE_RATIO`] times as much as
//!   remains free. A caller that announces large requests and never sends them, or that does not
//!   read its responses, therefore leaves memory for the others.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_model::ids::Digest;
use parking_lot::Mutex;

/// One caller can use about three quarters of a lane, because all gateways may share one
/// certificate.
const HELD_TO_FREE_RATIO: usize = 3;

#[derive(Clone)]
pub struct LaneBudget(Arc<Mutex<State>>);

/// A number of concurrent calls, which callers share by the same rule as memory.
pub struct CallSlots(LaneBudget);

/// Memory of a lane, which is released when the permit is dropped.
pub struct LanePermit {
    state: Arc<Mutex<State>>,
    caller: Digest,
    kib: usize,
}

struct State {
    free_kib: usize,
    /// The memory of each caller that holds any.
    held_kib: BTreeMap<Digest, usize>,
}

impl LaneBudget {
    pub fn new(capacity_kib: usize) -> Self {
        Self(Arc::new(Mutex::new(State {
            free_kib: capacity_kib,
            held_kib: BTreeMap::new(),
        })))
    }

    /// Reserves `len_bytes` for `caller`. Returns `None` if that exceeds the caller's share.
    pub fn try_reserve(&self, caller: Digest, len_bytes: usize) -> Option<LanePermit> {
        self.try_reserve_kib(caller, len_bytes.div_ceil(1024))
    }

    fn try_reserve_kib(&self, caller: Digest, kib: usize) -> Option<LanePermit> {
        let mut state = self.0.lock();
        if kib > 0 {
            let free_kib = state.free_kib.checked_sub(kib)?;
            let held_kib = state.held_kib.get(&caller).copied().unwrap_or(0);
            if held_kib > free_kib * HELD_TO_FREE_RATIO {
                return None;
            }
            state.free_kib = free_kib;
            state.held_kib.insert(caller, held_kib + kib);
        }
        Some(LanePermit {
            state: self.0.clone(),
            caller,
            kib,
        })
    }
}

impl CallSlots {
    pub fn new(calls_max: usize) -> Self {
        Self(LaneBudget::new(calls_max))
    }

    /// Reserves one call for `caller`. Returns `None` if that exceeds the caller's share.
    pub fn try_acquire(&self, caller: Digest) -> Option<LanePermit> {
        self.0.try_reserve_kib(caller, 1)
    }
}

impl Drop for LanePermit {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.free_kib += self.kib;
        if let Some(held_kib) = state.held_kib.get_mut(&self.caller) {
            *held_kib -= self.kib;
            if *held_kib == 0 {
                state.held_kib.remove(&self.caller);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A gateway announces requests of decreasing size and never sends them, to fill the lane.
    #[test]
    fn one_caller_cannot_fill_a_lane() {
        let budget = LaneBudget::new(64 << 10);
        let attacker = Digest::of(b"attacker");
        let mut permits = Vec::new();
        for len_bytes in [16 << 20, 1 << 20, 1] {
            permits.extend(std::iter::from_fn(|| {
                budget.try_reserve(attacker, len_bytes)
            }));
        }
        assert!(budget.try_reserve(Digest::of(b"other"), 8 << 20).is_some());
        drop(permits);
        assert!(budget.try_reserve(attacker, 64 << 20).is_some());
    }
}
