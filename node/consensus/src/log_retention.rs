//! Keeps the log entries that a follower needs after the snapshot that it is receiving.
//!
//! openraft purges the log during a snapshot transfer. If the transfer takes longer than the log
//! takes to be purged, the follower needs another snapshot, and it never catches up. A purge always
//! follows a new snapshot, so the leader postpones new snapshots during a transfer.
//!
//! # Invariants
//!
//! The log stays bounded. An unresponsive follower retains nothing after [`GRACE_PERIOD`], and a
//! slow one postpones a snapshot by at most [`POSTPONED_ENTRIES_MAX`] entries. Transfers that fail
//! repeatedly cannot keep erased data in the log, because a sweep can suspend the retention.

use std::time::Duration;

use pacsvault_ports::env::MonoTime;

/// How long entries are retained after a receiver's last response. The receiver of a completed
/// transfer starts to receive entries within this period, and openraft then retains them itself.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
const POSTPONED_ENTRIES_MAX: u64 = 500_000;

#[derive(Debug, Default)]
pub(crate) struct LogRetention {
    retain_until: MonoTime,
    suspended_until: MonoTime,
}

impl LogRetention {
    /// Records that a follower is receiving a snapshot.
    pub(crate) fn renew(&mut self, now: MonoTime) {
        self.retain_until = MonoTime(now.0 + GRACE_PERIOD);
    }

    /// Allows snapshots for [`GRACE_PERIOD`], even during a transfer.
    pub(crate) fn suspend(&mut self, now: MonoTime) {
        self.suspended_until = MonoTime(now.0 + GRACE_PERIOD);
    }

    pub(crate) fn postpones_snapshot(&self, now: MonoTime, entries_since_snapshot: u64) -> bool {
        (self.suspended_until..self.retain_until).contains(&now)
            && entries_since_snapshot < POSTPONED_ENTRIES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspension_temporarily_overrides_renewals() {
        let mut retention = LogRetention::default();
        retention.suspend(MonoTime::default());
        let renewed_at = MonoTime(GRACE_PERIOD / 2);
        retention.renew(renewed_at);
        assert!(!retention.postpones_snapshot(renewed_at, 1));
        assert!(retention.postpones_snapshot(MonoTime(GRACE_PERIOD), 1));
    }

    #[test]
    fn retention_is_bounded() {
        let start = MonoTime::default();
        let mut retention = LogRetention::default();
        assert!(!retention.postpones_snapshot(start, 1));
        retention.renew(start);
        assert!(retention.postpones_snapshot(start, 1));
        assert!(!retention.postpones_snapshot(start, POSTPONED_ENTRIES_MAX));
        assert!(!retention.postpones_snapshot(MonoTime(GRACE_PERIOD), 1));
    }
}
