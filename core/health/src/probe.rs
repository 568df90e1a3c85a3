//! The probes that every node and gateway runs. The results for the network go to [`Links`].
//!
//! | Probe | Target | Period in intervals | After a failure |
//! |---|---|---|---|
//! | Linearizable catalog read | The leader, through the usual path | 1 | 1/5 |
//! | Small message | Every node | 1 | 1/5 |
//! | Small message, to test for packet loss | The nodes of a site that was late | 1/50 | |
//! | Large message in each direction without enough real traffic | One node of every site, in rotation | 2 to 2.5 | 1/2 until confirmed |
//!
//! [`Links`] chooses the size of the large message, which is only a few packets on a healthy link.
//! The traffic of a process depends on the number of sites, and hardly on the number of nodes. A
//! host with a faulty network interface is still found quickly, because its own probes fail.
//!
//! # Invariants
//!
//! - Probes write nothing to the catalog or the volumes.
//! - At most one probe of each kind is in flight for each target.
//! - A result that is older than [`RESULT_INTERVALS_MAX`] intervals is not reported.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_coordinator::{Coordinator, Operation};
use pacsvault_model::{
    ids::{NodeName, SiteName},
    layout::{Layout, Node, NodeState},
    wire::v1,
};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, tick, timeout},
    links::{Direction, History, Links, PROBE_BYTES_MAX},
    peer::{Call, Class, ErrorCode, Freshness, Peer, PeerExt, RequestError, Target},
};
use parking_lot::{Mutex, MutexGuard};

/// The time after which a probe has failed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The age, in intervals, at which a result is no longer evidence.
const RESULT_INTERVALS_MAX: u32 = 4;

/// The settings of a [`Prober`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeOptions {
    /// The unit of all periods. Faults are detected within a minute if it is at most 10 s.
    pub interval: Duration,
    /// The size of a probe that measures the throughput of a link that is not known to be slow.
    pub payload_bytes: u64,
    /// The throughput below which a link is slow, or 0 for no requirement. The lower setting of the
    /// two ends of a link applies.
    pub min_throughput_bytes_per_s: u64,
}

impl Default for ProbeOptions {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(10),
            payload_bytes: 512 << 10,
            // At 15 Mbit/s, a mammography image of 30 MiB takes 17 s to cross the link.
            min_throughput_bytes_per_s: 15_000_000 / 8,
        }
    }
}

/// The access of a process to the catalog.
pub trait CatalogSource: Send + Sync + 'static {
    /// Reads the layout linearizably.
    fn read_layout(&self) -> BoxFuture<'_, Result<Arc<Layout>, RequestError>>;

    /// Returns the layout of the local replica, if this process has one.
    fn local_layout(&self) -> Option<Arc<Layout>> {
        None
    }

    /// Returns the name of this process if it is a node, which does not probe itself.
    fn local_node(&self) -> Option<&NodeName> {
        None
    }
}

impl CatalogSource for Coordinator {
    fn read_layout(&self) -> BoxFuture<'_, Result<Arc<Layout>, RequestError>> {
        Box::pin(self.call(Freshness::Linearizable))
    }
}

/// Probes the catalog and the network from one process.
pub struct Prober {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    links: Arc<Links>,
    options: ProbeOptions,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The result of the latest successful catalog probe.
    layout: Option<Arc<Layout>>,
    catalog_schedule: Schedule,
    catalog: History,
    nodes: BTreeMap<NodeName, NodeProbe>,
    sites: BTreeMap<SiteName, SiteProbe>,
}

struct NodeProbe {
    schedule: Schedule,
    node: Node,
}

#[derive(Default)]
struct SiteProbe {
    schedule: Schedule,
    /// The node to which the results apply.
    partner: Option<NodeName>,
}

/// Determines when a probe runs next. At most one attempt is in flight.
#[derive(Debug, Default)]
struct Schedule {
    due_at: Duration,
    is_running: bool,
}

impl Schedule {
    /// Starts an attempt if one is due, and returns whether it did.
    fn try_start(&mut self, now: Duration) -> bool {
        let is_due = !self.is_running && self.due_at <= now;
        self.is_running |= is_due;
        is_due
    }

    /// Makes the next attempt due immediately.
    fn expedite(&mut self) {
        self.due_at = Duration::ZERO;
    }

    fn finish(&mut self, next_due_at: Duration) {
        self.is_running = false;
        self.due_at = next_due_at;
    }
}

impl Prober {
    /// Creates a prober without starting it.
    pub fn new(env: SharedEnv, peer: Arc<dyn Peer>, options: ProbeOptions) -> Arc<Self> {
        Arc::new(Self {
            env,
            links: peer.links(),
            peer,
            options,
            state: Mutex::default(),
        })
    }

    pub fn options(&self) -> ProbeOptions {
        self.options
    }

