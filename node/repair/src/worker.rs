//! The worker: carries out one task on one stripe, wherever its bytes come from.
//!
//! **Invariants.**
//! - A shard is written to a new home only when its header leads to the stripe's root in the catalog; one that was made
//!   again, only when its own bytes were hashed and all `k + m` digests together give that root.
//! - The catalog hears of a new home only after that volume called this very shard durable.
//! - A stripe is worked on once at a time here. Bytes of all tasks together stay within [`MEMORY_BYTES`], and some of that is
//!   kept for urgent ones.
//! - Nothing is remembered: a task that is repeated begins anew and finds what the last try left.
//!
//! **A crash between any two steps** leaves one of two things. Before the relocation is applied: shards on volumes that the
//! catalog does not name for them. They are read by nobody, found again by the next try (a volume answers at once for a shard
//! that it holds), and otherwise swept by the rule for stale copies: not before the time has passed until which the log takes a
//! proposal begun at their last write (`Relocate::not_after`), and the stripe's named holders keep its contract. After it: the new homes are named, and durable since before they were. There is no third state, for the relocation
//! is one command, and compares the placement and the bits that the task was planned on: whichever of two workers with one
//! task comes second is refused, and its copies are the same bytes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use pacsvault_catalog::objects;
use pacsvault_consensus::Replica;
use pacsvault_coordinator::{Coordinator, Options, ReceiptSigner};
use pacsvault_keys::Keys;
use pacsvault_model::{
    catalog::{Command, CommittedVersion, Outcome, Rejection, Relocate},
    codec::Coder,
    health::{Task, report::Done},
    ids::{Digest, ShardIndex, SiteName, VolumeId, WallMillis},
    layout::{Layout, NodeState, VolumeState, profile::Code},
    limits::RELOCATE_WINDOW_MILLIS,
    shard::{DurableShard, Proofs, ShardHeader, ShardId},
};
use pacsvault_ports::{
    crash,
    env::{SharedEnv, blocking},
    peer::{Class, ErrorCode, Freshness, Peer, PeerExt, PutShard, RequestError, Target},
};
use tokio::sync::{OnceCell, Semaphore, SemaphorePermit};

use crate::{
    catalog_reader::stopping,
    governor::{Governor, Ticket, Urgency},
    task_queue::{Stripe, stripe_of},
};

/// Bytes of shards that all tasks of this node may hold: nine stripes of 16 MiB at 4+2 with a shard made again each.
pub const MEMORY_BYTES: u64 = 256 << 20;
/// Of those, for tasks that are not urgent: all but a stripe that lacks two shards. They hold it while they wait for the governor.
const PATIENT_BYTES: u64 = MEMORY_BYTES - (32 << 20);
/// How long a volume may take to make a shard durable before the task fails.
const PUT_DEADLINE: Duration = Duration::from_secs(20);
/// How long after it began to write a worker may still propose the new homes: half of what the log allows, since catalog time
/// may run before this node's clock. Later the proposal would only be refused.
const PROPOSED_WITHIN: Duration = Duration::from_millis(RELOCATE_WINDOW_MILLIS / 2);
/// How long a volume may take to send a shard.
const READ_DEADLINE: Duration = Duration::from_secs(10);
/// How long before another volume is asked, too, by all that works in the background. That shard may cross between sites in vain.
const HEDGE_AFTER: Duration = Duration::from_secs(1);
/// Tasks that compute or read the catalog at once. Each has a thread for that; the others wait for the network.
const THREADS: usize = 4;

/// A copy of a shard.
struct Copy {
    header: ShardHeader,
    data: Bytes,
}

/// Bytes moved by one task.
#[derive(Debug, Default, Clone, Copy)]
struct Tally {
    read: u64,
    written: u64,
    wan: u64,
}

impl Tally {
    fn add(&mut self, other: Self) {
        self.read += other.read;
        self.written += other.written;
        self.wan += other.wan;
    }
}

/// Why a shard could not be had from one volume.
struct Miss {
    text: String,
    /// Asking again cannot help while the cluster stays as it is.
    surely: bool,
}

/// Receipts are never signed here.
struct NoSigner;

impl ReceiptSigner for NoSigner {
    fn name(&self) -> String {
        "repair".to_owned()
    }

