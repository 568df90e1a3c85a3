//! Sends a gateway's heartbeats, maintains its registration, and publishes its readiness.
//!
//! # Invariants
//!
//! - An unresponsive node does not delay the heartbeats to other nodes.
//! - At most [`HEARTBEAT_TIMEOUT`] / [`PAUSE_MIN`] heartbeats to one node are in flight.
//! - No registration is sent after the deregistration.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use pacsvault_coordinator::{Coordinator, Operation};
use pacsvault_model::{
    config::ClusterConfig,
    ids::{SiteName, WallMillis},
    layout::{Layout, NodeState},
    wire::v1::{self, RegistrationChange},
};
use pacsvault_ports::{
    env::{MonoTime, SharedEnv, timeout},
    peer::{Class, ErrorCode, Peer, PeerExt, RequestError, Target, Warning},
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::readiness::{
    Readiness, Responses, TRANSFERS_LOST, check_isolation, check_transfers, temporary,
};
use super::tasks::{Task, Tasks};
use crate::Prober;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest pause before an additional heartbeat, which reports a change or tests for recovery.
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// How long a write waits for a gateway that is not ready, in case the cause has just ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an isolation that has ended keeps the gateway ready, until heartbeats report the leader.
const RECONNECTION_GRACE: Duration = Duration::from_secs(6);

/// The identity and the dependencies of a [`GatewayMonitor`].
pub struct GatewayOptions {
    /// Distinguishes this process from others with the same certificate. It should stay the same
    /// across a restart.
    pub instance: String,
    pub site: Option<SiteName>,
    pub env: SharedEnv,
    pub peer: Arc<dyn Peer>,
    pub coordinator: Coordinator,
    /// The source of probe results. The caller runs it.
    pub prober: Arc<Prober>,
    /// The configured endpoints.
    pub seeds: Vec<Target>,
    /// Called before each heartbeat. It must not block.
    pub local_state: Box<dyn Fn() -> LocalState + Send + Sync>,
}

/// The facts about a gateway that only its process knows.
#[derive(Debug, Clone, Default)]
pub struct LocalState {
    /// The expiry time of the certificate with which the gateway connects to the nodes.
    pub certificate_expiry: Option<WallMillis>,
    pub warnings: Vec<Warning>,
}

/// Reports one gateway to the cluster. Run [`GatewayMonitor::run`] as a task.
pub struct GatewayMonitor {
    options: GatewayOptions,
    state: Mutex<State>,
    readiness: watch::Sender<Readiness>,
    /// Has the default values until a node has sent the configuration.
    config: watch::Sender<Arc<ClusterConfig>>,
    task_arrived: Notify,
    /// Requests a heartbeat before the end of the interval.
    wake: Notify,
    /// Held during a change of the registration.
    registration_lock: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct State {
    responses: Responses,
    layout: Option<Arc<Layout>>,
    local: LocalState,
    /// The capabilities according to the probes with large messages.
    transfers: Option<Readiness>,
    /// The reason why the catalog rejected the last registration.
    registration_error: Option<RequestError>,
    is_stopping: bool,
    /// Identifies the configuration in use, once there is one.
    config_changed_millis: Option<u64>,
    /// The reason why the latest configuration could not be used.
    config_warning: Option<Warning>,
    tasks: Tasks,
}

impl GatewayMonitor {
    /// Creates a monitor, which is not ready until nodes have responded to it.
    pub fn new(options: GatewayOptions) -> Arc<Self> {
        let state = State::default();
        let readiness = Readiness::from_condition(state.responses.check_catalog());
        Arc::new(Self {
            options,
            state: Mutex::new(state),
            readiness: watch::Sender::new(readiness),
            wake: Notify::new(),
            config: watch::Sender::default(),
            task_arrived: Notify::new(),
            registration_lock: tokio::sync::Mutex::new(()),
        })
    }

    /// Returns what the gateway can currently do.
    pub fn readiness(&self) -> Readiness {
        self.readiness.borrow().clone()
    }

    /// Returns the cluster configuration and its updates. The gateway must not serve requests before
    /// [`GatewayMonitor::configured`] has completed.
    pub fn config(&self) -> watch::Receiver<Arc<ClusterConfig>> {
        self.config.subscribe()
    }

    /// Waits until a node has sent the cluster configuration.
    pub async fn configured(&self) {
        let mut updates = self.config();
        if self.state().config_changed_millis.is_none() {
            // The wait cannot fail, because `self` owns the sender.
            let _ = updates.changed().await;
        }
    }

    /// Waits for a task that an administrator has requested.
    pub async fn next_task(&self) -> Task {
        loop {
            if let Some(task) = self.state().tasks.start_next() {
                return task;
            }
            self.task_arrived.notified().await;
        }
    }

    /// Sends the next heartbeat early.
    pub fn report_soon(&self) {
        self.wake.notify_one();
    }

    /// Lets a write fail early if the gateway is not ready or its site is isolated.
    ///
    /// A gateway that can only read admits the write, because it may use another profile than the
    /// default one, and the coordinator reports those failures promptly.
    ///
    /// # Errors
    ///
    /// Returns the reason why the gateway cannot store, unless an immediate heartbeat shows that it
    /// has recovered.
    pub async fn admit_write(&self) -> Result<(), RequestError> {
        let coordinator = &self.options.coordinator;
        if let Err(error) = coordinator.isolation().check_connected() {
            coordinator
                .operations()
                .record_error(Operation::Store, &error);
            return Err(error);
        }
        let readiness = self.readiness();
        // A write can succeed over a link that is too slow for the probes.
        if readiness.is_ready()
            || readiness
                .store
                .is_err_and(|error| error.code == TRANSFERS_LOST)
        {
            return Ok(());
        }
        self.wake.notify_one();
        let mut changes = self.readiness.subscribe();
        let recovery = async { changes.wait_for(Readiness::is_ready).await.is_ok() };
        match timeout(self.options.env.as_ref(), RECOVERY_TIMEOUT, recovery).await {
            Some(true) => Ok(()),
            Some(false) | None => self.readiness().store.inspect_err(|error| {
                self.options
                    .coordinator
                    .operations()
                    .record_error(Operation::Store, error);
            }),
        }
    }

    /// Sends heartbeats until [`GatewayMonitor::deregister`] is called.
    pub async fn run(self: Arc<Self>) {
        let env = self.options.env.clone();
        let mut next_round = Duration::ZERO;
        loop {
            // This waits only until the first layout has been fetched.
            let layout = timeout(
                env.as_ref(),
                HEARTBEAT_TIMEOUT,
                self.options.coordinator.layout(),
            )
            .await;
            let local = (self.options.local_state)();
            let evidence = self.evidence();
            {
                let mut state = self.state();
                if state.is_stopping {
                    return;
                }
                state.layout = layout.and_then(Result::ok);
                state.local = local;
                state.transfers = state
                    .layout
                    .as_deref()
                    .map(|layout| check_transfers(layout, &evidence));
                if env.now().0 >= next_round {
                    next_round = env.now().0 + HEARTBEAT_INTERVAL;
                    state.responses.start_round();
                }
            }
            self.publish_readiness();
            let heartbeat = self.heartbeat();
            for target in self.targets() {
                env.spawn(Box::pin(self.clone().report_to(target, heartbeat.clone())));
            }
            env.sleep(PAUSE_MIN).await;
            let remaining = next_round.saturating_sub(env.now().0);
            timeout(env.as_ref(), remaining, self.wake.notified()).await;
        }
    }

    /// Stops the heartbeats and removes the gateway from the registry. Call this at the start of a
    /// graceful shutdown.
    ///
    /// # Errors
    ///
    /// Fails if no node confirms the removal. The cluster may then report the gateway as missing.
    pub async fn deregister(&self) -> Result<(), RequestError> {
        self.state().is_stopping = true;
        let _registration = self.registration_lock.lock().await;
        let heartbeat = self.heartbeat();
        let targets = self.targets();
        let mut requests = Vec::new();
        for target in &targets {
            requests.push(self.send(target, &heartbeat, RegistrationChange::Deregister));
        }
        let results = join_all(requests).await;
        results
            .into_iter()
            .map(|result| result.map(drop))
            .reduce(Result::or)
            .unwrap_or(Ok(()))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn targets(&self) -> Vec<Target> {
        let Some(layout) = self.state().layout.clone() else {
            return self.options.seeds.clone();
        };
        let members = layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed);
        members
            .map(|node| Target {
                address: node.address.clone(),
                name: Some(node.name.clone()),
            })
            .collect()
    }

    fn evidence(&self) -> v1::ProcessEvidence {
        let options = &self.options;
        let site = options.site.as_ref().map_or("", SiteName::as_str);
        options
            .prober
            .evidence(&options.instance, site, Some(&options.coordinator))
    }

    fn heartbeat(&self) -> v1::GatewayHeartbeat {
        let options = &self.options;
        let mut evidence = self.evidence();
        let readiness = self.readiness();
        let state = self.state();
        let mut warnings = state.local.warnings.clone();
        warnings.extend(state.config_warning.clone());
        // The nodes report missing recovery shares, and a gateway's keyring is not affected by them.
        let key_warnings = options.coordinator.keys().warnings().into_iter();
        warnings.extend(key_warnings.filter(|warning| warning.code != ErrorCode::KeysNotExported));
        evidence.warnings = warnings
            .into_iter()
            .map(|warning| v1::Warning {
                code: warning.code.to_string(),
                message: warning.message,
                action: warning.action,
            })
            .collect();
        let keyring = options.coordinator.keys().for_read().ok();
        let registration_problem = state
            .registration_error
            .as_ref()
            .map(|error| error.message.clone());
        v1::GatewayHeartbeat {
            evidence: Some(evidence),
            binary_version: env!("CARGO_PKG_VERSION").to_owned(),
            keyring: keyring.map(|keyring| keyring.state()),
            certificate_expiry_millis: state.local.certificate_expiry.map(|time| time.0),
            can_store: readiness.store.is_ok(),
            can_read: readiness.read.is_ok(),
            problem: readiness
                .problem()
                .or(registration_problem)
                .unwrap_or_default(),
        }
    }

    async fn send(
        &self,
        target: &Target,
        heartbeat: &v1::GatewayHeartbeat,
        change: RegistrationChange,
    ) -> Result<v1::SendGatewayHeartbeatResponse, RequestError> {
        let config_changed_millis = self.state().config_changed_millis;
        let task_results = self.state().tasks.results_for(&target.address);
        let request = Box::new(v1::SendGatewayHeartbeatRequest {
            config_changed_millis,
            task_results,
            heartbeat: Some(heartbeat.clone()),
            change: change.into(),
        });
        let call = self.options.peer.invoke(target, request, HEARTBEAT_TIMEOUT);
        // The transport limits only the time without progress.
        let response = timeout(self.options.env.as_ref(), HEARTBEAT_TIMEOUT, call).await;
        let no_response = || {
            temporary(
                ErrorCode::Timeout,
                format!("no response from {}", target.address),
            )
        };
        Ok(*response.ok_or_else(no_response)??)
    }

    /// Sends one heartbeat, and registers through the same node if that is necessary.
    async fn report_to(self: Arc<Self>, target: Target, heartbeat: v1::GatewayHeartbeat) {
        let reported_millis = self.state().config_changed_millis;
        let mut result = self
            .send(&target, &heartbeat, RegistrationChange::Unspecified)
            .await;
        if let Ok(response) = &mut result {
            if let Some(configuration) = response.configuration.take() {
                self.adopt(configuration, reported_millis);
            }
            let mut state = self.state();
            // A result must not suggest that the gateway uses the current configuration.
            if state.config_warning.is_none() {
                state.tasks.update(
                    &target.address,
                    std::mem::take(&mut response.tasks),
                    self.options.env.now().0,
                );
                self.task_arrived.notify_one();
            }
        }
        let must_register = result
            .as_ref()
            .is_ok_and(|response| response.has_leader && !response.is_registered);
        self.state().responses.record(&target.address, result);
        self.publish_readiness();
        if !must_register {
            return;
        }
        let Ok(_registration) = self.registration_lock.try_lock() else {
            return;
        };
        if self.state().is_stopping {
            return;
        }
        let result = self
            .send(&target, &self.heartbeat(), RegistrationChange::Register)
            .await;
        self.state().registration_error = result.err().filter(|error| error.class == Class::Reject);
    }

    /// Uses a configuration that a node has sent in place of the one changed at `reported_millis`,
    /// unless a faster response has already brought a newer one.
    fn adopt(&self, configuration: v1::Configuration, reported_millis: Option<u64>) {
        let mut state = self.state();
        let changed_millis = Some(configuration.changed_millis);
        if state.config_changed_millis != reported_millis
            && changed_millis <= state.config_changed_millis
        {
            return;
        }
        let version = configuration.version;
        match ClusterConfig::try_from(configuration) {
            Ok(config) => {
                tracing::info!(version, "using the cluster configuration");
                state.config_changed_millis = changed_millis;
                state.config_warning = None;
                self.config.send_replace(config.into());
            }
            Err(error) => {
                let text =
                    format!("cannot use version {version} of the cluster configuration: {error}");
                state.config_warning = Some(Warning::new(
                    ErrorCode::InvalidConfig,
                    text,
                    "upgrade the gateway",
                ));
            }
        }
    }

    fn publish_readiness(&self) {
        let mut state = self.state();
        let current = self.assess(&mut state);
        let previous = self.readiness.send_replace(current.clone());
        if previous.store.is_ok() != current.store.is_ok()
            || previous.read.is_ok() != current.read.is_ok()
        {
            tracing::info!(readiness = %current, "gateway readiness changed");
            self.wake.notify_one();
        }
    }

    fn assess(&self, state: &mut State) -> Readiness {
        let now = self.options.env.wall();
        // A certificate is valid until the end of its last second.
        if state
            .local
            .certificate_expiry
            .is_some_and(|expiry| expiry.0 / 1_000 < now.0 / 1_000)
        {
            let text =
                "the gateway's certificate has expired; see docs/runbooks/renew-certificates.md";
            return Readiness::from_condition(Err(temporary(ErrorCode::CertificateExpired, text)));
        }
        let catalog = Readiness::from_condition(state.responses.check_catalog());
        let keys = self.options.coordinator.keys();
        let mut keyring = match keys.for_read() {
            Ok(keyring) => state.responses.check_keyring(&keyring),
            Err(error) => Readiness::from_condition(Err(error)),
        };
        keyring.store = keyring.store.and(keys.for_write().map(drop));
        let shards = match &state.layout {
            Some(layout) => state.responses.check_shards(layout),
            None => Readiness::from_condition(Err(temporary(
                ErrorCode::Unavailable,
                "the cluster layout has not been fetched yet",
            ))),
        };
        let transfers = state
            .transfers
            .clone()
            .unwrap_or(Readiness::from_condition(Ok(())));
        let connected = catalog.and(keyring.clone()).and(shards).and(transfers);
        let isolation = self.options.coordinator.isolation();
        let isolation = if connected.is_ready() {
            isolation.current()
        } else {
            let grace_start = self.options.env.now().0.saturating_sub(RECONNECTION_GRACE);
            isolation.latest_after(MonoTime(grace_start))
        };
        match isolation {
            Some(isolation) => check_isolation(isolation.is_serving).and(keyring),
            None => connected,
        }
    }
}
