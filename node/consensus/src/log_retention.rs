//! Adjusts the number of log entries that openraft keeps: fewer if they are large, and more for a
//! follower that is receiving a snapshot.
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
const SPAN_BYTES: u64 = 16 << 20;
/// Limits the log to about 2 GiB.
const SPANS_MAX: usize = 128;

/// Divides the end of the log into spans of [`SPAN_BYTES`], so that its size is known without
/// reading it. Truncated entries still count, and a restart forgets the size of the open span.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LogSpans {
    /// The last index of each closed span, oldest first.
    #[prost(uint64, repeated, tag = "1")]
    ends: Vec<u64>,
    #[prost(uint64, tag = "2")]
    open_bytes: u64,
}

impl LogSpans {
    /// Records an appended entry, and returns whether it closes a span.
    pub(crate) fn append(&mut self, index: u64, size_bytes: usize) -> bool {
        self.open_bytes += size_bytes as u64;
        if self.open_bytes < SPAN_BYTES {
            return false;
        }
        self.open_bytes -= SPAN_BYTES;
        if self.ends.len() > SPANS_MAX {
            self.ends.remove(0);
        }
        self.ends.push(index);
        true
    }

    /// Returns the last entry that does not fit within the size limit.
    pub(crate) fn last_excess_index(&self) -> Option<u64> {
        self.ends.iter().rev().nth(SPANS_MAX).copied()
    }
}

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
    fn entries_beyond_the_size_limit_are_excess() {
        let mut spans = LogSpans::default();
        for index in 1..=5_000 {
            spans.append(index, 1 << 20);
            let kept_mib = index - spans.last_excess_index().unwrap_or(0);
            assert!((index.min(2_048)..2_064).contains(&kept_mib), "{index}");
        }
    }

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
