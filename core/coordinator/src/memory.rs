//! Memory of all transfers of one coordinator, as permits.
//!
//! **Invariants.** Permits out never exceed the bytes given to [`Memory::new`] (rounded to KiB). Reads and writes have
//! pools of their own, so that neither can starve the other, and small ones of both have a share that large ones never
//! take. Nobody waits for ever, and nobody waits for somebody outside:
//! - What waits for a client is parked ([`Parking`]): content for its reader, a begun stripe for the rest of it. Whoever
//!   waits for memory takes it from those who kept it beyond their time, the largest first. A reader that loses its
//!   content has it fetched again when it goes on; a writer is told to write again.
//! - What is not parked waits for volumes alone, which is bounded by the shard deadline.
//! - A download waits only while it holds nothing ([`Memory::read`]); fetching ahead never waits ([`Memory::try_read`]).
//! - An upload grows its hold as its bytes arrive and so waits while it holds something. It waits for the next step or for
//!   all the rest of its stripe from the reserve, whichever comes first. Who has the rest waits for no memory any more, so
//!   the reserve always comes back, and with it the turn of everybody who waits.
//! - Who has nothing yet and waited for the patience given is refused with `PV-OVERLOADED`: another process may have room.
//!   An upload that has begun waits for its turn, however long that takes: elsewhere it would begin at its first byte.

use std::{
    collections::{BTreeMap, VecDeque},
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::Poll,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::future::{Either, select};
use metrics::histogram;
use pacsvault_ports::{
    env::{Env, MonoTime},
    peer::{Class, ErrorCode, RequestError},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Longest piece handed out: what a reader that pauses keeps in any case, where it copies pieces as gRPC does.
pub(crate) const PIECE_BYTES_MAX: usize = 256 << 10;
/// How long fetched content waits for its reader when others need the memory. A stripe in this time is 64 Mbit/s.
pub(crate) const KEPT_FOR: Duration = Duration::from_secs(2);

/// Content bytes that the first byte of a stripe makes room for: 1 700 idle uploads at 4+2 (96 KiB each with parity)
/// fit into five sixteenths of 512 MiB.
const FIRST_STEP_BYTES: u64 = 64 << 10;
/// A transfer up to this size may use the share of small ones: a CT image with its parity.
const SMALL_BYTES: u64 = 1 << 20;
/// How often those who wait look for memory that was kept too long.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Permits of one KiB each.
struct Pool {
    permits: Arc<Semaphore>,
    kib: u32,
}

impl Pool {
    fn new(bytes: u64) -> Self {
        // A pool of nothing would never let anything through.
        let kib = u32::try_from(bytes >> 10).unwrap_or(u32::MAX >> 4).clamp(1, u32::MAX >> 4);
        Self { permits: Arc::new(Semaphore::new(usize::try_from(kib).unwrap_or(Semaphore::MAX_PERMITS))), kib }
    }

    /// All of the pool at most: whatever is larger goes alone.
    fn clamped(&self, bytes: u64) -> u32 {
        u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX).clamp(1, self.kib)
    }

    async fn acquire(&self, kib: u32) -> OwnedSemaphorePermit {
        self.permits.clone().acquire_many_owned(kib).await.expect("the semaphore is never closed")
    }
}

/// Things with their memory that wait for somebody outside. They can be taken from whoever parked them.
pub struct Parking<T>(Mutex<Slots<T>>);

struct Slots<T> {
    next: u64,
    parked: BTreeMap<u64, Slot<T>>,
}

struct Slot<T> {
    thing: T,
    kib: usize,
    /// Until then nobody takes it.
    until: MonoTime,
}

/// The right to have back what was parked, if it is still there.
pub struct Ticket<T> {
    parking: Arc<Parking<T>>,
    number: u64,
}

impl<T> Parking<T> {
    fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new(Slots { next: 0, parked: BTreeMap::new() })))
    }

    fn slots(&self) -> MutexGuard<'_, Slots<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Parks `thing`, which holds `kib` permits, safely until the time given and then until somebody needs its memory.
    pub fn park(self: &Arc<Self>, thing: T, kib: usize, until: MonoTime) -> Ticket<T> {
        let mut slots = self.slots();
        let number = slots.next;
        slots.next += 1;
        slots.parked.insert(number, Slot { thing, kib, until });
        Ticket { parking: self.clone(), number }
    }

    /// Drops what was parked beyond its time, the largest first, until `kib` permits are free or nothing is left.
    fn take_back(&self, now: MonoTime, kib: u32) {
        let mut slots = self.slots();
        let overdue = slots.parked.iter().filter(|(_, slot)| slot.until <= now && slot.kib > 0);
        let mut overdue: Vec<(usize, u64)> = overdue.map(|(number, slot)| (slot.kib, *number)).collect();
        overdue.sort_unstable_by(|a, b| b.cmp(a));
        let mut missing = usize::try_from(kib).unwrap_or(usize::MAX);
        let mut taken = Vec::new();
        for (held, number) in overdue {
            if missing == 0 {
                break;
            }
            missing = missing.saturating_sub(held);
            taken.extend(slots.parked.remove(&number));
        }
        drop(slots);
        if !taken.is_empty() {
            tracing::debug!(transfers = taken.len(), "reclaimed buffer memory from slow clients for waiting transfers");
        }
    }
}

