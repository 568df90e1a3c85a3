//! The probes that every node and gateway runs.
//!
//! | Probe | Target | Period in intervals | After a failure |
//! |---|---|---|---|
//! | Linearizable catalog read | The leader, through the usual path | 1 | 1/5 |
//! | Small message | Every node | 1 | 1/5 |
//! | Large message in each direction | One node of every site, in rotation | 2 to 2.5 | 1/2 until confirmed |
//!
//! The traffic of a process depends on the number of sites, and hardly on the number of nodes. A
//! host with a faulty network interface is still found quickly, because its own probes fail.
//!
//! # Invariants
//!
//! - Probes write nothing to the catalog or the volumes.
//! - At most one probe of each kind is in flight for each target.
//! - A result that is older than [`RESULT_INTERVALS_MAX`] intervals is not reported.

mod history;
mod transfer;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pacsvault_coordinator::{Coordinator, Operation};
use pacsvault_model::{
    ids::{NodeName, SiteName},
    layout::{Layout, Node, NodeState},
    wire::v1,
};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, tick, timeout},
    peer::{Call, ErrorCode, Freshness, Peer, PeerExt, RequestError, Target},
};

pub use self::transfer::respond_to_link_probe;
use self::{
    history::{History, Schedule},
    transfer::{Direction, PAYLOAD_BYTES_MAX, TransferPlan, payload},
};

/// The time after which a probe has failed.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The age, in intervals, at which a result is no longer evidence.
const RESULT_INTERVALS_MAX: u32 = 4;
/// The number of round-trip times of which the shortest is used.
const ROUND_TRIPS_MAX: usize = 3;
/// The largest payload for a link without a required throughput. It still spans many packets.
const UNTIMED_PAYLOAD_BYTES_MAX: u64 = 64 << 10;

/// The settings of a [`Prober`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeOptions {
    /// The unit of all periods. Faults are detected within a minute if it is at most 10 s.
    pub interval: Duration,
    /// The size of the large probe. It is doubled, up to 1 MiB, to confirm a problem.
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

#[derive(Default)]
struct NodeProbe {
    schedule: Schedule,
    history: History,
    round_trips: VecDeque<Duration>,
    /// The throughput that the link to the node must have.
    min_throughput_bytes_per_s: u64,
}

impl NodeProbe {
    /// Returns the shortest recent round-trip time, unless the latest probe failed.
    fn round_trip(&self) -> Option<Duration> {
        let shortest = self.round_trips.iter().copied().min();
        shortest.filter(|_| self.history.is_passing())
    }
}

#[derive(Default)]
struct SiteProbe {
    schedule: Schedule,
    /// The node to which the results apply.
    partner: Option<NodeName>,
    sent: Direction,
    received: Direction,
}

impl SiteProbe {
    fn is_suspect(&self) -> bool {
        self.sent.history.is_suspect() || self.received.history.is_suspect()
    }

    fn is_passing(&self) -> bool {
        self.sent.history.is_passing() && self.received.history.is_passing()
    }
}

