//! The catalog history and the clock of a node's recovery window.
//!
//! The history is a sequence of *segments*. Each consists of a checkpoint of the state store and a
//! journal of the entries that were applied after it. The *window clock* is the total time for which
//! the node has run. A *timeline* consists of the segments between two rewinds ([`crate::rewind`]).
//!
//! # Invariants
//!
//! - No entry, snapshot or wall clock removes or overwrites history. A segment is removed only when a
//!   later one is older than the window, according to the window clock.
//! - Downtime, a crash and the loss of the local store can only delay the window clock.
//! - A journal has no gaps, and is durable before its entries are purged from the Raft log.
//!
//! # Stores
//!
//! | Name | Content |
//! |---|---|
//! | `local` | The clock, and the rows of [`History::store`] |
//! | `N.catalog` | The checkpoint of segment N |
//! | `N.journal` | Its header, its notes, and its entries in the format of the log store |
//! | `scratch-*` | The working copies of a rewind |

use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use pacsvault_model::{catalog::erasure::ErasurePoint, ids::WallMillis};
use pacsvault_ports::{
    crash,
    env::{MonoTime, SharedEnv},
    kv::{Batch, Change, Durability, Kv, KvDirectory, KvError},
};
use parking_lot::Mutex;

use crate::{
    error::Error,
    log_store::{self, SWEPT, entry_key},
    rows::{LogIdRow, decode_row, encode_row, entry_row},
    types::{Entry, LogId},
};

pub const DEFAULT_WINDOW: Duration = Duration::from_secs(7 * 86_400);

const SEGMENTS_PER_WINDOW: u32 = 7;
const SEGMENT_DURATION_MIN: Duration = Duration::from_secs(1);
/// Limits the run time that a restart removes from the window clock.
const UPKEEP_INTERVAL_MAX: Duration = Duration::from_secs(60);

const LOCAL_STORE: &str = "local";
pub(crate) const SCRATCH_PREFIX: &str = "scratch-";
const CLOCK: &[u8] = b"#clock";
const HEADER: &[u8] = b"#header";
/// Followed by the number of the note within its journal.
const NOTE: &[u8] = b"#note";

/// A reading of the node's own clocks. No field ever decreases while the node runs.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ClockRow {
    #[prost(uint64, tag = "1")]
    window_millis: u64,
    /// The latest time that the wall clock has ever shown.
    #[prost(uint64, tag = "2")]
    wall_max_millis: u64,
    /// The wall-clock time at which the timeline began, or 0 before the first rewind.
    #[prost(uint64, tag = "3")]
    pub(crate) timeline: u64,
}

/// The header of a segment, which describes its checkpoint.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Segment {
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    #[prost(message, required, tag = "2")]
    pub(crate) clock: ClockRow,
    #[prost(message, optional, tag = "3")]
    applied: Option<LogIdRow>,
    #[prost(uint64, tag = "4")]
    pub(crate) catalog_millis: u64,
    /// The sweep marker of the state store.
    #[prost(bytes = "vec", tag = "5")]
    swept: Vec<u8>,
}

impl Segment {
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.applied.map(LogId::from)
    }

    pub(crate) fn catalog_name(&self) -> String {
        format!("{}.catalog", self.number)
    }

    pub(crate) fn journal_name(&self) -> String {
        format!("{}.journal", self.number)
    }

    fn started_at(&self) -> Duration {
        Duration::from_millis(self.clock.window_millis)
    }

    fn swept(&self) -> ErasurePoint {
        ErasurePoint::from_bytes(&self.swept)
    }
}

/// A state store to which no entry is applied while this value is in use.
pub(crate) struct Source<'a> {
    pub(crate) store: &'a dyn Kv,
    pub(crate) applied: Option<LogId>,
    pub(crate) time: WallMillis,
}

/// The journal of the newest segment.
struct Journal {
    store: Arc<dyn Kv>,
    /// The last entry of the journal or, if it is empty, of its checkpoint.
    end: Option<LogId>,
}

