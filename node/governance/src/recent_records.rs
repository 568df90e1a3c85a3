//! Remembers the audit records that this node has just committed.
//!
//! A follower learns that its proposal is committed before its replica applies the entry. Without
//! this module, the next request of the same reader would propose the record again, which costs two
//! round trips between sites and adds nothing to the log.

use std::collections::VecDeque;

use pacsvault_model::ids::{Digest, WallMillis};
use parking_lot::Mutex;

/// How long a session is remembered. A healthy replica applies its record much sooner.
const LIFETIME_MILLIS: u64 = 1_000;
/// Forgetting a session early only causes another proposal.
const SESSIONS_MAX: usize = 256;

/// The digests of access sessions, with the times at which their records were proposed.
#[derive(Default)]
pub struct RecentRecords(Mutex<VecDeque<(Digest, WallMillis)>>);

impl RecentRecords {
    /// Adds a session whose record is committed.
    pub fn insert(&self, session: Digest, proposed_at: WallMillis) {
        let mut sessions = self.0.lock();
        sessions.truncate(SESSIONS_MAX - 1);
        sessions.push_front((session, proposed_at));
    }

    pub fn contains(&self, session: Digest, now: WallMillis) -> bool {
        let sessions = self.0.lock();
        sessions.iter().any(|(recorded, proposed_at)| {
            *recorded == session && now.0.abs_diff(proposed_at.0) < LIFETIME_MILLIS
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_briefly_covers_only_its_own_session() {
        let records = RecentRecords::default();
        let session = Digest::of(b"read");
        records.insert(session, WallMillis(0));
        assert!(records.contains(session, WallMillis(1)));
        assert!(!records.contains(Digest::of(b"export"), WallMillis(1)));
        assert!(!records.contains(session, WallMillis(LIFETIME_MILLIS)));
    }
}
