//! Limits the space that the uncommitted shards of one sender or certificate can use on this node.
//!
//! The catalog's write quota counts only new versions. The shards of an aborted, rejected or
//! deduplicated write are kept until its write window closes. Each certificate therefore has a
//! ledger of its recent writes, by sender. A shard is added to the ledger in memory. The catalog is
//! read only when the ledger is full or appears to have reached a limit.
//!
//! The limits are proportional to the remaining free space, so they tighten as the node fills up
//! (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches",
//! 1998). A sender is stopped at half of the free space, which is a third of the space that was
//! available to it. A certificate is stopped at the free space, which is half of the space that was
//! available to it. The name of a sender is an unverified claim, so only the second limit restrains
//! a compromised gateway.
//!
//! A tenant with a hard quota has a separate ledger for each certificate. Its clients may keep
//! retrying writes that the quota rejects, and that must not stop the other tenants of a gateway.
//!
//! # Invariants
//!
//! - A shard is rejected only if a recent reconciliation with the catalog found a limit reached.
//! - A commit releases no more than the size of the shards that its record places on this node.
//! - A reconciliation without a leader empties the ledger, because no write can be committed then.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pacsvault_catalog::{is_deduplicated, objects};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{StripeRecord, View},
    ids::{NodeName, Tenant, VolumeId, WriteId},
    layout::profile::Code,
    limits::WRITE_WINDOW_MILLIS,
    origin::{ON_BEHALF_OF_BYTES_MAX, Principal},
};
use pacsvault_ports::{
    env::Env,
    peer::{Class, ErrorCode, PutShard, RequestError},
    trace_context::Actor,
};
use parking_lot::Mutex;

/// The limit of a sender is the free space divided by this number.
const SENDER_DIVISOR: u64 = 2;
/// The smallest limit of a sender, so that a nearly full node still accepts the writes in progress.
const SENDER_LIMIT_BYTES_MIN: u64 = 1 << 30;
/// The least that one shard counts, because it also has a header and an index entry.
const SHARD_BYTES_MIN: u64 = 4 << 10;
/// The number of writes at which a ledger is reconciled. At most half of them remain afterward.
const WRITES_MAX: usize = 2_048;
/// The number of senders in a ledger beyond which further ones count as [`UNNAMED_SENDER`].
const SENDERS_MAX: usize = 1_024;
/// The maximum number of ledgers. Only certificates that are allowed to write have one.
const CERTIFICATES_MAX: usize = 1_024;
/// How often the limits are evaluated while shards arrive. A sender can exceed its limit by the
/// amount that it sends in this time.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The sender of the requests that name no client.
const UNNAMED_SENDER: &str = "";
const HOUR_MILLIS: u64 = 3_600_000;

/// The certificate and the client against which a shard is counted.
#[derive(Debug, PartialEq, Eq)]
pub struct Sender<'a> {
    certificate: &'a Principal,
    client: &'a str,
}

impl<'a> Sender<'a> {
    /// Returns the sender of a shard from `caller`. A node that coordinates an upload names the
    /// certificate of its client. Returns `None` for a node's own shards, such as those of repairs.
    pub fn of(caller: &'a Principal, actor: Option<&'a Actor>) -> Option<Self> {
        let certificate = if matches!(caller, Principal::Node(_)) {
            actor?.principal.as_ref()?
        } else {
            caller
        };
        let client = actor
            .map(|actor| actor.client.as_str())
            .filter(|client| client.len() <= ON_BEHALF_OF_BYTES_MAX)
            .unwrap_or(UNNAMED_SENDER);
        Some(Self {
            certificate,
            client,
        })
    }
}

/// The relation of a shard to the catalog at the time when it arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShardUse {
    /// Its write has not been committed. It counts until a commit releases it.
    Pending,
    /// A live version places it on its volume. It does not count.
    Referenced,
    /// Its write has been committed, but the version is deleted or places the shard on another
    /// volume. It counts until it expires.
    Surplus,
}