impl Journal {
    /// Appends `entries`, which follow `previous`. Returns `false` if they do not continue the journal.
    fn append(&mut self, previous: Option<LogId>, entries: &[Entry]) -> Result<bool, KvError> {
        let mut batch = Batch::default();
        let mut previous = previous;
        let mut end = self.end;
        for entry in entries {
            let key = entry_key(entry.log_id.index);
            let value = encode_row(&entry_row(entry));
            // A replica that restarts applies some entries again.
            if previous == end {
                batch.put(key, value);
                end = Some(entry.log_id);
            } else if self.store.get(&key)? != Some(value) {
                return Ok(false);
            }
            previous = Some(entry.log_id);
        }
        self.store.write(batch, Durability::Buffered)?;
        self.end = end;
        Ok(true)
    }
}

/// The recovery window of one node. Methods that return a `Result` perform blocking I/O.
pub struct History {
    pub(crate) directory: Arc<dyn KvDirectory>,
    pub(crate) env: SharedEnv,
    window: Duration,
    store: Arc<dyn Kv>,
    opened_at: MonoTime,
    /// `window_millis` is the reading at `opened_at`.
    clock: Mutex<ClockRow>,
    segments: Mutex<BTreeMap<u64, Segment>>,
    /// The only lock that is held during I/O.
    journal: Mutex<Option<Journal>>,
    size_bytes: AtomicU64,
}

impl fmt::Debug for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "History({:?})", self.window)
    }
}

impl History {
    /// Opens or creates the history in `directory`. A corrupt segment is ignored until it expires.
    pub fn open(
        directory: Arc<dyn KvDirectory>,
        env: SharedEnv,
        window: Duration,
    ) -> Result<Arc<Self>, Error> {
        let mut clock = match read_row(directory.as_ref(), LOCAL_STORE, CLOCK)? {
            Some(clock) => clock,
            None => {
                directory.remove(LOCAL_STORE)?;
                ClockRow::default()
            }
        };
        let mut segments = BTreeMap::new();
        for name in directory.list()? {
            if name.starts_with(SCRATCH_PREFIX) {
                directory.remove(&name)?;
            } else if name.ends_with(".journal")
                && let Some(segment) = read_row::<Segment>(directory.as_ref(), &name, HEADER)?
            {
                clock.window_millis = clock.window_millis.max(segment.clock.window_millis);
                clock.wall_max_millis = clock.wall_max_millis.max(segment.clock.wall_max_millis);
                clock.timeline = clock.timeline.max(segment.clock.timeline);
                segments.insert(segment.number, segment);
            }
        }
        let history = Self {
            store: directory.open(LOCAL_STORE)?,
            size_bytes: AtomicU64::new(directory.size_bytes()),
            opened_at: env.now(),
            directory,
            env,
            window,
            clock: Mutex::new(clock),
            segments: Mutex::new(segments),
            journal: Mutex::default(),
        };
        history.save_clock(Batch::default())?;
        Ok(Arc::new(history))
    }

    pub fn window(&self) -> Duration {
        self.window
    }

    /// Returns the window clock. After a restart, it can be behind an earlier reading.
    pub fn now(&self) -> Duration {
        let uptime = self.env.now().0.saturating_sub(self.opened_at.0);
        Duration::from_millis(self.clock.lock().window_millis) + uptime
    }

    /// Returns a time that this node's wall clock had not passed one window ago.
    pub fn young_after(&self) -> WallMillis {
        let cutoff = self.now().saturating_sub(self.window);
        let current = self.read_clock();
        let segments = self.segments.lock();
        let first = segments
            .values()
            .find(|segment| segment.started_at() >= cutoff);
        WallMillis(
            first
                .map_or(current, |segment| segment.clock)
                .wall_max_millis,
        )
    }

