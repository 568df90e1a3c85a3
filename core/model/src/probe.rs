//! Marks of recovery branches, which the simulator counts.
//!
//! `sometimes!("recovery: …")` stands in a branch that only misfortune takes. It costs one relaxed load in production, where
//! nobody listens. In a simulation each mark is counted, and a run of enough seeds fails when one was met by none: a branch
//! that no test takes is a branch that nobody knows to work.
//!
//! **Invariants.** A mark changes nothing: neither an answer, nor the order of anything. Each tag of [`TAGS`] stands in
//! exactly one place; `cargo xtask check` compares.

use std::sync::{
    OnceLock,
    atomic::{AtomicBool, Ordering},
};

/// Every tag. Another one does not compile.
pub const TAGS: &[&str] = &[
    "recovery: answer to a task that was given up",
    "recovery: append that overtook another sent again",
    "recovery: attempt answered with another's record is answered so again",
    "recovery: attempt sealed before answered with its record",
    "recovery: cluster told again what a node is like",
    "recovery: compaction freed a segment",
    "recovery: compaction moved live shards",
    "recovery: copy kept: its stripe is not whole without it",
    "recovery: copy wanted again while its sweep was near",
    "recovery: damaged segment kept apart",
    "recovery: damaged shard struck off its record",
    "recovery: dead voter replaced",
    "recovery: deposed leader left repair to the next",
    "recovery: draining voter passed its vote on",
    "recovery: emptied node removed",
    "recovery: failed volume taken out of service through the log",
    "recovery: fenced volume let back by an operator",
    "recovery: flapping node kept waiting",
    "recovery: former holders asked for an unreadable stripe",
    "recovery: half-done joint configuration finished",
    "recovery: head of a segment written anew",
    "recovery: known node introduced itself again",
    "recovery: lagging replica would have denied what is stored",
    "recovery: leader changed while it was asked",
    "recovery: leadership handed over to a better node",
    "recovery: leadership handed over to who reaches more",
    "recovery: learner promoted",
    "recovery: log tail truncated",
    "recovery: lost shards made again",
    "recovery: mark in a segment written anew",
    "recovery: mark of an earlier recovery read",
    "recovery: member found at another address",
    "recovery: member that was set back invited anew",
    "recovery: member without a leader found the cluster",
    "recovery: miss proven by the leader",
    "recovery: newer version put in force",
    "recovery: newest segment recovered",
    "recovery: one more node asked while the first is silent",
    "recovery: orphan kept: it may yet be sealed",
    "recovery: orphan of an attempt that was never sealed swept",
    "recovery: poisoned volume opened again",
    "recovery: put deduplicated by its content",
    "recovery: read decoded from parity",
    "recovery: read went around a shard that failed",
    "recovery: reader found moved shards where they are now",
    "recovery: relocate refused: it came too late",
    "recovery: relocate refused: it would weaken the stripe",
    "recovery: relocate refused: its target is away",
    "recovery: relocate refused: its target is being drained",
    "recovery: relocate refused: its target is fenced",
    "recovery: relocate refused: the stripe has changed",
    "recovery: removed node let go",
    "recovery: repair gave a stripe up",
    "recovery: repair gave up: its writes took too long",
    "recovery: repair looked for each shard by itself",
    "recovery: repair made true what part of it was durable",
    "recovery: repair read shards of other sites",
    "recovery: repeated write worth too little by now",
    "recovery: repetition stored anew: the earlier record is worth less",
    "recovery: replica that was set back found out",
    "recovery: returned copy adopted where it lies",
    "recovery: scrub found damage",
    "recovery: seal refused: below its floor",
    "recovery: seal refused: it names a fenced volume",
    "recovery: seal refused: the attempt has expired",
    "recovery: segment taken from its checkpoint",
    "recovery: shard of a deleted instance swept",
    "recovery: shard to be moved off a fuller volume",
    "recovery: shards of a write placed again",
    "recovery: shards to be moved off a draining volume",
    "recovery: shards to be spread anew for their contract",
    "recovery: silent node given up as lost",
    "recovery: slow read hedged",
    "recovery: snapshot installed",
    "recovery: snapshot transfer resumed",
    "recovery: staged seal aborted by the leader",
    "recovery: staged seal acknowledged",
    "recovery: staged seal confirmed by the leader",
    "recovery: staged seal waited for",
    "recovery: staged seal withdrawn by its writer",
    "recovery: stale copy swept",
    "recovery: strict write refused before anything was sent",
    "recovery: stripe at its last node spread as far as it can be",
    "recovery: stripe at its last shards repaired without waiting",
    "recovery: stripe brought off fenced volumes that still give it",
    "recovery: stripe quarantined",
    "recovery: stripe quarantined is tried again",
    "recovery: suspected shard found sound",
    "recovery: sweep refused: the catalog does not give the volume to this node",
    "recovery: task did not fit this replica: the log was asked",
    "recovery: tombstones of an emptied segment looked at",
    "recovery: torn record voided",
    "recovery: unknown outcome settled by asking again",
    "recovery: volume goes on after an error that was not its disk's",
    "recovery: volume lacked shards that the catalog named",
    "recovery: volume poisoned by a failed write or sync",
    "recovery: volume trusted again that had failed",
    "recovery: voters not changed, most of the new ones fell silent",
    "recovery: worker of repair benched",
    "recovery: write answered with an earlier record",
    "recovery: write in doubt stays so whatever its last attempt was told",
    "recovery: write placed in full by a recent layout",
    "recovery: write refused while an old copy is being deleted",
    "recovery: write sealed without its stragglers",
];

