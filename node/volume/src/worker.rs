//! The asynchronous handle of a volume. It queues writes, which a blocking job executes in batches
//! (group commit). Reads run concurrently in their own jobs.
//!
//! # Invariants
//!
//! - At most [`WRITE_JOBS_MAX`] write jobs run concurrently. Each takes up to one batch of queued
//!   writes, commits them, and then sends each caller its result.
//! - A write job is running whenever the queue is not empty.
//! - The queue is bounded by [`QUEUED_WRITES_MAX`] and [`QUEUED_BYTES_MAX`]. Further writes are
//!   rejected immediately. An empty queue accepts a write of any size.
//! - Dropping the future of a write does not cancel the write.
//! - At most [`REPAIR_READS_MAX`] repair reads and [`CLIENT_READS_MAX`] client reads access the
//!   disk concurrently.
//! - While the disk is stalled, the volume reports itself as down and new operations fail
//!   immediately. Reads are still attempted briefly, because a frozen file system serves them.
//!   Operations that started before the stall was detected complete when the disk recovers.
//! - A poisoned store is replaced only after every job that may write to it has ended.
//!
//! This module does not depend on a particular async runtime. Jobs run through
//! [`pacsvault_ports::env::Env::run_blocking`], which the simulator executes inline.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::channel::oneshot;
use metrics::{Counter, Histogram, counter, histogram};
use pacsvault_model::{
    ids::{LogIndex, VolumeId},
    layout::VolumeState,
    shard::{DurableShard, ShardHeader, ShardId},
};
use pacsvault_ports::{
    BoxFuture,
    env::{MonoTime, SharedEnv, blocking, timeout},
    peer::{ShardData, VolumeStatus},
    stall::StallDetector,
    task,
};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::Semaphore;

use crate::{
    compaction::CompactionProgress,
    error::Error,
    operation::{Op, OpOutcome, Purpose},
    reader::VerifiedShard,
    store::Store,
    sweep::{Sweep, SweepStep},
    writer::BATCH_BYTES_MAX,
};

/// The maximum number of concurrent write jobs. A second job would split the queue into smaller
/// batches, which did not improve throughput in a benchmark: 8 writers reached 1.8 GB/s with two
/// jobs and 2.2 GB/s with one (medians of 3 runs on a busy machine).
pub const WRITE_JOBS_MAX: usize = 1;
/// The maximum number of queued writes. With shards of 16 KiB, this is 64 MiB.
pub const QUEUED_WRITES_MAX: usize = 4096;
/// The maximum total size of the queued writes. A slow disk writes this amount in about a second.
pub const QUEUED_BYTES_MAX: u64 = 128 << 20;
/// The maximum number of concurrent repair reads. Repair workers request hundreds of reads at a
/// time. Without a limit, each would occupy a thread and delay client reads.
pub const REPAIR_READS_MAX: usize = 4;
/// The maximum number of concurrent client reads. Without a limit, one stalled disk would occupy
/// all blocking threads of the node.
pub const CLIENT_READS_MAX: usize = 64;
/// How long a read waits for a disk that is known to be stalled.
const STALLED_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of operations in a batch. It bounds the number of records whose payloads
/// recovery must verify after a crash.
const BATCH_OPS_MAX: usize = 1024;

struct QueuedWrite {
    op: Op,
    size_bytes: u64,
    queued_at: MonoTime,
    reply: oneshot::Sender<Result<OpOutcome, Error>>,
}

#[derive(Default)]
struct Queue {
    writes: VecDeque<QueuedWrite>,
    queued_bytes: u64,
    running_jobs: usize,
}

/// The latency and throughput metrics of a volume.
struct VolumeMetrics {
    /// The time from submitting a write until its batch starts.
    write_wait: Histogram,
    /// The time to write and sync one batch.
    write_duration: Histogram,
    /// The duration of one read, including the wait for a thread.
    read_duration: Histogram,
    written_bytes: Counter,
    read_bytes: Counter,
}

