//! A simulated gateway with a modality and a viewer.
//!
//! The gateway runs the production coordinator and its detection of isolation, with their default
//! settings.

use std::{sync::Arc, time::Duration};

use pacsvault_coordinator::{Coordinator, GetQuery, Options, isolation};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Principal, RequestError},
    trace_context::{Actor, TraceContext},
};
use parking_lot::{Mutex, MutexGuard};

use super::studies::{INITIAL_INSTANCES, Instance, Ledger, Study};
use crate::{
    checks::workload::Workload,
    clients::StubSigner,
    cluster::machine::HEALTHY_LATENCY_MICROS,
    env::{BlockingLatency, SimEnv},
    exec::{ClockSkew, ProcessId},
    keys::keys,
    net::HostId,
    scenario::{site_letter, site_name},
};

/// The name of every viewer starts with this text.
pub(super) const VIEWER_PREFIX: &str = "ae/VIEWER";
const MODALITY: &str = "ae/CT";
/// The longest pause of a client.
const PAUSE_MICROS_MAX: u64 = 4_000_000;
/// A quorum can still confirm a request that starts this soon after the link has failed, because
/// messages are in flight.
const IN_FLIGHT_TIME: Duration = Duration::from_millis(200);

/// The machine of a gateway.
#[derive(Clone)]
pub(super) struct GatewayHost {
    workload: Arc<Workload>,
    ledger: Arc<Mutex<Ledger>>,
    name: String,
    site: usize,
    id: HostId,
}

/// One process of a gateway.
pub(super) struct Gateway {
    pub(super) host: GatewayHost,
    pub(super) process: ProcessId,
    pub(super) coordinator: Coordinator,
    env: SharedEnv,
}

impl GatewayHost {
    pub(super) fn new(
        workload: &Arc<Workload>,
        ledger: &Arc<Mutex<Ledger>>,
        site: usize,
        number: usize,
    ) -> Self {
        let name = format!("gateway-{}{number}", site_letter(site));
        Self {
            workload: Arc::clone(workload),
            ledger: Arc::clone(ledger),
            id: workload.cluster.net.add_host(&name, site),
            name,
            site,
        }
    }

    /// Starts a gateway without clients. It knows the addresses of all nodes, and nothing else.
    pub(super) fn start(&self) -> Arc<Gateway> {
        let cluster = &self.workload.cluster;
        let process = cluster
            .sim
            .start_process(self.name.clone(), ClockSkew::default());
        let latency = BlockingLatency::new(HEALTHY_LATENCY_MICROS);
        let env: SharedEnv = Arc::new(SimEnv::new(cluster.sim.clone(), process, latency));
        let principal = Principal::Gateway("main".to_owned());
        let peer = cluster.net.peer(self.id, process, principal.clone());
        let seeds: Vec<_> = (0..cluster.machine_count())
            .map(|machine| cluster.target(machine))
            .collect();
        let mut options = Options::new(principal, seeds);
        options.site = Some(site_name(self.site));
        options.keys = keys();
        options.use_site_cache = true;
        let coordinator = Coordinator::new(options, env.clone(), peer, Arc::new(StubSigner));
        env.spawn(Box::pin(isolation::watch(coordinator.clone())));
        Arc::new(Gateway {
            host: self.clone(),
            process,
            coordinator,
            env,
        })
    }
}

impl Gateway {
    /// Starts the modality and the viewers.
    pub(super) fn start_traffic(self: &Arc<Self>) {
        self.env.spawn(Box::pin(Arc::clone(self).run_modality()));
        self.env.spawn(Box::pin(Arc::clone(self).run_viewers()));
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.host.ledger.lock()
    }

    /// Writes an instance, and checks that a receipt had a quorum.
    pub(super) async fn store(&self, instance: Instance) -> Result<(), RequestError> {
        let workload = &self.host.workload;
        let started_at = workload.cluster.sim.now();
        let write = self.coordinator.put(instance.header(), instance.content());
        on_behalf_of(MODALITY, false).attach(write).await?;
        if self.had_no_quorum(started_at) {
            workload.report_violation(format!(
                "a receipt was issued without a quorum: {instance:?}"
            ));
        }
        self.ledger().stored.insert(instance);
        workload.update_stats(|stats| stats.acked += 1);
        Ok(())
    }

    /// Reads a committed instance for a new viewer, and checks the content and the stale marker.
    pub(super) async fn read(&self, instance: Instance) -> Result<(), RequestError> {
        let workload = &self.host.workload;
        let started_at = workload.cluster.sim.now();
        let local_start = self.env.now();
        let viewer = self.new_viewer();
        let read = async {
            let download = self
                .coordinator
                .get(GetQuery::whole(instance.key()))
                .await?;
            download.bytes().await
        };
        let content = on_behalf_of(&viewer, true).attach(read).await?;
        if self
            .coordinator
            .isolation()
            .stale_since(local_start)
            .is_some()
        {
            workload.cluster.sim.hit("isolation: stale read served");
        } else if self.had_no_quorum(started_at) {
            workload.report_violation(format!("a stale read was not marked: {instance:?}"));
        }
        self.record_read(viewer, instance, &content);
        Ok(())
    }

    fn had_no_quorum(&self, started_at: Duration) -> bool {
        self.ledger()
            .is_cut_since(started_at.saturating_sub(IN_FLIGHT_TIME))
    }

    /// Returns a new name, so that the access cannot share an audit record with another one.
    fn new_viewer(&self) -> String {
        format!("{VIEWER_PREFIX}{}", self.ledger().next_number())
    }

    fn record_read(&self, viewer: String, instance: Instance, content: &[u8]) {
        let workload = &self.host.workload;
        if instance.content() != content {
            workload.report_violation(format!("a read returned wrong content: {instance:?}"));
        }
        self.ledger().served.insert(viewer, instance.study);
        workload.update_stats(|stats| stats.reads += 1);
    }

    async fn run_modality(self: Arc<Self>) {
        while !self.ledger().are_clients_stopped {
            let instance = Study::Incoming.instance(self.ledger().next_number());
            let result = self.store(instance).await;
            self.trace_and_pause("store", result).await;
        }
    }

    async fn run_viewers(self: Arc<Self>) {
        while !self.ledger().are_clients_stopped {
            let number = self.env.random() % INITIAL_INSTANCES.end;
            let result = self.read(Study::Viewed.instance(number)).await;
            self.trace_and_pause("read", result).await;
        }
    }

    async fn trace_and_pause(&self, operation: &str, result: Result<(), RequestError>) {
        let sim = &self.host.workload.cluster.sim;
        sim.event("observed", &[self.host.site as u64], || {
            format!("{operation}: {result:?}")
        });
        sim.wait(sim.random(|rng| rng.micros(0, PAUSE_MICROS_MAX)))
            .await;
    }
}

fn on_behalf_of(client: &str, allow_stale: bool) -> TraceContext {
    TraceContext::default().with_actor(Some(Actor {
        client: client.to_owned(),
        allow_stale,
        ..Actor::default()
    }))
}
