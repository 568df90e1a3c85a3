//! Executes repair tasks. A task copies or reconstructs shards of one stripe, writes them to their
//! target volumes, and proposes the new locations to the catalog.
//!
//! # Invariants
//!
//! - A shard is written only if the Merkle proof in its header leads to the stripe's root in the
//!   catalog. A reconstructed shard is written only if its own bytes were hashed and all `k + m`
//!   digests together produce that root.
//! - A new location is proposed only after its volume has acknowledged exactly that shard as
//!   durable.
//! - A node runs at most one task per stripe at a time.
//! - All tasks share a budget of [`MEMORY_BYTES`] for shards, and part of that budget is reserved
//!   for urgent tasks.
//! - The worker has no persistent state. A retried task starts from the beginning, and it is safe
//!   to write a shard that the previous attempt already wrote.
//!
//! # Crash safety
//!
//! The relocation is a single Raft command, so a crash leaves one of two states.
//!
//! 1. The relocation has not been applied. The target volumes may contain shards that the catalog
//!    does not reference, and no reader uses them. A retry writes them again, which a volume
//!    acknowledges immediately. Without a retry, they are garbage collected as stale copies, which
//!    requires two conditions: the deadline (`Relocate::not_after`) of the last task that wrote
//!    them has passed, and the referenced shards meet the stripe's durability target.
//! 2. The relocation has been applied. The catalog references the new locations, which were durable
//!    before they were proposed.
//!
//! The command compares the placement and the persisted bits (which mark the shards that are
//! durable) with the values that the planner saw. If two workers run the same task, the second
//! relocation is therefore rejected. Both workers wrote identical bytes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use pacsvault_catalog::objects;
use pacsvault_consensus::Replica;
use pacsvault_coordinator::{Coordinator, Options, ReceiptSigner};
use pacsvault_model::{
    catalog::{Command, CommittedVersion, Outcome, Rejection, Relocate},
    codec::Coder,
    health::{RedundancyMargin, Task, report::RepairOutcome},
    ids::{Digest, ShardIndex, SiteName, VolumeId, WallMillis},
    layout::{Layout, NodeState, VolumeState, profile::Code},
    limits::{CHUNK_BYTES, RELOCATE_WINDOW_MILLIS},
    shard::{DurableShard, Proofs, ShardHeader, ShardId},
};
use pacsvault_ports::{
    crash,
    env::{SharedEnv, blocking},
    peer::{Class, ErrorCode, Freshness, Peer, PeerExt, PutShard, RequestError, Target},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OnceCell, Semaphore, SemaphorePermit};

use crate::{
    governor::{Governor, Ticket, Urgency},
    task_queue::{StripeKey, stripe_key},
};

/// The memory budget for the shards of all tasks on this node. It fits nine 16 MiB stripes at 4+2,
/// each with one reconstructed shard.
pub const MEMORY_BYTES: u64 = 256 << 20;
/// The part of the budget that tasks of normal urgency may use. They keep their memory while they
/// wait for the governor, so the remainder is reserved for urgent tasks. The remainder fits one 16
/// MiB stripe at 4+2 that is missing two shards.
const NORMAL_MEMORY_BYTES: u64 = MEMORY_BYTES - (32 << 20);
/// How long a volume may take to make a shard durable before the task fails.
const PUT_DEADLINE: Duration = Duration::from_secs(20);
/// The time, from its first write, within which a task must propose the new locations. It is half
/// of the window that the catalog allows, because catalog time can run ahead of this node's clock.
const PROPOSE_DEADLINE: Duration = Duration::from_millis(RELOCATE_WINDOW_MILLIS / 2);
/// How long a volume may take to send a shard.
const READ_DEADLINE: Duration = Duration::from_secs(10);
/// The delay before a background read sends a hedged request to another volume. A hedged request
/// can cause an unnecessary transfer between sites.
const HEDGE_AFTER: Duration = Duration::from_secs(1);
/// The maximum number of blocking threads that tasks use for computation and catalog reads.
const BLOCKING_THREADS_MAX: usize = 4;

/// A shard in memory.
struct ShardCopy {
    header: ShardHeader,
    data: Bytes,
}

/// A shard from which others are computed.
struct SourceShard {
    index: ShardIndex,
    /// The digest in the shard's header, or `None` if the shard was itself decoded.
    digest: Option<Digest>,
    data: Bytes,
}

impl From<ShardCopy> for SourceShard {
    fn from(copy: ShardCopy) -> Self {
        Self {
            index: copy.header.id.shard,
            digest: Some(copy.header.digest),
            data: copy.data,
        }
    }
}

