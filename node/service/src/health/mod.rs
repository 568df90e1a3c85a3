//! Runs this node's probes, supplies its evidence, and evaluates the health of the cluster.
//!
//! # Invariants
//!
//! Supplying evidence never waits for a leader or for a write to disk, because the evidence is
//! needed most when those fail.

mod collector;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use pacsvault_consensus::Replica;
use pacsvault_coordinator::Coordinator;
use pacsvault_health::{CatalogSource, ProbeOptions, Prober};
use pacsvault_model::{
    catalog::Command,
    ids::{LogIndex, NodeName},
    layout::Layout,
    wire::v1,
};
use pacsvault_ports::{
    BoxFuture,
    env::{SharedEnv, tick},
    peer::{Freshness, NodeStatus, Peer, RequestError, check_outcomes},
    task,
};
use pacsvault_repair::lease::BadLinks;
use parking_lot::{Mutex, MutexGuard};

use self::collector::{Collector, require_layout};
use crate::{
    gateways::GatewayHeartbeats,
    identity::MemberIdentity,
    slots::{RepairSlot, ReplicaSlot},
};

/// How often a node checks whether it has become a member.
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The health monitoring of one node.
pub struct HealthMonitor {
    identity: Arc<MemberIdentity>,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<ReplicaSlot>,
    repair: Arc<RepairSlot>,
    collector: Collector,
    pub(crate) gateways: GatewayHeartbeats,
    prober: OnceLock<Arc<Prober>>,
    coordinator: OnceLock<Coordinator>,
    /// While log entries are pending, the applied index and the time at which it was first seen.
    pending_since: Mutex<Option<(LogIndex, Duration)>>,
}

impl HealthMonitor {
    pub(crate) fn new(
        identity: Arc<MemberIdentity>,
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<ReplicaSlot>,
        repair: Arc<RepairSlot>,
    ) -> Arc<Self> {
        Arc::new(Self {
            gateways: GatewayHeartbeats::new(env.clone(), replica.clone()),
            collector: Collector::new(identity.name.clone(), env.clone(), peer.clone()),
            identity,
            env,
            peer,
            replica,
            repair,
            prober: OnceLock::new(),
            coordinator: OnceLock::new(),
            pending_since: Mutex::default(),
        })
    }

    /// Sets the coordinator that serves thin clients, whose outcomes then become evidence. Only the
    /// first call has an effect.
    pub fn set_coordinator(&self, coordinator: Coordinator) {
        let _ = self.coordinator.set(coordinator);
    }

    /// Runs the probes from the time that the node is a member until it stops.
    pub async fn run(self: Arc<Self>, mut options: ProbeOptions) {
        if !self.identity.roles.storage {
            // A witness transfers no shards.
            options.min_throughput_bytes_per_s = 0;
        }
        let prober = self
            .prober
            .get_or_init(|| Prober::new(self.env.clone(), self.peer.clone(), options));
        let replica = loop {
            if let Some(replica) = self
                .replica
                .get()
                .filter(|replica| replica.layout().is_some())
            {
                break replica;
            }
            tick(self.env.as_ref(), MEMBERSHIP_POLL_INTERVAL).await;
        };
        let catalog = Arc::new(LocalCatalog {
            name: self.identity.name.clone(),
            replica: replica.clone(),
        });
        self.env
            .spawn(task::service("network probes", prober.clone().run(catalog)));
        loop {
            tick(self.env.as_ref(), options.interval).await;
            let status = replica.status();
            self.observe_log(status.applied, status.last_log);
            if let Err(error) = self.activate_new_keys(replica.as_ref()).await {
                tracing::info!(%error, "cannot activate the new key generation; will retry");
            }
        }
    }

    /// Activates this node's newest key generation once every host has it.
    async fn activate_new_keys(&self, replica: &dyn Replica) -> Result<(), RequestError> {
        let Some(Ok(keyring)) = self.coordinator.get().map(Coordinator::keyring) else {
            return Ok(());
        };
        let newest = keyring.newest_generation();
        if newest == keyring.active_generation() {
            return Ok(());
        }
        let report = self.report().await?;
        // The report can be older than the keyring.
        let mut keyrings = report.keyrings.iter().filter_map(|entry| entry.keyring);
        if report.oldest_key_generation.is_some()
            && report.awaited_keyrings.is_empty()
            && keyrings.any(|keyring| keyring.newest_generation == newest)
        {
            let command = Command::ActivateKeyGeneration(newest);
            check_outcomes(&replica.propose_own(vec![command]).await?)?;
        }
        Ok(())
    }

