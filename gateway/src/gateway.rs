//! The process state that all endpoints share: the cluster client, the configuration, the instance
//! index and the shutdown signal.

use std::{
    io,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use pacsvault_client::{
    Client, PutOutput,
    gateway::{self, GatewayMonitor},
};
use pacsvault_dicom::Header;
pub use pacsvault_dicom::attribute_value;
use pacsvault_dimse::connect::Destination;
use pacsvault_model::config::{ClusterConfig, Peer};
use pacsvault_model::{ids::Tenant, wire::v1};
use pacsvault_net::{budget, tls};
use pacsvault_ports::peer::{RequestError, Warning};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    activity::{ActivityLog, RemoteSystem},
    config::Config,
    instance_index::InstanceIndex,
    overload::OverloadDetector,
    viewers::Viewers,
};

/// How long an upload waits for its preliminary access check.
const ACCESS_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of a gateway toward its exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The gateway waits for the cluster configuration, and has no listeners yet.
    Starting,
    Serving,
    /// The gateway reports that it is not ready, but still accepts connections.
    ShutdownDelay,
    /// The listeners are closed, and open connections finish their work.
    Draining,
}

/// The shared state of one gateway process.
pub struct Gateway {
    pub client: Client,
    pub index: InstanceIndex,
    pub(crate) viewers: Viewers,
    pub monitor: Arc<GatewayMonitor>,
    /// The latest result of [`crate::file_checks`].
    pub file_warnings: watch::Sender<Vec<Warning>>,
    /// The settings of this host.
    pub host: Config,
    pub(crate) activity: Arc<ActivityLog>,
    pub(crate) phase: watch::Sender<Phase>,
}

impl Gateway {
    pub fn new(client: Client, host: Config) -> Arc<Self> {
        let index = InstanceIndex::new(client.clone());
        let (file_warnings, latest_warnings) = watch::channel(Vec::new());
        let overload = Mutex::new(OverloadDetector::default());
        let activity = Arc::new(ActivityLog::default());
        let monitored_activity = activity.clone();
        let monitor = gateway::monitor(&client, host.instance(), move || {
            let mut warnings: Vec<Warning> = latest_warnings.borrow().clone();
            let mut detector = overload.lock();
            warnings.extend(detector.observe(budget::exhaustion_count(), Instant::now()));
            warnings.extend(monitored_activity.warning());
            warnings
        });
        Arc::new(Self {
            client,
            index,
            viewers: Viewers::default(),
            monitor,
            file_warnings,
            host,
            activity,
            phase: watch::Sender::new(Phase::Starting),
        })
    }

    /// Returns a snapshot of the cluster configuration.
    pub fn config(&self) -> Arc<ClusterConfig> {
        self.monitor.config().borrow().clone()
    }

    /// Returns the tenant of DICOMweb clients and of DIMSE callers without a peer record.
    pub fn tenant(&self) -> &Tenant {
        &self.host.cluster.tenant
    }

    /// Returns `false` if this gateway's keyring is restricted to other tenants.
    pub(crate) fn has_keys_of(&self, tenant: &Tenant) -> bool {
        !self
            .client
            .coordinator()
            .keyring()
            .is_ok_and(|keyring| keyring.check_tenant(tenant).is_err())
    }

    /// Lets the readiness check pass. Call it once the listeners are open.
    pub fn mark_started(&self) {
        self.phase.send_replace(Phase::Serving);
    }

    /// Returns the parameters of an outgoing association with `peer`.
    pub(crate) fn destination(&self, peer: &Peer) -> Result<Destination, String> {
        let no_address = || format!("no address is configured for {}", peer.ae_title);
        Ok(Destination {
            address: peer.address.clone().ok_or_else(no_address)?,
            called_ae_title: peer.ae_title.clone(),
            calling_ae_title: self.config().dicom.ae_title.clone(),
            tls: tls::client_config(
                self.host.dicom.tls.as_ref(),
                peer.tls_ca.as_deref().map(str::as_bytes),
            )?,
        })
    }

