//! Keeps the log entries that a follower needs after the snapshot that it is receiving.
//!
//! openraft purges the log during a snapshot transfer. If the transfer takes longer than the log
//! takes to be purged, the follower needs another snapshot, and it never catches up. A purge always
//! follows a new snapshot, so the leader postpones new snapshots during a transfer.
//!
//! # Invariants
//!
//! The log stays bounded. An unresponsive follower retains nothing after [`GRACE_PERIOD`], and a
//! slow one postpones a snapshot by at most [`POSTPONED_ENTRIES_MAX`] entries.

use std::time::Duration;

use pacsvault_ports::env::MonoTime;

/// How long entries are retained after a receiver's last response. The receiver of a completed
/// transfer starts to receive entries within this period, and openraft then retains them itself.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
const POSTPONED_ENTRIES_MAX: u64 = 500_000;

#[derive(Debug, Default)]
pub(crate) struct LogRetention {
    retain_until: MonoTime,
}

impl LogRetention {
    /// Records that a follower is receiving a snapshot.
    pub(crate) fn renew(&mut self, now: MonoTime) {
        self.retain_until = MonoTime(now.0 + GRACE_PERIOD);
    }

    pub(crate) fn postpones_snapshot(&self, now: MonoTime, entries_since_snapshot: u64) -> bool {
        now < self.retain_until && entries_since_snapshot < POSTPONED_ENTRIES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