    fn sign(&self, _payload: &[u8]) -> Result<Vec<u8>, String> {
        Err("the repair worker cannot sign receipts".to_owned())
    }
}

/// See the documentation of this module.
pub struct Worker {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<dyn Replica>,
    site: SiteName,
    coordinator: Coordinator,
    governor: Mutex<Governor>,
    /// In KiB, as `patient_memory`.
    memory: Semaphore,
    patient_memory: Semaphore,
    threads: Semaphore,
    busy: Mutex<BTreeSet<Stripe>>,
    coders: Mutex<BTreeMap<Code, Coder>>,
}

/// Takes a stripe off the list of those worked on.
struct Busy<'a> {
    worker: &'a Worker,
    stripe: Stripe,
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.worker.busy().remove(&self.stripe);
    }
}

/// Takes a ticket out of the governor's queue: its task may be dropped while it waits.
struct Queued<'a> {
    worker: &'a Worker,
    ticket: Ticket,
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.worker.governor().leave(self.ticket);
    }
}

/// Memory that a task holds.
type Room<'a> = [Option<SemaphorePermit<'a>>; 2];

impl Worker {
    /// A worker of the node that is reached as `own`, at `site`, reading and writing at most `rate` bytes per second (0: no limit).
    pub fn new(
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<dyn Replica>,
        own: Target,
        site: SiteName,
        rate: u64,
        keys: Arc<Keys>,
    ) -> Self {
        let mut options = Options::new(replica.origin().principal, vec![own]);
        options.site = Some(site.clone());
        options.shard_deadline = READ_DEADLINE;
        options.hedge_after = HEDGE_AFTER;
        options.background = true;
        options.keys = keys;
        // Seven sixteenths of it are for reads of any size, 896 MiB. A task reads at most twice what it may hold, 512 MiB for
        // all; two re-encodings read three stripes of 16 MiB each at twice their content, 192 MiB. So nobody waits there while
        // holding bytes.
        options.stripe_memory_bytes = 8 * MEMORY_BYTES;
        let coordinator = Coordinator::new(options, env.clone(), peer.clone(), Arc::new(NoSigner));
        let governor = Mutex::new(Governor::new(rate, env.now().0));
        Self {
            env,
            peer,
            replica,
            site,
            coordinator,
            governor,
            memory: Semaphore::new(kib(MEMORY_BYTES) as usize),
            patient_memory: Semaphore::new(kib(PATIENT_BYTES) as usize),
            threads: Semaphore::new(THREADS),
            busy: Mutex::default(),
            coders: Mutex::default(),
        }
    }

    fn busy(&self) -> MutexGuard<'_, BTreeSet<Stripe>> {
        self.busy.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn governor(&self) -> MutexGuard<'_, Governor> {
        self.governor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Latency of a client's shard request.
    pub fn foreground(&self, took: Duration) {
        self.governor().foreground(self.env.now().0, took);
    }

    /// Bytes per second that may be moved now; 0: no limit.
    pub fn allowed(&self) -> u64 {
        self.governor().allowed(self.env.now().0)
    }

    /// Reads and writes for background work of this node.
    pub(crate) fn coordinator(&self) -> &Coordinator {
        &self.coordinator
    }

    /// Tasks being worked on.
    pub fn tasks(&self) -> usize {
        self.busy().len()
    }

    /// Waits until `bytes` may be moved. Scrubbing and re-encoding ask here too.
    pub async fn pay(&self, urgency: Urgency, bytes: u64) {
        let ticket = self.governor().ask(self.env.now().0, urgency, bytes);
        let _queued = Queued { worker: self, ticket };
        loop {
            let pause = self.governor().wait(self.env.now().0, ticket);
            let Some(pause) = pause else { return };
            self.env.sleep(pause).await;
        }
    }