    /// Records a failed TLS handshake. A connection that just closes, such as the probe of a load
    /// balancer, is not a failure.
    pub(crate) fn record_tls_failure(
        &self,
        address: IpAddr,
        operation: &'static str,
        error: &io::Error,
    ) {
        if error.kind() == io::ErrorKind::InvalidData {
            let system = RemoteSystem::at(&self.config(), address);
            self.activity
                .record_failure(&system, operation, &format!("TLS handshake: {error}"));
        }
    }

    /// Returns whether the endpoints must no longer accept connections.
    pub fn is_draining(&self) -> bool {
        *self.phase.borrow() == Phase::Draining
    }

    /// Resolves when the endpoints must stop accepting connections.
    pub async fn stopped(&self) {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self
            .phase
            .subscribe()
            .wait_for(|phase| *phase == Phase::Draining)
            .await;
    }

    /// Checks that the caller may write to `tenant`, so that an unauthorized upload is denied
    /// before it uses storage space.
    ///
    /// This check is only an optimization, because the cluster authorizes each write again at
    /// commit time. A timeout or any error other than a denial therefore lets the upload proceed.
    ///
    /// # Errors
    ///
    /// Returns the error if the cluster denies access.
    pub async fn check_write_access(&self, tenant: &Tenant) -> Result<(), RequestError> {
        let request = self.client.call(v1::CheckAccessRequest {
            write_tenant: tenant.to_string(),
            require_role: false,
            ..Default::default()
        });
        let response = tokio::time::timeout(ACCESS_CHECK_TIMEOUT, request).await;
        response
            .ok()
            .and_then(Result::err)
            .filter(RequestError::is_denial)
            .map_or(Ok(()), Err)
    }

    /// Updates the metrics for a stored instance. Logs a warning if the instance is malformed, or
    /// if it replaces different content with the same SOP Instance UID.
    pub fn record_stored(&self, peer: &Peer, header: &Header, output: &PutOutput) {
        metrics::counter!("pacsvault_gateway_stored_instances_total", "peer" => peer.ae_title.clone()).increment(1);
        metrics::counter!("pacsvault_gateway_stored_bytes_total", "peer" => peer.ae_title.clone())
            .increment(output.receipt.size_bytes);
        if !header.warnings.is_empty() {
            metrics::counter!("pacsvault_gateway_malformed_instances_total", "peer" => peer.ae_title.clone()).increment(1);
            let problems = header.warnings.join("; ");
            tracing::warn!(instance = %header.instance, problems, "stored a malformed instance unchanged");
        }
        if output.created && output.receipt.version.0 > 1 {
            metrics::counter!("pacsvault_gateway_changed_instances_total").increment(1);
            tracing::warn!(
                instance = %header.instance,
                version = %output.receipt.version,
                "received different content for an existing SOP Instance UID; stored it as a new version"
            );
        }
    }

    /// Periodically removes unused index entries, idle viewers and the activity of removed peers.
    /// Never returns.
    pub async fn run_maintenance(&self) {
        let mut updates = self.monitor.config();
        updates.mark_changed();
        loop {
            if updates.has_changed().unwrap_or(false) {
                let config = updates.borrow_and_update().clone();
                prefetch_peer_addresses(&config);
                self.activity.retain_peers(&config);
            }
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            self.index.expire();
            self.viewers.expire();
        }
    }
}

/// Lets the first C-MOVE or storage commitment report to a TLS peer succeed during a DNS outage.
fn prefetch_peer_addresses(config: &ClusterConfig) {
    for address in config
        .peers
        .values()
        .filter(|peer| peer.tls_ca.is_some())
        .filter_map(|peer| peer.address.as_ref())
    {
        pacsvault_runtime::dns::prefetch(address);
    }
}
