//! Limits the shard bytes that one certificate can leave uncommitted on this node.
//!
//! The catalog's write quota counts only commits, and the shards of an uncommitted write are kept
//! until its write window closes. Each certificate therefore has a ledger of its recent writes. A
//! shard is added to the ledger in memory. The catalog is read only when the ledger is full or
//! appears to have reached its limit.
//!
//! # Invariants
//!
//! - A shard is rejected only if a recent reconciliation with the catalog found the limit reached.
//! - A commit releases no more bytes than its record describes.
//! - The largest write does not count up to [`LARGEST_WRITE_BYTES_MAX`], so an object that is
//!   larger than the limit can still be stored.
//! - A reconciliation without a leader empties the ledger, because no write can be committed then.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pacsvault_catalog::{deduplicated_to, objects};
use pacsvault_model::{
    catalog::View,
    ids::{Tenant, WriteId},
    limits::WRITE_WINDOW_MILLIS,
    origin::Principal,
};
use pacsvault_ports::peer::{Class, ErrorCode, PutShard, RequestError};

use crate::local::LocalNode;

/// The limit is the capacity of the node's volumes divided by this number.
const CAPACITY_DIVISOR: u64 = 4;
/// The smallest limit, which keeps small evaluation clusters usable.
const LIMIT_BYTES_MIN: u64 = 16 << 30;
/// The part of the largest write that is exempt. It equals the maximum size of an object.
const LARGEST_WRITE_BYTES_MAX: u64 = 1 << 40;
/// The least that one shard counts, because it also has a header and an index entry.
const SHARD_BYTES_MIN: u64 = 4 << 10;
/// The number of writes at which a ledger is reconciled. At most half of them remain afterward.
const WRITES_MAX: usize = 2_048;
/// The maximum number of ledgers. Only certificates that are allowed to write have one.
const CERTIFICATES_MAX: usize = 1_024;
/// How long a rejection is repeated before the catalog is read again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
const HOUR_MILLIS: u64 = 3_600_000;

/// The ledgers of all certificates. They are lost when the node restarts.
#[derive(Default)]
pub struct Ledgers(Mutex<BTreeMap<Principal, Arc<Mutex<Ledger>>>>);

impl Ledgers {
    fn of(&self, certificate: &Principal) -> Arc<Mutex<Ledger>> {
        let mut ledgers = lock(&self.0);
        if let Some(ledger) = ledgers.get(certificate) {
            return ledger.clone();
        }
        if ledgers.len() >= CERTIFICATES_MAX {
            ledgers.pop_first();
        }
        ledgers.entry(certificate.clone()).or_default().clone()
    }
}

/// A shard that has been added to a ledger. It stays there if the request is canceled, because the
/// volume may still store it.
pub struct Charge {
    ledger: Arc<Mutex<Ledger>>,
    write_id: WriteId,
    bytes: u64,
}

impl Charge {
    /// Removes a shard that the volume did not store.
    pub fn refund(self) {
        lock(&self.ledger).refund(self.write_id, self.bytes);
    }
}

/// Adds a shard of `tenant` to the ledger of `certificate`, or rejects it. Returns `None` if the
/// tenant has no write quota, which is also the case until a policy has been stored.
pub fn charge(
    node: &LocalNode,
    certificate: &Principal,
    tenant: &Tenant,
    put: &PutShard,
) -> Result<Option<Charge>, RequestError> {
    let Ok(replica) = node.replica() else {
        return Ok(None);
    };
    let policy = replica.policy();
    if policy.settings(tenant.as_str()).max_sender_bytes_per_day == Some(0) {
        return Ok(None);
    }
    let now = node.parts.env.now().0;
    let wall_ms = node.parts.env.wall().0;
    let shared_ledger = node.uncommitted.of(certificate);
    let mut ledger = lock(&shared_ledger);
    if ledger.needs_reconciliation(now) {
        if replica.status().current_leader().is_none() {
            *ledger = Ledger::default();
        }
        let view = replica.view();
        ledger.reconcile(wall_ms, |write_id| committed_bytes(view.as_ref(), write_id));
        ledger.limit_bytes = limit_bytes(node);
        ledger.rejects_until = ledger.is_exhausted().then_some(now + RECHECK_INTERVAL);
    }
    if ledger.is_rejecting(now) {
        let text = format!(
            "cannot store the shard: {certificate} has reached its limit of {} bytes of \
             uncommitted shards on node {}; they expire after 24 hours; find out why its writes \
             are not committed, or set max_sender_bytes_per_day to 0 for tenant {tenant} in the \
             access policy to lift the limit",
            ledger.limit_bytes, node.parts.name
        );
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::QuotaExceeded,
            text,
        ));
    }
    let write_id = put.header.id.write_id;
    let bytes = (put.data.len() as u64).max(SHARD_BYTES_MIN);
    ledger.add(write_id, bytes, wall_ms);
    drop(ledger);
    Ok(Some(Charge {
        ledger: shared_ledger,
        write_id,
        bytes,
    }))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn limit_bytes(node: &LocalNode) -> u64 {
    let Some(layout) = node.replica().ok().and_then(|replica| replica.layout()) else {
        return LIMIT_BYTES_MIN;
    };
    let is_local = |volume| {
        layout
            .node_of(volume)
            .is_some_and(|owner| owner.name == node.parts.name)
    };
    layout
        .volumes
        .values()
        .filter(|volume| is_local(volume.id))
        .map(|volume| volume.capacity_bytes / CAPACITY_DIVISOR)
        .fold(0, u64::saturating_add)
        .max(LIMIT_BYTES_MIN)
}