impl Prober {
    /// Creates a prober without starting it.
    pub fn new(env: SharedEnv, peer: Arc<dyn Peer>, options: ProbeOptions) -> Arc<Self> {
        Arc::new(Self {
            env,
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
        let pings = state.nodes.iter().filter_map(|(node, probe)| {
            Some(v1::PingEvidence {
                node: node.to_string(),
                error_code: probe.history.error_code(oldest)?,
                round_trip_micros: probe
                    .round_trip()
                    .and_then(|round_trip| u64::try_from(round_trip.as_micros()).ok()),
            })
        });
        let transfers = state.sites.values().filter_map(|probe| {
            let partner = probe.partner.as_ref()?;
            Some(v1::TransferEvidence {
                node: partner.to_string(),
                sent: probe.sent.result(oldest),
                received: probe.received.result(oldest),
                min_throughput_bytes_per_s: state.nodes.get(partner)?.min_throughput_bytes_per_s,
            })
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
            let probe = state.nodes.entry(node.name.clone()).or_default();
            if probe.schedule.try_start(now) {
                probes.push(Box::pin(self.clone().ping(node.clone())));
            }
            let reachable = reachable_by_site.entry(&node.site).or_default();
            if probe.history.is_passing() {
                reachable.push(node);
            }
        }
        state
            .sites
            .retain(|site, _| reachable_by_site.contains_key(site));
        for (site, reachable) in reachable_by_site {
            if let Some((partner, plan)) = self.plan_transfer(&mut state, site, &reachable) {
                probes.push(Box::pin(self.clone().probe_site(partner, plan)));
            }
        }
        probes
    }

    /// Starts the large probe of `site` if it is due. The probe stays with a node that has a
    /// problem, and otherwise moves to the next of the `reachable` nodes.
    fn plan_transfer(
        &self,
        state: &mut State,
        site: &SiteName,
        reachable: &[&Node],
    ) -> Option<(Node, TransferPlan)> {
        let probe = state.sites.entry(site.clone()).or_default();
        let previous = probe
            .partner
            .as_ref()
            .and_then(|name| state.nodes.get(name));
        if previous.is_none_or(|node| node.history.is_failing()) {
            // The results for a node that is down do not describe the link.
            probe.partner = None;
            probe.sent = Direction::default();
            probe.received = Direction::default();
            probe.schedule.expedite();
        }
        if reachable.is_empty() || !probe.schedule.try_start(self.env.now().0) {
            return None;
        }
        let position = reachable
            .iter()
            .position(|node| Some(&node.name) == probe.partner.as_ref());
        let index = match position {
            Some(index) => index + usize::from(probe.is_passing()),
            None => usize::try_from(self.env.random() >> 32).unwrap_or_default(),
        };
        let partner = reachable[index % reachable.len()];
        probe.partner = Some(partner.name.clone());
        let node = state.nodes.entry(partner.name.clone()).or_default();
        let size_bytes = if node.min_throughput_bytes_per_s == 0 {
            self.options.payload_bytes.min(UNTIMED_PAYLOAD_BYTES_MAX)
        } else if probe.is_suspect() {
            // Scheduling delays distort the measurement of a larger payload less.
            self.options.payload_bytes.saturating_mul(2)
        } else {
            self.options.payload_bytes
        };
        let plan = TransferPlan {
            size_bytes: size_bytes.min(PAYLOAD_BYTES_MAX),
            round_trip: node.round_trip().unwrap_or_default(),
            min_throughput_bytes_per_s: node.min_throughput_bytes_per_s,
        };
        Some((partner.clone(), plan))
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

    async fn ping(self: Arc<Self>, node: Node) {
        let started_at = self.env.now().0;
        let response = self.timed_call(&node, v1::PingRequest {}).await;
        let mut state = self.state();
        let probe = state.nodes.entry(node.name).or_default();
        if let Ok((response, round_trip)) = response {
            probe.round_trips.push_front(round_trip);
            probe.round_trips.truncate(ROUND_TRIPS_MAX);
            probe.min_throughput_bytes_per_s = response
                .min_throughput_bytes_per_s
                .min(self.options.min_throughput_bytes_per_s);
        }
        let result = response.map(|_| ());
        probe.history.record(self.env.now().0, result);
        probe
            .schedule
            .finish(started_at + self.period_after(result));
    }

    async fn probe_site(self: Arc<Self>, partner: Node, plan: TransferPlan) {
        let started_at = self.env.now().0;
        let (sent, received) = futures::join!(
            self.transfer(&partner, plan.size_bytes, 0),
            self.transfer(&partner, 0, plan.size_bytes),
        );
        let now = self.env.now().0;
        let mut state = self.state();
        let probe = state.sites.entry(partner.site).or_default();
        probe.sent.record(now, plan, sent);
        probe.received.record(now, plan, received);
        // The random part keeps the probes of different processes from competing for a link.
        let interval = self.options.interval;
        let jitter =
            interval / 2_000 * u32::try_from(self.env.random() % 1_000).unwrap_or_default();
        let period = if probe.is_suspect() {
            interval / 4
        } else {
            interval * 2
        };
        probe.schedule.finish(started_at + period + jitter);
    }

    async fn transfer(
        &self,
        node: &Node,
        request_bytes: u64,
        response_bytes: u64,
    ) -> Result<Duration, ErrorCode> {
        let request = v1::ProbeLinkRequest {
            response_bytes,
            payload: payload(request_bytes),
        };
        let (_, elapsed) = self.timed_call(node, request).await?;
        Ok(elapsed)
    }

    async fn timed_call<C: Call>(
        &self,
        node: &Node,
        call: C,
    ) -> Result<(C::Reply, Duration), ErrorCode> {
        let target = Target {
            address: node.address.clone(),
            name: Some(node.name.clone()),
        };
        let started_at = self.env.now().0;
        // The total duration is limited even if the transfer is making progress.
        let response = self.peer.invoke(&target, call, PROBE_TIMEOUT);
        let reply = timeout(self.env.as_ref(), PROBE_TIMEOUT, response)
            .await
            .ok_or(ErrorCode::Timeout)?
            .map_err(|error| error.code)?;
        Ok((reply, self.env.now().0.saturating_sub(started_at)))
    }

    fn period_after(&self, result: Result<(), ErrorCode>) -> Duration {
        match result {
            Ok(()) => self.options.interval,
            Err(_) => self.options.interval / 8,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn operation_evidence(coordinator: &Coordinator, operation: Operation) -> v1::OperationEvidence {
    let counts = coordinator.operations().counts(operation);
    v1::OperationEvidence {
        succeeded: counts.succeeded,
        failed: counts.failed,
        degraded: counts.degraded,
        stuck: counts.stuck,
        last_error_code: counts
            .last_error
            .map(|code| code.to_string())
            .unwrap_or_default(),
    }
}