impl VolumeMetrics {
    fn new(volume: VolumeId) -> Self {
        let volume = volume.to_string();
        Self {
            write_wait: histogram!("pacsvault_volume_write_wait_seconds", "volume" => volume.clone()),
            write_duration: histogram!("pacsvault_volume_write_duration_seconds", "volume" => volume.clone()),
            read_duration: histogram!("pacsvault_volume_read_duration_seconds", "volume" => volume.clone()),
            written_bytes: counter!("pacsvault_volume_written_bytes_total", "volume" => volume.clone()),
            read_bytes: counter!("pacsvault_volume_read_bytes_total", "volume" => volume),
        }
    }
}

struct Shared {
    id: VolumeId,
    store: RwLock<Arc<Store>>,
    /// Shared by the jobs that may write to the store.
    jobs: RwLock<()>,
    env: SharedEnv,
    queue: Mutex<Queue>,
    repair_reads: Arc<Semaphore>,
    client_reads: Arc<Semaphore>,
    stall: StallDetector,
    metrics: VolumeMetrics,
}

/// The asynchronous handle of an open volume. Clones refer to the same volume.
#[derive(Clone)]
pub struct Volume {
    shared: Arc<Shared>,
}

/// One of the [`WRITE_JOBS_MAX`] slots for write jobs. It is released when the job ends, even if
/// the job is dropped without running.
struct JobSlot {
    shared: Arc<Shared>,
    is_claimed: bool,
}

impl Drop for JobSlot {
    fn drop(&mut self) {
        if self.is_claimed {
            self.shared.queue().running_jobs -= 1;
        }
    }
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    fn ensure_responsive(&self) -> Result<(), Error> {
        match self.stall.stalled_for() {
            Some(_) => Err(Error::Stalled { volume: self.id }),
            None => Ok(()),
        }
    }

    fn store(&self) -> Arc<Store> {
        self.store.read().clone()
    }

    /// Runs blocking `work` that may write to the store.
    fn modify<T>(&self, work: impl FnOnce(&Store) -> T) -> T {
        let _job = self.jobs.read();
        work(&self.store())
    }

    /// Runs `work` on a blocking thread, even if the disk is stalled.
    async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let shared = self.clone();
        let result = blocking(&*self.env, move || work(&shared)).await;
        result.unwrap_or(Err(Error::Closed { volume: self.id }))
    }
}

impl Volume {
    /// Creates a handle that runs the blocking operations of `store` through `env`.
    pub fn new(store: Store, env: SharedEnv) -> Self {
        let metrics = VolumeMetrics::new(store.volume());
        let repair_reads = Arc::new(Semaphore::new(REPAIR_READS_MAX));
        Self {
            shared: Arc::new(Shared {
                id: store.volume(),
                store: RwLock::new(Arc::new(store)),
                jobs: RwLock::default(),
                env,
                queue: Mutex::default(),
                repair_reads,
                client_reads: Arc::new(Semaphore::new(CLIENT_READS_MAX)),
                stall: StallDetector::default(),
                metrics,
            }),
        }
    }

    /// Returns the underlying store, for callers that only read. [`Volume::reopen`] replaces it.
    pub fn store(&self) -> Arc<Store> {
        self.shared.store()
    }

    /// Returns the ID of the volume.
    pub fn id(&self) -> VolumeId {
        self.shared.id
    }

