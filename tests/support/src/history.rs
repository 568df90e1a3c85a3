//! Records client requests and their responses while a test runs.
//!
//! The [`Recorder`] collects operations for the history checker, samples for availability metrics,
//! and acknowledged writes for the durability checks.
//!
//! # Invariants
//!
//! - An operation is recorded before it is sent. An operation that never completes appears in the
//!   history with an unknown outcome.
//! - Content is derived from a seed, so only the seed is stored.
//! - Each operation is written to the history file when it begins, and again when it ends.
//!   Appending an operation also flushes the file if the last flush was at least a second ago. An
//!   interrupted run therefore leaves a history that can be checked and lacks at most one second of
//!   operations.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{BufWriter, Write},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use anyhow::Context;
use bytes::Bytes;
use pacsvault_checker::{Call, CallResult, History, Operation};
use pacsvault_model::ids::{Digest, LogIndex};
use serde::{Deserialize, Serialize};

/// Minimum time between two flushes of the history file.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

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

/// A summary of the failed requests that share one error code.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorSummary {
    pub code: String,
    pub count: u64,
    /// The message of the first failure.
    pub first: String,
    /// The message of the most recent failure.
    #[serde(default)]
    pub last: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationKind {
    Write,
    Delete,
    Read,
}

/// A completed operation that transferred or changed data, or that failed. Availability metrics are
/// computed from these samples.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperationSample {
    /// The site of the session.
    pub site: Arc<str>,
    /// The start time, in microseconds since the start of the run.
    pub started_us: u64,
    /// The end time, in microseconds since the start of the run.
    pub ended_us: u64,
    pub kind: OperationKind,
    /// Whether the operation was acknowledged or, for a read, returned bytes that were verified.
    pub succeeded: bool,
    /// Whether the operation definitely failed, as opposed to having an unknown outcome.
    pub rejected: bool,
    /// The number of content bytes that were stored or verified.
    pub bytes: u64,
}

impl OperationSample {
    /// Creates a sample for a completed operation that stored, or read and verified, `bytes` bytes.
    ///
    /// Returns `None` for a read that found nothing or verified no bytes, and for a delete that
    /// found nothing. These operations do not show that the cluster can serve data. A failed
    /// operation does produce a sample.
    pub fn from_operation(operation: &Operation, bytes: u64, site: Arc<str>) -> Option<Self> {
        let succeeded = match &operation.result {
            CallResult::Stored { .. } | CallResult::Deleted { .. } => true,
            CallResult::Found { .. } if bytes > 0 => true,
            CallResult::Found { .. } | CallResult::Missing => return None,
            CallResult::Rejected | CallResult::Unknown => false,
        };
        Some(Self {
            site,
            started_us: operation.started,
            ended_us: operation.ended.unwrap_or(operation.started),
            kind: match operation.call {
                Call::Put { .. } => OperationKind::Write,
                Call::Delete { .. } => OperationKind::Delete,
                Call::Get { .. } => OperationKind::Read,
            },
            succeeded,
            rejected: operation.result == CallResult::Rejected,
            bytes,
        })
    }
}

/// The mutable state of a `Recorder`.
#[derive(Default)]
struct State {
    /// The number of the most recently started operation.
    last_number: u64,
    /// The site of each load session, by session number.
    session_sites: BTreeMap<u64, Arc<str>>,
    in_flight: BTreeMap<u64, Operation>,
    completed: Vec<Operation>,
    samples: Vec<OperationSample>,
    keys: BTreeSet<String>,
    contents: BTreeMap<String, Content>,
    acked_writes: BTreeMap<(String, u32), AckedWrite>,
    /// For each key, the number of deletes that are in flight or may have taken effect.
    deletions: BTreeMap<String, u32>,
    /// The time in microseconds and the size in bytes of each write that was acknowledged as
    /// degraded.
    degraded_writes: Vec<(u64, u64)>,
    violations: Vec<String>,
    errors_by_code: BTreeMap<String, ErrorSummary>,
    file: Option<BufWriter<File>>,
    flushed_at: Option<Instant>,
    file_error: Option<String>,
}

