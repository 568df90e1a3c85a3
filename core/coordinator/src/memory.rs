//! The memory budget that all transfers of one coordinator share, implemented with semaphores.
//!
//! A buffer that is waiting for a client is *parked* (see [`ParkedBuffers`]). This applies to
//! fetched data that the reader has not consumed, and to a partial stripe that the writer has not
//! completed. A transfer that needs memory evicts parked buffers whose deadline has passed, largest
//! first. An evicted reader fetches its data again when it resumes. An evicted writer receives a
//! retryable error.
//!
//! # Invariants
//!
//! - Outstanding permits never exceed the budget passed to [`MemoryBudget::new`], rounded to KiB.
//! - Reads and writes have separate pools, so neither can starve the other. Each also has a pool
//!   that only small transfers may use.
//! - The large downloads of one client hold at most half of the read pool (see [`ReadShares`]).
//!
//! # Liveness
//!
//! No transfer waits indefinitely, or depends on the progress of another transfer's client:
//!
//! - Parked memory can be evicted. Memory that is not parked waits only for volumes, and a shard
//!   request fails when it stops making progress.
//! - A download waits only while it has no reservation ([`MemoryBudget::reserve_read`]).
//!   Prefetching never waits ([`MemoryBudget::try_reserve_read`]).
//! - An upload grows its reservation as data arrives, so it does wait while it has one. It waits
//!   either for the next increment, or for the entire remainder of its stripe from the reserve
//!   pool, whichever is granted first. An upload that has the remainder needs no more memory for
//!   that stripe. The reserve is therefore always released, and every waiter is eventually served.
//! - A transfer that has no memory yet fails with `PV-OVERLOADED` after a timeout, because another
//!   process may have capacity. An upload that has started waits without a timeout, because it
//!   would have to start again from its first byte elsewhere. The timeout does not run while
//!   slow shard transfers make progress, for up to [`CALL_DURATION_MAX`].