    /// Durably writes a shard. The call is idempotent, and dropping the future does not cancel it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Busy`] if the queue is full, [`Error::Stalled`] if the disk is stalled, and
    /// `Error::Closed` if the write is dropped without a result. Otherwise fails like
    /// [`Store::commit`].
    pub fn put(
        &self,
        header: ShardHeader,
        data: Bytes,
        purpose: Purpose,
    ) -> BoxFuture<'static, Result<DurableShard, Error>> {
        let volume = self.id();
        let outcome = self.submit(Op::Put {
            header,
            data,
            purpose,
        });
        Box::pin(async move {
            match outcome.await? {
                OpOutcome::Stored(durable) => Ok(durable),
                OpOutcome::Deleted(_) => Err(Error::Closed { volume }),
            }
        })
    }

    /// Durably deletes shards as authorized by the log entry `authority`, and returns how many
    /// existed. The call is idempotent, and dropping the future does not cancel it.
    ///
    /// # Errors
    ///
    /// Fails like [`Volume::put`].
    pub fn delete(
        &self,
        ids: Vec<ShardId>,
        authority: LogIndex,
    ) -> BoxFuture<'static, Result<u64, Error>> {
        let volume = self.id();
        let outcome = self.submit(Op::Delete { ids, authority });
        Box::pin(async move {
            match outcome.await? {
                OpOutcome::Deleted(count) => Ok(count),
                OpOutcome::Stored(_) => Err(Error::Closed { volume }),
            }
        })
    }

    /// Reads and verifies the chunks that cover a range of a shard. `purpose` determines whether
    /// the page cache is used. See [`Store::read_for`].
    pub fn get(
        &self,
        id: ShardId,
        offset_bytes: u64,
        len_bytes: u64,
        purpose: Purpose,
    ) -> BoxFuture<'static, Result<ShardData, Error>> {
        let shared = self.shared.clone();
        Box::pin(async move {
            let mut started_at = shared.env.now();
            let responsive = shared.ensure_responsive();
            let is_for_client = matches!(purpose, Purpose::Client);
            // Every read of a stalled disk may occupy its thread indefinitely, so the lower limit
            // applies to all of them.
            let permits = if is_for_client && responsive.is_ok() {
                &shared.client_reads
            } else {
                &shared.repair_reads
            };
            let read_from_disk = async {
                let permit = permits.clone().acquire_owned().await.ok();
                started_at = shared.env.now();
                let operation = shared.stall.begin();
                let read = move |shared: &Shared| {
                    let _permit = permit;
                    let _operation = operation;
                    shared
                        .store()
                        .read_for(purpose, id, offset_bytes, len_bytes)
                };
                shared.run(read).await
            };
            let read_shard = async {
                let cached = is_for_client
                    .then(|| shared.store().read_cached(id, offset_bytes, len_bytes))
                    .flatten();
                match cached {
                    Some(read) => Ok(read),
                    None => read_from_disk.await,
                }
            };
            let read = match responsive {
                Ok(()) => read_shard.await?,
                Err(stalled) => timeout(&*shared.env, STALLED_READ_TIMEOUT, read_shard)
                    .await
                    .ok_or(stalled)??,
            };
            shared
                .metrics
                .read_duration
                .record(shared.env.now().0.saturating_sub(started_at.0));
            shared.metrics.read_bytes.increment(read.data.len() as u64);
            Ok(read)
        })
    }

    /// Returns up to `limit` shard IDs that follow `after`, in order.
    pub fn list(
        &self,
        after: Option<ShardId>,
        limit: usize,
    ) -> BoxFuture<'static, Result<Vec<ShardId>, Error>> {
        self.run_blocking(move |store| Ok(store.list(after, limit)))
    }

    /// Reads a shard from the device and verifies it. See [`Store::verify`].
    pub fn verify(&self, id: ShardId) -> BoxFuture<'static, Result<VerifiedShard, Error>> {
        let stall = self.shared.stall.clone();
        self.run_blocking(move |store| {
            let _operation = stall.begin();
            store.verify(id)
        })
    }

    /// Runs one bounded step of compaction. See [`Store::compact_step`].
    pub fn compact_step(
        &self,
        bytes_max: u64,
    ) -> BoxFuture<'static, Result<CompactionProgress, Error>> {
        self.run_blocking(move |store| {
            let progress = store.compact_step(bytes_max)?;
            // The step may have filled segments, which now need checkpoints.
            store.save_checkpoints()?;
            Ok(progress)
        })
    }

    /// Runs one bounded step of `sweep`, and returns the sweep for the next step. See
    /// [`Store::sweep_step`].
    pub fn sweep_step(
        &self,
        mut sweep: Sweep,
    ) -> BoxFuture<'static, Result<(Sweep, SweepStep), Error>> {
        self.run_blocking(move |store| {
            let step = store.sweep_step(&mut sweep)?;
            // The step may have ended segments, which now need checkpoints.
            store.save_checkpoints()?;
            Ok((sweep, step))
        })
    }

    /// Verifies the segment headers and marks, and rewrites corrupt copies. See
    /// [`Store::repair_segment_metadata`].
    pub fn repair_segment_metadata(&self) -> BoxFuture<'static, Result<u64, Error>> {
        self.run_blocking(Store::repair_segment_metadata)
    }

    /// Returns the value of a state file, if it exists and is intact. See
    /// [`Store::load_state_file`].
    pub fn load_state_file(
        &self,
        name: &'static str,
    ) -> BoxFuture<'static, Result<Option<Vec<u8>>, Error>> {
        self.run_blocking(move |store| Ok(store.load_state_file(name)))
    }

    /// Durably replaces the value of a state file. See [`Store::save_state_file`].
    pub fn save_state_file(
        &self,
        name: &'static str,
        bytes: Vec<u8>,
    ) -> BoxFuture<'static, Result<(), Error>> {
        self.run_blocking(move |store| store.save_state_file(name, &bytes))
    }

    /// Returns a poisoned volume to service by recovering it as after a crash. Reads continue in the
    /// meantime. Calls must not overlap.
    ///
    /// # Errors
    ///
    /// Fails while the disk is stalled or rejects writes, and if files of the volume have been
    /// deleted.
    pub async fn reopen(&self) -> Result<(), Error> {
        self.shared.ensure_responsive()?;
        let run_id = self.shared.env.random();
        let reopen = move |shared: &Shared| {
            let old = shared.store();
            if old.is_poisoned() {
                // Later jobs find the store poisoned before they write.
                drop(shared.jobs.write());
                let new = old.reopen(run_id)?;
                *shared.store.write() = Arc::new(new);
            }
            Ok(())
        };
        self.shared.run(reopen).await
    }

    /// Updates the free space that [`Volume::status`] reports. See [`Store::refresh_free_space`].
    pub fn refresh_free_space(&self) -> BoxFuture<'static, Result<(), Error>> {
        self.run_blocking(Store::refresh_free_space)
    }

    /// Selects segments for compaction. See [`Store::request_compaction`].
    pub fn request_compaction(&self, sequences: Vec<u64>) -> BoxFuture<'static, Result<(), Error>> {
        self.run_blocking(move |store| store.request_compaction(&sequences))
    }

    /// Returns preallocated space to the file system. See [`Store::trim`].
    pub fn trim(&self) -> BoxFuture<'static, Result<(), Error>> {
        self.run_blocking(Store::trim)
    }

    /// Returns the state and the space usage of the volume, without performing I/O.
    pub fn status(&self) -> VolumeStatus {
        let mut status = self.store().status();
        if status.state != VolumeState::Fenced && self.stalled_for().is_some() {
            status.state = VolumeState::Down;
            status.reason = "I/O on its disk has stalled".to_owned();
        }
        status
    }

    /// Returns how long the disk has been stalled, or `None` if it is not stalled.
    pub fn stalled_for(&self) -> Option<Duration> {
        self.shared.stall.stalled_for()
    }

    /// Returns the task that detects stalls. It probes the disk only while `may_write` returns
    /// `true`, and it ends when the volume is dropped.
    pub fn detect_stalls(
        &self,
        may_write: impl Fn() -> bool + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        let weak_shared = Arc::downgrade(&self.shared);
        let start_probe = move || -> Option<BoxFuture<'static, ()>> {
            let shared = weak_shared.upgrade()?;
            let may_write = may_write();
            Some(Box::pin(async move {
                if may_write {
                    let env = shared.env.clone();
                    blocking(&*env, move || shared.modify(Store::probe)).await;
                }
            }))
        };
        let detector = self.shared.stall.clone();
        Box::pin(detector.run(self.shared.env.clone(), start_probe))
    }

    /// See [`Store::client_free_bytes`].
    pub fn client_free_bytes(&self) -> u64 {
        self.store().client_free_bytes()
    }

    /// Runs `work` on a blocking thread, unless the disk is stalled.
    pub(crate) fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, Error> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, Error>> {
        let shared = self.shared.clone();
        Box::pin(async move {
            shared.ensure_responsive()?;
            shared.run(|shared| shared.modify(work)).await
        })
    }

    /// Queues an operation immediately, so that operations execute in call order. The future only
    /// waits for the result.
    fn submit(&self, op: Op) -> impl Future<Output = Result<OpOutcome, Error>> + Send + 'static {
        let volume = self.id();
        let (reply, receiver) = oneshot::channel();
        let bytes = match &op {
            Op::Put { data, .. } => data.len() as u64,
            Op::Delete { ids, .. } => 40 * ids.len() as u64,
        };
        let queued_at = self.shared.env.now();
        let rejection = if let Err(stalled) = self.shared.ensure_responsive() {
            Some(stalled)
        } else {
            let mut queue = self.shared.queue();
            let waiting = queue.writes.len();
            let is_full = waiting >= QUEUED_WRITES_MAX
                || (waiting > 0 && queue.queued_bytes + bytes > QUEUED_BYTES_MAX);
            if !is_full {
                queue.queued_bytes += bytes;
                queue.writes.push_back(QueuedWrite {
                    op,
                    size_bytes: bytes,
                    queued_at,
                    reply,
                });
            }
            is_full.then_some(Error::Busy { volume, waiting })
        };
        if rejection.is_none() {
            self.start_job();
        }
        async move {
            match rejection {
                Some(error) => Err(error),
                None => receiver.await.unwrap_or(Err(Error::Closed { volume })),
            }
        }
    }

    fn start_job(&self) {
        {
            let mut queue = self.shared.queue();
            if queue.running_jobs >= WRITE_JOBS_MAX || queue.writes.is_empty() {
                return;
            }
            queue.running_jobs += 1;
        }
        let slot = JobSlot {
            shared: self.shared.clone(),
            is_claimed: true,
        };
        self.shared.env.run_blocking(Box::new(move || {
            task::enter("volume writer", || drain_queue(slot))
        }));
    }
}

