//! What clients were told, while they are told it: operations for the judge, moments for the figures, promises for the proof.
//!
//! **Invariants.** An operation is known from before it is sent. Content follows from its seed; only seeds are kept. What never ended is in the history as unknown. Operations are
//! written to the file when they begin and when they end, in this order, and the file is handed to the system every second: of a
//! run that is cut off, a history of all but the last second is left that can be judged.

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
use pacsvault_judge::{Answer, Call, History, Operation};
use pacsvault_model::ids::{Digest, LogIndex};
use serde::{Deserialize, Serialize};

/// Most that the file may lack.
const FLUSH_EVERY: Duration = Duration::from_secs(1);

/// Content that can be made again at any time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Content {
    /// Decides the bytes.
    pub seed: u64,
    /// How many.
    pub size_bytes: usize,
    /// Their BLAKE3.
    pub digest: Digest,
}

impl Content {
    /// Content and its bytes.
    pub fn draw(seed: u64, size_bytes: usize) -> (Self, Bytes) {
        let bytes = bytes_of(seed, size_bytes);
        (Self { seed, size_bytes, digest: Digest::of(&bytes) }, bytes)
    }

    /// The bytes, made again.
    pub fn bytes(&self) -> Bytes {
        bytes_of(self.seed, self.size_bytes)
    }
}

fn bytes_of(seed: u64, size_bytes: usize) -> Bytes {
    let mut bytes = vec![0; size_bytes];
    // A generic random number generator would be compiled without optimization here, and would dominate the tests.
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes.into()
}

/// An acknowledged version.
#[derive(Debug, Clone)]
pub struct Promise {
    /// Its content.
    pub content: Content,
    /// The signed receipt.
    pub signed: Vec<u8>,
    /// It was acknowledged below its contract.
    pub degraded: bool,
    /// Whoever reads at this index of the log or later finds it.
    pub index: LogIndex,
}

/// What was refused for one reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// Its code.
    pub code: String,
    /// How often.
    pub count: u64,
    /// The first one, in the words of the client.
    pub first: String,
    /// The last one.
    #[serde(default)]
    pub last: String,
}

/// What an operation did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Did {
    /// Stored content.
    Write,
    /// Deleted something.
    Delete,
    /// Read content.
    Read,
}

/// One operation of a session that ended and moved something, or should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moment {
    /// Site of the session.
    pub site: Arc<str>,
    /// When it began.
    pub started_us: u64,
    /// When it ended.
    pub ended_us: u64,
    /// What.
    pub did: Did,
    /// Acknowledged, or bytes were handed out and compared.
    pub good: bool,
    /// Refused, not unknown.
    pub refused: bool,
    /// Content bytes.
    pub bytes: u64,
}

impl Moment {
    /// Of an operation that ended with so many bytes stored, or read and compared. `None`: it moved nothing, so it is no
    /// evidence that clients are served; a read that found nothing or no byte, a delete that had nothing to delete.
    pub fn of(operation: &Operation, bytes: u64, site: Arc<str>) -> Option<Self> {
        let good = match &operation.answer {
            Answer::Stored { .. } | Answer::Deleted { .. } => true,
            Answer::Found { .. } if bytes > 0 => true,
            Answer::Found { .. } | Answer::Missing => return None,
            Answer::Refused | Answer::Unknown => false,
        };
        Some(Self {
            site,
            started_us: operation.started,
            ended_us: operation.ended.unwrap_or(operation.started),
            did: match operation.call {
                Call::Put { .. } => Did::Write,
                Call::Delete { .. } => Did::Delete,
                Call::Get { .. } => Did::Read,
            },
            good,
            refused: operation.answer == Answer::Refused,
            bytes,
        })
    }
}

#[derive(Default)]
struct State {
    next: u64,
    /// Sites of the sessions that make the load.
    seats: BTreeMap<u64, Arc<str>>,
    open: BTreeMap<u64, Operation>,
    done: Vec<Operation>,
    moments: Vec<Moment>,
    keys: BTreeSet<String>,
    contents: BTreeMap<String, Content>,
    promises: BTreeMap<(String, u32), Promise>,
    /// Deletions, by key, that are under way or were not told to have done nothing.
    deletions: BTreeMap<String, u32>,
    /// Writes acknowledged below their contract: when, and how many bytes.
    degraded: Vec<(u64, u64)>,
    broken: Vec<String>,
    refusals: BTreeMap<String, Refusal>,
    file: Option<BufWriter<File>>,
    flushed: Option<Instant>,
    file_error: Option<String>,
}

/// The record of all sessions.
pub struct Recorder {
    began: Instant,
    state: Mutex<State>,
}