use std::{
    collections::{BTreeMap, VecDeque},
    pin::pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use futures::future::{Either, select};
use metrics::histogram;
use pacsvault_ports::{
    env::{Env, MonoTime},
    links::Links,
    peer::{CALL_DURATION_MAX, Class, ErrorCode, RequestError},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::read_share::{ReadShare, ReadShares};

/// The largest piece that is returned to a reader. A stalled reader that copies pieces, as gRPC
/// does, always retains this much.
pub(crate) const PIECE_BYTES_MAX: usize = 256 << 10;
/// How long fetched data is protected from eviction. A reader needs about 64 Mbit/s to consume a
/// full stripe in this time.
pub(crate) const READ_EVICTION_DELAY: Duration = Duration::from_secs(2);

/// The content bytes reserved when the first byte of a stripe arrives. At 4+2 the reservation is
/// about twice this size, so about 1,270 idle uploads fit in the write pool of a 512 MiB budget.
const INITIAL_CAPACITY_BYTES: u64 = 64 << 10;
/// The largest reservation that may use the pools for small transfers. At 4+2, this covers a read
/// of about 680 KiB or a write of just under 512 KiB.
const SMALL_TRANSFER_BYTES_MAX: u64 = 1 << 20;
/// A shard transfer of this age is slow but making progress, because it has outlived its idle timeout.
const SLOW_TRANSFER_AGE: Duration = Duration::from_secs(6);
/// How often a waiting transfer checks for parked buffers to evict.
const EVICTION_INTERVAL: Duration = Duration::from_millis(100);

/// A semaphore in which each permit represents 1 KiB.
struct Pool {
    permits: Arc<Semaphore>,
    capacity_kib: u32,
}

impl Pool {
    fn new(bytes: u64) -> Self {
        // Keep at least one permit, because an empty pool would block forever.
        let kib = u32::try_from(bytes >> 10)
            .unwrap_or(u32::MAX >> 4)
            .clamp(1, u32::MAX >> 4);
        Self {
            permits: Arc::new(Semaphore::new(
                usize::try_from(kib).unwrap_or(Semaphore::MAX_PERMITS),
            )),
            capacity_kib: kib,
        }
    }

    /// Converts `bytes` to permits, capped at the pool size. An oversized request therefore takes
    /// the entire pool.
    fn permits_for(&self, bytes: u64) -> u32 {
        u32::try_from(bytes.div_ceil(1024))
            .unwrap_or(u32::MAX)
            .clamp(1, self.capacity_kib)
    }

    async fn acquire(&self, kib: u32) -> OwnedSemaphorePermit {
        self.permits
            .clone()
            .acquire_many_owned(kib)
            .await
            .expect("the semaphore is never closed")
    }
}

/// A set of buffers that are waiting for a client, and that can be evicted to free their memory.
pub struct ParkedBuffers<T>(Mutex<Slots<T>>);

struct Slots<T> {
    next_id: u64,
    parked: BTreeMap<u64, Slot<T>>,
}

struct Slot<T> {
    value: T,
    kib: usize,
    /// The slot cannot be evicted before this time.
    evictable_at: MonoTime,
}

/// A handle to a parked value. Dropping the handle drops the value.
pub struct ParkedHandle<T> {
    buffers: Arc<ParkedBuffers<T>>,
    id: u64,
}

impl<T> ParkedBuffers<T> {
    fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(Slots {
            next_id: 0,
            parked: BTreeMap::new(),
        })))
    }

    fn slots(&self) -> MutexGuard<'_, Slots<T>> {
        self.0.lock()
    }

    /// Parks `value`, which owns `kib` permits. From `evictable_at` on, it may be evicted when
    /// another transfer needs memory.
    pub fn park(self: &Arc<Self>, value: T, kib: usize, evictable_at: MonoTime) -> ParkedHandle<T> {
        let mut slots = self.slots();
        let id = slots.next_id;
        slots.next_id += 1;
        slots.parked.insert(
            id,
            Slot {
                value,
                kib,
                evictable_at,
            },
        );
        ParkedHandle {
            buffers: self.clone(),
            id,
        }
    }

    /// Evicts overdue values, largest first, until `kib` permits have been freed or no overdue
    /// value remains.
    fn evict(&self, now: MonoTime, kib: u32) {
        let mut slots = self.slots();
        let overdue = slots
            .parked
            .iter()
            .filter(|(_, slot)| slot.evictable_at <= now && slot.kib > 0);
        let mut overdue: Vec<(usize, u64)> = overdue.map(|(id, slot)| (slot.kib, *id)).collect();
        overdue.sort_unstable_by(|a, b| b.cmp(a));
        let mut needed_kib = usize::try_from(kib).unwrap_or(usize::MAX);
        let mut evicted = Vec::new();
        for (slot_kib, id) in overdue {
            if needed_kib == 0 {
                break;
            }
            needed_kib = needed_kib.saturating_sub(slot_kib);
            evicted.extend(slots.parked.remove(&id));
        }
        drop(slots);
        if !evicted.is_empty() {
            tracing::debug!(
                transfers = evicted.len(),
                "reclaimed buffer memory from slow clients for waiting transfers"
            );
        }
    }
}

impl<T> ParkedHandle<T> {
    /// Returns the parked value, or `None` if it was evicted.
    pub fn unpark(self) -> Option<T> {
        self.buffers
            .slots()
            .parked
            .remove(&self.id)
            .map(|slot| slot.value)
    }
}

impl<T> Drop for ParkedHandle<T> {
    fn drop(&mut self) {
        // Drop the value outside the lock, because releasing its permits wakes other tasks.
        let parked = self.buffers.slots().parked.remove(&self.id);
        drop(parked);
    }
}

/// A stripe whose content is still being received.
#[derive(Default)]
pub struct PartialStripe {
    pub(crate) content: Vec<u8>,
    /// The number of content bytes that `reservation` covers.
    pub(crate) capacity: usize,
    pub(crate) reservation: WriteReservation,
    /// When the stripe was first parked. Time spent waiting for memory is added to this, so that it
    /// does not count against the writer.
    pub(crate) started_at: Option<MonoTime>,
}

/// Fetched data that the reader has not consumed yet.
pub struct ReadBuffer {
    /// The unread pieces, in order. Each has at most [`PIECE_BYTES_MAX`].
    pub(crate) pieces: VecDeque<Bytes>,
    /// Covers `pieces`, and the piece that was returned last.
    pub(crate) reservation: ReadReservation,
    pub(crate) fetched_at: MonoTime,
}

impl ReadBuffer {
    /// Returns the next piece, and releases the memory of the previous one.
    pub(crate) fn take_piece(&mut self) -> Option<Bytes> {
        self.reservation
            .shrink_to((self.pieces.len() * PIECE_BYTES_MAX) as u64);
        self.pieces.pop_front()
    }

