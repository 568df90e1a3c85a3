//! Delivers the reports of stored requests, and retries those that could not be delivered or were
//! deferred.
//!
//! Each gateway keeps its own retry schedule in memory, so a retry writes nothing to the cluster.
//! Two gateways can occasionally send the same report, which is harmless.
//!
//! # Invariants
//!
//! - A request is read only when its report is about to be sent. At most one request per peer is in
//!   memory for that purpose, and it is charged to the memory budget.
//! - A report is sent only to a peer that is currently allowed to request storage commitment in the
//!   tenant of the request.
//! - An unreachable peer delays only its own reports.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt, stream};
use pacsvault_authz::dimse::{Operation, allows};
use pacsvault_dimse::association::Association;
use pacsvault_imaging::accept::Hold;
use pacsvault_model::config::Peer;
use pacsvault_model::ids::{ObjectKey, Tenant, WallMillis};
use pacsvault_net::budget;
use pacsvault_ports::peer::{Class, RequestError};
use pacsvault_runtime::wall_now;
use parking_lot::Mutex;

use super::{
    queue::{self, Entry, PENDING_MAX, PushError},
    report::{self, Delivery, Route},
    request::{CommitmentRequest, INSTANCES_MAX},
};
use crate::{activity::RemoteSystem, gateway::Gateway};

/// The delay before a report is sent on the association of the request. Most peers release that
/// association immediately, and the delay lets them do so before the report is sent.
const SAME_ASSOCIATION_DELAY: Duration = Duration::from_millis(500);
/// How often the stored requests are checked for reports that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A poll starts no further reports to a peer after this time.
const POLL_DURATION_MAX: Duration = Duration::from_secs(30);
/// The maximum number of peers to which a poll sends reports concurrently.
const REPORT_CONCURRENCY: usize = 32;
/// The delay before a retry equals the time from the request, or from a later recovery of the
/// cluster, to the previous attempt, within these limits.
const RETRY_MIN_MS: u64 = 20_000;
const RETRY_MAX_MS: u64 = 1_800_000;
/// A request is in memory as stored, as parsed, as a data set and as an encoded report.
const COPIES_PER_REQUEST: u64 = 4;
/// The memory that the structures for one instance need while a report is built.
const OVERHEAD_BYTES_PER_INSTANCE: u64 = 1 << 10;

/// Stores storage commitment requests and delivers their reports. Clones share their state.
#[derive(Clone)]
pub struct Reporter {
    gateway: Arc<Gateway>,
    /// The locks of the listed peers that have used storage commitment, by AE title.
    locks: Arc<Mutex<HashMap<String, Arc<PeerLocks>>>>,
}

#[derive(Default)]
struct PeerLocks {
    /// Held while a request is added, so that concurrent requests cannot exceed the limits.
    push: tokio::sync::Mutex<()>,
    /// Held while a report is delivered.
    delivery: tokio::sync::Mutex<()>,
}

/// The time of this gateway's last retry of each stored request. It has at most [`PENDING_MAX`]
/// entries per peer.
type LastAttempts = HashMap<ObjectKey, WallMillis>;

impl Reporter {
    /// Creates a reporter that uses the client and the configuration of `gateway`.
    pub fn new(gateway: Arc<Gateway>) -> Self {
        Self {
            gateway,
            locks: Arc::default(),
        }
    }

