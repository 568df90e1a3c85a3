//! The memory budget of the gateway process.
//!
//! [`Allotments`] divides the memory limit among the users of memory. This module manages the parts
//! that peers compete for, each as a [fair pool](crate::fair):
//!
//! | Pool | Bounds | When a peer has used its share |
//! |---|---|---|
//! | Working memory | Every buffer whose size depends on input | The request waits, and then fails with a retryable error |
//! | Requests | The small, fixed buffers of each request in progress | The same |
//! | Uploads | The partial stripes that wait for a client | The upload waits (see `imaging/src/upload.rs`) |
//! | Parsers | The threads that parse and inflate DICOM data | The request waits |
//! | Connections | The authenticated HTTP connections | The connection remains pending (see [`crate::limiter`]) |
//!
//! Each request runs in the [scope](Account::scope) of its peer, so code at any depth can call
//! [`reserve`] without knowing the peer.
//!
//! # Invariants
//!
//! - Memory is reserved before it is allocated, and stays reserved until it is freed.
//! - A wait for working memory ends after [`WAIT_TIMEOUT`]. Requests that hold memory while they
//!   wait for more therefore cannot block each other permanently.

use std::{
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pacsvault_ports::{
    file_stream::MemoryLimit,
    peer::{Class, ErrorCode, RequestError},
};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::fair::{Grant, Owner, Pool, Shares};

/// The smallest supported memory limit.
pub const LIMIT_BYTES_MIN: u64 = 512 << 20;
/// The limit of a process that has not called [`install`].
const DEFAULT_LIMIT_BYTES: u64 = 4 << 30;
/// How long a request waits for memory or for its turn.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The fixed buffers of one request: the chunks that are being received or sent, and the start of a
/// DICOM header.
const REQUEST_BYTES: u64 = 512 << 10;
/// The memory that the coordinator reserves for a full stripe: its plaintext and its ciphertext.
pub const STRIPE_MEMORY_BYTES: u64 = 32 << 20;
/// The largest number of requests in progress and of authenticated HTTP connections.
const CONCURRENCY_MAX: u64 = 4_096;
/// The file descriptors that are set aside for pending connections, associations, connections to
/// nodes and decoder processes.
const OTHER_DESCRIPTORS: u64 = 2_048;
/// The number of authenticated HTTP connections that is allowed under any limit on descriptors.
const CONNECTIONS_MIN: u64 = 256;

static BUDGET: OnceLock<Budget> = OnceLock::new();
static EXHAUSTION_COUNT: AtomicU64 = AtomicU64::new(0);

tokio::task_local! {
    static ACCOUNT: Account;
}

/// The division of the memory limit. The remaining 3/16 are for the program itself, for
/// connections, and for memory that the allocator has not yet returned to the operating system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Allotments {
    pub limit_bytes: u64,
    /// The stripe buffers of the coordinator: 3/8.
    pub stripe_bytes: u64,
    /// The working memory: 1/4.
    pub working_bytes: u64,
    /// The fixed buffers of the requests in progress: 1/8.
    pub request_bytes: u64,
    /// The cached metadata and frame offsets of instances: 1/16.
    pub index_bytes: u64,
}

/// The reason why memory was not reserved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Exhausted {
    /// The request can never succeed with the current limit.
    #[error(
        "the request needs {} MiB of memory, but this gateway allows {} MiB for one client; \
         request less data, or increase the gateway's memory limit (`memory_limit`)",
        .needed_bytes.div_ceil(1 << 20),
        .max_bytes >> 20
    )]
    TooLarge { needed_bytes: u64, max_bytes: u64 },
    /// The peer has used its share.
    #[error(
        "this client has used its share of the gateway's memory; retry later, or send fewer \
         concurrent requests"
    )]
    Busy,
}

/// Working memory, which is released when the reservation is dropped.
pub struct Reservation(Grant);

/// The peer that is charged for the current work, and the resources of the current request.
#[derive(Clone)]
pub struct Account {
    owner: Owner,
    /// The grants that last until the request ends. `None` outside a request.
    request_grants: Option<Arc<Mutex<Vec<Grant>>>>,
}

