//! Records client requests and their responses while a test runs.
//!
//! The [`Recorder`] collects operations for the history checker, and acknowledged writes for the
//! durability checks.
//!
//! # Invariants
//!
//! - An operation is recorded before it is sent. An operation that never completes appears in the
//!   history with an unknown outcome.
//! - Content is derived from a seed, so only the seed is stored.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use bytes::Bytes;
use pacsvault_checker::{Call, CallResult, History, Operation};
use pacsvault_model::ids::{Digest, LogIndex};
use parking_lot::{Mutex, MutexGuard};

/// Describes pseudorandom content that can be regenerated from its seed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Content {
    pub seed: u64,
    pub size_bytes: usize,
    /// The BLAKE3 digest of the bytes.
    pub digest: Digest,
}

impl Content {
    /// Generates content from `seed`, and returns its description and its bytes.
    pub fn generate(seed: u64, size_bytes: usize) -> (Self, Bytes) {
        let bytes = generate_bytes(seed, size_bytes);
        (
            Self {
                seed,
                size_bytes,
                digest: Digest::of(&bytes),
            },
            bytes,
        )
    }

    /// Regenerates the bytes.
    pub fn bytes(&self) -> Bytes {
        generate_bytes(self.seed, self.size_bytes)
    }
}

fn generate_bytes(seed: u64, size_bytes: usize) -> Bytes {
    let mut bytes = vec![0; size_bytes];
    // A generic random number generator would be compiled without optimization here, and would
    // dominate the running time of the tests.
    blake3::Hasher::new()
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes.into()
}

/// A version that the cluster acknowledged with a receipt.
#[derive(Debug, Clone)]
pub struct AckedWrite {
    pub content: Content,
    pub signed_receipt: Vec<u8>,
    /// Whether the version was below its durability target when it was acknowledged.
    pub degraded: bool,
    /// The log index in the receipt. A read at this index or later must observe the write.
    pub index: LogIndex,
}

/// The mutable state of a `Recorder`.
#[derive(Default)]
struct State {
    /// The number of the most recently started operation.
    last_number: u64,
    in_flight: BTreeMap<u64, Operation>,
    completed: Vec<Operation>,
    keys: BTreeSet<String>,
    contents: BTreeMap<String, Content>,
    acked_writes: BTreeMap<(String, u32), AckedWrite>,
    /// For each key, the number of deletes that are in flight or may have taken effect.
    deletions: BTreeMap<String, u32>,
    violations: Vec<String>,
}

/// The shared record of all sessions in a test.
pub struct Recorder {
    started_at: Instant,
    state: Mutex<State>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self {
            started_at: Instant::now(),
            state: Mutex::default(),
        }
    }
}

impl Recorder {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the number of microseconds since the start of the run.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Records an operation that is about to be sent, and returns its number.
    pub fn begin(&self, session: u64, key: &str, call: Call) -> u64 {
        let started_us = self.now_us();
        let mut state = self.state();
        state.last_number += 1;
        let number = state.last_number;
        match call {
            Call::Put { .. } => drop(state.keys.insert(key.to_owned())),
            Call::Delete { .. } => *state.deletions.entry(key.to_owned()).or_default() += 1,
            Call::Get { .. } => {}
        }
        let key = key.to_owned();
        let operation = Operation {
            number,
            session,
            key,
            call,
            started: started_us,
            ended: None,
            result: CallResult::Unknown,
        };
        state.in_flight.insert(number, operation);
        number
    }

    /// Records the response to an operation.
    pub fn end(&self, number: u64, call_result: CallResult) {
        let ended_us = self.now_us();
        let mut state = self.state();
        let Some(mut operation) = state.in_flight.remove(&number) else {
            return;
        };
        if matches!(operation.call, Call::Delete { .. })
            && matches!(call_result, CallResult::Missing | CallResult::Rejected)
            && let Some(count) = state.deletions.get_mut(&operation.key)
        {
            *count -= 1;
            if *count == 0 {
                state.deletions.remove(&operation.key);
            }
        }
        operation.ended = Some(ended_us);
        operation.result = call_result;
        state.completed.push(operation);
    }

    /// Registers content that is about to be written, so that later reads can be compared with it.
    pub fn register_content(&self, content: Content) {
        self.state()
            .contents
            .insert(content.digest.to_string(), content);
    }