impl<T> Ticket<T> {
    /// What was parked; `None` when its memory was needed.
    pub fn redeem(self) -> Option<T> {
        self.parking.slots().parked.remove(&self.number).map(|slot| slot.thing)
    }
}

impl<T> Drop for Ticket<T> {
    fn drop(&mut self) {
        // Not under the lock: what is dropped gives back its permits, which wakes others.
        let parked = self.parking.slots().parked.remove(&self.number);
        drop(parked);
    }
}

/// A begun stripe.
#[derive(Default)]
pub struct Filling {
    pub(crate) content: BytesMut,
    /// Bytes of content that `hold` is for.
    pub(crate) room: usize,
    pub(crate) hold: WriteHold,
    /// When it began to hold memory, later by all that it waited for more.
    pub(crate) since: Option<MonoTime>,
}

/// Fetched content that its reader has not taken yet.
pub struct Content {
    /// What is left of each shard, in order.
    pub(crate) shards: VecDeque<Bytes>,
    /// Memory of a whole shard as fetched: all of it is there until its last piece is gone.
    pub(crate) shard_bytes: u64,
    /// Whether a piece of the first one was handed out.
    pub(crate) is_begun: bool,
    /// Memory of the shards, and of the one from which the last piece was.
    pub(crate) hold: ReadHold,
    /// When it was there.
    pub(crate) since: MonoTime,
}

impl Content {
    /// The next piece. Gives back the memory of a shard when a piece of the next one is taken: then its reader has let go of
    /// the last one of it.
    pub(crate) fn take_piece(&mut self) -> Option<Bytes> {
        let mut piece = self.shards.pop_front()?;
        if !self.is_begun {
            self.hold.shrink_to((self.shards.len() as u64 + 1) * self.shard_bytes);
        }
        self.is_begun = piece.len() > PIECE_BYTES_MAX;
        if self.is_begun {
            self.shards.push_front(piece.split_off(PIECE_BYTES_MAX));
        }
        Some(piece)
    }

    /// Leaves it to its reader, who has [`KEPT_FOR`] from when it was fetched.
    pub(crate) fn park(self, memory: &Memory) -> Ticket<Self> {
        let (kib, until) = (self.hold.kib(), MonoTime(self.since.0 + KEPT_FOR));
        memory.content.park(self, kib, until)
    }
}

/// The memory of all transfers.
pub struct Memory {
    writes: Pool,
    small_writes: Pool,
    reserve: Pool,
    reads: Pool,
    small_reads: Pool,
    patience: Duration,
    /// Fetched content that waits for its reader.
    pub content: Arc<Parking<Content>>,
    /// Stripes that wait for the rest of their content.
    pub filling: Arc<Parking<Filling>>,
}