    /// Collects evidence from all nodes and evaluates the health checks. This takes at most three
    /// seconds, and does not need a leader.
    ///
    /// # Errors
    ///
    /// Fails if this node does not have the layout of a cluster.
    pub async fn report(&self) -> Result<v1::HealthReport, RequestError> {
        let replica = self.replica.require()?;
        self.collector.report(replica.as_ref()).await
    }

    /// Returns the links between sites for which a probe has found a problem.
    pub(crate) async fn bad_links(&self) -> BadLinks {
        // A report fails only without a layout, in which case no links are known.
        let links = self.report().await.unwrap_or_default().links;
        links
            .into_iter()
            .filter(|link| link.status() >= v1::HealthStatus::Warning)
            .filter_map(|link| Some((link.from_site.parse().ok()?, link.to_site.parse().ok()?)))
            .collect()
    }

    pub(crate) fn respond_to_ping(&self) -> v1::PingResponse {
        let options = self.prober.get().map(|prober| prober.options());
        v1::PingResponse {
            isolation: None,
            min_throughput_bytes_per_s: options.unwrap_or_default().min_throughput_bytes_per_s,
        }
    }

    /// Returns the evidence of this node, whose current status is `status`.
    pub(crate) fn evidence(&self, status: &NodeStatus) -> v1::NodeEvidence {
        let name = status.name.as_str();
        let site = status.site.as_str();
        let mut process = match self.prober.get() {
            Some(prober) => prober.evidence(name, site, self.coordinator.get()),
            None => v1::ProcessEvidence {
                name: name.to_owned(),
                site: site.to_owned(),
                ..v1::ProcessEvidence::default()
            },
        };
        let mut message = v1::StatusResponse::from(status);
        process.warnings = std::mem::take(&mut message.warnings);
        let stalled_for = self.observe_log(status.applied, status.last_log);
        let is_leader = status.leader == status.node;
        let healer = self.repair.healer().filter(|_| is_leader);
        let keyring = self
            .coordinator
            .get()
            .and_then(|coordinator| coordinator.keyring().ok());
        v1::NodeEvidence {
            status: Some(message),
            process: Some(process),
            gateways: self.gateways.evidence().ok(),
            keyring: keyring.map(|keyring| keyring.state()),
            data: healer
                .and_then(|healer| healer.health().data_evidence())
                .map(|data| v1::DataEvidence {
                    rewrites_delayed: !self.repair.rewrite_delays().is_empty(),
                    ..data
                }),
            log_stalled_millis: u64::try_from(stalled_for.as_millis()).unwrap_or(u64::MAX),
        }
    }

    /// Records the position of the Raft log, and returns how long it has had pending entries
    /// without applying any.
    fn observe_log(&self, applied: LogIndex, last_log: LogIndex) -> Duration {
        let now = self.env.now().0;
        let mut pending_since = self.pending_since();
        let since = pending_since
            .filter(|(index, _)| *index == applied && applied < last_log)
            .map_or(now, |(_, since)| since);
        *pending_since = (applied < last_log).then_some((applied, since));
        now.saturating_sub(since)
    }

    fn pending_since(&self) -> MutexGuard<'_, Option<(LogIndex, Duration)>> {
        self.pending_since.lock()
    }
}

/// Gives the prober access to the local replica.
struct LocalCatalog {
    name: NodeName,
    replica: Arc<dyn Replica>,
}

impl CatalogSource for LocalCatalog {
    fn read_layout(&self) -> BoxFuture<'_, Result<Arc<Layout>, RequestError>> {
        Box::pin(async move {
            self.replica.wait(Freshness::Linearizable).await?;
            require_layout(self.replica.as_ref())
        })
    }

    fn local_layout(&self) -> Option<Arc<Layout>> {
        self.replica.layout()
    }

    fn local_node(&self) -> Option<&NodeName> {
        Some(&self.name)
    }
}