/// The shared record of all sessions in a test.
pub struct Recorder {
    started_at: Instant,
    state: Mutex<State>,
}

impl Recorder {
    /// Creates a recorder that writes its history to `path`. Times are relative to `started_at`.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn new(started_at: Instant, path: &Path) -> anyhow::Result<Self> {
        let file =
            File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
        let state = State {
            file: Some(BufWriter::new(file)),
            ..State::default()
        };
        Ok(Self {
            started_at,
            state: Mutex::new(state),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers `session` as part of the load in `site`. Operations of unregistered sessions, such
    /// as the final verification reads, appear in the history but produce no samples.
    pub fn register_session(&self, session: u64, site: &str) {
        self.state().session_sites.insert(session, site.into());
    }

    /// Returns the sites that have registered sessions.
    pub fn sites(&self) -> BTreeSet<String> {
        self.state()
            .session_sites
            .values()
            .map(ToString::to_string)
            .collect()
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
        state.append_to_file(&operation);
        state.in_flight.insert(number, operation);
        number
    }

    /// Records the response to an operation. `bytes` is the amount of content that was stored, or
    /// read and verified.
    pub fn end(&self, number: u64, call_result: CallResult, bytes: u64) {
        let ended_us = self.now_us();
        let mut state = self.state();
        let Some(operation) = state.end(number, call_result, ended_us) else {
            return;
        };
        if let Some(site) = state.session_sites.get(&operation.session).cloned() {
            state
                .samples
                .extend(OperationSample::from_operation(&operation, bytes, site));
        }
    }

    /// Records the result of a listing for one key. This produces no sample, because a listing
    /// covers many keys and reads no content.
    pub fn end_listing(&self, number: u64, call_result: CallResult) {
        let ended_us = self.now_us();
        self.state().end(number, call_result, ended_us);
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
        let now_us = self.now_us();
        let bytes = write.content.size_bytes as u64;
        let mut state = self.state();
        state
            .degraded_writes
            .extend(write.degraded.then_some((now_us, bytes)));
        state.acked_writes.insert((key.to_owned(), version), write);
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

    /// Returns the number of bytes that were acknowledged as degraded at or after `from_us`.
    pub fn degraded_bytes_since(&self, from_us: u64) -> u64 {
        self.state()
            .degraded_writes
            .iter()
            .filter(|(acked_at_us, _)| *acked_at_us >= from_us)
            .map(|(_, bytes)| bytes)
            .sum()
    }

    /// Records a request that failed with the error `code`.
    pub fn record_error(&self, code: &str, message: &str) {
        let mut state = self.state();
        let new_summary = || ErrorSummary {
            code: code.to_owned(),
            first: message.to_owned(),
            ..ErrorSummary::default()
        };
        let summary = state
            .errors_by_code
            .entry(code.to_owned())
            .or_insert_with(new_summary);
        summary.count += 1;
        message.clone_into(&mut summary.last);
    }

    /// Returns one summary for each error code, the most frequent first.
    pub fn error_summaries(&self) -> Vec<ErrorSummary> {
        let mut summaries: Vec<ErrorSummary> =
            self.state().errors_by_code.values().cloned().collect();
        summaries.sort_by_key(|summary| std::cmp::Reverse(summary.count));
        summaries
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

    pub fn samples(&self) -> Vec<OperationSample> {
        self.state().samples.clone()
    }

    /// Returns the numbers of successful writes and of verified reads that started at or after
    /// `since_us`. If `site` is given, only the sessions of that site are counted.
    pub fn served_since(&self, since_us: u64, site: Option<&str>) -> (u64, u64) {
        let state = self.state();
        let recent = state
            .samples
            .iter()
            .rev()
            .take_while(|sample| sample.ended_us >= since_us);
        let succeeded = recent.filter(|sample| sample.started_us >= since_us && sample.succeeded);
        let succeeded = succeeded.filter(|sample| site.is_none_or(|site| *sample.site == *site));
        succeeded.fold((0, 0), |(writes, reads), sample| match sample.kind {
            OperationKind::Write => (writes + 1, reads),
            OperationKind::Delete => (writes, reads),
            OperationKind::Read => (writes, reads + 1),
        })
    }

    /// Returns the number of acknowledged writes and deletes that both started and ended within the
    /// given interval.
    pub fn acked_within(&self, from_us: u64, to_us: u64) -> u64 {
        let state = self.state();
        let within =
            |sample: &&OperationSample| sample.started_us >= from_us && sample.ended_us <= to_us;
        state
            .samples
            .iter()
            .filter(within)
            .filter(|sample| sample.kind != OperationKind::Read && sample.succeeded)
            .count() as u64
    }

    /// Returns the complete history. Operations that are still in flight are included with an
    /// unknown outcome, and their later responses are ignored.
    ///
    /// # Errors
    /// Fails if any write to the history file has failed.
    pub fn history(&self) -> anyhow::Result<History> {
        let mut state = self.state();
        let unfinished: Vec<Operation> =
            std::mem::take(&mut state.in_flight).into_values().collect();
        state.completed.extend(unfinished);
        if let Some(file) = &mut state.file {
            file.flush().context("cannot write the history")?;
        }
        match &state.file_error {
            Some(error) => anyhow::bail!("cannot write the history: {error}"),
            None => Ok(History {
                operations: state.completed.clone(),
            }),
        }
    }
}

impl State {
    fn end(&mut self, number: u64, call_result: CallResult, ended_us: u64) -> Option<Operation> {
        let mut operation = self.in_flight.remove(&number)?;
        if matches!(
            (&operation.call, &call_result),
            (
                Call::Delete { .. },
                CallResult::Missing | CallResult::Rejected
            )
        ) && let Some(count) = self.deletions.get_mut(&operation.key)
        {
            *count -= 1;
            if *count == 0 {
                self.deletions.remove(&operation.key);
            }
        }
        operation.ended = Some(ended_us);
        operation.result = call_result;
        self.append_to_file(&operation);
        self.completed.push(operation.clone());
        Some(operation)
    }

    fn append_to_file(&mut self, operation: &Operation) {
        let Some(file) = &mut self.file else { return };
        let flush_due = self
            .flushed_at
            .is_none_or(|flushed_at| flushed_at.elapsed() >= FLUSH_INTERVAL);
        let line = serde_json::to_string(operation).map_err(std::io::Error::from);
        let result = line.and_then(|line| writeln!(file, "{line}"));
        let result = if flush_due {
            result.and_then(|()| file.flush())
        } else {
            result
        };
        if flush_due {
            self.flushed_at = Some(Instant::now());
        }
        if let Err(error) = result {
            self.file_error = Some(error.to_string());
            self.file = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_that_move_no_data_produce_no_sample() {
        let sample = |call: Call, call_result: CallResult, bytes| {
            let key = "main/1.2/1.2/1.2".to_owned();
            let operation = Operation {
                number: 1,
                session: 1,
                key,
                call,
                started: 1,
                ended: Some(2),
                result: call_result,
            };
            OperationSample::from_operation(&operation, bytes, "a".into())
                .map(|sample| (sample.kind, sample.succeeded))
        };
        let get = || Call::Get {
            version: None,
            linearizable: true,
        };
        let delete = || Call::Delete { version: None };
        let put = Call::Put {
            write_id: Some("i".into()),
            content: "c".into(),
            size_bytes: 0,
        };
        let found = || CallResult::Found {
            version: 1,
            content: "c".into(),
        };
        assert_eq!(sample(get(), CallResult::Missing, 0), None);
        assert_eq!(sample(get(), found(), 0), None);
        assert_eq!(sample(delete(), CallResult::Missing, 0), None);
        assert_eq!(sample(get(), found(), 7), Some((OperationKind::Read, true)));
        assert_eq!(
            sample(get(), CallResult::Unknown, 0),
            Some((OperationKind::Read, false))
        );
        assert_eq!(
            sample(delete(), CallResult::Deleted { versions: vec![1] }, 0),
            Some((OperationKind::Delete, true))
        );
        let stored = CallResult::Stored {
            version: 1,
            write_id: "i".into(),
            created: true,
        };
        assert_eq!(sample(put, stored, 0), Some((OperationKind::Write, true)));
    }

    #[test]
    fn listings_and_misses_enter_history_without_samples() {
        let dir = tempfile::tempdir().expect("a temporary directory can be created");
        let recorder = Recorder::new(Instant::now(), &dir.path().join("history.jsonl"))
            .expect("the history file can be created");
        let get = || Call::Get {
            version: None,
            linearizable: true,
        };
        let found = || CallResult::Found {
            version: 1,
            content: "c".into(),
        };
        recorder.register_session(1, "a");
        for _ in 0..20 {
            recorder.end_listing(recorder.begin(1, "main/1.2/1.2/1.2", get()), found());
            recorder.end_listing(
                recorder.begin(1, "main/1.2/1.2/1.3", get()),
                CallResult::Unknown,
            );
            recorder.end(
                recorder.begin(1, "main/1.2/1.2/1.4", get()),
                CallResult::Missing,
                0,
            );
            recorder.end(
                recorder.begin(1, "main/1.2/1.2/1.4", Call::Delete { version: None }),
                CallResult::Missing,
                0,
            );
        }
        assert_eq!(recorder.served_since(0, None), (0, 0));
        assert!(recorder.samples().is_empty());
        recorder.end(recorder.begin(1, "main/1.2/1.2/1.2", get()), found(), 5);
        assert_eq!(recorder.served_since(0, None), (0, 1));
        // The final verification reads use a session that is not registered.
        recorder.end(
            recorder.begin(1_000_001, "main/1.2/1.2/1.2", get()),
            found(),
            5,
        );
        assert_eq!(
            (recorder.served_since(0, None), recorder.samples().len()),
            ((0, 1), 1)
        );
        assert_eq!(
            recorder
                .history()
                .expect("the history was written")
                .operations
                .len(),
            82
        );
    }

    #[test]
    fn fully_redundant_versions_exclude_degraded_and_deleted() {
        let dir = tempfile::tempdir().expect("a temporary directory can be created");
        let recorder = Recorder::new(Instant::now(), &dir.path().join("history.jsonl"))
            .expect("the history file can be created");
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

    #[test]
    fn served_operations_are_counted_per_site() {
        let dir = tempfile::tempdir().expect("a temporary directory can be created");
        let recorder = Recorder::new(Instant::now(), &dir.path().join("history.jsonl"))
            .expect("the history file can be created");
        recorder.register_session(1, "a");
        recorder.register_session(2, "b");
        let key = "main/1.2/1.2/1.2";
        let put = Call::Put {
            write_id: Some("i".into()),
            content: "c".into(),
            size_bytes: 3,
        };
        let stored = CallResult::Stored {
            version: 1,
            write_id: "i".into(),
            created: true,
        };
        recorder.end(recorder.begin(1, key, put), stored, 3);
        recorder.end(
            recorder.begin(2, key, Call::Delete { version: None }),
            CallResult::Deleted { versions: vec![1] },
            0,
        );
        assert_eq!(recorder.served_since(0, Some("a")), (1, 0));
        assert_eq!(
            recorder.served_since(0, Some("b")),
            (0, 0),
            "a delete is not counted as a write or a read"
        );
        assert_eq!(
            recorder.acked_within(0, u64::MAX),
            2,
            "a delete is counted as acknowledged"
        );
        assert_eq!(recorder.sites(), ["a".to_owned(), "b".to_owned()].into());
    }
}