pub(crate) struct Budget {
    allotments: Allotments,
    working: Pool,
    requests: Pool,
    parsers: Pool,
    pub uploads: Pool,
    pub connections: Pool,
}

impl Allotments {
    pub fn new(limit_bytes: u64) -> Self {
        Self {
            limit_bytes,
            stripe_bytes: limit_bytes / 8 * 3,
            working_bytes: limit_bytes / 4,
            request_bytes: limit_bytes / 8,
            index_bytes: limit_bytes / 16,
        }
    }

    /// Returns the division of the memory with which the coordinator fills stripes, which is 7/16
    /// of its budget. If that is enough for five stripes, two are kept for configured peers and a
    /// third for peers that have no other large upload.
    pub(crate) fn upload_shares(&self) -> Shares {
        let capacity = self.stripe_bytes / 16 * 7;
        let unit = STRIPE_MEMORY_BYTES.min(capacity / 5);
        Shares {
            capacity,
            guaranteed: STRIPE_MEMORY_BYTES,
            configured_reserve: (2 * unit).max(capacity / 8),
            guaranteed_reserve: (3 * unit).max(capacity / 4),
        }
    }
}

impl Budget {
    fn new(limit_bytes: u64, descriptors_max: u64) -> Self {
        let allotments = Allotments::new(limit_bytes);
        let working_bytes = allotments.working_bytes;
        let request_count = (allotments.request_bytes / REQUEST_BYTES).min(CONCURRENCY_MAX);
        let connection_count = (limit_bytes >> 20)
            .min(descriptors_max.saturating_sub(OTHER_DESCRIPTORS))
            .clamp(CONNECTIONS_MIN, CONCURRENCY_MAX);
        let core_count = std::thread::available_parallelism().map_or(1, usize::from) as u64;
        Self {
            allotments,
            working: Pool::new(Shares::new(working_bytes, working_bytes / 32)),
            requests: Pool::new(Shares::new(request_count, request_count / 64)),
            parsers: Pool::new(Shares::new((2 * core_count).max(16), 1)),
            uploads: Pool::new(allotments.upload_shares()),
            connections: Pool::new(Shares {
                // DICOM peers do not use this pool.
                configured_reserve: 0,
                ..Shares::new(connection_count, 8)
            }),
        }
    }
}

/// Sets the limits on the memory and the file descriptors of the process. Only a call before the
/// first use of the budget has an effect.
pub fn install(limit_bytes: u64, descriptors_max: u64) {
    BUDGET.get_or_init(|| Budget::new(limit_bytes, descriptors_max));
}

pub(crate) fn global() -> &'static Budget {
    BUDGET.get_or_init(|| Budget::new(DEFAULT_LIMIT_BYTES, u64::MAX))
}

/// Returns the division of the memory limit of this process.
pub fn allotments() -> Allotments {
    global().allotments
}

/// Returns the pool from which long uploads take their slots.
pub fn upload_pool() -> &'static Pool {
    &global().uploads
}

/// Returns the size of the largest reservation that can succeed.
pub fn reservation_bytes_max() -> u64 {
    global().working.shares().owner_max()
}

/// Returns the working memory that is currently reserved.
pub fn reserved_bytes() -> u64 {
    global().working.used()
}

/// Returns the number of requests in progress.
pub fn request_count() -> u64 {
    global().requests.used()
}

/// Returns the account of the current scope, or that of the gateway's background work.
pub fn current_peer() -> Account {
    ACCOUNT
        .try_with(Account::clone)
        .unwrap_or_else(|_| Account::for_peer(Owner::gateway()))
}

/// Reserves working memory for the current peer.
///
/// # Errors
///
/// See [`Reservation::grow_to`].
pub async fn reserve(bytes: u64) -> Result<Reservation, Exhausted> {
    let mut reservation = Reservation::empty();
    reservation.grow_to(bytes).await?;
    Ok(reservation)
}

/// Runs `work` on a blocking thread when the current peer has its turn. A few kilobytes of deflated
/// input can take a second to parse, which must not stall the threads that serve other peers.
/// `work` must not wait for the budget.
pub async fn run_parser<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let account = current_peer();
    let turn = global().parsers.acquire(&account.owner, 1).await;
    let task = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        account.enter(work)
    });
    match task.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and is about to drop this future.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Returns the number of requests that have failed because a resource was exhausted.