impl Recorder {
    /// An empty record that is written to `path` as it grows. Times count from `began`.
    ///
    /// # Errors
    /// The file cannot be made.
    pub fn new(began: Instant, path: &Path) -> anyhow::Result<Self> {
        let file = File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
        let state = State { file: Some(BufWriter::new(file)), ..State::default() };
        Ok(Self { began, state: Mutex::new(state) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A session belongs to the load of a site from now on. What others do, as the last reads, is judged and is no service.
    pub fn seat(&self, session: u64, site: &str) {
        self.state().seats.insert(session, site.into());
    }

    /// Sites with sessions.
    pub fn sites(&self) -> BTreeSet<String> {
        self.state().seats.values().map(ToString::to_string).collect()
    }

    /// Microseconds of the run.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// An operation is about to be sent; returns its number.
    pub fn begin(&self, session: u64, key: &str, call: Call) -> u64 {
        let started = self.now_us();
        let mut state = self.state();
        state.next += 1;
        let number = state.next;
        match call {
            Call::Put { .. } => drop(state.keys.insert(key.to_owned())),
            Call::Delete { .. } => *state.deletions.entry(key.to_owned()).or_default() += 1,
            Call::Get { .. } => {}
        }
        let key = key.to_owned();
        let open = Operation { number, session, key, call, started, ended: None, answer: Answer::Unknown };
        state.keep(&open);
        state.open.insert(number, open);
        number
    }

    /// It was answered, with so many bytes of content stored, or read and compared.
    pub fn end(&self, number: u64, answer: Answer, bytes: u64) {
        let ended = self.now_us();
        let mut state = self.state();
        let Some(operation) = state.end(number, answer, ended) else { return };
        if let Some(site) = state.seats.get(&operation.session).cloned() {
            state.moments.extend(Moment::of(&operation, bytes, site));
        }
    }

    /// A listing told so of it: for the judge alone, as one listing is many of these and reads no content.
    pub fn listed(&self, number: u64, answer: Answer) {
        let ended = self.now_us();
        self.state().end(number, answer, ended);
    }

    /// Content that may be stored from now on.
    pub fn know(&self, content: Content) {
        self.state().contents.insert(content.digest.to_string(), content);
    }

    /// Content of a digest.
    pub fn content(&self, digest: &str) -> Option<Content> {
        self.state().contents.get(digest).copied()
    }

    /// A version was acknowledged.
    pub fn promise(&self, key: &str, version: u32, promise: Promise) {
        let (now, bytes) = (self.now_us(), promise.content.size_bytes as u64);
        let mut state = self.state();
        state.degraded.extend(promise.degraded.then_some((now, bytes)));
        state.promises.insert((key.to_owned(), version), promise);
    }

    /// Whether somebody may have deleted something of a key.
    pub fn may_be_gone(&self, key: &str) -> bool {
        self.state().deletions.contains_key(key)
    }

    /// Versions acknowledged at their full contract, of keys that nobody began to delete; at most so many, from all over.
    pub fn full(&self, most: usize) -> Vec<(String, u32)> {
        let state = self.state();
        let whole = |((key, _), promise): &(&(String, u32), &Promise)| {
            !promise.degraded && !state.deletions.contains_key(key.as_str())
        };
        let found: Vec<_> = state.promises.iter().filter(whole).map(|(version, _)| version.clone()).collect();
        let every = found.len().div_ceil(most.max(1)).max(1);
        found.into_iter().step_by(every).collect()
    }

    /// Bytes acknowledged below their contract since then.
    pub fn degraded_since(&self, from_us: u64) -> u64 {
        self.state().degraded.iter().filter(|(at, _)| *at >= from_us).map(|(_, bytes)| bytes).sum()
    }

    /// Something was refused.
    pub fn refused(&self, code: &str, words: &str) {
        let mut state = self.state();
        let first = || Refusal { code: code.to_owned(), first: words.to_owned(), ..Refusal::default() };
        let refusal = state.refusals.entry(code.to_owned()).or_insert_with(first);
        refusal.count += 1;
        words.clone_into(&mut refusal.last);
    }

    /// All refusals, the most frequent first.
    pub fn refusals(&self) -> Vec<Refusal> {
        let mut all: Vec<Refusal> = self.state().refusals.values().cloned().collect();
        all.sort_by_key(|one| std::cmp::Reverse(one.count));
        all
    }

    /// A promise was broken in a way that no history needs to be searched for.
    pub fn broken(&self, what: String) {
        eprintln!("BROKEN: {what}");
        self.state().broken.push(what);
    }

    /// All that was broken.
    pub fn all_broken(&self) -> Vec<String> {
        self.state().broken.clone()
    }

    /// How many versions were acknowledged.
    pub fn acked(&self) -> usize {
        self.state().promises.len()
    }

    /// All acknowledged versions.
    pub fn promises(&self) -> BTreeMap<(String, u32), Promise> {
        self.state().promises.clone()
    }

    /// The newest acknowledged version of the key at or after a random position, and where it is in the log.
    pub fn some_promise(&self, random: u64) -> Option<(String, u32, LogIndex)> {
        let key = self.some_key(random)?;
        let state = self.state();
        let ((_, version), promise) = state.promises.range((key.clone(), 0)..=(key.clone(), u32::MAX)).next_back()?;
        Some((key, *version, promise.index))
    }

    /// The key at or after a random position.
    pub fn some_key(&self, random: u64) -> Option<String> {
        let state = self.state();
        let at = usize::try_from(random % (state.keys.len().max(1) as u64)).ok()?;
        state.keys.iter().nth(at).cloned()
    }

    /// Keys that begin so and may be there.
    pub fn keys_of(&self, prefix: &str) -> Vec<String> {
        let state = self.state();
        state.keys.range(prefix.to_owned()..).take_while(|key| key.starts_with(prefix)).cloned().collect()
    }

    /// All moments so far.
    pub fn moments(&self) -> Vec<Moment> {
        self.state().moments.clone()
    }

    /// Acknowledged writes, and reads whose bytes were compared, that began at or after a moment; through one site, or all.
    pub fn served_since(&self, at_us: u64, site: Option<&str>) -> (u64, u64) {
        let state = self.state();
        let since = state.moments.iter().rev().take_while(|moment| moment.ended_us >= at_us);
        let good = since.filter(|moment| moment.started_us >= at_us && moment.good);
        let good = good.filter(|moment| site.is_none_or(|site| *moment.site == *site));
        good.fold((0, 0), |(writes, reads), moment| match moment.did {
            Did::Write => (writes + 1, reads),
            Did::Delete => (writes, reads),
            Did::Read => (writes, reads + 1),
        })
    }

    /// Acknowledged writes and deletions that began and ended between two moments.
    pub fn acked_within(&self, from_us: u64, to_us: u64) -> u64 {
        let state = self.state();
        let within = |moment: &&Moment| moment.started_us >= from_us && moment.ended_us <= to_us;
        state.moments.iter().filter(within).filter(|moment| moment.did != Did::Read && moment.good).count() as u64
    }

    /// Everything, with what never ended.
    ///
    /// # Errors
    /// The file could not be written.
    pub fn history(&self) -> anyhow::Result<History> {
        let mut state = self.state();
        let open: Vec<Operation> = std::mem::take(&mut state.open).into_values().collect();
        state.done.extend(open);
        if let Some(file) = &mut state.file {
            file.flush().context("cannot write the history")?;
        }
        match &state.file_error {
            Some(error) => anyhow::bail!("cannot write the history: {error}"),
            None => Ok(History { operations: state.done.clone() }),
        }
    }
}

impl State {
    fn end(&mut self, number: u64, answer: Answer, ended: u64) -> Option<Operation> {
        let mut operation = self.open.remove(&number)?;
        if matches!((&operation.call, &answer), (Call::Delete { .. }, Answer::Missing | Answer::Refused))
            && let Some(count) = self.deletions.get_mut(&operation.key)
        {
            *count -= 1;
            if *count == 0 {
                self.deletions.remove(&operation.key);
            }
        }
        operation.ended = Some(ended);
        operation.answer = answer;
        self.keep(&operation);
        self.done.push(operation.clone());
        Some(operation)
    }

    fn keep(&mut self, operation: &Operation) {
        let Some(file) = &mut self.file else { return };
        let due = self.flushed.is_none_or(|at| at.elapsed() >= FLUSH_EVERY);
        let line = serde_json::to_string(operation).map_err(std::io::Error::from);
        let written = line.and_then(|line| writeln!(file, "{line}"));
        let written = if due { written.and_then(|()| file.flush()) } else { written };
        if due {
            self.flushed = Some(Instant::now());
        }
        if let Err(error) = written {
            self.file_error = Some(error.to_string());
            self.file = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_moved_nothing_is_no_service() {
        let moment = |call: Call, answer: Answer, bytes| {
            let key = "main/1.2/1.2/1.2".to_owned();
            let operation = Operation { number: 1, session: 1, key, call, started: 1, ended: Some(2), answer };
            Moment::of(&operation, bytes, "a".into()).map(|moment| (moment.did, moment.good))
        };
        let get = || Call::Get { version: None, linearizable: true };
        let delete = || Call::Delete { version: None };
        let put = Call::Put { attempt: Some("i".into()), content: "c".into(), size_bytes: 0 };
        let found = || Answer::Found { version: 1, content: "c".into() };
        assert_eq!(moment(get(), Answer::Missing, 0), None);
        assert_eq!(moment(get(), found(), 0), None);
        assert_eq!(moment(delete(), Answer::Missing, 0), None);
        assert_eq!(moment(get(), found(), 7), Some((Did::Read, true)));
        assert_eq!(moment(get(), Answer::Unknown, 0), Some((Did::Read, false)));
        assert_eq!(moment(delete(), Answer::Deleted { versions: vec![1] }, 0), Some((Did::Delete, true)));
        let stored = Answer::Stored { version: 1, attempt: "i".into(), first: true };
        assert_eq!(moment(put, stored, 0), Some((Did::Write, true)));
    }

    #[test]
    fn listings_and_misses_are_judged_and_are_no_service() {
        let dir = tempfile::tempdir().expect("a directory");
        let recorder = Recorder::new(Instant::now(), &dir.path().join("history.jsonl")).expect("a file");
        let get = || Call::Get { version: None, linearizable: true };
        let found = || Answer::Found { version: 1, content: "c".into() };
        recorder.seat(1, "a");
        for _ in 0..20 {
            recorder.listed(recorder.begin(1, "main/1.2/1.2/1.2", get()), found());
            recorder.listed(recorder.begin(1, "main/1.2/1.2/1.3", get()), Answer::Unknown);
            recorder.end(recorder.begin(1, "main/1.2/1.2/1.4", get()), Answer::Missing, 0);
            recorder.end(recorder.begin(1, "main/1.2/1.2/1.4", Call::Delete { version: None }), Answer::Missing, 0);
        }
        assert_eq!(recorder.served_since(0, None), (0, 0));
        assert!(recorder.moments().is_empty());
        recorder.end(recorder.begin(1, "main/1.2/1.2/1.2", get()), found(), 5);
        assert_eq!(recorder.served_since(0, None), (0, 1));
        // The last reads are nobody's session.
        recorder.end(recorder.begin(1_000_001, "main/1.2/1.2/1.2", get()), found(), 5);
        assert_eq!((recorder.served_since(0, None), recorder.moments().len()), ((0, 1), 1));
        assert_eq!(recorder.history().expect("kept").operations.len(), 82);
    }

    #[test]
    fn versions_that_must_be_readable_are_neither_degraded_nor_deleted() {
        let dir = tempfile::tempdir().expect("a directory");
        let recorder = Recorder::new(Instant::now(), &dir.path().join("history.jsonl")).expect("a file");
        let promise =
            |degraded| Promise { content: Content::draw(1, 9).0, signed: Vec::new(), degraded, index: LogIndex(1) };
        for number in 0..100 {
            recorder.promise(&format!("main/1.2/1.2/{number:03}"), 1, promise(number % 10 == 0));
        }
        recorder.begin(1, "main/1.2/1.2/001", Call::Delete { version: None });
        assert_eq!(recorder.full(1_000).len(), 89);
        let some = recorder.full(30);
        assert!((20..=30).contains(&some.len()), "{}", some.len());
        assert!(some.first() < some.last() && !some.iter().any(|(key, _)| key.ends_with("001")));
    }

    #[test]
    fn service_and_acknowledgements_are_told_site_by_site() {
        let dir = tempfile::tempdir().expect("a directory");
        let recorder = Recorder::new(Instant::now(), &dir.path().join("history.jsonl")).expect("a file");
        recorder.seat(1, "a");
        recorder.seat(2, "b");
        let key = "main/1.2/1.2/1.2";
        let put = Call::Put { attempt: Some("i".into()), content: "c".into(), size_bytes: 3 };
        let stored = Answer::Stored { version: 1, attempt: "i".into(), first: true };
        recorder.end(recorder.begin(1, key, put), stored, 3);
        recorder.end(recorder.begin(2, key, Call::Delete { version: None }), Answer::Deleted { versions: vec![1] }, 0);
        assert_eq!(recorder.served_since(0, Some("a")), (1, 0));
        assert_eq!(recorder.served_since(0, Some("b")), (0, 0), "a deletion is no service");
        assert_eq!(recorder.acked_within(0, u64::MAX), 2, "and is acknowledged all the same");
        assert_eq!(recorder.sites(), ["a".to_owned(), "b".to_owned()].into());
    }
}