static LISTENING: AtomicBool = AtomicBool::new(false);
static LISTENER: OnceLock<fn(&'static str)> = OnceLock::new();

/// Whether `tag` is one of [`TAGS`].
pub const fn is_known(tag: &str) -> bool {
    let mut at = 0;
    while at < TAGS.len() {
        if same(TAGS[at].as_bytes(), tag.as_bytes()) {
            return true;
        }
        at += 1;
    }
    false
}

const fn same(one: &[u8], other: &[u8]) -> bool {
    if one.len() != other.len() {
        return false;
    }
    let mut at = 0;
    while at < one.len() {
        if one[at] != other[at] {
            return false;
        }
        at += 1;
    }
    true
}

/// Marks a branch; see the macro [`sometimes!`](crate::sometimes).
#[inline]
pub fn sometimes(tag: &'static str) {
    if LISTENING.load(Ordering::Relaxed) {
        tell(tag);
    }
}

#[cold]
fn tell(tag: &'static str) {
    if let Some(listener) = LISTENER.get() {
        listener(tag);
    }
}

/// Every mark of this process is told to `listener` from now on. The first one stays.
pub fn listen(listener: fn(&'static str)) {
    LISTENER.get_or_init(|| listener);
    LISTENING.store(true, Ordering::Relaxed);
}

/// Marks a branch that only misfortune takes, by one of [`TAGS`](crate::probe::TAGS).
#[macro_export]
macro_rules! sometimes {
    ($tag:literal) => {{
        const { assert!($crate::probe::is_known($tag), "the tag is not in probe::TAGS") };
        $crate::probe::sometimes($tag);
    }};
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_sorted_and_unique_and_known() {
        assert!(TAGS.windows(2).all(|two| two[0] < two[1]));
        assert!(TAGS.iter().all(|tag| is_known(tag) && tag.starts_with("recovery: ")));
        assert!(!is_known("recovery: ") && !is_known(""));
    }

    #[test]
    fn marks_are_told_once_somebody_listens() {
        static HEARD: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        sometimes(TAGS[0]);
        listen(|tag| {
            if tag == TAGS[0] {
                HEARD.fetch_add(1, Ordering::Relaxed);
            }
        });
        sometimes(TAGS[0]);
        assert_eq!(HEARD.load(Ordering::Relaxed), 1);
    }
}
