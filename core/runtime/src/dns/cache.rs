//! The known addresses of host names, and the threads that look them up.
//!
//! A call to the system's resolver blocks and cannot be canceled. Each name therefore has at most
//! one lookup that is queued or running, and at most [`WORKERS_MAX`] lookups run at a time.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    net::SocketAddr,
    sync::{Arc, Weak},
    thread,
    time::{Duration, Instant},
};

use pacsvault_ports::task;
use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::watch, time::timeout};

/// The maximum number of names. Beyond it, the least recently used name is forgotten.
const NAMES_MAX: usize = 4_096;
/// The maximum number of threads that call the resolver. They exit when no lookup is queued.
pub(crate) const WORKERS_MAX: usize = 16;
/// How often all names are looked up, so that their addresses are recent when an outage begins.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The age of a lookup after which callers that know addresses no longer wait for it.
const PROMPT_ANSWER_TIMEOUT: Duration = Duration::from_millis(250);
/// How long other callers wait. It allows for two unresponsive name servers, at 5 s each, before a
/// third responds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(12);

type Resolver = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;
type Answer = Result<Vec<SocketAddr>, Arc<io::Error>>;

pub(crate) struct Cache {
    resolver: Box<Resolver>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<String, Entry>,
    /// The names that wait for a worker.
    queue: VecDeque<String>,
    worker_count: usize,
    has_refresh_thread: bool,
}

struct Entry {
    /// The result and the time of the last successful lookup.
    known: Option<(Vec<SocketAddr>, Instant)>,
    /// Set while a lookup is queued or running.
    pending_since: Option<Instant>,
    used_at: Instant,
    answers: watch::Sender<Answer>,
}

/// A lookup in progress. It continues if this value is dropped.
pub(crate) struct Lookup {
    /// The addresses that were known before the lookup.
    pub(crate) known: Option<Vec<SocketAddr>>,
    started_at: Instant,
    answers: watch::Receiver<Answer>,
}

impl Lookup {
    /// Waits for the result of the resolver.
    pub(crate) async fn answer(&self) -> io::Result<Vec<SocketAddr>> {
        let mut answers = self.answers.clone();
        timeout(ANSWER_TIMEOUT, answers.changed())
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "DNS resolution timed out"))?
            .map_err(|_| io::Error::other("too many host names are being resolved"))?;
        let answer = answers.borrow().clone();
        answer.map_err(|error| io::Error::new(error.kind(), error))
    }

    /// Returns the result of the resolver, or the known addresses if it fails or is slow.
    pub(crate) async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let Some(known) = &self.known else {
            return self.answer().await;
        };
        let remaining = PROMPT_ANSWER_TIMEOUT.saturating_sub(self.started_at.elapsed());
        match timeout(remaining, self.answer()).await {
            Ok(Ok(addresses)) => Ok(addresses),
            Ok(Err(_)) | Err(_) => Ok(known.clone()),
        }
    }
}

impl Cache {
    pub(crate) fn new(
        resolver: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            resolver: Box::new(resolver),
            state: Mutex::default(),
        })
    }

    /// Starts a lookup unless addresses of `name` are known.
    pub(crate) fn prefetch(self: &Arc<Self>, name: &str) {
        let mut state = self.state();
        if state.use_entry(name).known.is_none() {
            self.enqueue(&mut state, name);
        }
    }

    /// Starts a lookup, or joins the one in progress. Ignores addresses older than `age_max`.
    pub(crate) fn look_up(self: &Arc<Self>, name: &str, age_max: Duration) -> Lookup {
        let mut state = self.state();
        let entry = state.use_entry(name);
        let lookup = Lookup {
            known: entry
                .known
                .clone()
                .filter(|(_, confirmed_at)| confirmed_at.elapsed() < age_max)
                .map(|(addresses, _)| addresses),
            started_at: entry.pending_since.unwrap_or_else(Instant::now),
            answers: entry.answers.subscribe(),
        };
        self.enqueue(&mut state, name);
        lookup
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn enqueue(self: &Arc<Self>, state: &mut State, name: &str) {
        match state.entries.get_mut(name) {
            Some(entry) if entry.pending_since.is_none() => {
                entry.pending_since = Some(Instant::now());
            }
            Some(_) | None => return,
        }
        if state.worker_count < WORKERS_MAX {
            let cache = self.clone();
            match spawn("dns-lookup", move || cache.run_worker()) {
                Ok(()) => state.worker_count += 1,
                Err(error) => return state.record(name, Err(error)),
            }
        }
        state.queue.push_back(name.to_owned());
        if !state.has_refresh_thread {
            let cache = Arc::downgrade(self);
            let started = spawn("dns-refresh", move || refresh_periodically(&cache));
            state.has_refresh_thread = started.is_ok();
        }
    }

    fn run_worker(&self) {
        let mut state = self.state();
        while let Some(name) = state.queue.pop_front() {
            drop(state);
            let result = (self.resolver)(&name);
            state = self.state();
            state.record(&name, result);
        }
        state.worker_count -= 1;
    }

    #[cfg(test)]
    pub(crate) fn worker_count(&self) -> usize {
        self.state().worker_count
    }
}

impl State {
    /// Returns the entry of `name`, which is created if necessary, and marks it as used.
    fn use_entry(&mut self, name: &str) -> &mut Entry {
        if self.entries.len() >= NAMES_MAX
            && !self.entries.contains_key(name)
            && let Some((oldest, _)) = self.entries.iter().min_by_key(|(_, entry)| entry.used_at)
        {
            let oldest = oldest.clone();
            self.entries.remove(&oldest);
            self.queue.retain(|queued| *queued != oldest);
        }
        let now = Instant::now();
        let entry = self
            .entries
            .entry(name.to_owned())
            .or_insert_with(|| Entry {
                known: None,
                pending_since: None,
                used_at: now,
                answers: watch::Sender::new(Ok(Vec::new())),
            });
        entry.used_at = now;
        entry
    }

    fn record(&mut self, name: &str, result: io::Result<Vec<SocketAddr>>) {
        let Some(entry) = self.entries.get_mut(name) else {
            return;
        };
        if entry.known.is_some() {
            let was_failing = entry.answers.borrow().is_err();
            match &result {
                Ok(_) if was_failing => tracing::info!(name, "the host name resolves again"),
                Err(error) if !was_failing => {
                    tracing::warn!(name, %error, "cannot resolve the host name; keeping its last known addresses");
                }
                Ok(_) | Err(_) => {}
            }
        }
        if let Ok(addresses) = &result {
            entry.known = Some((addresses.clone(), Instant::now()));
        }
        entry.pending_since = None;
        entry
            .answers
            .send_modify(|answer| *answer = result.map_err(Arc::new));
    }
}

fn spawn(name: &'static str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || task::enter(name, run))
        .map(drop)
}

fn refresh_periodically(cache: &Weak<Cache>) {
    loop {
        thread::sleep(REFRESH_INTERVAL);
        let Some(cache) = cache.upgrade() else {
            return;
        };
        let mut state = cache.state();
        let names: Vec<String> = state.entries.keys().cloned().collect();
        for name in names {
            cache.enqueue(&mut state, &name);
        }
    }
}