    /// Returns the recent disk usage, without the files that are shared with the live catalog.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Relaxed)
    }

    /// Returns a store for rows that are valid until the next rewind. Their keys must begin with a letter.
    pub fn store(&self) -> &Arc<dyn Kv> {
        &self.store
    }

    /// Durably adds `note` to the newest segment, where it stays for the window and survives a rewind.
    /// Returns `false` if there is no segment yet. Calls must not overlap.
    pub fn add_note(&self, note: Vec<u8>) -> Result<bool, KvError> {
        let Some(store) = self.journal_store() else {
            return Ok(false);
        };
        let last = store.last(NOTE, &note_key(u64::MAX))?;
        let last_number = last.and_then(|(key, _)| key.last_chunk().copied());
        let mut batch = Batch::default();
        batch.put(
            note_key(last_number.map_or(0, u64::from_be_bytes) + 1),
            note,
        );
        // CRASH(history.5): the caller deletes what the note replaces only after this write has returned.
        crash::point("history.5");
        store.write(batch, Durability::Synced)?;
        Ok(true)
    }

    /// Calls `visit` with each note of a stopped node, starting with the newest one.
    pub fn visit_notes(&self, mut visit: impl FnMut(&[u8])) -> Result<(), KvError> {
        for segment in self.segments().iter().rev() {
            let store = self.directory.open(&segment.journal_name())?;
            let mut end = note_key(u64::MAX);
            while let Some((key, note)) = store.last(NOTE, &end)? {
                visit(&note);
                end = key;
            }
        }
        Ok(())
    }

    /// Returns the latest erasure whose data is in none of the segments.
    pub fn swept(&self) -> ErasurePoint {
        let earlier = |left: ErasurePoint, right: ErasurePoint| ErasurePoint {
            index: left.index.min(right.index),
            time: left.time.min(right.time),
        };
        self.segments
            .lock()
            .values()
            .map(Segment::swept)
            .reduce(earlier)
            .unwrap_or_default()
    }

    /// Returns the run time until [`History::swept`] covers `erasure`, provided that the replica is swept
    /// before the next segment begins.
    pub fn time_until_swept(&self, erasure: ErasurePoint) -> Duration {
        let now = self.now();
        let mut ends_at = self.next_segment_at().max(now);
        for segment in self.segments.lock().values().rev() {
            if !segment.swept().covers(erasure) {
                return (ends_at + self.window).saturating_sub(now);
            }
            ends_at = segment.started_at();
        }
        Duration::ZERO
    }

    /// Ends the timeline of a stopped node, and clears [`History::store`]. The entries of `log` that were
    /// not applied are kept too, because another node may have acknowledged them.
    pub fn begin_timeline(&self, log: Option<&dyn Kv>) -> Result<(), Error> {
        if let Some(log) = log {
            self.resume(log, log_store::read_last_log_id(log).ok())?;
        }
        self.flush()?;
        *self.journal.lock() = None;
        let timeline = self.env.wall().0.max(self.read_clock().timeline + 1);
        self.clock.lock().timeline = timeline;
        let changes = vec![Change::DeleteRange(Vec::new(), vec![u8::MAX])];
        Ok(self.save_clock(Batch { changes })?)
    }

    /// Returns all segments, oldest first.
    pub(crate) fn segments(&self) -> Vec<Segment> {
        self.segments.lock().values().cloned().collect()
    }

    /// Reopens the newest journal of this timeline, and completes it from `log` up to `through`.
    pub(crate) fn resume(&self, log: &dyn Kv, through: Option<LogId>) -> Result<(), Error> {
        *self.journal.lock() = None;
        let timeline = self.read_clock().timeline;
        let Some(segment) = self
            .segments()
            .pop_if(|last| last.clock.timeline == timeline)
        else {
            return Ok(());
        };
        let store = self.directory.open(&segment.journal_name())?;
        let end = log_store::read_last_log_id(store.as_ref())
            .ok()
            .or(segment.applied());
        let mut journal = Journal { store, end };
        if end < through && log_store::read_contains(log, end.into_iter().chain(through))? {
            for entry in log_store::read_entries_after(log, end) {
                journal.append(journal.end, &[entry?])?;
                if journal.end == through {
                    break;
                }
            }
        }
        *self.journal.lock() = Some(journal);
        Ok(self.flush()?)
    }

    /// Records `entries` before their effects are written to `source`.
    pub(crate) fn record(&self, source: &Source<'_>, entries: &[Entry]) -> Result<(), KvError> {
        let append = || match self.journal.lock().as_mut() {
            Some(journal) => journal.append(source.applied, entries),
            None => Ok(false),
        };
        if !append()? {
            self.begin_segment(source)?;
            append()?;
        }
        Ok(())
    }

    /// Makes the recorded entries durable.
    pub(crate) fn flush(&self) -> Result<(), KvError> {
        let store = self.journal_store();
        // CRASH(history.1): the entries that the journal loses are still in the Raft log.
        crash::point("history.1");
        store.map_or(Ok(()), |store| store.flush())
    }

    pub(crate) fn begin_segment(&self, source: &Source<'_>) -> Result<(), KvError> {
        self.flush()?;
        let names = self.directory.list()?;
        let last_number = names.iter().filter_map(|name| segment_number(name)).max();
        let segment = Segment {
            number: last_number.unwrap_or(0) + 1,
            clock: self.read_clock(),
            applied: source.applied.as_ref().map(LogIdRow::from),
            catalog_millis: source.time.0,
            swept: source.store.get(SWEPT)?.unwrap_or_default(),
        };
        self.directory.copy(source.store, &segment.catalog_name())?;
        let store = self.directory.open(&segment.journal_name())?;
        let mut batch = Batch::default();
        batch.put(HEADER, encode_row(&segment));
        // CRASH(history.2): the header is written after the checkpoint is durable. Without it, both stores are
        // ignored until they expire, and the previous segment continues.
        crash::point("history.2");
        store.write(batch, Durability::Synced)?;
        self.segments.lock().insert(segment.number, segment);
        *self.journal.lock() = Some(Journal {
            store,
            end: source.applied,
        });
        Ok(())
    }

    /// Returns the reading of the window clock at which a new segment is due.
    pub(crate) fn next_segment_at(&self) -> Duration {
        let segments = self.segments.lock();
        let last = segments.values().next_back();
        last.map_or(Duration::ZERO, |last| {
            last.started_at() + self.segment_duration()
        })
    }

    pub(crate) fn upkeep_interval(&self) -> Duration {
        (self.segment_duration() / 4).min(UPKEEP_INTERVAL_MAX)
    }

    /// Saves the clock, and removes the segments that ended before the window.
    pub(crate) fn expire(&self) -> Result<(), KvError> {
        let now = self.now();
        self.save_clock(Batch::default())?;
        let first_needed = self
            .segments
            .lock()
            .values()
            .rfind(|segment| segment.started_at() + self.window <= now)
            .map_or(0, |segment| segment.number);
        for name in self.directory.list()? {
            if segment_number(&name).is_some_and(|number| number < first_needed) {
                // CRASH(history.3): the saved clock shows that the remaining stores have expired.
                crash::point("history.3");
                self.directory.remove(&name)?;
            }
        }
        self.segments
            .lock()
            .retain(|number, _| *number >= first_needed);
        self.size_bytes
            .store(self.directory.size_bytes(), Ordering::Relaxed);
        Ok(())
    }

    fn journal_store(&self) -> Option<Arc<dyn Kv>> {
        Some(self.journal.lock().as_ref()?.store.clone())
    }

    fn segment_duration(&self) -> Duration {
        (self.window / SEGMENTS_PER_WINDOW).max(SEGMENT_DURATION_MIN)
    }

    fn read_clock(&self) -> ClockRow {
        let window_millis = u64::try_from(self.now().as_millis()).unwrap_or(u64::MAX);
        let mut clock = self.clock.lock();
        clock.wall_max_millis = clock.wall_max_millis.max(self.env.wall().0);
        ClockRow {
            window_millis,
            ..*clock
        }
    }

    fn save_clock(&self, mut batch: Batch) -> Result<(), KvError> {
        batch.put(CLOCK, encode_row(&self.read_clock()));
        // CRASH(history.4): the clock continues from an earlier reading, which lengthens the window. An operator
        // repeats a command that was to begin a timeline.
        crash::point("history.4");
        self.store.write(batch, Durability::Synced)
    }
}

fn note_key(number: u64) -> Vec<u8> {
    [NOTE, &number.to_be_bytes()].concat()
}

fn segment_number(name: &str) -> Option<u64> {
    name.split_once('.')?.0.parse().ok()
}

/// Reads a row of the store `name`. Returns `None` if the row is missing or the store is corrupt.
fn read_row<M: prost::Message + Default>(
    directory: &dyn KvDirectory,
    name: &str,
    key: &[u8],
) -> Result<Option<M>, KvError> {
    match directory.open(name).and_then(|store| store.get(key)) {
        Err(error) if error.is_corruption => {
            tracing::error!(name, %error, "ignoring a corrupt store of the catalog history");
            Ok(None)
        }
        value => Ok(value?.and_then(|value| decode_row(value).ok())),
    }
}