    /// Runs the probes until the process stops.
    pub async fn run(self: Arc<Self>, catalog: Arc<dyn CatalogSource>) {
        loop {
            for probe in self.due_probes(&catalog) {
                self.env.spawn(probe);
            }
            tick(self.env.as_ref(), self.options.interval / 10).await;
        }
    }

    /// Returns the recent results of the probes, and of the client operations of `coordinator`. The
    /// caller adds the warnings of the process.
    pub fn evidence(
        &self,
        name: &str,
        site: &str,
        coordinator: Option<&Coordinator>,
    ) -> v1::ProcessEvidence {
        let age_max = self.options.interval * RESULT_INTERVALS_MAX + PROBE_TIMEOUT;
        let oldest = self.env.now().0.saturating_sub(age_max);
        let operations = |operation| Some(operation_evidence(coordinator?, operation));
        let state = self.state();
        let pings = state
            .nodes
            .values()
            .filter_map(|probe| self.links.ping_evidence(&probe.node, oldest));
        let transfers = state.sites.values().filter_map(|probe| {
            let partner = state.nodes.get(probe.partner.as_ref()?)?;
            Some(self.links.transfer_evidence(&partner.node, oldest))
        });
        v1::ProcessEvidence {
            name: name.to_owned(),
            site: site.to_owned(),
            warnings: Vec::new(),
            stores: operations(Operation::Store),
            reads: operations(Operation::Read),
            searches: operations(Operation::Search),
            catalog: state
                .catalog
                .error_code(oldest)
                .map(|error_code| v1::ProbeResult { error_code }),
            pings: pings.collect(),
            transfers: transfers.collect(),
        }
    }

