//! Polls the cluster during a run: every node for its status, and the leader for the cluster's
//! health.
//!
//! # Invariants
//!
//! - A node that does not respond in time counts as unresponsive, and nothing else is assumed about
//!   it.
//! - Each observation records when it started, so that a state from before a fault is never
//!   mistaken for the state after it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use futures::future::join_all;
use pacsvault_model::{
    health::{RedundancyMargin, report::Health},
    ids::{LogIndex, NodeId},
    layout::NodeState,
};
use pacsvault_ports::peer::{
    Class, ErrorCode, Freshness, NodeStatus, Peer, Reply, Request, RequestError, Target,
};
use pacsvault_testkit::{Operator, operator::outstanding_repairs};
use tokio::{runtime::Handle, task::JoinHandle};

use crate::record::LeaderChange;

const STATUS_TIMEOUT: Duration = Duration::from_millis(800);
/// The timeout for the health and layout requests to the leader.
const HEALTH_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The delay between the end of one poll and the start of the next.
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// The result of one poll of the cluster.
#[derive(Debug, Clone, Default)]
pub struct Observation {
    /// When the poll started, in milliseconds since the start of the run.
    pub started_ms: u64,
    /// When the poll finished, in milliseconds since the start of the run.
    pub finished_ms: u64,
    /// The leader that the nodes reported for `term`, or `None` if no node reported a leader or
    /// that leader did not respond.
    pub leader: Option<String>,
    /// The highest term for which a node reported a leader.
    pub term: u64,
    /// The nodes that responded to the status request.
    pub responding: BTreeSet<String>,
    /// The applied log index and the catalog digest of each responding node.
    pub applied: BTreeMap<String, (LogIndex, String)>,
    /// The nodes that are up according to the layout. The set is empty if the layout could not be
    /// fetched.
    pub up: BTreeSet<String>,
    /// The active cluster version, or 0 if the layout could not be fetched.
    pub cluster_version: u32,
    /// The binary versions that the nodes reported.
    pub binary_versions: BTreeSet<String>,
    /// The `(term, leader)` pairs that the nodes reported.
    pub reported_leaders: BTreeSet<(u64, NodeId)>,
    /// The readable content bytes that tolerate 0, 1, 2, and 3 or more additional failures.
    pub bytes_by_failures_tolerated: Option<[u64; 4]>,
    /// The content bytes that cannot be read until a node returns.
    pub unreadable_bytes: Option<u64>,
    /// The content bytes that do not meet their durability target.
    pub bytes_below_target: Option<u64>,
    /// Why the cluster is not known to be fully redundant, or `None` if it is.
    pub degraded_reason: Option<String>,
}