    /// Parks the buffer. It becomes evictable [`READ_EVICTION_DELAY`] after it was fetched.
    pub(crate) fn park(self, memory: &MemoryBudget) -> ParkedHandle<Self> {
        let kib = self.reservation.kib();
        let evictable_at = MonoTime(self.fetched_at.0 + READ_EVICTION_DELAY);
        memory.parked_reads.park(self, kib, evictable_at)
    }
}

/// The memory pools of all transfers.
pub struct MemoryBudget {
    writes: Pool,
    small_writes: Pool,
    reserve: Pool,
    reads: Pool,
    small_reads: Pool,
    pub read_shares: ReadShares,
    timeout: Duration,
    pub links: Arc<Links>,
    /// Fetched data that is waiting for its reader.
    pub parked_reads: Arc<ParkedBuffers<ReadBuffer>>,
    /// Partial stripes that are waiting for their writer.
    pub parked_writes: Arc<ParkedBuffers<PartialStripe>>,
}

/// A request to grow the reservation of a partial stripe. Sizes are the peak memory usage of the
/// stripe, including its ciphertext or parity.
pub struct GrowRequest {
    /// The size that the reservation must reach now.
    pub target_bytes: u64,
    /// The size that the reservation may reach when the stripe is full.
    pub full_bytes: u64,
    /// Whether this is the first request of the upload.
    pub is_first: bool,
}

/// The memory reserved for one stripe that is being written.
#[derive(Default)]
pub struct WriteReservation {
    /// Permits acquired incrementally from the write pool.
    increments: Option<OwnedSemaphorePermit>,
    /// Permits for the entire remainder of the stripe, from the reserve or the pool for small
    /// writes.
    remainder: Option<OwnedSemaphorePermit>,
}

impl WriteReservation {
    /// Returns `true` if no memory has been reserved yet.
    pub fn is_empty(&self) -> bool {
        self.increments.is_none() && self.remainder.is_none()
    }

    /// Returns the reserved size in KiB.
    pub fn kib(&self) -> usize {
        self.increments
            .iter()
            .chain(&self.remainder)
            .map(OwnedSemaphorePermit::num_permits)
            .sum()
    }
}

/// The memory reserved for one part that is being read.
pub struct ReadReservation {
    pool: OwnedSemaphorePermit,
    /// The same amount from the share of the client, if the read counts against one.
    share: Option<OwnedSemaphorePermit>,
}

impl ReadReservation {
    fn unshared(pool: OwnedSemaphorePermit) -> Self {
        Self { pool, share: None }
    }

    /// Returns the reserved size in KiB.
    pub fn kib(&self) -> usize {
        self.pool.num_permits()
    }

    /// Releases all memory in excess of `bytes`.
    pub fn shrink_to(&mut self, bytes: u64) {
        drop(self.split_off(bytes));
    }

    /// Splits the reservation into one of at most `bytes` and one with the remainder.
    pub fn split_at(mut self, bytes: u64) -> (Self, Self) {
        let rest = self.split_off(bytes);
        (self, rest)
    }

    /// Removes and returns the memory in excess of `bytes`.
    fn split_off(&mut self, bytes: u64) -> Self {
        let keep = usize::try_from(bytes.div_ceil(1024)).unwrap_or(usize::MAX);
        let split = |permits: &mut OwnedSemaphorePermit| {
            permits
                .split(permits.num_permits().saturating_sub(keep))
                .expect("the split does not exceed the reservation")
        };
        Self {
            pool: split(&mut self.pool),
            share: self.share.as_mut().map(split),
        }
    }
}

impl MemoryBudget {
    /// Creates a budget of `bytes`. A transfer that has no memory yet waits at most `timeout`.
    ///
    /// Reads get one half and writes get three eighths. Within each of those, one sixteenth of the
    /// total is for small transfers only. The remaining eighth is the reserve for completing
    /// stripes.
    pub fn new(bytes: u64, timeout: Duration) -> Self {
        let reads = Pool::new(bytes / 16 * 7);
        Self {
            writes: Pool::new(bytes / 16 * 5),
            small_writes: Pool::new(bytes / 16),
            reserve: Pool::new(bytes / 8),
            read_shares: ReadShares::new(reads.capacity_kib / 2),
            reads,
            small_reads: Pool::new(bytes / 16),
            timeout,
            links: Arc::default(),
            parked_reads: ParkedBuffers::new(),
            parked_writes: ParkedBuffers::new(),
        }
    }