/// The ledgers of all certificates. They are lost when the node restarts.
#[derive(Default)]
pub struct Ledgers(Mutex<BTreeMap<LedgerKey, Arc<Mutex<Ledger>>>>);

/// A certificate, and the tenant if it has a separate ledger.
type LedgerKey = (Principal, Option<Tenant>);

impl Ledgers {
    fn of(
        &self,
        certificate: &Principal,
        tenant: &Tenant,
        has_hard_quota: bool,
    ) -> Arc<Mutex<Ledger>> {
        let key = (certificate.clone(), has_hard_quota.then(|| tenant.clone()));
        let mut ledgers = self.0.lock();
        if let Some(ledger) = ledgers.get(&key) {
            return ledger.clone();
        }
        if ledgers.len() >= CERTIFICATES_MAX {
            ledgers.pop_first();
        }
        ledgers.entry(key).or_default().clone()
    }
}

/// A pending shard that has been added to a ledger. It stays there if the request is canceled,
/// because the volume may still store it.
pub struct Charge {
    ledger: Arc<Mutex<Ledger>>,
    write_id: WriteId,
    bytes: u64,
}

impl Charge {
    /// Removes a shard that the volume did not store.
    pub fn refund(self) {
        self.ledger.lock().refund(self.write_id, self.bytes);
    }
}

/// The node that receives a shard.
pub struct Receiver<'a> {
    pub name: &'a NodeName,
    pub env: &'a dyn Env,
    pub replica: &'a dyn Replica,
    /// Returns the free space of the node's volumes.
    pub free_bytes: &'a dyn Fn() -> u64,
}

/// Counts a shard of `tenant` against `sender`, or rejects it. Returns a charge only if it can be
/// refunded. Nothing is counted if the tenant has no write quota, which is also the case until a
/// policy has been stored.
pub fn charge(
    node: &Receiver<'_>,
    ledgers: &Ledgers,
    sender: &Sender<'_>,
    tenant: &Tenant,
    put: &PutShard,
    shard_use: ShardUse,
) -> Result<Option<Charge>, RequestError> {
    let policy = node.replica.policy();
    let settings = policy.settings(tenant.as_str());
    let has_quota = settings.max_sender_bytes_per_day != Some(0);
    if !has_quota || shard_use == ShardUse::Referenced {
        return Ok(None);
    }
    let wall_ms = node.env.wall().0;
    let shared_ledger = ledgers.of(
        sender.certificate,
        tenant,
        settings.hard_quota_bytes.is_some(),
    );
    let mut ledger = shared_ledger.lock();
    check_limits_if_due(node, &mut ledger, wall_ms);
    let write_id = put.header.id.write_id;
    let account = ledger.account_name(write_id, sender.client);
    if let Some(limit) = ledger.reached_limit(&account) {
        let certificate = sender.certificate;
        let subject = match limit {
            Limit::Certificate => format!("{certificate}, with all its clients,"),
            Limit::Sender if *account == *UNNAMED_SENDER => certificate.to_string(),
            Limit::Sender => format!("client {account:?} of {certificate}"),
        };
        let text = format!(
            "cannot store the shard: {subject} has reached its limit of {} bytes of uncommitted \
             shards on node {}; they expire after 24 hours; find out why its writes are aborted, \
             rejected or duplicates, or set max_sender_size_per_day to 0 for tenant {tenant} in \
             the access policy to lift the limit",
            limit.bytes(ledger.free_bytes),
            node.name
        );
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::QuotaExceeded,
            text,
        ));
    }
    let bytes = (put.data.len() as u64).max(SHARD_BYTES_MIN);
    if shard_use == ShardUse::Surplus {
        ledger.add_surplus(account, bytes, expiry_ms(write_id, wall_ms));
        return Ok(None);
    }
    ledger.add(account, write_id, bytes, wall_ms);
    drop(ledger);
    Ok(Some(Charge {
        ledger: shared_ledger,
        write_id,
        bytes,
    }))
}

