//! Coverage probes for recovery code, which the simulator counts.
//!
//! `sometimes!("recovery: …")` marks a branch that runs only after a failure or a rare race. In
//! production no listener is installed, and a probe costs one relaxed atomic load. The simulator
//! counts the hits of each probe, and a run with enough seeds fails if a probe was never reached,
//! because that branch is then untested.
//!
//! # Invariants
//!
//! - A probe affects neither results nor the order of events.
//! - Each tag in [`TAGS`] is used in exactly one place. `cargo xtask check` verifies this.

use std::sync::{
    OnceLock,
    atomic::{AtomicBool, Ordering},
};

/// All probe tags, in sorted order. A probe with any other tag fails to compile.
pub const TAGS: &[&str] = &[
    "recovery: commit rejected: below the minimum durability",
    "recovery: commit rejected: it refers to a fenced volume",
    "recovery: commit rejected: the write has expired",
    "recovery: compaction freed a segment",
    "recovery: compaction moved live shards",
    "recovery: damaged shard removed from its record",
    "recovery: dead voter replaced",
    "recovery: draining voter demoted",
    "recovery: duplicate stored again: the earlier record is less durable",
    "recovery: earlier record of a retried write is no longer durable enough",
    "recovery: empty node removed",
    "recovery: existing copy adopted in place",
    "recovery: former leader stopped scheduling repairs",
    "recovery: garbage collection skipped: the volume is not assigned to this node",
    "recovery: interrupted joint configuration completed",
    "recovery: known node registered again",
    "recovery: leader changed during a request",
    "recovery: leaderless member rejoined the cluster",
    "recovery: leadership transferred to a better node",
    "recovery: leadership transferred to a better-connected node",
    "recovery: learner promoted",
    "recovery: linearizable lookup found a record that the replica lacked",
    "recovery: log tail truncated",
    "recovery: lookup miss confirmed by the leader",
    "recovery: lost shards reconstructed",
    "recovery: mark of an earlier recovery read",
    "recovery: member found at another address",
    "recovery: move off a draining volume planned",
    "recovery: move off a fuller volume planned",
    "recovery: move off readable fenced volumes planned",
    "recovery: move planned to meet the durability target",
    "recovery: move planned to meet the minimum durability",
    "recovery: newer cluster version activated",
    "recovery: newest segment recovered",
    "recovery: node updated its outdated registration",
    "recovery: open pack: member committed on its own",
    "recovery: open pack: member kept",
    "recovery: open pack: partial member dropped",
    "recovery: open pack: request waited",
    "recovery: orphan kept: its write may still commit",
    "recovery: orphan of an uncommitted write garbage collected",
    "recovery: poisoned volume reopened",
    "recovery: put deduplicated by its content",
    "recovery: quarantined stripe retried",
    "recovery: read bypassed a failed shard",
    "recovery: read decoded from parity",
    "recovery: reader found relocated shards",
    "recovery: relocation rejected: it would reduce durability",
    "recovery: relocation rejected: its deadline has passed",
    "recovery: relocation rejected: its target is down",
    "recovery: relocation rejected: its target is draining",
    "recovery: relocation rejected: its target is fenced",
    "recovery: relocation rejected: the stripe has changed",
    "recovery: removed node dropped from the Raft group",
    "recovery: reordered append resent",
    "recovery: repair aborted: its writes took too long",
    "recovery: repair committed only its durable shards",
    "recovery: repair found a stripe irreparable",
    "recovery: repair read and verified shards individually",
    "recovery: repair read shards of other sites",
    "recovery: repair task mismatch caused a linearizable lookup",
    "recovery: repair worker suspended",
    "recovery: replica rollback detected",
    "recovery: response to an abandoned repair task",
    "recovery: retry of a committed write returned its record",
    "recovery: retry of a deduplicated write returned the same record",
    "recovery: return of a flapping node delayed",
    "recovery: rolled-back member added again as a learner",
    "recovery: scrub found damage",
    "recovery: segment header rewritten",
    "recovery: segment loaded from its checkpoint",
    "recovery: segment mark rewritten",
    "recovery: segment marked as damaged",
    "recovery: shard found by asking every node",
    "recovery: shard of a deleted version garbage collected",
    "recovery: shard read through a third site",
    "recovery: shards of a write placed again",
    "recovery: slow read hedged",
    "recovery: slow request hedged to another node",
    "recovery: snapshot installed",
    "recovery: snapshot transfer resumed",
    "recovery: stale copy garbage collected",
    "recovery: stale copy kept: its stripe still needs it",
    "recovery: stale copy rewritten before garbage collection",
    "recovery: strict write rejected before upload",
    "recovery: stripe quarantined",
    "recovery: stripe without redundancy repaired immediately",
    "recovery: suspect shard verified as intact",
    "recovery: tombstones of an emptied segment checked",
    "recovery: torn record voided",
    "recovery: unknown outcome resolved by a retry",
    "recovery: unreadable stripe planned from former locations",
    "recovery: unresponsive node declared lost",
    "recovery: volume lacked shards listed in the catalog",
    "recovery: volume poisoned by a failed write or sync",
    "recovery: volume stayed in service after resource exhaustion",
    "recovery: volume unfenced automatically",
    "recovery: volume unfenced by an operator",
    "recovery: voter change skipped: no majority of the new voters responded",
    "recovery: write committed without its slowest shards",
    "recovery: write fully placed after a layout refresh",
    "recovery: write outcome stayed unknown despite a later error",
    "recovery: write rejected while a stale copy is being deleted",
    "recovery: write returned an earlier record",
];