/// What an upload needs next for the stripe that it fills, parity included.
pub struct Step {
    /// Bytes of the stripe to have memory for now.
    pub to_bytes: u64,
    /// Bytes that the stripe may come to have.
    pub full_bytes: u64,
    /// Whether it is the first step of the whole upload.
    pub is_first: bool,
}

/// What one stripe being written holds.
#[derive(Default)]
pub struct WriteHold {
    steps: Option<OwnedSemaphorePermit>,
    rest: Option<OwnedSemaphorePermit>,
}

impl WriteHold {
    /// True before the first byte.
    pub fn is_empty(&self) -> bool {
        self.steps.is_none() && self.rest.is_none()
    }

    /// Permits held.
    pub fn kib(&self) -> usize {
        self.steps.iter().chain(&self.rest).map(OwnedSemaphorePermit::num_permits).sum()
    }
}

/// What one part being read holds.
pub struct ReadHold(OwnedSemaphorePermit);

impl ReadHold {
    /// Permits held.
    pub fn kib(&self) -> usize {
        self.0.num_permits()
    }

    /// Gives back all but what `bytes` need.
    pub fn shrink_to(&mut self, bytes: u64) {
        let keep = usize::try_from(bytes.div_ceil(1024)).unwrap_or(usize::MAX);
        drop(self.0.split(self.0.num_permits().saturating_sub(keep)));
    }

    /// Two holds of which the first is for `bytes`, if there are as many.
    pub fn split_at(mut self, bytes: u64) -> (Self, Self) {
        let keep = usize::try_from(bytes.div_ceil(1024)).unwrap_or(usize::MAX);
        let rest = self.0.num_permits().saturating_sub(keep);
        let rest = self.0.split(rest).expect("no more than it has");
        (self, Self(rest))
    }
}

impl Memory {
    /// Memory of `bytes` in all: half for reads, three eighths for writes (a sixteenth of all for small ones alone in
    /// both), one eighth for finishing stripes. Who has none waits for it no longer than `patience`.
    pub fn new(bytes: u64, patience: Duration) -> Self {
        Self {
            writes: Pool::new(bytes / 16 * 5),
            small_writes: Pool::new(bytes / 16),
            reserve: Pool::new(bytes / 8),
            reads: Pool::new(bytes / 16 * 7),
            small_reads: Pool::new(bytes / 16),
            patience,
            content: Parking::new(),
            filling: Parking::new(),
        }
    }

    /// Grows `hold` as `step` says.
    ///
    /// # Errors
    /// `PV-OVERLOADED`, for a first step only: others kept the memory for too long.
    pub async fn grow(&self, env: &dyn Env, hold: &mut WriteHold, step: &Step) -> Result<(), RequestError> {
        let held = hold.steps.as_ref().map_or(0, |steps| u32::try_from(steps.num_permits()).unwrap_or(u32::MAX));
        let wanted = self.writes.clamped(step.to_bytes);
        if hold.rest.is_some() || wanted <= held {
            return Ok(());
        }
        let more = pin!(self.writes.acquire(wanted - held));
        let reserve = if step.full_bytes <= SMALL_BYTES { &self.small_writes } else { &self.reserve };
        let rest_bytes = step.full_bytes.saturating_sub(u64::from(held) << 10);
        let rest = pin!(reserve.acquire(reserve.clamped(rest_bytes)));
        let patience = if step.is_first { self.patience } else { Duration::MAX };
        match self.wait(env, patience, (&self.filling, wanted - held), select(more, rest)).await? {
            Either::Left((more, _)) => match &mut hold.steps {
                Some(steps) => steps.merge(more),
                None => hold.steps = Some(more),
            },
            Either::Right((rest, _)) => hold.rest = Some(rest),
        }
        Ok(())
    }