fn check_limits_if_due(node: &Receiver<'_>, ledger: &mut Ledger, wall_ms: u64) {
    let replica = node.replica;
    let now = node.env.now().0;
    if now < ledger.next_check_at && !ledger.is_full() {
        return;
    }
    ledger.free_bytes = (node.free_bytes)();
    if ledger.needs_reconciliation() {
        match replica.layout() {
            Some(layout) if replica.status().current_leader().is_some() => {
                let is_local = |volume| {
                    layout
                        .node_of(volume)
                        .is_some_and(|owner| owner.name == *node.name)
                };
                let view = replica.view();
                ledger.reconcile(wall_ms, |write_id| {
                    referenced_bytes(view.as_ref(), write_id, is_local)
                });
            }
            Some(_) | None => ledger.clear(),
        }
    }
    ledger.update_rejections();
    ledger.next_check_at = now + CHECK_INTERVAL;
}

/// Returns the size of the shards that the commit of a write placed on this node, which is zero for
/// a deduplicated write. Returns `None` if the write has no outcome yet, or if it cannot be read.
fn referenced_bytes(
    view: &dyn View,
    write_id: WriteId,
    is_local: impl Fn(VolumeId) -> bool,
) -> Option<u64> {
    let Some(version) = objects::by_write_id(view, write_id).ok()? else {
        return is_deduplicated(view, write_id).ok()?.then_some(0);
    };
    let commit = &version.commit;
    Some(local_bytes(commit.code, &commit.stripes, is_local))
}

