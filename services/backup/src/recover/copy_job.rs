//! Copies the nearline studies and buckets into a cluster that is open, in the order of its queue.
//!
//! # Invariants
//!
//! - The queue is in the catalog, and an item leaves it only after all of its content has been stored. A
//!   new run therefore continues where an earlier one stopped.
//! - An unreadable item stays nearline, and does not delay the others.
//! - While a requested study is copied, and briefly afterward, the other items do not read from the repository.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io::{self, Read},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use futures::{StreamExt, future::LocalBoxFuture, stream::FuturesUnordered};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{command::GovernanceCommand, recovery::RecoveryStep},
    ids::{ObjectKey, ObjectScope},
    origin::RequestId,
    wire::v1::{self, list_nearline_response::Item},
};
use pacsvault_ports::{peer::RequestError, trace_context::TraceContext};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::{
    budget::Budget,
    content::{CopyOptions, CopyTotals, CorruptFile, PartCopier, Pass},
    object_index::ObjectIndex,
    proposal::{RETRY_DELAY, is_transient, propose},
    read::{corrupt, read_blocking},
};
use crate::{
    Error,
    manifest::Part,
    metadata::{self, SnapshotFiles},
};

/// The delay after which a request of a client is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of times that a run tries an unreadable item, unless a client asks for it.
const ATTEMPTS_MAX: u32 = 2;
/// The size of the studies in progress at which no more are started. The priors of a requested study wait
/// for these.
const STARTED_BYTES_MAX: u64 = 256 << 20;
/// A write that stalls for much longer would time out.
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// A retrieval takes a fraction of the time of its copy, and would compete with the other items for the nodes.
const RETRIEVAL_PAUSE_MAX: Duration = Duration::from_secs(3);
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The number of parts whose indexes are kept in memory.
const OPEN_PARTS_MAX: usize = 3;
/// A recovery of this many studies also packs the small ones that were not packed before.
const BULK_STUDIES_MIN: u64 = 256;

/// A study or bucket, and the name of an object if only that is copied.
type Target = (ObjectScope, String);
type OpenPart = Arc<OnceCell<Arc<dyn SnapshotFiles>>>;

pub(super) struct CopyJob<'a> {
    client: &'a Client,
    snapshot: &'a Arc<dyn SnapshotFiles>,
    parts: &'a [Part],
    options: CopyOptions<'a>,
    /// The budget of each [`Lane`].
    budgets: [Budget; 3],
    /// The most recently used one comes first.
    open_parts: Mutex<VecDeque<(u32, OpenPart)>>,
    indexes: Mutex<BTreeMap<ObjectScope, Arc<OnceCell<ObjectIndex>>>>,
}

/// Items wait only for those in the same lane.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Requested,
    Studies,
    Buckets,
}

/// An item that is being copied.
struct Started {
    lane: Lane,
    size_bytes: u64,
    started_at: Instant,
    is_requested: bool,
    is_paused: Arc<AtomicBool>,
}

/// Decides which items are copied.
#[derive(Default)]
struct Schedule {
    waiting: Vec<(Target, Item)>,
    started: BTreeMap<Target, Started>,
    /// The items that have ended since the last listing, which the next one may still contain.
    ended: BTreeSet<Target>,
    /// The time until which clients are probably retrieving the studies that they have requested.
    retrievals_until: Option<Instant>,
    /// The number of failed attempts of each unreadable item, and its unreadable files.
    failures: BTreeMap<Target, (u32, Vec<CorruptFile>)>,
}

/// Files whose reads can be paused.
struct Pausable<T> {
    inner: T,
    is_paused: Arc<AtomicBool>,
}

impl<'a> CopyJob<'a> {
    pub fn new(
        client: &'a Client,
        snapshot: &'a Arc<dyn SnapshotFiles>,
        parts: &'a [Part],
        options: CopyOptions<'a>,
    ) -> Self {
        let jobs = options.jobs;
        Self {
            client,
            snapshot,
            parts,
            options,
            budgets: [
                Budget::for_requests(jobs),
                Budget::new(jobs),
                Budget::new(jobs),
            ],
            open_parts: Mutex::default(),
            indexes: Mutex::default(),
        }
    }

    /// Runs until only unreadable items remain. `on_unreadable` is called once for each of their files.
    pub async fn run(&self, on_unreadable: impl Fn(&CorruptFile)) -> Result<CopyTotals, Error> {
        let id = RequestId::parse(RequestId::RECOVERY).expect("the ID is valid");
        let context = TraceContext::new(id, "recover");
        context.attach(self.work(on_unreadable)).await
    }