    /// Memory for `bytes`; all there is for what is larger.
    async fn room(&self, urgency: Urgency, bytes: u64) -> Room<'_> {
        let patient = match urgency {
            Urgency::Patient => self.patient_memory.acquire_many(kib(bytes.min(PATIENT_BYTES))).await.ok(),
            Urgency::Urgent => None,
        };
        [patient, self.memory.acquire_many(kib(bytes.min(MEMORY_BYTES))).await.ok()]
    }

    /// Does `work` on one of the [`THREADS`].
    async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, RequestError> {
        let _thread = self.threads.acquire().await;
        blocking(self.env.as_ref(), work).await.ok_or_else(stopping)
    }

    /// Carries out a task.
    ///
    /// # Errors
    /// Code [`ErrorCode::RepairFailed`]: the stripe could not be repaired now. Any other: this node or the log could not serve.
    pub async fn run(&self, task: Task) -> Result<Done, RequestError> {
        let stripe = stripe_of(&task);
        if !self.busy().insert(stripe) {
            return Err(RequestError::new(
                Class::Exhausted,
                ErrorCode::Overloaded,
                "this node is already repairing the stripe",
            ));
        }
        let _busy = Busy { worker: self, stripe };
        let Some(sealed) = self.fresh(&task).await? else { return Ok(Done::Outdated) };
        let layout = self
            .replica
            .layout()
            .ok_or_else(|| failed(Class::Retry, "this node has not received the cluster layout yet"))?;
        if task.moves.is_empty() || task.moves.iter().any(|(_, volume)| !layout.counts(*volume)) {
            return Ok(Done::Outdated);
        }
        let code = sealed.commit.code;
        let shard_bytes = code.shard_bytes(sealed.commit.stripes[at(&task)].stripe_bytes);
        let shards = code.total() as u64 + task.moves.len() as u64;
        let room = self.room(Urgency::of(task.tier), shard_bytes * shards).await;
        let job =
            Job { worker: self, task: &task, sealed: &sealed, layout: &layout, shard_bytes, turn: OnceCell::new() };
        job.run(room).await
    }

    /// The record, when the stripe is as the task says: as this replica has it, or as the cluster does.
    async fn fresh(&self, task: &Task) -> Result<Option<CommittedVersion>, RequestError> {
        if let Some(sealed) = self.look(task).await? {
            return Ok(Some(sealed));
        }
        pacsvault_model::sometimes!("recovery: task did not fit this replica: the log was asked");
        self.replica.wait(Freshness::Linearizable).await?;
        self.look(task).await
    }

    async fn look(&self, task: &Task) -> Result<Option<CommittedVersion>, RequestError> {
        let (view, instance) = (self.replica.view(), task.instance);
        let read = self.compute(move || objects::by_instance(view.as_ref(), instance)).await?;
        let sealed =
            read.map_err(|error| RequestError::new(Class::Bug, ErrorCode::CatalogReadFailed, error.to_string()))?;
        Ok(sealed.filter(|sealed| {
            let stripe = sealed.commit.stripes.get(at(task));
            sealed.deleted.is_none()
                && stripe.is_some_and(|now| now.placement == task.expected && now.persisted == task.persisted)
        }))
    }

    fn coder(&self, code: Code) -> Coder {
        let mut coders = self.coders.lock().unwrap_or_else(PoisonError::into_inner);
        coders.entry(code).or_insert_with(|| Coder::new(code)).clone()
    }
}

fn kib(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(1024).max(1)).unwrap_or(u32::MAX)
}

fn at(task: &Task) -> usize {
    task.stripe.0 as usize
}

fn failed(class: Class, text: impl Into<String>) -> RequestError {
    RequestError::new(class, ErrorCode::RepairFailed, text)
}

/// One task on a record that fits it.
struct Job<'a> {
    worker: &'a Worker,
    task: &'a Task,
    sealed: &'a CommittedVersion,
    layout: &'a Arc<Layout>,
    shard_bytes: u64,
    /// Set when the governor has let it through.
    turn: OnceCell<()>,
}