fn local_bytes(code: Code, stripes: &[StripeRecord], is_local: impl Fn(VolumeId) -> bool) -> u64 {
    stripes
        .iter()
        .map(|stripe| {
            let local_volumes = stripe.placement.iter().filter(|volume| is_local(**volume));
            let shard_bytes = code.shard_bytes(stripe.stripe_bytes).max(SHARD_BYTES_MIN);
            shard_bytes.saturating_mul(local_volumes.count() as u64)
        })
        .fold(0, u64::saturating_add)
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Limit {
    Sender,
    Certificate,
}

impl Limit {
    fn bytes(self, free_bytes: u64) -> u64 {
        let sender_bytes = (free_bytes / SENDER_DIVISOR).max(SENDER_LIMIT_BYTES_MIN);
        match self {
            Self::Sender => sender_bytes,
            Self::Certificate => sender_bytes * SENDER_DIVISOR,
        }
    }
}

/// A write that may still be committed.
struct Write {
    account: Arc<str>,
    bytes: u64,
    last_shard_ms: u64,
}

/// The usage of one sender.
#[derive(Default)]
struct Account {
    /// The sum of `expiring` and of the sender's entries in [`Ledger::writes`].
    total_bytes: u64,
    /// The bytes that no commit can release, by [`expiry_ms`]. That function has about 50 unexpired
    /// values at any time.
    expiring: BTreeMap<u64, u64>,
    is_rejected: bool,
}

/// The usage of one certificate.
#[derive(Default)]
struct Ledger {
    writes: BTreeMap<WriteId, Write>,
    accounts: BTreeMap<Arc<str>, Account>,
    /// The free space of the node at the last check.
    free_bytes: u64,
    is_rejected: bool,
    /// The monotonic time from which the next shard triggers a check.
    next_check_at: Duration,
}

impl Ledger {
    /// Returns the account for a shard from `client`. All shards of a write use the same account.
    fn account_name(&self, write_id: WriteId, client: &str) -> Arc<str> {
        if let Some(write) = self.writes.get(&write_id) {
            return write.account.clone();
        }
        match self.accounts.get_key_value(client) {
            Some((name, _)) => name.clone(),
            None if self.accounts.len() < SENDERS_MAX => client.into(),
            None => UNNAMED_SENDER.into(),
        }
    }

    fn add(&mut self, account: Arc<str>, write_id: WriteId, bytes: u64, wall_ms: u64) {
        self.accounts
            .entry(account.clone())
            .or_default()
            .total_bytes += bytes;
        let write = self.writes.entry(write_id).or_insert(Write {
            account,
            bytes: 0,
            last_shard_ms: wall_ms,
        });
        write.bytes += bytes;
        write.last_shard_ms = wall_ms;
    }

    fn add_surplus(&mut self, account: Arc<str>, bytes: u64, expires_ms: u64) {
        let account = self.accounts.entry(account).or_default();
        account.total_bytes += bytes;
        *account.expiring.entry(expires_ms).or_default() += bytes;
    }

    fn refund(&mut self, write_id: WriteId, bytes: u64) {
        if let Some(write) = self.writes.get_mut(&write_id)
            && let Some(account) = self.accounts.get_mut(&write.account)
        {
            let refunded_bytes = bytes.min(write.bytes);
            write.bytes -= refunded_bytes;
            account.total_bytes -= refunded_bytes;
        }
    }

    fn clear(&mut self) {
        self.writes.clear();
        self.accounts.clear();
    }

    fn total_bytes(&self) -> u64 {
        let accounts = self.accounts.values();
        accounts.map(|account| account.total_bytes).sum()
    }

    fn is_full(&self) -> bool {
        self.writes.len() >= WRITES_MAX
    }

    fn needs_reconciliation(&self) -> bool {
        let sender_limit_bytes = Limit::Sender.bytes(self.free_bytes);
        let has_reached_limit = |account: &Account| account.total_bytes >= sender_limit_bytes;
        self.is_full()
            || self.total_bytes() >= Limit::Certificate.bytes(self.free_bytes)
            || self.accounts.values().any(has_reached_limit)
    }

    /// Decides whose shards are rejected until the next check.
    fn update_rejections(&mut self) {
        self.is_rejected = self.total_bytes() >= Limit::Certificate.bytes(self.free_bytes);
        let sender_limit_bytes = Limit::Sender.bytes(self.free_bytes);
        for account in self.accounts.values_mut() {
            account.is_rejected = account.total_bytes >= sender_limit_bytes;
        }
    }

    fn reached_limit(&self, account: &str) -> Option<Limit> {
        let account = self.accounts.get(account);
        if account.is_some_and(|account| account.is_rejected) {
            return Some(Limit::Sender);
        }
        self.is_rejected.then_some(Limit::Certificate)
    }

    /// Removes the bytes that a commit references or that have expired, and makes room for new
    /// writes.
    fn reconcile(&mut self, wall_ms: u64, referenced_bytes: impl Fn(WriteId) -> Option<u64>) {
        let mut pending = Vec::new();
        for (write_id, write) in std::mem::take(&mut self.writes) {
            let is_expired = wall_ms >= expiry_ms(write_id, write.last_shard_ms);
            match referenced_bytes(write_id) {
                Some(bytes) => self.close(write_id, &write, bytes),
                None if is_expired || write.bytes == 0 => self.close(write_id, &write, 0),
                None => pending.push((write_id, write)),
            }
        }
        // Forget the IDs of the writes that have been idle the longest. Their bytes still count.
        pending.sort_by_key(|(_, write)| write.last_shard_ms);
        let excess_count = pending.len().saturating_sub(WRITES_MAX / 2);
        for (write_id, write) in pending.drain(..excess_count) {
            self.close(write_id, &write, 0);
        }
        self.writes = pending.into_iter().collect();
        self.accounts.retain(|_, account| {
            let unexpired = account.expiring.split_off(&(wall_ms + 1));
            let expired = std::mem::replace(&mut account.expiring, unexpired);
            account.total_bytes -= expired.values().sum::<u64>();
            account.total_bytes > 0
        });
    }

    /// Releases `referenced_bytes` of a write that is no longer tracked. The rest counts until it
    /// expires.
    fn close(&mut self, write_id: WriteId, write: &Write, referenced_bytes: u64) {
        let Some(account) = self.accounts.get_mut(&write.account) else {
            return;
        };
        let released_bytes = referenced_bytes.min(write.bytes);
        account.total_bytes -= released_bytes;
        let expires_ms = expiry_ms(write_id, write.last_shard_ms);
        *account.expiring.entry(expires_ms).or_default() += write.bytes - released_bytes;
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::{Digest, WallMillis};

    use super::*;

    const START_MS: u64 = 1_000 * HOUR_MILLIS;
    const GIB: u64 = 1 << 30;
    /// The free space of a node that has no uncommitted shards.
    const SPACE_BYTES: u64 = 120 * GIB;

    fn write_id(number: u128) -> WriteId {
        WriteId::new(WallMillis(START_MS), number)
    }

    /// Returns a ledger with `count` writes of `bytes` each.
    fn ledger_with(count: u128, bytes: u64) -> Ledger {
        let mut ledger = Ledger::default();
        for number in 0..count {
            ledger.add("ae/CT1".into(), write_id(number), bytes, START_MS);
        }
        ledger
    }

    /// Checks the limits, and then adds a shard of 1 GiB unless a limit has been reached. Every
    /// earlier write has the outcome `referenced_bytes`.
    fn send(
        ledger: &mut Ledger,
        client: &str,
        number: u128,
        referenced_bytes: Option<u64>,
    ) -> Result<(), Limit> {
        ledger.free_bytes = SPACE_BYTES - ledger.total_bytes();
        if ledger.needs_reconciliation() {
            ledger.reconcile(START_MS, |_| referenced_bytes);
        }
        ledger.update_rejections();
        let account = ledger.account_name(write_id(number), client);
        if let Some(limit) = ledger.reached_limit(&account) {
            return Err(limit);
        }
        ledger.add(account, write_id(number), GIB, START_MS);
        Ok(())
    }

    #[test]
    fn aborted_writes_stop_only_their_sender() {
        let mut ledger = Ledger::default();
        let result = (0..100).try_for_each(|number| send(&mut ledger, "ae/CT1", number, None));
        assert_eq!(result, Err(Limit::Sender));
        assert_eq!(ledger.total_bytes(), SPACE_BYTES / 3);
        for number in 100..110 {
            assert_eq!(send(&mut ledger, "ae/CT2", number, None), Ok(()));
        }
    }

    #[test]
    fn invented_senders_can_use_only_half_of_the_free_space() {
        let mut ledger = Ledger::default();
        let result = (0..100)
            .try_for_each(|number| send(&mut ledger, &format!("ae/CT{number}"), number, None));
        assert_eq!(result, Err(Limit::Certificate));
        assert_eq!(ledger.total_bytes(), SPACE_BYTES / 2);
    }

    #[test]
    fn only_a_tenant_with_a_hard_quota_has_its_own_ledger() {
        let ledgers = Ledgers::default();
        let gateway = Principal::Gateway("east".to_owned());
        let ledger = |tenant: &str, has_hard_quota| {
            ledgers.of(&gateway, &tenant.parse().expect("a tenant"), has_hard_quota)
        };
        assert!(Arc::ptr_eq(
            &ledger("main", false),
            &ledger("clinic", false)
        ));
        assert!(!Arc::ptr_eq(
            &ledger("main", false),
            &ledger("clinic", true)
        ));
    }

    #[test]
    fn single_write_is_not_exempt() {
        let mut ledger = Ledger::default();
        let result = (0..100).try_for_each(|_| send(&mut ledger, "ae/CT1", 0, None));
        assert_eq!(result, Err(Limit::Sender));
        assert_eq!(ledger.total_bytes(), SPACE_BYTES / 3);
    }

    #[test]
    fn committed_writes_do_not_count() {
        let mut ledger = Ledger::default();
        for number in 0..1_000 {
            assert_eq!(send(&mut ledger, "ae/CT1", number, Some(GIB)), Ok(()));
        }
    }

    #[test]
    fn deduplicated_writes_count_until_the_write_window_closes() {
        let mut ledger = ledger_with(10, 50);
        ledger.reconcile(START_MS, |_| Some(0));
        assert_eq!(ledger.total_bytes(), 500);
        ledger.reconcile(START_MS + WRITE_WINDOW_MILLIS, |_| Some(0));
        assert!(ledger.accounts.is_empty());
    }

    /// An attacker stores shards under more write IDs than the ledger holds, and commits none.
    #[test]
    fn uncommitted_shards_count_until_the_write_window_closes() {
        let mut ledger = ledger_with(WRITES_MAX as u128, 1);
        ledger.reconcile(START_MS + WRITE_WINDOW_MILLIS - 1, |_| None);
        assert_eq!(ledger.writes.len(), WRITES_MAX / 2);
        assert_eq!(ledger.total_bytes(), WRITES_MAX as u64);
        ledger.reconcile(START_MS + WRITE_WINDOW_MILLIS, |_| None);
        assert_eq!(ledger.total_bytes(), 0);
    }

    /// An attacker commits a small record for each large write.
    #[test]
    fn small_commit_does_not_release_a_large_write() {
        let mut ledger = ledger_with(10, 50);
        ledger.reconcile(START_MS, |_| Some(1));
        ledger.reconcile(START_MS, |_| Some(1));
        assert_eq!(ledger.total_bytes(), 490);
    }

    #[test]
    fn commit_releases_only_the_shards_on_this_node() {
        let code = Code::new(2, 1).expect("a valid code");
        let stripe = StripeRecord {
            stripe_bytes: 2 * GIB,
            salt: Default::default(),
            shard_root: Digest([0; 32]),
            placement: (1..=3).map(|number| VolumeId([number; 16])).collect(),
            persisted: 0b111,
        };
        let is_local = |volume| volume == VolumeId([2; 16]);
        assert_eq!(local_bytes(code, &[stripe], is_local), GIB);
    }

    /// An attacker keeps sending shards under the ID of a write that has been committed.
    #[test]
    fn commit_does_not_release_surplus_shards() {
        let mut ledger = ledger_with(1, 50);
        ledger.add_surplus("ae/CT1".into(), 70, expiry_ms(write_id(0), START_MS));
        ledger.reconcile(START_MS, |_| Some(u64::MAX));
        assert_eq!(ledger.total_bytes(), 70);
    }

    #[test]
    fn failed_shards_do_not_count() {
        let mut ledger = ledger_with(1, 50);
        ledger.refund(write_id(0), 50);
        assert_eq!(ledger.total_bytes(), 0);
    }

    #[test]
    fn upload_through_a_node_counts_against_the_calling_certificate() {
        let node = Principal::Node("a1".parse().expect("a name"));
        let gateway = Principal::Gateway("east".to_owned());
        let actor = Actor {
            principal: Some(gateway.clone()),
            client: "ae/CT1".to_owned(),
            ..Actor::default()
        };
        let expected = Sender {
            certificate: &gateway,
            client: "ae/CT1",
        };
        assert_eq!(Sender::of(&node, Some(&actor)), Some(expected));
        assert_eq!(Sender::of(&node, None), None);
    }

    #[test]
    fn gateway_cannot_charge_another_certificate() {
        let gateway = Principal::Gateway("east".to_owned());
        let actor = Actor {
            principal: Some(Principal::Gateway("west".to_owned())),
            ..Actor::default()
        };
        let sender = Sender::of(&gateway, Some(&actor)).expect("a gateway is a sender");
        assert_eq!(*sender.certificate, gateway);
    }
}
