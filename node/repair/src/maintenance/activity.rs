//! Tracks recent client requests, so that scrubbing and compaction can yield to clients.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use pacsvault_ports::env::SharedEnv;

/// Clients are considered active for this long after a shard request.
const ACTIVE_FOR: Duration = Duration::from_secs(1);

/// Remembers when a client last requested a shard.
pub(crate) struct ClientActivity {
    env: SharedEnv,
    /// The monotonic time of the last request in milliseconds, plus one. Zero means that there was
    /// no request.
    last_request_ms: AtomicU64,
}

impl ClientActivity {
    pub(crate) fn new(env: SharedEnv) -> Self {
        Self {
            last_request_ms: AtomicU64::new(0),
            env,
        }
    }

    /// Records that a client is requesting a shard now.
    pub(crate) fn record_request(&self) {
        let millis = u64::try_from(self.env.now().0.as_millis()).unwrap_or(u64::MAX - 1);
        self.last_request_ms.store(millis + 1, Ordering::Relaxed);
    }

    /// Returns whether a client requested a shard within [`ACTIVE_FOR`].
    pub(crate) fn is_active(&self) -> bool {
        match self.last_request_ms.load(Ordering::Relaxed).checked_sub(1) {
            None => false,
            Some(requested_at_ms) => {
                self.env
                    .now()
                    .0
                    .saturating_sub(Duration::from_millis(requested_at_ms))
                    < ACTIVE_FOR
            }
        }
    }
}