/// Executes batches until the queue is empty.
fn drain_queue(mut slot: JobSlot) {
    while let Some(batch) = next_batch(&mut slot) {
        let shared = &slot.shared;
        let metrics = &shared.metrics;
        let started_at = shared.env.now();
        for write in &batch {
            metrics
                .write_wait
                .record(started_at.0.saturating_sub(write.queued_at.0));
        }
        metrics
            .written_bytes
            .increment(batch.iter().map(|write| write.size_bytes).sum());
        let (ops, replies): (Vec<Op>, Vec<_>) = batch
            .into_iter()
            .map(|write| (write.op, write.reply))
            .unzip();
        let operation = shared.stall.begin();
        let results = shared.modify(|store| store.commit(ops));
        drop(operation);
        metrics
            .write_duration
            .record(shared.env.now().0.saturating_sub(started_at.0));
        for (reply, result) in replies.into_iter().zip(results) {
            // The caller may have dropped its future. The write still takes effect, and a retry
            // finds the shard.
            let _ = reply.send(result);
        }
        if shared.store().wants_spare() {
            spawn_background_job(shared, "prepare a segment", Store::prepare_spare);
        }
        if shared.store().wants_checkpoint() {
            spawn_background_job(shared, "save a segment checkpoint", Store::save_checkpoints);
        }
    }
}