/// The number of bytes that one task has transferred.
#[derive(Debug, Default, Clone, Copy)]
struct TransferStats {
    read_bytes: u64,
    written_bytes: u64,
    wan_bytes: u64,
}

impl TransferStats {
    fn add(&mut self, other: Self) {
        self.read_bytes += other.read_bytes;
        self.written_bytes += other.written_bytes;
        self.wan_bytes += other.wan_bytes;
    }
}

/// The reason why a shard could not be read from one volume.
struct ReadFailure {
    message: String,
    /// Whether a retry cannot succeed unless the cluster changes.
    is_permanent: bool,
    /// Whether the volume has the shard, so that some of its chunks may be intact.
    is_damaged: bool,
}

/// A signer that always fails. Background work never issues receipts.
struct NoSigner;

impl ReceiptSigner for NoSigner {
    fn name(&self) -> String {
        "repair".to_owned()
    }

    fn sign(&self, _payload: &[u8]) -> Result<Vec<u8>, String> {
        Err("the repair worker cannot sign receipts".to_owned())
    }
}

/// Executes repair tasks on this node, and limits the rate of its background work.
pub struct Worker {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<dyn Replica>,
    site: SiteName,
    coordinator: Coordinator,
    governor: Mutex<Governor>,
    /// The memory budget of all tasks, in KiB.
    memory: Semaphore,
    /// The memory budget of the tasks that are not urgent, in KiB. These tasks acquire both
    /// budgets.
    normal_memory: Semaphore,
    threads: Semaphore,
    active_stripes: Mutex<BTreeSet<StripeKey>>,
    coders: Mutex<BTreeMap<Code, Coder>>,
}

/// Removes a stripe from the set of active stripes when dropped.
struct ActiveStripeGuard<'a> {
    worker: &'a Worker,
    stripe: StripeKey,
}

impl Drop for ActiveStripeGuard<'_> {
    fn drop(&mut self) {
        self.worker.active_stripes().remove(&self.stripe);
    }
}

/// Cancels a governor ticket when dropped, because a task can be canceled while it waits.
struct TicketGuard<'a> {
    worker: &'a Worker,
    ticket: Ticket,
}

impl Drop for TicketGuard<'_> {
    fn drop(&mut self) {
        self.worker.governor().cancel(self.ticket);
    }
}

/// The permits that a task has acquired from the two memory budgets.
type MemoryReservation<'a> = [Option<SemaphorePermit<'a>>; 2];

impl Worker {
    /// Creates the worker of the node at `own_target` in `site`.
    pub fn new(
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<dyn Replica>,
        own_target: Target,
        site: SiteName,
    ) -> Self {
        let mut options = Options::new(replica.origin().principal, vec![own_target]);
        options.is_in_node = true;
        options.site = Some(site.clone());
        options.shard_deadline = READ_DEADLINE;
        options.shard_hedge_delay = HEDGE_AFTER;
        options.background = true;
        // The coordinator allows 7/16 of this budget (896 MiB) for reads of any size. Tasks read at
        // most twice their own budget (512 MiB), so no task waits for the coordinator's budget while it
        // has memory reserved.
        options.stripe_memory_bytes = 8 * MEMORY_BYTES;
        let coordinator = Coordinator::new(options, env.clone(), peer.clone(), Arc::new(NoSigner));
        let governor = Mutex::new(Governor::new(0, env.now().0));
        Self {
            env,
            peer,
            replica,
            site,
            coordinator,
            governor,
            memory: Semaphore::new(kib(MEMORY_BYTES) as usize),
            normal_memory: Semaphore::new(kib(NORMAL_MEMORY_BYTES) as usize),
            threads: Semaphore::new(BLOCKING_THREADS_MAX),
            active_stripes: Mutex::default(),
            coders: Mutex::default(),
        }
    }