/// Returns the size of all shards of the version that a write created or was deduplicated to.
/// Returns `None` if there is no such version, or if it cannot be read.
fn committed_bytes(view: &dyn View, write_id: WriteId) -> Option<u64> {
    let version = match objects::by_write_id(view, write_id).ok()? {
        Some(version) => version,
        None => deduplicated_to(view, write_id).ok()??,
    };
    // Garbage collection removes every shard of a deleted version.
    if version.deleted.is_some() {
        return Some(u64::MAX);
    }
    let commit = &version.commit;
    let data_shards = (commit.code.data() as u64).max(1);
    let bytes_per_position = commit
        .stripes
        .iter()
        .map(|stripe| {
            stripe
                .stripe_bytes
                .div_ceil(data_shards)
                .max(SHARD_BYTES_MIN)
        })
        .fold(0, u64::saturating_add);
    Some(bytes_per_position.saturating_mul(commit.code.total() as u64))
}

/// Returns the time, rounded up to an hour, from which garbage collection can remove a shard that
/// arrived at `wall_ms`. It keeps the shards of a write ID from the far future indefinitely.
fn expiry_ms(write_id: WriteId, wall_ms: u64) -> u64 {
    let started_ms = write_id.time().0;
    if started_ms > wall_ms + WRITE_WINDOW_MILLIS {
        return u64::MAX;
    }
    (started_ms.max(wall_ms) + WRITE_WINDOW_MILLIS).next_multiple_of(HOUR_MILLIS)
}

#[derive(Default)]
struct Write {
    bytes: u64,
    last_shard_ms: u64,
    /// Whether the bytes that the write's commit describes have already been subtracted.
    is_released: bool,
}

#[derive(Default)]
struct Ledger {
    writes: BTreeMap<WriteId, Write>,
    /// The bytes of the writes that did not fit in `writes`, by [`expiry_ms`]. That function has
    /// about 50 unexpired values at any time.
    abandoned: BTreeMap<u64, u64>,
    total_bytes: u64,
    largest_write_bytes: u64,
    /// Zero until the first reconciliation, which the first shard therefore triggers.
    limit_bytes: u64,
    /// The monotonic time until which shards are rejected.
    rejects_until: Option<Duration>,
}

impl Ledger {
    fn add(&mut self, write_id: WriteId, bytes: u64, wall_ms: u64) {
        let write = self.writes.entry(write_id).or_default();
        write.bytes += bytes;
        write.last_shard_ms = wall_ms;
        self.total_bytes += bytes;
        self.largest_write_bytes = self.largest_write_bytes.max(write.bytes);
    }

    fn refund(&mut self, write_id: WriteId, bytes: u64) {
        if let Some(write) = self.writes.get_mut(&write_id) {
            let refunded_bytes = bytes.min(write.bytes);
            write.bytes -= refunded_bytes;
            self.total_bytes -= refunded_bytes;
        }
    }

    fn is_exhausted(&self) -> bool {
        let exempt_bytes = self.largest_write_bytes.min(LARGEST_WRITE_BYTES_MAX);
        self.total_bytes.saturating_sub(exempt_bytes) >= self.limit_bytes
    }