static HAS_LISTENER: AtomicBool = AtomicBool::new(false);
static LISTENER: OnceLock<fn(&'static str)> = OnceLock::new();

/// Returns whether `tag` is one of [`TAGS`].
pub const fn is_known(tag: &str) -> bool {
    let mut index = 0;
    while index < TAGS.len() {
        if bytes_equal(TAGS[index].as_bytes(), tag.as_bytes()) {
            return true;
        }
        index += 1;
    }
    false
}

const fn bytes_equal(left: &[u8], right: &[u8]) -> bool {
    if left.len() != right.len() {
        return false;
    }
    let mut index = 0;
    while index < left.len() {
        if left[index] != right[index] {
            return false;
        }
        index += 1;
    }
    true
}

/// Records a hit of a probe. Use the [`sometimes!`](crate::sometimes) macro instead, which also
/// checks the tag.
#[inline]
pub fn sometimes(tag: &'static str) {
    if HAS_LISTENER.load(Ordering::Relaxed) {
        notify_listener(tag);
    }
}

#[cold]
fn notify_listener(tag: &'static str) {
    if let Some(listener) = LISTENER.get() {
        listener(tag);
    }
}

/// Installs the function that receives every probe hit in this process. Only the first call has an
/// effect.
pub fn set_listener(listener: fn(&'static str)) {
    LISTENER.get_or_init(|| listener);
    HAS_LISTENER.store(true, Ordering::Relaxed);
}

/// Marks a recovery branch with one of the [`TAGS`], so that the simulator can
/// check that it is reached.
#[macro_export]
macro_rules! sometimes {
    ($tag:literal) => {{
        const {
            assert!(
                $crate::probe::is_known($tag),
                "the tag is not in probe::TAGS"
            )
        };
        $crate::probe::sometimes($tag);
    }};
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_list_is_well_formed() {
        assert!(TAGS.windows(2).all(|pair| pair[0] < pair[1]));
        assert!(
            TAGS.iter()
                .all(|tag| is_known(tag) && tag.starts_with("recovery: "))
        );
        assert!(!is_known("recovery: ") && !is_known(""));
    }

    #[test]
    fn hits_are_reported_only_after_a_listener_is_set() {
        static HIT_COUNT: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        sometimes(TAGS[0]);
        set_listener(|tag| {
            if tag == TAGS[0] {
                HIT_COUNT.fetch_add(1, Ordering::Relaxed);
            }
        });
        sometimes(TAGS[0]);
        assert_eq!(HIT_COUNT.load(Ordering::Relaxed), 1);
    }
}