    fn active_stripes(&self) -> MutexGuard<'_, BTreeSet<StripeKey>> {
        self.active_stripes.lock()
    }

    fn governor(&self) -> MutexGuard<'_, Governor> {
        let rate_limit = self.replica.config().healing.repair_rate.0;
        let mut governor = self.governor.lock();
        governor.rate_limit = rate_limit;
        governor
    }

    /// Returns the number of running tasks.
    pub fn task_count(&self) -> usize {
        self.active_stripes().len()
    }

    /// Waits until the governor allows the transfer of `bytes`.
    ///
    /// Dropping the future removes the request from the queue.
    pub async fn throttle(&self, urgency: Urgency, bytes: u64) {
        let ticket = self.governor().enqueue(self.env.now().0, urgency, bytes);
        let _ticket_guard = TicketGuard {
            worker: self,
            ticket,
        };
        loop {
            let pause = self.governor().poll(self.env.now().0, ticket);
            let Some(pause) = pause else { return };
            self.env.sleep(pause).await;
        }
    }

    /// Reserves `bytes` of memory, or the entire budget if `bytes` exceeds it.
    async fn reserve_memory(&self, urgency: Urgency, bytes: u64) -> MemoryReservation<'_> {
        let normal_permit = match urgency {
            Urgency::Normal => self
                .normal_memory
                .acquire_many(kib(bytes.min(NORMAL_MEMORY_BYTES)))
                .await
                .ok(),
            Urgency::Urgent => None,
        };
        [
            normal_permit,
            self.memory
                .acquire_many(kib(bytes.min(MEMORY_BYTES)))
                .await
                .ok(),
        ]
    }

    /// Runs `work` on a blocking thread. At most [`BLOCKING_THREADS_MAX`] calls run concurrently.
    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let _thread = self.threads.acquire().await;
        blocking(self.env.as_ref(), work)
            .await
            .ok_or_else(RequestError::shutting_down)
    }

    /// Executes `task`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::RepairFailed`] if the stripe cannot be repaired at the moment. Any
    /// other code indicates a problem with this node or the Raft log, and not with the stripe.
    pub async fn run(&self, task: Task) -> Result<RepairOutcome, RequestError> {
        let stripe = stripe_key(&task);
        if !self.active_stripes().insert(stripe) {
            return Err(RequestError::new(
                Class::Exhausted,
                ErrorCode::Overloaded,
                "this node is already repairing the stripe",
            ));
        }
        let _stripe_guard = ActiveStripeGuard {
            worker: self,
            stripe,
        };
        let Some(version) = self.matching_version(&task).await? else {
            return Ok(RepairOutcome::Outdated);
        };
        let layout = self.replica.layout().ok_or_else(|| {
            repair_failed(
                Class::Retry,
                "this node has not received the cluster layout yet",
            )
        })?;
        if task.moves.is_empty()
            || task
                .moves
                .iter()
                .any(|(_, volume)| !layout.is_available(*volume))
        {
            return Ok(RepairOutcome::Outdated);
        }
        let code = version.commit.code;
        let shard_bytes =
            code.shard_bytes(version.commit.stripes[stripe_index(&task)].stripe_bytes);
        let shard_count = code.total() as u64 + task.moves.len() as u64;
        let reservation = self
            .reserve_memory(Urgency::from_margin(task.margin), shard_bytes * shard_count)
            .await;
        let execution = TaskExecution {
            worker: self,
            task: &task,
            version: &version,
            layout: &layout,
            shard_bytes,
            admitted: OnceCell::new(),
        };
        let outcome = execution.run(reservation).await?;
        // The write may have been packed or purged during the task, in which case its shards are
        // missing because they have been garbage collected.
        if matches!(outcome, RepairOutcome::Irreparable(_))
            && self.matching_version_local(&task).await?.is_none()
        {
            return Ok(RepairOutcome::Outdated);
        }
        Ok(outcome)
    }

    /// Returns the version that contains the task's stripe, or `None` if the task is outdated. If
    /// the local replica does not match the task, it may be lagging, so a linearizable read
    /// decides.
    async fn matching_version(
        &self,
        task: &Task,
    ) -> Result<Option<CommittedVersion>, RequestError> {
        if let Some(version) = self.matching_version_local(task).await? {
            return Ok(Some(version));
        }
        pacsvault_model::sometimes!("recovery: repair task mismatch caused a linearizable lookup");
        self.replica.wait(Freshness::Linearizable).await?;
        self.matching_version_local(task).await
    }

    async fn matching_version_local(
        &self,
        task: &Task,
    ) -> Result<Option<CommittedVersion>, RequestError> {
        let view = self.replica.view();
        let write_id = task.write_id;
        let result = self
            .compute(move || objects::by_write_id(view.as_ref(), write_id))
            .await?;
        let version = result.map_err(|error| {
            RequestError::new(Class::Bug, ErrorCode::CatalogReadFailed, error.to_string())
        })?;
        Ok(version.filter(|version| {
            let stripe = version.commit.stripes.get(stripe_index(task));
            version.deleted.is_none()
                && stripe.is_some_and(|record| {
                    record.placement == task.expected && record.persisted == task.persisted
                })
        }))
    }

    fn coder(&self, code: Code) -> Coder {
        let mut coders = self.coders.lock();
        coders
            .entry(code)
            .or_insert_with(|| Coder::new(code))
            .clone()
    }
}

fn kib(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(1024).max(1)).unwrap_or(u32::MAX)
}

fn stripe_index(task: &Task) -> usize {
    task.stripe.0 as usize
}

fn repair_failed(class: Class, message: impl Into<String>) -> RequestError {
    RequestError::new(class, ErrorCode::RepairFailed, message)
}