pub fn exhaustion_count() -> u64 {
    EXHAUSTION_COUNT.load(Ordering::Relaxed)
}

/// Counts a request that failed because its peer had used its share of `resource`.
pub fn record_exhaustion(resource: &'static str, owner: &Owner) {
    EXHAUSTION_COUNT.fetch_add(1, Ordering::Relaxed);
    metrics::counter!("pacsvault_gateway_overloaded_requests_total").increment(1);
    tracing::warn!(
        peer = owner.name(),
        resource,
        "request rejected because the peer has used its share of a resource"
    );
}

impl Account {
    /// Returns an account for work that belongs to `owner`, but to none of its requests.
    pub fn for_peer(owner: Owner) -> Self {
        Self {
            owner,
            request_grants: None,
        }
    }

    /// Starts a request of `owner`, if its share allows another one now. The request ends when the
    /// last clone of the account is dropped.
    pub fn try_begin_request(owner: &Owner) -> Option<Self> {
        let slot = global().requests.try_acquire(owner, 1)?;
        Some(Self::for_request(owner, slot))
    }

    /// Like [`Account::try_begin_request`], but waits for an earlier request to end.
    ///
    /// # Errors
    ///
    /// Returns [`Exhausted::Busy`] after [`WAIT_TIMEOUT`].
    pub async fn begin_request(owner: &Owner) -> Result<Self, Exhausted> {
        let slot = timeout(WAIT_TIMEOUT, global().requests.acquire(owner, 1)).await;
        let slot = slot.map_err(|_| {
            record_exhaustion("requests", owner);
            Exhausted::Busy
        })?;
        Ok(Self::for_request(owner, slot))
    }

    fn for_request(owner: &Owner, slot: Grant) -> Self {
        Self {
            owner: owner.clone(),
            request_grants: Some(Arc::new(Mutex::new(vec![slot]))),
        }
    }

    pub fn owner(&self) -> &Owner {
        &self.owner
    }

    /// Returns the name of the peer, which is its AE title or its address.
    pub fn name(&self) -> &str {
        self.owner.name()
    }

    /// Wraps `task` so that its reservations are charged to this account.
    pub fn scope<F: Future>(self, task: F) -> impl Future<Output = F::Output> {
        ACCOUNT.scope(self, task)
    }

    /// Runs `work` so that its reservations are charged to this account.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        ACCOUNT.sync_scope(self.clone(), work)
    }
}

impl Reservation {
    /// Returns a reservation of zero bytes for the current peer.
    pub fn empty() -> Self {
        Self(global().working.empty_grant(&current_peer().owner))
    }

    pub fn bytes(&self) -> u64 {
        self.0.units()
    }

    /// Grows the reservation to `total_bytes`, waiting for memory if necessary.
    ///
    /// # Errors
    ///
    /// Fails if the size exceeds [`reservation_bytes_max`], or if the memory does not become
    /// available within [`WAIT_TIMEOUT`]. The reservation is then unchanged.
    pub async fn grow_to(&mut self, total_bytes: u64) -> Result<(), Exhausted> {
        let result = match self.try_grow_to(total_bytes) {
            Err(Exhausted::Busy) => timeout(WAIT_TIMEOUT, self.0.grow_to(total_bytes))
                .await
                .map_err(|_| Exhausted::Busy),
            result => result,
        };
        result.inspect_err(|_| record_exhaustion("memory", &current_peer().owner))
    }

    /// Grows the reservation by `bytes`.
    ///
    /// # Errors
    ///
    /// See [`Reservation::grow_to`].
    pub async fn grow_by(&mut self, bytes: u64) -> Result<(), Exhausted> {
        self.grow_to(self.bytes().saturating_add(bytes)).await
    }

    /// Like [`Reservation::grow_to`], but does not wait.
    ///
    /// # Errors
    ///
    /// Fails if the memory is not available now.
    pub fn try_grow_to(&mut self, total_bytes: u64) -> Result<(), Exhausted> {
        if self.0.try_grow_to(total_bytes) {
            return Ok(());
        }
        let max_bytes = self.0.owner_max();
        Err(if total_bytes > max_bytes {
            Exhausted::TooLarge {
                needed_bytes: total_bytes,
                max_bytes,
            }
        } else {
            Exhausted::Busy
        })
    }