    /// Returns the registered content that has the given digest.
    pub fn content(&self, digest: &str) -> Option<Content> {
        self.state().contents.get(digest).copied()
    }

    /// Records that a version was acknowledged.
    pub fn record_ack(&self, key: &str, version: u32, write: AckedWrite) {
        self.state()
            .acked_writes
            .insert((key.to_owned(), version), write);
    }

    /// Returns whether a delete of `key` is in flight or may have taken effect.
    pub fn may_be_deleted(&self, key: &str) -> bool {
        self.state().deletions.contains_key(key)
    }

    /// Returns evenly spaced versions that were fully redundant when they were acknowledged and
    /// cannot have been deleted. Returns at most `limit` versions; a limit of 0 is treated as 1.
    pub fn fully_redundant_versions(&self, limit: usize) -> Vec<(String, u32)> {
        let state = self.state();
        let is_eligible = |((key, _), write): &(&(String, u32), &AckedWrite)| {
            !write.degraded && !state.deletions.contains_key(key.as_str())
        };
        let eligible: Vec<_> = state
            .acked_writes
            .iter()
            .filter(is_eligible)
            .map(|(version, _)| version.clone())
            .collect();
        let stride = eligible.len().div_ceil(limit.max(1)).max(1);
        eligible.into_iter().step_by(stride).collect()
    }

    /// Records a violation that is evident from a single response, without searching the history.
    pub fn record_violation(&self, description: String) {
        eprintln!("VIOLATION: {description}");
        self.state().violations.push(description);
    }

    pub fn violations(&self) -> Vec<String> {
        self.state().violations.clone()
    }

    pub fn acked_count(&self) -> usize {
        self.state().acked_writes.len()
    }

    /// Returns all acknowledged writes, by key and version number.
    pub fn acked_writes(&self) -> BTreeMap<(String, u32), AckedWrite> {
        self.state().acked_writes.clone()
    }

    /// Picks a key as [`Self::pick_key`] does. Returns the key, its newest acknowledged version and
    /// the log index of that version, or `None` if the key has no acknowledged version.
    pub fn pick_acked_write(&self, random: u64) -> Option<(String, u32, LogIndex)> {
        let key = self.pick_key(random)?;
        let state = self.state();
        let ((_, version), write) = state
            .acked_writes
            .range((key.clone(), 0)..=(key.clone(), u32::MAX))
            .next_back()?;
        Some((key, *version, write.index))
    }

    /// Uses `random` to pick one of the keys for which a write was attempted.
    pub fn pick_key(&self, random: u64) -> Option<String> {
        let state = self.state();
        let position = usize::try_from(random % (state.keys.len().max(1) as u64)).ok()?;
        state.keys.iter().nth(position).cloned()
    }

    /// Returns, in sorted order, the keys that start with `prefix` and for which a write was
    /// attempted.
    pub fn keys_with_prefix(&self, prefix: &str) -> Vec<String> {
        let state = self.state();
        state
            .keys
            .range(prefix.to_owned()..)
            .take_while(|key| key.starts_with(prefix))
            .cloned()
            .collect()
    }

    /// Returns the complete history. Operations that are still in flight are included with an
    /// unknown outcome, and their later responses are ignored.
    pub fn history(&self) -> History {
        let mut state = self.state();
        let unfinished: Vec<Operation> =
            std::mem::take(&mut state.in_flight).into_values().collect();
        state.completed.extend(unfinished);
        History {
            operations: state.completed.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fully_redundant_versions_exclude_degraded_and_deleted() {
        let recorder = Recorder::default();
        let acked_write = |degraded| AckedWrite {
            content: Content::generate(1, 9).0,
            signed_receipt: Vec::new(),
            degraded,
            index: LogIndex(1),
        };
        for number in 0..100 {
            recorder.record_ack(
                &format!("main/1.2/1.2/{number:03}"),
                1,
                acked_write(number % 10 == 0),
            );
        }
        recorder.begin(1, "main/1.2/1.2/001", Call::Delete { version: None });
        assert_eq!(recorder.fully_redundant_versions(1_000).len(), 89);
        let subset = recorder.fully_redundant_versions(30);
        assert!((20..=30).contains(&subset.len()), "{}", subset.len());
        assert!(
            subset.first() < subset.last() && !subset.iter().any(|(key, _)| key.ends_with("001"))
        );
    }
}