impl Job<'_> {
    /// `room` is kept while shards are in memory.
    async fn run(&self, room: Room<'_>) -> Result<Done, RequestError> {
        let mut tally = Tally::default();
        let mut copies: BTreeMap<ShardIndex, Copy> = BTreeMap::new();
        let mut absent = Vec::new();
        // All at once: holders that have just fallen silent each take their time, and meanwhile nobody else may work on this
        // stripe here.
        let asked = self.task.moves.iter().map(|(shard, target)| self.copy(*shard, *target));
        for ((shard, _), (copy, read)) in self.task.moves.iter().zip(join_all(asked).await) {
            tally.add(read);
            match copy {
                Some(copy) => drop(copies.insert(*shard, copy)),
                None => absent.push(*shard),
            }
        }
        // A volume without room was to have its own copy named again. It is gone, and a new one would take the last room.
        let given_up: Vec<ShardIndex> = absent.extract_if(.., |shard| self.returns(*shard)).collect();
        if !given_up.is_empty() && copies.is_empty() && absent.is_empty() {
            return Ok(Done::Irreparable(
                "the stripe's shards on full volumes no longer exist, and rebuilding them requires more free space"
                    .to_owned(),
            ));
        }
        if !absent.is_empty() {
            match self.rebuild(&absent, &mut tally).await? {
                Ok(rebuilt) => copies.extend(rebuilt),
                Err(reason) => {
                    pacsvault_model::sometimes!("recovery: repair gave a stripe up");
                    return Ok(Done::Irreparable(reason));
                }
            }
        }
        self.pay(copies.len()).await;
        let began = self.worker.env.now().0;
        // Read before anything is written: by it a holder knows when its copy can no longer become named.
        let not_after = WallMillis(self.worker.replica.catalog_time().0.saturating_add(RELOCATE_WINDOW_MILLIS));
        let durable = self.put(copies, &mut tally).await?;
        drop(room);
        if self.worker.env.now().0.saturating_sub(began) > PROPOSED_WITHIN {
            // The log would refuse it soon, and from then on holders may take the copies for stale ones.
            pacsvault_model::sometimes!("recovery: repair gave up: its writes took too long");
            return Err(failed(Class::Retry, "timed out writing the repaired shards"));
        }
        self.relocate(durable, not_after, tally).await
    }

    fn urgency(&self) -> Urgency {
        Urgency::of(self.task.tier)
    }

    /// Pays for moving so many shards. A task waits only the first time: behind its own bytes, at a low rate, it would never end in time.
    async fn pay(&self, shards: usize) {
        let mut unpaid = self.shard_bytes * shards as u64;
        self.turn.get_or_init(|| self.worker.pay(self.urgency(), std::mem::take(&mut unpaid))).await;
        self.worker.governor().charge(self.worker.env.now().0, self.urgency(), unpaid);
    }

    /// Counts bytes that moved between this node and `volume`.
    fn count_wan(&self, tally: &mut Tally, volume: VolumeId) {
        if self.layout.node_of(volume).is_some_and(|node| node.site != self.worker.site) {
            tally.wan += self.shard_bytes;
        }
    }

    /// Its bytes may be read although they do not count: the node is there, by what is known now. A node that fell silent
    /// since this began is asked no more once that is known.
    fn readable(&self, volume: VolumeId) -> bool {
        let present = self.worker.replica.layout();
        let layout = present.as_ref().unwrap_or(self.layout);
        let up = |state| matches!(state, NodeState::Up | NodeState::Suspect);
        let served = layout.volumes.get(&volume).is_some_and(|known| known.state != VolumeState::Away);
        served && layout.node_of(volume).is_some_and(|node| up(node.state))
    }

    /// Where `shard` may lie whole: on its new home already, where the catalog has it, where it was before.
    fn holders(&self, shard: ShardIndex, target: Option<VolumeId>) -> Vec<VolumeId> {
        let named = self.task.expected.get(usize::from(shard.0)).copied();
        let persisted = self.task.persisted & (1 << shard.0) != 0;
        let former = self.sealed.moved.get(&self.task.stripe).and_then(|moved| moved.former.get(&shard)).copied();
        let here = target.filter(|target| Some(*target) == named || Some(*target) == former);
        let mut holders: Vec<VolumeId> = Vec::new();
        for volume in here.into_iter().chain(named.filter(|_| persisted)).chain(former) {
            if !holders.contains(&volume) {
                holders.push(volume);
            }
        }
        holders
    }

    /// Whether `shard` is to go back to a former holder that takes nothing new.
    fn returns(&self, shard: ShardIndex) -> bool {
        let target = self.task.moves.iter().find(|(moved, _)| *moved == shard).map(|(_, to)| *to);
        let former = self.sealed.moved.get(&self.task.stripe).and_then(|moved| moved.former.get(&shard)).copied();
        target.is_some_and(|target| Some(target) == former && !self.layout.writable(target))
    }

    /// One shard whole from a volume that has it, and what was moved for it.
    async fn copy(&self, shard: ShardIndex, target: VolumeId) -> (Option<Copy>, Tally) {
        let mut tally = Tally::default();
        let back = self.returns(shard);
        let holders = self.holders(shard, Some(target)).into_iter().filter(|volume| !back || *volume == target);
        for volume in holders.filter(|volume| self.readable(*volume)) {
            if let Ok(copy) = self.read(shard, volume, &mut tally).await {
                if volume == target {
                    pacsvault_model::sometimes!("recovery: returned copy adopted where it lies");
                }
                return (Some(copy), tally);
            }
        }
        (None, tally)
    }

    async fn read(&self, shard: ShardIndex, volume: VolumeId, tally: &mut Tally) -> Result<Copy, RequestError> {
        self.pay(1).await;
        let read = self.worker.coordinator.read_shard(self.sealed, self.task.stripe, shard, volume).await;
        match read {
            Ok((header, data)) => {
                tally.read += self.shard_bytes;
                self.count_wan(tally, volume);
                Ok(Copy { header, data })
            }
            Err(fault) => {
                tracing::debug!(stripe = %self.task.stripe, %shard, %volume, code = %fault.code, error = %fault, "cannot read a source shard for repair");
                Err(fault)
            }
        }
    }

    /// Makes the `absent` shards of any `k`. The inner error says why that is impossible.
    async fn rebuild(
        &self,
        absent: &[ShardIndex],
        tally: &mut Tally,
    ) -> Result<Result<BTreeMap<ShardIndex, Copy>, String>, RequestError> {
        if let Some(unproven) = self.gather(absent, tally).await
            && let Some(made) = self.make(absent, unproven).await?
        {
            return Ok(Ok(made));
        }
        let wrong = || {
            "the stripe's intact shards are inconsistent with each other because it was encoded incorrectly".to_owned()
        };
        match self.gather_singly(tally).await? {
            Ok(proven) => Ok(self.make(absent, proven).await?.ok_or_else(wrong)),
            Err(reason) => Ok(Err(reason)),
        }
    }

    /// The `absent` shards, if what is computed from `shards` leads to the root. Those of `shards` that are absent must be proven.
    async fn make(
        &self,
        absent: &[ShardIndex],
        shards: Vec<Copy>,
    ) -> Result<Option<BTreeMap<ShardIndex, Copy>>, RequestError> {
        let (code, seal) = (self.sealed.commit.code, &self.sealed.commit.stripes[at(self.task)]);
        let coder = self.worker.coder(code);
        let (instance, stripe, bytes, root) =
            (self.task.instance, self.task.stripe, seal.stripe_bytes, seal.shard_root);
        let (wanted, label) = (absent.to_vec(), self.sealed.shard_label(stripe).encode());
        let work = move || {
            let (mut places, mut proven) = (vec![None; code.total()], vec![None; code.total()]);
            for Copy { header, data } in shards {
                let at = usize::from(header.id.shard.0);
                (places[at], proven[at]) = (Some(data), Some(header.digest));
            }
            let all: Vec<ShardIndex> = (0..=u8::MAX).map(ShardIndex).take(code.total()).collect();
            let all = coder.rebuild(&places, &all).map_err(|error| failed(Class::Bug, error.to_string()))?;
            // Only what was computed is hashed. A wrong byte that was read makes all of that wrong.
            let digests = proven.into_iter().zip(&all).map(|(proven, data)| proven.unwrap_or_else(|| Digest::of(data)));
            let proofs = Proofs::of(digests.collect());
            pacsvault_model::sometimes!("recovery: lost shards made again");
            if proofs.root != root {
                return Ok(None);
            }
            let made = (0..=u8::MAX).map(ShardIndex).zip(all).filter(|(shard, _)| wanted.contains(shard));
            let copy = |(shard, data): (ShardIndex, Bytes)| {
                let header = proofs.header(ShardId { instance, stripe, shard }, code, bytes, &label, &data);
                (shard, Copy { header, data })
            };
            Ok(Some(made.map(copy).collect()))
        };
        self.worker.compute(work).await?
    }

    /// Any `k` shards that are not `absent`, own site first, if they are where the catalog says. Their bytes are not proven.
    async fn gather(&self, absent: &[ShardIndex], tally: &mut Tally) -> Option<Vec<Copy>> {
        let k = self.sealed.commit.code.data();
        let persisted = |shard: &ShardIndex| self.task.persisted & (1 << shard.0) != 0;
        let all = || (0..=u8::MAX).map(ShardIndex).zip(&self.task.expected);
        let ready = |(shard, volume): &(ShardIndex, &VolumeId)| {
            persisted(shard) && !absent.contains(shard) && self.readable(**volume)
        };
        let exclude: BTreeSet<ShardIndex> = all().filter(|pair| !ready(pair)).map(|(shard, _)| shard).collect();
        if all().filter(ready).count() < k {
            return None;
        }
        self.pay(k).await;
        let read = self.worker.coordinator.read_unproven_shards(self.sealed, self.task.stripe, &exclude).await;
        let tell = |fault: &RequestError| tracing::debug!(stripe = %self.task.stripe, error = %fault, "cannot read the stripe; reading its shards individually");
        let shards = read.inspect_err(tell).ok()?;
        tally.read += self.shard_bytes * shards.len() as u64;
        if shards.iter().any(|(header, _)| self.is_elsewhere(header.id.shard)) {
            pacsvault_model::sometimes!("recovery: repair read shards of other sites");
        }
        for (header, _) in &shards {
            self.count_wan(tally, self.task.expected[usize::from(header.id.shard.0)]);
        }
        Some(shards.into_iter().map(|(header, data)| Copy { header, data }).collect())
    }

    fn is_elsewhere(&self, shard: ShardIndex) -> bool {
        let node = self.layout.node_of(self.task.expected[usize::from(shard.0)]);
        node.is_some_and(|node| node.site != self.worker.site)
    }

    /// Any `k` proven shards. Looks for each wherever it may be, and learns why it is not there.
    async fn gather_singly(&self, tally: &mut Tally) -> Result<Result<Vec<Copy>, String>, RequestError> {
        pacsvault_model::sometimes!("recovery: repair looked for each shard by itself");
        let k = self.sealed.commit.code.data();
        let mut have = Vec::new();
        let mut misses = BTreeMap::new();
        let mut all: Vec<ShardIndex> = (0..=u8::MAX).map(ShardIndex).take(self.sealed.commit.code.total()).collect();
        all.sort_by_key(|shard| self.is_elsewhere(*shard));
        // As many at once as are needed, another for each that is not there: none is read in vain.
        let mut rest = all.into_iter();
        let mut asked: FuturesUnordered<_> = rest.by_ref().take(k).map(|shard| self.look_for(shard)).collect();
        while let Some((shard, found, missed, read)) = asked.next().await {
            tally.add(read);
            misses.insert(shard, missed);
            match found {
                Some(copy) => have.push(copy),
                None => asked.extend(rest.next().map(|shard| self.look_for(shard))),
            }
            if have.len() >= k {
                return Ok(Ok(have));
            }
        }
        let misses: Vec<Miss> = misses.into_values().flatten().collect();
        let told: Vec<String> = misses.iter().map(|miss| miss.text.clone()).collect();
        let text = format!("only {} of the {k} required shards are intact: {}", have.len(), told.join("; "));
        if misses.iter().all(|miss| miss.surely) { Ok(Err(text)) } else { Err(failed(Class::Retry, text)) }
    }

    /// One shard from any of its holders that are there, why the others did not give it, and what was moved.
    async fn look_for(&self, shard: ShardIndex) -> (ShardIndex, Option<Copy>, Vec<Miss>, Tally) {
        let (mut misses, mut tally) = (Vec::new(), Tally::default());
        let target = self.task.moves.iter().find(|(moved, _)| *moved == shard).map(|(_, target)| *target);
        let holders = self.holders(shard, target);
        if holders.is_empty() {
            misses.push(Miss { text: format!("shard {shard} was never stored durably"), surely: true });
        }
        for volume in holders {
            let read = match self.readable(volume) {
                true => self.read(shard, volume, &mut tally).await,
                false => {
                    Err(RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, "the volume's node is not up"))
                }
            };
            match read {
                Ok(copy) => return (shard, Some(copy), misses, tally),
                Err(fault) => misses.push(self.miss(shard, volume, &fault)),
            }
        }
        (shard, None, misses, tally)
    }

    fn miss(&self, shard: ShardIndex, volume: VolumeId, fault: &RequestError) -> Miss {
        // A fenced volume may give its shard the next time, or when its node is back.
        let removed = self.layout.node_of(volume).is_none_or(|node| node.state == NodeState::Removed);
        let surely = removed || matches!(fault.class, Class::NotFound | Class::Corrupt);
        Miss { text: format!("shard {shard} on volume {volume}: {} {fault}", fault.code), surely }
    }

    /// Makes the shards durable on their new homes; those that are.
    async fn put(
        &self,
        copies: BTreeMap<ShardIndex, Copy>,
        tally: &mut Tally,
    ) -> Result<Vec<(ShardIndex, VolumeId)>, RequestError> {
        // CRASH(healing.1): nothing is written yet, the stripe is as it was; the next leader or survey plans it again.
        crash::point("healing.1");
        let target = |shard: ShardIndex| self.task.moves.iter().find(|(moved, _)| *moved == shard).map(|(_, to)| *to);
        let calls = copies.into_iter().filter_map(|(shard, copy)| {
            let volume = target(shard)?;
            Some(async move { (shard, volume, self.put_one(volume, copy).await) })
        });
        let mut durable = Vec::new();
        let mut last = None;
        for (shard, volume, result) in join_all(calls).await {
            match result {
                Ok(_) => {
                    tally.written += self.shard_bytes;
                    self.count_wan(tally, volume);
                    durable.push((shard, volume));
                }
                Err(fault) => last = Some((volume, fault)),
            }
        }
        match last {
            Some((volume, fault)) if durable.is_empty() => {
                let text = format!("cannot write a shard to volume {volume}: {} {fault}", fault.code);
                Err(failed(fault.class, text))
            }
            Some(_) => {
                pacsvault_model::sometimes!("recovery: repair made true what part of it was durable");
                // The rest is planned anew.
                Ok(durable)
            }
            None => Ok(durable),
        }
    }

    async fn put_one(&self, volume: VolumeId, copy: Copy) -> Result<DurableShard, RequestError> {
        if self.worker.replica.layout().is_some_and(|present| !present.counts(volume)) {
            return Err(failed(Class::Retry, "the volume is fenced or its node is not up"));
        }
        let node = self
            .layout
            .node_of(volume)
            .ok_or_else(|| failed(Class::Retry, "the volume's node is not in the cluster layout"))?;
        let target = Target { address: node.address.clone(), name: Some(node.name.clone()) };
        let expected = (copy.header.id, volume, copy.header.digest);
        let put = PutShard { volume, header: copy.header, data: copy.data, repair: true };
        let durable = self.worker.peer.ask(&target, Box::new(put), PUT_DEADLINE).await?;
        if (durable.id, durable.volume, durable.digest) == expected {
            return Ok(durable);
        }
        Err(RequestError::new(
            Class::Bug,
            ErrorCode::Internal,
            "the volume acknowledged a different shard than the one that was sent",
        ))
    }

    /// Makes the new homes true.
    async fn relocate(
        &self,
        moves: Vec<(ShardIndex, VolumeId)>,
        not_after: WallMillis,
        tally: Tally,
    ) -> Result<Done, RequestError> {
        let Task { instance, stripe, expected, persisted, .. } = self.task.clone();
        let relocate = Relocate { instance, stripe, expected, persisted, moves, not_after };
        // CRASH(healing.2): the new copies are durable and named nowhere. The next try finds them there; if the stripe is
        // never planned so again, they are stale copies, swept while the named holders keep the contract.
        crash::point("healing.2");
        let outcomes = self.worker.replica.propose_own(vec![Command::Relocate(relocate)]).await?;
        // CRASH(healing.3): applied or to be applied; if the leader never hears of it, it finds the stripe whole.
        crash::point("healing.3");
        match outcomes.into_iter().next() {
            Some(Outcome::Rejected(Rejection::Changed(_) | Rejection::NotFound(_))) => Ok(Done::Outdated),
            // The rest is told: mostly the cluster changed meanwhile, but what the log refuses again and again must be seen.
            Some(Outcome::Rejected(why)) => {
                Err(failed(Class::Retry, format!("the catalog rejected the new shard locations: {why}")))
            }
            Some(_) => {
                Ok(Done::Relocated { written_bytes: tally.written, read_bytes: tally.read, wan_bytes: tally.wan })
            }
            None => Err(RequestError::new(Class::Bug, ErrorCode::Internal, "the Raft proposal returned no outcome")),
        }
    }
}