/// The execution of one task whose stripe matches the catalog.
struct TaskExecution<'a> {
    worker: &'a Worker,
    task: &'a Task,
    version: &'a CommittedVersion,
    layout: &'a Arc<Layout>,
    shard_bytes: u64,
    /// Set once the governor has admitted the task.
    admitted: OnceCell<()>,
}

impl TaskExecution<'_> {
    /// Runs the task. `reservation` is released as soon as the shards have been written.
    async fn run(&self, reservation: MemoryReservation<'_>) -> Result<RepairOutcome, RequestError> {
        let mut stats = TransferStats::default();
        let mut copies: BTreeMap<ShardIndex, ShardCopy> = BTreeMap::new();
        let mut missing = Vec::new();
        // Read concurrently. Each source that has just stopped responding costs a full timeout, and
        // no other task can work on this stripe on this node in the meantime.
        let reads = self
            .task
            .moves
            .iter()
            .map(|(shard, target)| self.read_existing_copy(*shard, *target));
        for ((shard, _), (copy, read_stats)) in self.task.moves.iter().zip(join_all(reads).await) {
            stats.add(read_stats);
            match copy {
                Some(copy) => drop(copies.insert(*shard, copy)),
                None => missing.push(*shard),
            }
        }
        // A move back to a full volume relies on the old copy that the volume may still have. If
        // that copy is gone, do not rebuild it, because a new shard would use up the volume's
        // remaining space.
        let unrecoverable: Vec<ShardIndex> = missing
            .extract_if(.., |shard| self.returns_to_unwritable_volume(*shard))
            .collect();
        if !unrecoverable.is_empty() && copies.is_empty() && missing.is_empty() {
            return Ok(RepairOutcome::Irreparable(
                "the stripe's shards on full volumes no longer exist, and rebuilding them \
                 requires more free space"
                    .to_owned(),
            ));
        }
        if !missing.is_empty() {
            match self.rebuild(&missing, &mut stats).await? {
                Ok(rebuilt) => copies.extend(rebuilt),
                Err(reason) => {
                    pacsvault_model::sometimes!("recovery: repair found a stripe irreparable");
                    return Ok(RepairOutcome::Irreparable(reason));
                }
            }
        }
        self.throttle(copies.len()).await;
        let write_started_at = self.worker.env.now().0;
        // Read the catalog time before the first write. Garbage collection relies on this order to
        // determine when an unreferenced copy can no longer become referenced (see the `stale`
        // module of `pacsvault-service`).
        let not_after = WallMillis(
            self.worker
                .replica
                .catalog_time()
                .0
                .saturating_add(RELOCATE_WINDOW_MILLIS),
        );
        let durable = self.write_shards(copies, &mut stats).await?;
        drop(reservation);
        if self.worker.env.now().0.saturating_sub(write_started_at) > PROPOSE_DEADLINE {
            // The catalog will soon reject the proposal, and the volumes may then garbage collect
            // the copies as stale.
            pacsvault_model::sometimes!("recovery: repair aborted: its writes took too long");
            return Err(repair_failed(
                Class::Retry,
                "timed out writing the repaired shards",
            ));
        }
        self.relocate(durable, not_after, stats).await
    }

    fn urgency(&self) -> Urgency {
        Urgency::from_margin(self.task.margin)
    }

    /// Accounts for the transfer of `shard_count` shards. Only the first call waits for the
    /// governor: at a low rate, a task that queued behind its own bytes would miss its deadline.
    async fn throttle(&self, shard_count: usize) {
        let mut uncharged_bytes = self.shard_bytes * shard_count as u64;
        self.admitted
            .get_or_init(|| {
                self.worker
                    .throttle(self.urgency(), std::mem::take(&mut uncharged_bytes))
            })
            .await;
        self.worker
            .governor()
            .charge(self.worker.env.now().0, self.urgency(), uncharged_bytes);
    }

    /// Counts one shard as WAN traffic if `volume` is in another site.
    fn count_wan(&self, stats: &mut TransferStats, volume: VolumeId) {
        if self
            .layout
            .node_of(volume)
            .is_some_and(|node| node.site != self.worker.site)
        {
            stats.wan_bytes += self.shard_bytes;
        }
    }

    /// Returns whether a read from `volume` is worth attempting. A fenced volume can still be read.
    /// This uses the latest layout, so a running task stops querying a node once that node is
    /// marked as down.
    fn is_readable(&self, volume: VolumeId) -> bool {
        let latest = self.worker.replica.layout();
        let layout = latest.as_ref().unwrap_or(self.layout);
        let may_respond = |state| matches!(state, NodeState::Up | NodeState::Suspect);
        let is_served = layout
            .volumes
            .get(&volume)
            .is_some_and(|entry| entry.state != VolumeState::Down);
        is_served
            && layout
                .node_of(volume)
                .is_some_and(|node| may_respond(node.state))
    }

    /// Returns the volumes that may have a copy of `shard`, in the order to try: `target` if it is
    /// the current or former location or the stripe is unreadable, the current location, and the
    /// former location.
    fn source_volumes(&self, shard: ShardIndex, target: Option<VolumeId>) -> Vec<VolumeId> {
        let current = self.task.expected.get(usize::from(shard.0)).copied();
        let former = self
            .version
            .relocations
            .get(&self.task.stripe)
            .and_then(|moved| moved.former.get(&shard))
            .copied();
        let is_unreadable = self.task.margin == RedundancyMargin::Unreadable;
        let on_target =
            target.filter(|target| is_unreadable || [current, former].contains(&Some(*target)));
        let mut sources: Vec<VolumeId> = Vec::new();
        for volume in on_target.into_iter().chain(current).chain(former) {
            if !sources.contains(&volume) {
                sources.push(volume);
            }
        }
        sources
    }

    /// Returns whether `shard` is moving back to a former volume that does not accept new shards.
    fn returns_to_unwritable_volume(&self, shard: ShardIndex) -> bool {
        let target = self
            .task
            .moves
            .iter()
            .find(|(moved, _)| *moved == shard)
            .map(|(_, to)| *to);
        let former = self
            .version
            .relocations
            .get(&self.task.stripe)
            .and_then(|moved| moved.former.get(&shard))
            .copied();
        target.is_some_and(|target| Some(target) == former && !self.layout.is_writable(target))
    }

    /// Reads and verifies `shard` from the first source volume that has it. Also returns the bytes
    /// transferred.
    async fn read_existing_copy(
        &self,
        shard: ShardIndex,
        target: VolumeId,
    ) -> (Option<ShardCopy>, TransferStats) {
        let mut stats = TransferStats::default();
        let target_only = self.returns_to_unwritable_volume(shard);
        let sources = self
            .source_volumes(shard, Some(target))
            .into_iter()
            .filter(|volume| !target_only || *volume == target);
        for volume in sources.filter(|volume| self.is_readable(*volume)) {
            if let Ok(copy) = self.read(shard, volume, &mut stats).await {
                if volume == target {
                    pacsvault_model::sometimes!("recovery: existing copy adopted in place");
                }
                return (Some(copy), stats);
            }
        }
        (None, stats)
    }

    async fn read(
        &self,
        shard: ShardIndex,
        volume: VolumeId,
        stats: &mut TransferStats,
    ) -> Result<ShardCopy, RequestError> {
        self.throttle(1).await;
        let result = self
            .worker
            .coordinator
            .read_shard(self.version, self.task.stripe, shard, volume)
            .await;
        match result {
            Ok((header, data)) => {
                stats.read_bytes += self.shard_bytes;
                self.count_wan(stats, volume);
                Ok(ShardCopy { header, data })
            }
            Err(error) => {
                tracing::debug!(stripe = %self.task.stripe, %shard, %volume, code = %error.code, error = %error, "cannot read a source shard for repair");
                Err(error)
            }
        }
    }

    /// Reconstructs the `missing` shards from any `k` shards. Returns `Ok(Err(reason))` if the
    /// stripe is irreparable.
    ///
    /// The first attempt reads shards without verifying each one, and checks the result against the
    /// stripe's root. If that fails, the second attempt verifies each shard separately to find `k`
    /// intact ones, or combines the intact chunks of damaged shards.
    async fn rebuild(
        &self,
        missing: &[ShardIndex],
        stats: &mut TransferStats,
    ) -> Result<Result<BTreeMap<ShardIndex, ShardCopy>, String>, RequestError> {
        if let Some(unverified) = self.read_unverified(missing, stats).await
            && let Some(rebuilt) = self.reconstruct(missing, unverified).await?
        {
            return Ok(Ok(rebuilt));
        }
        let inconsistent = || {
            "the stripe's intact shards are inconsistent with each other because it was encoded \
             incorrectly"
                .to_owned()
        };
        match self.read_verified(stats).await? {
            Ok(verified) => Ok(self
                .reconstruct(missing, verified)
                .await?
                .ok_or_else(inconsistent)),
            Err(reason) => Ok(Err(reason)),
        }
    }

    /// Computes the `missing` shards from `shards`. Returns `None` if the result does not match the
    /// stripe's root.
    ///
    /// An input shard that is also listed in `missing` must already be verified, because input
    /// shards are not hashed here.
    async fn reconstruct(
        &self,
        missing: &[ShardIndex],
        shards: Vec<SourceShard>,
    ) -> Result<Option<BTreeMap<ShardIndex, ShardCopy>>, RequestError> {
        let code = self.version.commit.code;
        let stripe_record = &self.version.commit.stripes[stripe_index(self.task)];
        let coder = self.worker.coder(code);
        let write_id = self.task.write_id;
        let stripe = self.task.stripe;
        let stripe_bytes = stripe_record.stripe_bytes;
        let root = stripe_record.shard_root;
        let wanted = missing.to_vec();
        let label = self.version.shard_label(stripe).encode();
        let work = move || {
            let mut inputs = vec![None; code.total()];
            let mut header_digests = vec![None; code.total()];
            for source in shards {
                let index = usize::from(source.index.0);
                inputs[index] = Some(source.data);
                header_digests[index] = source.digest;
            }
            let all_indexes: Vec<ShardIndex> =
                (0..=u8::MAX).map(ShardIndex).take(code.total()).collect();
            let all_shards = coder
                .rebuild(&inputs, &all_indexes)
                .map_err(|error| repair_failed(Class::Bug, error.to_string()))?;
            // Only the computed shards are hashed. A corrupt byte in any input corrupts every
            // computed shard, so the root check detects the corruption.
            let digests = header_digests
                .into_iter()
                .zip(&all_shards)
                .map(|(digest, data)| digest.unwrap_or_else(|| Digest::of(data)));
            let proofs = Proofs::new(digests.collect());
            pacsvault_model::sometimes!("recovery: lost shards reconstructed");
            if proofs.root != root {
                return Ok(None);
            }
            let rebuilt = (0..=u8::MAX)
                .map(ShardIndex)
                .zip(all_shards)
                .filter(|(shard, _)| wanted.contains(shard));
            let with_header = |(shard, data): (ShardIndex, Bytes)| {
                let header = proofs.header(
                    ShardId {
                        write_id,
                        stripe,
                        shard,
                    },
                    code,
                    stripe_bytes,
                    &label,
                    &data,
                );
                (shard, ShardCopy { header, data })
            };
            Ok(Some(rebuilt.map(with_header).collect()))
        };
        self.worker.compute(work).await?
    }

    /// Reads any `k` shards that are not in `missing` from their catalog locations, preferring the
    /// local site. The data is not verified.
    async fn read_unverified(
        &self,
        missing: &[ShardIndex],
        stats: &mut TransferStats,
    ) -> Option<Vec<SourceShard>> {
        let k = self.version.commit.code.data();
        let persisted = |shard: &ShardIndex| self.task.persisted & (1 << shard.0) != 0;
        let locations = || (0..=u8::MAX).map(ShardIndex).zip(&self.task.expected);
        let is_usable = |(shard, volume): &(ShardIndex, &VolumeId)| {
            persisted(shard) && !missing.contains(shard) && self.is_readable(**volume)
        };
        let exclude: BTreeSet<ShardIndex> = locations()
            .filter(|pair| !is_usable(pair))
            .map(|(shard, _)| shard)
            .collect();
        if locations().filter(is_usable).count() < k {
            return None;
        }
        self.throttle(k).await;
        let result = self
            .worker
            .coordinator
            .read_unverified_shards(self.version, self.task.stripe, &exclude)
            .await;
        let log_error = |error: &RequestError| tracing::debug!(stripe = %self.task.stripe, error = %error, "cannot read the stripe; reading its shards individually");
        let shards = result.inspect_err(log_error).ok()?;
        stats.read_bytes += self.shard_bytes * shards.len() as u64;
        if shards
            .iter()
            .any(|(header, _)| self.is_in_other_site(header.id.shard))
        {
            pacsvault_model::sometimes!("recovery: repair read shards of other sites");
        }
        for (header, _) in &shards {
            self.count_wan(stats, self.task.expected[usize::from(header.id.shard.0)]);
        }
        Some(
            shards
                .into_iter()
                .map(|(header, data)| ShardCopy { header, data }.into())
                .collect(),
        )
    }

    fn is_in_other_site(&self, shard: ShardIndex) -> bool {
        let node = self
            .layout
            .node_of(self.task.expected[usize::from(shard.0)]);
        node.is_some_and(|node| node.site != self.worker.site)
    }

    /// Reads and verifies any `k` shards, trying every source volume of each.
    ///
    /// If fewer are available, the error lists every failure. Returns `Ok(Err(_))` if all failures
    /// are permanent, so that the stripe is irreparable, and a retryable `Err(_)` otherwise.
    async fn read_verified(
        &self,
        stats: &mut TransferStats,
    ) -> Result<Result<Vec<SourceShard>, String>, RequestError> {
        pacsvault_model::sometimes!("recovery: repair read and verified shards individually");
        let k = self.version.commit.code.data();
        let mut intact = Vec::new();
        let mut failures = BTreeMap::new();
        let mut indexes: Vec<ShardIndex> = (0..=u8::MAX)
            .map(ShardIndex)
            .take(self.version.commit.code.total())
            .collect();
        indexes.sort_by_key(|shard| {
            let volume = self.task.expected[usize::from(shard.0)];
            (
                self.layout.is_object_store(volume),
                self.is_in_other_site(*shard),
            )
        });
        // Start `k` reads, and one more for each shard that is not found, so that no shard is read
        // unnecessarily.
        let mut remaining = indexes.into_iter();
        let mut reads: FuturesUnordered<_> = remaining
            .by_ref()
            .take(k)
            .map(|shard| self.find_shard(shard))
            .collect();
        while let Some((shard, found, shard_failures, shard_stats)) = reads.next().await {
            stats.add(shard_stats);
            failures.insert(shard, shard_failures);
            match found {
                Some(copy) => intact.push(SourceShard::from(copy)),
                None => reads.extend(remaining.next().map(|shard| self.find_shard(shard))),
            }
            if intact.len() >= k {
                return Ok(Ok(intact));
            }
        }
        let failures: Vec<ReadFailure> = failures.into_values().flatten().collect();
        let intact_count = intact.len();
        drop(intact);
        // A chunk that is damaged in one copy needs `k` other copies.
        let damaged_count = failures.iter().filter(|failure| failure.is_damaged).count();
        if intact_count + damaged_count > k
            && self.shard_bytes > CHUNK_BYTES as u64
            && let Some(shards) = self.salvage(stats).await
        {
            return Ok(Ok(shards));
        }
        let messages: Vec<String> = failures
            .iter()
            .map(|failure| failure.message.clone())
            .collect();
        let message = format!(
            "only {intact_count} of the {k} required shards could be read: {}",
            messages.join("; ")
        );
        if failures.iter().all(|failure| failure.is_permanent) {
            Ok(Err(message))
        } else {
            Err(repair_failed(Class::Retry, message))
        }
    }

    /// Decodes the data shards from the intact chunks of all shards.
    async fn salvage(&self, stats: &mut TransferStats) -> Option<Vec<SourceShard>> {
        self.throttle(self.version.commit.code.data()).await;
        let coordinator = &self.worker.coordinator;
        let shards = coordinator
            .salvage_data_shards(self.version, self.task.stripe)
            .await
            .ok()?;
        stats.read_bytes += self.shard_bytes * shards.len() as u64;
        let to_source = |(index, data)| SourceShard {
            index: ShardIndex(index),
            digest: None,
            data,
        };
        Some((0..).zip(shards).map(to_source).collect())
    }

    /// Reads `shard` from the first reachable source volume that has it. Also returns the failures
    /// of the volumes that were tried and the bytes transferred.
    async fn find_shard(
        &self,
        shard: ShardIndex,
    ) -> (
        ShardIndex,
        Option<ShardCopy>,
        Vec<ReadFailure>,
        TransferStats,
    ) {
        let mut failures = Vec::new();
        let mut stats = TransferStats::default();
        let target = self
            .task
            .moves
            .iter()
            .find(|(moved, _)| *moved == shard)
            .map(|(_, target)| *target);
        for volume in self.source_volumes(shard, target) {
            let result = match self.is_readable(volume) {
                true => self.read(shard, volume, &mut stats).await,
                false => Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::NodeUnreachable,
                    "the volume's node is not up",
                )),
            };
            match result {
                Ok(copy) => return (shard, Some(copy), failures, stats),
                Err(error) => failures.push(self.read_failure(shard, volume, &error)),
            }
        }
        (shard, None, failures, stats)
    }

    fn read_failure(
        &self,
        shard: ShardIndex,
        volume: VolumeId,
        error: &RequestError,
    ) -> ReadFailure {
        // A failure is permanent only if the node was removed or the shard is missing or corrupt.
        // Any other read may succeed later, even after an I/O error or from a fenced volume.
        let removed = self
            .layout
            .node_of(volume)
            .is_none_or(|node| node.state == NodeState::Removed);
        let is_permanent = removed
            || error.code == ErrorCode::ObjectStoreMissing
            || error.code == ErrorCode::ShardCorrupt
            || error.class == Class::NotFound;
        ReadFailure {
            message: format!("shard {shard} on volume {volume}: {} {error}", error.code),
            is_permanent,
            is_damaged: error.class == Class::Corrupt,
        }
    }

    /// Writes the shards to their target volumes, and returns those that became durable. Fails only
    /// if every write failed.
    async fn write_shards(
        &self,
        copies: BTreeMap<ShardIndex, ShardCopy>,
        stats: &mut TransferStats,
    ) -> Result<Vec<(ShardIndex, VolumeId)>, RequestError> {
        // CRASH(healing.1): Nothing has been written, so the stripe is unchanged. The next survey,
        // on this leader or a new one, plans the task again.
        crash::point("healing.1");
        let target = |shard: ShardIndex| {
            self.task
                .moves
                .iter()
                .find(|(moved, _)| *moved == shard)
                .map(|(_, to)| *to)
        };
        let calls = copies.into_iter().filter_map(|(shard, copy)| {
            let volume = target(shard)?;
            Some(async move { (shard, volume, self.write_shard(volume, copy).await) })
        });
        let mut durable = Vec::new();
        let mut last_error = None;
        for (shard, volume, result) in join_all(calls).await {
            match result {
                Ok(_) => {
                    stats.written_bytes += self.shard_bytes;
                    self.count_wan(stats, volume);
                    durable.push((shard, volume));
                }
                Err(error) => last_error = Some((volume, error)),
            }
        }
        match last_error {
            Some((volume, error)) if durable.is_empty() => {
                let message = format!(
                    "cannot write a shard to volume {volume}: {} {error}",
                    error.code
                );
                Err(repair_failed(error.class, message))
            }
            Some(_) => {
                pacsvault_model::sometimes!("recovery: repair committed only its durable shards");
                // The shards that failed are planned again later.
                Ok(durable)
            }
            None => Ok(durable),
        }
    }

    async fn write_shard(
        &self,
        volume: VolumeId,
        copy: ShardCopy,
    ) -> Result<DurableShard, RequestError> {
        if self
            .worker
            .replica
            .layout()
            .is_some_and(|latest| !latest.is_available(volume))
        {
            return Err(repair_failed(
                Class::Retry,
                "the volume is fenced or its node is not up",
            ));
        }
        let node = self.layout.node_of(volume).ok_or_else(|| {
            repair_failed(
                Class::Retry,
                "the volume's node is not in the cluster layout",
            )
        })?;
        let target = Target {
            address: node.address.clone(),
            name: Some(node.name.clone()),
        };
        let expected = (copy.header.id, volume, copy.header.digest);
        let put = PutShard {
            volume,
            header: copy.header,
            data: copy.data,
            repair: true,
            background: true,
        };
        let durable = self
            .worker
            .peer
            .invoke(&target, Box::new(put), PUT_DEADLINE)
            .await?;
        if (durable.id, durable.volume, durable.digest) == expected {
            return Ok(durable);
        }
        Err(RequestError::new(
            Class::Bug,
            ErrorCode::Internal,
            "the volume acknowledged a different shard than the one that was sent",
        ))
    }

    /// Proposes the new shard locations to the catalog.
    async fn relocate(
        &self,
        moves: Vec<(ShardIndex, VolumeId)>,
        not_after: WallMillis,
        stats: TransferStats,
    ) -> Result<RepairOutcome, RequestError> {
        let Task {
            write_id,
            stripe,
            expected,
            persisted,
            ..
        } = self.task.clone();
        let relocate = Relocate {
            write_id,
            stripe,
            expected,
            persisted,
            moves,
            not_after,
        };
        // CRASH(healing.2): The new copies are durable, but the catalog does not reference them. A
        // retry writes them again, which the volumes acknowledge immediately. If the same move is
        // never planned again, they are stale copies and are garbage collected, provided that the
        // referenced shards meet the durability target.
        crash::point("healing.2");
        let outcomes = self
            .worker
            .replica
            .propose_own(vec![Command::Relocate(relocate)])
            .await?;
        // CRASH(healing.3): The relocation is in the log. If the leader never receives the task's
        // result, its next survey finds the stripe repaired.
        crash::point("healing.3");
        match outcomes.into_iter().next() {
            Some(Outcome::Rejected(Rejection::Changed(_) | Rejection::NotFound(_))) => {
                Ok(RepairOutcome::Outdated)
            }
            // Report all other rejections. They usually mean that the cluster changed during the
            // task, but a rejection that keeps recurring must be visible to operators.
            Some(Outcome::Rejected(reason)) => Err(repair_failed(
                Class::Retry,
                format!("the catalog rejected the new shard locations: {reason}"),
            )),
            Some(_) => Ok(RepairOutcome::Relocated {
                written_bytes: stats.written_bytes,
                read_bytes: stats.read_bytes,
                wan_bytes: stats.wan_bytes,
            }),
            None => Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "the Raft proposal returned no outcome",
            )),
        }
    }
}