    /// Waits for memory to read `bytes`. Only for callers that hold none.
    ///
    /// # Errors
    /// `PV-OVERLOADED`: others kept the memory for too long.
    pub async fn read(&self, env: &dyn Env, bytes: u64) -> Result<ReadHold, RequestError> {
        let kib = self.reads.clamped(bytes);
        let any = pin!(self.reads.acquire(kib));
        if bytes > SMALL_BYTES {
            return self.wait(env, self.patience, (&self.content, kib), any).await.map(ReadHold);
        }
        let small = pin!(self.small_reads.acquire(self.small_reads.clamped(bytes)));
        let (Either::Left((permits, _)) | Either::Right((permits, _))) =
            self.wait(env, self.patience, (&self.content, kib), select(any, small)).await?;
        Ok(ReadHold(permits))
    }

    /// Memory to read `bytes` ahead, if half of the pool stays free for those who wait.
    pub fn try_read(&self, bytes: u64) -> Option<ReadHold> {
        let kib = self.reads.clamped(bytes);
        let enough = self.reads.permits.available_permits() >= usize::try_from(kib + self.reads.kib / 2).ok()?;
        let permit = enough.then(|| self.reads.permits.clone().try_acquire_many_owned(kib).ok()).flatten();
        permit.map(ReadHold)
    }

    /// Waits for `permits`, about `kib` of them, and meanwhile takes back what is `parked` for too long.
    async fn wait<P, T>(
        &self,
        env: &dyn Env,
        patience: Duration,
        (parked, kib): (&Parking<T>, u32),
        permits: impl Future<Output = P>,
    ) -> Result<P, RequestError> {
        let mut permits = pin!(permits);
        if let Poll::Ready(got) = futures::poll!(permits.as_mut()) {
            return Ok(got);
        }
        let began = env.now().0;
        let end = began.saturating_add(patience);
        let waited = || histogram!("pacsvault_memory_wait_seconds").record(env.now().0.saturating_sub(began));
        loop {
            let now = env.now();
            parked.take_back(now, kib);
            let left = end.saturating_sub(now.0);
            match select(permits.as_mut(), env.sleep(left.min(LOOK_EVERY))).await {
                Either::Left((got, _)) => {
                    waited();
                    return Ok(got);
                }
                Either::Right(_) if left.is_zero() => {
                    waited();
                    return Err(self.overload());
                }
                Either::Right(_) => {}
            }
        }
    }

    fn overload(&self) -> RequestError {
        let text = format!(
            "timed out after {} s waiting for transfer buffer memory; the request was not processed; retry through \
             another node or reduce the number of concurrent transfers",
            self.patience.as_secs()
        );
        RequestError::new(Class::Exhausted, ErrorCode::Overloaded, text)
    }
}