    /// Grows `reservation` as requested, waiting for memory if necessary.
    ///
    /// # Errors
    ///
    /// Returns `PV-OVERLOADED` if the first request of an upload times out.
    pub async fn grow(
        &self,
        env: &dyn Env,
        reservation: &mut WriteReservation,
        request: &GrowRequest,
    ) -> Result<(), RequestError> {
        let reserved_kib = reservation.increments.as_ref().map_or(0, |increments| {
            u32::try_from(increments.num_permits()).unwrap_or(u32::MAX)
        });
        let wanted_kib = self.writes.permits_for(request.target_bytes);
        if reservation.remainder.is_some() || wanted_kib <= reserved_kib {
            return Ok(());
        }
        let increment = pin!(self.writes.acquire(wanted_kib - reserved_kib));
        let reserve = if request.full_bytes <= SMALL_TRANSFER_BYTES_MAX {
            &self.small_writes
        } else {
            &self.reserve
        };
        let rest_bytes = request
            .full_bytes
            .saturating_sub(u64::from(reserved_kib) << 10);
        let remainder = pin!(reserve.acquire(reserve.permits_for(rest_bytes)));
        let timeout = if request.is_first {
            self.timeout
        } else {
            Duration::MAX
        };
        match self
            .wait(
                env,
                timeout,
                &self.parked_writes,
                wanted_kib - reserved_kib,
                select(increment, remainder),
            )
            .await?
        {
            Either::Left((increment, _)) => match &mut reservation.increments {
                Some(increments) => increments.merge(increment),
                None => reservation.increments = Some(increment),
            },
            Either::Right((remainder, _)) => reservation.remainder = Some(remainder),
        }
        Ok(())
    }

    /// Reserves memory to read `bytes`. To avoid deadlock, the caller must not have another read
    /// reservation.
    ///
    /// # Errors
    ///
    /// Returns `PV-OVERLOADED` if the memory does not become available in time.
    pub async fn reserve_read(
        &self,
        env: &dyn Env,
        bytes: u64,
    ) -> Result<ReadReservation, RequestError> {
        let kib = self.reads.permits_for(bytes);
        let from_general_pool = pin!(self.reads.acquire(kib));
        if bytes > SMALL_TRANSFER_BYTES_MAX {
            return self
                .wait(
                    env,
                    self.timeout,
                    &self.parked_reads,
                    kib,
                    from_general_pool,
                )
                .await
                .map(ReadReservation::unshared);
        }
        let from_small_pool = pin!(
            self.small_reads
                .acquire(self.small_reads.permits_for(bytes))
        );
        let (Either::Left((permits, _)) | Either::Right((permits, _))) = self
            .wait(
                env,
                self.timeout,
                &self.parked_reads,
                kib,
                select(from_general_pool, from_small_pool),
            )
            .await?;
        Ok(ReadReservation::unshared(permits))
    }

    /// Reserves memory to prefetch `bytes` without waiting. Succeeds only if half of the pool
    /// remains free for other transfers.
    pub fn try_reserve_read(&self, bytes: u64) -> Option<ReadReservation> {
        let kib = self.reads.permits_for(bytes);
        let has_headroom = self.reads.permits.available_permits()
            >= usize::try_from(kib + self.reads.capacity_kib / 2).ok()?;
        let permit = has_headroom
            .then(|| self.reads.permits.clone().try_acquire_many_owned(kib).ok())
            .flatten();
        permit.map(ReadReservation::unshared)
    }

    /// Like [`Self::reserve_read`], but a large read first waits for the `share` of its client.
    ///
    /// # Errors
    ///
    /// Returns `PV-OVERLOADED` if the share or the memory does not become available in time.
    pub async fn reserve_shared_read(
        &self,
        env: &dyn Env,
        share: Option<&ReadShare>,
        bytes: u64,
    ) -> Result<ReadReservation, RequestError> {
        let Some(share) = share.filter(|_| bytes > SMALL_TRANSFER_BYTES_MAX) else {
            return self.reserve_read(env, bytes).await;
        };
        let kib = self.reads.permits_for(bytes);
        let share = self
            .wait(
                env,
                self.timeout,
                &self.parked_reads,
                kib,
                share.acquire(kib),
            )
            .await?;
        Ok(ReadReservation {
            share: Some(share),
            ..self.reserve_read(env, bytes).await?
        })
    }