    /// Sends the reports that are due, including those for requests that another gateway accepted,
    /// and deletes expired requests. Never returns.
    pub async fn run(self) {
        let mut last_attempts = LastAttempts::new();
        let mut available_volumes = 0;
        let mut recovered_at = WallMillis(0);
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            // Before the cluster is initialized, a poll would be reported as a failed search.
            let Ok(layout) = self.gateway.client.coordinator().recent_layout().await else {
                continue;
            };
            let volumes = layout.volumes.keys();
            let count = volumes.filter(|id| layout.is_available(**id)).count();
            if count > std::mem::replace(&mut available_volumes, count) {
                recovered_at = wall_now();
            }
            last_attempts = self.poll(&last_attempts, recovered_at).await;
        }
    }

    /// Durably stores a request of `peer`.
    pub(super) async fn accept(
        &self,
        peer: &Peer,
        request: &CommitmentRequest,
    ) -> Result<Entry, PushError> {
        let locks = self.locks_of(peer);
        let _push = locks.push.lock().await;
        queue::push(&self.gateway.client, peer, request).await
    }

    /// Makes the first attempt to deliver the report for a request that arrived on `association`.
    pub(super) async fn deliver_first(
        &self,
        peer: &Peer,
        entry: &Entry,
        association: Arc<Association>,
        context_id: u8,
    ) {
        if let Some(address) = &peer.address {
            drop(association);
            self.deliver(peer, entry, Route::Address(address)).await;
            return;
        }
        tokio::time::sleep(SAME_ASSOCIATION_DELAY).await;
        let route = Route::Association(association, context_id, Hold::begin());
        if !self.deliver(peer, entry, route).await {
            // There is no other way to reach the peer.
            queue::remove(&self.gateway.client, entry).await;
        }
    }

    /// Retries the reports that are due, and returns the updated `last_attempts`.
    async fn poll(&self, last_attempts: &LastAttempts, recovered_at: WallMillis) -> LastAttempts {
        let config = self.gateway.config();
        let peers: Vec<&Peer> = config
            .peers
            .values()
            .filter(|peer| allows(&peer.allow, Operation::StorageCommitment))
            .filter(|peer| self.gateway.has_keys_of(&peer.tenant))
            .collect();
        let tenants: HashSet<&Tenant> = peers.iter().map(|peer| &peer.tenant).collect();
        let mut retries = Vec::new();
        for tenant in tenants {
            let mut entries_by_prefix: HashMap<String, Vec<Entry>> = HashMap::new();
            let tenant_peers = peers.iter().filter(|peer| peer.tenant == *tenant);
            for peer in tenant_peers.clone() {
                entries_by_prefix.insert(queue::name_prefix(&peer.ae_title), Vec::new());
            }
            if let Err(error) = self
                .scan(tenant, &mut entries_by_prefix, recovered_at)
                .await
            {
                tracing::warn!(%tenant, %error, "cannot list pending storage commitment requests; will retry");
            }
            for peer in tenant_peers {
                let entries = entries_by_prefix.remove(&queue::name_prefix(&peer.ae_title));
                retries.push(self.retry(
                    peer,
                    entries.unwrap_or_default(),
                    last_attempts,
                    recovered_at,
                ));
            }
        }
        stream::iter(retries)
            .buffer_unordered(REPORT_CONCURRENCY)
            .concat()
            .await
    }

    /// Adds the stored requests of `tenant` to the lists of their peers, and deletes those that are
    /// discardable. A request whose peer has no list is skipped, because another gateway may serve
    /// that peer.
    async fn scan(
        &self,
        tenant: &Tenant,
        entries_by_prefix: &mut HashMap<String, Vec<Entry>>,
        recovered_at: WallMillis,
    ) -> Result<(), RequestError> {
        let client = &self.gateway.client;
        let mut page_token = Vec::new();
        loop {
            let page = queue::list(client, tenant, "", page_token).await?;
            for entry in page.entries {
                if entry.is_discardable(recovered_at, wall_now()) {
                    tracing::error!(key = %entry.key, size_bytes = entry.size_bytes, "discarding a storage commitment request that is too large or more than 48 hours old");
                    queue::remove(client, &entry).await;
                } else if let Some(prefix) = entry.name_prefix()
                    && let Some(entries) = entries_by_prefix.get_mut(prefix)
                    && entries.len() < PENDING_MAX
                {
                    entries.push(entry);
                }
            }
            if page.next_page_token.is_empty() {
                return Ok(());
            }
            page_token = page.next_page_token;
        }
    }

    /// Retries the due reports of one peer, and returns the last attempts for `entries`.
    async fn retry(
        &self,
        peer: &Peer,
        mut entries: Vec<Entry>,
        last_attempts: &LastAttempts,
        recovered_at: WallMillis,
    ) -> LastAttempts {
        let mut attempts = LastAttempts::new();
        let Some(address) = &peer.address else {
            return attempts;
        };
        let last_attempt_of = |entry: &Entry| {
            let last_attempt = last_attempts.get(&entry.key).copied();
            last_attempt.unwrap_or(entry.accepted_at)
        };
        entries.sort_by_key(last_attempt_of);
        let locks = self.locks_of(peer);
        let started_at = Instant::now();
        for entry in entries {
            let mut last_attempt = last_attempt_of(&entry);
            // The next poll starts only after this function has returned, so limit the time, and
            // do not wait behind a queue of first attempts. Skipped reports remain due.
            if is_due(
                entry.accepted_at.max(recovered_at),
                last_attempt,
                wall_now(),
            ) && started_at.elapsed() < POLL_DURATION_MAX
                && locks.delivery.try_lock().is_ok()
            {
                last_attempt = wall_now();
                self.deliver(peer, &entry, Route::Address(address)).await;
            }
            attempts.insert(entry.key, last_attempt);
        }
        attempts
    }

    /// Attempts to deliver a report. Returns whether the request is complete.
    async fn deliver(&self, peer: &Peer, entry: &Entry, route: Route<'_>) -> bool {
        let locks = self.locks_of(peer);
        let _delivery = locks.delivery.lock().await;
        let result = self.read_and_send(peer, entry, route).await;
        const OPERATION: &str = "storage commitment report";
        let system = RemoteSystem::peer(&peer.ae_title);
        if let Err(error) = &result {
            let next_step = match peer.address {
                Some(_) => "will retry",
                None => {
                    "to enable retries, set the peer's address with `pacsvault gateway peer set`"
                }
            };
            self.gateway.activity.record_failure(
                &system,
                OPERATION,
                &format!("{error}; {next_step}"),
            );
            metrics::counter!("pacsvault_gateway_commitment_report_failures_total").increment(1);
        }
        let is_complete = result == Ok(Delivery::Complete);
        if is_complete {
            self.gateway.activity.record_success(&system, OPERATION);
        }
        is_complete
    }

    async fn read_and_send(
        &self,
        peer: &Peer,
        entry: &Entry,
        route: Route<'_>,
    ) -> Result<Delivery, String> {
        let client = &self.gateway.client;
        // The stored size does not reveal the number of instances, so reserve enough for the most
        // that it can contain. Growing the reservation later could wait for other requests that
        // also hold memory.
        let instance_count_max = (entry.size_bytes / 3).min(INSTANCES_MAX as u64);
        let mut memory = budget::reserve(memory_bytes(entry, instance_count_max))
            .await
            .map_err(|error| error.to_string())?;
        let bytes = match queue::read(client, entry).await {
            Ok(bytes) => bytes,
            // Another gateway has delivered the report.
            Err(error) if error.class == Class::NotFound => return Ok(Delivery::Complete),
            Err(error) => return Err(error.to_string()),
        };
        match CommitmentRequest::decode(&bytes) {
            Ok(request) => {
                memory.shrink_to(memory_bytes(entry, request.references.len() as u64));
                let may_defer = peer.address.is_some() && entry.may_defer(wall_now());
                let delivery =
                    report::send(&self.gateway, peer, &request, route, may_defer).await?;
                if delivery == Delivery::Deferred {
                    tracing::info!(peer = peer.ae_title, transaction = %request.transaction, "storage commitment report deferred until its instances are fully redundant");
                    return Ok(delivery);
                }
                tracing::info!(peer = peer.ae_title, transaction = %request.transaction, "storage commitment report delivered");
            }
            Err(error) => {
                tracing::warn!(key = %entry.key, %error, "discarding an invalid stored storage commitment request");
            }
        }
        queue::remove(client, entry).await;
        Ok(Delivery::Complete)
    }

    fn locks_of(&self, peer: &Peer) -> Arc<PeerLocks> {
        let mut locks = self.locks.lock();
        locks.entry(peer.ae_title.clone()).or_default().clone()
    }
}

fn memory_bytes(entry: &Entry, instance_count: u64) -> u64 {
    COPIES_PER_REQUEST * entry.size_bytes + OVERHEAD_BYTES_PER_INSTANCE * instance_count
}

fn is_due(since: WallMillis, last_attempt: WallMillis, now: WallMillis) -> bool {
    let age_ms = last_attempt.0.saturating_sub(since.0);
    now.0.saturating_sub(last_attempt.0) >= age_ms.clamp(RETRY_MIN_MS, RETRY_MAX_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delay_grows_up_to_the_maximum() {
        for (last_attempt_ms, delay_ms) in [
            (0, RETRY_MIN_MS),
            (240_000, 240_000),
            (10 * RETRY_MAX_MS, RETRY_MAX_MS),
        ] {
            let is_due_after = |elapsed_ms| {
                let now = WallMillis(last_attempt_ms + elapsed_ms);
                is_due(WallMillis(0), WallMillis(last_attempt_ms), now)
            };
            assert!(!is_due_after(delay_ms - 1));
            assert!(is_due_after(delay_ms));
        }
    }
}