/// Polls the nodes of a cluster and keeps the results.
pub struct ClusterObserver {
    peer: Arc<dyn Peer>,
    addresses: Mutex<BTreeMap<String, String>>,
    started_at: Instant,
    observations: Mutex<Vec<Observation>>,
    runtime: Handle,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ClusterObserver {
    /// Creates an observer that sends its requests through `peer`. Times are measured from
    /// `started_at`.
    pub fn new(peer: Arc<dyn Peer>, started_at: Instant, runtime: Handle) -> Self {
        Self {
            peer,
            addresses: Mutex::default(),
            started_at,
            observations: Mutex::default(),
            runtime,
        }
    }

    /// Replaces the nodes to poll. `addresses` maps node names to addresses.
    pub fn set_addresses(&self, addresses: BTreeMap<String, String>) {
        *lock(&self.addresses) = addresses;
    }

    /// Returns the milliseconds since the start of the run.
    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Spawns a task that polls the cluster until `stop` is set.
    pub fn spawn_poller(self: &Arc<Self>, stop: Arc<AtomicBool>) -> JoinHandle<()> {
        let observer = self.clone();
        self.runtime.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let observation = observer.poll().await;
                observer.record(observation);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
    }

    pub(crate) fn record(&self, observation: Observation) {
        lock(&self.observations).push(observation);
    }

    pub fn observations(&self) -> Vec<Observation> {
        lock(&self.observations).clone()
    }

    /// Returns the latest observation, or an empty one if no poll has completed.
    pub fn latest(&self) -> Observation {
        lock(&self.observations).last().cloned().unwrap_or_default()
    }

    /// Returns the observations that started at or after `at_ms`.
    pub fn since(&self, at_ms: u64) -> Vec<Observation> {
        lock(&self.observations)
            .iter()
            .filter(|observation| observation.started_ms >= at_ms)
            .cloned()
            .collect()
    }

    /// Returns each observed change of leader or term, in order.
    pub fn leader_changes(&self) -> Vec<LeaderChange> {
        let mut changes: Vec<LeaderChange> = Vec::new();
        for observation in lock(&self.observations).iter() {
            let current = (&observation.leader, observation.term);
            if changes
                .last()
                .is_none_or(|last| (&last.node, last.term) != current)
            {
                changes.push(LeaderChange {
                    at_ms: observation.finished_ms,
                    node: observation.leader.clone(),
                    term: observation.term,
                });
            }
        }
        changes
    }

    async fn poll(&self) -> Observation {
        let started_ms = self.now_ms();
        let addresses = lock(&self.addresses).clone();
        let requests = addresses.iter().map(|(name, address)| async move {
            let response = self
                .call(name, address, Request::Status, STATUS_TIMEOUT)
                .await;
            match response {
                Ok(Reply::Status(status)) => Some((name.clone(), status)),
                _ => None,
            }
        });
        let statuses: BTreeMap<String, Box<NodeStatus>> =
            join_all(requests).await.into_iter().flatten().collect();
        let highest_term_status = statuses
            .values()
            .filter(|status| status.leader.is_some())
            .max_by_key(|status| status.term);
        let (leader_id, term) =
            highest_term_status.map_or((None, 0), |status| (status.leader, status.term.0));
        let leader = statuses
            .iter()
            .find(|(_, status)| leader_id.is_some() && status.node == leader_id);
        let mut observation = Observation {
            started_ms,
            leader: leader.map(|(name, _)| name.clone()),
            term,
            responding: statuses.keys().cloned().collect(),
            degraded_reason: Some("there is no leader".to_owned()),
            ..Observation::default()
        };
        for (name, status) in &statuses {
            observation
                .reported_leaders
                .extend(status.leader.map(|leader| (status.term.0, leader)));
            observation.applied.insert(
                name.clone(),
                (status.applied, status.state_digest.to_string()),
            );
            observation
                .binary_versions
                .insert(status.binary_version.clone());
        }
        if let Some(name) = &observation.leader.clone()
            && let Some(address) = addresses.get(name)
        {
            self.poll_leader(name, address, &mut observation).await;
        }
        observation.finished_ms = self.now_ms();
        observation
    }

    async fn poll_leader(&self, name: &str, address: &str, observation: &mut Observation) {
        let layout_request = Request::GetLayout(Freshness::AtLeast(LogIndex(0)));
        let (health, layout) = tokio::join!(
            self.call(name, address, Request::Health, HEALTH_TIMEOUT),
            self.call(name, address, layout_request, HEALTH_TIMEOUT)
        );
        if let Ok(Reply::GetLayout(layout)) = layout {
            let up = layout
                .nodes
                .values()
                .filter(|node| node.state == NodeState::Up);
            observation.up = up.map(|node| node.name.to_string()).collect();
            observation.cluster_version = layout.cluster_version;
        }
        match health {
            Ok(Reply::Health(health)) => {
                let (readable, unreadable) = bytes_by_margin(&health);
                observation.bytes_by_failures_tolerated = Some(readable);
                observation.unreadable_bytes = Some(unreadable);
                observation.bytes_below_target = Some(health.below_target.content_bytes);
                observation.degraded_reason = outstanding_repairs(&health);
            }
            Ok(_) => {}
            Err(error) => {
                observation.degraded_reason = Some(format!(
                    "cannot get the cluster health from the leader: {error}"
                ))
            }
        }
    }

    async fn call(
        &self,
        name: &str,
        address: &str,
        request: Request,
        timeout: Duration,
    ) -> Result<Reply, RequestError> {
        let target = Target {
            address: address.to_owned(),
            name: name.parse().ok(),
        };
        self.peer.call(&target, request, timeout).await
    }

    /// Runs `future` to completion on the observer's runtime.
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// Requests the number of stripes under repair from the last observed leader. Returns `None` if
    /// there is no leader or the request fails.
    pub fn stripes_under_repair(&self) -> Option<u64> {
        match self.call_node(&self.latest().leader?, Request::Health, HEALTH_TIMEOUT) {
            Ok(Reply::Health(health)) => Some(health.in_progress),
            Ok(_) | Err(_) => None,
        }
    }
}

impl Operator for ClusterObserver {
    fn node_names(&self) -> Vec<String> {
        let leader = self.latest().leader;
        let others = lock(&self.addresses)
            .keys()
            .filter(|name| Some(*name) != leader.as_ref())
            .cloned()
            .collect();
        [Vec::from_iter(leader), others].concat()
    }

    fn call_node(
        &self,
        name: &str,
        request: Request,
        timeout: Duration,
    ) -> Result<Reply, RequestError> {
        let address = lock(&self.addresses).get(name).cloned();
        let unknown_node_error = || {
            RequestError::new(
                Class::NotFound,
                ErrorCode::NoKnownNodes,
                format!("node {name} does not exist"),
            )
        };
        self.runtime.block_on(self.call(
            name,
            &address.ok_or_else(unknown_node_error)?,
            request,
            timeout,
        ))
    }
}

/// Returns the readable content bytes by the number of failures tolerated, and the unreadable
/// content bytes.
fn bytes_by_margin(health: &Health) -> ([u64; 4], u64) {
    let mut readable = [0; 4];
    let mut unreadable = 0;
    for (margin, totals) in &health.by_margin.0 {
        match margin {
            RedundancyMargin::Unreadable => unreadable += totals.content_bytes,
            RedundancyMargin::Tolerates(tolerated) => {
                readable[usize::from(*tolerated).min(3)] += totals.content_bytes
            }
        }
    }
    (readable, unreadable)
}

#[cfg(test)]
mod tests {
    use pacsvault_model::health::StripeTotals;

    use super::*;

    #[test]
    fn unreadable_bytes_are_not_counted_as_zero_margin() {
        let mut health = Health::default();
        let bytes = |content_bytes| StripeTotals {
            content_bytes,
            ..StripeTotals::default()
        };
        health
            .by_margin
            .0
            .insert(RedundancyMargin::Unreadable, bytes(7));
        health
            .by_margin
            .0
            .insert(RedundancyMargin::Tolerates(0), bytes(20));
        health
            .by_margin
            .0
            .insert(RedundancyMargin::Tolerates(5), bytes(300));
        assert_eq!(bytes_by_margin(&health), ([20, 0, 0, 300], 7));
    }
}