/// Runs `work` in a separate job, concurrently with writes.
fn spawn_background_job(
    shared: &Arc<Shared>,
    step: &'static str,
    work: fn(&Store) -> Result<(), Error>,
) {
    let env = &shared.env;
    let shared = shared.clone();
    env.run_blocking(Box::new(move || {
        // `Health` logs a resource shortage once, when it first occurs.
        if let Err(error) = shared.modify(work)
            && !matches!(error, Error::ResourceExhausted { .. })
        {
            tracing::warn!(volume = %shared.id, operation = step, %error, "background task on a volume failed");
        }
    }));
}

/// Takes the next batch from the queue. If the queue is empty, releases the slot under the same
/// lock, so that the next submission starts a new job.
fn next_batch(slot: &mut JobSlot) -> Option<Vec<QueuedWrite>> {
    let mut queue = slot.shared.queue();
    let mut batch = Vec::new();
    let mut bytes = 0;
    while let Some(next) = queue.writes.front() {
        if batch.len() >= BATCH_OPS_MAX
            || (!batch.is_empty() && bytes + next.size_bytes > BATCH_BYTES_MAX)
        {
            break;
        }
        bytes += next.size_bytes;
        batch.extend(queue.writes.pop_front());
    }
    queue.queued_bytes -= bytes;
    if batch.is_empty() {
        queue.running_jobs -= 1;
        slot.is_claimed = false;
    }
    (!batch.is_empty()).then_some(batch)
}