    async fn work(&self, on_unreadable: impl Fn(&CorruptFile)) -> Result<CopyTotals, Error> {
        let mut totals = CopyTotals::default();
        let mut schedule = Schedule::default();
        let mut copies = FuturesUnordered::<LocalBoxFuture<'_, (_, Result<_, Error>)>>::new();
        let mut listing = Box::pin(self.list_after(Duration::ZERO));
        loop {
            tokio::select! {
                items = &mut listing => {
                    let items = items?;
                    totals.is_complete = items.is_empty();
                    if !schedule.update(items)? {
                        break;
                    }
                    listing = Box::pin(self.list_after(POLL_INTERVAL));
                }
                Some((target, result)) = copies.next() => {
                    let mut copied: CopyTotals = result?;
                    let unreadable = std::mem::take(&mut copied.corrupt_files);
                    if !schedule.failures.contains_key(&target) {
                        unreadable.iter().for_each(&on_unreadable);
                    }
                    schedule.end(target, unreadable);
                    totals = totals.merge(copied);
                }
            }
            for (target, item, lane, is_paused) in schedule.start(self.options.jobs) {
                // Otherwise, an outage of the repository would make this run discard everything.
                let accepts_loss = self.options.skip_corrupt
                    && item.has_failed
                    && !schedule.failures.contains_key(&target);
                copies.push(Box::pin(async move {
                    let result = self
                        .copy(&target.0, &item, lane, is_paused, accepts_loss)
                        .await;
                    (target, result)
                }));
            }
        }
        // The files of an object are also listed with its bucket.
        schedule.failures.retain(|(_, object), _| object.is_empty());
        let unreadable = schedule.failures.into_values();
        totals.corrupt_files = unreadable.flat_map(|(_, files)| files).collect();
        Ok(totals)
    }

    async fn list_after(&self, mut delay: Duration) -> Result<Vec<Item>, RequestError> {
        loop {
            self.client.env().sleep(delay).await;
            match self.client.call(v1::ListNearlineRequest {}).await {
                Err(error) if is_transient(&error) => delay = RETRY_DELAY,
                result => return Ok(result?.items),
            }
        }
    }

    /// Copies one item and records the result. It outlasts any outage of the cluster.
    async fn copy(
        &self,
        scope: &ObjectScope,
        item: &Item,
        lane: Lane,
        is_paused: Arc<AtomicBool>,
        accepts_loss: bool,
    ) -> Result<CopyTotals, Error> {
        let mut is_empty = item.is_empty;
        let key = (!item.object.is_empty()).then(|| format!("{scope}/{}", item.object).parse());
        let key: Option<ObjectKey> = key.transpose().map_err(corrupt)?;
        loop {
            let attempt = async {
                let copied = async {
                    let inner = self.open_part(item.part).await?;
                    let is_paused = is_paused.clone();
                    let copier = PartCopier {
                        options: CopyOptions {
                            skip_corrupt: accepts_loss,
                            ..self.options
                        },
                        client: self.client,
                        part: Arc::new(Pausable { inner, is_paused }),
                        layout: self.client.coordinator().recent_layout().await?,
                        budget: &self.budgets[lane as usize],
                        pass: Pass::Copy,
                        is_recovery: true,
                        is_bulk: self.parts.iter().map(|part| part.studies).sum::<u64>()
                            >= BULK_STUDIES_MIN,
                        is_empty,
                        only_key: key.as_ref(),
                    };
                    let Some(key) = &key else {
                        return Box::pin(copier.run(scope, None)).await;
                    };
                    let index = self
                        .indexes
                        .lock()
                        .entry(scope.clone())
                        .or_default()
                        .clone();
                    let index = index.get_or_try_init(|| ObjectIndex::read(&copier.part, scope));
                    let mut totals = CopyTotals::default();
                    for group in index.await?.groups_of(key) {
                        totals = totals.merge(Box::pin(copier.run(scope, group)).await?);
                    }
                    Ok(totals)
                };
                let totals = match copied.await {
                    Err(Error::Cluster(error)) if is_transient(&error) || error.is_denial() => {
                        return Err(error);
                    }
                    Err(error) => CopyTotals::unreadable(metadata::scope_dir(scope), &error),
                    Ok(totals) => totals,
                };
                let step = match (key.clone(), totals.corrupt_files.is_empty() || accepts_loss) {
                    (None, true) => RecoveryStep::Copied(scope.clone()),
                    (None, false) => RecoveryStep::Failed(scope.clone()),
                    (Some(key), true) => RecoveryStep::CopiedObject(key),
                    (Some(key), false) => RecoveryStep::FailedObject(key),
                };
                propose(self.client, [GovernanceCommand::Recover(step)]).await?;
                Ok(totals)
            };
            match attempt.await {
                Err(error) if is_transient(&error) => {
                    tracing::warn!(code = %error.code, "cannot copy from the backup; retrying");
                    is_empty = false;
                    self.client.env().sleep(RETRY_DELAY).await;
                }
                // The copy of the whole bucket may have ended, and with it the permission to copy.
                Err(_) if key.is_some() => return Ok(CopyTotals::default()),
                result => return Ok(result?),
            }
        }
    }