    /// Like [`Self::try_reserve_read`], but also requires memory in the `share` of the client.
    pub fn try_reserve_shared_read(
        &self,
        share: Option<&ReadShare>,
        bytes: u64,
    ) -> Option<ReadReservation> {
        let share = match share {
            Some(share) => Some(share.try_acquire(self.reads.permits_for(bytes))?),
            None => None,
        };
        Some(ReadReservation {
            share,
            ..self.try_reserve_read(bytes)?
        })
    }

    /// Reserves `bytes` for a read-ahead window that already holds `held_bytes`, without waiting.
    /// Succeeds only if another window could still reserve `held_bytes`. Overdue buffers are evicted
    /// if necessary, so that stalled clients do not keep others from reading ahead.
    pub fn try_reserve_read_ahead(
        &self,
        share: Option<&ReadShare>,
        bytes: u64,
        held_bytes: u64,
        now: MonoTime,
    ) -> Option<ReadReservation> {
        let required_bytes = bytes + held_bytes;
        // Read-ahead can use half of the pool, so evicting other buffers could not help.
        if self.reads.permits_for(required_bytes + held_bytes) > self.reads.capacity_kib / 2 {
            return None;
        }
        let try_reserve = || self.try_reserve_shared_read(share, required_bytes);
        let mut reservation = try_reserve().or_else(|| {
            self.parked_reads
                .evict(now, self.reads.permits_for(required_bytes));
            try_reserve()
        })?;
        reservation.shrink_to(bytes);
        Some(reservation)
    }

    /// Waits for `permits`, periodically evicting about `kib` KiB of overdue buffers from `parked`.
    async fn wait<P, T>(
        &self,
        env: &dyn Env,
        timeout: Duration,
        parked: &ParkedBuffers<T>,
        kib: u32,
        permits: impl Future<Output = P>,
    ) -> Result<P, RequestError> {
        let mut permits = pin!(permits);
        if let Poll::Ready(granted) = futures::poll!(permits.as_mut()) {
            return Ok(granted);
        }
        let started_at = env.now().0;
        let mut deadline = started_at.saturating_add(timeout);
        let record_wait = || {
            histogram!("pacsvault_memory_wait_seconds")
                .record(env.now().0.saturating_sub(started_at))
        };
        loop {
            let now = env.now();
            parked.evict(now, kib);
            let is_link_slow = self
                .links
                .oldest_transfer()
                .is_some_and(|since| now.0 >= since.0 + SLOW_TRANSFER_AGE);
            if now.0 < started_at + CALL_DURATION_MAX && is_link_slow {
                deadline = now.0.saturating_add(timeout);
            }
            let remaining = deadline.saturating_sub(now.0);
            match select(
                permits.as_mut(),
                env.sleep(remaining.min(EVICTION_INTERVAL)),
            )
            .await
            {
                Either::Left((granted, _)) => {
                    record_wait();
                    return Ok(granted);
                }
                Either::Right(_) if remaining.is_zero() => {
                    record_wait();
                    return Err(self.overloaded_error());
                }
                Either::Right(_) => {}
            }
        }
    }

    fn overloaded_error(&self) -> RequestError {
        let message = format!(
            "timed out after {} s waiting for transfer buffer memory; the request was not \
             processed; retry through another node or reduce the number of concurrent transfers",
            self.timeout.as_secs()
        );
        RequestError::new(Class::Exhausted, ErrorCode::Overloaded, message)
    }
}