/// Content bytes to make room for when `filled` are there of at most `most`: doubled each time, so that the copies of a
/// growing buffer stay below its final size.
pub fn room_for(filled: u64, most: u64) -> u64 {
    filled.next_power_of_two().max(FIRST_STEP_BYTES).min(most).max(filled)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::repeat::tests::Patience;

    const MIB: u64 = 1 << 20;
    const LONGEST: Duration = Duration::from_secs(10);

    fn grown(memory: &Memory, hold: &mut WriteHold, to_bytes: u64) -> bool {
        let step = Step { to_bytes, full_bytes: 24 * MIB, is_first: hold.is_empty() };
        memory.grow(&Patience::default(), hold, &step).now_or_never().is_some_and(|grown| grown.is_ok())
    }

    fn read(memory: &Memory, bytes: u64) -> Option<ReadHold> {
        memory.read(&Patience::default(), bytes).now_or_never().and_then(Result::ok)
    }

    #[test]
    fn idle_uploads_block_nobody() {
        let memory = Memory::new(512 * MIB, LONGEST);
        let mut idle: Vec<WriteHold> = (0..1_000).map(|_| WriteHold::default()).collect();
        assert!(idle.iter_mut().all(|hold| grown(&memory, hold, 96 << 10)));
        let mut busy = WriteHold::default();
        assert!(grown(&memory, &mut busy, 24 * MIB));
        assert!(read(&memory, 24 * MIB).is_some());
    }

    #[test]
    fn uploads_that_all_wait_for_their_next_step_end_one_after_the_other() {
        let memory = Memory::new(192 * MIB, LONGEST);
        let mut holds: Vec<WriteHold> = (0..60).map(|_| WriteHold::default()).collect();
        assert!(holds.iter_mut().all(|hold| grown(&memory, hold, MIB)));
        assert_eq!(memory.writes.permits.available_permits(), 0);
        // Nothing is left for a step, but each in turn gets all the rest, and needs nothing more.
        while let Some(mut hold) = holds.pop() {
            assert!(grown(&memory, &mut hold, 2 * MIB) && grown(&memory, &mut hold, 24 * MIB));
        }
        assert_eq!(memory.writes.permits.available_permits(), 60 << 10);
        assert_eq!(memory.reserve.permits.available_permits(), 24 << 10);
    }

    #[test]
    fn writes_leave_reads_alone_and_a_read_gives_back_as_it_is_consumed() {
        let memory = Memory::new(32 * MIB, LONGEST);
        let (mut all, mut reserve) = (WriteHold::default(), WriteHold::default());
        assert!(grown(&memory, &mut all, 100 * MIB), "larger than the pool goes alone");
        assert!(grown(&memory, &mut reserve, MIB) && !grown(&memory, &mut WriteHold::default(), 1));
        let image = Step { to_bytes: 1, full_bytes: MIB, is_first: true };
        let small = memory.grow(&Patience::default(), &mut WriteHold::default(), &image).now_or_never();
        assert!(matches!(small, Some(Ok(()))), "small writes have a share of their own");
        let mut large = read(&memory, 14 * MIB).expect("has a pool of its own");
        assert!(memory.try_read(1).is_none() && read(&memory, 2 * MIB).is_none());
        let small = read(&memory, MIB).expect("small reads have a share of their own");
        assert!(read(&memory, MIB).is_some(), "of two");
        large.shrink_to(MIB);
        assert_eq!(memory.reads.permits.available_permits(), 13 << 10);
        let (content, work) = large.split_at(MIB / 2);
        drop((work, small));
        assert!(memory.try_read(MIB).is_some());
        drop(content);
        assert_eq!(memory.reads.permits.available_permits(), 14 << 10);
        assert_eq!(memory.small_reads.permits.available_permits(), 2 << 10);
    }

    #[tokio::test]
    async fn who_waits_takes_what_was_parked_for_too_long_or_is_told_to_go_elsewhere() {
        let memory = Memory::new(32 * MIB, LONGEST);
        let env = Patience::default();
        let parking: Arc<Parking<ReadHold>> = Parking::new();
        let park = |bytes: u64, seconds: u64| {
            let hold = read(&memory, bytes).expect("there is room");
            let kib = hold.kib();
            parking.park(hold, kib, MonoTime(env.now().0 + Duration::from_secs(seconds)))
        };
        let (small, large, fresh) = (park(2 * MIB, 1), park(4 * MIB, 1), park(8 * MIB, 100));
        let wait = |bytes: u64| {
            let kib = memory.reads.clamped(bytes);
            memory.wait(&env, LONGEST, (&parking, kib), memory.reads.acquire(kib))
        };
        let began = env.now();
        let got = wait(3 * MIB).await.expect("the large one is beyond its time after a second");
        assert!(env.now().0 - began.0 < Duration::from_secs(2));
        assert!(large.redeem().is_none() && small.redeem().is_some(), "only as many as needed");
        let Err(refused) = wait(14 * MIB).await else { panic!("the rest is in use") };
        assert_eq!((refused.class, refused.code), (Class::Exhausted, ErrorCode::Overloaded));
        drop((got, fresh));
        assert_eq!(memory.reads.permits.available_permits(), 14 << 10, "an unused ticket gives back too");
    }

    #[test]
    fn room_doubles_up_to_what_may_come() {
        assert_eq!(room_for(1, 16 * MIB), 64 << 10);
        assert_eq!(room_for(1, 5), 5);
        assert_eq!(room_for(MIB + 1, 16 * MIB), 2 * MIB);
        assert_eq!(room_for(9 * MIB, 10 * MIB), 10 * MIB);
    }
}