    fn due_probes(
        self: &Arc<Self>,
        catalog: &Arc<dyn CatalogSource>,
    ) -> Vec<BoxFuture<'static, ()>> {
        let now = self.env.now().0;
        let mut probes: Vec<BoxFuture<'static, ()>> = Vec::new();
        let mut state = self.state();
        if state.catalog_schedule.try_start(now) {
            probes.push(Box::pin(self.clone().probe_catalog(catalog.clone())));
        }
        let Some(layout) = catalog.local_layout().or_else(|| state.layout.clone()) else {
            return probes;
        };
        let targets: Vec<&Node> = layout
            .nodes
            .values()
            .filter(|node| {
                node.state != NodeState::Removed && Some(&node.name) != catalog.local_node()
            })
            .collect();
        state
            .nodes
            .retain(|name, _| targets.iter().any(|node| node.name == *name));
        let mut reachable_by_site: BTreeMap<&SiteName, Vec<&Node>> = BTreeMap::new();
        for node in targets {
            let probe = state
                .nodes
                .entry(node.name.clone())
                .or_insert_with(|| NodeProbe {
                    schedule: Schedule::default(),
                    node: node.clone(),
                });
            probe.node.clone_from(node);
            if self.links.wants_ping(node) {
                probe.schedule.expedite();
            }
            if probe.schedule.try_start(now) {
                probes.push(Box::pin(self.clone().ping(node.clone())));
            }
            let reachable = reachable_by_site.entry(&node.site).or_default();
            if self.links.ping_history(node).is_passing() {
                reachable.push(node);
            }
        }
        state
            .sites
            .retain(|site, _| reachable_by_site.contains_key(site));
        for (site, reachable) in reachable_by_site {
            if let Some(partner) = self.choose_partner(&mut state, site, &reachable) {
                probes.push(Box::pin(self.clone().probe_site(partner)));
            }
        }
        probes
    }

    /// Starts the large probe of `site` if it is due. The probe stays with a node that has a
    /// problem, and otherwise moves to the next of the `reachable` nodes.
    fn choose_partner(
        &self,
        state: &mut State,
        site: &SiteName,
        reachable: &[&Node],
    ) -> Option<Node> {
        let probe = state.sites.entry(site.clone()).or_default();
        let previous = probe
            .partner
            .as_ref()
            .and_then(|name| state.nodes.get(name));
        if previous.is_none_or(|previous| self.links.ping_history(&previous.node).is_failing()) {
            // The results for a node that is down do not describe the link.
            if probe.partner.take().is_some() {
                self.links.forget_probes(site);
            }
            probe.schedule.expedite();
        }
        if reachable.is_empty() || !probe.schedule.try_start(self.env.now().0) {
            return None;
        }
        let position = reachable
            .iter()
            .position(|node| Some(&node.name) == probe.partner.as_ref());
        let index = match position {
            Some(index) => {
                let histories = self.links.throughput_history(reachable[index]);
                index + usize::from(histories.iter().all(History::is_passing))
            }
            None => usize::try_from(self.env.random() >> 32).unwrap_or_default(),
        };
        let partner = reachable[index % reachable.len()];
        probe.partner = Some(partner.name.clone());
        Some(partner.clone())
    }

    async fn probe_catalog(self: Arc<Self>, catalog: Arc<dyn CatalogSource>) {
        let started_at = self.env.now().0;
        let response = timeout(self.env.as_ref(), PROBE_TIMEOUT, catalog.read_layout()).await;
        let mut state = self.state();
        let result = match response {
            Some(Ok(layout)) => {
                state.layout = Some(layout);
                Ok(())
            }
            Some(Err(error)) => Err(error.code),
            None => Err(ErrorCode::Timeout),
        };
        state.catalog.record(self.env.now().0, result);
        state
            .catalog_schedule
            .finish(started_at + self.period_after(result));
    }

    /// Pings `node` once, or for as long as its link is being tested for packet loss.
    async fn ping(self: Arc<Self>, node: Node) {
        let next_due_at = loop {
            let started_at = self.env.now().0;
            let response = self.call(&node, v1::PingRequest {}).await;
            let now = self.env.now();
            let round_trip = now.0.saturating_sub(started_at);
            match &response {
                Ok(response) => {
                    let required = response
                        .min_throughput_bytes_per_s
                        .min(self.options.min_throughput_bytes_per_s);
                    self.links.record_ping(&node, round_trip, required, now);
                }
                Err(code) => self.links.record_ping_failure(&node, *code, now),
            }
            if !self.links.wants_ping(&node) {
                break started_at + self.period_after(response.map(|_| ()));
            }
            let pause = (self.options.interval / 50).saturating_sub(round_trip);
            self.env.sleep(pause).await;
        };
        if let Some(probe) = self.state().nodes.get_mut(&node.name) {
            probe.schedule.finish(next_due_at);
        }
    }

    async fn probe_site(self: Arc<Self>, partner: Node) {
        let started_at = self.env.now().0;
        let env = self.env.as_ref();
        let payload_bytes = self.options.payload_bytes;
        let send = |bytes| self.transfer(&partner, bytes, 0);
        let receive = |bytes| self.transfer(&partner, 0, bytes);
        futures::future::join(
            self.links
                .probe(env, &partner, Direction::Send, payload_bytes, send),
            self.links
                .probe(env, &partner, Direction::Receive, payload_bytes, receive),
        )
        .await;
        // The random part keeps the probes of different processes from competing for a link.
        let interval = self.options.interval;
        let jitter =
            interval / 2_000 * u32::try_from(self.env.random() % 1_000).unwrap_or_default();
        let histories = self.links.throughput_history(&partner);
        let period = if histories.iter().any(History::is_suspect) {
            interval / 2 + jitter / 2
        } else {
            interval * 2 + jitter
        };
        let mut state = self.state();
        let probe = state.sites.entry(partner.site).or_default();
        probe.schedule.finish(started_at + period);
    }

    async fn transfer(
        &self,
        node: &Node,
        request_bytes: u64,
        response_bytes: u64,
    ) -> Result<(), ErrorCode> {
        let request = v1::ProbeLinkRequest {
            response_bytes,
            payload: payload(request_bytes),
        };
        self.call(node, request).await.map(|_| ())
    }

    async fn call<C: Call>(&self, node: &Node, call: C) -> Result<C::Reply, ErrorCode> {
        let target = Target {
            address: node.address.clone(),
            name: Some(node.name.clone()),
        };
        // The total duration is limited even if the transfer is making progress.
        let response = self.peer.invoke(&target, call, PROBE_TIMEOUT);
        timeout(self.env.as_ref(), PROBE_TIMEOUT, response)
            .await
            .ok_or(ErrorCode::Timeout)?
            .map_err(|error| error.code)
    }

    fn period_after(&self, result: Result<(), ErrorCode>) -> Duration {
        match result {
            Ok(()) => self.options.interval,
            Err(_) => self.options.interval / 8,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Serves `Monitoring.ProbeLink`.
///
/// # Errors
///
/// Fails if the requested payload is larger than 1 MiB.
pub fn respond_to_link_probe(
    request: &v1::ProbeLinkRequest,
) -> Result<v1::ProbeLinkResponse, RequestError> {
    if request.response_bytes > PROBE_BYTES_MAX {
        let message = format!("a link probe can request at most {PROBE_BYTES_MAX} bytes");
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::InvalidArgument,
            message,
        ));
    }
    Ok(v1::ProbeLinkResponse {
        payload: payload(request.response_bytes),
    })
}

/// Returns a payload of zeros. TLS prevents the network from compressing it.
fn payload(size_bytes: u64) -> Bytes {
    vec![0; usize::try_from(size_bytes).unwrap_or_default()].into()
}

fn operation_evidence(coordinator: &Coordinator, operation: Operation) -> v1::OperationEvidence {
    let counts = coordinator.operations().counts(operation);
    v1::OperationEvidence {
        succeeded: counts.succeeded,
        failed: counts.failed,
        degraded: counts.degraded,
        stuck: counts.stuck,
        history: Some(v1::Samples {
            amounts: coordinator.operations().samples(operation),
        }),
        last_error_code: counts
            .last_error
            .map(|code| code.to_string())
            .unwrap_or_default(),
    }
}