    async fn open_part(&self, number: u32) -> Result<Arc<dyn SnapshotFiles>, Error> {
        let part = self
            .parts
            .iter()
            .find(|part| part.number == number)
            .cloned();
        let part = part.ok_or_else(|| corrupt(format!("the manifest lacks part {number}")))?;
        let cell = {
            let mut open = self.open_parts.lock();
            let position = open.iter().position(|(other, _)| *other == number);
            let (_, cell) = position
                .and_then(|position| open.remove(position))
                .unwrap_or_default();
            open.push_front((number, cell.clone()));
            open.truncate(OPEN_PARTS_MAX);
            cell
        };
        let open = || {
            read_blocking(self.snapshot, move |root| {
                root.open_part(number, part.snapshot_id())
            })
        };
        cell.get_or_try_init(open).await.cloned()
    }
}

impl Schedule {
    /// Replaces the waiting items with a new listing. Returns whether any work remains.
    fn update(&mut self, items: Vec<Item>) -> Result<bool, Error> {
        let ended = std::mem::take(&mut self.ended);
        self.waiting.clear();
        for item in items {
            let target = (item.scope.parse().map_err(corrupt)?, item.object.clone());
            let attempts = self.failures.get(&target).map_or(0, |(count, _)| *count);
            if let Some(started) = self.started.get_mut(&target) {
                started.is_requested |= item.is_requested;
            } else if !ended.contains(&target) && (attempts < ATTEMPTS_MAX || item.is_requested) {
                self.waiting.push((target, item));
            }
        }
        Ok(!(self.waiting.is_empty() && self.started.is_empty() && ended.is_empty()))
    }

    /// Returns the items to start now, and pauses or resumes the others.
    fn start(&mut self, jobs: usize) -> Vec<(Target, Item, Lane, Arc<AtomicBool>)> {
        let mut loads = [(0, 0); 3];
        let add = |loads: &mut [(usize, u64); 3], started: &Started| {
            let (count, size_bytes) = &mut loads[started.lane as usize];
            *count += 1;
            *size_bytes += started.size_bytes;
        };
        self.started
            .values()
            .for_each(|started| add(&mut loads, started));
        let mut admitted = Vec::new();
        for (target, item) in std::mem::take(&mut self.waiting) {
            let lane = match target.0.study() {
                None if item.object.is_empty() => Lane::Buckets,
                _ if item.is_requested => Lane::Requested,
                _ => Lane::Studies,
            };
            let (count, size_bytes) = loads[lane as usize];
            if count >= jobs || (size_bytes >= STARTED_BYTES_MAX && !item.is_requested) {
                self.waiting.push((target, item));
                continue;
            }
            let started = Started {
                lane,
                size_bytes: item.size_bytes,
                is_requested: item.is_requested,
                started_at: Instant::now(),
                is_paused: Arc::default(),
            };
            add(&mut loads, &started);
            admitted.push((target.clone(), item, lane, started.is_paused.clone()));
            self.started.insert(target, started);
        }
        let has_requests =
            loads[Lane::Requested as usize].0 > 0 || self.retrievals_until > Some(Instant::now());
        for started in self.started.values() {
            started
                .is_paused
                .store(has_requests && !started.is_requested, Relaxed);
        }
        admitted
    }

    fn end(&mut self, target: Target, unreadable: Vec<CorruptFile>) {
        if let Some(started) = self.started.remove(&target)
            && started.lane == Lane::Requested
        {
            let duration = (started.started_at.elapsed() / 3).min(RETRIEVAL_PAUSE_MAX);
            self.retrievals_until = self.retrievals_until.max(Some(Instant::now() + duration));
        }
        let (attempts, _) = self.failures.remove(&target).unwrap_or_default();
        if !unreadable.is_empty() {
            self.failures
                .insert(target.clone(), (attempts + 1, unreadable));
        }
        self.ended.insert(target);
    }
}

impl<T> Pausable<T> {
    fn wrap<U>(&self, inner: U) -> Pausable<U> {
        let is_paused = self.is_paused.clone();
        Pausable { inner, is_paused }
    }
}

impl SnapshotFiles for Pausable<Arc<dyn SnapshotFiles>> {
    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        self.inner.list(dir)
    }

    fn open(&self, path: &str) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(self.wrap(self.inner.open(path)?)))
    }

    fn for_reading(self: Arc<Self>, paths: &[String]) -> Arc<dyn SnapshotFiles> {
        Arc::new(self.wrap(self.inner.clone().for_reading(paths)))
    }

    fn open_part(&self, number: u32, snapshot_id: &str) -> io::Result<Arc<dyn SnapshotFiles>> {
        self.inner.open_part(number, snapshot_id)
    }
}

impl Read for Pausable<Box<dyn Read + Send>> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let paused_at = Instant::now();
        while self.is_paused.load(Relaxed) {
            if paused_at.elapsed() >= PAUSE_MAX {
                // The next listing pauses it again.
                self.is_paused.store(false, Relaxed);
            }
            thread::sleep(PAUSE_POLL_INTERVAL);
        }
        self.inner.read(buffer)
    }
}
