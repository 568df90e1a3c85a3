//! Delays the next attempt after a failure. The caller supplies the time and the randomness.

use std::{collections::BTreeMap, time::Duration};

/// The maximum number of keys in a [`Backoff`]. Evicting a key only causes an earlier retry.
pub const BACKOFF_KEYS_MAX: usize = 4_096;

/// A delay that doubles with each consecutive failure, from `initial` up to `max`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryPolicy {
    pub initial: Duration,
    pub max: Duration,
}

impl RetryPolicy {
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max }
    }

    /// Returns the delay after `failures` consecutive failures, counting from 1.
    pub fn delay(self, failures: u32) -> Duration {
        let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
        self.initial.saturating_mul(factor).min(self.max)
    }

    /// Adds up to 50% to [`RetryPolicy::delay`], so that callers do not retry at the same time.
    pub fn jittered_delay(self, failures: u32, random: u64) -> Duration {
        let delay = self.delay(failures);
        let jitter_ms = random % u64::try_from(delay.as_millis() / 2).unwrap_or(1).max(1);
        delay + Duration::from_millis(jitter_ms)
    }
}

/// The consecutive failures of one key.
#[derive(Debug)]
pub struct RetryState {
    pub failures: u32,
    pub not_before: Duration,
    /// The reason for the last failure.
    pub reason: String,
}

/// Delays each failing item separately, so that it does not block the others.
#[derive(Debug)]
pub struct Backoff<K>(BTreeMap<K, RetryState>);

impl<K> Default for Backoff<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Clone> Backoff<K> {
    /// Delays `key`. A full table evicts the key whose delay ends first.
    pub fn record_failure(&mut self, key: K, policy: RetryPolicy, now: Duration, reason: String) {
        let earlier = self.0.remove(&key);
        let failures = earlier.map_or(1, |state| state.failures.saturating_add(1));
        if self.0.len() >= BACKOFF_KEYS_MAX {
            let earliest = self.0.iter().min_by_key(|(_, state)| state.not_before);
            if let Some(evicted) = earliest.map(|(key, _)| key.clone()) {
                self.0.remove(&evicted);
            }
        }
        let state = RetryState {
            failures,
            not_before: now + policy.delay(failures),
            reason,
        };
        self.0.insert(key, state);
    }

    pub fn is_ready(&self, key: &K, now: Duration) -> bool {
        self.0.get(key).is_none_or(|state| state.not_before <= now)
    }

    /// Returns the keys that have failed, including those whose delay has ended.
    pub fn failing(&self) -> &BTreeMap<K, RetryState> {
        &self.0
    }

    pub fn remove(&mut self, key: &K) {
        self.0.remove(key);
    }

    pub fn retain(&mut self, keep: impl Fn(&K) -> bool) {
        self.0.retain(|key, _| keep(key));
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Ends all delays, but keeps the failure counts.
    pub fn retry_now(&mut self) {
        for state in self.0.values_mut() {
            state.not_before = Duration::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: RetryPolicy = RetryPolicy::new(Duration::from_secs(1), Duration::from_secs(5));

    #[test]
    fn delay_doubles_up_to_its_limit() {
        let delays_s = [1, 2, 3, 4, u32::MAX].map(|failures| POLICY.delay(failures).as_secs());
        assert_eq!(delays_s, [1, 2, 4, 5, 5]);
    }

    #[test]
    fn full_table_evicts_the_key_whose_delay_ends_first() {
        let mut backoff = Backoff::default();
        for key in std::iter::once(0).chain(0..=BACKOFF_KEYS_MAX) {
            backoff.record_failure(key, POLICY, Duration::ZERO, String::new());
        }
        assert_eq!(backoff.failing().len(), BACKOFF_KEYS_MAX);
        assert!(!backoff.is_ready(&0, POLICY.initial));
        assert!(backoff.is_ready(&1, Duration::ZERO));
    }
}