/// Converts an offset into a buffer. A value that does not fit is past the end of any buffer.
pub fn to_usize(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

/// Returns the buffer capacity to use for `filled` bytes out of at most `max_bytes`. The capacity
/// doubles, so that a stripe needs to grow its reservation only a few times.
pub fn buffer_capacity(filled: u64, max_bytes: u64) -> u64 {
    filled
        .next_power_of_two()
        .max(INITIAL_CAPACITY_BYTES)
        .min(max_bytes)
        .max(filled)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use pacsvault_model::origin::Endpoint;
    use pacsvault_ports::trace_context::Actor;

    use super::*;
    use crate::retry::tests::VirtualTimeEnv;

    const MIB: u64 = 1 << 20;
    const TIMEOUT: Duration = Duration::from_secs(10);

    fn try_grow(
        memory: &MemoryBudget,
        reservation: &mut WriteReservation,
        target_bytes: u64,
    ) -> bool {
        let request = GrowRequest {
            target_bytes,
            full_bytes: 24 * MIB,
            is_first: reservation.is_empty(),
        };
        memory
            .grow(&VirtualTimeEnv::default(), reservation, &request)
            .now_or_never()
            .is_some_and(|result| result.is_ok())
    }

    fn try_read(memory: &MemoryBudget, bytes: u64) -> Option<ReadReservation> {
        memory
            .reserve_read(&VirtualTimeEnv::default(), bytes)
            .now_or_never()
            .and_then(Result::ok)
    }

    #[test]
    fn stalled_downloads_of_one_client_do_not_block_another() {
        let memory = MemoryBudget::new(384 * MIB, TIMEOUT);
        let try_download = |host: u8| {
            let actor = Actor {
                client_endpoint: Endpoint::new([10, 0, 0, host].into(), None),
                ..Actor::default()
            };
            let share = memory.read_shares.of(&actor);
            memory
                .reserve_shared_read(&VirtualTimeEnv::default(), share.as_ref(), 24 * MIB)
                .now_or_never()
                .and_then(Result::ok)
        };
        let mut stalled: Vec<ReadReservation> = std::iter::from_fn(|| try_download(1)).collect();
        assert_eq!(stalled.len(), 3);
        assert!(try_download(2).is_some());
        stalled[0].shrink_to(4 * MIB);
        assert!(try_download(1).is_some());
    }

    #[test]
    fn window_at_its_own_limit_evicts_nothing() {
        let memory = MemoryBudget::new(32 * MIB, TIMEOUT);
        let _window = try_read(&memory, 3 * MIB);
        let buffer = ReadBuffer {
            pieces: VecDeque::new(),
            reservation: try_read(&memory, 2 * MIB).expect("memory is available"),
            fetched_at: MonoTime::default(),
        };
        let overdue = buffer.park(&memory);
        let now = MonoTime(READ_EVICTION_DELAY);
        assert!(
            memory
                .try_reserve_read_ahead(None, 2 * MIB, 3 * MIB, now)
                .is_none()
        );
        assert!(overdue.unpark().is_some());
    }

    #[test]
    fn idle_uploads_do_not_block_other_transfers() {
        let memory = MemoryBudget::new(512 * MIB, TIMEOUT);
        let mut idle: Vec<WriteReservation> =
            (0..1_000).map(|_| WriteReservation::default()).collect();
        assert!(
            idle.iter_mut()
                .all(|reservation| try_grow(&memory, reservation, 96 << 10))
        );
        let mut busy = WriteReservation::default();
        assert!(try_grow(&memory, &mut busy, 24 * MIB));
        assert!(try_read(&memory, 24 * MIB).is_some());
    }

    #[test]
    fn reserve_lets_uploads_finish_when_write_pool_is_exhausted() {
        let memory = MemoryBudget::new(192 * MIB, TIMEOUT);
        let mut reservations: Vec<WriteReservation> =
            (0..60).map(|_| WriteReservation::default()).collect();
        assert!(
            reservations
                .iter_mut()
                .all(|reservation| try_grow(&memory, reservation, MIB))
        );
        assert_eq!(memory.writes.permits.available_permits(), 0);
        // The write pool is empty, but each upload in turn gets the remainder of its stripe from
        // the reserve.
        while let Some(mut reservation) = reservations.pop() {
            assert!(
                try_grow(&memory, &mut reservation, 2 * MIB)
                    && try_grow(&memory, &mut reservation, 24 * MIB)
            );
        }
        assert_eq!(memory.writes.permits.available_permits(), 60 << 10);
        assert_eq!(memory.reserve.permits.available_permits(), 24 << 10);
    }

    #[test]
    fn pools_are_reserved_and_released_independently() {
        let memory = MemoryBudget::new(32 * MIB, TIMEOUT);
        let mut oversized = WriteReservation::default();
        let mut reserve = WriteReservation::default();
        assert!(
            try_grow(&memory, &mut oversized, 100 * MIB),
            "an oversized request takes the entire pool"
        );
        assert!(
            try_grow(&memory, &mut reserve, MIB)
                && !try_grow(&memory, &mut WriteReservation::default(), 1)
        );
        let image = GrowRequest {
            target_bytes: 1,
            full_bytes: MIB,
            is_first: true,
        };
        let small = memory
            .grow(
                &VirtualTimeEnv::default(),
                &mut WriteReservation::default(),
                &image,
            )
            .now_or_never();
        assert!(
            matches!(small, Some(Ok(()))),
            "small writes have their own pool"
        );
        let mut large = try_read(&memory, 14 * MIB).expect("reads have their own pool");
        assert!(memory.try_reserve_read(1).is_none() && try_read(&memory, 2 * MIB).is_none());
        let small = try_read(&memory, MIB).expect("small reads have their own pool");
        assert!(
            try_read(&memory, MIB).is_some(),
            "the pool for small reads fits two"
        );
        large.shrink_to(MIB);
        assert_eq!(memory.reads.permits.available_permits(), 13 << 10);
        let (content, working_memory) = large.split_at(MIB / 2);
        drop((working_memory, small));
        assert!(memory.try_reserve_read(MIB).is_some());
        drop(content);
        assert_eq!(memory.reads.permits.available_permits(), 14 << 10);
        assert_eq!(memory.small_reads.permits.available_permits(), 2 << 10);
    }

    #[tokio::test]
    async fn waiter_evicts_only_overdue_buffers() {
        let memory = MemoryBudget::new(32 * MIB, TIMEOUT);
        let env = VirtualTimeEnv::default();
        let parked_buffers: Arc<ParkedBuffers<ReadReservation>> = ParkedBuffers::new();
        let park = |bytes: u64, seconds: u64| {
            let reservation = try_read(&memory, bytes).expect("memory is available");
            let kib = reservation.kib();
            parked_buffers.park(
                reservation,
                kib,
                MonoTime(env.now().0 + Duration::from_secs(seconds)),
            )
        };
        let small = park(2 * MIB, 1);
        let large = park(4 * MIB, 1);
        let fresh = park(8 * MIB, 100);
        let wait = |bytes: u64| {
            let kib = memory.reads.permits_for(bytes);
            memory.wait(
                &env,
                TIMEOUT,
                &parked_buffers,
                kib,
                memory.reads.acquire(kib),
            )
        };
        let started_at = env.now();
        let granted = wait(3 * MIB)
            .await
            .expect("the large buffer is evictable after one second");
        assert!(env.now().0 - started_at.0 < Duration::from_secs(2));
        assert!(
            large.unpark().is_none() && small.unpark().is_some(),
            "only the necessary buffers are evicted"
        );
        let Err(error) = wait(14 * MIB).await else {
            panic!("the wait should time out while the remaining memory is in use")
        };
        assert_eq!(
            (error.class, error.code),
            (Class::Exhausted, ErrorCode::Overloaded)
        );
        drop((granted, fresh));
        assert_eq!(
            memory.reads.permits.available_permits(),
            14 << 10,
            "dropping a handle releases the parked memory"
        );
    }

    #[test]
    fn buffer_capacity_doubles_up_to_maximum() {
        assert_eq!(buffer_capacity(1, 16 * MIB), 64 << 10);
        assert_eq!(buffer_capacity(1, 5), 5);
        assert_eq!(buffer_capacity(MIB + 1, 16 * MIB), 2 * MIB);
        assert_eq!(buffer_capacity(9 * MIB, 10 * MIB), 10 * MIB);
    }

    /// Transfers over a slow link keep their memory for longer than the timeout.
    #[tokio::test]
    async fn slow_transfer_extends_the_wait_for_memory() {
        let env = VirtualTimeEnv::default();
        let memory = MemoryBudget::new(16 << 20, TIMEOUT);
        let _reservation = memory.reserve_read(&env, 16 << 20).await;
        let layout = pacsvault_model::layout::testing::cluster(&[1], 1);
        let node = layout.nodes.values().next().expect("a node");
        let direction = pacsvault_ports::links::Direction::Receive;
        let mut transfer =
            pin!(
                memory
                    .links
                    .measure::<()>(&env, node, direction, MIB, std::future::pending())
            );
        assert!(futures::poll!(&mut transfer).is_pending());
        assert!(memory.reserve_read(&env, 16 << 20).await.is_err());
        assert!(env.now().0 >= CALL_DURATION_MAX);
    }
}