    fn is_rejecting(&self, now: Duration) -> bool {
        self.rejects_until.is_some_and(|until| now < until)
    }

    fn needs_reconciliation(&self, now: Duration) -> bool {
        !self.is_rejecting(now) && (self.is_exhausted() || self.writes.len() >= WRITES_MAX)
    }

    /// Removes the bytes that have been committed or have expired, and makes room for new writes.
    fn reconcile(&mut self, wall_ms: u64, committed_bytes: impl Fn(WriteId) -> Option<u64>) {
        self.writes.retain(|write_id, write| {
            if !write.is_released
                && let Some(bytes) = committed_bytes(*write_id)
            {
                write.bytes = write.bytes.saturating_sub(bytes);
                write.is_released = true;
            }
            write.bytes > 0 && wall_ms < expiry_ms(*write_id, write.last_shard_ms)
        });
        self.abandoned.retain(|expires_ms, _| wall_ms < *expires_ms);
        self.abandon_idle_writes();
        let sizes = || self.writes.values().map(|write| write.bytes);
        self.largest_write_bytes = sizes().max().unwrap_or(0);
        self.total_bytes = sizes().chain(self.abandoned.values().copied()).sum();
    }

    /// Forgets the IDs of the writes that have been idle the longest. Their bytes still count.
    fn abandon_idle_writes(&mut self) {
        let excess_count = self.writes.len().saturating_sub(WRITES_MAX / 2);
        let mut by_idleness: Vec<(u64, WriteId)> = self
            .writes
            .iter()
            .map(|(write_id, write)| (write.last_shard_ms, *write_id))
            .collect();
        by_idleness.sort_unstable();
        for (last_shard_ms, write_id) in by_idleness.into_iter().take(excess_count) {
            let bytes = self.writes.remove(&write_id).map_or(0, |write| write.bytes);
            let expires_ms = expiry_ms(write_id, last_shard_ms);
            *self.abandoned.entry(expires_ms).or_default() += bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::WallMillis;

    use super::*;

    const START_MS: u64 = 1_000 * HOUR_MILLIS;

    fn write_id(number: u128) -> WriteId {
        WriteId::new(WallMillis(START_MS), number)
    }

    /// Returns a ledger with a limit of 100 bytes and `count` writes of `bytes` each.
    fn ledger_with(count: u128, bytes: u64) -> Ledger {
        let mut ledger = Ledger {
            limit_bytes: 100,
            ..Ledger::default()
        };
        for number in 0..count {
            ledger.add(write_id(number), bytes, START_MS);
        }
        ledger
    }

    /// An attacker stores shards under more write IDs than the ledger holds, and commits none.
    #[test]
    fn uncommitted_shards_count_until_the_write_window_closes() {
        let mut ledger = ledger_with(WRITES_MAX as u128, 1);
        ledger.reconcile(START_MS + WRITE_WINDOW_MILLIS - 1, |_| None);
        assert!(ledger.is_exhausted());
        assert_eq!(ledger.writes.len(), WRITES_MAX / 2);
        assert_eq!(ledger.total_bytes, WRITES_MAX as u64);
        ledger.reconcile(START_MS + WRITE_WINDOW_MILLIS, |_| None);
        assert_eq!(ledger.total_bytes, 0);
    }

    #[test]
    fn committed_writes_do_not_count() {
        let mut ledger = ledger_with(10, 50);
        assert!(ledger.needs_reconciliation(Duration::ZERO));
        ledger.reconcile(START_MS, |_| Some(50));
        assert_eq!(ledger.total_bytes, 0);
    }

    /// An attacker commits a small record for each large write.
    #[test]
    fn small_commit_does_not_release_a_large_write() {
        let mut ledger = ledger_with(10, 50);
        ledger.reconcile(START_MS, |_| Some(1));
        ledger.reconcile(START_MS, |_| Some(1));
        assert_eq!(ledger.total_bytes, 490);
    }

    #[test]
    fn largest_write_is_exempt_up_to_the_maximum_object_size() {
        let mut ledger = ledger_with(1, LARGEST_WRITE_BYTES_MAX);
        assert!(!ledger.is_exhausted());
        ledger.add(write_id(0), 100, START_MS);
        assert!(ledger.is_exhausted());
    }

    #[test]
    fn failed_shards_do_not_count() {
        let mut ledger = ledger_with(1, 50);
        ledger.refund(write_id(0), 50);
        assert_eq!(ledger.total_bytes, 0);
    }
}