    /// Grows the reservation to `total_bytes` only if the peer has memory to spare. Use this for a
    /// buffer that the request can do without.
    pub fn try_grow_spare_to(&mut self, total_bytes: u64) -> bool {
        self.0.try_grow_spare_to(total_bytes)
    }

    /// Releases all memory in excess of `total_bytes`.
    pub fn shrink_to(&mut self, total_bytes: u64) {
        self.0.shrink_to(total_bytes);
    }

    /// Shrinks the reservation to the length of `bytes`, and returns a buffer that keeps it until
    /// the last reference to the content is dropped.
    pub fn attach(mut self, bytes: Bytes) -> Bytes {
        self.shrink_to(bytes.len() as u64);
        Bytes::from_owner(ReservedBytes {
            bytes,
            _reservation: self,
        })
    }

    /// Keeps the reservation until the current request has ended and its response has been sent.
    /// Outside a request, releases it.
    pub fn keep_for_request(self) {
        if let Some(grants) = current_peer().request_grants {
            grants.lock().push(self.0);
        }
    }
}

impl std::fmt::Debug for Reservation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Reservation({} bytes)", self.bytes())
    }
}

struct ReservedBytes {
    bytes: Bytes,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Exhausted {
    /// Returns whether the same request may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::Busy)
    }
}

impl From<Exhausted> for io::Error {
    fn from(error: Exhausted) -> Self {
        Self::new(io::ErrorKind::OutOfMemory, error)
    }
}

impl From<Exhausted> for RequestError {
    fn from(error: Exhausted) -> Self {
        let (class, code) = match error {
            Exhausted::TooLarge { .. } => (Class::Reject, ErrorCode::ObjectTooLarge),
            Exhausted::Busy => (Class::Exhausted, ErrorCode::Overloaded),
        };
        Self::new(class, code, error.to_string())
    }
}

impl MemoryLimit for Reservation {
    async fn reserve(&mut self, total_bytes: u64) -> std::io::Result<()> {
        self.grow_to(total_bytes).await?;
        self.shrink_to(total_bytes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account(ae_title: &str) -> Account {
        Account::try_begin_request(&Owner::configured(ae_title)).expect("the peer is idle")
    }

    #[tokio::test]
    async fn peer_that_has_used_its_share_fails_alone() {
        let attack = account("GREEDY").scope(async {
            let too_large = reserve(reservation_bytes_max() + 1).await;
            assert!(matches!(too_large, Err(Exhausted::TooLarge { .. })));
            let held = reserve(reservation_bytes_max() / 2 + 1).await;
            let more = Reservation::empty().try_grow_to(reservation_bytes_max() / 2);
            assert_eq!(more.err(), Some(Exhausted::Busy));
            held.expect("the first reservation is within the share")
        });
        let _held = attack.await;
        assert!(account("CT1").scope(reserve(16 << 20)).await.is_ok());
    }

    #[tokio::test]
    async fn memory_stays_reserved_while_it_is_in_use() {
        let account = account("VIEWER");
        let owner = account.owner().clone();
        let held = || global().working.held_by(&owner);
        let work = account.clone().scope(async {
            reserve(100).await.expect("available").keep_for_request();
            let reservation = reserve(1_000).await.expect("available");
            reservation.attach(Bytes::from(vec![0; 10])).slice(..1)
        });
        let slice = work.await;
        assert_eq!(held(), 110);
        drop(account);
        assert_eq!(held(), 10);
        drop(slice);
        assert_eq!(held(), 0);
    }

    #[test]
    fn every_kind_of_peer_can_upload_under_the_smallest_limit() {
        let pool = Pool::new(Allotments::new(LIMIT_BYTES_MIN).upload_shares());
        let owners = [Owner::gateway(), Owner::configured("CT1")];
        let slots = owners.map(|owner| pool.try_acquire(&owner, STRIPE_MEMORY_BYTES));
        assert!(slots.iter().all(Option::is_some));
    }
}
