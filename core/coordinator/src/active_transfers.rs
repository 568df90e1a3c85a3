//! Tracks the shard requests in flight, to determine whether memory is scarce because of a slow
//! link. A request that stops making progress fails within seconds, so an older request is known to
//! be making progress.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pacsvault_ports::env::MonoTime;

/// The age at which a request counts as slow. It exceeds the default idle timeout of a shard.
const SLOW_AFTER: Duration = Duration::from_secs(6);

/// The number of shard requests in flight, by start time.
#[derive(Default)]
pub struct ActiveTransfers(Mutex<BTreeMap<MonoTime, usize>>);

/// Counts one request until it is dropped.
pub struct ActiveTransfer<'a> {
    transfers: &'a ActiveTransfers,
    started_at: MonoTime,
}

impl ActiveTransfers {
    pub fn begin(&self, started_at: MonoTime) -> ActiveTransfer<'_> {
        *self.counts().entry(started_at).or_default() += 1;
        ActiveTransfer {
            transfers: self,
            started_at,
        }
    }

    /// Returns whether a request is slow but still making progress.
    pub fn has_slow_transfer(&self, now: MonoTime) -> bool {
        let oldest = self.counts().keys().next().copied();
        oldest.is_some_and(|started_at| now.0 >= started_at.0 + SLOW_AFTER)
    }

    fn counts(&self) -> MutexGuard<'_, BTreeMap<MonoTime, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ActiveTransfer<'_> {
    fn drop(&mut self) {
        let mut counts = self.transfers.counts();
        if let Some(count @ 2..) = counts.remove(&self.started_at) {
            counts.insert(self.started_at, count - 1);
        }
    }
}
